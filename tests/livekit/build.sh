#!/usr/bin/env bash
# Downloads LiveKit's server 1.13.6. Compiles its integration tests into SUITE, and the server itself into SERVER.
#
#   tests/livekit/build.sh SUITE SERVER
#
# The tests change in three ways:
# - flotilla_test.go starts their servers.
# - Two final steps that inspect the server's memory are removed.
# - The webhook test closes its room through the API.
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
module=github.com/livekit/livekit-server@v1.13.6
go mod download "$module"
cp -r --no-preserve=mode "$(go env GOMODCACHE)/$module/." .
# Not every module proxy has LiveKit's forks of pion, which only an experiment needs.
sed -i '/^replace /d; s|\(livekit/protocol\) v.*|\1 v1.51.0|' go.mod
sed -i '/se\.EnableSped(/d; /se\.EnableSctpSnap(/d' pkg/rtc/transport.go
rm test/rtx_pairing_integration_test.go
sed -i 's/service\.InitializeServer/newFlotilla/; s/service\.LivekitServer/flotilla/g; /redisClient()\.FlushAll/d' test/*.go
sed -i '/pkg\/service"/s/"/_ "/' test/{integration_helpers,webhook_test}.go
sed -i '/^func TestSinglePublisher/,/^}/ s/room := s\.RoomManager/return ""; &/' test/singlenode_test.go
sed -i 's/rm := server\.RoomManager.*/rm := server/' test/webhook_test.go
cp "$here/flotilla_test.go" test/
# No inlining and no debug data shorten the build. test_go.py uses the same flags, so both share Go's build cache.
export CGO_ENABLED=0 GOGC=400
flags=(-mod=mod -trimpath -gcflags='all=-l -dwarf=false' -ldflags='-s -w')
go build "${flags[@]}" -o "$server" ./cmd/server
go test -c -vet=off "${flags[@]}" -o "$suite" ./test
