"""A Chromium viewer behind a narrow downlink: layers, pauses and takeover. `pytest -s` prints what the viewer saw."""

import asyncio
import contextlib
import itertools
import json
import time

import pytest
from cluster import ROOT, Cluster, binary
from driver import JS, Agent
from media import token, until
from networks import Networks

pytestmark = pytest.mark.alone("uses a browser")

CAMERA = ["node", JS / "agent_camera.mjs"]
MIDDLE, TOP = 360, 720
# The router forwards this address to one node, as a load balancer does.
BALANCER = "198.18.1.100"
FITS_MIDDLE = "700kbit"
# The audio needs 140 kbit/s, because it uses RED.
FITS_AUDIO = "160kbit"


def now():
    return time.monotonic() * 1000


class Participant(Agent):
    """A client of agent_camera.mjs."""

    async def enter(self, host, room, **options):
        await self.start()
        url, jwt = f"ws://{host}:7880", token(room, self.identity)
        await self.event("joined", await self.send("join", url=url, token=jwt, **options))

    def frames(self, since):
        return [event for event in self.events if event["name"] == "frame" and event["at"] > since]

    def texts(self, name, subject=None):
        return [e["text"] for e in self.events if e["name"] == name and subject in (None, e["subject"])]

    async def reports(self, name, subject, text):
        await until(lambda: self.texts(name, subject)[-1:] == [text], 40, f"{name} of {subject} is {text}")

    async def shows(self, height, seconds):
        """Waits until new frames have had only this height for so many seconds."""
        since = now()

        def is_steady():
            run = list(itertools.takewhile(lambda frame: frame["height"] == height, reversed(self.frames(since))))
            return len(run) >= 5 * seconds and run[0]["at"] - run[-1]["at"] >= 1000 * seconds

        await until(is_steady, 60, f"the viewer shows {height} lines for {seconds} s")

    def print_events(self):
        for what, group in itertools.groupby(self.events, lambda event: [*event.values()][2:]):
            times = [(event["at"] - self.events[0]["at"]) / 1000 for event in group]
            print(f"{self.identity} {times[0]:5.1f} to {times[-1]:5.1f} s: {len(times)} x", *what)


@pytest.fixture
def networks(tmp_path, colocate):
    """The test network with a third node, for one test, which may kill nodes."""
    made = Networks(tmp_path, colocate)

    def voters():
        status = json.loads(made.run("node1", binary(), "admin", "--json", "status"))
        return sum(node["role"] == "voter" for node in status["nodes"])

    try:
        made.start()
        made.run("router", ROOT / "tests/certificate.sh", tmp_path, "DNS:node1.test,DNS:node2.test,DNS:node3.test")
        made.attach("node3", 1, [13, 3])
        made.start_node(3)
        Cluster.wait(lambda: voters() == 3, 20, "every node is a voter")
        yield made
    finally:
        made.stop()


def balance_to(networks, node):
    """Sends new signal connections to this node."""
    networks.run("router", "nft", "-f", "-", text=f"""
        table ip balancer
        flush table ip balancer
        table ip balancer {{
            chain entering {{ type nat hook prerouting priority -100; ip daddr {BALANCER} dnat to 198.18.1.{node}; }}
        }}
    """)


async def kill_home(networks, viewer):
    """Kills the viewer's node, and waits until the viewer has resumed. Returns the time of the kill."""
    balance_to(networks, 2)
    killed = now()
    networks.processes[2].kill()
    await viewer.event("reconnected", killed)
    return killed


@contextlib.asynccontextmanager
async def call(networks, room, **options):
    """Yields a publisher that reaches node 1, a viewer that reaches node 3, and a function that sets the viewer's downlink rate."""
    balance_to(networks, 3)
    with networks.clients("accept", has_ipv4=True) as inside:
        link = networks.namespaces[-1]
        publisher = Participant("publisher", [*networks.within("node1"), *CAMERA])
        viewer = Participant("viewer", [*inside, *CAMERA])

        def limit(rate):
            shaper = f"tbf rate {rate} burst 4kb latency 200ms"
            networks.run("router", "tc", "qdisc", "replace", "dev", link, "root", *shaper.split())
            viewer.events.append({"kind": "event", "at": now(), "name": "limit", "text": rate})

        try:
            await asyncio.gather(publisher.enter("198.18.1.1", room), viewer.enter(BALANCER, room, **options))
            await publisher.event("published", await publisher.send("publish"))
            yield publisher, viewer, limit
        finally:
            for client in (publisher, viewer):
                client.print_events()
            await asyncio.gather(publisher.end(), viewer.end(), return_exceptions=True)


@pytest.mark.long
@pytest.mark.no_colocation
def test_viewer_keeps_the_middle_layer_when_its_node_is_killed(networks, room):
    async def scenario():
        async with call(networks, room) as (publisher, viewer, limit):
            await viewer.shows(TOP, 1)
            # The top layer fits the narrow link until the publisher has raised its bitrate.
            await publisher.event("full_rate", 0)
            limit(FITS_MIDDLE)
            await viewer.shows(MIDDLE, 4)
            killed = await kill_home(networks, viewer)
            await viewer.shows(MIDDLE, 6)
            assert {frame["height"] for frame in viewer.frames(killed)} == {MIDDLE}
            for client in (publisher, viewer):
                assert client.texts("quality", client.identity) and "lost" not in client.texts("quality")
                assert not [event for event in client.events if event["name"] in ("reconnecting", "disconnected")]

    asyncio.run(scenario())


@pytest.mark.parametrize("single", [True, pytest.param(False, marks=pytest.mark.long)], ids=["one", "two"])
def test_video_pauses_while_only_audio_fits(networks, room, single):
    async def scenario():
        async with call(networks, room, single=single) as (_publisher, viewer, limit):
            await until(lambda: viewer.frames(0), 30, "video arrives")
            limit(FITS_AUDIO)
            await viewer.reports("stream", "video", "paused")
            await viewer.reports("quality", "viewer", "poor")
            limit("20mbit")
            await viewer.reports("stream", "video", "active")
            await viewer.shows(TOP, 1)
            assert not viewer.texts("stream", "audio") and "lost" not in viewer.texts("quality")

    asyncio.run(scenario())


@pytest.mark.long
@pytest.mark.parametrize("single", [True, False], ids=["one", "two"])
def test_video_never_pauses_for_a_viewer_that_forbids_it(networks, room, single):
    async def scenario():
        async with call(networks, room, single=single, allowPause=False) as (_publisher, viewer, limit):
            await viewer.shows(TOP, 1)
            limit(FITS_AUDIO)
            # A pause usually comes within 2 s, if the viewer allows it.
            await asyncio.sleep(10)
            limit("20mbit")
            await viewer.shows(TOP, 1)
            assert "paused" not in viewer.texts("stream")

    asyncio.run(scenario())


@pytest.mark.long
@pytest.mark.parametrize("single", [True, False], ids=["one", "two"])
@pytest.mark.no_colocation
def test_paused_video_continues_after_a_takeover(networks, room, single):
    async def scenario():
        async with call(networks, room, single=single) as (_publisher, viewer, limit):
            await viewer.shows(TOP, 1)
            limit(FITS_AUDIO)
            await viewer.reports("stream", "video", "paused")
            await kill_home(networks, viewer)
            limit("20mbit")
            await viewer.reports("stream", "video", "active")
            await viewer.shows(TOP, 1)
            assert "lost" not in viewer.texts("quality")

    asyncio.run(scenario())
