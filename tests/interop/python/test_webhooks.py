"""Webhook content, retries after receiver errors, and delivery after the sending node is killed."""

import asyncio
import ssl
import statistics
import subprocess
import time

import aiohttp
import pytest
from aiohttp import web
from backend import ROOM_EVENTS, ROUNDS, Receiver, create_and_delete, join_token, restart, server_api
from cluster import ROOT, Cluster, free_port
from differential.clients import Peer
from differential.run import play_on
from livekit import api
from livekit.protocol import models, rtc
from media import KEY, Client, together, token, until

PORT, OTHER_PORT = free_port(), free_port()


@pytest.fixture(scope="module")
def module_cluster():
    own = {"url": f"http://127.0.0.1:{PORT}/own", "filter_params": {"include_events": ROOM_EVENTS}}
    presets = {"brief": {"departure_timeout": 1, "max_participants": 7, "metadata": "preset", "webhooks": [own]}}
    webhook = {"urls": [f"http://localhost:{PORT}"], "api_key": KEY, "allow_own_addresses": True}
    with Cluster.running(settings={"webhook": webhook, "room": {"room_configurations": presets}}) as cluster:
        yield cluster


def test_webhook_events_of_a_call_arrive_in_order(module_cluster, room):
    async def scenario():
        async with Receiver().at(PORT) as hooks, server_api(module_cluster.url(3)) as server, aiohttp.ClientSession() as http:
            listed = {}

            async def read(_, event):
                response = await server.room.list_participants(api.ListParticipantsRequest(room=room))
                listed[event.event] = [(one.identity, len(one.tracks)) for one in response.participants]

            hooks.answer = read
            jwt = join_token(room, "anna", name="Anna", roomPreset="brief", roomConfig={"maxParticipants": 5})
            async with together(Client(module_cluster.url(2), room, "anna", jwt=jwt)) as (anna,):
                tone = await anna.publish_tone(440)
                await hooks.has("track_published", room)
                async with http.ws_connect(f"{module_cluster.url(1)}/rtc?access_token={token(room, 'no-media')}") as socket:
                    await socket.send_bytes(rtc.SignalRequest(leave={}).SerializeToString())
                    await hooks.has("participant_connection_aborted", room)
            await hooks.has("room_finished", room)
            await hooks.has("room_finished", room, "/own")
        during = ["participant_joined", "track_published", "participant_connection_aborted", "track_unpublished"]
        assert hooks.names(room) == ["room_started", *during, "participant_left", "room_finished"]
        assert hooks.names(room, "/own") == ROOM_EVENTS
        started, joined, published, _, _, left, finished = hooks.of(room)
        assert (started.room.max_participants, started.room.metadata) == (5, "preset")
        assert {len(event.id) for event in hooks.of(room)} == {len("EV_") + 12}
        assert (joined.participant.name, joined.room.num_participants) == ("Anna", 1)
        assert (published.track.sid, published.participant.identity, published.room.metadata) == (tone.sid, "anna", "")
        assert left.participant.disconnect_reason == models.CLIENT_INITIATED
        assert finished.room_end_reason == models.ROOM_END_IDLE_TIMEOUT
        assert (listed["track_published"], listed["participant_left"]) == ([("anna", 1)], [])

    asyncio.run(scenario())


class NewerPeer(Peer):
    """An SDK whose audio tracks have a feature that the protocol does not define yet."""

    def rewritten(self, request):
        message = rtc.SignalRequest.FromString(request)
        if message.HasField("add_track"):
            message.add_track.audio_features[:] = [models.TF_NO_DTX, 99]
        return message.SerializeToString()


def test_unknown_track_feature_suppresses_no_webhook_and_is_a_number_in_json(module_cluster, room):
    async def scenario(run):
        bodies = {}

        async def record(request, event):
            if event.room.name == room:
                bodies[event.event] = await request.json()

        async with Receiver().at(PORT) as hooks:
            hooks.answer = record
            anna = await NewerPeer(run).start(run.token("anna", {"roomPreset": "brief"}))
            await anna.publish()
            listed = await run.api("GetParticipant", as_json=True, identity="anna")
            await anna.client.close()
            await hooks.has("room_finished", room)
            await hooks.has("room_finished", room, "/own")
        assert {"participant_joined", "track_published", "track_unpublished", "participant_left"} <= set(bodies)
        for event in "track_published", "track_unpublished":
            assert bodies[event]["track"]["audioFeatures"] == ["TF_NO_DTX", 99]
        assert listed["tracks"][0]["audio_features"] == ["TF_NO_DTX", 99]

    play_on(module_cluster, room, scenario)


def test_hanging_webhook_delivery_does_not_block_webhooks_of_other_rooms(module_cluster):
    async def scenario():
        tries, hanging = [], asyncio.Event()

        async def misbehave(request, event):
            room = event.room.name
            tries.append(room)
            if room == "hangs":
                await hanging.wait()
            elif room == "garbage" and tries.count(room) < 3:
                request.transport.write(b"this is no HTTP\r\n\r\n")
                return web.Response()
            elif room.isdigit() and tries.count(room) == 1:
                return web.Response(status=int(room))

        async with server_api(module_cluster.url(1)) as server:
            await create_and_delete(server, "down")
            async with Receiver().at(PORT) as hooks:
                hooks.answer = misbehave
                for room in ("hangs", "garbage", "404", "503", "400"):
                    await create_and_delete(server, room)
                for room in ("down", "garbage", "404", "503", "400"):
                    await hooks.has("room_finished", room)
                    assert hooks.names(room) == ROOM_EVENTS[room == "400" :]
                assert not hooks.of("hangs")
                hanging.set()
                await hooks.has("room_finished", "hangs")
            with pytest.raises(api.TwirpError, match="unknown room configuration"):
                await server.room.create_room(api.CreateRoomRequest(name="any", room_preset="none"))

    asyncio.run(scenario())


def test_per_room_webhooks_reject_loopback_urls_by_default_and_verify_tls(tmp_path, monkeypatch):
    subprocess.run([ROOT / "tests/certificate.sh", tmp_path, "DNS:localhost"], check=True, capture_output=True)
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "ca.pem"))
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(tmp_path / "cert.pem", tmp_path / "key.pem")

    async def scenario(cluster):
        node = cluster.node(1)
        async with Receiver().at(OTHER_PORT, tls) as hooks:
            webhooks = [{"url": f"https://{host}:{OTHER_PORT}/{host}"} for host in ("localhost", "127.0.0.1")]
            jwt = join_token("room", "anna", roomConfig={"webhooks": webhooks})
            async with together(Client(cluster.url(1), "room", "anna", jwt=jwt)):
                await until(lambda: node.log.read_text().count("allow_own_addresses") >= 2, 20, "both are refused")
            assert not hooks.events
            node.kill()
            monkeypatch.setenv("LIVEKIT_WEBHOOK_ALLOW_OWN_ADDRESSES", "true")
            await restart(cluster, 1)
            await hooks.has("room_started", "room", "/localhost")
            await until(lambda: "invalid peer certificate" in node.log.read_text(), 20, "the other name is refused")

    with Cluster.running(nodes=1) as cluster:
        asyncio.run(scenario(cluster))


def test_no_webhook_is_lost_when_the_sending_node_is_killed(module_cluster):
    async def scenario():
        pauses, hooks = [], Receiver()
        for number in range(ROUNDS):
            leader, rooms = module_cluster.leader(), [f"kill-{number}-{at}" for at in range(20)]
            all_queued, killed_at, before = asyncio.Event(), [], hooks.posts

            # Kill the Raft leader with webhook events in every state: queued, in flight, delivered, and recorded as
            # delivered.
            async def kill(*_):
                await all_queued.wait()
                if hooks.posts - before > number % 30 and not killed_at:
                    module_cluster.node(leader).kill()
                    killed_at.append(time.monotonic())
                    return web.Response(status=503)

            hooks.answer = kill
            async with hooks.at(PORT), server_api(module_cluster.url(leader)) as server:
                for room in rooms:
                    await create_and_delete(server, room)
                all_queued.set()
                for room in rooms:
                    await hooks.has("room_finished", room)
                    assert hooks.names(room) == ROOM_EVENTS
                pauses.append(time.monotonic() - killed_at[0])
                await restart(module_cluster, leader)
        print(f"{ROUNDS} kills of the sender: {len(hooks.events)} events in {hooks.posts} posts", end="; ")
        print(f"all delivered after {statistics.median(pauses):.1f} s, at worst {max(pauses):.1f} s")

    asyncio.run(scenario())
