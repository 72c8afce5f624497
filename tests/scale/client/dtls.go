// The DTLS session of a peer connection, and the SCTP association and data channels inside it.

package main

import (
	"crypto/sha256"
	"crypto/tls"
	"fmt"
	"net"
	"strings"
	"time"

	"github.com/pion/dtls/v3"
	"github.com/pion/dtls/v3/pkg/crypto/selfsign"
	"github.com/pion/logging"
	"github.com/pion/sctp"
	"github.com/pion/srtp/v3"
	"github.com/pion/transport/v4/packetio"
)

// Message types of the data channel establishment protocol (RFC 8832).
const (
	channelAck  = 2
	channelOpen = 3
)

var (
	certificate, _ = selfsign.GenerateSelfSigned()
	fingerprint    = strings.ReplaceAll(fmt.Sprintf("% X", sha256.Sum256(certificate.Certificate[0])), " ", ":")
	noLogging      = &logging.DefaultLoggerFactory{DefaultLogLevel: logging.LogLevelDisabled}
	// DTLS sees one fixed remote address, so that its session outlives an ICE restart.
	fixedAddress = &net.UDPAddr{IP: net.IPv4(127, 0, 0, 1), Port: 1}
)

// dtlsSocket is the net.PacketConn of one DTLS session.
type dtlsSocket struct {
	peer    *peer
	records *packetio.Buffer
}

func (s *dtlsSocket) ReadFrom(buffer []byte) (int, net.Addr, error) {
	size, err := s.records.Read(buffer)
	return size, fixedAddress, err
}

func (s *dtlsSocket) WriteTo(record []byte, _ net.Addr) (int, error) {
	s.peer.Lock()
	defer s.peer.Unlock()
	if s.peer.dtls == s {
		s.peer.socket.WriteToUDPAddrPort(record, s.peer.remote)
	}
	return len(record), nil
}

func (s *dtlsSocket) Close() error                      { return s.records.Close() }
func (s *dtlsSocket) LocalAddr() net.Addr               { return s.peer.socket.LocalAddr() }
func (s *dtlsSocket) SetDeadline(t time.Time) error     { return s.records.SetReadDeadline(t) }
func (s *dtlsSocket) SetReadDeadline(t time.Time) error { return s.records.SetReadDeadline(t) }
func (s *dtlsSocket) SetWriteDeadline(time.Time) error  { return nil }

// startDTLS begins a handshake. The caller holds the peer's lock.
func (p *peer) startDTLS() {
	socket, isServer := &dtlsSocket{peer: p, records: packetio.NewBuffer()}, p.isDTLSServer
	p.dtls = socket
	go func() {
		err := p.runDTLS(socket, isServer)
		p.Lock()
		isCurrent := p.dtls == socket
		p.Unlock()
		if err != nil && isCurrent {
			p.client.leave(err.Error())
		}
	}()
}

// closeDTLS discards the session and its keys. The caller holds the peer's lock.
func (p *peer) closeDTLS() {
	if p.dtls != nil {
		p.dtls.Close()
	}
	p.dtls, p.inbound, p.outbound = nil, nil, nil
}

func (p *peer) runDTLS(socket *dtlsSocket, isServer bool) error {
	open := dtls.Client
	if isServer {
		open = dtls.Server
	}
	conn, err := open(socket, fixedAddress, &dtls.Config{
		Certificates:            []tls.Certificate{certificate},
		InsecureSkipVerify:      true,
		InsecureSkipVerifyHello: true,
		ClientAuth:              dtls.RequireAnyClientCert,
		LoggerFactory:           noLogging,
		FlightInterval:          300 * time.Millisecond,
		SRTPProtectionProfiles:  []dtls.SRTPProtectionProfile{dtls.SRTP_AEAD_AES_128_GCM},
	})
	if err == nil {
		err = conn.Handshake()
	}
	if err != nil {
		return fmt.Errorf("DTLS: %w", err)
	}
	state, _ := conn.ConnectionState()
	config := srtp.Config{Profile: srtp.ProtectionProfileAeadAes128Gcm}
	config.ExtractSessionKeysFromDTLS(&state, !isServer)
	p.Lock()
	p.inbound, _ = srtp.CreateContext(config.Keys.RemoteMasterKey, config.Keys.RemoteMasterSalt, config.Profile)
	p.outbound, _ = srtp.CreateContext(config.Keys.LocalMasterKey, config.Keys.LocalMasterSalt, config.Profile)
	p.Unlock()
	return p.runSCTP(conn, isServer)
}

func (p *peer) runSCTP(conn net.Conn, isServer bool) error {
	association, err := sctp.Client(sctp.Config{NetConn: conn, LoggerFactory: noLogging})
	if err != nil {
		return fmt.Errorf("SCTP: %w", err)
	}
	if p.isPublisher {
		// The DTLS server uses odd stream ids.
		id := uint16(0)
		if isServer {
			id = 1
		}
		p.reliable = p.openChannel(association, id, "_reliable")
		p.lossy = p.openChannel(association, id+2, "_lossy")
	}
	p.connectOnce.Do(func() { close(p.connected) })
	for {
		stream, err := association.AcceptStream()
		if err != nil {
			return nil
		}
		go p.readChannel(stream)
	}
}

func (p *peer) openChannel(association *sctp.Association, id uint16, label string) *sctp.Stream {
	stream, err := association.OpenStream(id, sctp.PayloadTypeWebRTCBinary)
	if err == nil {
		header := [12]byte{0: channelOpen, 9: byte(len(label))}
		stream.WriteSCTP(append(header[:], label...), sctp.PayloadTypeWebRTCDCEP)
		go p.readChannel(stream)
	}
	return stream
}

func (p *peer) readChannel(stream *sctp.Stream) {
	message := make([]byte, 1024)
	streams := textStreams{}
	for {
		size, kind, err := stream.ReadSCTP(message)
		if err != nil {
			return
		}
		if kind != sctp.PayloadTypeWebRTCDCEP {
			dataMessages.Add(1)
			streams.count(message[:size])
		} else if message[0] == channelOpen && size > 12 {
			label := string(message[12 : 12+bigEndian.Uint16(message[8:])])
			p.Lock()
			p.channels[label] = stream.StreamIdentifier()
			p.Unlock()
			stream.WriteSCTP([]byte{channelAck}, kind)
		}
	}
}
