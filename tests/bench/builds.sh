#!/usr/bin/env bash
# Measures build times from empty target folders in a temporary clone, and prints table rows for `make bench`. Takes
# about 15 minutes on two cores.
# usage: builds.sh [COMMIT]
set -euo pipefail
cd "$(dirname "$0")/../.."
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
page=src/console/dist/index.html
git -c advice.detachedHead=false clone --quiet . "$scratch/source"
git -C "$scratch/source" checkout --quiet --detach "$(git rev-parse "${1:-HEAD}")"
name=${1:-flotilla}
# Reuse the built page, so the times cover only Cargo.
install -D "$page" "$scratch/source/$page"
cd "$scratch/source"
export CARGO_TARGET_DIR=$scratch/target

# Runs a command. Sets $clock to its wall time in seconds, and $processor to its CPU time in minutes.
measure() {
  local TIMEFORMAT='%R %U %S' user system
  if ! { time "$@" >"$scratch/log" 2>&1; } 2>"$scratch/time"; then
    cat "$scratch/log" >&2
    exit 1
  fi
  read -r clock user system <"$scratch/time"
  processor=$(awk "BEGIN { printf \"%.1f\", ($user + $system) / 60 }")
}

if grep -q '^program:' Makefile; then
  measure make --old-file=page program
else
  measure cargo build --package flotilla-cli --bin flotilla
fi
echo "| first build for \`make demo\` | $name | ${clock%.*} s | | 1 of 1 | |"

cargo test --quiet --package flotilla-media --lib >/dev/null 2>&1
echo 'const _: () = assert!(LAYERS_MAX > 0);' >>src/media/forward/select.rs
measure cargo test --package flotilla-media --lib
echo "| edit one line in \`src/media\`, run its tests | $name | $clock s | | 1 of 1 | |"

rm -rf "$CARGO_TARGET_DIR"
measure cargo build --release --package flotilla-cli --bin flotilla
echo "| release binary, CPU time | $name | $processor min | | 1 of 1 | |"
