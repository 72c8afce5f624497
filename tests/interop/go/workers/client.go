package main

import (
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"sync"
	"time"

	"github.com/gorilla/websocket"
	"github.com/livekit/protocol/auth"
	lk "github.com/livekit/protocol/livekit"
	"github.com/pion/ice/v4"
	"github.com/pion/webrtc/v4"
	"github.com/pion/webrtc/v4/pkg/media"
	"google.golang.org/protobuf/proto"
)

type socket struct {
	*websocket.Conn
	writing sync.Mutex
}

func dial(path, jwt string) (*socket, error) {
	connection, response, err := websocket.DefaultDialer.Dial("ws://"+anyNode()+path, http.Header{"Authorization": {"Bearer " + jwt}})
	if err != nil && response != nil {
		body, _ := io.ReadAll(response.Body)
		err = fmt.Errorf("%s: %s", response.Status, body)
	}
	return &socket{Conn: connection}, err
}

func (s *socket) send(m proto.Message) error {
	s.writing.Lock()
	defer s.writing.Unlock()
	return s.WriteMessage(websocket.BinaryMessage, must(proto.Marshal(m)))
}

func (s *socket) receive(m proto.Message) bool {
	_, data, err := s.ReadMessage()
	return err == nil && proto.Unmarshal(data, m) == nil
}

// client is a participant with two peer connections, like the Go SDK in the workers. It does not resume.
type client struct {
	*socket
	joined                *lk.JoinResponse
	publisher, subscriber *webrtc.PeerConnection
	published             chan string
	gone                  chan struct{}
}

func userToken(room, identity string) *auth.AccessToken {
	return token().SetIdentity(identity).SetVideoGrant(&auth.VideoGrant{RoomJoin: true, Room: room})
}

func user(room, identity string) *client { return must(join(must(userToken(room, identity).ToJWT()))) }

func join(jwt string) (*client, error) {
	s, err := dial("/rtc?protocol=15&sdk=go&version=2.18.1&auto_subscribe=0", jwt)
	if err != nil {
		return nil, err
	}
	var first lk.SignalResponse
	if !s.receive(&first) || first.GetJoin() == nil {
		return nil, fmt.Errorf("no join response: %v", &first)
	}
	c := &client{s, first.GetJoin(), newPeer(), newPeer(), make(chan string, 8), make(chan struct{})}
	go c.listen()
	go func() {
		for c.send(&lk.SignalRequest{Message: &lk.SignalRequest_Ping{Ping: time.Now().UnixMilli()}}) == nil {
			pause(3)
		}
	}()
	primary := c.subscriber
	if !c.joined.SubscriberPrimary {
		primary = c.publisher
		must(primary.CreateDataChannel("_reliable", nil))
		c.offer()
	}
	if !within(15, func() bool { return primary.ConnectionState() == webrtc.PeerConnectionStateConnected }) {
		return nil, errors.New("the peer connection did not connect")
	}
	return c, nil
}

func newPeer() *webrtc.PeerConnection {
	var settings webrtc.SettingEngine
	settings.SetIncludeLoopbackCandidate(true)
	settings.SetNetworkTypes([]webrtc.NetworkType{webrtc.NetworkTypeUDP4})
	settings.SetIPFilter(net.IP.IsLoopback)
	settings.SetICEMulticastDNSMode(ice.MulticastDNSModeDisabled)
	return must(webrtc.NewAPI(webrtc.WithSettingEngine(settings)).NewPeerConnection(webrtc.Configuration{}))
}

func describe(peer *webrtc.PeerConnection, local webrtc.SessionDescription, id uint32) *lk.SessionDescription {
	gathered := webrtc.GatheringCompletePromise(peer)
	check(peer.SetLocalDescription(local))
	<-gathered
	return &lk.SessionDescription{Type: local.Type.String(), Sdp: peer.LocalDescription().SDP, Id: id}
}

func (c *client) offer() {
	c.send(&lk.SignalRequest{Message: &lk.SignalRequest_Offer{Offer: describe(c.publisher, must(c.publisher.CreateOffer(nil)), 0)}})
	expect(within(15, func() bool { return c.publisher.SignalingState() == webrtc.SignalingStateStable }), "no answer to an offer")
}

func (c *client) listen() {
	defer func() { c.Close(); c.publisher.Close(); c.subscriber.Close(); close(c.gone) }()
	for m := new(lk.SignalResponse); c.receive(m) && m.GetLeave() == nil; {
		switch {
		case m.GetOffer() != nil:
			check(c.subscriber.SetRemoteDescription(webrtc.SessionDescription{Type: webrtc.SDPTypeOffer, SDP: m.GetOffer().Sdp}))
			answer := describe(c.subscriber, must(c.subscriber.CreateAnswer(nil)), m.GetOffer().Id)
			c.send(&lk.SignalRequest{Message: &lk.SignalRequest_Answer{Answer: answer}})
		case m.GetAnswer() != nil:
			check(c.publisher.SetRemoteDescription(webrtc.SessionDescription{Type: webrtc.SDPTypeAnswer, SDP: m.GetAnswer().Sdp}))
		case m.GetTrickle() != nil && m.GetTrickle().CandidateInit != "":
			peer := []*webrtc.PeerConnection{c.publisher, c.subscriber}[m.GetTrickle().Target]
			candidate := webrtc.ICECandidateInit{Candidate: parse("%s", m.GetTrickle().CandidateInit).at("candidate").String()}
			go within(5, func() bool { return peer.AddICECandidate(candidate) == nil })
		case m.GetTrackPublished() != nil:
			c.published <- m.GetTrackPublished().Track.Sid
		}
	}
}

// publish sends Opus silence, and returns the track's id.
func (c *client) publish(name string) string {
	c.send(&lk.SignalRequest{Message: &lk.SignalRequest_AddTrack{AddTrack: &lk.AddTrackRequest{Cid: name, Name: name, Source: lk.TrackSource_MICROPHONE}}})
	expect(within(15, func() bool { return len(c.published) > 0 }), "a track was not accepted")
	track := must(webrtc.NewTrackLocalStaticSample(webrtc.RTPCodecCapability{MimeType: webrtc.MimeTypeOpus}, name, name))
	must(c.publisher.AddTransceiverFromTrack(track, webrtc.RTPTransceiverInit{Direction: webrtc.RTPTransceiverDirectionSendonly}))
	c.offer()
	go func() {
		for range time.Tick(20 * time.Millisecond) {
			track.WriteSample(media.Sample{Data: []byte{0xf8, 0xff, 0xfe}, Duration: 20 * time.Millisecond})
		}
	}()
	return <-c.published
}

func (c *client) setAttribute(key, value string) {
	c.send(&lk.SignalRequest{Message: &lk.SignalRequest_UpdateMetadata{UpdateMetadata: &lk.UpdateParticipantMetadata{Attributes: map[string]string{key: value}}}})
}

func (c *client) leave() {
	c.send(&lk.SignalRequest{Message: &lk.SignalRequest_Leave{Leave: &lk.LeaveRequest{Reason: lk.DisconnectReason_CLIENT_INITIATED}}})
}

// agentWorker accepts every job for this agent name, and notes it as "job".
func agentWorker(name string) *journal {
	s, seen := must(dial("/agent?protocol=1", must(token().SetVideoGrant(&auth.VideoGrant{Agent: true}).ToJWT()))), new(journal)
	s.send(&lk.WorkerMessage{Message: &lk.WorkerMessage_Register{Register: &lk.RegisterWorkerRequest{AgentName: name}}})
	m := new(lk.ServerMessage)
	expect(s.receive(m) && m.GetRegister() != nil, "the agent worker was not registered")
	go func() {
		for s.receive(m) {
			if offer := m.GetAvailability(); offer != nil {
				yes := &lk.AvailabilityResponse{JobId: offer.Job.Id, Available: true, ParticipantIdentity: name}
				s.send(&lk.WorkerMessage{Message: &lk.WorkerMessage_Availability{Availability: yes}})
			} else if assignment := m.GetAssignment(); assignment != nil {
				seen.note("job", assignment.Job)
				must(join(assignment.Token))
			}
		}
	}()
	pause(1)
	return seen
}
