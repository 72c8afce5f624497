#!/bin/sh
# LiveKit's Go module `protocol` changed the error code of a busy callee after v1.51.0.
#
# The SIP worker takes the API's error code from this module. With v1.51.0, SIP status 486 gives
# ResourceExhausted, which is HTTP 429. With the commit of 2026-09-10, it gives FailedPrecondition, which
# is HTTP 412. Status 600, busy everywhere, keeps the old code. So a backend must recognise a busy
# callee by `sip_status_code`.
#
# Output seen:
#   v1.51.0: 486 ResourceExhausted, 600 ResourceExhausted
#   v1.51.1-0.20260910121219-271d9cde3897: 486 FailedPrecondition, 600 ResourceExhausted
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"

cat > main.go <<'END'
package main

import (
	"fmt"
	"os"

	"github.com/livekit/protocol/livekit"
)

func main() {
	here, everywhere := &livekit.SIPStatus{Code: 486}, &livekit.SIPStatus{Code: 600}
	fmt.Printf("%s: 486 %v, 600 %v\n", os.Args[1], here.GRPCStatus().Code(), everywhere.GRPCStatus().Code())
}
END

go mod init finding 2> log || { cat log; exit 1; }
for version in v1.51.0 v1.51.1-0.20260910121219-271d9cde3897; do
  go mod edit -require "github.com/livekit/protocol@$version"
  go run -mod=mod . "$version" >> output 2> log || { cat log; exit 1; }
done
cat output
cat > expected <<'END'
v1.51.0: 486 ResourceExhausted, 600 ResourceExhausted
v1.51.1-0.20260910121219-271d9cde3897: 486 FailedPrecondition, 600 ResourceExhausted
END
diff expected output
