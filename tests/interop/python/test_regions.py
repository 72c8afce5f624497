"""Rooms whose data is in only some of four regions. Each room begins in `sin`, whose backup region is `fra`.

`nyc` and `syd` have only its index record. The tests share one cluster, and the last of those kills regions.
"""

import asyncio
import contextlib
import time

import aiohttp
import pytest
from backend import Receiver, server_api, signed
from cluster import Cluster, free_port
from livekit import api, rtc
from livekit.protocol import agent
from media import KEY, Client, together, token, until, without_sdk_logs
from test_agents import BareWorker, listed_job
from test_audience import others, sid, until_equal, viewer
from test_guarantees import Switch
from test_ingress import State, await_status, create_ingress
from whip import RESTART, create, participants, send

PORT = free_port()
FRA, NYC, SIN, SYD = 1, 2, 3, 4
TIMEOUT = 20


@pytest.fixture(scope="module")
def cluster():
    settings = {
        "cluster": {"backup_regions": ["fra", "nyc"]},
        "room": {"audience_after": 2},
        "webhook": {"api_key": KEY, "allow_own_addresses": True, "urls": [f"http://127.0.0.1:{PORT}"]},
    }
    with Cluster.running(regions=["fra", "nyc", "sin", "syd"], settings=settings) as running:
        running.wait(lambda: backups(running, SIN)["sin"] == ("fra", "complete"), TIMEOUT, "fra backs sin up")
        yield running
        for node in running.nodes:
            node.kill()


def run(scenario):
    """Runs `scenario` with the webhook receiver as its argument."""

    async def receiving():
        async with Receiver().at(PORT) as receiver:
            await scenario(receiver)

    asyncio.run(receiving())


def backups(cluster, node):
    return {one["name"]: (one["backup"], one["backup_state"]) for one in cluster.admin("regions", node=node)["regions"]}


def holders(cluster, room):
    (listed,) = (one for one in cluster.admin("rooms", node=SIN)["rooms"] if one["name"] == room)
    return listed["holders"]


def regions_storing(cluster, text):
    """Returns the regions that have `text` in a file of their data directory."""

    def has_text(path):
        # The store replaces files while it runs.
        with contextlib.suppress(FileNotFoundError, IsADirectoryError):
            return text.encode() in path.read_bytes()

    return [node.region for node in cluster.nodes if any(map(has_text, (node.folder / "data").rglob("*")))]


async def call(cluster, node, method, room, **body):
    """Calls a method of RoomService with JSON. Returns the HTTP status and the body of the response."""
    jwt = signed(video={"roomCreate": True, "roomList": True, "roomAdmin": True, "room": room})
    return await cluster.post(node, f"/twirp/livekit.RoomService/{method}", {"room": room, **body}, jwt)


async def counts(server, *names):
    listed = await server.room.list_rooms(api.ListRoomsRequest(names=names))
    return {one.name: one.num_participants for one in listed.rooms}


async def join_status(http, url, jwt):
    """Opens a signal connection, which lasts as long as `http`. Returns the HTTP status, and that connection."""
    try:
        return 101, await http.ws_connect(f"{url}/rtc?protocol=16&access_token={jwt}")
    except aiohttp.WSServerHandshakeError as refusal:
        return refusal.status, None


@contextlib.asynccontextmanager
async def failing_over(cluster, room, identity, first, then):
    """Yields a client whose URL leads to the node `first`, and for a resume to `then`."""
    balancer = Switch([cluster.node(first).port])
    await balancer.start()
    async with together(Client(balancer.url, room, identity)) as (client,):
        balancer.add(cluster.node(then).port)
        yield client


def test_server_api_works_from_a_region_that_never_stores_the_room(cluster, room):
    async def scenario(receiver):
        jwt = token(room, "private-anna")
        async with together(Client(cluster.url(SIN), room, "private-anna", jwt=jwt)) as (anna,), server_api(cluster.url(SYD)) as syd:
            assert list(await participants(cluster.url(SYD), room)) == [anna.identity]
            assert (await counts(syd))[room] == 1 and await counts(syd, room, "absent") == {room: 1}
            assert (await syd.room.create_room(api.CreateRoomRequest(name=room))).sid == await anna.room.sid
            for node in FRA, SYD:
                assert (await call(cluster, node, "UpdateRoomMetadata", room, metadata=f"private-{node}"))[0] == 200
                assert (await call(cluster, NYC, "ListRooms", room, names=[room]))[1]["rooms"][0]["metadata"] == f"private-{node}"
            await syd.room.send_data(api.SendDataRequest(room=room, data=b"hello"))
            await until(lambda: anna.data and anna.room.metadata == f"private-{SYD}", TIMEOUT, "both changes arrive")
            assert holders(cluster, room) == ["sin"]
            await call(cluster, SYD, "RemoveParticipant", room, identity=anna.identity, revoke_token_ts=int(time.time()) + 2)
            await until(lambda: anna.named("disconnected") == [(rtc.DisconnectReason.PARTICIPANT_REMOVED,)], TIMEOUT, "anna leaves")
            for node in FRA, NYC, SIN, SYD:
                assert (await cluster.get(node, f"/rtc/validate?access_token={jwt}"))[0] == 401
            await syd.room.delete_room(api.DeleteRoomRequest(room=room))
            assert await counts(syd, room) == {}
            await receiver.has("room_finished", room)
            assert receiver.names(room) == ["room_started", "participant_joined", "participant_left", "room_finished"]
            assert regions_storing(cluster, room) == regions_storing(cluster, "private-") == ["fra", "sin"]

    run(scenario)


def test_stage_and_audience_span_regions_that_import_the_room(cluster, room):
    async def scenario(receiver):
        await call(cluster, SIN, "CreateRoom", room, name=room, metadata="agenda", max_participants=3)
        stage = [Client(cluster.url(SIN), room, name) for name in ("host", "guest")]
        async with together(*stage) as (host, _), together(viewer(cluster, SYD, room, "anna")) as (anna,):
            assert (anna.room.metadata, others(anna)) == ("agenda", {"host", "guest"})
            await host.publish_tone(440)
            await until(lambda: anna.hears("host", 440), TIMEOUT, "the viewer hears the host")
            assert holders(cluster, room) == ["sin", "syd"] and set(cluster.homes(room, SYD)) == {"host", "guest"}
            assert set(await participants(cluster.url(NYC), room)) == {"host", "guest", "anna"}
            async with server_api(cluster.url(NYC)) as nyc, aiohttp.ClientSession() as http:
                await until_equal(lambda: counts(nyc, room), {room: 3}, "the count")
                assert (await join_status(http, cluster.url(NYC), token(room, "late", can_publish=False)))[0] == 503
                await nyc.room.remove_participant(api.RoomParticipantIdentity(room=room, identity="anna"))
            await until(lambda: anna.named("disconnected"), TIMEOUT, "the viewer is removed")
            await receiver.has("participant_left", room)
            assert receiver.names(room).count("room_started") == 1

    run(scenario)


def test_regions_that_create_a_room_together_keep_its_limit(cluster, room):
    async def scenario(_):
        async with aiohttp.ClientSession() as http:
            tokens = [signed(sub=f"p{at}", video={"roomJoin": True, "room": room}, roomConfig={"maxParticipants": 2}) for at in range(8)]
            joins = await asyncio.gather(*(join_status(http, cluster.url(at % 4 + 1), jwt) for at, jwt in enumerate(tokens)))
            assert sorted(status for status, _ in joins) == [101] * 2 + [503] * 6

    run(scenario)


def test_job_reaches_a_worker_in_another_region_and_follows_it_to_a_third(cluster, room):
    async def scenario(_):
        async with together(Client(cluster.url(SIN), room, "anna")) as (anna,), aiohttp.ClientSession() as http, server_api(cluster.url(NYC)) as nyc:
            worker = await BareWorker().register(http, cluster.url(SYD), agent_name="assistant")
            dispatch = await nyc.agent_dispatch.create_dispatch(api.CreateAgentDispatchRequest(room=room, agent_name="assistant"))
            job = await worker.answer(available=True, participant_identity="agent")
            async with together(Client(cluster.url(SYD), room, "agent", jwt=(await worker.expect("assignment")).token)):
                await until(lambda: others(anna) == {"agent"}, TIMEOUT, "the agent joins")
                await worker.line.close()
                assert "nyc" not in regions_storing(cluster, room)
                worker = await BareWorker().register(http, cluster.url(NYC), agent_name="assistant")
                await worker.send(migrate_job={"job_ids": [job.id]})
                await until(lambda: "nyc" in holders(cluster, room), TIMEOUT, "the worker's new region gets the room")
                assert (await listed_job(nyc, room, agent.JS_RUNNING)).id == job.id
                await nyc.agent_dispatch.delete_dispatch(dispatch.id, room)
                assert (await worker.expect("termination")).job_id == job.id

    run(scenario)


def test_participant_is_forwarded_and_moved_into_a_room_of_another_region(cluster, room):
    async def scenario(_):
        clients = Client(cluster.url(SIN), room, "anna"), Client(cluster.url(SYD), f"{room}-other", "ben")
        async with together(*clients) as (anna, ben), server_api(cluster.url(NYC)) as nyc:
            await anna.publish_tone(440)
            transfer = {"room": room, "identity": "anna", "destination_room": ben.room_name}
            await nyc.room.forward_participant(api.ForwardParticipantRequest(**transfer))
            await until(lambda: ben.hears("anna", 440), TIMEOUT, "the forwarded audio arrives")
            await nyc.room.move_participant(api.MoveParticipantRequest(**transfer))
            await until_equal(lambda: counts(nyc, room, ben.room_name), {room: 0, ben.room_name: 2}, "the counts")

    run(scenario)


def test_stream_is_listed_and_ended_from_other_regions(cluster, room):
    async def scenario(_):
        async with server_api(cluster.url(NYC)) as nyc:
            info = await create_ingress(nyc, room)
            created = await create(f"{cluster.url(SIN)}/w/{info.stream_key}", None)
            await await_status(nyc, room, State.ENDPOINT_BUFFERING)
            resource = cluster.url(SYD) + created.headers["Location"]
            assert (await send("PATCH", resource, None, RESTART, If_Match="*")).status == 200
            assert (await send("DELETE", resource)).status == 200
            await await_status(nyc, room, State.ENDPOINT_INACTIVE)

    run(scenario)


def test_frozen_region_delays_no_change_of_a_room_that_it_lacks(cluster, room):
    async def scenario(_):
        await call(cluster, SIN, "CreateRoom", room, name=room)
        seconds = []
        for _ in range(3):
            with cluster.node(SYD).frozen():
                began = time.monotonic()
                for node in SIN, NYC:
                    assert (await call(cluster, node, "UpdateRoomMetadata", room, metadata=f"{began} {node}"))[0] == 200
                seconds.append(time.monotonic() - began)
            await asyncio.sleep(0.5)
        # A wait for the frozen region would last a second in each round.
        assert min(seconds) < 1, seconds

    run(scenario)


def test_clients_of_a_killed_region_resume_through_one_that_is_not_its_backup(cluster, room):
    async def scenario(_):
        empty, lost, lobby, stream = (f"{room}-{suffix}" for suffix in ("empty", "lost", "lobby", "stream"))
        session = (await create(f"{cluster.url(SIN)}/whip/v1", token(stream, "obs"))).headers["Location"]
        for name in empty, lost, lobby:
            await call(cluster, SIN, "CreateRoom", name, name=name, metadata="agenda")
        async with failing_over(cluster, room, "anna", SIN, SYD) as anna, failing_over(cluster, room, "ben", SIN, NYC) as ben:
            await anna.publish_tone(440)
            await until(lambda: ben.hears("anna", 440), TIMEOUT, "the call runs")
            sids = {client.identity: sid(client) for client in (anna, ben)}
            cluster.node(SIN).kill()
            await until(lambda: anna.named("reconnected") and ben.named("reconnected"), TIMEOUT, "both clients resume")
            ben.pitches.clear()
            await until(lambda: ben.hears("anna", 440), TIMEOUT, "the call continues")
            assert {name: one.sid for name, one in (await participants(cluster.url(SYD), room)).items()} == sids
            assert not anna.named("participant_disconnected") + ben.named("participant_disconnected")
        async with together(Client(cluster.url(SYD), empty, "carl")) as (carl,), server_api(cluster.url(SYD)) as syd:
            assert carl.room.metadata == "agenda" and {room, empty, lost} <= set(await counts(syd))
        async with together(Client(cluster.url(SYD), f"{room}-local", "eva")) as (eva,), server_api(cluster.url(SYD)) as syd:
            await syd.room.move_participant(api.MoveParticipantRequest(room=eva.room_name, identity="eva", destination_room=lobby))
            assert [one["metadata"] for one in cluster.admin("rooms", node=SYD)["rooms"] if one["name"] == lobby] == ["agenda"]
        assert (await send("DELETE", cluster.url(SYD) + session, token(stream, "obs"))).status == 200

        # With its holder and that holder's backup region, a room is out of reach.
        cluster.node(FRA).kill()
        for method in "ListParticipants", "ListRooms":
            assert (await call(cluster, SYD, method, lost, names=[lost]))[0] == 503
        async with together(Client(cluster.url(SYD), lost, "dora")) as (dora,):
            assert dora.room.metadata == ""
        await until(lambda: backups(cluster, NYC)["syd"] == ("nyc", "complete"), TIMEOUT, "syd has a new backup region")
        assert backups(cluster, NYC)["nyc"] == ("fra", "degraded")
        assert cluster.status(NYC)["health"] == "degraded" and cluster.node(NYC).healthy()

    run(scenario)


def test_validation_finds_a_room_of_another_region_only_while_it_exists(room):
    async def scenario(cluster):
        for method, status in ("CreateRoom", 200), ("DeleteRoom", 404):
            assert (await call(cluster, FRA, method, room, name=room))[0] == 200
            assert (await cluster.get(SIN, f"/rtc/validate?access_token={token(room, 'anna')}"))[0] == status

    settings = {"cluster": {"backup_regions": ["fra", "nyc"]}, "room": {"auto_create": False}}
    with Cluster.running(regions=["fra", "nyc", "sin"], settings=settings) as cluster:
        asyncio.run(scenario(cluster))
        for node in cluster.nodes:
            node.kill()


@pytest.mark.long
@pytest.mark.alone("saturates the CPU")
def test_fifteen_regions_carry_calls_and_the_clients_of_a_killed_one_keep_their_sids():
    async def scenario(cluster):
        async with contextlib.AsyncExitStack() as stack:
            backup = backups(cluster, 1)["r1"][0]
            strangers = [node.number for node in cluster.nodes[1:] if node.region != backup]
            calls = []
            for number in range(1, 16):
                pair = [failing_over(cluster, f"call-{number}-", name, number, then) for name, then in zip(("anna", "ben"), strangers)]
                anna, ben = [await stack.enter_async_context(one) for one in pair]
                # One process cannot analyse fifteen audio streams on two cores.
                await anna.publish_counter(width=160, height=90, fps=3)
                await until(lambda: ben.sees_motion("anna", 2), TIMEOUT, f"the call in region {number} runs")
                calls.append((anna, ben))
            anna, ben = calls[0]
            assert set(regions_storing(cluster, anna.room_name)) == {"r1", backup}
            sids = {client.identity: sid(client) for client in (anna, ben)}
            cluster.node(1).kill()
            await until(lambda: anna.named("reconnected") and ben.named("reconnected"), TIMEOUT, "both clients resume")
            for _, listener in calls:
                listener.counters.clear()
            await until(lambda: all(listener.sees_motion("anna") for _, listener in calls), TIMEOUT, "all calls continue")
            assert {name: one.sid for name, one in (await participants(cluster.url(15), anna.room_name)).items()} == sids
            assert not [client for pair in calls for client in pair if client.named("participant_disconnected")]
            async with server_api(cluster.url(15)) as server:
                assert await counts(server) == {speaker.room_name: 2 for speaker, _ in calls}

    with Cluster.running(regions=[f"r{number}" for number in range(1, 16)]) as cluster, without_sdk_logs():
        asyncio.run(scenario(cluster))
        for node in cluster.nodes:
            node.kill()
