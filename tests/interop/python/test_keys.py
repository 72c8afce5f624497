"""Sets LiveKit's configuration keys to non-default values, and checks their effect on clients."""

import asyncio
import base64
import json

import aiohttp
import pytest
from backend import Receiver, server_api, signed
from cluster import Cluster, free_port
from livekit import api
from livekit.protocol import agent, rtc
from media import Client, together, token

HOOKS, METRICS = free_port(), free_port()
LIMITS = {
    "max_metadata_size": 10,
    "max_attributes_size": 20,
    "max_room_name_length": 60,
    "max_participant_identity_length": 8,
    "max_participant_name_length": 6,
    "max_api_request_body_size": 1000,
    "agent_signal_message_size_limit": 200,
    "max_data_blob_key_length": 4,
    "max_data_blobs_size": 30,
}
OUTSIDE_TURN = {"host": "127.0.0.1", "port": 3478, "protocol": "udp", "username": "guest", "credential": "word"}
SETTINGS = {
    "limit": LIMITS,
    "enable_participant_data_blob": True,
    "room": {"empty_timeout": 77, "departure_timeout": 1, "max_participants": 2, "enable_full_room_in_webhooks": True},
    "logging": {"json": True},
    "prometheus": {"port": METRICS, "username": "reader", "password": "of metrics"},
    "rtc": {"udp_port": 0, "node_ip": "127.0.0.1", "turn_servers": [OUTSIDE_TURN]},
    "webhook": {
        "urls": [f"http://127.0.0.1:{HOOKS}"],
        "block_private_addresses": True,
        "allowed_cidrs": ["127.0.0.1/32"],
        "filter_params": {"exclude_events": ["participant_joined", "participant_left", "track_unpublished"]},
    },
}


@pytest.fixture(scope="module")
def cluster():
    with Cluster.running(nodes=1, settings=SETTINGS) as cluster:
        yield cluster


async def response(socket, *kinds):
    """Returns the next `SignalResponse` whose message type is in `kinds`."""
    while True:
        message = rtc.SignalResponse.FromString(await asyncio.wait_for(socket.receive_bytes(), 20))
        if message.WhichOneof("message") in kinds:
            return message


def test_config_limits_reject_oversized_names_metadata_and_requests(cluster, room):
    async def scenario():
        async def status(method, **body):
            jwt = signed(video={"roomCreate": True, "roomAdmin": True, "room": room})
            return (await cluster.post(1, f"/twirp/livekit.RoomService/{method}", body, jwt))[0]

        async def update(**change):
            return await status("UpdateParticipant", room=room, identity="anna", **change)

        async def validate(identity):
            return (await http.get(f"{cluster.url(1)}/rtc/validate?access_token={token(room, identity)}")).status

        async def is_stored(key, size):
            blob = {"key": {"generic": key}, "contents": bytes(size)}
            await socket.send_bytes(rtc.SignalRequest(store_data_blob_request={"blob": blob}).SerializeToString())
            return not (await response(socket, "store_data_blob_response", "request_response")).HasField("request_response")

        async def register(name):
            worker = await http.ws_connect(f"{cluster.url(1)}/agent?access_token={signed(video={'agent': True})}")
            await worker.send_bytes(agent.WorkerMessage(register={"agent_name": name}).SerializeToString())
            return (await asyncio.wait_for(worker.receive(), 20)).type

        async with aiohttp.ClientSession() as http:
            socket = await http.ws_connect(f"{cluster.url(1)}/rtc?access_token={token(room, 'anna', can_update_own_metadata=True)}")
            await response(socket, "join")
            assert [await update(metadata="m" * size) for size in (10, 11)] == [200, 400]
            assert [await update(attributes={"a": "v" * size}) for size in (19, 20)] == [200, 400]
            assert [await update(name="n" * size) for size in (6, 7)] == [200, 400]
            assert [await status("CreateRoom", name="r" * size) for size in (60, 61)] == [200, 400]
            assert [await validate("i" * size) for size in (8, 9)] == [200, 400]
            assert [await status("CreateRoom", name="r", unknown="u" * size) for size in (900, 1000)] == [200, 400]
            assert [await is_stored(*blob) for blob in (("abcd", 1), ("abcde", 1), ("b", 30))] == [True, False, False]
            assert await register("a" * 150) == aiohttp.WSMsgType.BINARY != await register("a" * 250)

    asyncio.run(scenario())


def test_config_sets_room_defaults_and_webhook_filters(cluster, room):
    async def scenario():
        async with Receiver().at(HOOKS) as hooks, server_api(cluster.url(1)) as server:
            made = await server.room.create_room(api.CreateRoomRequest(name=room, metadata="whole"))
            assert (made.empty_timeout, made.departure_timeout, made.max_participants) == (77, 1, 2)
            async with together(Client(cluster.url(1), room, "anna")) as (anna,):
                await anna.publish_tone(440)
                await hooks.has("track_published", room)
            await hooks.has("room_finished", room)
        assert hooks.names(room) == ["room_started", "track_published", "room_finished"]
        assert hooks.of(room)[1].room.metadata == "whole"

    asyncio.run(scenario())


def test_config_enables_metrics_auth_and_json_logs(cluster):
    async def scenario():
        async with aiohttp.ClientSession() as http:
            for password, status in (("of metrics", 200), ("another", 401)):
                login = base64.b64encode(f"reader:{password}".encode()).decode()
                answer = await http.get(f"http://127.0.0.1:{METRICS}/metrics", headers={"Authorization": f"Basic {login}"})
                assert answer.status == status

    asyncio.run(scenario())
    assert "INFO" in {json.loads(line)["level"] for line in cluster.node(1).log.read_text().splitlines()}


def test_config_advertises_an_external_turn_server(cluster, room):
    async def scenario():
        async with aiohttp.ClientSession() as http:
            socket = await http.ws_connect(f"{cluster.url(1)}/rtc?access_token={token(room, 'anna')}")
            (server,) = (await response(socket, "join")).join.ice_servers
            assert (server.urls, server.username, server.credential) == (["turn:127.0.0.1:3478?transport=udp"], "guest", "word")

    asyncio.run(scenario())
