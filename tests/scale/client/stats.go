// What one client has observed of its media and of its resume.

package main

import (
	"sync"
	"time"
)

// Times are Unix milliseconds, and 0 until the event happens.
type details struct {
	ResumedAt int64 `json:"resumed_at"`
	// The first media packet since the join, or since the last resume attempt.
	FirstPacketAt int64 `json:"first_packet_at"`
	// The number of SSRCs since the last ICE restart.
	Streams int `json:"streams"`
	// These cover the time since startMeasurement. The gap includes one that has not ended.
	Packets  int64 `json:"packets"`
	MaxGapMs int64 `json:"max_gap_ms"`
	// The sequence numbers that were skipped.
	Lost     int64   `json:"lost"`
	DelaysMs []int64 `json:"delays_ms,omitempty"`
}

type stats struct {
	sync.Mutex
	details
	lastPacketAt int64
}

func (s *stats) startMeasurement() {
	s.Lock()
	defer s.Unlock()
	s.Packets, s.MaxGapMs, s.lastPacketAt = 0, 0, time.Now().UnixMilli()
	s.Lost, s.DelaysMs = 0, nil
}

// recordPacket counts a media packet. Only the first packet of a stream shows that a resume has succeeded.
func (s *stats) recordPacket(startsStream bool, lost int64) {
	s.Lock()
	defer s.Unlock()
	now := time.Now().UnixMilli()
	if startsStream && s.FirstPacketAt == 0 {
		s.FirstPacketAt = now
	}
	s.Packets++
	s.Lost += lost
	s.MaxGapMs, s.lastPacketAt = max(s.MaxGapMs, now-s.lastPacketAt), now
}

func (s *stats) recordStreams(count int) {
	s.Lock()
	defer s.Unlock()
	s.Streams = count
}

func (s *stats) recordDelay(ms int64) {
	s.Lock()
	defer s.Unlock()
	s.DelaysMs = append(s.DelaysMs, ms)
}

func (s *stats) recordResumeAttempt() {
	s.Lock()
	defer s.Unlock()
	s.FirstPacketAt = 0
}

func (s *stats) recordResume() {
	s.Lock()
	defer s.Unlock()
	s.ResumedAt = time.Now().UnixMilli()
}

func (s *stats) read() details {
	s.Lock()
	defer s.Unlock()
	result := s.details
	result.MaxGapMs = max(s.MaxGapMs, time.Now().UnixMilli()-s.lastPacketAt)
	return result
}
