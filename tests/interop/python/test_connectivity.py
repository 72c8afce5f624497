"""Five SDKs join, publish and subscribe behind restrictive firewalls. `pytest -s` prints the transports used."""

import asyncio
import json
import sys
import time

import pytest
from cluster import binary
from driver import JS, PYTHON, Agent, wait_for_media
from join_latency import delayed_link, start_server
from media import token, until
from test_go import program  # noqa: F401

pytestmark = pytest.mark.alone("uses a browser")

SECURE_URLS = ["wss://node1.test", "wss://node2.test"]
PLAIN_URLS = ["ws://node1.test:7880", "ws://node2.test:7880"]
PATHS = ["udp", "tcp", "turn-udp", "turn-tcp", "turn-tls"]
# Match each protocol by the offset of STUN's magic cookie: byte 4 in TURN over TCP, byte 6 in ICE over TCP.
PLAIN_TURN, ICE_TCP = (f"tcp dport 443 @ih,{bit},32 0x2112a442" for bit in (32, 48))
# Delay TURN and TLS by 200 ms, by dropping their first TCP data segment. libwebrtc gathers TCP candidates 50 ms
# after TURN candidates, and skips them if TURN connects first.
LATE_RELAYS = f"{ICE_TCP} ct mark set 1; tcp dport 443 tcp flags psh ct mark 0 ct mark set 1 drop"
# Maps each network to its firewall rules and to the best media transport that they allow.
NETWORKS = {
    "nat": ("meta nfproto ipv6 meta l4proto udp drop", "udp"),
    "ipv6-only": ("accept", "udp"),
    "no-udp": (f"{LATE_RELAYS}; meta l4proto udp drop", "tcp"),
    "tcp-443": (f"{LATE_RELAYS}; tcp dport 443 accept; drop", "tcp"),
    "tls-443": (f"{PLAIN_TURN} drop; {ICE_TCP} drop; tcp dport 443 accept; drop", "turn-tls"),
    "lossy": ("tcp dport 443 drop; udp dport 443 drop", "udp"),
    # Block TCP 443, because a busy Chromium may connect with TURN over TLS first and never switch to UDP.
    "udp-443": ("udp dport 443 accept; tcp dport 7880 accept; drop", "turn-udp"),
}


# The network `tcp-443` makes each SDK take the same path as `no-udp` does, and `nat` the same as `lossy`.
@pytest.mark.parametrize("network", [pytest.param(name, marks=[pytest.mark.long] * (name in ("no-udp", "lossy"))) for name in NETWORKS])
def test_sdks_connect_through_restrictive_firewalls(networks, program, network):  # noqa: F811
    rules, best = NETWORKS[network]
    urls = PLAIN_URLS if network in ("udp-443", "lossy") else SECURE_URLS

    async def check(sdk, room, identity, took):
        def kinds():
            return {path["kind"] for path in networks.paths(room)[identity]}

        # Accept a worse transport for Go and Firefox, because they keep the first ICE candidate pair that they
        # select.
        fitting = set(PATHS[PATHS.index(best) :]) if sdk in ("go", "firefox") else {best}
        await until(lambda: set() < kinds() <= fitting, 20, f"{sdk} moves from {kinds()} to one of {fitting}")
        print(f"{network}: {sdk} joined and published after {took:.0f} ms on {kinds()}")

    async def agents(inside):
        participants = [
            Agent("python", [*inside, sys.executable, PYTHON / "agent.py"]),
            Agent("node", [*inside, "node", JS / "agent_node.mjs"]),
            Agent("chromium", [*inside, "node", JS / "agent_chromium.mjs"]),
        ]
        if network == "tls-443":
            # Use only Chromium, because the Python and Node SDKs reject a private CA for TURN. See
            # tests/upstream/python-sdk-turn-tls-roots.sh.
            participants = [participants[2], Agent("second chromium", participants[2].program)]
        await asyncio.gather(*(participant.start() for participant in participants))
        took = {}
        for participant, url in zip(participants, urls * 2):
            begun = time.monotonic() * 1000
            took[participant.identity] = (await participant.join(url, network))["at"] - begun
        await wait_for_media(participants, network)
        for sdk, milliseconds in took.items():
            await check(sdk, network, sdk, milliseconds)
        await asyncio.gather(*(participant.end() for participant in participants))

    async def pair(agent):
        await agent.start()
        await check(agent.identity, agent.events[0]["room"], "alice", agent.events[0]["took"])
        await agent.end()

    async def calls(inside):
        await agents(inside)
        nodes = json.dumps([{"url": url} for url in urls * 2])
        await pair(Agent("go", [*inside, program, "-test.run", "^TestPath$"], FLOTILLA_NODES=nodes))
        alice, bob = (token(f"firefox-{network}", identity) for identity in ("alice", "bob"))
        await pair(Agent("firefox", [*inside, "node", JS / "firefox.mjs", urls[0], alice, urls[1], bob]))

    with networks.clients(rules, has_ipv4=network != "ipv6-only", loss=10 * (network == "lossy")) as inside:
        asyncio.run(calls(inside))


@pytest.mark.long
def test_firefox_stays_on_udp_on_a_long_link(tmp_path, room):
    """On a long link, Firefox nominates TCP before the response over UDP arrives."""

    async def scenario(link, url):
        command = ["node", JS / "firefox.mjs", url, token(room, "alice"), url, token(room, "bob")]
        firefox = Agent("firefox", [*link.within("clients"), *command], HOME=str(tmp_path))
        await firefox.start()
        listed = json.loads(link.run("servers", binary(), "admin", "--json", "participants", room))
        await firefox.end()
        assert {path["kind"] for one in listed["participants"] for path in one["paths"]} == {"udp"}

    # firefox.mjs copies this directory into its profile.
    (tmp_path / ".pki/nssdb").mkdir(parents=True)
    with delayed_link(tmp_path, "servers", rtt=200) as link:
        asyncio.run(scenario(link, start_server(link, "flotilla", binary(), 7880)))
