"""Clients behind firewalls that pass only STUN, and behind narrow links. `pytest -s` prints the measurements."""

import asyncio
import contextlib
import statistics
import sys
import time

from driver import JS, PYTHON, Agent, wait_for_media
from media import until

URLS = ["ws://198.18.1.1:7880", "ws://198.18.1.2:7880"]
PROGRAMS = {"python": [sys.executable, PYTHON / "agent.py"], "chromium": ["node", JS / "agent_chromium.mjs"]}
# STUN's magic cookie is at byte 12 of a UDP datagram, and at byte 6 of an ICE-TCP stream.
NOT_STUN = "meta l4proto udp @th,96,32 != 0x2112a442"
ICE_TCP = "tcp dport 443 @ih,48,32 0x2112a442"
NARROW = "tbf rate 800kbit burst 16kb latency 100ms"


@contextlib.contextmanager
def firewall(networks, upstream="", downstream=""):
    """Yields the command prefix of a new client namespace whose link to the router has its own rules."""
    with networks.clients("accept", has_ipv4=True) as inside:
        name = networks.namespaces[-1]
        chains = (
            f"chain up {{ type filter hook ingress device {name} priority 0; {upstream}\n }}",
            f"chain down {{ type filter hook ingress device eth0 priority 0; {downstream}\n }}",
        )
        for namespace, chain in zip(("router", name), chains):
            networks.run(namespace, "nft", "-f", "-", text=f"table netdev {name} {{\n{chain}\n}}")
        yield inside


async def wait_for_path(networks, room, client, kind):
    def kinds():
        return {path["kind"] for path in networks.paths(room).get(client.identity, [])}

    await until(lambda: kinds() == {kind}, 40, f"{client.identity} moves from {kinds()} to {kind}")


def test_clients_behind_a_stun_only_firewall_join_over_tcp_on_any_node(networks, room):
    async def join(client, url, room):
        begun = time.monotonic() * 1000
        took = (await client.join(url, room))["at"] - begun
        print(f"{client.identity} joined {url} after {took:.0f} ms")
        await wait_for_path(networks, room, client, "tcp")

    async def call(pair, room):
        await asyncio.gather(*(join(client, URLS[0], room) for client in pair))
        for client in pair:
            await client.event("left", await client.send("leave"))
            await join(client, URLS[1], room)
        await wait_for_media(pair, room)
        await asyncio.gather(*(client.end() for client in pair))

    async def scenario(**sites):
        pairs = {
            name: [Agent(f"{sdk}-{name}", [*inside, *program]) for sdk, program in PROGRAMS.items()]
            for name, inside in sites.items()
        }
        await asyncio.gather(*(client.start() for pair in pairs.values() for client in pair))
        await asyncio.gather(*(call(pair, f"{room}-{name}") for name, pair in pairs.items()))

    rule = f"{NOT_STUN} drop"
    with firewall(networks, upstream=rule) as up, firewall(networks, downstream=rule) as down:
        asyncio.run(scenario(up=up, down=down))
    changes = [(networks.folder / f"node{node}.log").read_text().count("candidate protocol changed") for node in (1, 2)]
    assert changes[0] > 0 and changes[1] == 0, "the second node uses the stored protocol"


def test_client_that_is_moved_to_a_blocked_tcp_port_continues_over_turn_tls(networks, room):
    async def scenario(inside):
        client = Agent("chromium", [*inside, *PROGRAMS["chromium"]])
        await client.start()
        await client.join(URLS[0], room)
        await wait_for_path(networks, room, client, "udp")
        await client.event("reconnected", await client.send("simulate", scenario="force-tcp"))
        await wait_for_path(networks, room, client, "turn-tls")
        await client.end()

    with firewall(networks, upstream=f"{ICE_TCP} drop") as inside:
        asyncio.run(scenario(inside))


def test_lossy_data_stays_fresh_on_narrow_links_and_large_frames_pass_wide_links(networks, room):
    def start(identity, inside, url):
        return Agent(identity, [*inside, sys.executable, PYTHON / "frames.py", url, room, identity])

    def ages(client, size, since=0):
        frames = (event for event in client.events if event.get("size") == size and event["at"] > since)
        return [frame["at"] - frame["sent"] for frame in frames]

    async def scenario(inside, links):
        sender = start("sender", networks.within("node1"), URLS[0])
        receivers = [start("client-link", inside, URLS[0]), start("node-link", networks.within("node2"), URLS[1])]
        await asyncio.gather(*(client.start() for client in (sender, *receivers)))
        # The first frames can precede the subscriptions.
        async with asyncio.timeout(30):
            while not all(ages(client, 8) for client in receivers):
                await sender.event("sent", await sender.send("track", size=8, rate=10, count=1))
        sent_at = await sender.send("track", size=600_000, rate=10, count=1)
        await until(lambda: all(ages(client, 600_000) for client in receivers), 60, "a large frame arrives")
        await sender.event("sent", sent_at)
        for link in links:
            networks.run("router", "tc", "qdisc", "add", "dev", link, "root", *NARROW.split())
        for channel, size in (("track", 4000), ("lossy", 4001)):
            begun = await sender.send(channel, size=size, rate=50, count=400)
            await sender.event("sent", begun)
            for client in receivers:
                found = ages(client, size, since=begun + 4000)
                print(f"{channel} over {client.identity}: {len(found)} frames, median {statistics.median(found):.0f} ms")
                assert len(found) >= 25 and statistics.median(found) <= 1000
        for link in links:
            networks.run("router", "tc", "qdisc", "del", "dev", link, "root")
        await asyncio.gather(*(client.end() for client in (sender, *receivers)))

    with firewall(networks) as inside:
        asyncio.run(scenario(inside, [networks.namespaces[-1], "node2"]))
