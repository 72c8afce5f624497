package interop

import (
	"fmt"
	"io"
	"os"
	"testing"
	"time"
)

// TestPath keeps a two-node call open until stdin has input, so that the parent process can inspect the selected
// ICE candidate pairs.
func TestPath(t *testing.T) {
	nodes, begun := nodes(t), time.Now()
	alice := join(t, nodes[0].URL, "alice")
	voice, camera := alice.publishAudio(t), alice.publishVideo(t, false)
	took := time.Since(begun)
	bob := join(t, nodes[1].URL, "bob")
	bob.receives(t, "bob hears and sees alice", voice, camera)
	alice.receives(t, "alice hears bob", bob.publishAudio(t))
	exchange(t, alice, bob, "alice", "first")
	fmt.Printf(`{"kind": "event", "name": "ready", "at": 0, "room": %q, "took": %d}`+"\n", alice.Name(), took.Milliseconds())
	_, _ = io.ReadAtLeast(os.Stdin, make([]byte, 1), 1)
}
