// Package interop runs LiveKit's Go SDK, as it is published, against a running cluster.
//
// FLOTILLA_NODES names the nodes: [{"url": "http://127.0.0.1:7880", "pid": 4711}, …].
package interop

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/livekit/protocol/auth"
	"github.com/livekit/protocol/livekit"
	lksdk "github.com/livekit/server-sdk-go/v2"
	"github.com/pion/rtp/codecs"
	"github.com/pion/webrtc/v4"
	"github.com/pion/webrtc/v4/pkg/media"
)

const timeout = 20 * time.Second

type node struct {
	URL string `json:"url"`
	PID int    `json:"pid"`
}

func nodes(t *testing.T) []node {
	t.Helper()
	var found []node
	if err := json.Unmarshal([]byte(os.Getenv("FLOTILLA_NODES")), &found); err != nil || len(found) < 3 {
		t.Fatalf("FLOTILLA_NODES must name three nodes: %v", err)
	}
	return found
}

// inEachMode runs a test in dual peer connection mode (the SDK's default) and in single peer connection mode.
func inEachMode(t *testing.T, test func(*testing.T, ...lksdk.ConnectOption)) {
	t.Run("two connections", func(t *testing.T) { test(t) })
	t.Run("one connection", func(t *testing.T) { test(t, lksdk.WithSinglePeerConnection()) })
}

// until polls condition, and fails the test with the given description on timeout.
func until(t *testing.T, what string, condition func() bool) {
	t.Helper()
	for end := time.Now().Add(timeout); !condition(); time.Sleep(10 * time.Millisecond) {
		if time.Now().After(end) {
			t.Fatalf("timed out after %v: %s", timeout, what)
		}
	}
}

// participant is an SDK client with a record of its received packets and events.
type participant struct {
	*lksdk.Room
	mu sync.Mutex
	// Packet count, latest frame width and longest payload, by track sid.
	packets  map[string]int
	widths   map[string]int
	payloads map[string]int
	// The codec of the RTP packets, and the first 100 payloads that are not empty, by track sid.
	mimes map[string]string
	first map[string][][]byte
	// Number of OnTrackSubscribed callbacks, by track sid.
	reported map[string]int
	data     map[string][]string
	left     []string
	resumed  int
}

func roomName(t *testing.T) string {
	return fmt.Sprintf("%s-%d", strings.ReplaceAll(t.Name(), "/", "-"), os.Getpid())
}

func join(t *testing.T, url, identity string, options ...lksdk.ConnectOption) *participant {
	t.Helper()
	p := &participant{
		packets:  map[string]int{},
		widths:   map[string]int{},
		payloads: map[string]int{},
		mimes:    map[string]string{},
		first:    map[string][][]byte{},
		reported: map[string]int{},
		data:     map[string][]string{},
	}
	locked := func(change func()) {
		p.mu.Lock()
		defer p.mu.Unlock()
		change()
	}
	callback := &lksdk.RoomCallback{
		OnReconnected: func() { locked(func() { p.resumed++ }) },
		OnParticipantDisconnected: func(other *lksdk.RemoteParticipant) {
			locked(func() { p.left = append(p.left, other.Identity()) })
		},
		ParticipantCallback: lksdk.ParticipantCallback{
			OnTrackSubscribed: func(track *webrtc.TrackRemote, publication *lksdk.RemoteTrackPublication, _ *lksdk.RemoteParticipant) {
				locked(func() { p.reported[publication.SID()]++ })
				go p.watch(track, publication.SID())
			},
			OnDataPacket: func(packet lksdk.DataPacket, from lksdk.DataReceiveParams) {
				if user, ok := packet.(*lksdk.UserDataPacket); ok {
					locked(func() {
						p.data[from.SenderIdentity] = append(p.data[from.SenderIdentity], string(user.Payload))
					})
				}
			},
		},
	}
	grant := &auth.VideoGrant{RoomJoin: true, Room: roomName(t), Recorder: identity == "recorder", Hidden: identity == "recorder"}
	token, err := auth.NewAccessToken("devkey", "secret").SetIdentity(identity).SetVideoGrant(grant).ToJWT()
	if err != nil {
		t.Fatal(err)
	}
	room, err := lksdk.ConnectToRoomWithToken(url, token, callback, options...)
	if err != nil {
		t.Fatalf("%s cannot join: %v", identity, err)
	}
	locked(func() { p.Room = room })
	t.Cleanup(room.Disconnect)
	return p
}

func (p *participant) watch(track *webrtc.TrackRemote, sid string) {
	for {
		packet, _, err := track.ReadRTP()
		if err != nil {
			return
		}
		width := 0
		if track.Kind() == webrtc.RTPCodecTypeVideo {
			width = frameWidth(packet.Payload)
		}
		p.mu.Lock()
		p.packets[sid]++
		p.payloads[sid] = max(p.payloads[sid], len(packet.Payload))
		if len(packet.Payload) > 0 && len(p.first[sid]) < 100 {
			p.mimes[sid] = track.Codec().MimeType
			p.first[sid] = append(p.first[sid], packet.Payload)
		}
		if width > 0 {
			p.widths[sid] = width
		}
		p.mu.Unlock()
	}
}

func (p *participant) count(sid string) int {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.packets[sid]
}

func (p *participant) width(sid string) int {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.widths[sid]
}

func (p *participant) longestPayload(sid string) int {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.payloads[sid]
}

// receives waits for five new packets on each of the tracks.
func (p *participant) receives(t *testing.T, what string, sids ...string) {
	t.Helper()
	for _, sid := range sids {
		before := p.count(sid)
		until(t, what+": packets of "+sid, func() bool { return p.count(sid) >= before+5 })
	}
}

// publication waits until the SDK lists a remote track's publication, and returns it.
func (p *participant) publication(t *testing.T, identity, sid string) *lksdk.RemoteTrackPublication {
	t.Helper()
	var found *lksdk.RemoteTrackPublication
	until(t, "the track "+sid+" of "+identity+" is announced", func() bool {
		if other := p.GetParticipantByIdentity(identity); other != nil {
			for _, publication := range other.TrackPublications() {
				if remote, ok := publication.(*lksdk.RemoteTrackPublication); ok && remote.SID() == sid {
					found = remote
				}
			}
		}
		return found != nil
	})
	return found
}

func (p *participant) publishAudio(t *testing.T) string {
	t.Helper()
	codec := webrtc.RTPCodecCapability{MimeType: webrtc.MimeTypeOpus, ClockRate: 48000, Channels: 2}
	track := localTrack(t, codec, &opusFrames{})
	publication, err := p.LocalParticipant.PublishTrack(track, &lksdk.TrackPublicationOptions{
		Name:   "voice",
		Source: livekit.TrackSource_MICROPHONE,
	})
	if err != nil {
		t.Fatalf("cannot publish audio: %v", err)
	}
	return publication.SID()
}

// publishVideo publishes VP8 with three simulcast layers, or only the largest layer.
func (p *participant) publishVideo(t *testing.T, simulcast bool) string {
	t.Helper()
	codec := webrtc.RTPCodecCapability{MimeType: webrtc.MimeTypeVP8, ClockRate: 90000}
	options := &lksdk.TrackPublicationOptions{
		Name:        "camera",
		Source:      livekit.TrackSource_CAMERA,
		VideoWidth:  1280,
		VideoHeight: 720,
	}
	var publication *lksdk.LocalTrackPublication
	var err error
	if simulcast {
		var layers []*lksdk.LocalTrack
		for quality, width := range map[livekit.VideoQuality]uint32{
			livekit.VideoQuality_LOW: 320, livekit.VideoQuality_MEDIUM: 640, livekit.VideoQuality_HIGH: 1280,
		} {
			layer := &livekit.VideoLayer{Quality: quality, Width: width, Height: width * 9 / 16, Bitrate: width * 1000}
			layers = append(layers, localTrack(t, codec, &vp8Frames{width: width}, lksdk.WithSimulcast("camera", layer)))
		}
		publication, err = p.LocalParticipant.PublishSimulcastTrack(layers, options)
	} else {
		publication, err = p.LocalParticipant.PublishTrack(localTrack(t, codec, &vp8Frames{width: 1280}), options)
	}
	if err != nil {
		t.Fatalf("cannot publish video: %v", err)
	}
	return publication.SID()
}

func localTrack(t *testing.T, codec webrtc.RTPCodecCapability, from lksdk.SampleProvider, options ...lksdk.LocalTrackOptions) *lksdk.LocalTrack {
	t.Helper()
	track, err := lksdk.NewLocalTrack(codec, options...)
	if err != nil {
		t.Fatal(err)
	}
	if err := track.StartWrite(from, nil); err != nil {
		t.Fatal(err)
	}
	return track
}

type opusFrames struct{ lksdk.BaseSampleProvider }

func (*opusFrames) NextSample(context.Context) (media.Sample, error) {
	return media.Sample{Data: make([]byte, 40), Duration: 20 * time.Millisecond}, nil
}

// vp8Frames provides dummy VP8 key frames with a valid size header (RFC 6386 §9.1).
type vp8Frames struct {
	lksdk.BaseSampleProvider
	width uint32
}

func (p *vp8Frames) NextSample(context.Context) (media.Sample, error) {
	height := p.width * 9 / 16
	frame := make([]byte, 200)
	copy(frame, []byte{0x10, 0, 0, 0x9d, 0x01, 0x2a, byte(p.width), byte(p.width >> 8), byte(height), byte(height >> 8)})
	return media.Sample{Data: frame, Duration: 50 * time.Millisecond}, nil
}

func frameWidth(payload []byte) int {
	var packet codecs.VP8Packet
	frame, err := packet.Unmarshal(payload)
	if err != nil || packet.S == 0 || len(frame) < 10 || frame[0]&1 != 0 {
		return 0
	}
	return (int(frame[6]) | int(frame[7])<<8) & 0x3fff
}
