"""Configures LiveKit's codec, subscription, load and size limits, and checks their effect on SDKs."""

import asyncio
import json
import os
import sys
import time
from signal import SIGCONT, SIGSTOP

import aiohttp
import pytest
from backend import server_api
from balancer import Balancer
from cluster import Cluster
from livekit import api, rtc
from livekit.protocol import rtc as signal
from media import Client, together, token, until
from test_audience import until_equal
from test_js import run
from test_keys import response

SETTINGS = {
    "room": {
        "enabled_codecs": [{"mime": mime} for mime in ("audio/opus", "video/theora", "video/H264")],
        "max_metadata_size": 10,
        "max_room_name_length": 60,
        "max_participant_identity_length": 12,
    },
    "limit": {
        "num_tracks": -1,
        "bytes_per_sec": "1_000_000_000",
        "subscription_limit_audio": 1,
        "subscription_limit_video": 1,
        "max_attributes_size": 0,
        "max_lk_attributes_size": 10,
        "max_data_tracks_per_participant": 2,
        "max_data_track_custom_encoding_length": 3,
        "max_agent_dispatches_per_room": 2,
    },
}


@pytest.fixture(scope="module")
def cluster():
    with Cluster.running(settings=SETTINGS) as cluster:
        yield cluster


async def outcome(call):
    try:
        await call
    except api.TwirpError as error:
        return error.code
    return "ok"


def received(client):
    """Returns the publisher's identity for each track that the client receives."""
    others = client.room.remote_participants.values()
    return sorted(one.identity for one in others for track in one.track_publications.values() if track.track)


async def admits(cluster, room, expected):
    """Waits until node 1 answers a join with the expected status and text."""
    deadline = time.monotonic() + 30
    while (await cluster.get(1, f"/rtc/validate?access_token={token(room, 'late')}"))[::2] != expected:
        assert time.monotonic() < deadline, expected
        await asyncio.sleep(0.1)


async def places_elsewhere(cluster, room, expected):
    """Waits until node 1 passes a new participant to another node, or until it serves that participant itself."""
    deadline = time.monotonic() + 30
    while True:
        async with together(Client(cluster.url(1), room, "late"), auto_subscribe=False):
            listed = (await asyncio.to_thread(cluster.admin, "participants", room))["participants"]
        home = next(int(one["home"]) for one in listed if one["identity"] == "late")
        if (home != 1) == expected:
            return
        assert time.monotonic() < deadline, f"node {home} serves the new participant"
        await asyncio.sleep(0.3)


@pytest.mark.alone("uses a browser")
def test_chromium_obeys_enabled_codecs_and_the_video_subscription_limit(cluster):
    run("limits.test.mjs", 240, FLOTILLA_NODES=json.dumps([{"url": cluster.url(n)} for n in (1, 2, 3)]))


def test_size_and_count_limits_give_livekit_errors(cluster, room):
    async def scenario():
        anna = Client(cluster.url(1), room, "anna")
        async with server_api(cluster.url(2)) as server, together(anna), aiohttp.ClientSession() as http:

            def update(**change):
                return server.room.update_participant(api.UpdateParticipantRequest(room=room, identity="anna", **change))

            def create(name="other", **options):
                return server.room.create_room(api.CreateRoomRequest(name=name, **options))

            async def data_tracks():
                info = await server.room.get_participant(api.RoomParticipantIdentity(room=room, identity="anna"))
                return [track.name for track in info.data_tracks]

            for most, call in (
                (10, lambda size: update(metadata="m" * size)),
                (6, lambda size: update(attributes={"lk.a": "v" * size, "unlimited": "v" * 70_000})),
                (60, lambda size: create("r" * size)),
                (10, lambda size: create(agents=[{"agent_name": "a", "metadata": "m" * size}])),
                (2, lambda size: create(agents=[{"agent_name": "a"}] * size)),
            ):
                assert [await outcome(call(size)) for size in (most, most + 1)] == ["ok", "invalid_argument"]
            for size, status in ((12, 200), (13, 400)):
                assert (await cluster.get(1, f"/rtc/validate?access_token={token(room, 'i' * size)}"))[0] == status

            request = api.CreateAgentDispatchRequest(room="dispatches", agent_name="a")
            outcomes = await asyncio.gather(*(outcome(server.agent_dispatch.create_dispatch(request)) for _ in range(3)))
            assert sorted(outcomes) == ["ok", "ok", "resource_exhausted"]

            publish = anna.room.local_participant.publish_data_track
            tracks = [await publish(name=name) for name in "ab"]
            with pytest.raises(Exception, match="(?i)limit"):
                await publish(name="c")
            await tracks[0].unpublish()
            # The SDK returns before it sends this request, so its next one can arrive first.
            await until_equal(data_tracks, ["b"], "the list of data tracks")
            await publish(name="c")

            socket = await http.ws_connect(f"{cluster.url(1)}/rtc?access_token={token(room, 'ben')}")
            join = (await response(socket, "join")).join
            assert [codec.mime for codec in join.enabled_publish_codecs] == ["video/H264", "audio/opus"]
            for one in (join.room, await create()):
                assert [codec.mime for codec in one.enabled_codecs] == ["audio/opus", "video/H264"]
            for name, reason in (("abcd", signal.RequestResponse.INVALID_REQUEST), ("abc", signal.RequestResponse.OK)):
                track = {"pub_handle": 1, "name": "a", "frame_encoding": {"custom": name}}
                await socket.send_bytes(signal.SignalRequest(publish_data_track_request=track).SerializeToString())
                answer = await response(socket, "request_response", "publish_data_track_response")
                assert answer.request_response.reason == reason
            # A node applies requests in order, so a client at the limit need not wait for its unpublish.
            for request in (
                {"publish_data_track_request": {"pub_handle": 2, "name": "b"}},
                {"unpublish_data_track_request": {"pub_handle": 1}},
                {"publish_data_track_request": {"pub_handle": 3, "name": "c"}},
            ):
                await socket.send_bytes(signal.SignalRequest(**request).SerializeToString())
            for name in "bc":
                answer = await response(socket, "request_response", "publish_data_track_response")
                assert answer.publish_data_track_response.info.name == name, answer

    asyncio.run(scenario())


@pytest.mark.alone("keeps a core busy")
def test_limits_hold_after_a_takeover_by_a_node_at_its_track_limit(room):
    async def scenario(cluster):
        balancer = Balancer([cluster.node(3).port])
        await balancer.start()
        anna, zoe = (Client(cluster.url(1), room, name) for name in ("anna", "zoe"))
        mover = Client(balancer.url, room, "mover")
        async with together(anna, zoe, auto_subscribe=False), together(mover):
            first = await zoe.publish_tone(440)
            await until(lambda: mover.hears("zoe", 440), 30, "the first track arrives")
            await anna.publish_tone(660)
            await places_elsewhere(cluster, room, True)

            balancer.add(cluster.node(1).port)
            cluster.node(3).kill()
            await until(lambda: mover.named("reconnected"), 60, "the client resumes")
            mover.pitches.clear()
            await until(lambda: mover.hears("zoe", 440), 30, "the same track arrives")
            assert received(mover) == ["zoe"]
            await zoe.room.local_participant.unpublish_track(first.sid)
            await until(lambda: mover.hears("anna", 660), 30, "the pending subscription starts")

            await mover.publish_tone(880)
            published = anna.room.remote_participants["mover"].track_publications
            await until(lambda: published, 30, "a track is published at the new home")
            assert [track.mime_type for track in published.values()] == ["audio/opus"]
        await places_elsewhere(cluster, room, False)

    with Cluster.running(colocate=False, settings=SETTINGS | {"limit": SETTINGS["limit"] | {"num_tracks": 2}}) as cluster:
        asyncio.run(scenario(cluster))


def test_node_at_its_byte_limit_refuses_only_new_participants(room):
    async def scenario(cluster):
        async with together(Client(cluster.url(1), room, "anna")) as (anna,), aiohttp.ClientSession() as http:
            socket = await http.ws_connect(f"{cluster.url(1)}/rtc?access_token={token(room, 'ben')}")
            refreshed = (await response(socket, "refresh_token")).refresh_token
            await anna.publish_tone(440)
            await admits(cluster, room, (503, "node has exceeded its configured limit"))
            with pytest.raises(rtc.ConnectError, match="503"):
                await Client(cluster.url(1), room, "late").connect()
            await response(await http.ws_connect(f"{cluster.url(1)}/rtc?access_token={refreshed}"), "join")

    with Cluster.running(nodes=1, settings={"limit": {"bytes_per_sec": 500}}) as cluster:
        asyncio.run(scenario(cluster))


READER = """
import asyncio, sys, media
async def main():
    client = await media.Client(*sys.argv[1:], "reader").connect()
    client.room.on("data_received", lambda packet: print(packet.topic, flush=True))
    client.room.on("reconnecting", lambda: print("reconnecting", flush=True))
    await asyncio.Event().wait()
asyncio.run(main())
"""


def test_stopped_client_joins_again_instead_of_skipping_reliable_data(room):
    async def scenario(cluster):
        arguments = (sys.executable, "-c", READER, cluster.url(1), room)
        reader = await asyncio.create_subprocess_exec(*arguments, cwd=os.path.dirname(__file__), stdout=asyncio.subprocess.PIPE)
        topics = []

        async def read():
            async for line in reader.stdout:
                topics.append(line.decode().strip())

        async def deliver(topic):
            while topic not in topics:
                await send(b"x", topic=topic)
                await asyncio.sleep(0.1)

        reading = asyncio.create_task(read())
        try:
            async with together(*(Client(cluster.url(1), room, name) for name in ("anna", "ben"))) as (anna, ben):
                send = anna.room.local_participant.publish_data
                await asyncio.wait_for(deliver("first"), 60)
                reader.send_signal(SIGSTOP)
                for count in range(1, 31):
                    await send(bytes(10_000), topic="bulk")
                    await until(lambda: sum(one.topic == "bulk" for one in ben.data) == count, 30, "ben gets each message")
                reader.send_signal(SIGCONT)
                await asyncio.wait_for(deliver("last"), 60)
                assert topics.count("bulk") < 20
                assert "reconnecting" in topics[: topics.index("last")]
                assert anna.named("participant_disconnected")
        finally:
            reader.kill()
            await asyncio.gather(reading, reader.wait())

    settings = {"rtc": {"udp_port": 0, "node_ip": "127.0.0.1", "data_channel_max_buffered_amount": 55_000}}
    with Cluster.running(nodes=1, settings=settings) as cluster:
        asyncio.run(scenario(cluster))


@pytest.mark.alone("joins under a commit delay limit of 40 ms")
def test_node_refuses_new_calls_with_retry_after_while_its_commits_are_late():
    async def scenario(cluster):
        async with aiohttp.ClientSession() as http:

            async def join(room, identity="anna"):
                return await http.ws_connect(f"{cluster.url(1)}/rtc?protocol=16&access_token={token(room, identity)}")

            with cluster.node(2).frozen(), cluster.node(3).frozen():
                joins = []
                while not any(one.done() for one in joins):
                    joins.append(asyncio.create_task(join(f"call-{len(joins)}")))
                    await asyncio.sleep(0.03)
                first = next(one for one in joins if one.done())
            # A timeout would have ended the oldest join first.
            assert joins.index(first) > 0
            assert (first.exception().status, first.exception().headers["Retry-After"]) == (503, "5")
            await asyncio.gather(*joins, return_exceptions=True)
            await until(cluster.node(1).healthy, 20, "the node has its quorum again")
            await response(await join("later"), "join")

    with Cluster.running(colocate=False, settings={"limit": {"commit_delay": "40ms"}}) as cluster:
        asyncio.run(scenario(cluster))


def test_every_node_knows_a_room_and_its_participant_at_once_although_it_serves_neither():
    async def scenario(cluster):
        async with aiohttp.ClientSession() as http, server_api(cluster.url(1)) as server:
            for number in range(1, 5):
                room, url = cluster.room_on(number % 4 + 1, "fresh"), cluster.url(number)
                await server.room.create_room(api.CreateRoomRequest(name=room))
                socket = await http.ws_connect(f"{url}/rtc?protocol=16&access_token={token(room, 'bare')}")
                await response(socket, "join")
                async with together(Client(cluster.url(1), room, "anna")) as (anna,), server_api(url) as other:
                    packets = []
                    anna.room.on("data_received", packets.append)
                    await other.room.send_data(api.SendDataRequest(room=room, data=b"hello", destination_identities=["anna"]))
                    await until(lambda: packets, 10, "the message arrives")

    with Cluster.running(nodes=4, settings={"room": {"auto_create": False}}) as cluster:
        asyncio.run(scenario(cluster))
