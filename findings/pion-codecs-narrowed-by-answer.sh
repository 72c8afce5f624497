#!/bin/sh
# pion/webrtc 4.2.24 offers a new track only with the codecs that an earlier answer kept.
#
# The program below publishes a VP8 track. The answer accepts VP8 alone, as RFC 8829, section 5.3,
# allows for each media section. Then the program adds an H.264 track. The next offer has a section for
# it, but that section lists VP8 only, and CreateOffer reports no error. A server that keeps one codec
# in each answer therefore never gets the second track.
#
# Output seen:
#   first offer: VP8 H264 H265 AV1 VP9
#   section of the VP8 track: VP8
#   section of the H.264 track: VP8
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"

cat > main.go <<'END'
package main

import (
	"fmt"
	"strings"

	"github.com/pion/webrtc/v4"
)

func main() {
	offerer, err := webrtc.NewPeerConnection(webrtc.Configuration{})
	check(err)
	publish(offerer, webrtc.MimeTypeVP8)
	offer := propose(offerer)
	fmt.Println("first offer:", codecs(offer, 0))

	// The answerer accepts only VP8 for this track.
	answerer := onlyVP8()
	check(answerer.SetRemoteDescription(offer))
	answer, err := answerer.CreateAnswer(nil)
	check(err)
	check(offerer.SetRemoteDescription(answer))

	publish(offerer, webrtc.MimeTypeH264)
	second, err := offerer.CreateOffer(nil)
	check(err)
	fmt.Println("section of the VP8 track:", codecs(second, 0))
	fmt.Println("section of the H.264 track:", codecs(second, 1))
}

func publish(pc *webrtc.PeerConnection, mime string) {
	track, err := webrtc.NewTrackLocalStaticSample(webrtc.RTPCodecCapability{MimeType: mime, ClockRate: 90000}, mime, "s")
	check(err)
	_, err = pc.AddTrack(track)
	check(err)
}

func propose(pc *webrtc.PeerConnection) webrtc.SessionDescription {
	offer, err := pc.CreateOffer(nil)
	check(err)
	check(pc.SetLocalDescription(offer))
	return offer
}

func onlyVP8() *webrtc.PeerConnection {
	media := &webrtc.MediaEngine{}
	check(media.RegisterCodec(webrtc.RTPCodecParameters{
		RTPCodecCapability: webrtc.RTPCodecCapability{MimeType: webrtc.MimeTypeVP8, ClockRate: 90000},
		PayloadType:        96,
	}, webrtc.RTPCodecTypeVideo))
	pc, err := webrtc.NewAPI(webrtc.WithMediaEngine(media)).NewPeerConnection(webrtc.Configuration{})
	check(err)
	return pc
}

// codecs lists the codecs of a video section, each once and without retransmission.
func codecs(d webrtc.SessionDescription, section int) string {
	sections := strings.Split(d.SDP, "\r\nm=video")
	if len(sections) < section+2 {
		return "none"
	}
	var names []string
	seen := map[string]bool{}
	for _, line := range strings.Split(sections[section+1], "\r\n") {
		if rest, ok := strings.CutPrefix(line, "a=rtpmap:"); ok {
			name := strings.Split(strings.Fields(rest)[1], "/")[0]
			if name != "rtx" && !seen[name] {
				seen[name] = true
				names = append(names, name)
			}
		}
	}
	return strings.Join(names, " ")
}

func check(err error) {
	if err != nil {
		panic(err)
	}
}
END

go mod init finding 2> log || { cat log; exit 1; }
go get github.com/pion/webrtc/v4@v4.2.24 2> log || { cat log; exit 1; }
go run . > output
cat output
cat > expected <<'END'
first offer: VP8 H264 H265 AV1 VP9
section of the VP8 track: VP8
section of the H.264 track: VP8
END
diff expected output
