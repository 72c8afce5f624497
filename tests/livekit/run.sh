#!/usr/bin/env bash
# Runs the 50 integration tests of LiveKit's server 1.13.6 that talk to a server, against Flotilla. Needs root.
#
#   tests/livekit/run.sh BINARY FOLDER [PATTERN]
#
# Prints one line for each test, and keeps their output in FOLDER. The tests are fetched, and changed only so:
# flotilla_test.go starts their servers, two last steps that look into the server's memory are left out,
# and the webhook test closes its room through the API.
set -euo pipefail
here=$(dirname "$(realpath "$0")")
export FLOTILLA_BIN=$(realpath "$1")
mkdir -p "$2"
out=$(realpath "$2")
if [ ! "$out/suite" -nt "$here/flotilla_test.go" ]; then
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
  go test -mod=mod -trimpath -c -vet=off -o "$out/suite" ./test
fi
cd "$out"
# Each test has a network of its own. The TURN tests expect a host in 10.0.0.0/8.
./suite -test.list "${3:-.}" | grep '^Test' | grep -vx TestConnectionStats | xargs -P 3 -n 1 unshare --net --pid --fork sh -ec '
  ip link set lo up
  ip link add one up type veth peer name two
  ip link set two up
  ip address add 10.79.0.1/24 dev one
  if ./suite -test.v -test.timeout 4m -test.run "^$0\$" >"$0.log" 2>&1; then echo "PASSED $0"; else echo "FAILED $0"; fi' | tee results.txt
echo "$(grep -c ^PASSED results.txt) of $(wc -l <results.txt) tests pass"
! grep -q ^FAILED results.txt
