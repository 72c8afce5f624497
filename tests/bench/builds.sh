#!/usr/bin/env bash
# What builds cost, from empty target folders: a quarter of an hour on two cores. Works on a clone in a temporary folder
# and prints lines for the table of `make bench`.
# usage: builds.sh [COMMIT]
set -euo pipefail
cd "$(dirname "$0")/../.."
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
page=src/console/dist/index.html
git -c advice.detachedHead=false clone --quiet . "$scratch/source"
git -C "$scratch/source" checkout --quiet --detach "$(git rev-parse "${1:-HEAD}")"
name=${1:-flotilla}
# The page is built by `make`; here it is only looked for.
install -D "$page" "$scratch/source/$page"
cd "$scratch/source"
export CARGO_TARGET_DIR=$scratch/target
# What `make bench` has set. Plain `cargo` is measured with its own defaults.
unset CARGO_INCREMENTAL CARGO_PROFILE_DEV_CODEGEN_UNITS CARGO_PROFILE_DEV_DEBUG RUSTC_WRAPPER

# Seconds of the clock and of the processors that a command takes, in $clock and $processor.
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
echo "| release binary, processor time | $name | $processor min | | 1 of 1 | |"
