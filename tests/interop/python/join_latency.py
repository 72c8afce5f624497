"""Measures the time from `connect` to the first decoded audio, with Flotilla and with LiveKit's server. Needs root.

Both servers and a publisher for each share a network namespace. The joining clients are in another, behind a link
with a fixed delay. They use their SDK's defaults, and join the two servers in turn.
"""

import argparse
import asyncio
import collections
import contextlib
import fcntl
import json
import os
import pathlib
import select
import statistics
import struct
import subprocess
import sys
import tempfile
import threading
import time

from cluster import Cluster, binary
from driver import JS, PYTHON, Agent
from media import KEY, SECRET, until
from networks import Networks

SERVERS, CLIENTS = "198.18.0.1", "198.18.0.2"
SDKS = {
    "chromium": ["node", JS / "agent_chromium.mjs"],
    "python": [sys.executable, PYTHON / "agent.py"],
    "node": ["node", JS / "agent_node.mjs"],
}
# From Linux's if_tun.h.
TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x400454CA, 0x0001, 0x1000


def add_namespace(networks, name, address):
    """Creates a namespace whose default route is a TUN device. Returns the device's file descriptor."""
    networks.add(name)
    device, link = os.open("/dev/net/tun", os.O_RDWR), f"join{os.getpid()}"
    fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", link.encode(), IFF_TUN | IFF_NO_PI))
    subprocess.run(["ip", "link", "set", link, "netns", networks.within(name)[-1], "name", "eth0"], check=True)
    networks.ip(name, "link set eth0 up", f"address add {address}/24 dev eth0", "route add default dev eth0")
    return device


def forward(source, sink, delay, stop):
    """Copies packets between TUN devices after `delay` seconds, until the event `stop` is set."""
    queue = collections.deque()
    while not stop.is_set():
        timeout = max(0, queue[0][0] - time.monotonic()) if queue else 0.1
        if select.select([source], [], [], timeout)[0]:
            queue.append((time.monotonic() + delay, os.read(source, 65536)))
        while queue and queue[0][0] <= time.monotonic():
            os.write(sink, queue.popleft()[1])


@contextlib.contextmanager
def delayed_link(folder, servers, rtt):
    """Yields the namespaces `servers` and "clients", with a round trip of `rtt` milliseconds between them."""
    networks, stop, threads = Networks(folder), threading.Event(), []
    try:
        ends = add_namespace(networks, servers, SERVERS), add_namespace(networks, "clients", CLIENTS)
        for source, sink in (ends, reversed(ends)):
            threads.append(threading.Thread(target=forward, args=(source, sink, rtt / 2000, stop)))
            threads[-1].start()
        yield networks
    finally:
        stop.set()
        for thread in threads:
            thread.join()
        networks.stop()


def start_server(networks, name, program, port):
    """Starts one node from a configuration that both servers accept. Returns its URL."""
    folder = networks.folder / name
    folder.mkdir()
    rtc = {"node_ip": SERVERS, "tcp_port": port + 1, "udp_port": port + 2, "stun_servers": [f"{SERVERS}:3478"]}
    config = {"port": port, "bind_addresses": [SERVERS], "keys": {KEY: SECRET}, "development": True, "rtc": rtc}
    (folder / "config.yaml").write_text(json.dumps({**config, "logging": {"level": "warn"}}))
    with (folder / "log.txt").open("w") as log:
        command = [*networks.within("servers"), os.path.abspath(program), "--config", "config.yaml"]
        networks.processes.append(subprocess.Popen(command, cwd=folder, stdout=log, stderr=log))
    Cluster.wait(lambda: networks.run("servers", "ss", "-Hltn", f"sport = {port}"), 30, f"{name} listens")
    return f"ws://{SERVERS}:{port}"


async def time_to_audio(client, url):
    """Joins and leaves once. Returns the milliseconds until the publisher's audio was decoded."""
    client.first.clear()
    begun = time.monotonic() * 1000
    await client.join(url, "latency")
    first = await until(lambda: client.first.get(("audio", "publisher")), 30, f"audio from {url}")
    await client.event("left", await client.send("leave"))
    # Let the client flush its last arrival times.
    await asyncio.sleep(0.5)
    return first - begun


async def measure(networks, urls, options):
    publishers = [Agent("publisher", [*networks.within("servers"), *SDKS["python"]]) for _ in urls]
    for publisher, url in zip(publishers, urls):
        await publisher.start()
        await publisher.join(url, "latency")
    print(f"Medians of {options.rounds} joins at {options.rtt} ms RTT, with the quartiles of the ratio.\n")
    print("| SDK | Flotilla | LiveKit | ratio |\n|---|---|---|---|")
    for sdk in options.sdks:
        client = Agent(sdk, [*networks.within("clients"), *SDKS[sdk]])
        await client.start()
        # The first round warms up the client.
        rounds = [[await time_to_audio(client, url) for url in urls] for _ in range(options.rounds + 1)][1:]
        await client.end()
        ours, theirs = (statistics.median(times) for times in zip(*rounds))
        low, ratio, high = statistics.quantiles(a / b for a, b in rounds)
        print(f"| {sdk} | {ours:.0f} ms | {theirs:.0f} ms | {ratio:.2f} ({low:.2f} to {high:.2f}) |", flush=True)
    await asyncio.gather(*(publisher.end() for publisher in publishers))


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("livekit", help="binary of LiveKit's server")
    parser.add_argument("--rtt", type=int, default=100, help="round-trip time in milliseconds")
    parser.add_argument("--rounds", type=int, default=11, help="joins for each SDK and server")
    parser.add_argument("--sdks", nargs="+", choices=SDKS, default=list(SDKS))
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder, delayed_link(pathlib.Path(folder), "servers", options.rtt) as networks:
        ours = start_server(networks, "flotilla", binary(), 7880)
        theirs = start_server(networks, "livekit", options.livekit, 8880)
        asyncio.run(measure(networks, [ours, theirs], options))


if __name__ == "__main__":
    main()
