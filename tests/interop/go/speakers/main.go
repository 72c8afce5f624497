// Speakers joins once for each token, sends an Opus clip in a loop, and receives the other participants.
// It prints a line once all have published, and ends when its input closes.
//
//	speakers URL CLIP TOKEN...
//
// The clip is a JSON list of 20 ms packets in Base64.
package main

import (
	"encoding/json"
	"fmt"
	"io"
	"log"
	"os"
	"sync"
	"time"

	lk "github.com/livekit/protocol/livekit"
	lksdk "github.com/livekit/server-sdk-go/v2"
	"github.com/pion/webrtc/v4"
	"github.com/pion/webrtc/v4/pkg/media"
)

const packetTime = 20 * time.Millisecond

// This is no multiple of packetTime, so the speakers send at different moments.
const joinInterval = 107 * time.Millisecond

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func discard(track *webrtc.TrackRemote, _ *lksdk.RemoteTrackPublication, _ *lksdk.RemoteParticipant) {
	buffer := make([]byte, 1500)
	for {
		if _, _, err := track.Read(buffer); err != nil {
			return
		}
	}
}

func publish(url, token string) *lksdk.LocalTrack {
	callback := lksdk.NewRoomCallback()
	callback.OnTrackSubscribed = discard
	room, err := lksdk.ConnectToRoomWithToken(url, token, callback)
	check(err)
	track, err := lksdk.NewLocalTrack(webrtc.RTPCodecCapability{MimeType: webrtc.MimeTypeOpus, ClockRate: 48000, Channels: 2})
	check(err)
	_, err = room.LocalParticipant.PublishTrack(track, &lksdk.TrackPublicationOptions{Source: lk.TrackSource_MICROPHONE})
	check(err)
	return track
}

func speak(track *lksdk.LocalTrack, clip [][]byte, position int) {
	for due := time.Now(); ; due = due.Add(packetTime) {
		time.Sleep(time.Until(due))
		check(track.WriteSample(media.Sample{Data: clip[position%len(clip)], Duration: packetTime}, nil))
		position++
	}
}

func main() {
	text, err := os.ReadFile(os.Args[2])
	check(err)
	var clip [][]byte
	check(json.Unmarshal(text, &clip))
	var joins sync.WaitGroup
	for number, token := range os.Args[3:] {
		// Different positions make the two channels of a recording differ.
		joins.Go(func() { go speak(publish(os.Args[1], token), clip, number*len(clip)/3) })
		time.Sleep(joinInterval)
	}
	joins.Wait()
	fmt.Println("published")
	_, err = io.Copy(io.Discard, os.Stdin)
	check(err)
}
