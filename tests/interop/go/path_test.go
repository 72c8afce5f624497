package interop

import (
	"fmt"
	"io"
	"os"
	"testing"
	"time"
)

// TestPath makes a call over two nodes, and holds it until it reads input, so that the caller can look at its paths.
func TestPath(t *testing.T) {
	nodes, begun := nodes(t), time.Now()
	alice := join(t, nodes[0].URL, "alice")
	voice, camera := alice.speak(t), alice.film(t, false)
	took := time.Since(begun)
	bob := join(t, nodes[1].URL, "bob")
	bob.receives(t, "bob hears and sees alice", voice, camera)
	alice.receives(t, "alice hears bob", bob.speak(t))
	exchange(t, alice, bob, "alice", "first")
	fmt.Printf(`{"kind": "event", "name": "ready", "at": 0, "room": %q, "took": %d}`+"\n", alice.Name(), took.Milliseconds())
	_, _ = io.ReadAtLeast(os.Stdin, make([]byte, 1), 1)
}
