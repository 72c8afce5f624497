"""Starts LiveKit's server or a Flotilla cluster from the same settings, each with a webhook receiver."""

import asyncio
import contextlib
import dataclasses
import json
import os
import socket
import subprocess
import urllib.request

from backend import Receiver
from cluster import ROOT, Cluster, free_port
from media import KEY, SECRET

OUTPUT = ROOT / "artifacts" / "differential"


@dataclasses.dataclass
class Server:
    name: str
    urls: list
    # The JSON bodies of the verified webhook requests, by event id.
    webhooks: dict
    pids: tuple = ()


def merged(base, other):
    both = {key: merged(base[key], value) for key, value in other.items() if isinstance(base.get(key), dict)}
    return base | other | both


@contextlib.asynccontextmanager
async def receiving_webhooks(settings):
    """Yields the settings that both servers share, and the webhook bodies."""
    receiver, bodies, port = Receiver(), {}, free_port()

    async def record(request, event):
        bodies[event.id] = json.loads(await request.text())

    receiver.answer = record
    shared = {
        "region": "local",
        "webhook": {"urls": [f"http://127.0.0.1:{port}"], "api_key": KEY},
        # Without this key, LiveKit gives public STUN servers to its clients.
        "rtc": {"stun_servers": ["127.0.0.1:9"]},
    }
    async with receiver.at(port):
        yield merged(shared, settings), bodies


@contextlib.asynccontextmanager
async def flotilla(settings, nodes=3):
    async with receiving_webhooks(settings) as (settings, bodies):
        cluster = Cluster(nodes, settings)
        try:
            await asyncio.to_thread(cluster.start)
            pids = tuple(node.process.pid for node in cluster.nodes)
            yield Server("flotilla", [cluster.url(node.number) for node in cluster.nodes], bodies, pids)
        finally:
            for node in cluster.nodes:
                if node.process:
                    node.kill()
        cluster.check_logs()


@contextlib.asynccontextmanager
async def livekit(settings):
    port, udp_port = free_port(), free_port(socket.SOCK_DGRAM)
    url = f"http://127.0.0.1:{port}"
    rtc = {
        "udp_port": udp_port,
        "tcp_port": 0,
        "node_ip": "127.0.0.1",
        "enable_loopback_candidate": True,
        "interfaces": {"includes": ["lo"]},
    }
    own = {"port": port, "bind_addresses": ["127.0.0.1"], "keys": {KEY: SECRET}, "rtc": rtc}

    def is_healthy():
        with contextlib.suppress(OSError), urllib.request.urlopen(url, timeout=1):
            return True

    log = OUTPUT / f"livekit-{port}.log"
    async with receiving_webhooks(settings) as (settings, bodies):
        # LiveKit must ignore the settings that only Flotilla has.
        command = [os.environ["LIVEKIT_SERVER"], "--disable-strict-config", "--config-body", json.dumps(merged(own, settings))]
        with log.open("w") as output, subprocess.Popen(command, stdout=output, stderr=output) as process:
            try:
                await asyncio.to_thread(Cluster.wait, is_healthy, 30, f"LiveKit's server starts, see {log}")
                yield Server("livekit", [url], bodies, (process.pid,))
            finally:
                process.kill()
