#!/usr/bin/env bash
# Runs FIRST, and concurrently SECOND at idle CPU priority. Fails if either fails.
# Prints the output of SECOND only if it fails.
# usage: beside.sh 'SECOND' FIRST...
set -euo pipefail
log=$(mktemp)
trap 'rm -f "$log"; [ -z "${second:-}" ] || kill -- "-$second" 2>/dev/null || true' EXIT

# A kernel with autogroups shares time between sessions first, so the new session gets the lowest weight too.
setsid chrt --idle 0 sh -c "echo 19 >/proc/self/autogroup; $1" >"$log" 2>&1 &
second=$!
status=0
"${@:2}" || status=$?
wait "$second" || { status=$? && cat "$log"; }
second=
exit "$status"
