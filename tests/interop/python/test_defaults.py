"""Tokens and requests that LiveKit's server accepts must pass the default checks and limits."""

import asyncio
import json
import pathlib
import time

import aiohttp
import jwt
from backend import join_token, server_api, signed
from livekit import api
from livekit.protocol import rtc as signal
from media import KEY, SECRET, Client, together, token, until
from test_keys import response


def cases(name, room=""):
    return json.loads((pathlib.Path(__file__).parent / "cases" / name).read_text().replace("ROOM", room))


def test_tokens_of_older_and_newer_sdks_join(cluster, room):
    async def join(server, index):
        name = f"{room}-{index}"
        case = cases("token-claims.json", name)[index]
        async with together(Client(cluster.url(1), name, "anna", jwt=signed(sub="anna", **case["claims"]))):
            (made,) = (await server.room.list_rooms(api.ListRoomsRequest(names=[name]))).rooms
            for field, value in case.get("room", {}).items():
                assert getattr(made, field) == value, case["what"]

    async def scenario():
        async with server_api(cluster.url(2)) as server:
            await asyncio.gather(*(join(server, index) for index in range(len(cases("token-claims.json")))))

    asyncio.run(scenario())


def test_new_tokens_join_after_a_removal(cluster, room):
    async def rejoin(server, identity, case):
        async with together(Client(cluster.url(1), room, identity)) as (first,):
            await server.room.remove_participant(api.RoomParticipantIdentity(room=room, identity=identity))
            await until(lambda: first.named("disconnected"), 20, "the removal")
        now = int(time.time())
        claims = {name: {"NOW": now, "NOW - 10": now - 10}.get(value, value) for name, value in case["claims"].items()}
        claims |= {"iss": KEY, "sub": identity, "exp": now + 3600, "video": {"roomJoin": True, "room": room}}
        async with together(Client(cluster.url(2), room, identity, jwt=jwt.encode(claims, SECRET))) as (second,):
            assert second.room.isconnected()

    async def scenario():
        async with server_api(cluster.url(3)) as server:
            await asyncio.gather(*(rejoin(server, case["what"], case) for case in cases("tokens-after-removal.json")))

    asyncio.run(scenario())


def test_api_accepts_the_json_of_older_and_newer_sdks(cluster, room):
    admin = signed(video={"roomCreate": True, "roomList": True})
    for case in cases("api-bodies.json", room):
        status, _ = asyncio.run(cluster.post(1, f"/twirp/livekit.RoomService/{case['method']}", case["body"], admin))
        assert status == 200, case["what"]


def test_handwritten_tokens_and_urls_are_accepted(cluster, room):
    async def scenario():
        async with aiohttp.ClientSession(cluster.url(1)) as http:
            for query in (
                signed(sub="a", Video={"RoomJoin": True, "Room": room}),
                join_token(room, "b", exp=str(int(time.time()) + 600)),
                join_token(room, "c", name="n" * 300),
                join_token(room, "d") + "&room=other",
            ):
                socket = await http.ws_connect(f"/rtc?access_token={query}")
                assert (await response(socket, "join")).join.room.name == room
            path = f"/twirp/livekit.RoomService/ListRooms?access_token={signed(video={'roomList': True})}"
            assert (await http.post(path, json={})).status == 200

    asyncio.run(scenario())


def test_bursts_of_attribute_updates_are_applied(cluster, room):
    async def scenario():
        async with aiohttp.ClientSession(cluster.url(1)) as http, server_api(cluster.url(2)) as server:
            socket = await http.ws_connect(f"/rtc?protocol=16&access_token={token(room, 'anna', can_update_own_metadata=True)}")
            await response(socket, "join")
            updates = [{f"key{n % 3}": f"{n:03}" * 7_000} for n in range(20)]
            for number, attributes in enumerate(updates, 1):
                request = signal.SignalRequest(update_metadata={"request_id": number, "attributes": attributes})
                await socket.send_bytes(request.SerializeToString())
            for number, _ in enumerate(updates, 1):
                answer = (await response(socket, "request_response")).request_response
                assert (answer.request_id, answer.reason) == (number, signal.RequestResponse.OK)
            anna = await server.room.get_participant(api.RoomParticipantIdentity(room=room, identity="anna"))
            assert dict(anna.attributes) == {key: value for update in updates for key, value in update.items()}

    asyncio.run(scenario())
