"""Clients behind firewalls that pass only STUN, and behind narrow links. `pytest -s` prints the measurements."""

import asyncio
import contextlib
import statistics
import sys
import time

import pytest
from driver import JS, PYTHON, Agent
from media import until
from test_go import program, run_with  # noqa: F401

pytestmark = [pytest.mark.no_colocation, pytest.mark.alone("uses browsers and bounds latency")]

URLS = ["ws://198.18.1.1:7880", "ws://198.18.1.2:7880"]
CHROMIUM = ["node", JS / "agent_chromium.mjs"]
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

    deadline = time.monotonic() + 40
    while (found := await asyncio.to_thread(kinds)) != {kind}:
        assert time.monotonic() < deadline, f"{client.identity} uses {found} instead of {kind}"
        await asyncio.sleep(0.5)


def python_client(identity, inside, url, room):
    """Returns a client without media, which connects when it starts."""
    return Agent(identity, [*inside, sys.executable, PYTHON / "frames.py", url, room, identity])


def test_clients_behind_a_stun_only_firewall_join_over_tcp_on_any_node(networks, room):
    async def check(client, room, joining):
        begun = time.monotonic()
        await joining
        print(f"{client.identity} joined after {time.monotonic() - begun:.1f} s")
        await wait_for_path(networks, room, client, "tcp")
        await client.end()

    async def join_each_node(identity, inside):
        for url in URLS:
            client = python_client(identity, inside, url, room)
            await check(client, room, client.start())

    async def scenario(**sites):
        browsers = [Agent(f"chromium-{name}", [*inside, *CHROMIUM]) for name, inside in sites.items()]
        # Start all processes before the browsers join. CPU contention inflates Chromium's DTLS retransmission timeout.
        native = asyncio.gather(*(join_each_node(f"python-{name}", inside) for name, inside in sites.items()))
        await asyncio.gather(*(browser.start() for browser in browsers))
        for browser in browsers:
            await check(browser, browser.identity, browser.join(URLS[0], browser.identity))
        await native

    rule = f"{NOT_STUN} drop"
    with firewall(networks, upstream=rule) as up, firewall(networks, downstream=rule) as down:
        asyncio.run(scenario(up=up, down=down))
    changes = [(networks.folder / f"node{node}.log").read_text().count("candidate protocol changed") for node in (1, 2)]
    assert changes[0] > 0 and changes[1] == 0, "the second node uses the stored protocol"


@pytest.mark.long
def test_client_that_is_moved_to_a_blocked_tcp_port_continues_over_turn_tls(networks, room):
    async def scenario(inside):
        client = Agent("chromium", [*inside, *CHROMIUM])
        await client.start()
        await client.join(URLS[0], room)
        await wait_for_path(networks, room, client, "udp")
        await client.event("reconnected", await client.send("simulate", scenario="force-tcp"))
        await wait_for_path(networks, room, client, "turn-tls")
        await client.end()

    with firewall(networks, upstream=f"{ICE_TCP} drop") as inside:
        asyncio.run(scenario(inside))


def test_lossy_data_stays_fresh_on_narrow_links_and_large_frames_pass_wide_links(networks, room):
    def ages(client, size, since=0):
        frames = (event for event in client.events if event.get("size") == size and event["at"] > since)
        return [frame["at"] - frame["sent"] for frame in frames]

    def has_arrived(clients, size):
        return all(ages(client, size) for client in clients)

    async def scenario(inside, links):
        sender = python_client("sender", networks.within("node1"), URLS[0], room)
        receivers = [
            python_client("client-link", inside, URLS[0], room),
            python_client("node-link", networks.within("node2"), URLS[1], room),
        ]
        await asyncio.gather(*(client.start() for client in (sender, *receivers)))
        # Repeat each frame: it can precede the subscriptions, and an overloaded receiver can lose it.
        async with asyncio.timeout(90):
            for size, pause in ((8, 0.1), (600_000, 15)):
                while not has_arrived(receivers, size):
                    await sender.event("sent", await sender.send("track", size=size, rate=10, count=1))
                    with contextlib.suppress(AssertionError):
                        await until(lambda size=size: has_arrived(receivers, size), pause, "the frame arrives")
        for link in links:
            networks.run("router", "tc", "qdisc", "add", "dev", link, "root", *NARROW.split())
        for channel, size in (("track", 4000), ("lossy", 4001)):
            begun = await sender.send(channel, size=size, rate=50, count=350)
            await sender.event("sent", begun)
            for client in receivers:
                found = ages(client, size, since=begun + 3000)
                print(f"{channel} over {client.identity}: {len(found)} frames, median {statistics.median(found):.0f} ms")
                assert len(found) * size >= 80_000 and statistics.median(found) <= 1000
        for link in links:
            networks.run("router", "tc", "qdisc", "del", "dev", link, "root")
        await asyncio.gather(*(client.end() for client in (sender, *receivers)))

    with firewall(networks) as inside:
        asyncio.run(scenario(inside, [networks.namespaces[-1], "node2"]))


# Keep this test last, because the nodes' kernels remember the path MTU.
@pytest.mark.parametrize("family", ["ipv4", "ipv6"])
def test_large_packets_cross_client_and_relay_links_with_an_mtu_of_1280(networks, program, family):  # noqa: F811
    for node, other in (1, 2), (2, 1):
        networks.ip(f"node{node}", f"route replace 2001:db8:1::{other} dev eth0 mtu 1280")
    # Block ICE over TCP and TURN, so that the packets must use UDP of this family.
    rules = f"tcp dport 7880 accept; meta l4proto tcp drop; udp dport 443 drop; meta nfproto != {family} meta l4proto udp drop"
    with networks.clients(rules, has_ipv4=True) as inside:
        networks.ip(networks.namespaces[-1], "link set eth0 mtu 1280")
        networks.ip("router", "link set net2 mtu 1280")
        run_with([*inside, program], [{"url": url} for url in URLS], "^TestLargePackets$", 120)
