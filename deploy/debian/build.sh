#!/usr/bin/env bash
# Builds a Debian package from a `flotilla` binary for amd64 or arm64, and prints the package's path.
#
#   deploy/debian/build.sh BINARY FOLDER [LOAD_GENERATOR [THIRD_PARTY_LICENSES]]
set -euo pipefail
umask 022
binary=$(realpath "${1:?name the binary}")
folder=$(realpath "${2:?name the output folder}")
generator=${3:+$(realpath "$3")}
licenses=${4:+$(realpath "$4")}
cd "$(dirname "$0")"
root=$(mktemp -d)
trap 'rm -rf "$root"' EXIT
chmod 755 "$root"

install -D "$binary" "$root/usr/bin/flotilla"
if [[ $generator ]]; then install "$generator" "$root/usr/bin/flotilla-load"; fi
install -D -m 644 -t "$root/etc/flotilla" flotilla.yaml
install -D -m 644 -t "$root/lib/systemd/system" flotilla.service
install -D -m 644 sysctl.conf "$root/usr/lib/sysctl.d/10-flotilla.conf"
install -D -m 644 ../../LICENSE "$root/usr/share/doc/flotilla/copyright"
if [[ $licenses ]]; then install -m 644 "$licenses" "$root/usr/share/doc/flotilla/THIRD-PARTY-LICENSES"; fi
install -D -m 644 -t "$root/usr/share/doc/flotilla/examples" ../balancers/*
install -D -t "$root/DEBIAN" postinst prerm postrm
case $(LC_ALL=C readelf --file-header "$binary") in
*X86-64*) architecture=amd64 emulator=qemu-x86_64 ;;
*AArch64*) architecture=arm64 emulator=qemu-aarch64 ;;
*) echo "error: $binary is for neither amd64 nor arm64" >&2 && exit 1 ;;
esac
if [[ $architecture == "$(dpkg --print-architecture)" ]]; then emulator=; fi
if [[ ! $emulator ]] || $emulator "$binary" --version &>/dev/null; then
  for pair in bash:bash-completion/completions/flotilla zsh:zsh/vendor-completions/_flotilla \
    fish:fish/vendor_completions.d/flotilla.fish; do
    file=$root/usr/share/${pair#*:}
    mkdir -p "$(dirname "$file")"
    $emulator "$binary" completion "${pair%:*}" >"$file"
  done
else
  echo "note: the package gets no shell completions, because $emulator cannot run the binary" >&2
fi

version=$(sed -n 's/^version = "\(.*\)"/\1/p' ../../Cargo.toml)
# A static binary names no version of glibc.
glibc=$(readelf --version-info "$root"/usr/bin/* | sed -n 's/.*Name: GLIBC_\([0-9.]*\) .*/\1/p' | sort --version-sort | tail -1)
echo /etc/flotilla/flotilla.yaml >"$root/DEBIAN/conffiles"
cat >"$root/DEBIAN/control" <<CONTROL
Package: flotilla
Version: $version
Architecture: $architecture
Maintainer: ${MAINTAINER:-Flotilla maintainers <flotilla@example.org>}
Installed-Size: $(du --summarize --apparent-size -k "$root" | cut -f1)
Depends: ${glibc:+libc6 (>= $glibc), libgcc-s1, }passwd
Recommends: ca-certificates
Section: net
Priority: optional
Description: WebRTC media server cluster for LiveKit's SDKs
 Flotilla is an SFU that runs as a cluster. A call continues when a node dies.
CONTROL

package=$folder/flotilla_${version}_$architecture.deb
dpkg-deb --root-owner-group --build "$root" "$package" >/dev/null
echo "$package"
