"""A Chromium listener whose downlink loses audio in bursts. `pytest -s` prints the loss that remains."""

import asyncio
import contextlib
import itertools
import re

import pytest
from cluster import placement_weight
from media import until
from networks import METRICS_PORT
from test_narrow_downlinks import BALANCER, CAMERA, Participant, balance_to, kill_home, networks  # noqa: F401

pytestmark = pytest.mark.alone("uses a browser")

# Both have version 2 in their first byte. The second byte is RTCP's packet type.
RTP, RTCP = (f"meta l4proto udp @th,64,2 2 @th,72,8 {operator} 200-207" for operator in ("!=", "=="))
# The period is prime, so that the bursts drop the same share of first transmissions and of copies.
BURST, PERIOD = 5, 31
LINK_LOSS = BURST / PERIOD
BURSTS = f"oifname net2 {RTP} numgen inc mod {PERIOD} < {BURST} drop"
# On this short link, retransmissions would repair the loss too. The tests therefore drop the NACKs while they measure.
NO_FEEDBACK = f"iifname net2 {RTCP} drop"


def set_link(network, *rules):
    network.run("router", "nft", "-f", "-", text=f"""
        table inet loss
        flush table inet loss
        table inet loss {{
            chain passing {{ type filter hook forward priority 0; {"; ".join(rules)}; }}
        }}
    """)


def copies(network, node):
    metrics = network.run(f"node{node}", "curl", "-sSf", "--noproxy", "*", f"http://127.0.0.1:{METRICS_PORT}/metrics")
    values = re.findall(r"^flotilla_media_sent_audio_copies_total\b.* (\S+)$", metrics, re.MULTILINE)
    assert values, "the node has no counter of audio copies"
    return sum(map(float, values))


async def stats(client):
    return await client.event("stats", await client.send("stats"))


async def hears(listener, packets):
    """Waits for so many more packets, and returns the listener's statistics."""
    goal = (await stats(listener))["audio"].get("packetsReceived", 0) + packets
    async with asyncio.timeout(60):
        while (audio := (await stats(listener))["audio"]).get("packetsReceived", 0) < goal:
            await asyncio.sleep(0.2)
    return audio


async def remaining_loss(listener):
    """Returns the share of lost packets in about five seconds of audio."""
    before, after = await hears(listener, 25), await hears(listener, 250)
    lost, received = (after[key] - before[key] for key in ("packetsLost", "packetsReceived"))
    print(f"the link drops {LINK_LOSS:.0%}, and the listener lost {lost} of {lost + received} packets")
    return lost / (lost + received)


async def start_copies(network, *nodes):
    """Drops bursts, and from the first copy of one of these nodes also the listener's feedback."""
    set_link(network, BURSTS)
    await until(lambda: any(copies(network, node) for node in nodes), 60, "the listener gets copies")
    set_link(network, BURSTS, NO_FEEDBACK)


@contextlib.asynccontextmanager
async def call(network, prefix, red):
    """Yields a speaker with a clean link, and a listener that can use only direct UDP. Their room is on node 3."""
    names = (f"{prefix}-{count}" for count in itertools.count())
    room = next(name for name in names if max((1, 2, 3), key=lambda node: placement_weight(name, node)) == 3)
    balance_to(network, 3)
    with network.clients("tcp dport 443 drop; udp dport 443 drop", has_ipv4=True) as inside:
        speaker = Participant("speaker", [*network.within("node1"), *CAMERA])
        listener = Participant("listener", [*inside, *CAMERA])
        try:
            await asyncio.gather(speaker.enter("198.18.1.1", room, single=True), listener.enter(BALANCER, room, single=True))
            await speaker.event("published", await speaker.send("speak", red=red))
            await hears(listener, 1)
            yield speaker, listener
        finally:
            await asyncio.gather(speaker.end(), listener.end(), return_exceptions=True)


def test_audio_copies_start_only_under_loss_and_repair_bursts(networks, room):  # noqa: F811
    async def scenario():
        async with call(networks, room, red=False) as (_speaker, listener):
            assert "a=rtcp-xr:rcvr-rtt" in (await stats(listener))["answer"]
            await hears(listener, 150)
            assert copies(networks, 3) == 0
            await start_copies(networks, 3)
            assert await remaining_loss(listener) < LINK_LOSS / 2

    asyncio.run(scenario())


@pytest.mark.long
def test_audio_copies_continue_after_a_mute_and_a_takeover(networks, room):  # noqa: F811
    # With RED, only every second packet is copied. The others count as lost, although a copy carries their audio.
    limit = 0.8 * LINK_LOSS

    async def scenario():
        async with call(networks, room, red=True) as (speaker, listener):
            await start_copies(networks, 3)
            await speaker.event("muted", await speaker.send("mute", muted=True))
            # Copies end after 15 s of audio without feedback. A mute must not count as audio.
            await asyncio.sleep(16)
            await speaker.event("unmuted", await speaker.send("mute", muted=False))
            assert await remaining_loss(listener) < limit

            set_link(networks, BURSTS)
            assert copies(networks, 1) == copies(networks, 2) == 0
            await kill_home(networks, listener)
            await start_copies(networks, 1, 2)
            assert await remaining_loss(listener) < limit
            assert not listener.named("reconnecting") and not listener.named("disconnected")

    asyncio.run(scenario())
