#!/bin/sh
# pion/sctp 1.11.1 retransmits its highest outstanding TSN first when all SACKs stop.
#
# RFC 9260, section 6.3.3, retransmits the earliest outstanding chunks. Pion sends a tail loss probe
# before that timer expires. A receiver that has lost its state therefore cannot take the first
# repeated chunk for the sender's lowest outstanding TSN.
#
# The program below cuts an idle association's path and sends three messages. It prints the TSNs of
# the first five DATA chunks, counted from the first one.
#
# Output seen:
#   [0 1 2 2 0]
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"

cat > main.go <<'END'
package main

import (
	"encoding/binary"
	"fmt"
	"net"
	"sync/atomic"
	"time"

	"github.com/pion/logging"
	"github.com/pion/sctp"
)

type path struct {
	net.Conn
	isCut atomic.Bool
	tsns  chan uint32
}

func (p *path) Write(packet []byte) (int, error) {
	if !p.isCut.Load() {
		return p.Conn.Write(packet)
	}
	for at := 12; at < len(packet); at += (int(binary.BigEndian.Uint16(packet[at+2:])) + 3) &^ 3 {
		// The types are DATA and I-DATA.
		if packet[at] == 0 || packet[at] == 64 {
			p.tsns <- binary.BigEndian.Uint32(packet[at+4:])
		}
	}
	return len(packet), nil
}

func main() {
	near, far := net.Pipe()
	sender := &path{Conn: near, tsns: make(chan uint32, 100)}
	loggers := logging.NewDefaultLoggerFactory()
	go sctp.Server(sctp.Config{NetConn: far, LoggerFactory: loggers})
	association := must(sctp.Client(sctp.Config{NetConn: sender, LoggerFactory: loggers}))
	stream := must(association.OpenStream(1, sctp.PayloadTypeWebRTCBinary))
	// The SACKs for these messages give the sender an RTT.
	for range 20 {
		must(stream.Write([]byte("before")))
		time.Sleep(5 * time.Millisecond)
	}
	time.Sleep(time.Second)

	sender.isCut.Store(true)
	for range 3 {
		must(stream.Write([]byte("after")))
	}
	first := <-sender.tsns
	order := []uint32{0}
	for len(order) < 5 {
		order = append(order, <-sender.tsns-first)
	}
	fmt.Println(order)
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}
END

go mod init finding 2> log || { cat log; exit 1; }
go get github.com/pion/sctp@v1.11.1 2> log || { cat log; exit 1; }
go build -o finding .
timeout 30 ./finding | tee output
echo '[0 1 2 2 0]' | diff - output
