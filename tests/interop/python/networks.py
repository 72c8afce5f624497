"""A test network in which clients reach two dual-stack nodes through a router with a firewall. It uses network
namespaces and needs root.

The nodes talk to each other over IPv6. Each node has two addresses per IP family and offers the second to
clients. A node must respond from that address, or the client's NAT drops the response.

The addresses are public, because libwebrtc ignores private candidates with port 443."""

import contextlib
import ctypes
import json
import os
import signal
import subprocess
from concurrent.futures import ThreadPoolExecutor

from cluster import Cluster
from launcher import ROOT, binary, enrol, node_config, spawn

NODES = (1, 2)
METRICS_PORT = 6789


class Networks:
    def __init__(self, folder, colocate=True):
        self.folder, self.colocate = folder, colocate
        self.namespaces = []
        self.processes = []

    def within(self, name):
        return ["ip", "netns", "exec", f"path{os.getpid()}-{name}"]

    def run(self, name, *command, text=None):
        done = subprocess.run([*self.within(name), *command], input=text, capture_output=True, text=True, check=False)
        assert done.returncode == 0, f"{command}: {done.stderr}"
        return done.stdout

    def call(self, name, function):
        """Returns the result of `function`, which runs in a thread that has entered the network namespace."""

        def enter_and_call():
            with open(f"/run/netns/{self.within(name)[-1]}") as namespace:
                assert ctypes.CDLL(None).setns(namespace.fileno(), 0) == 0
            return function()

        with ThreadPoolExecutor(1) as thread:
            return thread.submit(enter_and_call).result()

    def ip(self, name, *lines):
        self.run(name, "ip", "-batch", "-", text="\n".join(lines) + "\n")

    def add(self, name):
        subprocess.run(["ip", "netns", "add", self.within(name)[-1]], check=True)
        self.namespaces.append(name)
        self.run(name, "tee", "/proc/sys/net/ipv6/conf/default/accept_dad", text="0")
        self.ip(name, "link set lo up")

    def attach(self, name, net, hosts, has_ipv4=True):
        """Adds a network namespace to the router's subnet `net`. `hosts` lists the host parts of its IP addresses."""
        self.add(name)
        peer = f"peer name eth0 netns {self.within(name)[-1]}"
        self.ip("router", f"link add {name} up master net{net} type veth {peer}")
        self.ip(name, "link set eth0 up")
        # Add the IPv6 addresses in reverse: Linux prefers the last IPv6 address as the source, but the first IPv4
        # address.
        self.ip(name, *(f"address add 2001:db8:{net}::{host}/64 dev eth0" for host in reversed(hosts)))
        self.ip(name, f"route add default via 2001:db8:{net}::254")
        if has_ipv4:
            self.ip(name, *(f"address add 198.18.{net}.{host}/24 dev eth0" for host in hosts))
            self.ip(name, f"route add default via 198.18.{net}.254")

    def start(self):
        self.add("router")
        self.run("router", "tee", "/proc/sys/net/ipv4/ip_forward", "/proc/sys/net/ipv6/conf/all/forwarding", text="1")
        for net in (1, 2):
            self.ip(
                "router",
                f"link add net{net} address 02:00:00:00:00:0{net} up type bridge mcast_snooping 0",
                f"address add 198.18.{net}.254/24 dev net{net}",
                f"address add 2001:db8:{net}::254/64 dev net{net}",
            )
        # Also list each name with a trailing dot, because Chromium resolves that form of a TURN server's name
        # first.
        hosts = (f"{net}{n} node{n}.test node{n}.test.\n" for n in NODES for net in ("198.18.1.", "2001:db8:1::"))
        (self.folder / "hosts").write_text("127.0.0.1 localhost\n" + "".join(hosts))
        self.run("router", ROOT / "tests/certificate.sh", self.folder, "DNS:node1.test,DNS:node2.test")
        for node in NODES:
            self.attach(f"node{node}", 1, [10 + node, node])
            self.start_node(node)

    def start_node(self, node):
        name, config = f"node{node}", self.folder / f"node{node}.yaml"
        settings = {
            # Only development mode accepts the short test secret on public addresses.
            "development": True,
            "logging": {"level": "info"},
            "prometheus": {"port": METRICS_PORT},
            "rtc": {
                "tcp_port": 443,
                "node_ip": f"198.18.1.{node},2001:db8:1::{node}",
                "enable_loopback_candidate": False,
                "shards": 2,
            },
            "tls": {"cert_file": str(self.folder / "cert.pem"), "key_file": str(self.folder / "key.pem")},
            "turn": {
                "enabled": True,
                "domain": f"{name}.test",
                "udp_port": 443,
                "tcp_port": 443,
                "tls_port": 443,
            },
            "room": {} if self.colocate else {"colocate_up_to": 0},
            "cluster": {
                "advertise": f"[2001:db8:1::{node}]:7890",
                "relay_ip": f"2001:db8:1::{node}",
                "failure_detection": "5s",
            },
        }
        config.write_text(json.dumps(node_config(node, self.folder / name, settings)))
        enrol(config, None if node == 1 else "[2001:db8:1::1]:7890", self.within(name))
        log = config.with_suffix(".log")
        self.processes.append(spawn(config, log, self.within(name)))
        Cluster.wait(lambda: "node is up" in log.read_text(), 30, f"{name} is up")

    @contextlib.contextmanager
    def clients(self, rules, has_ipv4, loss=0):
        """Creates a client namespace behind `rules` and a port-randomising NAT. Yields its command prefix.

        Each direction loses `loss` percent of its UDP packets.
        """
        loss = f"meta l4proto udp numgen random mod 100 < {loss} drop;" if loss else ""
        self.run("router", "nft", "-f", "-", text=f"""
            flush ruleset inet
            table inet wall {{
                chain outbound {{ {rules}; }}
                chain passing {{ type filter hook forward priority 0; {loss} iifname net2 jump outbound; }}
                chain leaving {{ type nat hook postrouting priority 100; ip saddr 198.18.2.0/24 masquerade fully-random; }}
            }}
        """)
        number = len(self.namespaces)
        name = f"clients{number}"
        self.attach(name, 2, [number], has_ipv4)
        try:
            yield [*self.within(name), ROOT / "tests/as-client.sh", self.folder]
        finally:
            self.end_processes(name)

    def paths(self, room):
        listed = json.loads(self.run("node1", binary(), "admin", "--json", "participants", room))
        return {one["identity"]: one["paths"] for one in listed["participants"]}

    def end_processes(self, name):
        for pid in subprocess.check_output(["ip", "netns", "pids", self.within(name)[-1]]).split():
            with contextlib.suppress(ProcessLookupError):
                os.kill(int(pid), signal.SIGKILL)

    def stop(self):
        for name in self.namespaces:
            self.end_processes(name)
            subprocess.run(["ip", "netns", "delete", self.within(name)[-1]], check=True)
        for process in self.processes:
            process.wait()
        for log in self.folder.glob("node*.log"):
            assert not [line for line in log.read_text().splitlines() if "panicked" in line or " ERROR " in line]
