#!/usr/bin/env bash
# Archives the release builds of `flotilla` and `flotilla-load`. For Linux, it also builds the Debian package if it can.
#
#   tests/package.sh TARGET_FOLDER [PLATFORM]
#
# PLATFORM is the Rust target of a cross-build, which its linker has stripped. Without it, the programs must start.
set -euo pipefail
cd "$(dirname "$0")/.."
target=$(cd "$1" && pwd)
cross=${2:-}
platform=${cross:-$(rustc --print host-tuple)}

version=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml)
system=$(cut -d - -f 3 <<<"$platform")
name=flotilla-$version-$system-${platform%%-*}
folder=$target/package/$name
rm -rf "$folder"
mkdir -p "$folder"
for program in flotilla flotilla-load; do
  cp "$target/$cross/release/$program" "$folder"
  if [[ ! $cross ]]; then
    strip "$folder/$program"
    "$folder/$program" --version >/dev/null
  fi
done
cp LICENSE README.md "$folder"
tests/licenses.sh "$platform" >"$folder/THIRD-PARTY-LICENSES"
if [[ $(tar --version) == *GNU* ]]; then owner=(--owner=0 --group=0); else owner=(--uid 0 --gid 0); fi
tar -cJf "$target/package/$name.tar.xz" "${owner[@]}" -C "$target/package" "$name"

du -h "$target/package/$name.tar.xz" "$folder"/flotilla*
if [[ $system == linux && $(uname -s) == Linux ]] && command -v dpkg-deb >/dev/null; then
  deploy/debian/build.sh "$folder/flotilla" "$target/package" "$folder/flotilla-load" "$folder/THIRD-PARTY-LICENSES"
fi
