#!/usr/bin/env bash
# Checks prerequisites. Prints one line for each that is missing or outdated, and then fails.
# usage: require.sh rust|node|python|go|root...
set -uo pipefail
cd "$(dirname "$0")/.." || exit
status=0

fail() {
  echo "error: $1" >&2
  status=1
  return 1
}

# usage: at_least NAME MINIMUM URL VERSION-COMMAND...
at_least() {
  local name=$1 minimum=$2 url=$3 version
  version=$("${@:4}" 2>/dev/null | grep -oE '[0-9]+(\.[0-9]+)+' | head -n 1)
  printf '%s\n' "$minimum" "${version:-0}" | sort -t . -k 1,1n -k 2,2n -k 3,3n -C ||
    fail "$name $minimum or newer is required, found ${version:-none} (see $url)"
}

system=$(uname -s)
[[ $system == Linux || $system == Darwin ]] || fail "Linux or macOS is required, found $system" || exit
for tool; do
  case $tool in
  rust)
    at_least Rust "$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)" https://rustup.rs cargo --version
    command -v cc >/dev/null || fail "a C compiler is required (Debian: apt install build-essential; macOS: xcode-select --install)"
    # The image is built with the CMake of Debian 12.
    at_least CMake 3.25 https://cmake.org/download cmake --version
    ;;
  node)
    at_least Node.js 26 https://nodejs.org node --version || continue
    command -v npm >/dev/null || fail "npm is required (see https://nodejs.org)"
    ;;
  python)
    at_least Python "$(<.python-version)" https://www.python.org python3 --version || continue
    python3 -c 'import ensurepip, venv' 2>/dev/null ||
      fail "Python's venv module is required (Debian: apt install python3-venv)"
    ;;
  go) at_least Go 1.27 https://go.dev/dl go version ;;
  root) [[ $system == Linux && $EUID == 0 ]] || fail "this target needs root on Linux; \`make test\` runs without it" ;;
  *) fail "unknown prerequisite: $tool" ;;
  esac
done
exit "$status"
