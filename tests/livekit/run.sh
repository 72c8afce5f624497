#!/usr/bin/env bash
# Runs the integration tests of LiveKit's server against Flotilla. build.sh compiles SUITE. Needs root.
#
#   tests/livekit/run.sh SUITE FLOTILLA FOLDER [PATTERN]
#
# Prints one line per test and writes the logs to FOLDER. Fails unless all 56 tests pass, or all that match PATTERN.
set -euo pipefail
SUITE=$(realpath "$1")
FLOTILLA_BIN=$(realpath "$2")
export SUITE FLOTILLA_BIN
mkdir -p "$3"
cd "$3"
omitted=(
  # These need hooks inside LiveKit's server. The second also expects that a stop ends the rooms, which Flotilla keeps.
  TestConnectionStats TestWebhookRoomFinishedOnShutdown
  # Flotilla does not offer FlexFEC.
  TestFlexFECDownstream{Recovery,Adaptive,Minimum} TestFlexFECUpstream{Negotiation,WithE2EE}
)
"$SUITE" -test.list "${4:-.}" | grep '^Test' | grep -vx "${omitted[@]/#/-e}" >tests.txt ||
  { echo "error: no test matches" >&2 && exit 1; }
expected=56
[ -z "${4:-}" ] || expected=$(wc -l <tests.txt)

# Each test has its own network namespace. The TURN tests expect a host in 10.0.0.0/8.
xargs -a tests.txt -P 3 -n 1 unshare --net --pid --fork sh -ec '
  ip link set lo up
  ip link add one up type veth peer name two
  ip link set two up
  ip address add 10.79.0.1/24 dev one
  if "$SUITE" -test.v -test.timeout 4m -test.run "^$0\$" >"$0.log" 2>&1; then echo "PASSED $0"; else echo "FAILED $0"; fi' | tee results.txt
sed -n 's/^FAILED \(.*\)/\1.log/p' results.txt | xargs -r tail --verbose -n 30
passed=$(grep -c ^PASSED results.txt || true)
echo "LiveKit's suite: $passed passed of $expected"
((passed == expected)) && ! grep -q ^FAILED results.txt
