#!/usr/bin/env bash
# Prints the licences and notices of the dependencies in `flotilla`, `flotilla-load` and the console.
#
#   tests/licenses.sh [PLATFORM] >THIRD-PARTY-LICENSES
#
# It reads the sources that Cargo and npm have downloaded, so build the programs first. Each distinct text appears once.
set -euo pipefail
cd "$(dirname "$0")/.."
registries=("${CARGO_HOME:-$HOME/.cargo}"/registry/src/*)
declare -A users files

# Remembers the licence files of a package, given its name and its folder.
collect() {
  [[ -d $2 ]] || { echo "error: $1 has not been downloaded" >&2 && exit 1; }
  # Subfolders have the licences of bundled code.
  while read -r file; do
    sum=$(tr -d '[:space:]' <"$file" | cksum)
    files[$sum]=$file
    [[ ${users[$sum]:-} == *" $1,"* ]] || users[$sum]+=" $1,"
  done < <(find "$2" -maxdepth 5 -type f ! -name '*.rs' \( -iname 'licen[cs]e*' -o -iname 'copying*' \
    -o -iname 'copyright*' -o -iname 'notice*' -o -ipath '*/licenses/*' \))
}

echo "Flotilla contains the Rust standard library (MIT OR Apache-2.0), and the following software."
echo "The sources are at crates.io and npmjs.com, under these names and versions."
echo "Some packages ship no licence file. The standard texts of their licences are among those below."
printf '\n# Crates\n\n'
# Only the workspace's own crates have a path in brackets.
crates=$(cargo tree --locked --package flotilla-cli --package flotilla-load --edges normal,no-proc-macro \
  ${1:+--target "$1"} --prefix none --no-dedupe --format '{p} {l}' | grep -v -e ' (/' -e '^$' | LC_ALL=C sort --unique)
while read -r name version license; do
  echo "$name ${version#v}: $license"
  collect "$name" "$(for registry in "${registries[@]}"; do ls -d "$registry/$name-${version#v}" 2>/dev/null || true; done | head -1)"
done <<<"$crates"

printf '\n# Packages of the console and the demo page\n\n'
# The bundler's own list would omit the dependencies that livekit-client has bundled beforehand.
# The image's build stage has no Node.js, so awk reads the lock file.
packages=$(awk -F '"' '
  /^    "node_modules\// { path = $2; split("", field) }
  /^      "/ { field[$2] = $4 }
  /^    }/ && path && !("dev" in field) { print path, field["version"], field["license"] }' src/console/package-lock.json)
while read -r path version license; do
  echo "${path##*node_modules/} $version: $license"
  collect "${path##*node_modules/}" "src/console/$path"
done <<<"$packages"

while read -r sum; do
  printf '\n# From%s\n\n' "${users[$sum]%,}"
  cat "${files[$sum]}"
done < <(printf '%s\n' "${!files[@]}" | sort)

# This package has its BSD notice only in a source file.
printf '\n# From @bufbuild/protobuf\n\n'
sed -n '\,^//,!q; s,^// \?,,p' src/console/node_modules/@bufbuild/protobuf/dist/esm/wire/varint.js
