#!/usr/bin/env bash
# Downloads LiveKit's server 1.14.1. Compiles its integration tests into SUITE, and the server itself into SERVER.
#
#   tests/livekit/build.sh SUITE SERVER
#
# The tests change in four ways:
# - flotilla_test.go starts their servers.
# - Two final steps that inspect the server's memory are removed.
# - The webhook test closes its room through the API.
# - A limit of attributes leaves no room for `lk.rtc.joinRequestTime`, which Flotilla does not set.
set -euo pipefail
here=$(dirname "$(realpath "$0")")
suite=$(realpath --canonicalize-missing "$1")
server=$(realpath --canonicalize-missing "$2")
if [[ $server -nt $0 && $suite -nt $here/flotilla_test.go && $suite -nt $0 ]]; then exit; fi
echo "downloading LiveKit's server into Go's module cache, and compiling it with its tests"
mkdir -p "$(dirname "$suite")"
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
module=github.com/livekit/livekit-server@v1.14.1
go mod download "$module"
cp -r --no-preserve=mode "$(go env GOMODCACHE)/$module/." .
# Not every module proxy has LiveKit's forks of pion, so this server lacks WARP and post-quantum DTLS.
sed -i '/^replace /d' go.mod
sed -i '/se\.EnableSped(/d; /se\.EnableSctpSnap(/d; s|pion/dtls/v4|pion/dtls/v3|; s/elliptic\.X25519MLKEM768, //' pkg/rtc/transport.go
# The same holds for untagged commits. The nearest release of psrpc lacks a retry option, which only egress and ingress use.
sed -i 's|\(livekit/protocol\) v.*|\1 v1.57.0|; s|\(livekit/psrpc\) v.*|\1 v0.8.2|' go.mod
sed -i 's/middleware\.WithoutNoSubscriberRetry(ctx)/ctx/; s/\*psrpc\.NoSubscriberError/interface{ error; never() }/
  /psrpc\/pkg\/middleware"/d' pkg/service/{egress,ingress}.go
# This test builds a transport of LiveKit's server in its own process.
rm test/rtx_pairing_integration_test.go
sed -i 's/service\.InitializeServer/newFlotilla/; s/service\.LivekitServer/flotilla/g; /redisClient()\.FlushAll/d' test/*.go
sed -i '/pkg\/service"/s/"/_ "/' test/{integration_helpers,webhook_test,flexfec_*}.go
sed -i '/^func TestSinglePublisher/,/^}/ s/room := s\.RoomManager/return ""; &/' test/singlenode_test.go
sed -i 's/len(livekit\.AttrRTCJoinRequestTime) + 13 + 10/10/' test/singlenode_test.go
sed -i 's/rm := server\.RoomManager.*/rm := server/' test/webhook_test.go
cp "$here/flotilla_test.go" test/
# No inlining and no debug data shorten the build. test_go.py uses the same flags, so both share Go's build cache.
export CGO_ENABLED=0 GOGC=400
flags=(-mod=mod -trimpath -gcflags='all=-l -dwarf=false' -ldflags='-s -w')
go build "${flags[@]}" -o "$server" ./cmd/server
go test -c -vet=off "${flags[@]}" -o "$suite" ./test
