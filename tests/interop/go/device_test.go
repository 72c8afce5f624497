package interop

import (
	"crypto/rand"
	"crypto/rsa"
	"encoding/json"
	"net/http"
	"regexp"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/gorilla/websocket"
	"github.com/livekit/protocol/auth"
	"github.com/livekit/protocol/livekit"
	"github.com/pion/webrtc/v4"
	"github.com/pion/webrtc/v4/pkg/media"
	"google.golang.org/protobuf/proto"
)

const deviceQuery = "/rtc?sdk=esp32&version=0.3.10&os=idf&os_version=v5.5&device_model=9&auto_subscribe=false&protocol=1"

// device is a stand-in for LiveKit's ESP32 SDK. It follows that SDK's source and its users' logs, and has not been
// compared with hardware.
type device struct {
	t                     *testing.T
	socket                *websocket.Conn
	publisher, subscriber *webrtc.PeerConnection
	reliable              *webrtc.DataChannel
	// Number of data channels that have opened.
	opened atomic.Int64
	// Number of received audio packets with a payload.
	heard atomic.Int64
	// Payloads of the received user packets, as keys.
	messages sync.Map
	// Whether the signal connection has ended.
	isClosed atomic.Bool

	// Only the goroutine that reads the socket uses these fields.
	sid        string
	subscribed bool
	// Candidates that arrived before their connection's remote description.
	early map[*webrtc.PeerConnection][]webrtc.ICECandidateInit
}

func TestDeviceCall(t *testing.T) {
	for _, order := range []string{"device first", "device last"} {
		t.Run(order, func(t *testing.T) {
			nodes := nodes(t)
			var d *device
			if order == "device first" {
				d = startDevice(t, nodes[0].URL, 1024)
				until(t, "the device's data channels open", d.isConnected)
			}
			alice := join(t, nodes[1].URL, "alice")
			voice := alice.publishAudio(t)
			if order == "device last" {
				alice.publishVideo(t, false)
				join(t, nodes[2].URL, "bob").receives(t, "alice's track is live", voice)
				d = startDevice(t, nodes[0].URL, 1024)
				until(t, "the device's data channels open", d.isConnected)
			}
			until(t, "the device hears alice", func() bool { return d.heard.Load() >= 10 })
			until(t, "alice hears the device", func() bool {
				other := alice.GetParticipantByIdentity("device")
				if other == nil {
					return false
				}
				microphone := other.GetTrackPublication(livekit.TrackSource_MICROPHONE)
				return microphone != nil && alice.count(microphone.SID()) >= 10
			})

			sendData(t, alice, "to the device", true)
			until(t, "the device gets a message", func() bool {
				_, found := d.messages.Load("to the device")
				return found
			})
			user := &livekit.UserPacket{Payload: []byte("from the device")}
			packet, _ := proto.Marshal(&livekit.DataPacket{Value: &livekit.DataPacket_User{User: user}})
			d.check(d.reliable.Send(packet))
			until(t, "alice gets a message", func() bool { return len(alice.messages("device", "from the device")) == 1 })
		})
	}
}

// TestDeviceNeedsLongKey expects nodes with `rtc.dtls_rsa_min_bits: 2048`.
func TestDeviceNeedsLongKey(t *testing.T) {
	t.Run("1024 bits", func(t *testing.T) {
		d := startDevice(t, nodes(t)[0].URL, 1024)
		until(t, "the server closes the signal connection", d.isClosed.Load)
		if d.isConnected() {
			t.Fatal("the data channels opened")
		}
	})
	t.Run("2048 bits", func(t *testing.T) {
		until(t, "the device's data channels open", startDevice(t, nodes(t)[0].URL, 2048).isConnected)
	})
}

func startDevice(t *testing.T, url string, rsaBits int) *device {
	t.Helper()
	d := &device{t: t, early: map[*webrtc.PeerConnection][]webrtc.ICECandidateInit{}}
	d.createConnections(rsaBits)
	grant := &auth.VideoGrant{RoomJoin: true, Room: roomName(t)}
	token := must(auth.NewAccessToken("devkey", "secret").SetIdentity("device").SetVideoGrant(grant).ToJWT())
	header := http.Header{"Authorization": {"Bearer " + token}}
	socket, _, err := websocket.DefaultDialer.Dial("ws"+strings.TrimPrefix(url, "http")+deviceQuery, header)
	if err != nil {
		t.Fatalf("the device cannot connect: %v", err)
	}
	d.socket = socket
	// The SDK requests its track before it has read the join response.
	track := &livekit.AddTrackRequest{Cid: "a0", Name: "Audio", Source: livekit.TrackSource_MICROPHONE}
	d.send(&livekit.SignalRequest{Message: &livekit.SignalRequest_AddTrack{AddTrack: track}})

	var reading sync.WaitGroup
	reading.Go(func() {
		defer d.isClosed.Store(true)
		for {
			_, frame, err := socket.ReadMessage()
			if err != nil {
				return
			}
			var response livekit.SignalResponse
			d.check(proto.Unmarshal(frame, &response))
			d.handle(&response)
		}
	})
	t.Cleanup(func() {
		socket.Close()
		reading.Wait()
	})
	return d
}

func (d *device) createConnections(rsaBits int) {
	opus := webrtc.RTPCodecCapability{MimeType: webrtc.MimeTypeOpus, ClockRate: 48000, Channels: 2}
	codecs := &webrtc.MediaEngine{}
	d.check(codecs.RegisterCodec(webrtc.RTPCodecParameters{RTPCodecCapability: opus, PayloadType: 111}, webrtc.RTPCodecTypeAudio))
	var settings webrtc.SettingEngine
	settings.SetNetworkTypes([]webrtc.NetworkType{webrtc.NetworkTypeUDP4})
	settings.SetIncludeLoopbackCandidate(true)
	settings.SetInterfaceFilter(func(name string) bool { return name == "lo" })
	api := webrtc.NewAPI(webrtc.WithMediaEngine(codecs), webrtc.WithSettingEngine(settings))
	certificate := must(webrtc.GenerateCertificate(must(rsa.GenerateKey(rand.Reader, rsaBits))))
	configuration := webrtc.Configuration{Certificates: []webrtc.Certificate{*certificate}}
	d.publisher, d.subscriber = must(api.NewPeerConnection(configuration)), must(api.NewPeerConnection(configuration))
	d.t.Cleanup(func() {
		d.publisher.Close()
		d.subscriber.Close()
	})

	microphone := must(webrtc.NewTrackLocalStaticSample(opus, "unsignalled", "unsignalled"))
	must(d.publisher.AddTrack(microphone))
	go func() {
		for ; d.t.Context().Err() == nil; time.Sleep(20 * time.Millisecond) {
			_ = microphone.WriteSample(media.Sample{Data: make([]byte, 40), Duration: 20 * time.Millisecond})
		}
	}()
	d.subscriber.OnTrack(func(track *webrtc.TrackRemote, _ *webrtc.RTPReceiver) {
		for packet, _, err := track.ReadRTP(); err == nil; packet, _, err = track.ReadRTP() {
			if len(packet.Payload) == 40 {
				d.heard.Add(1)
			}
		}
	})

	d.reliable = must(d.publisher.CreateDataChannel("_reliable", nil))
	lossy := must(d.publisher.CreateDataChannel("_lossy", &webrtc.DataChannelInit{Ordered: new(false), MaxRetransmits: new(uint16(0))}))
	for _, channel := range []*webrtc.DataChannel{d.reliable, lossy} {
		channel.OnOpen(func() { d.opened.Add(1) })
	}
	d.reliable.OnMessage(func(message webrtc.DataChannelMessage) {
		var packet livekit.DataPacket
		if !message.IsString && proto.Unmarshal(message.Data, &packet) == nil {
			d.messages.Store(string(packet.GetUser().GetPayload()), true)
		}
	})
}

func (d *device) isConnected() bool {
	return d.opened.Load() == 2
}

func (d *device) handle(response *livekit.SignalResponse) {
	switch message := response.Message.(type) {
	case *livekit.SignalResponse_Join:
		join := message.Join
		// The SDK needs an ICE server, and decodes at most four.
		if count := len(join.IceServers); count < 1 || count > 4 {
			d.t.Errorf("the join response has %d ICE servers", count)
		}
		if join.SubscriberPrimary {
			d.t.Error("the subscriber connection is primary")
		}
		d.sid = join.Participant.Sid
		offer := d.describe(d.publisher, must(d.publisher.CreateOffer(nil)))
		d.send(&livekit.SignalRequest{Message: &livekit.SignalRequest_Offer{Offer: offer}})
		d.subscribe(append(join.OtherParticipants, join.Participant))
	case *livekit.SignalResponse_Update:
		d.subscribe(message.Update.Participants)
	case *livekit.SignalResponse_Answer:
		d.setRemote(d.publisher, webrtc.SDPTypeAnswer, message.Answer.Sdp)
	case *livekit.SignalResponse_Offer:
		sdp := message.Offer.Sdp
		if d.subscriber.RemoteDescription() != nil || !strings.Contains(sdp, "m=audio") || strings.Count(sdp, "\nm=") != 1 {
			d.t.Errorf("the device takes only one offer, with only an audio section:\n%s", sdp)
		} else if d.setRemote(d.subscriber, webrtc.SDPTypeOffer, sdp) {
			answer := d.describe(d.subscriber, must(d.subscriber.CreateAnswer(nil)))
			d.send(&livekit.SignalRequest{Message: &livekit.SignalRequest_Answer{Answer: answer}})
		}
	case *livekit.SignalResponse_Trickle:
		connection := d.subscriber
		if message.Trickle.Target == livekit.SignalTarget_PUBLISHER {
			connection = d.publisher
		}
		var candidate webrtc.ICECandidateInit
		d.check(json.Unmarshal([]byte(message.Trickle.CandidateInit), &candidate))
		if connection.RemoteDescription() == nil {
			d.early[connection] = append(d.early[connection], candidate)
		} else {
			d.check(connection.AddICECandidate(candidate))
		}
	case *livekit.SignalResponse_Leave:
		d.t.Logf("the server ends the session: %v", message.Leave)
	}
}

// subscribe requests the first remote audio track.
func (d *device) subscribe(participants []*livekit.ParticipantInfo) {
	for _, participant := range participants {
		if len(participant.Sid) > 15 {
			d.t.Errorf("the SDK cannot decode a sid of more than 15 characters: %s", participant.Sid)
		}
		index := slices.IndexFunc(participant.Tracks, func(track *livekit.TrackInfo) bool { return track.Type == livekit.TrackType_AUDIO })
		if index >= 0 && participant.Sid != d.sid && !d.subscribed {
			d.subscribed = true
			request := &livekit.UpdateSubscription{TrackSids: []string{participant.Tracks[index].Sid}, Subscribe: true}
			d.send(&livekit.SignalRequest{Message: &livekit.SignalRequest_Subscription{Subscription: request}})
		}
	}
}

var unknownToDevice = regexp.MustCompile(`(?m)^a=(msid|extmap|rtcp-fb|rtcp-rsize|end-of-candidates|ssrc:\d+ (msid|mslabel|label)).*\n`)

// describe applies a local description, and returns it in the device's dialect, with all candidates and no id.
func (d *device) describe(connection *webrtc.PeerConnection, description webrtc.SessionDescription) *livekit.SessionDescription {
	gathered := webrtc.GatheringCompletePromise(connection)
	d.check(connection.SetLocalDescription(description))
	<-gathered
	sdp := unknownToDevice.ReplaceAllString(connection.LocalDescription().SDP, "")
	sdp = strings.NewReplacer("RTP/SAVPF", "RTP/SAVP", "a=setup:actpass", "a=setup:passive").Replace(sdp)
	return &livekit.SessionDescription{Type: description.Type.String(), Sdp: sdp}
}

// setRemote ignores `a=ice-lite`, so the subscriber connection stays controlled and waits for a nomination.
func (d *device) setRemote(connection *webrtc.PeerConnection, kind webrtc.SDPType, sdp string) bool {
	err := connection.SetRemoteDescription(webrtc.SessionDescription{Type: kind, SDP: strings.ReplaceAll(sdp, "a=ice-lite\r\n", "")})
	if err != nil {
		d.t.Errorf("%v:\n%s", err, sdp)
		return false
	}
	for _, candidate := range d.early[connection] {
		d.check(connection.AddICECandidate(candidate))
	}
	return true
}

func (d *device) send(request *livekit.SignalRequest) {
	d.check(d.socket.WriteMessage(websocket.BinaryMessage, must(proto.Marshal(request))))
}

func (d *device) check(err error) {
	d.t.Helper()
	if err != nil {
		d.t.Error(err)
	}
}

// must unwraps the result of a call that does not depend on the server.
func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}
