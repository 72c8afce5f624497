"""A standby continues the media of a silent node before its clients resume."""

import asyncio
import base64
import contextlib
import json
import multiprocessing
import sys
from concurrent.futures import ProcessPoolExecutor
from urllib.request import urlopen

import pytest
from agent import now_ms
from backend import restart, server_api
from balancer import Balancer
from cluster import Cluster, placement_weight
from driver import JS, PYTHON, Agent, assert_undisturbed, wait_for_media
from livekit import api
from media import Client, together, token, until
from networks import Networks
from test_versions import OLDEST
from whip import libdatachannel, participants, plays, write_clip

MEDIA = ("audio", "video")
AGENTS = {
    "python": ([sys.executable, PYTHON / "agent.py"], {}),
    "old-python": ([sys.executable, PYTHON / "agent.py"], {"PYTHONPATH": str(OLDEST)}),
    "node": (["node", JS / "agent_node.mjs"], {}),
    "chromium": (["node", JS / "agent_chromium.mjs"], {}),
    "old-chromium": (["node", JS / "agent_chromium.mjs"], {"FLOTILLA_LIVEKIT_CLIENT": "livekit-client-oldest"}),
    "firefox": (["node", JS / "agent_firefox.mjs"], {}),
}
RESTORED = "session restored on its standby"
SEND_CREDIT = 8192
# This allows for an election and a key frame. A client that waits for its ping timeout has a gap of 10 s or more.
GAP_MS_MAX = 4000


@contextlib.contextmanager
def running(**rtc):
    # With this ping timeout, a direct client cannot notice a frozen node during a test.
    settings = {"rtc": rtc, "signal": {"ping_timeout": 120}, "room": {"enable_remote_unmute": True}}
    with Cluster.running(metrics=True, shards=2, settings=settings) as cluster:
        try:
            yield cluster
        finally:
            # A drain would add seconds to each test.
            for node in cluster.nodes:
                node.kill()


@pytest.fixture
def cluster():
    with running() as started:
        yield started


def paths(node):
    with urlopen(f"http://127.0.0.1:{node.metrics_port}/metrics", timeout=5) as lines:
        return sum(float(line.split()[-1]) for line in lines if line.startswith(b"flotilla_media_standby_paths"))


async def await_standby(cluster, count):
    """Waits until `count` peer connections have reached their standbys. Returns the node with the most."""
    await until(lambda: sum(map(paths, cluster.nodes)) >= count, 20, f"{count} connections reach a standby")
    # The checkpoints of the newest streams follow within a second.
    await asyncio.sleep(1.5)
    return max(cluster.nodes, key=paths)


@contextlib.asynccontextmanager
async def call(cluster, room, *names, through=1, balancer_class=Balancer):
    """Starts a call of clients that connect to one node, and may resume at the others."""
    balancer = balancer_class([cluster.node(through).port])
    await balancer.start()
    agents = [Agent(name, AGENTS[name][0], **AGENTS[name][1]) for name in names]
    await asyncio.gather(*(agent.start() for agent in agents))
    try:
        await asyncio.gather(*(agent.join(balancer.url, room) for agent in agents))
        await wait_for_media(agents, "at first")
        for number in {2, 3} - {through}:
            balancer.add(cluster.node(number).port)
        yield agents
    finally:
        await asyncio.gather(*(agent.end() for agent in agents))


def encoder(cluster, room, clip):
    return libdatachannel(f"{cluster.url(2)}/whip/v1", token(room, "obs"), clip)


async def see_encoder(agents):
    since = now_ms() + 500
    for agent in agents:
        await until(lambda agent=agent: agent.has_all("obs", since, ["video"]), 15, f"{agent.identity} sees the encoder")


async def stops(agent, kind, sender):
    await until(lambda: agent.last[kind, sender] < now_ms() - 1500, 10, f"{kind} of {sender} stops at {agent.identity}")


async def microphone(cluster, room, identity):
    tracks = (await participants(cluster.url(2), room))[identity].tracks
    return next(track for track in tracks if track.type == api.TrackType.AUDIO)


async def mute(cluster, room, identity):
    sid = (await microphone(cluster, room, identity)).sid
    async with server_api(cluster.url(2)) as server:
        await server.room.mute_published_track(api.MuteRoomTrackRequest(room=room, identity=identity, track_sid=sid, muted=True))


def assert_no_resume(agents, since):
    assert not [agent.identity for agent in agents if agent.named("reconnecting", since) or agent.named("signal_reconnecting", since)]


@contextlib.asynccontextmanager
async def on_standby(cluster, home, agents):
    """Freezes the home during the block, which starts once all media flows again."""

    def restores():
        return sum(node.log.read_text().count(RESTORED) for node in cluster.nodes)

    before = restores()
    with cluster.node(home).frozen():
        await until(lambda: restores() >= before + len(agents), 20, "the standby restores all sessions")
        await wait_for_media(agents, f"while node {home} is frozen", MEDIA)
        yield


async def resumed(agents, since, may_reattach=False):
    for agent in agents:
        # The oldest JavaScript SDK reports no resume.
        if agent.identity != "old-chromium":
            await (agent.finish_any_resume(since) if may_reattach else agent.event("reconnected", since))
    await wait_for_media(agents, "after the resume")
    for agent in agents:
        # The oldest SDKs do not number their messages, so no node can replay them.
        if agent.identity.startswith("old-"):
            agent.numbers.clear()
    assert_undisturbed(agents, since)


@pytest.mark.parametrize(("name", "has_encoder"), [("node", False), pytest.param("chromium", True, marks=pytest.mark.long)])
@pytest.mark.alone("bounds the video gap")
def test_standby_continues_media_and_enforces_permissions_before_the_resume(cluster, room, tmp_path, name, has_encoder):
    room = cluster.room_on(1, room)

    async def restrict():
        await mute(cluster, room, name)
        permission = api.ParticipantPermission(can_publish=True, can_publish_data=True)
        async with server_api(cluster.url(2)) as server:
            await server.room.update_participant(api.UpdateParticipantRequest(room=room, identity=name, permission=permission))

    async def scenario():
        stream = encoder(cluster, room, write_clip(tmp_path)) if has_encoder else contextlib.nullcontext()
        async with call(cluster, room, "python", name) as agents, stream:
            python, other = agents
            subscribers = agents if has_encoder else []
            await see_encoder(subscribers)
            await await_standby(cluster, 2 + has_encoder)
            since = now_ms()
            async with on_standby(cluster, 1, agents):
                await see_encoder(subscribers)
                await restrict()
                await asyncio.gather(stops(python, "audio", name), *(stops(other, kind, "python") for kind in MEDIA))
                assert python.has_all(name, now_ms() - 1500, ["video"])
                assert_no_resume(agents, since)
            for agent in agents:
                await agent.event("reconnected", since)
            await asyncio.gather(wait_for_media(agents, "after the resume", ["data"]), see_encoder(subscribers[:1]))
            assert_undisturbed(agents, since)

    asyncio.run(scenario())


@pytest.mark.alone("bounds the media gap on default settings")
def test_call_survives_a_freeze_on_default_settings(room):
    async def scenario(cluster, room):
        async with call(cluster, room, "python", "chromium") as agents:
            await await_standby(cluster, 2)
            assert set(cluster.homes(room).values()) == {1}
            since = now_ms()
            for agent in agents:
                agent.longest_gaps.clear()
            async with on_standby(cluster, 1, agents):
                await wait_for_media(agents, "before the resume", ["data"])
                assert_no_resume(agents, since)
                gaps = {(agent.identity, *stream): gap for agent in agents for stream, gap in agent.longest_gaps.items()}
                print(gaps)
                assert max(gaps.values()) < GAP_MS_MAX, gaps
                # The home stays frozen and the balancer resets nothing, so only their ping timeout makes the clients resume.
                await resumed(agents, since)

    with Cluster.running(metrics=True, default_settings=True) as cluster:
        asyncio.run(scenario(cluster, cluster.room_on(1, room)))


def test_forwarded_client_and_libdatachannel_stream_continue(cluster, room, tmp_path):
    room = cluster.room_on(1, room)

    async def scenario():
        async with encoder(cluster, room, write_clip(tmp_path)) as process:
            async with together(Client(cluster.url(3), room, "anna")) as (anna,):
                await plays(anna, "obs")
                standby = await await_standby(cluster, 2)
                with cluster.node(1).frozen():
                    await until(lambda: standby.log.read_text().count(RESTORED) == 2, 20, "the standby restores both sessions")
                    await plays(anna, "obs")
                await until(cluster.node(1).healthy, 20, "the node returns")
                await plays(anna, "obs")
                assert cluster.homes(room)["obs"] == standby.number
                assert not anna.named("track_unpublished")
        assert process.returncode == 0

    asyncio.run(scenario())


@pytest.mark.long
@pytest.mark.parametrize(
    ("names", "connections"),
    [(("python", "chromium"), 2), (("python", "firefox"), 2), (("old-python", "old-chromium"), 4)],
    ids=["chromium", "firefox", "oldest"],
)
@pytest.mark.alone("uses a browser")
def test_call_survives_two_silent_failures(cluster, room, names, connections):
    room = cluster.room_on(1, room)

    async def scenario():
        async with call(cluster, room, *names) as agents:
            start = now_ms()
            for is_second in (False, True):
                await await_standby(cluster, connections)
                since = now_ms()
                (home,) = set(cluster.homes(room).values())
                async with on_standby(cluster, home, agents):
                    assert_undisturbed(agents, start)
                await resumed(agents, since, may_reattach=is_second)
                await until(cluster.node(home).healthy, 20, "the node returns")

    asyncio.run(scenario())


class DelayingBalancer(Balancer):
    """Delays the signalling towards the client by half a second."""

    async def copy(self, reader, writer):
        delay = 0 if writer.get_extra_info("peername")[1] in self.open else 0.5
        with contextlib.suppress(OSError):
            while data := await reader.read(65536):
                asyncio.get_running_loop().call_later(delay, writer.write, data)
        await asyncio.sleep(delay)
        writer.close()


@pytest.mark.long
@pytest.mark.parametrize("name", ["chromium", "firefox"])
@pytest.mark.alone("uses a browser")
def test_client_keeps_a_standby_if_the_answer_to_its_ice_restart_is_late(cluster, room, name):
    room = cluster.room_on(1, room)

    async def scenario():
        async with call(cluster, room, "python", name, balancer_class=DelayingBalancer) as agents:
            await await_standby(cluster, 2)
            for _ in range(2):
                for agent in agents:
                    await agent.event("reconnected", await agent.send("simulate", scenario="signal-reconnect"))
                await await_standby(cluster, 2)
            since = now_ms()
            async with on_standby(cluster, 1, agents):
                assert_undisturbed(agents, since)

    asyncio.run(scenario())


@pytest.mark.long
@pytest.mark.alone("uses a browser")
def test_media_continues_after_a_restart_of_the_standby(cluster, room):
    room = cluster.room_on(1, room)

    async def scenario():
        async with call(cluster, room, "python", "node", "chromium") as agents:
            standby = await await_standby(cluster, 3)
            since = now_ms()
            standby.kill()
            await restart(cluster, standby.number)
            await await_standby(cluster, 3)
            async with on_standby(cluster, 1, agents):
                assert_no_resume(agents, since)
            await resumed(agents, since)

    asyncio.run(scenario())


@pytest.mark.long
@pytest.mark.parametrize("browser", ["chromium", "firefox"])
@pytest.mark.alone("uses a browser")
def test_only_firefox_resumes_when_the_home_of_forwarded_clients_is_frozen(cluster, room, browser):
    room = cluster.room_on(1, room)

    async def scenario():
        async with call(cluster, room, "python", browser, through=2) as agents:
            await await_standby(cluster, 2)
            since = now_ms()
            async with on_standby(cluster, 1, agents):
                await resumed(agents, since, may_reattach=True)
                assert all(bool(agent.named("reconnected")) == (agent.identity == "firefox") for agent in agents)

    asyncio.run(scenario())


@pytest.mark.long
@pytest.mark.alone("uses a browser")
def test_mute_before_the_resume_holds_after_it(cluster, room):
    room = cluster.room_on(1, room)

    async def scenario():
        async with call(cluster, room, "python", "chromium") as agents:
            await await_standby(cluster, 2)
            since = now_ms()
            async with on_standby(cluster, 1, agents):
                for agent in agents:
                    await mute(cluster, room, agent.identity)
            for agent in agents:
                await agent.event("reconnected", since)
            await wait_for_media(agents, "after the resume", ["video", "data"])
            assert not [agent.identity for agent in agents if not (await microphone(cluster, room, agent.identity)).muted]

    asyncio.run(scenario())


@pytest.mark.long
@pytest.mark.parametrize("name", ["node", "chromium"])
@pytest.mark.alone("uses a browser")
def test_removal_before_the_resume_stops_media_and_disconnects(cluster, room, name):
    room = cluster.room_on(1, room)

    async def scenario():
        async with call(cluster, room, "python", name) as agents, server_api(cluster.url(2)) as server:
            python, other = agents
            await await_standby(cluster, 2)
            since = now_ms()
            async with on_standby(cluster, 1, agents):
                assert_no_resume(agents, since)
                await server.room.remove_participant(api.RoomParticipantIdentity(room=room, identity=name))
                for kind in MEDIA:
                    await asyncio.gather(stops(python, kind, name), stops(other, kind, "python"))
            await python.event("participant_disconnected", since)
            await until(lambda: other.named("disconnected"), 30, "the client learns of its removal")
            assert list(await participants(cluster.url(2), room)) == ["python"]

    asyncio.run(scenario())


async def assert_only_a_resume_restores_media(cluster, agents):
    since = now_ms()
    assert not any(map(paths, cluster.nodes))
    with cluster.node(1).frozen():
        await asyncio.sleep(5)
        assert max(at for agent in agents for at in agent.last.values()) < since + 2000
    await resumed(agents, since)


@pytest.mark.long
@pytest.mark.alone("uses a browser")
def test_without_the_setting_media_waits_for_the_resume(room):
    async def scenario(cluster):
        async with call(cluster, cluster.room_on(1, room), "python", "chromium") as agents:
            await asyncio.sleep(3)
            await assert_only_a_resume_restores_media(cluster, agents)
        assert not [node.number for node in cluster.nodes if RESTORED in node.log.read_text()]

    with running(standby_candidate=False) as cluster:
        asyncio.run(scenario(cluster))


def watch_encoder(url, room):
    async def watch():
        async with together(Client(url, room, "anna")) as (anna,):
            await plays(anna, "obs")

    asyncio.run(watch())


@pytest.mark.long
@pytest.mark.alone("uses a browser")
def test_unreachable_standby_harms_neither_call_nor_resume(room, tmp_path):
    networks = Networks(tmp_path)

    async def scenario(cluster, room):
        standby = max(cluster.nodes[1:], key=lambda node: placement_weight(room, node.number))
        chain = f"type filter hook input priority 0; udp dport {standby.udp_port} counter drop;"
        networks.run("host", "nft", f"table inet wall {{ chain inbound {{ {chain} }}; }}")
        async with encoder(cluster, room, write_clip(tmp_path)):
            await asyncio.sleep(2)
            with cluster.node(1).frozen():
                await asyncio.sleep(4)
            await until(cluster.node(1).healthy, 20, "the node returns")
            # The SDK's threads stay in the network namespace of their first use, so this client needs its own process.
            with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:
                await asyncio.wrap_future(process.submit(watch_encoder, cluster.url(1), room))
        async with call(cluster, room, "python", "chromium", "firefox") as agents:
            since = now_ms()
            # libwebrtc checks a silent candidate for up to 30 s.
            while now_ms() < since + 35_000:
                await wait_for_media(agents, "with an unreachable standby")
            assert not {(agent.identity, *stream): gap for agent in agents for stream, gap in agent.longest_gaps.items() if gap > 5000}
            assert "packets 0 " not in networks.run("host", "nft", "list ruleset")
            assert_no_resume(agents, since)
            for agent in agents:
                await agent.send("simulate", scenario="signal-reconnect")
            await resumed(agents, since)
            assert not paths(standby)

    def inside():
        with running() as cluster:
            asyncio.run(scenario(cluster, cluster.room_on(1, room)))

    try:
        networks.add("host")
        # Browsers gather no candidate without a default route.
        networks.ip("host", "link add eth0 up type veth peer name eth1", "link set eth1 up")
        networks.ip("host", "address add 198.18.0.1/24 dev eth0", "route add default dev eth0")
        networks.call("host", inside)
    finally:
        networks.stop()


@pytest.mark.long
@pytest.mark.alone("uses a browser")
def test_media_continues_for_minutes_without_standby_and_quorum(cluster, room, tmp_path):
    room = cluster.room_on(1, room)
    # The send credit of audio lasts 164 s.
    seconds = 180
    clip = write_clip(tmp_path, "--kbps=2500")
    packets_per_second = sum(len(base64.b64decode(frame)) for frame in json.loads(clip.read_text())["video"]) / 1200
    assert packets_per_second * seconds > 3 * SEND_CREDIT

    async def scenario():
        async with call(cluster, room, "python", "chromium") as agents, encoder(cluster, room, clip):
            await see_encoder(agents)
            await await_standby(cluster, 3)
            since = now_ms()
            for number in (2, 3):
                cluster.node(number).kill()
            while now_ms() < since + seconds * 1000:
                await asyncio.gather(wait_for_media(agents, "without a quorum", MEDIA), see_encoder(agents))
            assert "negotiating new SSRCs" in cluster.node(1).log.read_text()
            for agent in agents:
                gaps = {stream: gap for stream, gap in agent.longest_gaps.items() if stream != ("audio", "obs")}
                assert max(gaps.values()) < 5000, (agent.identity, gaps)
            assert_undisturbed(agents, since)

    asyncio.run(scenario())


@pytest.mark.long
def test_tracks_that_are_muted_during_four_failures_play_again(cluster, room):
    async def set_muted(muted):
        async with server_api(cluster.url(2)) as server:
            for track in (await participants(cluster.url(2), room))["node"].tracks:
                request = api.MuteRoomTrackRequest(room=room, identity="node", track_sid=track.sid, muted=muted)
                await server.room.mute_published_track(request)

    async def scenario():
        async with call(cluster, room, "python", "node") as agents:
            await set_muted(True)
            for _ in range(4):
                await asyncio.sleep(5)
                home, since = cluster.node(cluster.homes(room)["python"]), now_ms()
                with home.frozen():
                    await asyncio.sleep(4)
                await agents[0].finish_any_resume(since)
                await until(home.healthy, 20, "the node returns")
            await wait_for_media(agents, "after the last resume", ["data"])
            await set_muted(False)
            await wait_for_media(agents, "after the unmute")

    asyncio.run(scenario())
