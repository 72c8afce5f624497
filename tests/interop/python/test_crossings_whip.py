"""WHIP and WHEP sessions meet pauses, rate limits, and the operations for clients with signalling."""

import asyncio

import pytest
from cluster import Cluster
from differential.clients import peer, signal
from differential.run import play_on
from media import Client, together, token
from test_access import identities
from test_audience import until_equal
from test_crossings_viewers import at, await_loss, resumes
from test_whip import PLAYER, stream
from whip import create, ffmpeg, offer, participants, plays, send


async def ingress(run):
    return await run.api("CreateIngress", input_type="WHIP_INPUT", room_name=run.room, participant_identity="obs")


@pytest.mark.long
@pytest.mark.no_colocation
def test_stream_continues_after_a_pause_of_its_node(own_cluster, room):
    cluster = own_cluster

    async def scenario():
        clients = [Client(cluster.url(node), room, f"client-{node}") for node in (1, 3)]
        async with ffmpeg(f"{cluster.url(3)}/whip/v1", token(room, "obs"), kill=True), together(clients[0]) as (anna,):
            await plays(anna, "obs")
            with cluster.node(3).frozen():
                await await_loss(cluster, 3)
            await plays(anna, "obs")
            # The stream must also outlast the resume timeout.
            await asyncio.sleep(25)
            async with together(clients[1]):
                await asyncio.gather(*(plays(client, "obs") for client in clients))
            assert not anna.named("track_unpublished")

    asyncio.run(scenario())


def test_delete_of_an_unknown_session_writes_nothing_to_the_log(cluster, room):
    async def scenario(run):
        await signal(run, "anna")
        before = cluster.status()["last_log"]
        for path in 20 * ["whip/v1/PA_unknown", "whep/v1/PA_unknown", "whep/v1/PA_unknown-2"]:
            assert (await send("DELETE", f"{cluster.url(1)}/{path}", run.token("anna"))).status == 404
        # The rooms of earlier tests cause a few entries.
        assert cluster.status()["last_log"] - before < 20
        assert await identities(run) == ["anna"]

    play_on(cluster, room, scenario)


@pytest.mark.long
@pytest.mark.no_colocation
def test_websocket_does_not_resume_an_ingress_on_another_node(cluster, room):
    async def scenario(run):
        async with ffmpeg(f"{cluster.url(1)}/w", (await ingress(run)).stream_key, kill=True):
            async with together(Client(cluster.url(2), room, "anna")) as (anna,):
                await plays(anna, "obs")
                sid = anna.room.remote_participants["obs"].sid
                for node in (2, 1):
                    assert not await resumes(at(run, node), sid, run.token("obs", canPublish=False))
                await plays(anna, "obs")

    play_on(cluster, room, scenario)


@pytest.mark.long
def test_move_of_an_encoder_or_a_player_is_refused_and_the_stream_continues(cluster, room):
    async def scenario(run):
        async with stream(cluster, room, "obs", kill=True), together(Client(cluster.url(2), room, "anna")) as (anna,):
            await create(f"{cluster.url(3)}/whep/v1", run.token("player"), PLAYER)
            for identity in ("obs", "player"):
                answer = await run.api("MoveParticipant", identity=identity, destination_room=f"other-{room}")
                assert answer == "412 failed_precondition", identity
            assert await identities(run) == ["anna", "obs", "player"]
            await plays(anna, "obs")

    play_on(cluster, room, scenario)


def test_stream_ends_with_its_ingress_after_a_change_of_its_attributes(cluster, room):
    async def scenario(run):
        info = await ingress(run)
        await create(f"{cluster.url(1)}/w", info.stream_key)
        assert (await run.api("UpdateParticipant", identity="obs", attributes={"ingress.ingressID": ""})).identity == "obs"

        await run.api("DeleteIngress", ingress_id=info.ingress_id)

        await until_equal(lambda: identities(run), [], "the list of participants")

    play_on(cluster, room, scenario)


def test_player_without_a_subscription_permission_replaces_nobody(cluster, room):
    async def scenario(run):
        host, anna = await peer(run, "host"), await signal(run, "anna")
        await host.publish()
        await host.send(subscription_permission={"track_permissions": [{"participant_identity": "ben", "all_tracks": True}]})
        await host.barrier()
        for url in run.server.urls:
            assert (await participants(url, room))["anna"].sid == anna.sid
            assert (await send("POST", f"{url}/whep/v1", run.token("anna"), PLAYER)).status == 404
            await create(f"{url}/whep/v1", run.token("ben"), PLAYER)
            assert await identities(run) == ["anna", "ben", "host"]

    play_on(cluster, room, scenario)


@pytest.mark.parametrize("unknown", ["key", pytest.param("session", marks=pytest.mark.long)])
@pytest.mark.alone("must exceed a rate limit")
def test_unknown_keys_and_sessions_are_limited_while_known_ones_work(room, unknown):
    async def scenario(run):
        url, key = cluster.url(1), (await ingress(run)).stream_key
        status, *request = {
            "key": (401, "POST", f"{url}/w", 36 * "k", offer()),
            "session": (404, "DELETE", f"{url}/whip/v1/PA_unknown", key),
        }[unknown]
        statuses = [one.status for one in await asyncio.gather(*(send(*request) for _ in range(200)))]
        created = await create(f"{url}/w", key)
        assert (await send("DELETE", url + created.headers["Location"], key)).status == 200
        assert set(statuses) == {status, 429}
        assert cluster.node(1).log.read_text().count("participant refused") <= statuses.count(401)

    with Cluster.running(nodes=1) as cluster:
        play_on(cluster, room, scenario)
