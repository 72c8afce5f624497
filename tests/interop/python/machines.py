"""Three test machines on one network. They need root.

Each has its own network namespace and host name, and throwaway overlays of /etc, /usr and /var.
Neither systemd nor sshd runs on them: the scripts in `stand-ins` replace `systemctl`, `ssh` and `scp`."""

import asyncio
import contextlib
import os
import re
import shlex
import shutil
import subprocess
import sys

from cluster import ROOT, binary
from driver import PYTHON, Agent, wait_for_media
from networks import Networks
from pebble import Pebble

ADDRESSES = {f"n{number}": f"198.18.1.{number}" for number in (1, 2, 3)}
DOMAIN = "rtc.example.org"
BOOT = """
    hostname "$1"
    mount -t tmpfs tmpfs /run
    for folder in etc usr var; do
        mkdir -p /run/upper/$folder /run/scratch/$folder
        mount -t overlay overlay -o lowerdir=/$folder,upperdir=/run/upper/$folder,workdir=/run/scratch/$folder /$folder
    done
    rm -f /usr/local/bin/flotilla
    cp "$2"/* /usr/local/bin
    echo up
    exec sleep infinity
"""


class Machines:
    def __init__(self, folder):
        self.folder = folder
        self.network = Networks(folder)
        self.pids = {}

    @classmethod
    @contextlib.contextmanager
    def running(cls, folder):
        machines = cls(folder)
        try:
            machines.start()
            yield machines
        finally:
            machines.network.stop()
            for log in sorted(folder.glob("*/node.log")):
                print(f"{log}:\n{log.read_text()}")
        for log in folder.glob("*/node.log"):
            assert not [line for line in log.read_text().splitlines() if "panicked" in line or " ERROR " in line]

    def start(self):
        self.network.add("router")
        self.network.ip("router", "link add net1 up type bridge", "address add 198.18.1.254/24 dev net1")
        self.network.attach("clients", 1, [100])
        for number, name in enumerate(ADDRESSES, 1):
            self.add(name, number)
        for name, address in ADDRESSES.items():
            self.resolve(address, name)

    def add(self, name, number):
        self.network.attach(name, 1, [number])
        boot = ["unshare", "--mount", "--uts", "sh", "-ec", BOOT, "sh", name, PYTHON / "stand-ins"]
        process = subprocess.Popen([*self.network.within(name), *boot], stdout=subprocess.PIPE)
        self.network.processes.append(process)
        assert process.stdout.readline() == b"up\n", f"{name} did not start"
        self.pids[name] = process.pid
        self.home(name).mkdir()
        (self.home(name) / "pid").write_text(str(process.pid))
        self.run(name, "echo 127.0.0.1 localhost >/etc/hosts")

    def home(self, name):
        return self.folder / name

    def resolve(self, address, *hosts):
        for name in ADDRESSES:
            self.run(name, "cat >>/etc/hosts", text=f"{address} {' '.join(hosts)}\n")

    def shell(self, name, script):
        enter = ["nsenter", "--target", str(self.pids[name]), "--mount", "--uts", "--net"]
        path = "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
        environment = ["env", "-i", f"--chdir={self.home(name)}", f"HOME={self.home(name)}", f"PATH={path}"]
        return [*enter, *environment, "bash", "-euo", "pipefail", "-c", script]

    def run(self, name, script, text=""):
        """Runs a script as root in the machine's home folder, and returns its output."""
        done = subprocess.run(self.shell(name, script), input=text, capture_output=True, text=True, timeout=30, check=False)
        assert done.returncode == 0, f"{name}: {script}\n{done.stdout}{done.stderr}"
        return done.stdout

    def spawn(self, name, script):
        """Starts a script that stays in the foreground, such as a node."""
        with (self.home(name) / "node.log").open("a") as log:
            self.network.processes.append(subprocess.Popen(self.shell(name, script), stdout=log, stderr=log))

    def follow(self, page, heading, **variables):
        """Runs a section's blocks on the machines that their first lines name. Returns the last output."""
        section = (ROOT / page).read_text().split(f"\n## {heading}\n")[1].split("\n## ")[0]
        assignments = "".join(f"export {name}={shlex.quote(str(value))}\n" for name, value in variables.items())
        for block in code_blocks(section):
            where = re.match(r"# On (n\d(?: and n\d)?|each machine)\b", block)
            assert where, f"this block does not say where it runs:\n{block}"
            for name in ADDRESSES if where[1] == "each machine" else where[1].split(" and "):
                if block.splitlines()[-1].startswith("flotilla start"):
                    self.spawn(name, assignments + block)
                else:
                    output = self.run(name, assignments + block)
        return output

    def follow_guide(self):
        """Installs and starts the cluster of the deployment guide. Returns the guide's two tokens."""
        package = build_package(self.folder)
        for name in self.pids:
            os.link(package, self.home(name) / os.path.basename(package))
        os.remove(package)
        hosts = "".join(f"{address} {DOMAIN}\n" for address in reversed(ADDRESSES.values()))
        pebble = Pebble(self.folder, hosts, "198.18.1.254", within=self.network.within("router"))
        shutil.copy(pebble.start(), self.folder / "ca.pem")
        self.network.processes.append(pebble.process)
        authority = {"FLOTILLA_TLS_ACME_DIRECTORY_URL": pebble.url, "FLOTILLA_TLS_ACME_CA_FILE": pebble.ca_file}
        return self.follow("docs/deployment.md", "Three machines with TLS", **authority).split()

    def install_binary(self):
        for name in ADDRESSES:
            self.run(name, f"install '{os.path.abspath(binary())}' /usr/local/bin/flotilla")

    def call(self, url, tokens):
        """Asserts that two SDK clients exchange audio, video and data. `DOMAIN` is n2 for one, and n3 for the other."""

        async def join(name, identity, token):
            folder = self.folder / identity
            folder.mkdir()
            (folder / "hosts").write_text(f"{ADDRESSES[name]} {DOMAIN}\n")
            if url.startswith("wss:"):
                shutil.copy(self.folder / "ca.pem", folder)
            within = [*self.network.within("clients"), ROOT / "tests/as-client.sh", folder]
            client = Agent(identity, [*within, sys.executable, PYTHON / "agent.py"])
            await client.start()
            await client.event("joined", await client.send("join", url=url, token=token, hears=None, pause=50))
            return client

        async def scenario():
            clients = await asyncio.gather(*map(join, ("n2", "n3"), tokens.keys(), tokens.values()))
            await wait_for_media(clients, url)
            await asyncio.gather(*(client.end() for client in clients))

        asyncio.run(scenario())


def code_blocks(markdown):
    return re.findall(r"^```\w*\n(.*?)^```$", markdown, re.MULTILINE | re.DOTALL)


def build_package(folder):
    """Builds the Debian package of the binary under test, without compression, and returns its path."""
    environment = dict(os.environ, DPKG_DEB_COMPRESSOR_TYPE="none")
    command = [ROOT / "deploy/debian/build.sh", binary(), folder]
    return subprocess.check_output(command, env=environment, text=True).strip()


def join_tokens(key, secret):
    """Returns a token for each of two identities in one room."""
    create = [binary(), "token", "create", "--quiet", "--join", "--room=hello", f"--api-key={key}", f"--api-secret={secret}"]
    return {name: subprocess.check_output([*create, "--identity", name], text=True).strip() for name in ("anna", "ben")}
