package interop

import (
	"fmt"
	"io"
	"net"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	lksdk "github.com/livekit/server-sdk-go/v2"
)

func TestResumeAfterSignalLoss(t *testing.T) {
	inEachMode(t, func(t *testing.T, options ...lksdk.ConnectOption) {
		nodes := nodes(t)
		balancer := newBalancer(t, nodes[0])
		alice := join(t, balancer.url, "alice", options...)
		bob := join(t, nodes[2].URL, "bob", options...)
		resumes(t, alice, bob, func() {
			// Alice resumes on another node.
			balancer.setBackends(nodes[1])
			alice.Simulate(lksdk.SimulateSignalReconnect)
		})
	})
}

// TestNodeDies kills alice's node and checks that she resumes on another node.
func TestNodeDies(t *testing.T) {
	inEachMode(t, func(t *testing.T, options ...lksdk.ConnectOption) {
		nodes := nodes(t)
		balancer := newBalancer(t, nodes[0])
		alice := join(t, balancer.url, "alice", options...)
		bob := join(t, nodes[2].URL, "bob", options...)
		resumes(t, alice, bob, func() {
			// Switch the load balancer before the kill, because the SDK tries to resume only once before a full reconnect.
			balancer.setBackends(nodes[1])
			if err := syscall.Kill(nodes[0].PID, syscall.SIGKILL); err != nil {
				t.Fatalf("cannot kill the node: %v", err)
			}
		})
	})
}

// TestRecorderNodeDies kills the node of a recorder. LiveKit's egress worker ignores a track that is reported twice in one session.
func TestRecorderNodeDies(t *testing.T) {
	for name, keepsSession := range map[string]bool{"standby": true, "none": false} {
		t.Run(name, func(t *testing.T) {
			nodes := nodes(t)
			balancer := newBalancer(t, nodes[0])
			bob := join(t, nodes[2].URL, "bob")
			recorder := join(t, balancer.url, "recorder")
			voice, camera := bob.publishAudio(t), bob.publishVideo(t, true)
			recorder.receives(t, "before", voice, camera)
			sid := recorder.LocalParticipant.SID()
			balancer.setBackends(nodes[1])
			if err := syscall.Kill(nodes[0].PID, syscall.SIGKILL); err != nil {
				t.Fatalf("cannot kill the node: %v", err)
			}
			until(t, "the recorder is back", func() bool {
				recorder.mu.Lock()
				defer recorder.mu.Unlock()
				return recorder.resumed > 0
			})
			recorder.receives(t, "after", voice, camera)
			recorder.mu.Lock()
			defer recorder.mu.Unlock()
			if kept := recorder.LocalParticipant.SID() == sid; kept != keepsSession {
				t.Errorf("kept its session: %v", kept)
			}
			for track, count := range recorder.reported {
				if keepsSession && count != 1 {
					t.Errorf("%s was reported %d times", track, count)
				}
			}
		})
	}
}

// resumes calls `lose` to break alice's connection, and checks that media and data continue. Alice must keep her
// sid, and bob must not see her leave.
func resumes(t *testing.T, alice, bob *participant, lose func()) {
	t.Helper()
	voice, camera, answer := alice.publishAudio(t), alice.publishVideo(t, true), bob.publishAudio(t)
	bob.receives(t, "before", voice, camera)
	alice.receives(t, "before", answer)
	exchange(t, alice, bob, "alice", "before")
	exchange(t, bob, alice, "bob", "before")
	sid := alice.LocalParticipant.SID()

	// This SDK drops no repeated message, so the new home must know exactly which ones have arrived.
	var sent []string
	send := func() {
		sent = append(sent, fmt.Sprintf("during %d", len(sent)))
		sendData(t, bob, sent[len(sent)-1], true)
	}
	for range 100 {
		send()
		time.Sleep(5 * time.Millisecond)
	}
	// A message can repeat if its node dies while sending it (docs/failures.md). Alice's answer leaves that node
	// after its last report to the standbys.
	until(t, "alice has the first messages", func() bool { return len(alice.messages("bob", "during")) >= len(sent) })
	sendData(t, alice, "answer", true)
	until(t, "bob has the answer", func() bool { return len(bob.messages("alice", "answer")) > 0 })
	lose()
	until(t, "alice has resumed", func() bool {
		send()
		alice.mu.Lock()
		defer alice.mu.Unlock()
		return alice.resumed > 0
	})
	bob.receives(t, "after", voice, camera)
	alice.receives(t, "after", answer)
	exchange(t, alice, bob, "alice", "after")
	exchange(t, bob, alice, "bob", "after")
	if messages := alice.messages("bob", "during"); !slices.Equal(messages, sent) {
		t.Errorf("%d messages were sent during the resume, and these arrived: %q", len(sent), messages)
	}

	alice.mu.Lock()
	defer alice.mu.Unlock()
	bob.mu.Lock()
	defer bob.mu.Unlock()
	if alice.LocalParticipant.SID() != sid {
		t.Error("alice did a full reconnect")
	}
	if len(alice.left)+len(bob.left) > 0 {
		t.Errorf("seen to leave: %q by alice, %q by bob", alice.left, bob.left)
	}
}

// balancer forwards each connection to the first node that accepts it.
type balancer struct {
	url   string
	nodes atomic.Pointer[[]node]
}

func newBalancer(t *testing.T, nodes ...node) *balancer {
	t.Helper()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { listener.Close() })
	b := &balancer{url: "http://" + listener.Addr().String()}
	b.setBackends(nodes...)
	go func() {
		for {
			client, err := listener.Accept()
			if err != nil {
				return
			}
			go b.pass(client)
		}
	}()
	return b
}

// setBackends sets the nodes for new connections.
func (b *balancer) setBackends(nodes ...node) {
	b.nodes.Store(&nodes)
}

func (b *balancer) pass(client net.Conn) {
	defer client.Close()
	for _, node := range *b.nodes.Load() {
		server, err := net.Dial("tcp", strings.TrimPrefix(node.URL, "http://"))
		if err != nil {
			continue
		}
		go func() {
			_, _ = io.Copy(server, client)
			server.Close()
		}()
		_, _ = io.Copy(client, server)
		return
	}
}
