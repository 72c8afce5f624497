#!/usr/bin/env bash
# Archives the release build of `flotilla` from the given target folder, and checks that the binary starts.
# Also builds the Debian package, if `dpkg-deb` is installed.
set -euo pipefail
cd "$(dirname "$0")/.."
target=$(realpath "$1")

version=$("$target/release/flotilla" --version | awk '{ print $2 }')
name=flotilla-$version-$(uname -s | tr '[:upper:]' '[:lower:]')-$(uname -m)
folder=$target/package/$name
rm -rf "$folder"
mkdir -p "$folder"
strip --strip-all -o "$folder/flotilla" "$target/release/flotilla"
cp LICENSE README.md "$folder"
tar --create --xz --owner=0 --group=0 --file "$target/package/$name.tar.xz" --directory "$target/package" "$name"

"$folder/flotilla" --version >/dev/null
du --apparent-size --human-readable "$target/package/$name.tar.xz" "$folder/flotilla"
if command -v dpkg-deb >/dev/null; then deploy/debian/build.sh "$folder/flotilla" "$target/package"; fi
