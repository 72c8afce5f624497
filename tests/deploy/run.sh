#!/usr/bin/env bash
# Installs Flotilla as users do, under real Docker, systemd and kubelets. It needs root. CI does not run it.
#
#   FLOTILLA_BIN=target/debug/flotilla tests/deploy/run.sh [swap|compose|systemd|chart|all] [PATTERN]
#
# The exit status is the number of failures. tests/deploy/README.md lists further variables.
set -eu
here=$(cd "$(dirname "$0")" && pwd)
cache=$(realpath -m "${DEPLOY_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/flotilla-deploy}")
parts=${1:-all}
if [[ $parts == all ]]; then parts="swap compose systemd chart"; fi
FLOTILLA_BIN=$(realpath -e "${FLOTILLA_BIN:?name the program}")
export FLOTILLA_BIN DEPLOY_CACHE=$cache DEPLOY_PATTERN=${2:-.} PATH=$PATH:/usr/sbin:/sbin PYTHONDONTWRITEBYTECODE=1
# The host's id of a machine's root, as in machines.py.
root_id=1000000

bootstrap_debian() {
  unshare --mount mmdebstrap --quiet --variant=apt --dpkgopt=force-unsafe-io \
    --aptopt='Acquire::Check-Valid-Until "false"' --aptopt='Acquire::Check-Date "false"' "$@"
}

# Builds the root file system of all machines.
prepare_machine() {
  if [[ -e $cache/machine.done ]]; then return; fi
  if [[ ! -d $cache/machine ]]; then
    local system=systemd,dbus,iproute2,iptables,procps,curl,openssl,ca-certificates,passwd
    rm -rf "$cache/new"
    bootstrap_debian --include="$system,docker.io,docker-cli,docker-compose,containerd" trixie "$cache/new"
    mv "$cache/new" "$cache/machine"
  fi
  # No service starts by default.
  rm -f "$cache"/machine/etc/systemd/system/{multi-user,timers,getty}.target.wants/*
  ln -sf /dev/null "$cache/machine/etc/systemd/system/console-getty.service"
  find "$cache/machine" -uid -65536 -printf '%U %G\n' | sort -u | while read -r uid gid; do
    chown -Rh --from="$uid:$gid" "$((uid + root_id)):$((gid + root_id))" "$cache/machine"
  done
  touch "$cache/machine.done"
}

# Builds a base image with the packages of the Dockerfile's last stage, and an `apt-get` that does nothing.
prepare_base_image() {
  local packages
  packages=$(tac "$here/../../deploy/Dockerfile" | sed '/^FROM/q' | sed -n 's/.*apt-get install\([^&\\]*\).*/\1/p' |
    xargs -n 1 | sed '/^-/d' | xargs echo passwd)
  if [[ $packages == "$(cat "$cache/base.done" 2>/dev/null)" ]]; then return; fi
  bootstrap_debian --include="$packages" bookworm "$cache/images/base.tar"
  tar -C /usr/bin -rf "$cache/images/base.tar" --transform 's,true,./usr/local/bin/apt-get,' true
  echo "$packages" >"$cache/base.done"
}

# Every process of a part ends with its PID namespace.
run_part() (
  echo $BASHPID >"$group/$1/cgroup.procs"
  cd "$here"
  exec timeout -s KILL 3000 unshare --net --mount --pid --cgroup --fork --kill-child --mount-proc \
    "${here%/*}/interop/.venv/bin/python" "$1.py"
)

clean_up() {
  echo 1 >"$group/cgroup.kill"
  for _ in {1..60}; do
    if grep -q "populated 0" "$group/cgroup.events"; then break; fi
    sleep 1
  done
  find "$group" -depth -type d -delete
  rm -rf "$work"
}

"$here/../setup.sh" deploy
mkdir -p "$cache/images"
prepare_machine
prepare_base_image
if [[ $parts == *chart* && ! -d $cache/kube ]]; then
  micromamba create --yes --quiet --prefix "$cache/kube" --override-channels --channel conda-forge \
    kubernetes-{server,node,client}=1.34.3 kubernetes-helm etcd coredns
fi
cc -std=gnu23 -shared -fPIC -o "$cache/images/cores.so" "$here/cores.c"

# The machines run in one new control group without controllers.
group=$(findmnt -nft cgroup2 -o TARGET)$(sed -n 's/^0:://p' /proc/self/cgroup)/flotilla-deploy-$$
work=$(mktemp -d)
trap clean_up EXIT
mkdir "$group"
for part in $parts; do
  export DEPLOY_DIR=$work/$part
  mkdir -p "$DEPLOY_DIR" "$group/$part"
  run_part "$part" || echo "FAIL $part did not finish"
  if [[ -n ${DEPLOY_LOGS:-} ]]; then
    mkdir -p "$DEPLOY_LOGS"
    cp "$DEPLOY_DIR"/{,share/}*.log "$DEPLOY_LOGS" 2>/dev/null || true
  fi
done | tee "$work/results"
failed=$(grep -c ^FAIL "$work/results" || true)
echo "$(grep -c ^pass "$work/results") passed, $failed failed"
exit "$failed"
