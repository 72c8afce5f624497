// Writes the session descriptions of a client.

package main

import (
	"fmt"
	"net"
	"strings"
)

const sessionLines = "v=0\r\no=- 1 2 IN IP4 127.0.0.1\r\ns=-\r\nt=0 0\r\n"

const transportTemplate = `c=IN IP4 0.0.0.0
a=ice-ufrag:%s
a=ice-pwd:%s
a=fingerprint:sha-256 %s
a=setup:%s
a=candidate:1 1 udp 2130706431 %s %d typ host
`

const offerTemplate = `a=group:BUNDLE 0 1
m=application 9 UDP/DTLS/SCTP webrtc-datachannel
%[1]sa=mid:0
a=sctp-port:5000
m=audio 9 UDP/TLS/RTP/SAVPF 111
%[1]sa=mid:1
a=rtpmap:111 opus/48000/2
a=fmtp:111 minptime=10;useinbandfec=1
a=rtcp-fb:111 transport-cc
a=extmap:1 urn:ietf:params:rtp-hdrext:ssrc-audio-level
a=extmap:3 http://www.ietf.org/id/draft-holmer-rmcat-transport-wide-cc-extensions-01
a=sendonly
a=rtcp-mux
a=msid:stream %[2]s
a=ssrc:%[3]d cname:client
a=ssrc:%[3]d msid:stream %[2]s
`

// offer describes the data channels and one audio track.
func (p *peer) offer(ssrc uint32) string {
	return sessionLines + formatLines(offerTemplate, p.transportLines("actpass"), trackID, ssrc)
}

// dataOffer describes only the data channels.
func (p *peer) dataOffer() string {
	offer, _, _ := strings.Cut(p.offer(0), "m=audio")
	return strings.Replace(offer, "BUNDLE 0 1", "BUNDLE 0", 1)
}

// answer accepts every section, codec and extension of an offer.
func (p *peer) answer(offer string) string {
	var answer strings.Builder
	answer.WriteString(sessionLines)
	for line := range strings.Lines(offer) {
		switch name, _, _ := strings.Cut(strings.TrimSpace(line), ":"); name {
		case "a=sendonly", "a=sendrecv":
			answer.WriteString("a=recvonly\r\n")
		case "a=group", "a=mid", "a=rtpmap", "a=fmtp", "a=rtcp-fb", "a=extmap", "a=rtcp-mux", "a=rtcp-rsize",
			"a=inactive", "a=sctp-port":
			answer.WriteString(line)
		default:
			if strings.HasPrefix(line, "m=") {
				answer.WriteString(line + p.transportLines("active"))
			}
		}
	}
	return answer.String()
}

func (p *peer) transportLines(setup string) string {
	port := p.socket.LocalAddr().(*net.UDPAddr).Port
	return formatLines(transportTemplate, p.ufrag, p.password, fingerprint, setup, localAddress, port)
}

func formatLines(template string, values ...any) string {
	return fmt.Sprintf(strings.ReplaceAll(template, "\n", "\r\n"), values...)
}

// attribute returns the value of the first attribute with this name.
func attribute(sdp, name string) string {
	_, rest, _ := strings.Cut(sdp, "a="+name+":")
	value, _, _ := strings.Cut(rest, "\r\n")
	return value
}
