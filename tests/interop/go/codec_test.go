package interop

import (
	"context"
	"slices"
	"testing"
	"time"

	"github.com/livekit/protocol/livekit"
	lksdk "github.com/livekit/server-sdk-go/v2"
	"github.com/pion/webrtc/v4"
	"github.com/pion/webrtc/v4/pkg/media"
)

// TestCodecOfEachTrack publishes VP8 and then H.264. The first SDP answer must keep H.264, because the SDK later
// offers only that answer's codecs.
func TestCodecOfEachTrack(t *testing.T) {
	inEachMode(t, func(t *testing.T, options ...lksdk.ConnectOption) {
		nodes := nodes(t)
		alice := join(t, nodes[0].URL, "alice", options...)
		bob := join(t, nodes[1].URL, "bob", options...)
		camera := alice.publishVideo(t, false)
		bob.receives(t, "bob sees the camera", camera)

		codec := webrtc.RTPCodecCapability{
			MimeType:    webrtc.MimeTypeH264,
			ClockRate:   90000,
			SDPFmtpLine: "level-asymmetry-allowed=1;packetization-mode=1;profile-level-id=42e01f",
		}
		screen, err := alice.LocalParticipant.PublishTrack(localTrack(t, codec, &h264{}), &lksdk.TrackPublicationOptions{
			Name:   "screen",
			Source: livekit.TrackSource_SCREEN_SHARE,
		})
		if err != nil {
			t.Fatalf("cannot publish H.264: %v", err)
		}
		bob.receives(t, "bob sees both", camera, screen.SID())
		if mime := bob.publication(t, "alice", screen.SID()).MimeType(); mime != "video/H264" {
			t.Fatalf("the screen is announced as %q", mime)
		}
	})
}

// The server must send an RTP packet even for a muted track, because the SDK reports a subscription only on the
// first packet.
func TestMutedTrack(t *testing.T) {
	inEachMode(t, func(t *testing.T, options ...lksdk.ConnectOption) {
		nodes := nodes(t)
		alice := join(t, nodes[0].URL, "alice", options...)
		sids := []string{alice.publishAudio(t), alice.publishVideo(t, false)}
		mute := func(muted bool) {
			for _, publication := range alice.LocalParticipant.TrackPublications() {
				if local, ok := publication.(*lksdk.LocalTrackPublication); ok && slices.Contains(sids, local.SID()) {
					local.SetMuted(muted)
				}
			}
		}
		mute(true)
		for index, identity := range []string{"bob", "carol"} {
			other := join(t, nodes[index].URL, identity, options...)
			for _, sid := range sids {
				until(t, identity+" subscribes to the muted track "+sid, func() bool {
					other.mu.Lock()
					defer other.mu.Unlock()
					return other.reported[sid] == 1
				})
			}
			until(t, identity+" sees that it is muted", func() bool {
				return other.publication(t, "alice", sids[0]).IsMuted()
			})
			if index == 1 {
				mute(false)
				other.receives(t, "media after unmute", sids...)
			}
		}
	})
}

// h264 provides dummy key frames, each with an SPS, a PPS and an IDR slice (RFC 6184 §5.4).
type h264 struct{ lksdk.BaseSampleProvider }

func (*h264) NextSample(context.Context) (media.Sample, error) {
	start := []byte{0, 0, 0, 1}
	frame := slices.Concat(
		start, []byte{0x67, 0x42, 0xe0, 0x1f, 0xda, 0x02, 0x80, 0xf6, 0x40},
		start, []byte{0x68, 0xce, 0x3c, 0x80},
		start, []byte{0x65, 0x88}, slices.Repeat([]byte{0xaa}, 200),
	)
	return media.Sample{Data: frame, Duration: 50 * time.Millisecond}, nil
}
