package interop

import (
	"fmt"
	"testing"
	"time"

	"github.com/livekit/protocol/livekit"
	lksdk "github.com/livekit/server-sdk-go/v2"
	"github.com/pion/interceptor"
	"github.com/pion/rtp"
	"github.com/pion/webrtc/v4"
)

// TestLargePackets sends VP8 in packets above the 1,200 bytes of browsers, as GStreamer and FFmpeg do.
func TestLargePackets(t *testing.T) {
	nodes := nodes(t)
	// One of the SDK's default interceptors refuses payloads above 1,200 bytes.
	alice := join(t, nodes[0].URL, "alice", lksdk.WithInterceptors([]interceptor.Factory{}))
	viewers := []*participant{join(t, nodes[0].URL, "near"), join(t, nodes[1].URL, "far")}
	track := must(webrtc.NewTrackLocalStaticRTP(webrtc.RTPCodecCapability{MimeType: webrtc.MimeTypeVP8, ClockRate: 90000}, "large", "large"))
	options := &lksdk.TrackPublicationOptions{Source: livekit.TrackSource_CAMERA, VideoWidth: 320, VideoHeight: 180}
	publication, err := alice.LocalParticipant.PublishTrack(track, options)
	if err != nil {
		t.Fatalf("cannot publish video: %v", err)
	}
	header := rtp.Header{Version: 2, Marker: true}
	// With RTP's header, its extensions and the SRTP tag, the last payload nearly fills pion's buffer of 1,500 bytes.
	for _, size := range []int{1328, 1388, 1450} {
		payload := make([]byte, size)
		// A payload descriptor, and the header of a 320x180 key frame.
		copy(payload, []byte{0x10, 0x10, 0, 0, 0x9d, 0x01, 0x2a, 0x40, 1, 180, 0})
		for _, viewer := range viewers {
			until(t, fmt.Sprintf("%s gets a payload of %d bytes", viewer.LocalParticipant.Identity(), size), func() bool {
				header.SequenceNumber++
				header.Timestamp += 4500
				_ = track.WriteRTP(&rtp.Packet{Header: header, Payload: payload})
				time.Sleep(40 * time.Millisecond)
				return viewer.longestPayload(publication.SID()) >= size
			})
		}
	}
}

// TestMutedEncryptedTrack checks that the server announces a muted track with padding only. A subscriber would fail
// to decrypt any payload that the server makes.
func TestMutedEncryptedTrack(t *testing.T) {
	inEachMode(t, func(t *testing.T, options ...lksdk.ConnectOption) {
		nodes := nodes(t)
		alice, witness := join(t, nodes[0].URL, "alice", options...), join(t, nodes[1].URL, "witness", options...)
		codec := webrtc.RTPCodecCapability{MimeType: webrtc.MimeTypeOpus, ClockRate: 48000, Channels: 2}
		publication, err := alice.LocalParticipant.PublishTrack(localTrack(t, codec, &opusFrames{}), &lksdk.TrackPublicationOptions{
			Source:     livekit.TrackSource_MICROPHONE,
			Encryption: livekit.Encryption_GCM,
		})
		if err != nil {
			t.Fatalf("cannot publish audio: %v", err)
		}
		sid := publication.SID()
		witness.receives(t, "the track is live", sid)
		publication.SetMuted(true)
		until(t, "the mute is committed", witness.publication(t, "alice", sid).IsMuted)

		bob := join(t, nodes[1].URL, "bob", options...)
		until(t, "bob gets a packet of the muted track", func() bool { return bob.count(sid) > 0 })
		if length := bob.longestPayload(sid); length > 0 {
			t.Fatalf("the server made a payload of %d bytes", length)
		}
		publication.SetMuted(false)
		until(t, "audio after the unmute", func() bool { return bob.longestPayload(sid) == 40 })
	})
}

// TestLayerForSize requests sizes from layers of 320x180, 640x360 and 1280x720. LiveKit chooses the same layers.
func TestLayerForSize(t *testing.T) {
	nodes := nodes(t)
	camera := join(t, nodes[0].URL, "alice").publishVideo(t, true)
	bob := join(t, nodes[1].URL, "bob")
	bob.receives(t, "bob sees alice", camera)
	// Consecutive cases expect different layers, so that each one observes a switch.
	for _, size := range []struct{ width, height, layer int }{
		{100, 56, 320}, {700, 394, 640}, {350, 197, 320}, {720, 405, 1280}, {360, 203, 640},
		{1280, 180, 320}, {180, 720, 1280}, {640, 360, 640}, {4000, 2250, 1280},
	} {
		bob.publication(t, "alice", camera).SetVideoDimensions(uint32(size.width), uint32(size.height))
		until(t, fmt.Sprintf("the layer for %+v", size), func() bool { return bob.width(camera) == size.layer })
	}
}
