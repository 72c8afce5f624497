"""What a token opens ends with its removal or revocation, and media follows only committed room state."""

import asyncio
import time

import pytest
from differential.clients import Signal, join_query, publisher, signal, upgrade_status
from differential.run import play_on
from livekit.protocol import models, rtc
from media import Client, together, until


async def identities(run):
    return sorted(one.identity for one in (await run.api("ListParticipants")).participants)


async def revoke(run, identity):
    """Removes a participant, and revokes all tokens that were issued until now."""
    answer = await run.api("RemoveParticipant", identity=identity, revoke_token_ts=int(time.time()) + 1)
    assert not isinstance(answer, str), answer


def test_publish_only_participants_are_removed_with_their_owner(cluster, room):
    async def scenario(run):
        await signal(run, "anna")
        owned = [await publisher(run, run.token("anna"), name) for name in ("screen", "camera")]
        await signal(run, "anna#ordinary")
        await publisher(run, run.token("ben"), "screen")
        await run.api("RemoveParticipant", identity="anna")
        for client in owned:
            assert (await client.next("leave")).reason == models.PARTICIPANT_REMOVED
        assert await identities(run) == ["anna#ordinary", "ben#screen"]
        # Without a revocation, the token stays valid.
        await publisher(run, run.token("anna"), "screen")

    play_on(cluster, room, scenario)


def test_revocation_covers_the_tokens_of_publish_only_participants(cluster, room):
    async def scenario(run):
        original, ordinary = run.token("anna"), run.token("anna#ordinary")
        await signal(run, "anna")
        screen = await publisher(run, original, "screen")
        refreshed = await screen.next("refresh_token")
        assert await upgrade_status(run, "/rtc?protocol=16&publish=other", refreshed) == 401
        # A full reconnect uses the refreshed token, and gets another one.
        screen = await publisher(run, refreshed, "screen")
        assert screen.identity == "anna#screen"
        tokens = {"original": original, "refreshed": refreshed, "refreshed twice": await screen.next("refresh_token")}
        await revoke(run, "anna")
        await all_nodes_refuse(run, original)
        joins = ["/rtc?protocol=16", "/rtc?protocol=16&publish=screen"]
        resumes = [f"{path}&reconnect=1&sid={screen.sid}" for path in joins]
        for name, jwt in tokens.items():
            for path in *joins, "/rtc/v1" + join_query():
                assert await upgrade_status(run, path, jwt) == 401, (name, path)
            for path in *resumes, "/rtc/v1" + join_query(reconnect=True, participant_sid=screen.sid):
                client = await Signal(run).open(path, jwt)
                await client.next("closed")
                assert [kind for kind, _ in client.received] == ["leave"], (name, path)
        assert await identities(run) == []
        assert await upgrade_status(run, "/rtc?protocol=16", ordinary) == 101

    play_on(cluster, room, scenario)


async def all_nodes_refuse(run, jwt):
    """Waits until the validation endpoint of every node answers 401."""
    async with asyncio.timeout(10):
        for _ in run.server.urls:
            url = f"{next(run.api_urls)}/rtc/validate?access_token={jwt}"
            while (await run.http.get(url)).status != 401:
                await asyncio.sleep(0.05)


def test_revoked_token_is_refused_on_every_route(cluster, room):
    async def scenario(run):
        jwt = run.token("anna", roomAdmin=True, agent=True)

        async def statuses():
            headers = {"Authorization": f"Bearer {jwt}"}
            paths = "/rtc/validate", "/rtc/v1/validate"
            found = [(await run.request("GET", path + join_query(), headers)).status for path in paths]
            answers = [await run.api("ListParticipants", jwt=jwt), await run.api("UpdateRoomMetadata", jwt=jwt, metadata="m")]
            found += [int(answer[:3]) if isinstance(answer, str) else 200 for answer in answers]
            return [*found, await upgrade_status(run, "/agent", jwt)]

        await signal(run, "anna")
        assert await statuses() == [200, 200, 200, 200, 101]
        await revoke(run, "anna")
        await all_nodes_refuse(run, jwt)
        assert await statuses() == [401] * 5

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
