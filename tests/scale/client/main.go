// Runs thousands of light LiveKit clients in one process. clients.py starts it.
//
//	client LOCAL_ADDRESS SERVER_ADDRESS
//
// It reads one JSON request per line, and writes one JSON response for each.
package main

import (
	"encoding/json"
	"fmt"
	"os"
	"runtime/debug"
	"sync"
	"sync/atomic"
	"time"
)

type request struct {
	// One of join, leave, set_packet_rate, chat, start_measurement and details. Any other action only reads the counters.
	Action string
	// The name of a group of clients. Their identities are the name and a number, from First to First+Count-1.
	Group        string
	First, Count int
	Room         string
	// Unless 0, each RoomSize clients share a room whose name is Room and a number.
	RoomSize int `json:"room_size"`
	// The number of joins in progress at once.
	Concurrency int
	// No join begins later than this many seconds after the request. Chat lasts this long.
	Seconds         float64
	Publish, Hidden bool
	// Joins per second, unless 0. A client that is refused with status 503 then tries again every two seconds.
	Rate float64
	// A quiet publisher sends one short packet a second. Its listeners count only the stream.
	Quiet bool
	// The clients get a standby candidate, and follow its nomination.
	Standby bool
	// A writer has a publisher peer connection for data. A probe decrypts each media packet to measure its delay.
	Writes, Probes bool
	// Clients join at each of URLs in turn. A client that loses its connection resumes at one of ResumeURLs.
	URLs       []string
	ResumeURLs []string `json:"resume_urls"`
	// Audio packets per second of each publisher.
	PacketRate int64 `json:"packet_rate"`
	// Messages per second of all writers together.
	ChatRate     float64 `json:"chat_rate"`
	ReactionRate float64 `json:"reaction_rate"`
}

// clients.py adds up the responses of several processes, so each field is a count or a list.
type response struct {
	Connected    int            `json:"connected"`
	Receiving    int            `json:"receiving"`
	PacketsSent  int64          `json:"packets_sent"`
	DataMessages int64          `json:"data_messages"`
	SignalBytes  int64          `json:"signal_bytes"`
	Events       map[string]int `json:"events"`
	// The duration and the size of the response of each successful join of this request.
	JoinMs    []int64   `json:"join_ms"`
	JoinBytes []int64   `json:"join_bytes"`
	Details   []details `json:"details"`
	// A message is received once per recipient.
	ChatsSent         int64 `json:"chats_sent"`
	ChatsReceived     int64 `json:"chats_received"`
	ReactionsSent     int64 `json:"reactions_sent"`
	ReactionsReceived int64 `json:"reactions_received"`
}

var (
	localAddress, serverAddress                        = os.Args[1], os.Args[2]
	packetRate, packetsSent, dataMessages, signalBytes atomic.Int64

	mutex   sync.Mutex // guards clients and events
	clients []*client
	events  = map[string]int{}
)

func main() {
	debug.SetGCPercent(300)
	packetRate.Store(1)
	input, output := json.NewDecoder(os.Stdin), json.NewEncoder(os.Stdout)
	for {
		r := &request{Concurrency: 32, Seconds: 150}
		if input.Decode(r) != nil {
			return
		}
		result := execute(r)
		mutex.Lock()
		result.Events = events
		output.Encode(result)
		mutex.Unlock()
	}
}

func execute(r *request) *response {
	result := &response{JoinMs: []int64{}, JoinBytes: []int64{}, Details: []details{}}
	switch r.Action {
	case "join":
		joinAll(r, result)
	case "set_packet_rate":
		packetRate.Store(r.PacketRate)
	case "chat":
		runChat(r)
	}
	for _, c := range clients {
		if c.options.Group == r.Group {
			switch r.Action {
			case "leave":
				c.leave("")
			case "start_measurement":
				c.stats.startMeasurement()
			case "details":
				result.Details = append(result.Details, c.stats.read())
			}
		}
		if !c.hasEnded() {
			result.Connected++
			if c.stats.read().FirstPacketAt != 0 {
				result.Receiving++
			}
		}
	}
	result.PacketsSent, result.DataMessages = packetsSent.Load(), dataMessages.Load()
	result.SignalBytes = signalBytes.Load()
	result.ChatsSent, result.ChatsReceived = chatsSent.Load(), chatsReceived.Load()
	result.ReactionsSent, result.ReactionsReceived = reactionsSent.Load(), reactionsReceived.Load()
	return result
}

func joinAll(r *request, result *response) {
	var workers sync.WaitGroup
	var started atomic.Int64
	begin := time.Now()
	for range r.Concurrency {
		workers.Go(func() {
			for time.Since(begin).Seconds() < r.Seconds {
				index := int(started.Add(1)) - 1
				if index >= r.Count {
					return
				}
				if r.Rate > 0 {
					time.Sleep(time.Until(begin.Add(time.Duration(float64(index) / r.Rate * 1e9))))
				}
				for joinOne(r, r.First+index, result) && r.Rate > 0 && time.Since(begin).Seconds() < r.Seconds {
					time.Sleep(jitter(2 * time.Second))
				}
			}
		})
	}
	workers.Wait()
}

// joinOne returns whether the client was refused with status 503.
func joinOne(r *request, number int, result *response) bool {
	room, begin := r.Room, time.Now()
	if r.RoomSize > 0 {
		room += fmt.Sprint(number / r.RoomSize)
	}
	c := newClient(r, room, fmt.Sprintf("%s-%06d", r.Group, number))
	if !c.join(r.URLs[number%len(r.URLs)]) {
		return c.isRefused.Load()
	}
	mutex.Lock()
	defer mutex.Unlock()
	clients = append(clients, c)
	result.JoinMs = append(result.JoinMs, time.Since(begin).Milliseconds())
	result.JoinBytes = append(result.JoinBytes, c.joinBytes.Load())
	return false
}

// countEvent counts a refusal, a disconnection or a resume attempt by its text.
func countEvent(text string) {
	mutex.Lock()
	defer mutex.Unlock()
	events[text]++
}
