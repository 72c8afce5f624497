#!/usr/bin/env bash
# Installs missing test dependencies, and prints each one first.
#
#   setup.sh python   the Python SDK and pytest, inside the repository
#   setup.sh sdks     all Python and JavaScript SDKs, inside the repository
#   setup.sh system   Debian packages and Pebble for `make test-system`; needs Go, and root if a package is missing
#   setup.sh long     additional Debian packages, OkHttp, an S3 server and applications for `make test-long`; needs root and micromamba
#   setup.sh deploy   Debian packages and the Python SDK for `make deploy-check`; needs root if one is missing
#   setup.sh bench    additional Debian packages for `make bench`; needs root if one is missing
#   setup.sh lint     Ruff and Biome inside the repository, and ShellCheck; needs root if that is missing
#   setup.sh release  cargo-deny for `make release`; needs micromamba
set -euo pipefail
cd "$(dirname "$0")/.."
venv=tests/interop/.venv
python=tests/interop/python
js=tests/interop/js
# LiveKit's agents depend on livekit-blingfire, which has no build for Python 3.15 yet. The other tests also run on newer versions.
interpreter=python$(<.python-version)
"$interpreter" --version &>/dev/null || interpreter=python3
policy=/usr/sbin/policy-rc.d
backup=$policy.before-flotilla

# Installs the package of each COMMAND:PACKAGE argument whose command is missing.
# A command with a slash is a pattern of paths.
# The body is a subshell, so its EXIT trap runs when the function ends.
install_packages() (
  missing=()
  for pair; do
    [[ $pair == /* ]] && compgen -G "${pair%:*}" >/dev/null && continue
    PATH="$PATH:/usr/sbin:/sbin" command -v "${pair%:*}" >/dev/null || missing+=("${pair#*:}")
  done
  ((${#missing[@]})) || exit 0
  if ((EUID != 0)) || ! command -v apt-get >/dev/null; then
    echo "error: these Debian packages are required: ${missing[*]}" >&2
    exit 1
  fi
  echo "installing Debian packages; to remove them later: apt-get autoremove ${missing[*]}"
  apt-get update -qq
  # A temporary policy stops packages from starting their services.
  restore_policy
  trap restore_policy EXIT
  trap 'exit 130' HUP INT TERM
  if [[ -e $policy || -L $policy ]]; then mv "$policy" "$backup"; fi
  printf '#!/bin/sh\n# flotilla-setup\nexit 101\n' >"$policy"
  chmod +x "$policy"
  DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "${missing[@]}" >/dev/null
)

# Removes the temporary policy, also one left by a killed run, and restores the system's own.
restore_policy() {
  if grep -qsx '# flotilla-setup' "$policy"; then rm "$policy"; fi
  if [[ -e $backup || -L $backup ]]; then mv "$backup" "$policy"; fi
}

# usage: pip_install ENVIRONMENT ARGUMENT...
pip_install() {
  "$venv/bin/python" -m pip --python "$1" install --quiet --disable-pip-version-check "${@:2}"
}

# usage: npm_install FOLDER
npm_install() {
  cmp -s "$1/package-lock.json" "$1/node_modules/.installed" && return
  echo "installing the packages of $1/package.json into $1/node_modules"
  (cd "$1" && npm ci --silent)
  cp "$1/package-lock.json" "$1/node_modules/.installed"
}

install_python_sdk() {
  cat .python-version "$python/requirements.txt" | cmp -s - "$venv/installed" && return
  echo "installing $(xargs <"$python/requirements.txt") into $venv"
  rm -rf "$venv"
  "$interpreter" -m venv "$venv"
  pip_install "$venv" -r "$python/requirements.txt"
  cat .python-version "$python/requirements.txt" >"$venv/installed"
}

install_other_sdks() {
  if ! cat "$python"/{oldest,agents}.txt | cmp -s - "$venv/others.txt"; then
    if [[ $("$interpreter" --version) != "Python $(<.python-version)."* ]]; then
      echo "error: LiveKit's agents need Python $(<.python-version), and python$(<.python-version) is not installed" >&2
      exit 1
    fi
    echo "installing $(cat "$python"/{oldest,agents}.txt | xargs) into $venv"
    rm -rf "$venv"/{oldest,agents}
    pip_install "$venv" --no-deps --target "$venv/oldest" -r "$python/oldest.txt"
    "$interpreter" -m venv --without-pip "$venv/agents"
    pip_install "$venv/agents" --no-compile -r "$python/agents.txt"
    cat "$python"/{oldest,agents}.txt >"$venv/others.txt"
  fi
  # `@livekit/agents` has its own package, so that it cannot change the versions that other tests use.
  npm_install "$js"
  npm_install "$js/agents"
}

# LiveKit's Android SDK uses OkHttp 4, and Debian has only version 3.
install_okhttp() {
  local artifacts=(com.squareup.okhttp3:okhttp:4.12.0 com.squareup.okio:okio-jvm:3.6.0 org.jetbrains.kotlin:kotlin-stdlib:1.8.21)
  grep -qsxF "${artifacts[*]}" "$venv/okhttp/installed" && return
  echo "installing ${artifacts[*]} into $venv/okhttp"
  rm -rf "$venv/okhttp"
  for artifact in "${artifacts[@]}"; do
    mvn --batch-mode --quiet dependency:copy -Dartifact="$artifact" -DoutputDirectory="$PWD/$venv/okhttp"
  done
  echo "${artifacts[*]}" >"$venv/okhttp/installed"
}

# Installs a package of conda-forge, by its name and version, into a folder of its own.
install_from_conda_forge() {
  compgen -G "$venv/$1/conda-meta/$1-$2-*" >/dev/null && return
  if ! command -v micromamba >/dev/null; then
    echo "error: micromamba is required to install $1 from conda-forge" >&2
    exit 1
  fi
  echo "installing $1 $2 from conda-forge into $venv/$1"
  rm -rf "${venv:?}/$1"
  micromamba create --yes --quiet --prefix "$PWD/$venv/$1" --override-channels --channel conda-forge "$1=$2"
}

# Each application has its own environment, so that it cannot change the versions that other tests use.
install_applications() {
  for name in synapse pipecat; do
    cmp -s "$python/$name.txt" "$venv/$name/installed" && continue
    echo "installing $(xargs <"$python/$name.txt") into $venv/$name"
    rm -rf "${venv:?}/$name"
    "$interpreter" -m venv --without-pip "$venv/$name"
    pip_install "$venv/$name" --no-compile -r "$python/$name.txt"
    cp "$python/$name.txt" "$venv/$name/installed"
  done
  npm_install "$js/element-call"
}

install_pebble() {
  local module=github.com/letsencrypt/pebble/v2/cmd/pebble@v2.10.3
  grep -qsxF "$module" "$venv/pebble/installed" && return
  echo "installing $module into $venv/pebble"
  GOBIN=$PWD/$venv/pebble go install "$module"
  echo "$module" >"$venv/pebble/installed"
}

install_linters() {
  local folder=tests/lint
  install_packages shellcheck:shellcheck
  npm_install "$folder"
  cmp -s "$folder/requirements.txt" "$folder/.venv/installed" && return
  echo "installing $(xargs <"$folder/requirements.txt") into $folder/.venv"
  "$interpreter" -m venv --clear "$folder/.venv"
  "$folder/.venv/bin/python" -m pip install --quiet --disable-pip-version-check -r "$folder/requirements.txt"
  cp "$folder/requirements.txt" "$folder/.venv/installed"
}

for part in "${@:?name python, sdks, system, long, deploy, bench, lint or release}"; do
  case $part in
  python) install_python_sdk ;;
  sdks)
    install_python_sdk
    install_other_sdks
    ;;
  system)
    install_packages chromium:chromium firefox-esr:firefox-esr openssl:openssl certutil:libnss3-tools \
      ip:iproute2 nft:nftables mkfs.ext4:e2fsprogs losetup:mount tcpdump:tcpdump ps:procps curl:curl \
      redis-server:redis-server '/usr/lib/postgresql/*/bin/initdb:postgresql' prometheus:prometheus shellcheck:shellcheck
    install_python_sdk
    install_pebble
    ;;
  long)
    # Firefox decodes H.264 with the libraries of FFmpeg.
    install_packages nginx:nginx haproxy:haproxy caddy:caddy faketime:faketime turnserver:coturn \
      javac:default-jdk-headless mvn:maven ffmpeg:ffmpeg
    install_python_sdk
    install_okhttp
    install_from_conda_forge seaweedfs 4.18
    install_applications
    ;;
  deploy)
    install_packages mmdebstrap:mmdebstrap busybox:busybox caddy:caddy redis-server:redis-server ip:iproute2 \
      nft:nftables ps:procps openssl:openssl cc:gcc strip:binutils promtool:prometheus
    install_python_sdk
    ;;
  bench) install_packages etcd:etcd-server ethtool:ethtool haproxy:haproxy redis-server:redis-server ;;
  lint) install_linters ;;
  release) install_from_conda_forge cargo-deny 0.19.0 ;;
  *) echo "error: unknown part: $part" >&2 && exit 2 ;;
  esac
done
