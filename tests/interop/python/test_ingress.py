"""The Ingress API for WHIP. Nodes 1 and 2 are in one region, and node 3 is in another. All log at debug level."""

import asyncio
import time

import pytest
from backend import Receiver, server_api, signed
from cluster import Cluster, free_port
from livekit import api
from media import KEY, Client, together, token, until
from test_audience import until_equal
from whip import RESTART, TIMEOUT, TRICKLE, create, ffmpeg, offer, participants, plays, send

PORT = free_port()
State = api.IngressState


@pytest.fixture(scope="module")
def cluster():
    webhook = {"urls": [f"http://127.0.0.1:{PORT}"], "api_key": KEY, "allow_own_addresses": True}
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("RUST_LOG", "debug")
        with Cluster.running(regions=["fra", "fra", "nyc"], settings={"webhook": webhook}) as running:
            patch.undo()
            yield running


async def create_ingress(server, room, **more):
    request = api.CreateIngressRequest(input_type=api.WHIP_INPUT, room_name=room, participant_identity="obs", **more)
    return await server.ingress.create_ingress(request)


async def listed(server, room):
    return list((await server.ingress.list_ingress(api.ListIngressRequest(room_name=room))).items)


async def await_status(server, room, *expected):
    async def read():
        return tuple(one.state.status for one in await listed(server, room))

    await until_equal(read, expected, "the status of each ingress")


async def call(cluster, method, jwt=None, /, **body):
    """Calls a method with JSON. Returns the HTTP status and the body of the response."""
    jwt = jwt or signed(video={"ingressAdmin": True, "roomRecord": True}, sip={"admin": True})
    return await cluster.post(1, f"/twirp/livekit.{method}", body, jwt)


def assert_not_logged(cluster, key):
    for node in cluster.nodes:
        log = node.log.read_text()
        assert " DEBUG " in log
        # The first 12 characters are those of the ingress's id.
        assert key[12:] not in log, f"node {node.number} logged the stream key"


def test_stream_key_publishes_until_its_ingress_is_disabled_or_deleted(cluster, room):
    async def scenario():
        async with (
            Receiver().at(PORT) as hooks,
            server_api(cluster.url(1)) as server,
            together(Client(cluster.url(2), room, "anna")) as (anna,),
        ):

            def events():
                return [event for event in hooks.events.values() if event.ingress_info.ingress_id == info.ingress_id]

            def update(**fields):
                return server.ingress.update_ingress(api.UpdateIngressRequest(ingress_id=info.ingress_id, **fields))

            video = api.IngressVideoOptions(name="slides", source=api.TrackSource.SCREEN_SHARE)
            info = await create_ingress(server, room, name="show", participant_name="Studio", video=video)
            key = info.stream_key
            assert (info.url, info.state.status) == (f"{cluster.url(1)}/w", State.ENDPOINT_INACTIVE)

            async with ffmpeg(info.url, key, kill=True):
                await plays(anna, "obs")
                await await_status(server, room, State.ENDPOINT_PUBLISHING)
                obs = (await participants(cluster.url(2), room))["obs"]
                assert (obs.kind, obs.name) == (api.ParticipantInfo.INGRESS, "Studio")
                assert ("slides", api.TrackSource.SCREEN_SHARE) in [(one.name, one.source) for one in obs.tracks]
                renamed = await update(name="renamed")
                assert (renamed.name, renamed.stream_key, renamed.state.resource_id) == ("renamed", key, obs.sid)
                await update(enabled=False)
                await until(lambda: not anna.room.remote_participants, TIMEOUT, "the disabled stream ends")
            assert (await send("POST", info.url, key, offer())).status == 403
            await await_status(server, room, State.ENDPOINT_INACTIVE)

            await update(enabled=True)
            async with ffmpeg(f"{cluster.url(2)}/w/{key}", kill=True):
                await plays(anna, "obs")
                await server.ingress.delete_ingress(api.DeleteIngressRequest(ingress_id=info.ingress_id))
                await until(lambda: not anna.room.remote_participants, TIMEOUT, "the deleted stream ends")
            assert (await send("POST", info.url, key, offer())).status == 401
            assert await listed(server, room) == []

            await until(lambda: len(events()) >= 4, TIMEOUT, "the webhooks of both streams")
            assert [event.event for event in events()] == 2 * ["ingress_started", "ingress_ended"]
            assert {(event.ingress_info.room_name, event.ingress_info.stream_key) for event in events()} == {(room, "")}
        assert_not_logged(cluster, key)

    asyncio.run(scenario())


def test_ingress_is_valid_in_another_region(cluster, room):
    async def scenario():
        async with Receiver().at(PORT), server_api(cluster.url(1)) as fra, server_api(cluster.url(3)) as nyc:
            info = await create_ingress(fra, room)
            key = info.stream_key
            await await_status(nyc, room, State.ENDPOINT_INACTIVE)
            created = await create(f"{cluster.url(3)}/w/{key}", None)
            await await_status(fra, room, State.ENDPOINT_BUFFERING)
            resource = cluster.url(2) + created.headers["Location"]
            assert (await send("PATCH", resource, None, TRICKLE, If_Match=created.headers["ETag"])).status == 204
            assert (await send("PATCH", resource, None, RESTART, If_Match="*")).status == 200
            assert (await send("DELETE", resource)).status == 200
            await await_status(nyc, room, State.ENDPOINT_INACTIVE)

            anna = Client(cluster.url(1), room, "anna")
            async with together(anna), ffmpeg(f"{cluster.url(3)}/w", key, kill=True):
                await plays(anna, "obs")
                await fra.ingress.update_ingress(api.UpdateIngressRequest(ingress_id=info.ingress_id, enabled=False))
                await until(lambda: not anna.room.remote_participants, TIMEOUT, "the disabled stream ends")
            await nyc.ingress.delete_ingress(api.DeleteIngressRequest(ingress_id=info.ingress_id))
            await await_status(fra, room)
        assert_not_logged(cluster, key)

    asyncio.run(scenario())


@pytest.mark.alone("bounds the time of a refusal")
def test_ingress_api_speaks_json_and_refuses_what_needs_a_worker(cluster, room):
    whip = {"inputType": "WHIP_INPUT", "roomName": room, "participantIdentity": "obs"}

    async def scenario():
        status, info = await call(cluster, "Ingress/CreateIngress", **whip)
        assert (status, info["input_type"], info["room_name"]) == (200, "WHIP_INPUT", room)
        named = {"ingress_id": info["ingress_id"]}
        assert await call(cluster, "Ingress/UpdateIngress", **named, name="new") == (200, info | {"name": "new"})
        assert (await call(cluster, "Ingress/ListIngress", **named))[1]["items"] == [info | {"name": "new"}]
        assert (await call(cluster, "Ingress/ListIngress", token(room, "anna")))[0] == 401
        assert (await call(cluster, "Ingress/DeleteIngress", **named))[0] == 200
        for method in "UpdateIngress", "ListIngress", "DeleteIngress":
            assert (await call(cluster, f"Ingress/{method}", **named))[1]["code"] == "not_found"
        for method, body in (
            ("Ingress/CreateIngress", whip | {"inputType": "RTMP_INPUT"}),
            ("Ingress/CreateIngress", whip | {"inputType": "URL_INPUT", "url": "http://127.0.0.1:9/clip.mp4"}),
            ("Ingress/CreateIngress", whip | {"enableTranscoding": True}),
            ("Egress/StartWebEgress", {"url": "https://page.test/", "fileOutputs": [{"filepath": "a.mp4"}]}),
        ):
            start = time.monotonic()
            status, error = await call(cluster, method, **body)
            assert (status, error["code"]) == (503, "unavailable"), (method, body)
            assert time.monotonic() < start + 2
        assert (await call(cluster, "Egress/ListEgress"))[1]["items"] == []
        status, trunk = await call(cluster, "SIP/CreateSIPInboundTrunk", trunk={"numbers": ["+15550100"]})
        assert status == 200 and (await call(cluster, "SIP/ListSIPInboundTrunk"))[1]["items"] == [trunk]

    asyncio.run(scenario())
