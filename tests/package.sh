#!/usr/bin/env bash
# Archives the release builds of `flotilla` and `flotilla-load` from the given target folder, and checks that they start.
# Also builds the Debian package, if `dpkg-deb` is installed.
set -euo pipefail
cd "$(dirname "$0")/.."
target=$(realpath "$1")

version=$("$target/release/flotilla" --version | awk '{ print $2 }')
name=flotilla-$version-$(uname -s | tr '[:upper:]' '[:lower:]')-$(uname -m)
folder=$target/package/$name
rm -rf "$folder"
mkdir -p "$folder"
for program in flotilla flotilla-load; do
  strip --strip-all -o "$folder/$program" "$target/release/$program"
  "$folder/$program" --version >/dev/null
done
cp LICENSE README.md "$folder"
tar --create --xz --owner=0 --group=0 --file "$target/package/$name.tar.xz" --directory "$target/package" "$name"

du --apparent-size --human-readable "$target/package/$name.tar.xz" "$folder"/flotilla*
if command -v dpkg-deb >/dev/null; then deploy/debian/build.sh "$folder/flotilla" "$target/package" "$folder/flotilla-load"; fi
