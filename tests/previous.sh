#!/usr/bin/env bash
# Builds `flotilla` at another commit into FOLDER, for upgrade tests.
# usage: previous.sh FOLDER [COMMIT]
# Without a commit: the newest release tag before HEAD, or, before the first release, the commit that introduced the format.
set -euo pipefail
mkdir -p "$1"
folder=$(cd "$1" && pwd)
cd "$(dirname "$0")/.."

# Nodes with different versions of the protocol between nodes refuse each other.
oldest=$(git log -1 --format=%H -G'^pub const VERSION' -- src/node/mesh.rs)
commit=${2:-$(git describe --tags --abbrev=0 HEAD^ 2>/dev/null || echo "$oldest")}
wanted=$(git rev-parse --verify "$commit^{commit}")
if ! git merge-base --is-ancestor "$oldest" "$wanted"; then
  echo "cannot upgrade from $commit: the current format begins with commit ${oldest:0:7}" >&2
  exit 1
fi
if [[ -x $folder/flotilla && $(cat "$folder/commit" 2>/dev/null) == "$wanted" ]]; then
  exit
fi
echo "building flotilla of $(git log -1 --format='%h (%s)' "$wanted")"
git worktree prune
git worktree add --quiet --force --detach "$folder/source" "$wanted"
trap 'git worktree remove --force "$folder/source"' EXIT
(cd "$folder/source" && CARGO_TARGET_DIR="$folder/target" cargo build --quiet --workspace --bin flotilla)
cp "$folder/target/debug/flotilla" "$folder/flotilla"
echo "$wanted" >"$folder/commit"
