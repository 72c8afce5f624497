package interop

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/livekit/protocol/livekit"
	lksdk "github.com/livekit/server-sdk-go/v2"
)

func TestCall(t *testing.T) {
	inEachMode(t, func(t *testing.T, options ...lksdk.ConnectOption) {
		nodes := nodes(t)
		alice := join(t, nodes[0].URL, "alice", options...)
		bob := join(t, nodes[1].URL, "bob", options...)
		voice, camera := alice.publishAudio(t), alice.publishVideo(t, true)
		answer := bob.publishAudio(t)
		bob.receives(t, "bob hears and sees alice", voice, camera)
		alice.receives(t, "alice hears bob", answer)

		video := bob.publication(t, "alice", camera)
		for _, layer := range []struct {
			quality livekit.VideoQuality
			width   int
		}{{livekit.VideoQuality_LOW, 320}, {livekit.VideoQuality_HIGH, 1280}, {livekit.VideoQuality_MEDIUM, 640}} {
			if err := video.SetVideoQuality(layer.quality); err != nil {
				t.Fatal(err)
			}
			until(t, fmt.Sprintf("frames of width %d", layer.width), func() bool {
				return bob.width(camera) == layer.width
			})
		}

		// A late joiner receives the existing tracks.
		carol := join(t, nodes[2].URL, "carol", options...)
		carol.receives(t, "carol receives all", voice, camera, answer)
	})
}

func TestData(t *testing.T) {
	inEachMode(t, func(t *testing.T, options ...lksdk.ConnectOption) {
		nodes := nodes(t)
		alice := join(t, nodes[0].URL, "alice", options...)
		bob := join(t, nodes[1].URL, "bob", options...)
		exchange(t, alice, bob, "alice", "first")
		exchange(t, bob, alice, "bob", "first")

		until(t, "a lossy message arrives", func() bool {
			sendData(t, alice, "lossy", false)
			time.Sleep(20 * time.Millisecond)
			return len(bob.messages("alice", "lossy")) > 0
		})
	})
}

// exchange sends 200 reliable messages, and checks that each arrives once and in order. It ignores older messages.
// A takeover may replay those, because the SDK does not report what it received.
func exchange(t *testing.T, from, to *participant, sender, about string) {
	t.Helper()
	until(t, sender+" is known", func() bool { return to.GetParticipantByIdentity(sender) != nil })
	var sent []string
	for number := range 200 {
		sent = append(sent, fmt.Sprintf("%s %d", about, number))
		sendData(t, from, sent[number], true)
	}
	until(t, "all messages of "+sender, func() bool { return len(to.messages(sender, about)) >= len(sent) })
	if messages := to.messages(sender, about); !slices.Equal(messages, sent) {
		t.Fatalf("messages of %s: %q", sender, messages)
	}
}

func sendData(t *testing.T, from *participant, text string, reliable bool) {
	t.Helper()
	packet := lksdk.UserData([]byte(text))
	if err := from.LocalParticipant.PublishDataPacket(packet, lksdk.WithDataPublishReliable(reliable)); err != nil {
		t.Fatalf("cannot send data: %v", err)
	}
}

// messages returns the messages from identity that begin with word.
func (p *participant) messages(identity, word string) []string {
	p.mu.Lock()
	defer p.mu.Unlock()
	return slices.DeleteFunc(slices.Clone(p.data[identity]), func(text string) bool {
		return !strings.HasPrefix(text, word)
	})
}
