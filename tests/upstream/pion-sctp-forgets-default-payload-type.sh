#!/bin/sh
# pion/sctp 1.11.1 forgets a stream's default payload protocol identifier once the stream receives data.
#
# `Write` then sends the identifier 0. On a data channel, the DCEP acknowledgement is enough to cause that.
#
# Output seen:
#   53 0
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"

cat > main.go <<'END'
package main

import (
	"fmt"
	"net"

	"github.com/pion/logging"
	"github.com/pion/sctp"
)

func main() {
	near, far := net.Pipe()
	loggers := logging.NewDefaultLoggerFactory()
	server := make(chan *sctp.Association)
	go func() { server <- must(sctp.Server(sctp.Config{NetConn: far, LoggerFactory: loggers})) }()
	client := must(sctp.Client(sctp.Config{NetConn: near, LoggerFactory: loggers}))
	stream := must(client.OpenStream(1, sctp.PayloadTypeWebRTCBinary))
	buffer := make([]byte, 100)

	must(stream.Write([]byte("first")))
	accepted := must((<-server).AcceptStream())
	_, before, _ := accepted.ReadSCTP(buffer)
	must(accepted.WriteSCTP([]byte("answer"), sctp.PayloadTypeWebRTCBinary))
	must(stream.Read(buffer))
	must(stream.Write([]byte("second")))
	n, after, err := accepted.ReadSCTP(buffer)
	must(n, err)
	fmt.Println(uint32(before), uint32(after))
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
echo '53 0' | diff - output
