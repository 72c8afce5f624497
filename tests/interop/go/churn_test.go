package interop

import (
	"fmt"
	"math/rand/v2"
	"sync"
	"testing"
	"time"

	lksdk "github.com/livekit/server-sdk-go/v2"
)

func TestLeaveAndReturn(t *testing.T) {
	inEachMode(t, func(t *testing.T, options ...lksdk.ConnectOption) {
		const guests, rounds = 3, 6
		nodes := nodes(t)
		host := join(t, nodes[0].URL, "host", options...)
		present := make([]*participant, guests)
		for round := range rounds {
			tracks := make([][]string, guests)
			var all sync.WaitGroup
			for number := range guests {
				all.Go(func() {
					if guest := present[number]; guest != nil {
						guest.Disconnect()
					}
					guest := join(t, nodes[number%len(nodes)].URL, fmt.Sprintf("guest %d", number), options...)
					tracks[number] = []string{guest.publishAudio(t), guest.publishVideo(t, false)}
					present[number] = guest
				})
			}
			all.Wait()
			if t.Failed() {
				return
			}
			for number, sids := range tracks {
				host.receives(t, fmt.Sprintf("round %d, guest %d", round, number), sids...)
			}
		}
	})
}

// TestLastSubscriptionChangeWins changes subscriptions faster than they can be negotiated.
func TestLastSubscriptionChangeWins(t *testing.T) {
	inEachMode(t, func(t *testing.T, options ...lksdk.ConnectOption) {
		nodes := nodes(t)
		alice := join(t, nodes[0].URL, "alice", options...)
		bob := join(t, nodes[1].URL, "bob", options...)
		tracks := []string{alice.publishAudio(t), alice.publishVideo(t, true)}
		bob.receives(t, "before", tracks...)
		subscribe := func(sid string, subscribed bool) {
			if err := bob.publication(t, "alice", sid).SetSubscribed(subscribed); err != nil {
				t.Fatal(err)
			}
			time.Sleep(rand.N(60 * time.Millisecond))
		}
		for range 10 {
			for _, sid := range tracks {
				subscribe(sid, false)
				subscribe(sid, true)
			}
		}
		bob.receives(t, "subscribed in the end", tracks...)
		for _, sid := range tracks {
			subscribe(sid, true)
			subscribe(sid, false)
			until(t, "not subscribed in the end", func() bool {
				before := bob.count(sid)
				time.Sleep(300 * time.Millisecond)
				return bob.count(sid) == before
			})
		}
	})
}
