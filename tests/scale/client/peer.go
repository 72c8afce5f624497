// One peer connection: ICE checks on one candidate pair, and SRTP. Received media is counted, but not decoded.

package main

import (
	"crypto/rand"
	"encoding/binary"
	mathrand "math/rand/v2"
	"net"
	"net/netip"
	"strings"
	"sync"
	"time"

	"github.com/pion/sctp"
	"github.com/pion/srtp/v3"
	"github.com/pion/stun/v3"
)

// The payload of a publisher that is not quiet. In a meeting, no shorter packet counts as speech.
const speechBytes = 80

var bigEndian = binary.BigEndian

type peer struct {
	sync.Mutex
	client      *client
	socket      *net.UDPConn
	isPublisher bool
	checkNow    chan struct{}
	// Closed when the first SCTP association is established.
	connected   chan struct{}
	connectOnce sync.Once

	ufrag, password             string
	remoteUfrag, remotePassword string
	remote                      netip.AddrPort
	isControlling, isChecked    bool

	remoteFingerprint string
	isDTLSServer      bool
	// Nil until a check succeeds, and again after the remote fingerprint changes.
	dtls              *dtlsSocket
	inbound, outbound *srtp.Context
	// The stream id of each data channel, by label.
	channels map[string]uint16
	// A publisher's own data channels, and the number of its last reliable packet.
	reliable, lossy *sctp.Stream
	dataSequence    int

	// The highest extended sequence number of each SSRC.
	highest       map[uint32]uint32
	receivesVideo bool
}

func newPeer(c *client, isPublisher bool) *peer {
	socket, err := net.ListenUDP("udp4", &net.UDPAddr{IP: net.ParseIP(localAddress)})
	if err != nil {
		panic(err)
	}
	p := &peer{
		client: c, socket: socket, isPublisher: isPublisher,
		checkNow: make(chan struct{}, 1), connected: make(chan struct{}),
		ufrag: rand.Text()[:8], password: rand.Text(),
		channels: map[string]uint16{}, highest: map[uint32]uint32{},
	}
	go p.receive()
	go p.runTimers()
	return p
}

func (p *peer) setRemoteDescription(sdp string) {
	p.Lock()
	if ufrag := attribute(sdp, "ice-ufrag"); ufrag != p.remoteUfrag {
		if p.remoteUfrag != "" && !p.isPublisher {
			p.restartICE()
		}
		if p.remoteUfrag != "" {
			p.remote = netip.AddrPort{}
		}
		p.remoteUfrag, p.remotePassword, p.isChecked = ufrag, attribute(sdp, "ice-pwd"), false
	}
	// As in a browser, a new fingerprint causes a new DTLS handshake.
	if remote := attribute(sdp, "fingerprint"); remote != p.remoteFingerprint {
		p.remoteFingerprint = remote
		p.closeDTLS()
	}
	p.isControlling = p.isPublisher || strings.Contains(sdp, "a=ice-lite")
	p.isDTLSServer = attribute(sdp, "setup") == "active"
	p.receivesVideo = strings.Contains(sdp, "m=video")
	p.Unlock()
	for line := range strings.Lines(sdp) {
		if strings.HasPrefix(line, "a=candidate:") {
			p.addCandidate(line)
		}
	}
	p.requestCheck()
}

// restartICE takes new credentials. The caller holds the lock.
func (p *peer) restartICE() {
	p.ufrag, p.password = rand.Text()[:8], rand.Text()
	clear(p.highest)
}

// addCandidate selects the first UDP candidate on the servers' address.
func (p *peer) addCandidate(line string) {
	p.Lock()
	defer p.Unlock()
	fields := strings.Fields(line)
	if len(fields) > 5 && strings.EqualFold(fields[2], "udp") && fields[4] == serverAddress && !p.remote.IsValid() {
		p.remote = netip.MustParseAddrPort(fields[4] + ":" + fields[5])
		p.requestCheck()
	}
}

func (p *peer) requestCheck() {
	select {
	case p.checkNow <- struct{}{}:
	default:
	}
}

// runTimers sends ICE checks and receiver reports about as often as a browser, until the client ends.
func (p *peer) runTimers() {
	check, report := time.NewTimer(time.Hour), time.NewTimer(jitter(time.Second))
	for {
		select {
		case <-p.client.ended:
			// The delay lets the leave request arrive before the transport closes.
			time.Sleep(time.Second)
			p.Lock()
			p.closeDTLS()
			p.Unlock()
			p.socket.Close()
			return
		case <-report.C:
			report.Reset(jitter(p.sendReport()))
		case <-p.checkNow:
			check.Reset(jitter(p.sendCheck()))
		case <-check.C:
			check.Reset(jitter(p.sendCheck()))
		}
	}
}

func jitter(mean time.Duration) time.Duration { return mean/2 + mathrand.N(mean) }

// sendCheck sends a STUN binding request, and returns the time until the next one.
func (p *peer) sendCheck() time.Duration {
	p.Lock()
	defer p.Unlock()
	if !p.remote.IsValid() || p.remoteUfrag == "" {
		return time.Hour
	}
	message := stun.MustBuild(stun.BindingRequest, stun.TransactionID, stun.NewUsername(p.remoteUfrag+":"+p.ufrag))
	message.Add(stun.AttrPriority, []byte{0x6e, 0, 0x1e, 0xff})
	if p.isControlling {
		message.Add(stun.AttrICEControlling, []byte(p.ufrag))
		message.Add(stun.AttrUseCandidate, nil)
	} else {
		message.Add(stun.AttrICEControlled, []byte(p.ufrag))
	}
	stun.NewShortTermIntegrity(p.remotePassword).AddTo(message)
	stun.Fingerprint.AddTo(message)
	p.socket.WriteToUDPAddrPort(message.Raw, p.remote)
	if p.isChecked {
		return 2500 * time.Millisecond
	}
	return 100 * time.Millisecond
}

// sendReport sends an RTCP receiver report without losses, and returns the time until the next one.
func (p *peer) sendReport() time.Duration {
	p.Lock()
	defer p.Unlock()
	if count := len(p.highest); count > 0 && count < 32 && p.outbound != nil {
		report := []byte{0x80 | byte(count), 201, 0, byte(1 + 6*count), 0, 0, 0, 1}
		for ssrc, sequence := range p.highest {
			var block [24]byte
			bigEndian.PutUint32(block[:], ssrc)
			bigEndian.PutUint32(block[8:], sequence)
			report = append(report, block[:]...)
		}
		encrypted, _ := p.outbound.EncryptRTCP(nil, report, nil)
		p.socket.WriteToUDPAddrPort(encrypted, p.remote)
	}
	if p.receivesVideo {
		return time.Second
	}
	return 5 * time.Second
}

func (p *peer) receive() {
	buffer := make([]byte, 1500)
	for {
		size, from, err := p.socket.ReadFromUDPAddrPort(buffer)
		if err != nil {
			return
		}
		p.Lock()
		p.handlePacket(buffer[:size], from)
		p.Unlock()
	}
}

// handlePacket tells the protocols apart by their first bytes (RFC 7983, RFC 5761).
func (p *peer) handlePacket(packet []byte, from netip.AddrPort) {
	switch {
	case len(packet) < 13:
	case packet[0] == 0 && packet[1] == 1: // STUN binding request
		response := stun.MustBuild(stun.BindingSuccess, stun.NewTransactionIDSetter([12]byte(packet[8:20])),
			&stun.XORMappedAddress{IP: from.Addr().AsSlice(), Port: int(from.Port())},
			stun.NewShortTermIntegrity(p.password), stun.Fingerprint)
		p.socket.WriteToUDPAddrPort(response.Raw, from)
		check := &stun.Message{Raw: packet}
		if p.isChecked && from != p.remote && check.Decode() == nil && check.Contains(stun.AttrUseCandidate) {
			p.remote, p.isControlling = from, false
		}
	case packet[0] == 1 && packet[1] == 1: // STUN binding response
		p.isChecked = true
		if p.dtls == nil {
			p.startDTLS()
		}
	case packet[0] >= 20 && packet[0] < 64 && p.dtls != nil:
		p.dtls.records.Write(packet)
	case packet[0] < 128 || p.inbound == nil:
	case packet[1] >= 192 && packet[1] < 224: // RTCP
	case packet[0]&0x20 != 0: // RTP padding
	default:
		p.handleMedia(packet, from)
	}
}

// handleMedia counts packets that advance their stream. To save CPU time, it authenticates only a stream's first.
func (p *peer) handleMedia(packet []byte, from netip.AddrPort) {
	ssrc, sequence := bigEndian.Uint32(packet[8:]), bigEndian.Uint16(packet[2:])
	if highest, exists := p.highest[ssrc]; exists {
		if step := int16(sequence - uint16(highest)); step > 0 {
			p.highest[ssrc] = highest + uint32(step)
			if p.client.options.Rate > 0 && len(packet) < speechBytes {
				return
			}
			p.client.stats.recordPacket(false, int64(step)-1)
			if p.client.options.Probes {
				p.measureDelay(packet)
			}
		}
	} else if _, err := p.inbound.DecryptRTP(nil, packet, nil); err == nil && from == p.remote {
		p.highest[ssrc] = uint32(sequence)
		p.client.stats.recordStreams(len(p.highest))
		if len(packet) >= speechBytes || p.client.options.Rate == 0 {
			p.client.stats.recordPacket(true, 0)
		}
	}
}

// measureDelay reads the send time with which publishAudio ends each payload.
func (p *peer) measureDelay(packet []byte) {
	if plain, err := p.inbound.DecryptRTP(nil, packet, nil); err == nil {
		p.client.stats.recordDelay(time.Now().UnixMilli() - int64(bigEndian.Uint64(plain[len(plain)-8:])))
	}
}

// publishAudio sends silent Opus-sized packets at packetRate. It skips the packets for which it is too late.
func (p *peer) publishAudio(ssrc uint32) {
	begin, next := time.Now(), time.Now().Add(mathrand.N(time.Second))
	for sequence := uint16(1); !p.client.hasEnded(); sequence++ {
		time.Sleep(time.Until(next))
		period := time.Second / time.Duration(packetRate.Load())
		payload, level := make([]byte, speechBytes), byte(127)
		if p.client.options.Quiet {
			period, payload = time.Second, payload[:9]
		} else if p.client.options.Rate > 0 {
			level = 20
		}
		next = next.Add(period * (1 + time.Since(next)/period))

		packet := bigEndian.AppendUint16([]byte{0x90, 111}, sequence)
		packet = bigEndian.AppendUint32(packet, uint32(time.Since(begin).Seconds()*48000))
		packet = bigEndian.AppendUint32(packet, ssrc)
		// The header extensions are the transport-wide sequence number and the audio level.
		packet = bigEndian.AppendUint16(append(packet, 0xbe, 0xde, 0, 2, 0x31), sequence)
		packet = append(packet, 0x10, level, 0, 0, 0)
		payload[0] = 0x78
		bigEndian.PutUint64(payload[len(payload)-8:], uint64(time.Now().UnixMilli()))
		p.Lock()
		if p.outbound != nil {
			encrypted, _ := p.outbound.EncryptRTP(nil, append(packet, payload...), nil)
			p.socket.WriteToUDPAddrPort(encrypted, p.remote)
			packetsSent.Add(1)
		}
		p.Unlock()
	}
}
