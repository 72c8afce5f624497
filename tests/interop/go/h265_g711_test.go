package interop

import (
	"bytes"
	"context"
	"io"
	"os"
	"slices"
	"testing"
	"time"

	lksdk "github.com/livekit/server-sdk-go/v2"
	"github.com/pion/rtp/codecs"
	"github.com/pion/webrtc/v4"
	"github.com/pion/webrtc/v4/pkg/media"
)

var g711 = []string{webrtc.MimeTypePCMU, webrtc.MimeTypePCMA}

// TestH265 lets a subscriber join between two key frames. It must get the publisher's payloads from a key frame on.
func TestH265(t *testing.T) {
	inEachMode(t, func(t *testing.T, options ...lksdk.ConnectOption) {
		nodes := nodes(t)
		sid := join(t, nodes[0].URL, "alice", options...).publishCodec(t, webrtc.MimeTypeH265)
		join(t, nodes[0].URL, "witness", options...).receives(t, "the track is live", sid)
		var expected [][]byte
		payloader := codecs.H265Payloader{}
		for number := range h265Interval + 1 {
			// The SDK's packets have at most 1,200 bytes, of which 12 are the header.
			expected = append(expected, payloader.Payload(1188, h265Frame(number))...)
		}
		join(t, nodes[1].URL, "bob", options...).gets(t, sid, webrtc.MimeTypeH265, expected)
	})
}

// TestG711 publishes PCMU and PCMA. The SDK names no codec in its request, so the server learns it from RTP.
func TestG711(t *testing.T) {
	inEachMode(t, func(t *testing.T, options ...lksdk.ConnectOption) {
		nodes := nodes(t)
		alice, bob := join(t, nodes[0].URL, "alice", options...), join(t, nodes[1].URL, "bob", options...)
		for _, mime := range g711 {
			bob.gets(t, alice.publishCodec(t, mime), mime, slices.Repeat([][]byte{squareWave}, 5))
		}
	})
}

// TestHoldG711 publishes PCMU and PCMA for ../js/g711.test.mjs, until its input ends.
func TestHoldG711(t *testing.T) {
	alice := join(t, nodes(t)[0].URL, "alice")
	for _, mime := range g711 {
		alice.publishCodec(t, mime)
	}
	_, _ = io.Copy(io.Discard, os.Stdin)
}

// TestDisabledCodecs needs a node that enables PCMA, but neither PCMU nor H.265.
func TestDisabledCodecs(t *testing.T) {
	url := nodes(t)[0].URL
	bob := join(t, url, "bob")
	var disabled []string
	for _, mime := range []string{webrtc.MimeTypePCMU, webrtc.MimeTypeH265} {
		disabled = append(disabled, join(t, url, mime).publishCodec(t, mime))
	}
	enabled := join(t, url, "alice").publishCodec(t, webrtc.MimeTypePCMA)
	bob.gets(t, enabled, webrtc.MimeTypePCMA, slices.Repeat([][]byte{squareWave}, 100))
	for _, sid := range disabled {
		if bob.longestPayload(sid) > 0 {
			t.Errorf("%s is forwarded", sid)
		}
	}
}

// publishCodec publishes H.265, PCMU or PCMA, with the MIME type as the track's name.
func (p *participant) publishCodec(t *testing.T, mime string) string {
	t.Helper()
	codec := webrtc.RTPCodecCapability{MimeType: mime, ClockRate: 8000}
	options := &lksdk.TrackPublicationOptions{Name: mime}
	var samples lksdk.SampleProvider = &g711Frames{}
	if mime == webrtc.MimeTypeH265 {
		codec.ClockRate, samples = 90000, &h265Frames{}
		options.VideoWidth, options.VideoHeight = 320, 180
	}
	publication, err := p.LocalParticipant.PublishTrack(localTrack(t, codec, samples), options)
	if err != nil {
		t.Fatalf("cannot publish %s: %v", mime, err)
	}
	return publication.SID()
}

// gets checks the first payloads of one of alice's tracks, and its codec in RTP and in the signalling.
func (p *participant) gets(t *testing.T, sid, mime string, expected [][]byte) {
	t.Helper()
	var payloads [][]byte
	var used string
	until(t, "payloads of "+mime, func() bool {
		p.mu.Lock()
		defer p.mu.Unlock()
		payloads, used = p.first[sid], p.mimes[sid]
		return len(payloads) >= len(expected)
	})
	if used != mime {
		t.Fatalf("%s arrives as %q", mime, used)
	}
	for index, payload := range expected {
		if !bytes.Equal(payloads[index], payload) {
			t.Fatalf("payload %d of %s is %.16x instead of %.16x", index, mime, payloads[index], payload)
		}
	}
	until(t, "the track is announced as "+mime, func() bool { return p.publication(t, "alice", sid).MimeType() == mime })
}

// squareWave is 20 ms of a loud 400 Hz tone in both laws of G.711, whose highest bit is the sign.
var squareWave = bytes.Repeat(slices.Concat(bytes.Repeat([]byte{0xa0}, 10), bytes.Repeat([]byte{0x20}, 10)), 8)

type g711Frames struct{ lksdk.BaseSampleProvider }

func (*g711Frames) NextSample(context.Context) (media.Sample, error) {
	return media.Sample{Data: squareWave, Duration: 20 * time.Millisecond}, nil
}

// h265Interval is the number of frames from one key frame to the next.
const h265Interval = 20

type h265Frames struct {
	lksdk.BaseSampleProvider
	count int
}

func (p *h265Frames) NextSample(context.Context) (media.Sample, error) {
	p.count++
	return media.Sample{Data: h265Frame(p.count - 1), Duration: 50 * time.Millisecond}, nil
}

// h265Frame returns a dummy frame. A key frame has a VPS, an SPS, a PPS and an IDR slice, which need an aggregation
// packet and fragmentation units (RFC 7798 §4.4).
func h265Frame(number int) []byte {
	position := byte(number % h265Interval)
	unit := func(kind byte, length int) []byte {
		return slices.Concat([]byte{0, 0, 0, 1, kind << 1, 1}, bytes.Repeat([]byte{0x80 | position}, length))
	}
	if position > 0 {
		return unit(1, 200)
	}
	return slices.Concat(unit(32, 20), unit(33, 40), unit(34, 6), unit(19, 3000))
}
