// A caller on LiveKit's Go SDK. ../../python/phones.py starts it, and documents its input and output.
package main

import (
	"encoding/json"
	"fmt"
	"os"
	"strconv"
	"sync/atomic"
	"time"

	"github.com/livekit/protocol/livekit"
	lksdk "github.com/livekit/server-sdk-go/v2"
	"github.com/pion/webrtc/v4"
	"github.com/pion/webrtc/v4/pkg/media"
)

const audioInterval = 20 * time.Millisecond

type caller struct {
	Name, URL, Token, Transport string
	// The caller repeats the agent's latest audio packet, so it needs no encoder.
	tone atomic.Value
}

func main() {
	fmt.Println(`{"kind": "event", "name": "ready", "at": 0}`)
	commands := json.NewDecoder(os.Stdin)
	var c caller
	check(commands.Decode(&c))
	c.publish(c.join().LocalParticipant)
	// The next command, or the end of the input, ends the call.
	_ = commands.Decode(&struct{}{})
}

func (c *caller) join() *lksdk.Room {
	callback := lksdk.NewRoomCallback()
	callback.OnTrackPublished = func(publication *lksdk.RemoteTrackPublication, sender *lksdk.RemoteParticipant) {
		if sender.Identity() == "agent" {
			_ = publication.SetSubscribed(true)
		}
	}
	callback.OnTrackSubscribed = c.receive
	callback.OnDataPacket = func(packet lksdk.DataPacket, _ lksdk.DataReceiveParams) {
		if user, ok := packet.(*lksdk.UserDataPacket); ok {
			c.report("data_down", string(user.Payload))
		}
	}
	callback.OnDisconnected = func() { c.report("event", "disconnected") }

	options := []lksdk.ConnectOption{lksdk.WithAutoSubscribe(false)}
	if c.Transport == "turn-udp" {
		options = append(options, lksdk.WithICETransportPolicy(webrtc.ICETransportPolicyRelay))
	}
	room, err := lksdk.ConnectToRoomWithToken(c.URL, c.Token, callback, options...)
	check(err)
	check(room.RegisterRpcMethod("echo", func(lksdk.RpcInvocationData) (string, error) { return "ok", nil }))
	return room
}

func (c *caller) receive(track *webrtc.TrackRemote, publication *lksdk.RemoteTrackPublication, _ *lksdk.RemoteParticipant) {
	var reported time.Time
	for {
		packet, _, err := track.ReadRTP()
		if err != nil {
			return
		}
		if track.Kind() == webrtc.RTPCodecTypeAudio {
			c.tone.Store(packet.Payload)
		}
		if time.Since(reported) > 100*time.Millisecond {
			reported = time.Now()
			c.report(publication.Name(), "")
		}
	}
}

// publish ignores errors in sending, because the test measures what arrives.
func (c *caller) publish(local *lksdk.LocalParticipant) {
	track, err := lksdk.NewLocalTrack(webrtc.RTPCodecCapability{MimeType: webrtc.MimeTypeOpus, ClockRate: 48000, Channels: 2})
	check(err)
	_, err = local.PublishTrack(track, &lksdk.TrackPublicationOptions{Name: "audio_up", Source: livekit.TrackSource_MICROPHONE})
	check(err)

	go every(audioInterval, func(string) {
		if payload, ok := c.tone.Load().([]byte); ok {
			_ = track.WriteSample(media.Sample{Data: payload, Duration: audioInterval}, nil)
		}
	})
	go every(200*time.Millisecond, func(count string) {
		toAgent := lksdk.WithDataPublishDestination([]string{"agent"})
		// The SDK refuses a message after 5 s without a connection.
		for local.PublishDataPacket(lksdk.UserData([]byte(count)), lksdk.WithDataPublishReliable(true), toAgent) != nil {
			time.Sleep(100 * time.Millisecond)
		}
	})
	go every(500*time.Millisecond, func(count string) { local.SetAttributes(map[string]string{"count": count}) })
}

func (c *caller) report(stream, value string) {
	const line = `{"kind": "observation", "at": %d, "caller": %q, "stream": %q, "value": %q}` + "\n"
	fmt.Printf(line, time.Now().UnixMilli(), c.Name, stream, value)
}

func every(interval time.Duration, step func(count string)) {
	count := 0
	for range time.Tick(interval) {
		count++
		step(strconv.Itoa(count))
	}
}

func check(err error) {
	if err != nil {
		panic(err)
	}
}
