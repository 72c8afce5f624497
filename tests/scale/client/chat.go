// Sends chat messages as LiveKit's useChat does, and lossy reactions. Counts those that arrive.

package main

import (
	"crypto/rand"
	mathrand "math/rand/v2"
	"sync"
	"sync/atomic"
	"time"
)

// Field numbers of LiveKit's DataPacket.
const (
	packetKind     = 1
	packetUser     = 2
	packetHeader   = 13
	packetChunk    = 14
	packetTrailer  = 15
	packetSequence = 16
)

const (
	kindLossy = 1
	chatText  = "Hello, this is a chat message of a usual length."
)

var chatsSent, chatsReceived, reactionsSent, reactionsReceived atomic.Int64

// runChat lets random writers send at the request's rates, and returns after its Seconds.
func runChat(r *request) {
	var writers []*peer
	for _, c := range clients {
		if c.options.Writes && !c.hasEnded() {
			writers = append(writers, c.publisher)
		}
	}
	begin := time.Now()
	repeat := func(rate float64, send func(*peer)) {
		for sent := 1.0; sent <= rate*r.Seconds; sent++ {
			send(writers[mathrand.N(len(writers))])
			time.Sleep(time.Duration(sent/rate*float64(time.Second)) - time.Since(begin))
		}
	}
	var senders sync.WaitGroup
	senders.Go(func() { repeat(r.ChatRate, (*peer).sendChat) })
	senders.Go(func() { repeat(r.ReactionRate, (*peer).sendReaction) })
	time.Sleep(time.Duration(r.Seconds * float64(time.Second)))
	senders.Wait()
}

// sendChat sends a text stream, and then a user packet for older clients.
func (p *peer) sendChat() {
	id := rand.Text()
	for _, packet := range [][]byte{
		// The fields are stream_id, timestamp, topic, mime_type, total_length and text_header.
		encode(packetHeader, encode(1, id, 2, int(time.Now().UnixMilli()), 3, "lk.chat", 4, "text/plain", 5, len(chatText), 9, "")),
		encode(packetChunk, encode(1, id, 3, chatText)),
		encode(packetTrailer, encode(1, id)),
		encode(packetUser, encode(2, `{"id":"`+id+`","message":"`+chatText+`","ignoreLegacy":true}`, 4, "lk-chat-topic")),
	} {
		p.dataSequence++
		p.reliable.Write(append(packet, encode(packetSequence, p.dataSequence)...))
	}
	chatsSent.Add(1)
}

func (p *peer) sendReaction() {
	p.lossy.Write(encode(packetKind, kindLossy, packetUser, encode(2, "+1", 4, "reactions")))
	reactionsSent.Add(1)
}

// textStreams has the number of packets received of each open text stream, by id.
type textStreams map[string]int

// count takes a DataPacket. A chat message counts only if its header, chunk and trailer have all arrived.
func (streams textStreams) count(packet []byte) {
	if header := bytesField(packet, packetHeader); header != nil {
		streams[string(bytesField(header, 1))]++
	} else if chunk := bytesField(packet, packetChunk); chunk != nil {
		streams[string(bytesField(chunk, 1))]++
	} else if trailer := bytesField(packet, packetTrailer); trailer != nil {
		id := string(bytesField(trailer, 1))
		if streams[id] == 2 {
			chatsReceived.Add(1)
		}
		delete(streams, id)
	} else if intField(packet, packetKind) == kindLossy {
		reactionsReceived.Add(1)
	}
}
