"""RoomService calls from LiveKit's Python server SDK to any node of the cluster."""

import asyncio
import time

import aiohttp
import jwt
import pytest
from livekit import api, rtc
from media import KEY, SECRET, Client, together, until


def with_api(cluster, node, scenario):
    async def run():
        client = api.LiveKitAPI(cluster.url(node), KEY, SECRET)
        try:
            await scenario(client)
        finally:
            await client.aclose()

    asyncio.run(run())


def test_rooms_are_created_listed_changed_and_deleted(cluster, room):
    async def scenario(client):
        made = await client.room.create_room(
            api.CreateRoomRequest(name=room, empty_timeout=77, max_participants=9, metadata="deck")
        )
        assert made.sid.startswith("RM_")
        assert (made.name, made.empty_timeout, made.max_participants, made.metadata) == (room, 77, 9, "deck")
        again = await client.room.create_room(api.CreateRoomRequest(name=room))
        assert again.sid == made.sid
        listed = await client.room.list_rooms(api.ListRoomsRequest(names=[room]))
        assert [found.sid for found in listed.rooms] == [made.sid]
        changed = await client.room.update_room_metadata(
            api.UpdateRoomMetadataRequest(room=room, metadata="hold")
        )
        assert changed.metadata == "hold"
        await client.room.delete_room(api.DeleteRoomRequest(room=room))
        listed = await client.room.list_rooms(api.ListRoomsRequest(names=[room]))
        assert not listed.rooms

    with_api(cluster, 3, scenario)


def test_participants_are_listed_changed_muted_and_removed(cluster, room):
    async def scenario(client):
        one = Client(cluster.url(1), room, "one")
        two = Client(cluster.url(2), room, "two")
        async with together(one, two):
            publication = await one.publish_tone(440)
            await until(lambda: two.hears("one", 440), 15, "two hears one")
            listed = await client.room.list_participants(api.ListParticipantsRequest(room=room))
            assert {found.identity for found in listed.participants} == {"one", "two"}
            found = await client.room.get_participant(
                api.RoomParticipantIdentity(room=room, identity="one")
            )
            assert [track.sid for track in found.tracks] == [publication.sid]

            await client.room.update_participant(
                api.UpdateParticipantRequest(
                    room=room, identity="one", metadata="mate", name="Starbuck", attributes={"a": "b"}
                )
            )
            seen = two.room.remote_participants["one"]
            await until(
                lambda: (seen.metadata, seen.name, seen.attributes) == ("mate", "Starbuck", {"a": "b"}),
                5,
                "the change reaches two",
            )

            muted = await client.room.mute_published_track(
                api.MuteRoomTrackRequest(room=room, identity="one", track_sid=publication.sid, muted=True)
            )
            assert muted.track.muted
            await until(lambda: two.named("track_muted"), 5, "two is notified of the mute")

            await client.room.send_data(
                api.SendDataRequest(room=room, data=b"ahoy", kind=0, topic="bridge")
            )
            for receiver in (one, two):
                await until(lambda: [p.data for p in receiver.data] == [b"ahoy"], 5, "data of the server")
                assert receiver.data[0].topic == "bridge" and receiver.data[0].participant is None

            await client.room.remove_participant(
                api.RoomParticipantIdentity(room=room, identity="one")
            )
            await until(lambda: one.named("disconnected"), 10, "one is disconnected")
            ((reason,),) = one.named("disconnected")
            assert reason == rtc.DisconnectReason.PARTICIPANT_REMOVED
            await until(lambda: "one" not in two.room.remote_participants, 5, "two sees one leave")

    with_api(cluster, 3, scenario)


def test_removed_participant_can_rejoin_unless_its_tokens_are_revoked(cluster, room):
    now = int(time.time())
    claims = {"iss": KEY, "sub": "one", "exp": now + 3600, "video": {"roomJoin": True, "room": room}}
    # Server SDKs differ in how they write a token's issue time.
    times = [{"nbf": now - 10}, {"nbf": 0}, {}, {"nbf": 0, "iat": now}]
    tokens = [jwt.encode(claims | issued, SECRET) for issued in times]

    async def scenario(client):
        async def join_and_remove(token, **options):
            async with together(Client(cluster.url(1), room, "one", jwt=token)) as (one,):
                await client.room.remove_participant(api.RoomParticipantIdentity(room=room, identity="one", **options))
                await until(lambda: one.named("disconnected"), 10, "one is disconnected")

        for token in tokens:
            await join_and_remove(token)
        await join_and_remove(tokens[0], revoke_token_ts=now - 5)
        async with aiohttp.ClientSession() as http:
            for token in tokens[:3]:
                with pytest.raises(aiohttp.WSServerHandshakeError, match="401"):
                    await http.ws_connect(f"{cluster.url(2)}/rtc?access_token={token}")
        await join_and_remove(tokens[3])

    with_api(cluster, 1, scenario)


def test_revoking_can_publish_unpublishes_tracks(cluster, room):
    async def scenario(client):
        one = Client(cluster.url(1), room, "one")
        two = Client(cluster.url(2), room, "two")
        async with together(one, two):
            await one.publish_tone(440)
            await until(lambda: two.hears("one", 440), 15, "two hears one")
            await client.room.update_participant(
                api.UpdateParticipantRequest(
                    room=room,
                    identity="one",
                    permission=api.ParticipantPermission(can_subscribe=True, can_publish=False),
                )
            )
            await until(lambda: two.named("track_unpublished"), 10, "the track is gone")
            await until(lambda: not one.room.local_participant.permissions.can_publish, 5, "one is notified")

    with_api(cluster, 2, scenario)


@pytest.mark.no_colocation
def test_update_subscriptions_api_subscribes_a_participant_to_a_track_on_another_node(cluster, room):
    async def scenario(client):
        one = await Client(cluster.url(1), room, "one").connect()
        two = await Client(cluster.url(2), room, "two").connect(auto_subscribe=False)
        try:
            publication = await one.publish_tone(440)
            await until(lambda: "one" in two.room.remote_participants, 5, "one is known")
            await client.room.update_subscriptions(
                api.UpdateSubscriptionsRequest(
                    room=room, identity="two", track_sids=[publication.sid], subscribe=True
                )
            )
            await until(lambda: two.hears("one", 440), 15, "two hears one")
        finally:
            await asyncio.gather(one.close(), two.close())

    with_api(cluster, 3, scenario)


def test_deleting_a_room_disconnects_all_participants(cluster, room):
    async def scenario(client):
        one = Client(cluster.url(1), room, "one")
        two = Client(cluster.url(2), room, "two")
        async with together(one, two):
            await client.room.delete_room(api.DeleteRoomRequest(room=room))
            for receiver in (one, two):
                await until(lambda: receiver.named("disconnected"), 10, "disconnected")
                ((reason,),) = receiver.named("disconnected")
                assert reason == rtc.DisconnectReason.ROOM_DELETED

    with_api(cluster, 3, scenario)


def test_api_requests_without_the_required_grant_are_rejected(cluster, room):
    async def scenario(client):
        await client.room.create_room(api.CreateRoomRequest(name=room))
        jwt = api.AccessToken(KEY, SECRET).with_identity("x").with_grants(api.VideoGrants()).to_jwt()
        for method in ("CreateRoom", "ListRooms", "DeleteRoom", "ListParticipants", "UpdateRoomMetadata"):
            status, body = await cluster.post(
                1, f"/twirp/livekit.RoomService/{method}", {"name": room, "room": room}, jwt
            )
            assert status in (401, 403), method
            assert body["code"] in ("unauthenticated", "permission_denied"), method
        listed = await client.room.list_rooms(api.ListRoomsRequest(names=[room]))
        assert len(listed.rooms) == 1
        with pytest.raises(api.TwirpError) as failure:
            await client.room.get_participant(api.RoomParticipantIdentity(room=room, identity="absent"))
        assert failure.value.code == "not_found"

    with_api(cluster, 1, scenario)


def test_a_full_room_refuses_joins(cluster, room):
    async def scenario(client):
        await client.room.create_room(api.CreateRoomRequest(name=room, max_participants=1))
        one = Client(cluster.url(1), room, "one")
        async with together(one):
            two = Client(cluster.url(2), room, "two")
            with pytest.raises(rtc.ConnectError):
                await two.connect()
            listed = await client.room.list_participants(api.ListParticipantsRequest(room=room))
            assert [found.identity for found in listed.participants] == ["one"]

    with_api(cluster, 3, scenario)
