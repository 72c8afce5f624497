#!/usr/bin/env bash
# Prints the licences and notices of the dependencies in `flotilla`, `flotilla-load` and the console.
#
#   tests/licenses.sh [PLATFORM] >THIRD-PARTY-LICENSES
#
# It reads the sources that Cargo has downloaded, so build the programs first. Each distinct text appears once.
set -euo pipefail
cd "$(dirname "$0")/.."
registries=("${CARGO_HOME:-$HOME/.cargo}"/registry/src/*)
declare -A users files

echo "Flotilla contains the Rust standard library (MIT OR Apache-2.0), and the following software."
echo "The source of each crate is at crates.io, under its name and version."
echo "Some crates ship no licence file. The standard texts of their licences are among those below."
printf '\n# Crates\n\n'
# Only the workspace's own crates have a path in brackets.
crates=$(cargo tree --locked --package flotilla-cli --package flotilla-load --edges normal,no-proc-macro \
  ${1:+--target "$1"} --prefix none --no-dedupe --format '{p} {l}' | grep -v -e ' (/' -e '^$' | LC_ALL=C sort --unique)
while read -r name version license; do
  echo "$name ${version#v}: $license"
  folder=$(for registry in "${registries[@]}"; do ls -d "$registry/$name-${version#v}" 2>/dev/null || true; done | head -1)
  [[ $folder ]] || { echo "error: Cargo has not downloaded $name $version" >&2 && exit 1; }
  # Subfolders have the licences of bundled C code.
  while read -r file; do
    sum=$(tr -d '[:space:]' <"$file" | cksum)
    files[$sum]=$file
    [[ ${users[$sum]:-} == *" $name,"* ]] || users[$sum]+=" $name,"
  done < <(find "$folder" -maxdepth 5 -type f ! -name '*.rs' \( -iname 'licen[cs]e*' -o -iname 'copying*' \
    -o -iname 'copyright*' -o -iname 'notice*' -o -ipath '*/licenses/*' \))
done <<<"$crates"

while read -r sum; do
  printf '\n# From%s\n\n' "${users[$sum]%,}"
  cat "${files[$sum]}"
done < <(printf '%s\n' "${!files[@]}" | sort)

printf '\n# The console and the demo page\n\n'
cat src/console/dist/licenses.txt
