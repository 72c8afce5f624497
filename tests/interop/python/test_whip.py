"""WHIP and WHEP: real encoders and players, the offers of other clients, and bad requests."""

import asyncio
import contextlib
import json
import re
import time

import pytest
import test_js
from backend import join_token
from cluster import Cluster
from differential.clients import peer
from differential.run import play_on
from livekit import api, rtc
from media import Client, together, token, until
from test_audience import until_equal
from test_codecs import long
from whip import ENCODER, H264, INSTANT_PICTURE, OPUS, RESTART, TIMEOUT, TRICKLE, VP8
from whip import create, ffmpeg, libdatachannel, offer, participants, plays, send, write_clip

PLAYER = offer(direction="recvonly")


@pytest.fixture(scope="module")
def instant_cluster():
    with Cluster.running(colocate=False, settings=INSTANT_PICTURE) as running:
        yield running


@contextlib.asynccontextmanager
async def stream(cluster, room, identity, kill=False, **grants):
    """Publishes with FFmpeg through node 1. Yields the sids of its tracks, once players can get them."""

    async def state():
        return (await participants(cluster.url(1), room))[identity].state

    async with ffmpeg(f"{cluster.url(1)}/whip/v1", token(room, identity, **grants), kill=kill):
        await until_equal(state, api.ParticipantInfo.ACTIVE, f"the state of {identity}")
        yield {track.sid for track in (await participants(cluster.url(1), room))[identity].tracks}


@pytest.mark.no_colocation
def test_ffmpeg_publishes_to_an_sdk_client_on_another_node(cluster, room):
    async def scenario():
        async with together(Client(cluster.url(2), room, "anna")) as (anna,):
            async with ffmpeg(f"{cluster.url(1)}/whip/v1", token(room, "ffmpeg")) as encoder:
                await plays(anna, "ffmpeg")
                listed = (await participants(cluster.url(3), room))["ffmpeg"]
            assert encoder.returncode == 0
            assert set(await participants(cluster.url(3), room)) == {"anna"}
            [(left,)] = await until(lambda: anna.named("participant_disconnected"), TIMEOUT, "FFmpeg leaves")
        assert left.disconnect_reason == rtc.DisconnectReason.CLIENT_INITIATED
        assert (listed.kind, listed.state) == (api.ParticipantInfo.STANDARD, api.ParticipantInfo.ACTIVE)
        assert {(track.name, track.source, track.mime_type) for track in listed.tracks} == {
            ("synthesized-camera", api.TrackSource.CAMERA, "video/H264"),
            ("synthesized-microphone", api.TrackSource.MICROPHONE, "audio/opus"),
        }

    asyncio.run(scenario())


@pytest.mark.no_colocation
def test_libdatachannel_publishes_to_an_sdk_client_on_another_node(cluster, room, tmp_path):
    async def scenario():
        async with libdatachannel(f"{cluster.url(1)}/whip/v1", token(room, "obs"), write_clip(tmp_path)) as encoder:
            async with together(Client(cluster.url(2), room, "anna")) as (anna,):
                await plays(anna, "obs")
        assert encoder.returncode == 0
        assert await participants(cluster.url(3), room) == {}

    asyncio.run(scenario())


def test_ffmpeg_publishes_as_the_dtls_client(cluster, room):
    async def scenario():
        async with ffmpeg(f"{cluster.url(1)}/whip/v1", token(room, "ffmpeg"), "--flags=dtls_active"):
            async with together(Client(cluster.url(1), room, "anna")) as (anna,):
                await plays(anna, "ffmpeg")

    asyncio.run(scenario())


@pytest.mark.no_colocation
@pytest.mark.parametrize("widths", ["480 320 160", *long("640 480 320 160", "160 480")])
@pytest.mark.alone("keeps a core busy")
def test_simulcast_without_declared_sizes_gives_each_player_a_fitting_layer(cluster, room, tmp_path, widths):
    sizes = [(width, width * 9 // 16) for width in map(int, widths.split())]
    clips = [write_clip(tmp_path, f"--width={width}", f"--kbps={width // 2}") for width, _ in sizes]

    async def scenario(run):
        async def shown():
            return anna.client.sizes.get("obs")

        async with libdatachannel(f"{cluster.url(2)}/whip/v1", run.token("obs"), *clips):
            anna = await peer(run, "anna", decodes=True)
            await plays(anna.client, "obs")
            (track,) = (one for one in (await run.api("GetParticipant", identity="obs")).tracks if one.layers)
            layers = [(one.width, one.height) for one in sorted(track.layers, key=lambda one: one.quality)]
            # A node uses at most three layers.
            assert layers == sorted(set(layers) & set(sizes)) and len(layers) == min(len(sizes), 3)
            assert (track.width, track.height) == layers[-1] == max(sizes)
            for width, height, expected in (128, 72, layers[0]), (1280, 720, layers[-1]):
                await anna.send(track_setting={"track_sids": [track.sid], "width": width, "height": height})
                await until_equal(shown, expected, f"the picture of a player {width} wide")
                await plays(anna.client, "obs")
                assert await shown() == expected

    play_on(cluster, room, scenario)


@pytest.mark.no_colocation
@pytest.mark.parametrize(("fixture", "age"), [("instant_cluster", 0), pytest.param("cluster", 60, marks=pytest.mark.long)], ids=["setting", "old_token"])
def test_late_sdk_client_starts_from_the_last_key_frame_of_ffmpeg(request, room, fixture, age):
    cluster = request.getfixturevalue(fixture)

    def late(node):
        return Client(cluster.url(node), room, f"late-{node}", jwt=join_token(room, f"late-{node}", nbf=int(time.time()) - age))

    async def scenario():
        async with ffmpeg(f"{cluster.url(1)}/whip/v1", token(room, "ffmpeg"), "--gop=1000", "--kbps=1500"):
            # The key frame is now too old, and its group of pictures too large, for a source that answers PLI.
            await asyncio.sleep(4)
            async with together(late(1), late(2)) as clients:
                for client in clients:
                    await until(lambda: max(client.counters.get("ffmpeg", [0])) > 125, TIMEOUT, client.identity)

    asyncio.run(scenario())


@pytest.mark.alone("uses a browser")
def test_chromium_plays_with_whep_and_publishes_with_whip(instant_cluster):
    nodes = json.dumps([{"url": instant_cluster.url(node)} for node in (1, 2, 3)])
    test_js.run("whip.test.mjs", 300, FLOTILLA_NODES=nodes, FLOTILLA_ENCODER=json.dumps(ENCODER, default=str))


def test_offers_in_the_shapes_of_ffmpeg_and_gstreamer_are_accepted(cluster, room):
    ffmpeg_8_0 = [*H264[:2], "a=fmtp:106 level-asymmetry-allowed=1;packetization-mode=1;profile-level-id=422000c"]
    bundled_opus = ["m=audio 0 UDP/TLS/RTP/SAVPF 111", "a=bundle-only"]
    mids = ("video0", "audio1")
    sink = offer(H264, [*bundled_opus, "a=rtpmap:111 OPUS/48000/2"], mids=mids)
    source = offer(H264[:2], [*bundled_opus, "a=rtpmap:111 OPUS/48000"], mids=mids, direction="recvonly")

    async def scenario():
        async with stream(cluster, room, "camera"):
            await post_offers()

    async def post_offers():
        for identity, path, sdp, direction in (
            ("ffmpeg", "whip", offer(OPUS, ffmpeg_8_0, setup="passive"), "recvonly"),
            ("sink", "whip", sink, "recvonly"),
            ("source", "whep", source, "sendonly"),
        ):
            created = await create(f"{cluster.url(1)}/{path}/v1", token(room, identity), sdp)
            answer = created.text
            assert sorted(re.findall(r"m=(\w+) [1-9]\d* \S+ (\d+)", answer)) == [("audio", "111"), ("video", "106")], answer
            assert answer.count(f"a={direction}") == 2, answer
            assert "a=setup:active" in answer or identity != "ffmpeg"
            # FFmpeg uses only the first candidate, and OBS needs a path without a query.
            assert re.search(r"a=candidate:\S+ 1 (\w+) .* typ (\w+)", answer).groups() == ("udp", "host")
            sid = (await participants(cluster.url(1), room))[identity].sid
            resource, _, ufrag_hash = created.headers["Location"].partition(".")
            assert (resource, bool(ufrag_hash)) == (f"/{path}/v1/{sid}", path == "whep")
            assert f"a=ice-ufrag:{created.headers['ETag'][1:-1]}\r\n" in answer

    asyncio.run(scenario())


def test_bad_whip_requests_get_their_status_and_disturb_nobody(cluster, room):
    whip, whep, jwt, player = "/whip/v1", "/whep/v1", token(room, "ffmpeg"), token(room, "player")
    theora = ["m=video 9 UDP/TLS/RTP/SAVPF 96", "a=rtpmap:96 theora/90000"]

    async def scenario():
        async with ffmpeg(cluster.url(1) + whip, jwt), together(Client(cluster.url(2), room, "anna")) as (anna,):
            await plays(anna, "ffmpeg")
            sid = (await participants(cluster.url(1), room))["ffmpeg"].sid
            own, unknown, any_tag = f"{whip}/{sid}", f"{whip}/PA_doesnotexist", {"If_Match": "*"}
            cases = {
                "malformed offer": (400, "POST", whip, jwt, "hello", {}),
                "empty offer": (400, "POST", whep, jwt, "", {}),
                "no fingerprint": (400, "POST", whip, jwt, offer().replace("a=fingerprint", "a=other"), {}),
                "malformed fragment": (400, "PATCH", own, jwt, "hello", any_tag),
                "restart without a password": (400, "PATCH", own, jwt, "a=ice-ufrag:next\r\n", any_tag),
                "no token": (401, "POST", whip, None, offer(), {}),
                "wrong signature": (401, "POST", whip, jwt[:-8] + 8 * "A", offer(), {}),
                "wrong stream key": (401, "POST", "/w", 36 * "k", offer(), {}),
                "wrong stream key in the path": (401, "POST", "/w/wrong", None, offer(), {}),
                "DELETE without a token": (401, "DELETE", own, None, None, {}),
                "may not publish": (403, "POST", whip, token(room, "ffmpeg", can_publish=False), offer(), {}),
                "may not subscribe": (403, "POST", whep, token(room, "ffmpeg", can_subscribe=False), PLAYER, {}),
                "DELETE of a wrong sid": (404, "DELETE", unknown, jwt, None, {}),
                "PATCH of a wrong sid": (404, "PATCH", unknown, jwt, TRICKLE, any_tag),
                "DELETE by another identity": (404, "DELETE", own, token(room, "anna"), None, {}),
                "PATCH by another identity": (404, "PATCH", own, token(room, "anna"), RESTART, any_tag),
                "DELETE in an unknown room": (404, "DELETE", own, token(f"no-{room}", "ffmpeg"), None, {}),
                "unknown room": (404, "POST", whep, token(f"no-{room}", "player"), PLAYER, {}),
                "publisher without tracks": (404, "POST", f"{whep}?participant=anna", player, PLAYER, {}),
                "stale ETag": (412, "PATCH", own, jwt, TRICKLE, {"If_Match": '"stale"'}),
                "oversized offer": (413, "POST", whip, jwt, offer() + 30_000 * "a=x\r\n", {}),
                "offer as JSON": (415, "POST", whip, jwt, offer(), {"content_type": "application/json"}),
                "fragment as SDP": (415, "PATCH", own, jwt, TRICKLE, {"content_type": "application/sdp", **any_tag}),
                "unsupported codec": (422, "POST", whip, jwt, offer(OPUS, theora), {}),
                "player without the codec": (422, "POST", whep, player, offer(VP8, direction="recvonly"), {}),
                "no If-Match": (428, "PATCH", own, jwt, TRICKLE, {}),
            }
            wrong = {}
            for node in 1, 3:
                for name, (status, method, path, bearer, body, headers) in cases.items():
                    response = await send(method, cluster.url(node) + path, bearer, body, **headers)
                    if response.status != status or not response.text:
                        wrong[name, node] = (response.status, response.text)
            assert not wrong, wrong
            listed = await participants(cluster.url(1), room)
            assert (set(listed), listed["ffmpeg"].sid) == ({"anna", "ffmpeg"}, sid)
            await plays(anna, "ffmpeg")

    asyncio.run(scenario())


def test_player_gets_no_hidden_publisher_and_replaces_no_publisher(cluster, room):
    async def scenario():
        url = f"{cluster.url(1)}/whep/v1"
        async with stream(cluster, room, "camera", hidden=True):
            assert (await send("POST", url, token(room, "player"), PLAYER)).status == 404
            assert (await send("POST", url, token(room, "camera"), PLAYER)).status == 409
            assert list(await participants(cluster.url(1), room)) == ["camera"]

    asyncio.run(scenario())


def test_player_chooses_a_publisher_and_may_send_its_token_in_the_query(cluster, room):
    async def scenario():
        url, jwt = f"{cluster.url(2)}/whep/v1", token(room, "player")
        async with stream(cluster, room, "first") as first, stream(cluster, room, "second") as second:
            # Some players omit `Bearer`.
            response = await send("POST", url, None, PLAYER, Authorization=jwt)
            assert set(re.findall(r"TR_\w+", response.text)) == first
            created = await create(f"{url}?access_token={jwt}&participant=second", None, PLAYER)
            assert set(re.findall(r"TR_\w+", created.text)) == second
            assert (await send("DELETE", cluster.url(3) + created.headers["Location"])).status == 200

    asyncio.run(scenario())


def test_whep_player_of_a_large_room_is_a_viewer(room):
    async def scenario(cluster):
        async with stream(cluster, room, "ffmpeg"):
            jwt = token(room, "player")
            created = await create(f"{cluster.url(2)}/whep/v1", jwt, PLAYER)
            assert created.text.count("a=sendonly") == 2
            logged = await asyncio.to_thread(cluster.admin, "participants", room)
            assert [one["identity"] for one in logged["participants"]] == ["ffmpeg"]
            resource, etag = cluster.url(1) + created.headers["Location"], created.headers["ETag"]
            assert (await send("PATCH", resource, jwt, TRICKLE, If_Match=etag)).status == 204
            assert (await send("PATCH", resource, jwt, RESTART, If_Match="*")).status == 200
            assert (await send("PATCH", resource, jwt, TRICKLE, If_Match=etag)).status == 412
            assert (await send("DELETE", resource, jwt)).status == 200
            assert set(await participants(cluster.url(1), room)) == {"ffmpeg"}
            assert (await send("DELETE", resource, jwt)).status == 404

    with Cluster.running(nodes=2, colocate=False, settings={"room": {"audience_after": 1}}) as cluster:
        asyncio.run(scenario(cluster))


def test_any_node_takes_whip_requests_for_a_colocated_room(cluster, room):
    room = cluster.room_on(1, room)

    async def scenario():
        async with together(Client(cluster.url(1), room, "anna")) as (anna,):
            async with ffmpeg(f"{cluster.url(2)}/whip/v1", token(room, "ffmpeg")):
                await plays(anna, "ffmpeg")
                jwt, candidates = token(room, "player"), set()
                # Node 2 is not the room's node, and forwards the requests.
                for url in cluster.url(1), cluster.url(2):
                    for path, sdp in ("whip", offer()), ("whep", PLAYER):
                        created = await create(f"{url}/{path}/v1", jwt, sdp)
                        candidates.add(re.search("a=candidate:.*", created.text)[0])
                        resource = url + created.headers["Location"]
                        assert (await send("PATCH", resource, jwt, RESTART, If_Match="*")).status == 200
                        assert (await send("DELETE", resource, jwt)).status == 200
                assert len(candidates) == 1, candidates
            assert set(await participants(cluster.url(1), room)) == {"anna"}

    asyncio.run(scenario())


@pytest.mark.long
def test_abandoned_whip_sessions_time_out(cluster, room):
    async def scenario():
        async with stream(cluster, room, "killed", kill=True):
            created = await create(f"{cluster.url(1)}/whip/v1", token(room, "never-connects"))
            await create(f"{cluster.url(2)}/whep/v1", token(room, "player"), PLAYER)
        start, present = time.monotonic(), None
        while present != set():
            assert time.monotonic() < start + 60, f"{present} remain"
            await asyncio.sleep(0.5)
            if present != (present := set(await participants(cluster.url(3), room))):
                print(f"after {time.monotonic() - start:.0f} s: {present}")
        resource = cluster.url(3) + created.headers["Location"]
        assert (await send("DELETE", resource, token(room, "never-connects"))).status == 404

    asyncio.run(scenario())
