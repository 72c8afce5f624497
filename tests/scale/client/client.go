// One participant: signalling on /rtc, with a subscriber and optionally a publisher peer connection.
// Updates about other participants are counted, but not parsed.

package main

import (
	"bytes"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"github.com/gorilla/websocket"
	"google.golang.org/protobuf/encoding/protowire"
)

const (
	connectTimeout = 15 * time.Second
	pingInterval   = 5 * time.Second
	resumeAttempts = 8
	trackID        = "audio"
	signalPath     = "/rtc?protocol=15&sdk=js&version=2.15.0&auto_subscribe=1&access_token="
)

// Field numbers of LiveKit's SignalRequest.
const (
	requestOffer     = 1
	requestAnswer    = 2
	requestAddTrack  = 4
	requestLeave     = 8
	requestSyncState = 12
	requestPing      = 16
)

// Field numbers of LiveKit's SignalResponse.
const (
	responseJoin           = 1
	responseAnswer         = 2
	responseOffer          = 3
	responseTrickle        = 4
	responseTrackPublished = 6
	responseLeave          = 8
	responseRefreshToken   = 16
	responseReconnect      = 19
)

// Values of LiveKit's enums.
const (
	targetSubscriber      = 1
	sourceMicrophone      = 2
	reasonClientInitiated = 1
	actionResume          = 1
)

var (
	buffers = sync.Pool{New: func() any { return new(bytes.Buffer) }}
	dialer  = websocket.Dialer{
		HandshakeTimeout: connectTimeout,
		NetDialContext:   (&net.Dialer{LocalAddr: &net.TCPAddr{IP: net.ParseIP(localAddress)}}).DialContext,
	}
)

type client struct {
	sync.Mutex            // guards socket
	socket                *websocket.Conn
	options               *request
	token, sid            string
	subscriber, publisher *peer
	// The subscriber's last SessionDescription messages, for a resume.
	offer, answer []byte
	ssrc          uint32
	ended         chan struct{}
	endOnce       sync.Once
	joinBytes     atomic.Int64
	isRefused     atomic.Bool
	stats         stats
}

func newClient(options *request, room, identity string) *client {
	c := &client{options: options, ssrc: 2 + rand.Uint32N(1<<31), ended: make(chan struct{})}
	c.token = accessToken(options, room, identity)
	c.subscriber = newPeer(c, false)
	if options.Publish || options.Writes {
		c.publisher = newPeer(c, true)
	}
	return c
}

func accessToken(options *request, room, identity string) string {
	text, now := base64.RawURLEncoding.EncodeToString, time.Now().Unix()
	claims, _ := json.Marshal(map[string]any{
		"iss": os.Getenv("LIVEKIT_API_KEY"), "sub": identity, "nbf": now - 5, "exp": now + 3600,
		"video": map[string]any{
			"room": room, "roomJoin": true, "hidden": options.Hidden,
			"canPublish": options.Publish, "canSubscribe": true, "canPublishData": true,
		},
	})
	signed := text([]byte(`{"alg":"HS256","typ":"JWT"}`)) + "." + text(claims)
	mac := hmac.New(sha256.New, []byte(os.Getenv("LIVEKIT_API_SECRET")))
	mac.Write([]byte(signed))
	return signed + "." + text(mac.Sum(nil))
}

// join returns true once each peer connection has its SCTP association.
func (c *client) join(url string) bool {
	go c.run(url)
	go c.ping()
	timeout := time.After(connectTimeout + time.Second)
	for _, p := range []*peer{c.subscriber, c.publisher} {
		if p == nil {
			continue
		}
		select {
		case <-p.connected:
		case <-c.ended:
			return false
		case <-timeout:
			c.leave("peer connection timed out")
			return false
		}
	}
	if c.options.Publish {
		go c.publisher.publishAudio(c.ssrc)
	}
	return true
}

// run serves the first signal connection, and those of the resumes.
func (c *client) run(url string) {
	reason := c.serve(url + signalPath + c.token)
	urls := c.options.ResumeURLs
	for attempt := 0; attempt < resumeAttempts && len(urls) > 0 && c.sid != "" && !c.hasEnded(); attempt++ {
		c.stats.recordResumeAttempt()
		time.Sleep(time.Duration(attempt) * 300 * time.Millisecond)
		countEvent("resume after: " + reason)
		reason = c.serve(urls[rand.N(len(urls))] + signalPath + c.token + "&reconnect=1&sid=" + c.sid)
	}
	c.end(reason)
}

func (c *client) ping() {
	for time.Sleep(rand.N(pingInterval)); !c.hasEnded(); time.Sleep(pingInterval) {
		c.send(requestPing, encode(1, int(time.Now().UnixMilli())))
	}
}

// serve handles one signal connection, and returns why it ended.
func (c *client) serve(url string) string {
	if c.options.Standby {
		url += "&browser=chrome"
	}
	socket, response, err := dialer.Dial(url, nil)
	if err != nil {
		c.isRefused.Store(response != nil && response.StatusCode == http.StatusServiceUnavailable)
		return describeRefusal(response, err)
	}
	defer socket.Close()
	c.Lock()
	c.socket = socket
	c.Unlock()
	for {
		_, reader, err := socket.NextReader()
		if err != nil {
			return "signal connection closed"
		}
		buffer := buffers.Get().(*bytes.Buffer)
		buffer.Reset()
		size, err := buffer.ReadFrom(reader)
		signalBytes.Add(size)
		if err != nil || c.hasEnded() {
			return "signal connection closed"
		}
		if reason := c.handleResponse(buffer.Bytes()); reason != "" {
			return reason
		}
		buffers.Put(buffer)
	}
}

// describeRefusal returns the HTTP status and text, or else the network error without its addresses.
func describeRefusal(response *http.Response, err error) string {
	if response != nil {
		body, _ := io.ReadAll(response.Body)
		return fmt.Sprintf("%d %.120s", response.StatusCode, bytes.TrimSpace(body))
	}
	for errors.Unwrap(err) != nil {
		err = errors.Unwrap(err)
	}
	return "no response: " + err.Error()
}

// handleResponse takes a SignalResponse. It returns a reason if the signal connection must close.
func (c *client) handleResponse(message []byte) string {
	kind, _, _ := protowire.ConsumeTag(message)
	body := bytesField(message, kind)
	switch kind {
	case responseJoin:
		c.joinBytes.Store(int64(len(message)))
		c.sid = string(bytesField(bytesField(body, 2), 1))
		if c.options.Publish {
			// The fields are cid, name, source and disable_red.
			c.send(requestAddTrack, encode(1, trackID, 2, "microphone", 8, sourceMicrophone, 13, 1))
		} else if c.options.Writes {
			c.send(requestOffer, encode(1, "offer", 2, c.publisher.dataOffer(), 3, 1))
		}
	case responseTrackPublished:
		c.send(requestOffer, encode(1, "offer", 2, c.publisher.offer(c.ssrc), 3, 1))
	case responseAnswer:
		c.publisher.setRemoteDescription(string(bytesField(body, 2)))
	case responseOffer:
		sdp := string(bytesField(body, 2))
		c.subscriber.setRemoteDescription(sdp)
		c.offer = bytes.Clone(body)
		c.answer = encode(1, "answer", 2, c.subscriber.answer(sdp), 3, intField(body, 3))
		c.send(requestAnswer, c.answer)
	case responseTrickle:
		var init struct{ Candidate string }
		json.Unmarshal(bytesField(body, 1), &init)
		if intField(body, 2) == targetSubscriber {
			c.subscriber.addCandidate(init.Candidate)
		} else if c.publisher != nil {
			c.publisher.addCandidate(init.Candidate)
		}
	case responseLeave:
		action := intField(body, 3)
		reason := fmt.Sprintf("leave request with reason %d and action %d", intField(body, 2), action)
		if action != actionResume {
			c.end(reason)
		}
		return reason
	case responseRefreshToken:
		c.token = string(body)
	case responseReconnect:
		c.stats.recordResume()
		c.send(requestSyncState, c.syncState())
		if c.options.Publish {
			c.publisher.Lock()
			c.publisher.restartICE()
			c.publisher.Unlock()
			c.send(requestOffer, encode(1, "offer", 2, c.publisher.offer(c.ssrc), 3, 2))
		}
	}
	return ""
}

// syncState returns a SyncState with the answer, an empty subscription, the offer and the data channels.
func (c *client) syncState() []byte {
	state := encode(1, c.answer, 2, "", 5, c.offer)
	c.subscriber.Lock()
	defer c.subscriber.Unlock()
	for label, id := range c.subscriber.channels {
		state = append(state, encode(4, encode(1, label, 2, int(id), 3, targetSubscriber))...)
	}
	return state
}

func (c *client) send(kind int, body []byte) {
	c.Lock()
	defer c.Unlock()
	if c.socket != nil {
		c.socket.WriteMessage(websocket.BinaryMessage, encode(kind, body))
	}
}

func (c *client) leave(reason string) {
	c.end(reason)
	c.send(requestLeave, encode(2, reasonClientInitiated))
}

// end stops the client, and counts the first reason unless it is empty.
func (c *client) end(reason string) {
	c.endOnce.Do(func() {
		if reason != "" {
			countEvent(reason)
		}
		close(c.ended)
	})
}

func (c *client) hasEnded() bool {
	select {
	case <-c.ended:
		return true
	default:
		return false
	}
}
