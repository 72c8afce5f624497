#!/usr/bin/env bash
# Builds `flotilla` at another commit into FOLDER, for upgrade tests.
# usage: previous.sh FOLDER [COMMIT]
# Without a commit: the newest release.
set -euo pipefail
mkdir -p "$1"
folder=$(cd "$1" && pwd)
cd "$(dirname "$0")/.."

# A file names each release's commit, because a clone may have no tags.
newest=$(printf '%s\n' tests/interop/python/releases/*/commit | sort --version-sort | tail -1)
commit=${2:-$(cat "$newest")}
wanted=$(git rev-parse --verify "$commit^{commit}")
# Nodes with different versions of the protocol between nodes refuse each other.
oldest=$(git log -1 --format=%H -G'^pub const VERSION' -- src/node/mesh.rs)
if ! git merge-base --is-ancestor "$oldest" "$wanted"; then
  echo "cannot upgrade from $commit: the current format begins with commit ${oldest:0:7}" >&2
  exit 1
fi
if [[ -x $folder/flotilla && $(cat "$folder/commit" 2>/dev/null) == "$wanted" ]]; then
  exit
fi
echo "building flotilla of $(git log -1 --format='%h (%s)' "$wanted")"
source=$(mktemp -d)
trap 'rm -rf "$source"' EXIT
git archive "$wanted" | tar -x --touch -C "$source"
(cd "$source" && CARGO_TARGET_DIR="$folder/target" cargo build --quiet --workspace --bin flotilla)
cp "$folder/target/debug/flotilla" "$folder/flotilla"
echo "$wanted" >"$folder/commit"
