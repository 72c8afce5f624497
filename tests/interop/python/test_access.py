"""What a token opens ends with its removal or revocation, and media follows only committed room state."""

import asyncio
import time

import pytest
from backend import signed
from cluster import Cluster
from differential.clients import Signal, join_query, resume, signal, upgrade_status
from differential.run import play_on
from livekit.protocol import models, rtc
from media import Client, together, until

JOIN = "/rtc/v1" + join_query()


@pytest.fixture(scope="module")
def optional_features():
    settings = {"enable_participant_data_blob": True, "token_revocation": {"enabled": True}}
    with Cluster.running(nodes=2, colocate=False, settings=settings) as running:
        yield running


async def identities(run):
    return sorted(one.identity for one in (await run.api("ListParticipants")).participants)


async def revoke(run, identity):
    """Removes a participant, and revokes all tokens that were issued until now."""
    answer = await run.api("RemoveParticipant", identity=identity, revoke_token_ts=int(time.time()) + 1)
    assert not isinstance(answer, str), answer


def test_publish_parameter_is_refused(cluster, room):
    async def scenario(run):
        jwt = run.token("anna")
        await signal(run, "anna")
        assert await upgrade_status(run, "/rtc?protocol=16&publish=screen", jwt) == 400
        assert (await run.request("GET", f"/rtc/validate?publish=screen&access_token={jwt}")).status == 400
        assert await identities(run) == ["anna"]

    play_on(cluster, room, scenario)


def test_token_for_a_room_registers_no_worker(cluster, room):
    async def scenario(run):
        for grants, status in ({"room": room, "roomJoin": True}, 401), ({"room": room}, 401), ({"roomJoin": True}, 401), ({}, 101):
            assert await upgrade_status(run, "/agent", signed(sub="anna", video={"agent": True, **grants})) == status, grants

    play_on(cluster, room, scenario)


async def blob_answer(client, **request):
    """Sends a request about a data blob. Returns the kind of its answer, and that message."""
    await client.send(**request)
    kinds = "request_response", "store_data_blob_response", "get_data_blob_response"
    (answer,) = await until(lambda: client.take_all(kinds), 20, f"an answer to {request}")
    return answer.popitem()


def store_blob(client):
    return blob_answer(client, store_data_blob_request={"blob": {"key": {"generic": "a"}, "contents": b"private"}})


def get_blob(client, identity):
    return blob_answer(client, get_data_blob_request={"participant_identity": identity, "key": {"generic": "a"}})


def test_storing_a_blob_requires_can_update_own_metadata(optional_features, room):
    async def scenario(run):
        anna, ben = await signal(run, "anna", canUpdateOwnMetadata=False), await signal(run, "ben")
        kind, answer = await store_blob(anna)
        assert kind == "request_response" and answer.reason == rtc.RequestResponse.NOT_ALLOWED
        assert (await get_blob(ben, "anna"))[1].reason == rtc.RequestResponse.NOT_FOUND
        assert (await store_blob(ben))[0] == "store_data_blob_response"

    play_on(optional_features, room, scenario)


def test_blobs_of_a_hidden_participant_look_like_those_of_an_absent_one(optional_features, room):
    async def scenario(run):
        anna, ben = await signal(run, "anna"), await signal(run, "ben", hidden=True)
        absent = await get_blob(anna, "carl")
        assert (await store_blob(ben))[0] == "store_data_blob_response"
        # This write follows the blob in the log, so the reader's node has both afterwards.
        await anna.barrier()
        assert await get_blob(anna, "ben") == absent
        assert (await get_blob(ben, "ben"))[1].blob.contents == b"private"

    play_on(optional_features, room, scenario)


def aged(seconds):
    """Returns the claims of a token that is this old."""
    return {"nbf": int(time.time()) - seconds}


def test_token_revocation_section_makes_a_removal_revoke_tokens_older_than_a_minute(optional_features, room):
    async def scenario(run):
        old, recent, other = run.token("anna", aged(90)), run.token("anna", aged(30)), run.token("ben", aged(90))
        await signal(run, "anna")
        assert not isinstance(await run.api("RemoveParticipant", identity="anna"), str)
        await all_nodes_refuse(run, old)
        assert [await upgrade_status(run, JOIN, jwt) for jwt in (old, recent, other)] == [401, 101, 101]

    play_on(optional_features, room, scenario)


def test_token_revocation_section_limits_revoke_token_ts_and_needs_no_participant(optional_features, room):
    async def scenario(run):
        def remove(identity, **fields):
            return run.api("RemoveParticipant", identity=identity, **fields)

        now, jwt = int(time.time()), run.token("absent")
        await signal(run, "anna")
        for seconds in (-90, 90):
            assert await remove("anna", revoke_token_ts=now + seconds) == "400 invalid_argument"
        assert await identities(run) == ["anna"]
        assert (await remove("absent")).startswith("404 not_found")
        assert not isinstance(await remove("absent", revoke_token_ts=now + 30), str)
        await all_nodes_refuse(run, jwt)

    play_on(optional_features, room, scenario)


def test_token_revocation_section_makes_a_demotion_revoke_old_tokens_and_keep_the_session(optional_features, room):
    async def scenario(run):
        old = run.token("anna", aged(90))
        anna = await (await Signal(run).open(JOIN, old)).joined()
        await anna.next("refresh_token")
        await run.api("UpdateParticipant", identity="anna", permission={"can_subscribe": True})
        refreshed = await anna.next("refresh_token")
        await all_nodes_refuse(run, old)
        assert await upgrade_status(run, JOIN, old) == 401
        await anna.barrier()
        assert await resume(run, anna.sid, refreshed)
        again = await (await Signal(run).open(JOIN, refreshed)).joined()
        assert not again.join.participant.permission.can_publish

    play_on(optional_features, room, scenario)


async def all_nodes_refuse(run, jwt):
    """Waits until the validation endpoint of every node answers 401."""
    async with asyncio.timeout(10):
        for _ in run.server.urls:
            url = f"{next(run.api_urls)}/rtc/validate?access_token={jwt}"
            while (await run.http.get(url)).status != 401:
                await asyncio.sleep(0.05)


def test_revoked_token_is_refused_on_every_route(cluster, room):
    async def scenario(run):
        jwt = run.token("anna", roomAdmin=True)

        async def statuses():
            headers = {"Authorization": f"Bearer {jwt}"}
            paths = "/rtc/validate", "/rtc/v1/validate"
            found = [(await run.request("GET", path + join_query(), headers)).status for path in paths]
            answers = [await run.api("ListParticipants", jwt=jwt), await run.api("UpdateRoomMetadata", jwt=jwt, metadata="m")]
            return found + [int(answer[:3]) if isinstance(answer, str) else 200 for answer in answers]

        await signal(run, "anna")
        assert await statuses() == [200] * 4
        await revoke(run, "anna")
        await all_nodes_refuse(run, jwt)
        assert await statuses() == [401] * 4

    play_on(cluster, room, scenario)


def test_restricted_publisher_cannot_mislabel_a_track(cluster, room):
    kinds = {"MICROPHONE": "AUDIO", "SCREEN_SHARE_AUDIO": "AUDIO", "CAMERA": "VIDEO", "SCREEN_SHARE": "VIDEO"}

    async def scenario(run):
        unrestricted = await signal(run, "unrestricted")
        for source, fitting in kinds.items():
            restricted = await signal(run, source, canPublishSources=[source.lower()])
            wrong = {"cid": source, "source": source, "type": "VIDEO" if fitting == "AUDIO" else "AUDIO"}
            await restricted.send(add_track=wrong)
            await restricted.send(add_track={"cid": "fitting", "source": source, "type": fitting})
            assert (await restricted.next("track_published")).cid == "fitting"
            assert (await restricted.next("request_response")).reason == rtc.RequestResponse.NOT_ALLOWED
            await unrestricted.send(add_track=wrong)
            assert (await unrestricted.next("track_published")).cid == source

    play_on(cluster, room, scenario)


@pytest.mark.no_colocation
def test_unmuted_track_is_heard_only_after_the_unmute_commits(own_cluster, room):
    cluster = own_cluster

    async def scenario():
        async with together(*(Client(cluster.url(1), room, name) for name in ("anna", "ben"))) as (anna, ben):
            track = (await anna.publish_tone(440)).track
            await until(lambda: ben.hears("anna", 440), 20, "ben hears anna")
            track.mute()
            await until(lambda: ben.named("track_muted") and ben.hears("anna", 0), 20, "the mute commits")
            with cluster.node(2).frozen(), cluster.node(3).frozen():
                ben.pitches.clear()
                track.unmute()
                await asyncio.sleep(1.5)
                assert not ben.named("track_unmuted")
                assert not any(ben.pitches.get("anna", []))
            await until(lambda: ben.named("track_unmuted") and ben.hears("anna", 440), 30, "the unmute commits")

    asyncio.run(scenario())
