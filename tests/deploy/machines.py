"""Machines that boot systemd, each in its own user namespace. This process has their bridge and runs their clients.

A machine's root is an unprivileged user outside, so Docker and the kubelet cannot change the host."""

import base64
import hmac
import json
import os
import re
import shlex
import signal
import subprocess
import sys
import time
import urllib.error
import urllib.request
from pathlib import Path
from subprocess import DEVNULL, PIPE, STDOUT

ROOT = Path(__file__).resolve().parents[2]
DEPLOY = ROOT / "deploy"
BINARY = ROOT / os.environ["FLOTILLA_BIN"]
CACHE = os.environ["DEPLOY_CACHE"]
FOLDER = os.environ["DEPLOY_DIR"]
PATTERN = os.environ.get("DEPLOY_PATTERN", ".")
WAIT = float(os.environ.get("DEPLOY_WAIT", 30))
# The host's id of a machine's root.
ROOT_ID = 1000000
ROUTER = "203.0.113.1"
IMAGE = "flotilla:0.3.0"
KEY = "opskey"
SECRET = "an-api-secret-of-more-than-32-characters"
ENVIRONMENT = {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin:/opt/kube", "HOME": "/srv", "KUBECONFIG": "/share/kubeconfig"}
BOOT = """set -e
    mount --rbind $0 $0
    cd $0
    hostname $1
    mount -t proc proc proc
    mount -t sysfs sys sys
    mount -t cgroup2 none sys/fs/cgroup
    mount -t tmpfs -o mode=755 none dev
    for name in null zero full random urandom tty; do touch dev/$name; mount --bind /dev/$name dev/$name; done
    mkdir dev/pts
    mount -t devpts -o newinstance,ptmxmode=666 none dev/pts
    ln -s pts/ptmx dev/ptmx
    pivot_root . mnt
    umount -l /mnt
    mount --make-rshared /
    container=lab exec /lib/systemd/systemd"""


class Failure(Exception):
    """Fails the current step."""


def require(condition, message):
    """`message` may be a function, which runs only after a failure."""
    if not condition:
        raise Failure(message() if callable(message) else message)


def shell(command, check=True, **options):
    """Runs a script or an argument list outside the machines, and returns its output."""
    is_script = isinstance(command, str)
    done = subprocess.run(command, shell=is_script, text=True, stdout=PIPE, stderr=STDOUT, timeout=900, **options)
    require(not (check and done.returncode), f"status {done.returncode}: {done.stdout.strip()[-500:]}")
    return done.stdout.strip()


def until(probe, seconds=WAIT, pause=0.5):
    """Returns the first true result of `probe`, or its last result."""
    deadline = time.monotonic() + seconds
    while not (value := probe()) and time.monotonic() < deadline:
        time.sleep(pause)
    return value


def step(name, action, always=False):
    """Runs `action` and prints its result. A step marked `always` ignores the pattern, and its failure ends the run."""
    if not always and not re.search(PATTERN, name):
        return
    start = time.monotonic()
    try:
        text = action() or ""
        result = "pass"
    except (Failure, subprocess.TimeoutExpired) as error:
        text = error
        result = "FAIL"
    print(f"{result} {time.monotonic() - start:4.0f} s  {name}: {' '.join(str(text).split())[:520]}", flush=True)
    if always and result == "FAIL":
        sys.exit()


def token(key, secret, identity="ops", **grants):
    def encode(data):
        return base64.urlsafe_b64encode(data).rstrip(b"=")

    claims = {"iss": key, "sub": identity, "exp": int(time.time()) + 3600, "video": grants}
    signed = b".".join(encode(json.dumps(part).encode()) for part in ({"alg": "HS256", "typ": "JWT"}, claims))
    return (signed + b"." + encode(hmac.digest(secret.encode(), signed, "sha256"))).decode()


def http(url, body=None, headers=None, timeout=3):
    """Returns the status and the body. Status 0 means that there was no answer."""
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    try:
        with opener.open(urllib.request.Request(url, body, headers or {}), timeout=timeout) as response:
            return response.status, response.read().decode()
    except urllib.error.HTTPError as error:
        return error.code, error.read().decode().strip()
    except Exception as error:
        return 0, str(error)


def api(address, method, keys=(KEY, SECRET), **body):
    bearer = token(*keys, roomCreate=True, roomList=True, roomRecord=True)
    headers = {"Authorization": f"Bearer {bearer}", "Content-Type": "application/json"}
    return http(f"http://{address}/twirp/livekit.{method}", json.dumps(body).encode(), headers, 15)


class Call:
    """One SDK client talks and one listens. `on` runs them in a machine's network, as on a developer's laptop."""

    def __init__(self, url, keys=(KEY, SECRET), on=None, **variables):
        self.room = os.urandom(4).hex()
        tokens = [token(*keys, identity, room=self.room, roomJoin=True) for identity in ("alice", "bob")]
        enter = ["nsenter", "-t", str(on.pid), "-n"] if on else []
        command = [*enter, "timeout", "400", sys.executable, ROOT / "tests/deploy/call.py", url, *tokens]
        environment = ENVIRONMENT | variables
        with open(f"{FOLDER}/calls.log", "a") as log:
            self.process = subprocess.Popen(command, env=environment, text=True, stdin=PIPE, stdout=PIPE, stderr=log)
        self.path = self.read()["path"]

    def read(self):
        answer = json.loads(self.process.stdout.readline() or '{"error": "the client ended"}')
        require("error" not in answer, f"call: {answer}")
        return answer

    def end(self, gap=3, may_rejoin=False):
        """Checks that sound still arrives, that it paused for at most `gap` seconds, and that no client left."""
        self.process.stdin.close()
        answer = self.read()
        self.process.wait()
        require((may_rejoin or not answer["events"]) and answer["gap"] <= gap, f"the call was disturbed: {answer}")
        return f"{self.path}, longest gap {answer['gap']} s"

    def abort(self):
        self.process.terminate()
        self.process.wait()


def prepare_host():
    """Creates the bridge, the host names, the STUN server, and the folder that the machines see as /share."""
    require(shell("ip -o addr") == "", "not in a network namespace of its own; use run.sh")
    hosts = ["127.0.0.1 localhost", "::1 localhost"]
    hosts += [f"203.0.113.1{number} n{number}" for number in (1, 2, 3, 4)]
    hosts += [f"203.0.113.1{number} rtc.example.org" for number in (1, 2, 3)]
    hosts += [f"{ROUTER} global.stun.twilio.com"]
    Path(FOLDER, "hosts").write_text("\n".join(hosts) + "\n")
    shell(f"""set -e
        cd {FOLDER}
        mount -t tmpfs -o mode=755 none /run
        mkdir /run/cgroup share
        mount -t cgroup2 none /run/cgroup
        mount --bind hosts /etc/hosts
        ip link set lo up
        ip link add br0 address 02:00:00:00:00:01 type bridge
        ip addr add {ROUTER}/24 dev br0
        ip link set br0 up
        cp -r {DEPLOY} share/deploy
        strip -o share/flotilla {BINARY}
        chown -R {ROOT_ID}:{ROOT_ID} share""")
    subprocess.Popen([sys.executable, ROOT / "tests/interop/python/stun_server.py", ROUTER], stdout=DEVNULL)


class Machine:
    """Debian 13 at 203.0.113.1N."""

    def __init__(self, number):
        self.number = number
        self.name = f"n{number}"
        self.ip = f"203.0.113.1{number}"
        self.root = f"/run/n{number}"
        self.boots = 0

    def create(self):
        """Creates the file system, and boots."""
        shell(f"""set -e
            mkdir {self.root} {FOLDER}/{self.name}
            cd {FOLDER}/{self.name}
            mkdir upper work docker containerd kubelet
            chown {ROOT_ID}:{ROOT_ID} *
            mount -t overlay -o lowerdir={CACHE}/machine,upperdir=$PWD/upper,workdir=$PWD/work none {self.root}
            for name in docker containerd kubelet; do mount -m --bind $name {self.root}/var/lib/$name; done
            mount -m --bind ../share {self.root}/share
            mount -m --bind -o ro {CACHE}/images {self.root}/opt/images
            [ ! -d {CACHE}/kube ] || mount -m --bind -o ro {CACHE}/kube/bin {self.root}/opt/kube""")
        self.write("/etc/hosts", Path("/etc/hosts").read_text())
        self.write("/etc/hostname", f"{self.name}\n")
        self.write("/etc/resolv.conf", f"nameserver {ROUTER}\n")
        self.write("/etc/machine-id", f"{os.urandom(16).hex()}\n")
        self.boot()

    def boot(self):
        self.boots += 1
        self.link = f"{self.name}-{self.boots}"
        group = f"/run/cgroup/{self.link}"
        # This process keeps the new namespaces until systemd runs in them.
        holder = subprocess.Popen(["unshare", "-Un", "sh", "-c", "echo; exec sleep 600"], stdout=PIPE)
        holder.stdout.readline()
        shell(f"""set -e
            for map in uid_map gid_map; do echo 0 {ROOT_ID} 65536 >/proc/{holder.pid}/$map; done
            mkdir {group}
            chown -R {ROOT_ID}:{ROOT_ID} {group}
            ip link add {self.link} type veth peer eth0 address 02:00:00:00:01:0{self.number} netns {holder.pid}
            ip link set {self.link} master br0 up
            nsenter -t {holder.pid} -n sh -ec '
                ip link set lo up
                ip link set eth0 up
                ip addr add {self.ip}/24 dev eth0
                ip route add default via {ROUTER}'""")
        script = f"""echo $$ >{group}/cgroup.procs
            exec nsenter -t {holder.pid} -U -n unshare -mpuiCf sh -c {shlex.quote(BOOT)} {self.root} {self.name}"""
        self.process = subprocess.Popen(["sh", "-c", script], env=ENVIRONMENT, cwd="/", stdin=DEVNULL)
        self.pid = int(until(lambda: shell(f"ps -o pid= --ppid {self.process.pid}", check=False), 10) or 0)
        bus = f"/proc/{self.pid}/root/run/dbus/system_bus_socket"
        until(lambda: self.process.poll() or os.path.exists(bus), 2 * WAIT)
        require(os.path.exists(bus), "set-up: systemd did not boot")
        holder.kill()
        holder.wait()

    def power_off(self, clean=False):
        """Shuts the machine down if `clean`. Otherwise cuts its link and kills all its processes."""
        if clean:
            self.run("systemctl poweroff", check=False)
        else:
            shell(f"ip link del {self.link}")
            os.kill(self.pid, signal.SIGKILL)
        self.process.wait(120)
        shell(f"ip link del {self.link}", check=False)

    def run(self, script, check=True):
        """Runs a script as root in /srv, and returns its output."""
        command = ["nsenter", "-t", str(self.pid), "-a", "bash", "-ec", f"cd; {script}"]
        return shell(command, check, env=ENVIRONMENT, stdin=DEVNULL)

    def write(self, path, content):
        """Writes text unchanged, and any other value as JSON."""
        Path(self.root + path).write_text(content if isinstance(content, str) else json.dumps(content))
        os.chown(self.root + path, ROOT_ID, ROOT_ID)

    def build_image(self):
        """Builds the Dockerfile's last stage on the base image of run.sh. The binary replaces the earlier stages."""
        stage = "FROM " + (DEPLOY / "Dockerfile").read_text().rsplit("\nFROM ", 1)[1]
        self.run(f"""systemctl start docker
            mkdir -p build
            cp -r /share/flotilla /share/deploy build
            docker import /opt/images/base.tar {stage.split()[1]}""")
        self.write("/srv/build/Dockerfile", re.sub(r"COPY --from=.*\n", "", stage.replace("--from=program /flotilla ", "flotilla ")))
        self.run(f"docker build -q -t {IMAGE} build")
        return self.run("""docker version -f 'Docker {{.Server.Version}},'
            docker info -f '{{.Driver}},'
            docker images flotilla --format '{{.Size}}'""")

    def import_image(self, name, program, path, *arguments):
        """Makes a stand-in for a public image. It has BusyBox, and runs the host's `program` as root from `path`."""
        root = f"{FOLDER}/share/small"
        shell(rf"""set -e
            rm -rf {root}
            mkdir -p {root}/bin {root}/etc
            mkdir -m 1777 {root}/tmp
            program=$(command -v {program})
            install -D $program {root}{path}
            cp $(command -v busybox) {root}/bin
            for library in $(ldd $program {root}/bin/busybox | grep -oE '\s/\S+' | sort -u); do
                install -D $library {root}$library
            done
            chroot {root} /bin/busybox --install -s /bin
            tar -C {root} -cf {root}.tar .""")
        changes = ["-c", f"ENTRYPOINT {json.dumps([path])}"]
        if arguments:
            changes += ["-c", f"CMD {json.dumps(arguments)}"]
        self.run(f"docker import {shlex.join(changes)} /share/small.tar {name}")
