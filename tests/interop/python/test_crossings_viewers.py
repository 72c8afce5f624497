"""Permissions, removals, revocations and room limits also hold for viewers and for the key frame cache."""

import asyncio
import itertools
import time

import pytest
from cluster import Cluster
from differential.clients import Signal, join_query, signal, upgrade_status
from differential.run import play_on
from jwt import encode
from livekit import rtc
from livekit.protocol import models
from media import KEY, SECRET, Client, together, token, until
from test_access import all_nodes_refuse, identities
from test_audience import TIMEOUT, await_count, await_video, call, logged, others, received
from test_audience import until_equal, viewer
from test_whip import PLAYER, stream
from whip import ffmpeg, send

# These tests choose each viewer's home. Their bare WebSockets never move, so a drain must not wait for them.
# The chat rate that the setting below leaves.
PACKETS_PER_SECOND_MIN = 4
OPTIONS = {"colocate": False, "settings": {"room": {"audience_after": 1, "audience_deliveries_per_second": 1}, "drain": {"timeout": "1s"}}}
JOIN = "/rtc/v1" + join_query()


@pytest.fixture(scope="module")
def cluster():
    with Cluster.running(nodes=2, **OPTIONS) as running:
        yield running


@pytest.fixture
def own_cluster():
    with Cluster.running(**OPTIONS) as running:
        yield running


def at(run, node):
    """Sends the run's further connections and API calls to one node."""
    run.client_urls = run.api_urls = itertools.repeat(run.server.urls[node - 1])
    return run


async def audience(run, cluster, *names):
    """Joins a host on node 1, and viewers on node 2. Returns the viewers, each with its refreshed token."""
    await signal(at(run, 1), "host")
    await at(run, 2).poll("ListParticipants", lambda listed: listed.participants)
    viewers = [await signal(run, name, canPublish=False) for name in names]
    for one in viewers:
        one.refreshed = await one.next("refresh_token")
    await await_count(cluster, run.room, 1 + len(names))
    assert await logged(cluster, run.room) == {"host"}
    at(run, 1)
    return viewers


async def resumes(run, sid, jwt):
    """Returns whether the node accepts a resume."""
    client = await Signal(run).open("/rtc/v1" + join_query(reconnect=True, participant_sid=sid), jwt)
    kinds = await until(lambda: {kind for kind, _ in client.received} & {"reconnect", "leave"}, TIMEOUT, "an answer")
    return "reconnect" in kinds


async def await_loss(cluster, number):
    def is_lost():
        return any((node["node"], node["state"]) == (number, "lost") for node in cluster.status(1)["nodes"])

    await asyncio.to_thread(cluster.wait, is_lost, TIMEOUT, f"node {number} is lost")


@pytest.mark.parametrize("joins_later", [False, pytest.param(True, marks=pytest.mark.long)], ids=["waiting", "joining"])
def test_subscriber_sees_no_video_from_before_the_publisher_allows_it(cluster, room, joins_later):
    async def scenario():
        host, producer = (Client(cluster.url(1), room, name) for name in ("host", "producer"))
        guests = [Client(cluster.url(1), room, "logged"), viewer(cluster, 2, room, "viewer")]
        waiting, joining = ([], guests) if joins_later else (guests, [])
        # With a single peer connection, the SDK often starts from a new key frame anyway.
        async with together(host, producer), together(*waiting, single=False):
            allow = host.room.local_participant.set_track_subscription_permissions
            only = rtc.ParticipantTrackPermission(participant_identity="producer", allow_all=True)
            allow(allow_all_participants=False, participant_permissions=[only])
            await host.publish_counter(160, 90, fps=10)
            await until(lambda: producer.sees_motion("host", 10), TIMEOUT, "the producer sees the host")
            private = max(producer.counters["host"])

            allow(allow_all_participants=True)

            async with together(*joining, single=False):
                for guest in guests:
                    await until(lambda: guest.sees_motion("host"), TIMEOUT, f"{guest.identity} sees the host")
                    assert min(guest.counters["host"]) > private, guest.identity

    asyncio.run(scenario())


@pytest.mark.long
def test_subscriber_sees_no_video_of_an_encoder_from_before_its_grant(cluster, room):
    async def scenario():
        producer = Client(cluster.url(2), room, "producer")
        guests = Client(cluster.url(1), room, "logged", can_subscribe=False), viewer(cluster, 2, room, "viewer", can_subscribe=False)
        async with together(producer), together(*guests), ffmpeg(f"{cluster.url(1)}/whip/v1", token(room, "obs"), "--gop=200"):
            await until(lambda: producer.sees_motion("obs", 50), TIMEOUT, "the producer sees the stream")
            private = max(producer.counters["obs"])
            for guest in guests:
                grant = {"identity": guest.identity, "permission": {"can_subscribe": True}}
                assert (await call(cluster, 1, room, "UpdateParticipant", **grant))[0] == 200
            for guest in guests:
                await until(lambda: guest.sees_motion("obs"), TIMEOUT, f"{guest.identity} sees the stream")
                assert min(guest.counters["obs"]) > private, guest.identity

    asyncio.run(scenario())


def test_subscriber_sees_no_video_of_an_encoder_from_before_its_token(cluster, room):
    async def scenario():
        producer = Client(cluster.url(2), room, "producer")
        async with together(producer), ffmpeg(f"{cluster.url(1)}/whip/v1", token(room, "obs"), "--gop=150"):
            await until(lambda: producer.sees_motion("obs", 15), TIMEOUT, "the producer sees the stream")
            private = max(producer.counters["obs"])
            # A token's times are whole seconds.
            await asyncio.sleep(1)
            now, grants = int(time.time()), {"roomJoin": True, "room": room}
            with_iat = encode({"iss": KEY, "sub": "iat", "iat": now, "exp": now + 600, "video": grants}, SECRET)
            guests = Client(cluster.url(1), room, "nbf"), Client(cluster.url(2), room, "iat", jwt=with_iat), viewer(cluster, 2, room, "viewer")
            async with together(*guests):
                for guest in guests:
                    await until(lambda: guest.sees_motion("obs"), TIMEOUT, f"{guest.identity} sees the stream")
                    assert min(guest.counters["obs"]) > private, guest.identity

    asyncio.run(scenario())


@pytest.mark.long
def test_node_without_a_majority_keeps_its_viewers_and_admits_no_new_ones(own_cluster, room):
    cluster = own_cluster

    async def scenario(run):
        async def joins():
            return await upgrade_status(at(run, 1), JOIN, run.token("ben", canPublish=False))

        async def plays():
            return (await send("POST", f"{cluster.url(1)}/whep/v1", run.token("player"), PLAYER)).status

        async with stream(cluster, room, "obs"), together(viewer(cluster, 1, room, "anna")) as (anna,):
            await await_video([anna], "obs")
            with cluster.node(2).frozen(), cluster.node(3).frozen():
                # The lease ends within `cluster.failure_detection`.
                await asyncio.sleep(3)
                assert await asyncio.gather(joins(), plays()) == [503, 503]
                await await_video([anna], "obs")
            await until_equal(joins, 101, "the status of a join")
            assert not anna.named("disconnected")

    play_on(cluster, room, scenario)


@pytest.mark.long
def test_revocation_holds_while_an_audience_node_is_silent(room):
    async def scenario(run):
        await audience(run, cluster, "anna")
        tokens = {name: run.token(name, canPublish=False) for name in ("anna", "absent")}
        # The two regions have no majority that could declare node 2 lost.
        cluster.node(2).kill()
        for name, jwt in tokens.items():
            await run.api("RemoveParticipant", identity=name, revoke_token_ts=int(time.time()) + 1)
            assert await upgrade_status(run, JOIN, jwt) == 401, name

    with Cluster.running(regions=["fra", "nyc"], **OPTIONS) as cluster:
        play_on(cluster, room, scenario)


@pytest.mark.long
def test_data_track_does_not_lift_the_chat_limit_of_a_viewer(cluster, room):
    async def scenario():
        host, anna, ben = Client(cluster.url(1), room, "host"), viewer(cluster, 1, room, "anna"), viewer(cluster, 2, room, "ben")
        async with together(host), together(anna, ben):
            await await_count(cluster, room, 3)
            track = await anna.room.local_participant.publish_data_track(name="track")
            started = time.monotonic()
            for _ in range(24):
                await anna.room.local_participant.publish_data(b"x", topic="flood")
            await anna.room.local_participant.publish_data(b"x", topic="end", destination_identities=["ben"])
            await until(lambda: received(ben, "end") and len(received(host, "flood")) == 24, TIMEOUT, "the last message")
            assert 24 == len(received(ben, "flood")) <= PACKETS_PER_SECOND_MIN * (time.monotonic() - started + 2)
            async with together(viewer(cluster, 2, room, "carl")) as (carl,):
                assert others(carl) == {"host"}
            assert track.is_published()

    asyncio.run(scenario())


@pytest.mark.long
@pytest.mark.parametrize("dies_first", [False, True], ids=["removed_first", "dies_first"])
def test_removed_viewer_does_not_resume_after_its_node_dies(own_cluster, room, dies_first):
    async def scenario(run):
        anna, ben = await audience(run, own_cluster, "anna", "ben")
        if not dies_first:
            await run.api("RemoveParticipant", identity="anna")
            assert (await anna.next("leave")).reason == models.PARTICIPANT_REMOVED
        own_cluster.node(2).kill()
        await await_loss(own_cluster, 2)
        if dies_first:
            await run.api("RemoveParticipant", identity="anna")

        assert await resumes(at(run, 3), ben.sid, ben.refreshed)
        for node in (1, 3):
            assert not await resumes(at(run, node), anna.sid, anna.refreshed)
        assert await identities(run) == ["ben", "host"]
        # A removal without a revocation allows a new join.
        await signal(run, "anna", canPublish=False)

    play_on(own_cluster, room, scenario)


@pytest.mark.long
def test_full_room_keeps_the_seats_of_a_dead_nodes_viewers(own_cluster, room):
    async def scenario(run):
        await run.api("CreateRoom", name=room, max_participants=3)
        viewers = await audience(run, own_cluster, "anna", "ben")
        own_cluster.node(2).kill()
        await await_loss(own_cluster, 2)
        # Each node updates its count once a second.
        await asyncio.sleep(2)

        for node, can_publish in itertools.product((1, 3), (False, True)):
            assert await upgrade_status(at(run, node), JOIN, run.token("late", canPublish=can_publish)) == 503
        for one in viewers:
            assert await resumes(run, one.sid, one.refreshed)
        assert await identities(run) == ["anna", "ben", "host"]

    play_on(own_cluster, room, scenario)


@pytest.mark.long
def test_viewer_of_a_full_room_joins_again_on_another_node(cluster, room):
    async def scenario(run):
        await run.api("CreateRoom", name=room, max_participants=2)
        (earlier,) = await audience(run, cluster, "anna")
        assert await upgrade_status(run, JOIN, run.token("ben", canPublish=False)) == 503

        await signal(run, "anna", canPublish=False)

        assert (await earlier.next("leave")).reason == models.DUPLICATE_IDENTITY
        assert await identities(run) == ["anna", "host"]

    play_on(cluster, room, scenario)


def test_admin_command_removes_a_viewer_of_another_node(cluster, room):
    async def scenario(run):
        anna, ben = await audience(run, cluster, "anna", "ben")
        for one, flags in ((anna, []), (ben, ["--revoke-tokens"])):
            await asyncio.to_thread(cluster.admin, "remove-participant", room, one.identity, *flags, node=1)
            assert (await one.next("leave")).reason == models.PARTICIPANT_REMOVED
        assert await identities(run) == ["host"]
        await all_nodes_refuse(run, ben.refreshed)
        await signal(run, "anna", canPublish=False)

    play_on(cluster, room, scenario)
