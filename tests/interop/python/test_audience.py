"""Viewers of large rooms: the clients that only their own node knows.

All tests share one cluster. Nodes 1 to 3 are in one region, and node 4 is in another.
"""

import asyncio
import contextlib
import re
import time

import aiohttp
import pytest
from backend import Receiver, join_token, server_api, signed
from balancer import Balancer
from cluster import Cluster, free_port
from livekit import api, rtc
from livekit.protocol import models
from media import KEY, Client, together, token, until

PORT = free_port()
STAGE = {"host", "guest"}
DELIVERIES_PER_SECOND = 120
TIMEOUT = 15


@pytest.fixture(scope="module")
def cluster():
    settings = {
        "room": {"audience_after": len(STAGE), "audience_deliveries_per_second": DELIVERIES_PER_SECOND},
        "webhook": {"api_key": KEY, "allow_own_addresses": True},
    }
    # The tests freeze and kill nodes that must have viewers, and they check the relays from the host's node.
    with Cluster.running(regions=["fra", "fra", "fra", "nyc"], colocate=False, shards=2, metrics=True, settings=settings) as running:
        yield running


def viewer(cluster, node, room, identity, **grants):
    return Client(cluster.url(node), room, identity, can_publish=False, **grants)


def sid(client):
    return client.room.local_participant.sid


def others(client):
    return set(client.room.remote_participants)


def received(client, topic):
    """Returns the sender's identity and the payload of each data packet with this topic."""
    return [(one.participant and one.participant.identity, one.data) for one in client.data if one.topic == topic]


def read_texts(client, topic):
    """Returns a list that collects the sender and the content of each text stream with this topic."""
    texts = []

    def handle(reader, identity):
        sender = client.room.remote_participants.get(identity)

        async def read():
            texts.append((sender and sender.identity, await reader.read_all()))

        client.tasks.append(asyncio.create_task(read()))

    client.room.register_text_stream_handler(topic, handle)
    return texts


async def until_equal(read, expected, what):
    """Polls the coroutine function `read` until it returns `expected`."""
    deadline = time.monotonic() + TIMEOUT
    while (value := await read()) != expected:
        assert time.monotonic() < deadline, f"timed out: {what} is {value}, not {expected}"
        await asyncio.sleep(0.05)


async def logged(cluster, room, node=1):
    """Returns the identities in the Raft log of this node's region."""
    listed = await asyncio.to_thread(cluster.admin, "participants", room, node=node)
    return {one["identity"] for one in listed["participants"]}


async def metric(cluster, node, name, label):
    async with aiohttp.request("GET", f"http://127.0.0.1:{cluster.node(node).metrics_port}/metrics") as response:
        found = re.search(rf'^flotilla_{name}{{.*="{label}".*}} (\S+)$', await response.text(), re.MULTILINE)
    return float(found[1]) if found else 0


async def call(cluster, node, room, method, /, **body):
    """Calls the room service on a node. Returns the HTTP status and the body of the response."""
    jwt = signed(video={"roomAdmin": True, "roomList": True, "room": room})
    return await cluster.post(node, f"/twirp/livekit.RoomService/{method}", {"room": room, **body}, jwt)


async def await_count(cluster, room, expected):
    """Waits until ListRooms reports this number of participants on every node."""

    async def count(node):
        async with server_api(cluster.url(node.number)) as server:
            return (await server.room.list_rooms(api.ListRoomsRequest(names=[room]))).rooms[0].num_participants

    counts = len(cluster.nodes) * [expected]
    await until_equal(lambda: asyncio.gather(*map(count, cluster.nodes)), counts, "num_participants by node")


async def await_video(clients, identity):
    """Waits until each client decodes video frames from `identity` that arrive after this call."""
    for client in clients:
        client.counters.pop(identity, None)
    for client in clients:
        await until(lambda: client.sees_motion(identity, 3), TIMEOUT, f"{client.identity} sees {identity}")


async def await_media(clients, identity):
    """Waits until each client decodes new audio and video from `identity`."""
    for client in clients:
        client.pitches.pop(identity, None)
    await await_video(clients, identity)
    for client in clients:
        await until(lambda: client.hears(identity, 440), TIMEOUT, f"{client.identity} hears {identity}")


async def await_disconnect(client, reason):
    await until(lambda: client.named("disconnected"), TIMEOUT, f"{client.identity} is disconnected")
    assert client.named("disconnected") == [(reason,)]


async def publish_video(client):
    """Publishes video only. Most tests omit audio, because the SDK needs much more CPU for it."""
    return await client.publish_counter(160, 90, fps=10)


def presence(hooks, room, client_sid):
    """Returns the names of a participant's webhook events, except those about tracks."""
    events = [one.event for one in hooks.of(room) if one.participant.sid == client_sid]
    return [name for name in events if name.startswith("participant_")]


@contextlib.asynccontextmanager
async def stage_with(cluster, room, *viewers, webhooks=False):
    """Connects one stage participant in each region, and then the viewers. Yields all these clients."""
    config = {"roomConfig": {"webhooks": [{"url": f"http://127.0.0.1:{PORT}/"}]}} if webhooks else {}
    host = Client(cluster.url(1), room, "host", jwt=join_token(room, "host", **config))
    guest = Client(cluster.url(4), room, "guest", jwt=join_token(room, "guest", **config))
    async with together(host, guest):
        await until(lambda: others(host) and others(guest), TIMEOUT, "both regions have the whole stage")
        async with together(*viewers):
            assert await logged(cluster, room) == STAGE
            yield host, guest, *viewers


def one_viewer_per_region(cluster, room, **grants):
    return viewer(cluster, 2, room, "anna", **grants), viewer(cluster, 4, room, "ben", **grants)


def test_viewers_receive_the_stage_and_are_counted_but_not_announced(cluster, room):
    async def scenario():
        async with stage_with(cluster, room, *one_viewer_per_region(cluster, room)) as (host, guest, anna, ben):
            await asyncio.gather(host.publish_tone(440), publish_video(host), publish_video(guest))
            await asyncio.gather(await_media([anna, ben], "host"), await_video([anna, ben], "guest"))
            await await_count(cluster, room, 4)
            for client in (host, guest, anna, ben):
                await until(lambda: client.room.num_participants == 4, TIMEOUT, f"{client.identity} counts four")
                assert others(client) == STAGE - {client.identity}
                assert {one.identity for (one,) in client.named("participant_connected")} <= STAGE
            routes = await asyncio.to_thread(cluster.admin, "routes", room)
            tree = {(one["region"], one["node"]): sum(one["viewers"]) for one in routes["audience"]}
            assert tree == {("fra", 2): 1, ("nyc", 4): 1}
            for node in (2, 4):
                await until_equal(lambda: metric(cluster, node, "audience", "viewers"), 1, "the gauge")

    asyncio.run(scenario())


def test_max_participants_includes_viewers(cluster, room):
    async def assert_refused(node, can_publish):
        with pytest.raises(rtc.ConnectError):
            await Client(cluster.url(node), room, f"late-{node}-{can_publish}", can_publish=can_publish).connect()

    async def scenario():
        async with server_api(cluster.url(1)) as server:
            await server.room.create_room(api.CreateRoomRequest(name=room, max_participants=4))
        async with stage_with(cluster, room, *one_viewer_per_region(cluster, room)) as (_, _, anna, _):
            await await_count(cluster, room, 4)
            await asyncio.gather(*(assert_refused(node, can_publish) for node in (3, 4) for can_publish in (False, True)))
            await anna.close()
            await await_count(cluster, room, 3)
            async with together(viewer(cluster, 4, room, "carl")):
                pass

    asyncio.run(scenario())


def test_a_later_session_of_an_identity_replaces_a_viewer(cluster, room):
    async def scenario():
        async with stage_with(cluster, room, viewer(cluster, 2, room, "anna")) as (host, _, earlier):
            # The identity joins on another node, in another region, and at last as a logged participant.
            sessions = viewer(cluster, 3, room, "anna"), viewer(cluster, 4, room, "anna"), Client(cluster.url(1), room, "anna")
            async with contextlib.AsyncExitStack() as stack:
                for later in sessions:
                    await stack.enter_async_context(together(later))
                    await await_disconnect(earlier, rtc.DisconnectReason.DUPLICATE_IDENTITY)
                    _, listed = await call(cluster, 1, room, "ListParticipants")
                    assert [one["sid"] for one in listed["participants"] if one["identity"] == "anna"] == [sid(later)]
                    assert not later.named("disconnected")
                    earlier = later
                await until(lambda: "anna" in others(host), TIMEOUT, "the logged session is announced")

    asyncio.run(scenario())


def test_server_api_reaches_viewers_from_other_nodes(cluster, room):
    async def scenario():
        async with stage_with(cluster, room, *one_viewer_per_region(cluster, room)) as clients:
            host, _, anna, ben = clients
            for node in cluster.nodes:
                _, listed = await call(cluster, node.number, room, "ListParticipants")
                found = sorted((one["identity"], one["sid"]) for one in listed["participants"])
                assert found == sorted((one.identity, sid(one)) for one in clients)

            for client in (anna, ben):
                identity = client.identity
                client.room.local_participant.register_rpc_method("upper", lambda request: request.payload.upper())
                rpc = {"destination_identity": identity, "method": "upper", "payload": identity}
                assert await host.room.local_participant.perform_rpc(**rpc) == identity.upper()
                for node in (3, 4):
                    status, found = await call(cluster, node, room, "GetParticipant", identity=identity)
                    assert (status, found.get("sid")) == (200, sid(client))
                    assert await call(cluster, node, room, "PerformRpc", **rpc) == (200, {"payload": identity.upper()})

            for method in ("GetParticipant", "UpdateParticipant", "UpdateSubscriptions", "RemoveParticipant"):
                status, error = await call(cluster, 3, room, method, identity="nobody")
                assert (status, error.get("code")) == (404, "not_found"), method
            status, error = await call(cluster, 3, room, "PerformRpc", destination_identity="nobody", method="upper")
            assert (status, error.get("code")) == (404, "not_found")

            video = await publish_video(host)
            await await_video([anna, ben], "host")
            for node, client, other in ((4, anna, ben), (3, ben, anna)):

                async def has_video():
                    """Returns whether the client gets a frame while the other viewer gets several."""
                    client.counters.clear()
                    await await_video([other], "host")
                    return bool(client.counters)

                for subscribe in (False, True):
                    change = {"identity": client.identity, "track_sids": [video.sid], "subscribe": subscribe}
                    assert await call(cluster, node, room, "UpdateSubscriptions", **change) == (200, {})
                    await until_equal(has_video, subscribe, f"the reception at {client.identity}")
            assert await logged(cluster, room) == STAGE

    asyncio.run(scenario())


def test_remove_participant_disconnects_a_viewer_and_can_revoke_its_token(cluster, room):
    async def scenario():
        async with stage_with(cluster, room, *one_viewer_per_region(cluster, room)) as (_, _, anna, ben):
            tokens = {identity: token(room, identity, can_publish=False) for identity in ("anna", "ben")}
            assert await call(cluster, 4, room, "RemoveParticipant", identity="anna") == (200, {})
            revocation = {"identity": "ben", "revoke_token_ts": int(time.time()) + 1}
            assert await call(cluster, 3, room, "RemoveParticipant", **revocation) == (200, {})
            for client in (anna, ben):
                await await_disconnect(client, rtc.DisconnectReason.PARTICIPANT_REMOVED)
                assert (await call(cluster, 1, room, "GetParticipant", identity=client.identity))[0] == 404
            async with aiohttp.ClientSession() as http:
                for node in (2, 4):
                    with pytest.raises(aiohttp.WSServerHandshakeError, match="401"):
                        await http.ws_connect(f"{cluster.url(node)}/rtc?access_token={tokens['ben']}")
            async with together(Client(cluster.url(2), room, "anna", jwt=tokens["anna"])):
                pass

    asyncio.run(scenario())


def test_promoted_viewers_publish_on_the_same_connection(cluster, room):
    async def scenario():
        viewers = *one_viewer_per_region(cluster, room), viewer(cluster, 3, room, "carl")
        permission = {"can_publish": True, "can_subscribe": True, "can_publish_data": True}
        async with Receiver().at(PORT) as hooks, stage_with(cluster, room, *viewers, webhooks=True) as clients:
            host, guest, anna, ben, carl = clients
            sids = sid(anna), sid(ben)
            await publish_video(host)
            for node, client in ((4, anna), (1, ben)):
                identity, before = client.identity, sid(client)
                status, updated = await call(cluster, node, room, "UpdateParticipant", identity=identity, permission=permission)
                assert (status, updated.get("sid")) == (200, before)
                await until(lambda: client.room.local_participant.permissions.can_publish, TIMEOUT, "the new permission")
                await publish_video(client)
                await await_video([one for one in clients if one is not client], identity)
                assert {one.room.remote_participants[identity].sid for one in (host, guest, carl)} == {before}
                await await_video([client], "host")
                assert not client.named("reconnecting")

            # A promoted viewer stays in the log after it loses the permission.
            permission["can_publish"] = False
            assert (await call(cluster, 1, room, "UpdateParticipant", identity="anna", permission=permission))[0] == 200
            assert await logged(cluster, room) == STAGE | {"anna", "ben"}
            await asyncio.gather(anna.close(), ben.close())
            for one in sids:
                await until(lambda: "participant_left" in presence(hooks, room, one), TIMEOUT, "participant_left")
                assert presence(hooks, room, one) == ["participant_joined", "participant_left"]

    asyncio.run(scenario())


def test_attribute_change_promotes_a_viewer_and_reaches_the_stage(cluster, room):
    async def scenario():
        viewers = one_viewer_per_region(cluster, room, can_update_own_metadata=True)
        async with stage_with(cluster, room, *viewers) as (host, guest, *_):
            for client in viewers:
                identity, attributes = client.identity, {"question": client.identity}
                await client.room.local_participant.set_attributes(attributes)
                for other in (host, guest):
                    seen = await until(lambda: other.room.remote_participants.get(identity), TIMEOUT, f"{identity} is announced")
                    await until(lambda: seen.attributes == attributes, TIMEOUT, f"{other.identity} has the attributes")
                    assert seen.sid == sid(client)
                await until(lambda: client.room.local_participant.attributes == attributes, TIMEOUT, "the own attributes")
                assert (await call(cluster, 3, room, "GetParticipant", identity=identity))[1]["attributes"] == attributes
                assert not client.named("reconnecting")
            assert await logged(cluster, room) == STAGE | {"anna", "ben"}

    asyncio.run(scenario())


def test_each_viewer_causes_one_joined_and_one_left_webhook(cluster, room):
    async def scenario():
        viewers = one_viewer_per_region(cluster, room)
        async with Receiver().at(PORT) as hooks, stage_with(cluster, room, *viewers, webhooks=True) as (_, _, anna, ben):
            reasons = {sid(anna): models.CLIENT_INITIATED, sid(ben): models.PARTICIPANT_REMOVED}
            for one in reasons:
                await until(lambda: presence(hooks, room, one), TIMEOUT, "participant_joined")
            await anna.close()
            await call(cluster, 1, room, "RemoveParticipant", identity="ben")
            for one, reason in reasons.items():
                await until(lambda: "participant_left" in presence(hooks, room, one), TIMEOUT, "participant_left")
                assert presence(hooks, room, one) == ["participant_joined", "participant_left"]
                _, left = (event for event in hooks.of(room) if event.participant.sid == one)
                assert left.participant.disconnect_reason == reason

    asyncio.run(scenario())


def test_data_from_the_stage_and_the_server_api_reaches_viewers(cluster, room):
    async def scenario():
        async with stage_with(cluster, room, *one_viewer_per_region(cluster, room)) as (host, guest, anna, ben):
            # Each sender addresses each viewer, and then everyone. The last message shows that none is still in flight.
            messages = [(b"anna", ["anna"]), (b"ben", ["ben"]), (b"all", [])]
            for sender in (host, guest):
                for data, identities in messages:
                    await sender.room.local_participant.publish_data(data, topic=sender.identity, destination_identities=identities)
            for node in (3, 4):
                async with server_api(cluster.url(node)) as server:
                    for data, identities in messages:
                        request = api.SendDataRequest(room=room, data=data, topic=f"api-{node}", destination_identities=identities)
                        await server.room.send_data(request)
            for client in (anna, ben):
                for topic, sender in (("host", "host"), ("guest", "guest"), ("api-3", None), ("api-4", None)):
                    await until(lambda: (sender, b"all") in received(client, topic), TIMEOUT, f"{client.identity} has {topic}")
                    assert received(client, topic) == [(sender, client.identity.encode()), (sender, b"all")]

    asyncio.run(scenario())


def test_chat_from_viewers_arrives_with_its_sender(cluster, room):
    async def scenario():
        async with stage_with(cluster, room, *one_viewer_per_region(cluster, room)) as clients:
            _, _, anna, ben = clients
            texts = {client: read_texts(client, "text") for client in clients}
            # In the first round, a packet and a text stream must each introduce an unknown sender.
            for packet_sender, text_sender in ((anna, ben), (ben, anna)):
                await packet_sender.room.local_participant.publish_data(b"hello", topic="chat")
                await text_sender.room.local_participant.send_text("hello", topic="text")
                for client in set(clients) - {packet_sender}:
                    packet = (packet_sender.identity, b"hello")
                    await until(lambda: packet in received(client, "chat"), TIMEOUT, f"{client.identity} has {packet}")
                    assert client.room.remote_participants[packet_sender.identity].sid == sid(packet_sender)
                for client in set(clients) - {text_sender}:
                    text = (text_sender.identity, "hello")
                    await until(lambda: text in texts[client], TIMEOUT, f"{client.identity} has the text {text}")
            assert await logged(cluster, room) == STAGE

    asyncio.run(scenario())


@pytest.mark.alone("must exceed a rate limit")
def test_reliable_chat_above_the_budget_is_slowed_and_arrives_whole(cluster, room):
    async def scenario():
        async with stage_with(cluster, room, *one_viewer_per_region(cluster, room)) as (host, guest, anna, ben):
            await publish_video(host)
            await await_video([anna, ben], "host")
            before, started = await metric(cluster, 2, "audience_messages_limited_total", "delayed"), time.monotonic()
            sent = [("anna", b"%d" % number) for number in range(80)]
            for _, message in sent:
                await anna.room.local_participant.publish_data(message, topic="flood")
            await host.room.local_participant.publish_data(b"x", topic="stage")
            await until(lambda: received(ben, "stage"), TIMEOUT, "ben has the host's message")
            assert len(received(ben, "flood")) < len(sent), "the stage does not wait for the chat"
            await await_video([anna, ben], "host")
            for client in (host, guest, ben):
                await until(lambda client=client: len(received(client, "flood")) >= len(sent), 30, f"{client.identity} has all")
                assert received(client, "flood") == sent
            # The limit allows a burst of at most two seconds. A packet costs at least three deliveries.
            assert len(sent) <= DELIVERIES_PER_SECOND / 3 * (time.monotonic() - started + 2)
            assert await metric(cluster, 2, "audience_messages_limited_total", "delayed") > before
            assert not any(client.named("reconnecting") for client in (host, guest, anna, ben))

    asyncio.run(scenario())


@pytest.mark.alone("must exceed a rate limit")
def test_lossy_chat_flood_is_limited_and_counted_while_media_continues(cluster, room):
    async def limited():
        return [await metric(cluster, 2, "audience_messages_limited_total", outcome) for outcome in ("withheld", "dropped")]

    async def scenario():
        async with stage_with(cluster, room, *one_viewer_per_region(cluster, room)) as (host, guest, anna, ben):
            await publish_video(host)
            await await_video([anna, ben], "host")
            sent, before, started = 0, await limited(), time.monotonic()

            async def flood():
                """Sends a batch of messages. Returns whether the node has begun to drop them."""
                nonlocal sent
                await asyncio.gather(*(anna.room.local_participant.publish_data(b"x", reliable=False, topic="flood") for _ in range(50)))
                sent += 50
                return (await limited())[1] > before[1]

            await asyncio.gather(until_equal(flood, True, "whether messages are dropped"), await_video([anna, ben], "host"))
            await await_video([anna, ben], "host")
            assert (await limited())[0] > before[0]
            assert 0 < len(received(ben, "flood")) <= DELIVERIES_PER_SECOND / 3 * (time.monotonic() - started + 2)
            assert len(received(ben, "flood")) < len(received(host, "flood")) < sent
            assert not any(client.named("reconnecting") for client in (host, guest, anna, ben))

    asyncio.run(scenario())


def test_a_silent_audience_node_fails_only_the_calls_that_need_it(cluster, room):
    async def scenario():
        async with stage_with(cluster, room, *one_viewer_per_region(cluster, room)) as (host, _, anna, _):
            await await_count(cluster, room, 4)
            # The two regions have no majority that could declare node 4 lost.
            with cluster.node(4).frozen():
                await host.room.local_participant.publish_data(b"hello", topic="host")
                await until(lambda: received(anna, "host"), TIMEOUT, "anna has the message")
                calls = (call(cluster, 1, room, "GetParticipant", identity=one) for one in ("anna", "ben", "nobody"))
                assert [status for status, _ in await asyncio.gather(*calls)] == [200, 503, 503]

    asyncio.run(scenario())


# This test must be the last one, because it kills a node of the shared cluster.
def test_viewers_resume_in_both_regions_after_sigkill_of_their_node(cluster, room):
    async def scenario():
        balancers = {node: Balancer([cluster.node(3).port]) for node in (2, 4)}
        await asyncio.gather(*(balancer.start() for balancer in balancers.values()))
        viewers = [Client(one.url, room, f"viewer-{node}", can_publish=False) for node, one in balancers.items()]
        async with stage_with(cluster, room, *viewers) as (host, *_):
            sids = [sid(client) for client in viewers]
            await asyncio.gather(host.publish_tone(440), publish_video(host))
            await await_media(viewers, "host")
            for node, balancer in balancers.items():
                balancer.add(cluster.node(node).port)
            sent = []

            async def send(count):
                for _ in range(count):
                    sent.append(("host", b"%d" % len(sent)))
                    await host.room.local_participant.publish_data(sent[-1][1], topic="count")
                    await asyncio.sleep(0.02)

            await send(20)
            await asyncio.gather(send(100), asyncio.to_thread(cluster.node(3).kill))
            for client in viewers:
                await until(lambda: client.named("reconnected"), 30, f"{client.identity} has resumed")
            await await_media(viewers, "host")
            for client in viewers:
                await until(lambda client=client: sent[-1] in received(client, "count"), TIMEOUT, "the last message")
                assert received(client, "count") == sent
            assert [sid(client) for client in viewers] == sids
            for node, client in zip(balancers, viewers):
                assert not client.named("participant_disconnected")
                assert await metric(cluster, node, "viewer_resumes_total", "from_token") == 1
                assert (await call(cluster, node, room, "GetParticipant", identity=client.identity))[1]["sid"] == sid(client)
            assert await logged(cluster, room) == STAGE

    asyncio.run(scenario())
