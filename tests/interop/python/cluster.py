"""A real cluster of `flotilla` processes on loopback, bootstrapped with the CLI as an operator would."""

import contextlib
import itertools
import json
import os
import pathlib
import shutil
import signal
import socket
import subprocess
import tempfile
import time
import urllib.error
import urllib.request

import aiohttp
from launcher import CLUSTER_SECRET, ROOT, UNLIMITED, binary, enrol, node_config, spawn

ADMIN_TOKEN = "interop admin token"
RELOADED = "reloaded the API keys"
# These settings keep a busy machine from causing false failure detection or refused joins.
LOAD_TOLERANT = {"cluster": {"failure_detection": "2s"}} | UNLIMITED


def freeze(process):
    """Suspends a child process, and waits for that. On a busy machine its threads run on for milliseconds after SIGSTOP."""
    process.send_signal(signal.SIGSTOP)
    os.waitid(os.P_PID, process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)


def port_range():
    """Returns the ports of this process. Each pytest-xdist worker has its own, because a chosen port stays unbound for a while."""
    # These ports are below the ephemeral range, so no outgoing connection takes one before its node binds it.
    ports = range(12_000, 32_000)
    worker = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
    size = len(ports) // int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1"))
    return ports[worker * size : (worker + 1) * size]


_ports = itertools.cycle(port_range())
# Start at an offset derived from the pid, so that concurrent test runs choose different ports.
for _ in range(os.getpid() * 7_639 % len(port_range())):
    next(_ports)


def free_port(kind=socket.SOCK_STREAM):
    for port in _ports:
        with socket.socket(socket.AF_INET, kind) as probe, contextlib.suppress(OSError):
            probe.bind(("127.0.0.1", port))
            return port


def free_udp_ports(count):
    """Returns the first of `count` consecutive free UDP ports."""
    while True:
        ports = [free_port(socket.SOCK_DGRAM) for _ in range(count)]
        if ports[-1] - ports[0] == count - 1:
            return ports[0]


def placement_weight(room, number):
    """Mirrors `weight` in src/model/routing.rs: FNV-1a, mixed with SplitMix64."""

    def mix(value):
        value = (value + 0x9E3779B97F4A7C15) % 2**64
        value = (value ^ value >> 30) * 0xBF58476D1CE4E5B9 % 2**64
        value = (value ^ value >> 27) * 0x94D049BB133111EB % 2**64
        return value ^ value >> 31

    hashed = 0xCBF29CE484222325
    for byte in room.encode():
        hashed = (hashed ^ byte) * 0x100000001B3 % 2**64
    return mix(hashed ^ mix(number))


def admin_output(code, text):
    """Parses the output of `flotilla admin --json`. It accepts the status of an unhealthy region, unless the node is starting."""
    assert code == 0 or '"cluster"' in text, text
    output = json.loads(text)
    assert code == {"degraded": 2, "unavailable": 3}.get(output.get("health"), 0), (code, text)
    return output


class Node:
    """A node's process and configuration. With `default_settings`, it has several shards, and runs without LOAD_TOLERANT."""

    def __init__(self, number, folder, region="local", shards=1, metrics=False, default_settings=False):
        self.base_settings = {} if default_settings else LOAD_TOLERANT
        self.number, self.region, self.shards = number, region, max(shards, 2) if default_settings else shards
        self.folder = folder / f"n{number}"
        self.folder.mkdir(parents=True)
        self.config = self.folder / "flotilla.yaml"
        self.log = self.folder / "log.txt"
        self.port, self.cluster_port, self.admin_port = free_port(), free_port(), free_port()
        self.udp_port = free_port(socket.SOCK_DGRAM)
        self.metrics_port = free_port() if metrics else None
        self.bus_address = f"127.0.0.1:{free_port()}"
        self.process = None
        self.killed = False

    @property
    def cluster_address(self):
        return f"127.0.0.1:{self.cluster_port}"

    @property
    def admin_address(self):
        return f"127.0.0.1:{self.admin_port}"

    def write_config(self, seeds, settings):
        own = {
            "port": self.port,
            "bind_addresses": ["127.0.0.1"],
            "region": self.region,
            "cluster": {"name": "interop", "bind": self.cluster_address, "advertise": self.cluster_address, "seeds": seeds},
            "admin": {"bind": self.admin_address, "token": ADMIN_TOKEN},
            "limit": {},
            "rtc": {"udp_port": self.udp_port, "shards": self.shards, "node_ip": "127.0.0.1"},
        }
        if "worker_bus" in settings:
            own["worker_bus"] = {"bind": self.bus_address}
        if "turn" in settings:
            own["turn"] = {"udp_port": free_port(socket.SOCK_DGRAM)}
        config = node_config(self.number, self.folder / "data", self.base_settings, own, settings)
        if self.metrics_port:
            config["prometheus"] = {"port": self.metrics_port}
        # Write the YAML configuration as JSON, which is a subset of YAML.
        self.config.write_text(json.dumps(config, indent=1))

    def start(self, command="start"):
        self.killed = False
        environment = dict(os.environ, RUST_BACKTRACE="1")
        environment.setdefault("RUST_LOG", "info")
        self.process = spawn(self.config, self.log, command=command, env=environment)

    def change_config(self, **settings):
        """Replaces top-level keys of the configuration file."""
        self.config.write_text(json.dumps(json.loads(self.config.read_text()) | settings, indent=1))

    def reload_keys(self, keys):
        """Replaces the API keys of the running node."""
        before = self.log.read_text().count(RELOADED)
        self.change_config(keys=keys)
        self.process.send_signal(signal.SIGHUP)
        Cluster.wait(lambda: self.log.read_text().count(RELOADED) > before, 20, f"node {self.number} reloads its keys")

    def kill(self):
        """Simulates a crash with SIGKILL."""
        self.killed = True
        self.process.send_signal(signal.SIGKILL)
        self.process.wait()

    @contextlib.contextmanager
    def frozen(self):
        """Suspends the process with SIGSTOP, so that its connections stay open and silent."""
        freeze(self.process)
        try:
            yield
        finally:
            self.process.send_signal(signal.SIGCONT)

    def stop(self):
        if self.process and self.process.poll() is None:
            self.process.terminate()
            try:
                self.process.wait(25)
            except subprocess.TimeoutExpired:
                self.kill()
                raise AssertionError(f"node {self.number} did not stop within 25 s of SIGTERM") from None

    def healthy(self):
        if self.process.poll() is not None:
            raise AssertionError(f"node {self.number} ended: {self.log.read_text()[-2000:]}")
        try:
            with urllib.request.urlopen(f"http://127.0.0.1:{self.port}/", timeout=1) as response:
                return response.status == 200
        except (urllib.error.URLError, OSError):
            return False


class Cluster:
    """A cluster whose node numbers start at 1. `regions` replaces `nodes`, and names the region of each node.

    With `colocate=False`, each client stays on the node that it reaches."""

    def __init__(self, nodes=3, settings=None, regions=None, colocate=True, **node_options):
        self.settings = dict(settings or {})
        if not colocate:
            self.settings["room"] = {**self.settings.get("room", {}), "colocate_up_to": 0}
        self.folder = pathlib.Path(tempfile.mkdtemp(prefix="flotilla-interop-"))
        regions = regions or ["local"] * nodes
        self.nodes = [Node(at + 1, self.folder, region, **node_options) for at, region in enumerate(regions)]

    @classmethod
    @contextlib.contextmanager
    def running(cls, **options):
        cluster = cls(**options)
        try:
            cluster.start()
            yield cluster
        finally:
            cluster.stop()
        cluster.check_logs()

    def node(self, number):
        return self.nodes[number - 1]

    def url(self, number):
        return f"http://127.0.0.1:{self.node(number).port}"

    def room_on(self, number, prefix):
        """Returns a room name that the default placement gives to this node, among the nodes of its region."""
        region = [node.number for node in self.nodes if node.region == self.node(number).region]
        names = (f"{prefix}-{count}" for count in itertools.count())
        return next(name for name in names if max(region, key=lambda one: placement_weight(name, one)) == number)

    def homes(self, room, node=None):
        """Returns the home of each logged participant by identity."""
        return {one["identity"]: int(one["home"]) for one in self.admin("participants", room, node=node)["participants"]}

    def cli(self, *arguments, check=True):
        done = subprocess.run(
            [binary(), *arguments], capture_output=True, text=True, timeout=30, check=False
        )
        if check and done.returncode != 0:
            raise AssertionError(f"flotilla {' '.join(arguments)}: {done.stdout}{done.stderr}")
        return done

    def start(self):
        """Bootstraps the cluster, starts all nodes, and waits until they are voters."""
        first = self.node(1)
        for node in self.nodes:
            node.write_config([first.cluster_address] if node is not first else [], self.settings)
        enrol(first.config)
        first.start()
        self.wait(first.healthy, 20, "node 1 is healthy")
        for node in self.nodes[1:]:
            enrol(node.config, first.cluster_address)
            node.start()
        for node in self.nodes:
            self.wait(node.healthy, 20, f"node {node.number} is healthy")
        regions = [node.region for node in self.nodes]
        voters = sum(min(3, regions.count(region)) for region in set(regions))
        self.wait(lambda: self.voters() == voters, 20, "the voters are complete")
        if len(set(regions)) > 1:
            copies = lambda: {region["backup_state"] for region in self.admin("regions")["regions"]}
            self.wait(lambda: copies() == {"complete"}, 20, "each region has a backup region")

    def voters(self):
        """Returns the number of voters in all regions."""
        one_per_region = {node.region: node.number for node in reversed(self.nodes)}.values()
        return sum(node["role"] == "voter" for number in one_per_region for node in self.status(number)["nodes"])

    def stop(self):
        failures = []
        for node in self.nodes:
            try:
                node.stop()
            except AssertionError as failure:
                failures.append(str(failure))
        assert not failures, failures

    def check_logs(self):
        """Asserts that no node logged a panic or an error, and then deletes the cluster's directory."""
        for node in self.nodes:
            text = node.log.read_text()
            for line in text.splitlines():
                assert "panicked" not in line, f"node {node.number}: {line}"
                assert " ERROR " not in line, f"node {node.number}: {line}"
        shutil.rmtree(self.folder)

    @staticmethod
    def wait(condition, seconds, what):
        deadline = time.monotonic() + seconds
        last = None
        while time.monotonic() < deadline:
            try:
                if condition():
                    return
            except (AssertionError, KeyError) as failure:
                last = failure
            time.sleep(0.05)
        raise AssertionError(f"timed out after {seconds} s: {what} ({last})")

    def admin(self, *arguments, node=None):
        """Runs `flotilla admin --json` against a running node, and returns the parsed output."""
        alive = [n for n in self.nodes if n.process and n.process.poll() is None]
        target = self.node(node) if node else alive[0]
        done = self.cli(
            "admin", "--address", target.admin_address, "--token", ADMIN_TOKEN, "--json", *arguments, check=False
        )
        return admin_output(done.returncode, done.stdout or done.stderr)

    def status(self, node=None):
        return self.admin("status", node=node)

    def leader(self):
        """Returns the Raft leader's node number, as reported by a running node."""
        return int(self.status()["leader"])

    async def get(self, number, path, origin=None):
        headers = {"Origin": origin} if origin else {}
        async with aiohttp.ClientSession(headers=headers) as session:
            async with session.get(self.url(number) + path) as response:
                return response.status, response.headers, await response.text()

    async def post(self, number, path, body, jwt):
        headers = {"Authorization": f"Bearer {jwt}"}
        async with aiohttp.ClientSession() as session:
            async with session.post(self.url(number) + path, json=body, headers=headers) as response:
                return response.status, await response.json()


