"""Measures media gaps when a room's node fails, with three nodes of Flotilla or of LiveKit with Redis. Needs root.

Each round starts a new cluster behind HAProxy, which resets no connection and drops the failed node after 5 s.
Four Python SDK clients share a room, behind a link with a fixed delay. Two connect to the room's node, and receive
each other. The other two are forwarded, and receive each other. A client's gap is its longest time without media.
"""

import argparse
import asyncio
import collections
import contextlib
import dataclasses
import json
import math
import os
import pathlib
import random
import signal
import socket
import statistics
import subprocess
import sys
import tempfile
import time
import urllib.request

from agent import now_ms
from backend import signed
from cluster import Cluster, placement_weight
from driver import PYTHON, Agent, wait_for_media
from join_latency import SDKS, SERVERS, delayed_link
from launcher import KEY, SECRET, binary, node_config
from media import token

NODES = {number: f"198.18.1.{number}" for number in (1, 2, 3)}
PRODUCTS = ("flotilla", "livekit")
FAULTS = ("kill", "freeze", "cut")
ROUTES = ("direct", "forwarded")
MEDIA = ("audio", "video")
ROOM = "failover"
NOTICE_SECONDS, PING_SECONDS, STEADY_SECONDS = 5, 5, 4
# The benchmark itself marks the node as down. Health checks would need a different time for each fault.
HAPROXY = """
global
    stats socket unix@haproxy.sock level admin
listen nodes
    bind :7880
    mode http
    balance roundrobin
    retries 3
    option redispatch 1
    timeout connect 1s
    timeout client 60s
    timeout server 60s
""" + "".join(f"    server n{number} {address}:7880\n" for number, address in NODES.items())


@dataclasses.dataclass
class Outcome:
    """One client's result. A gap is in seconds, and infinite if the media did not return."""

    gaps: dict
    has_joined_again: bool


class Site:
    """Three nodes in their own namespaces. HAProxy, Redis and a STUN server run on their router."""

    def __init__(self, networks, product):
        self.networks, self.product = networks, product
        self.nodes = {}

    def spawn(self, name, *command):
        with (self.networks.folder / f"{name}.txt").open("a") as log:
            command = [*self.networks.within(name), *command]
            process = subprocess.Popen(command, cwd=self.networks.folder, stdout=log, stderr=log)
        self.networks.processes.append(process)
        return process

    def start(self, livekit):
        self.networks.run("router", "tee", "/proc/sys/net/ipv4/ip_forward", text="1")
        self.networks.ip("router", "link add net1 address 02:00:00:00:00:01 up type bridge", "address add 198.18.1.254/24 dev net1")
        (self.networks.folder / "haproxy.cfg").write_text(HAPROXY)
        self.spawn("router", "haproxy", "-f", "haproxy.cfg")
        self.spawn("router", sys.executable, PYTHON / "stun_server.py", SERVERS)
        if self.product == "livekit":
            self.spawn("router", "redis-server", "--protected-mode", "no", "--save", "")
            Cluster.wait(lambda: self.networks.run("router", "redis-cli", "ping"), 10, "Redis answers")
        program = [os.path.abspath(livekit)] if self.product == "livekit" else [os.path.abspath(binary()), "start"]
        for number in NODES:
            self.networks.attach(f"n{number}", 1, [number])
            self.nodes[number] = self.spawn(f"n{number}", *program, "--config-body", json.dumps(self.config(number)))
        Cluster.wait(lambda: all(map(self.request, NODES.values())), 30, "all nodes are healthy")
        if self.product != "livekit":
            Cluster.wait(lambda: [node["role"] for node in self.admin("status")["nodes"]] == 3 * ["voter"], 30, "three voters")

    def config(self, number):
        rtc = {"node_ip": NODES[number], "stun_servers": [f"{SERVERS}:3478"]}
        # Only development mode accepts the short test secret.
        config = {"keys": {KEY: SECRET}, "development": True, "logging": {"level": "info"}}
        config |= {"bind_addresses": [NODES[number]], "rtc": rtc}
        if self.product == "livekit":
            return config | {"redis": {"address": f"{SERVERS}:6379"}}
        seeds = [f"{address}:7890" for address in NODES.values()]
        cluster = {"bind": seeds[number - 1], "seeds": seeds, "bootstrap_expect": len(seeds)}
        return node_config(number, f"n{number}", config, {"cluster": cluster})

    def admin(self, *arguments):
        return json.loads(self.networks.run("n1", binary(), "admin", "--json", *arguments))

    def request(self, host, path="/", body=None):
        """Sends an HTTP request from the router. Returns whether it succeeded."""
        headers = {"Authorization": f"Bearer {signed(video={'roomCreate': True})}", "Content-Type": "application/json"}
        request = urllib.request.Request(f"http://{host}:7880{path}", body and json.dumps(body).encode(), headers)
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with contextlib.suppress(OSError), self.networks.call("router", lambda: opener.open(request, timeout=5)):
            return True
        return False

    def create_room(self, room):
        """Returns the number of the room's node."""
        assert self.request(SERVERS, "/twirp/livekit.RoomService/CreateRoom", {"name": room})
        if self.product != "livekit":
            return max(NODES, key=lambda number: placement_weight(room, number))
        node = self.networks.run("router", "redis-cli", "hget", "room_node_map", room).strip()
        record = self.networks.run("router", "redis-cli", "--no-raw", "hget", "nodes", node)
        return next(number for number, address in NODES.items() if address in record)

    def balance(self, numbers):
        """Sends new connections only to these nodes. Open connections stay."""
        commands = (f"{'enable' if number in numbers else 'disable'} server nodes/n{number}" for number in NODES)
        with socket.socket(socket.AF_UNIX) as control:
            control.connect(str(self.networks.folder / "haproxy.sock"))
            control.sendall(f"{';'.join(commands)}\n".encode())
            refusal = control.makefile().read().strip()
        assert not refusal, refusal

    def fail(self, number, fault):
        if fault == "cut":
            self.networks.ip("router", f"link set n{number} nomaster")
        else:
            self.nodes[number].send_signal(signal.SIGKILL if fault == "kill" else signal.SIGSTOP)


async def join_pair(site, room, route, numbers):
    """Joins two clients that receive each other, through these two nodes."""
    pair = [Agent(f"{route}-{letter}", [*site.networks.within("clients"), *SDKS["python"]]) for letter in "ab"]
    await asyncio.gather(*(client.start() for client in pair))
    for client, other, number in zip(pair, reversed(pair), numbers):
        site.balance([number])
        join = {"url": f"ws://{SERVERS}:7880", "token": token(room, client.identity), "hears": [other.identity]}
        await client.event("joined", await client.send("join", **join, pause=200))
    await wait_for_media(pair, "before the fault", MEDIA)
    return pair


def is_receiving(client, kind):
    return any(media == kind and at > now_ms() - 1000 for (media, _), at in client.last.items())


def has_signalling(client, may_reattach):
    return client.named("reconnected") or (may_reattach and not client.named("reconnecting") + client.named("signal_reconnecting"))


def has_settled(pair, may_reattach):
    """Returns whether a client has given up, or both have signalling and receive media."""
    if any(client.named("disconnected") for client in pair):
        return True
    return all(has_signalling(client, may_reattach) and is_receiving(client, kind) for client in pair for kind in MEDIA)


def outcome(client):
    gaps = dict.fromkeys(MEDIA, math.inf)
    gaps |= {kind: gap / 1000 for (kind, _), gap in client.longest_gaps.items() if is_receiving(client, kind)}
    sids = {event["sid"] for event in client.named("joined") + client.named("reconnected")}
    return Outcome(gaps, len(sids) > 1 or bool(client.named("local_track_republished")))


async def measure(site, fault, timeout):
    """Fails the room's node during a call. Returns the outcomes by route."""
    # Chance decides the room's node, the balancer's next node, and the time since the last ping.
    room = f"{ROOM}-{random.randrange(10**6)}"
    home = site.create_room(room)
    others = [number for number in NODES if number != home]
    pairs = {route: await join_pair(site, room, route, numbers) for route, numbers in zip(ROUTES, ([home, home], others))}
    clients = [client for pair in pairs.values() for client in pair]
    if site.product != "livekit":
        assert {int(one["home"]) for one in site.admin("participants", room)["participants"]} == {home}
    site.balance(NODES)
    for _ in range(random.randrange(len(NODES))):
        site.request(SERVERS)
    await asyncio.sleep(STEADY_SECONDS + random.uniform(0, PING_SECONDS))
    for client in clients:
        client.longest_gaps.clear()
    site.fail(home, fault)
    failed_at = time.monotonic()
    await asyncio.sleep(NOTICE_SECONDS)
    site.balance(others)
    unsettled_at = time.monotonic()
    while time.monotonic() < min(failed_at + timeout, unsettled_at + STEADY_SECONDS):
        await asyncio.sleep(0.1)
        if not all(has_settled(pair, route == ROUTES[1] and site.product != "livekit") for route, pair in pairs.items()):
            unsettled_at = time.monotonic()
    outcomes = {route: [outcome(client) for client in pair] for route, pair in pairs.items()}
    for client in clients:
        events = [f"{e['name']} {e['at'] / 1000 - failed_at:.1f}" for e in client.events if e["at"] > failed_at * 1000]
        print(f"result: {site.product}, {fault} of n{home}, {client.identity}: {outcome(client)} {events}", file=sys.stderr)
    site.networks.end_processes("clients")
    await asyncio.gather(*(client.process.wait() for client in clients))
    return outcomes


def run_round(product, fault, options):
    with tempfile.TemporaryDirectory() as folder:
        try:
            with delayed_link(pathlib.Path(folder), "router", options.rtt) as networks:
                site = Site(networks, product)
                site.start(options.livekit)
                return asyncio.run(measure(site, fault, options.timeout))
        finally:
            for log in sorted(pathlib.Path(folder).glob("*.txt")):
                print(f"log of {log.stem}:\n{log.read_text()}", file=sys.stderr)


def print_row(labels, outcomes, livekit):
    def medians(outcomes):
        return [statistics.median(one.gaps[kind] for one in outcomes) for kind in MEDIA]

    gaps = [f"{gap:.2f} s" if math.isfinite(gap) else "no media" for gap in medians(outcomes)]
    counts = sum(one.has_joined_again for one in outcomes), sum(math.inf in one.gaps.values() for one in outcomes)
    both = zip(medians(livekit), medians(outcomes)) if livekit and livekit is not outcomes else []
    ratios = " / ".join(f"{theirs / ours:.1f}" if math.isfinite(theirs + ours) else "none" for theirs, ours in both)
    print("|", " | ".join([*labels, *gaps, *(f"{count} of {len(outcomes)}" for count in counts), ratios]), "|", flush=True)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("livekit", help="binary of LiveKit's server")
    parser.add_argument("--rtt", type=int, default=40, help="round-trip time in milliseconds")
    parser.add_argument("--rounds", type=int, default=5, help="rounds for each fault and server")
    parser.add_argument("--faults", nargs="+", choices=FAULTS, default=FAULTS)
    parser.add_argument("--servers", nargs="+", choices=PRODUCTS, default=PRODUCTS)
    parser.add_argument("--timeout", type=int, default=60, help="seconds for the media to return")
    options = parser.parse_args()
    print(f"Medians of {options.rounds} rounds at {options.rtt} ms RTT. A ratio is LiveKit's gap divided by the row's.\n")
    print("| fault | clients | server | audio gap | video gap | full reconnects | no media at the end | ratio, audio / video |")
    print("|---|---|---|---|---|---|---|---|")
    for fault in options.faults:
        results = collections.defaultdict(list)
        for product in options.rounds * options.servers:
            for route, outcomes in run_round(product, fault, options).items():
                results[route, product] += outcomes
        for route in ROUTES:
            for product in options.servers:
                print_row([fault, route, product], results[route, product], results[route, "livekit"])


if __name__ == "__main__":
    main()
