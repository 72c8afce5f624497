"""Data tracks, frame metadata, encryption, MoveParticipant, ForwardParticipant, PerformRpc and LiveKit's flags."""

import asyncio
import collections
import contextlib
import itertools
import subprocess

import pytest
from backend import restart, server_api, signed
from balancer import Balancer
from cluster import ROOT, Cluster, binary, free_port, free_udp_ports
from livekit import api, rtc
from media import Client, draw_counter, together, token, until


@pytest.fixture(scope="module")
def module_cluster():
    """Three nodes with two shards each, for tests that choose each client's home."""
    with Cluster.running(colocate=False, settings={"rtc": {"udp_port": 0, "node_ip": "127.0.0.1", "shards": 2}}) as cluster:
        yield cluster


async def wait_for_playback(listener, identity):
    listener.pitches.clear()
    listener.counters.clear()
    what = f"{listener.identity} hears and sees {identity}"
    await until(lambda: listener.hears(identity, 440) and listener.sees_motion(identity), 30, what)


async def balancer_url(module_cluster):
    """Starts a load balancer that prefers node 1, and returns its URL."""
    front = Balancer([node.port for node in module_cluster.nodes])
    await front.start()
    return front.url


@pytest.mark.parametrize("single", [False, True])
def test_data_tracks_survive_the_loss_of_a_node(module_cluster, room, single):
    async def scenario():
        anna, ben = Client(await balancer_url(module_cluster), room, "anna"), Client(module_cluster.url(2), room, "ben")
        frames, ended = collections.defaultdict(set), []

        async def push(track, payload):
            while track.is_published():
                track.try_push(rtc.DataTrackFrame(payload=payload))
                await asyncio.sleep(0.05)

        async def read(track):
            async for frame in track.subscribe():
                frames[track.info.name].add(bytes(frame.payload))
            ended.append(track.info.name)

        async def flowing(names):
            frames.clear()
            await until(lambda: frames == {name: {name.encode() * 5000} for name in names}, 30, f"frames of {names}")

        for client in (anna, ben):
            client.room.on("data_track_published", lambda track: ben.tasks.append(asyncio.create_task(read(track))))
        async with together(anna, ben, single=single):
            for client, name in ((anna, "a"), (anna, "b"), (ben, "c")):
                track = await client.room.local_participant.publish_data_track(name=name)
                client.tasks.append(asyncio.create_task(push(track, name.encode() * 5000)))
            with pytest.raises(Exception, match="(?i)name"):
                await anna.room.local_participant.publish_data_track(name="a")
            await flowing("abc")
            module_cluster.node(1).kill()
            await restart(module_cluster, 1)
            await until(lambda: anna.named("reconnected"), 30, "anna has resumed")
            await flowing("abc")
            await track.unpublish()
            await until(lambda: ended == ["c"], 20, "only the unpublished track has ended")

    asyncio.run(scenario())


def test_e2ee_media_data_and_frame_metadata_reach_subscribers(cluster, room):
    async def scenario():
        anna, ben = Client(cluster.url(1), room, "anna"), Client(cluster.url(2), room, "ben")
        keys = rtc.E2EEOptions(rtc.KeyProviderOptions(shared_key=b"a key that no node has"))
        for client in (anna, ben):
            await client.room.connect(client.url, token(room, client.identity), rtc.RoomOptions(encryption=keys))
        source, features = rtc.VideoSource(320, 180), [rtc.FrameMetadataFeature.FMF_USER_TIMESTAMP]
        options = rtc.TrackPublishOptions(simulcast=False, frame_metadata_features=features)
        track = rtc.LocalVideoTrack.create_video_track("stamped", source)
        sid = (await anna.room.local_participant.publish_track(track, options)).sid

        async def paint():
            for count in itertools.count():
                source.capture_frame(draw_counter(count, 320, 180), metadata=rtc.FrameMetadata(user_timestamp=1234))
                await asyncio.sleep(0.05)

        anna.tasks.append(asyncio.create_task(paint()))
        await anna.publish_tone(440)
        await wait_for_playback(ben, "anna")
        # Only a track's first `VideoStream` receives frame metadata. `Client` would open that stream itself, so use
        # a plain `rtc.Room`.
        bare, subscribed = rtc.Room(), {}
        bare.on("track_subscribed", lambda _, publication, __: subscribed.update({publication.sid: publication}))
        await bare.connect(cluster.url(3), token(room, "bare"), rtc.RoomOptions(encryption=keys))
        publication = await until(lambda: subscribed.get(sid), 20, "the third client has the track")
        assert (list(publication.frame_metadata_features), publication.encryption_type) == (features, keys.encryption_type)
        async with asyncio.timeout(20), contextlib.aclosing(rtc.VideoStream(publication.track)) as stream:
            async for event in stream:
                if event.metadata and event.metadata.user_timestamp == 1234:
                    break
        await anna.room.local_participant.publish_data("sealed")
        await until(lambda: [packet.data for packet in ben.data] == [b"sealed"], 20, "the encrypted message")
        await asyncio.gather(anna.close(), ben.close(), bare.disconnect())

    asyncio.run(scenario())


@pytest.mark.no_colocation
def test_perform_rpc_reaches_a_participant_from_any_node(cluster, room):
    async def scenario():
        async def perform(node, method, **more):
            body = {"room": room, "destination_identity": "anna", "method": method, "payload": "abc", **more}
            jwt = signed(video={"roomAdmin": True, "room": room})
            return await cluster.post(node, "/twirp/livekit.RoomService/PerformRpc", body, jwt)

        async def slow(_):
            await asyncio.sleep(60)

        async with together(Client(cluster.url(1), room, "anna")) as (anna,):
            anna.room.local_participant.register_rpc_method("upper", lambda call: call.payload.upper())
            anna.room.local_participant.register_rpc_method("slow", slow)
            assert [await perform(node, "upper") for node in (1, 2)] == 2 * [(200, {"payload": "ABC"})]
            assert (await perform(2, "unknown"))[1]["meta"]["rpc_code"] == "1400"
            assert (await perform(2, "upper", destination_identity="ben"))[0] == 404
            assert (await perform(2, "slow", response_timeout_ms=200))[0] in (408, 500)

    asyncio.run(scenario())


def test_move_participant_moves_its_tracks_to_the_new_room(cluster):
    async def scenario():
        anna, ben = Client(cluster.url(1), "lobby-a", "anna"), Client(cluster.url(2), "lobby-a", "ben")
        async with together(anna, ben, carl := Client(cluster.url(3), "lobby-b", "carl")), server_api(cluster.url(2)) as server:
            await asyncio.gather(anna.publish_tone(440), anna.publish_counter(), carl.publish_tone(660))
            await wait_for_playback(ben, "anna")
            move = {"room": "lobby-a", "identity": "anna", "destination_room": "lobby-b"}
            without_grant = signed(video={"roomAdmin": True, "room": "lobby-a"})
            assert (await cluster.post(2, "/twirp/livekit.RoomService/MoveParticipant", move, without_grant))[0] == 401
            await server.room.move_participant(api.MoveParticipantRequest(**move))
            await server.room.get_participant(api.RoomParticipantIdentity(room="lobby-b", identity="anna"))
            await wait_for_playback(carl, "anna")
            await until(lambda: anna.hears("carl", 660) and not ben.room.remote_participants, 20, "anna has moved")
            assert (anna.room.name, list(anna.room.remote_participants)) == ("lobby-b", ["carl"])
            assert not anna.named("disconnected")

    asyncio.run(scenario())


def test_forward_participant_reaches_rooms_on_any_shard_and_node(module_cluster):
    async def scenario():
        # Cover both cases: destination room "c" shares a shard with source room "a", and room "b" does not.
        anna, near = Client(await balancer_url(module_cluster), "a", "anna"), Client(await balancer_url(module_cluster), "b", "near")
        far, beside = Client(module_cluster.url(2), "b", "far"), Client(module_cluster.url(2), "c", "beside")
        async with together(anna, near, far, beside), server_api(module_cluster.url(3)) as server:
            await anna.publish_tone(440)
            for room in "bc":
                request = api.ForwardParticipantRequest(room="a", identity="anna", destination_room=room)
                await server.room.forward_participant(request)
            await anna.publish_counter()
            await asyncio.gather(*(wait_for_playback(one, "anna") for one in (near, far, beside)))
            module_cluster.node(1).kill()
            await restart(module_cluster, 1)
            await asyncio.gather(*(wait_for_playback(one, "anna") for one in (near, far, beside)))
            await server.room.remove_participant(api.RoomParticipantIdentity(room="c", identity="anna"))
            await until(lambda: not beside.room.remote_participants, 20, "one forward has ended")
            await wait_for_playback(far, "anna")
            # Speaker detection needs up to 700 ms of audio. The steps above may finish sooner, so wait for the
            # event.
            await until(lambda: far.named("active_speakers_changed"), 10, "anna is an active speaker")
            assert not anna.room.remote_participants
            await anna.close()
            await until(lambda: "anna" not in far.room.remote_participants, 20, "the copy leaves with its original")

    asyncio.run(scenario())


@contextlib.contextmanager
def started_like_livekit(cluster, flags):
    node = cluster.node(1)
    ports = f"--port {node.port} --udp-port 0 --rtc.tcp_port={free_port()} --cluster.bind {node.cluster_address}"
    line = f"--bind 127.0.0.1 {ports} --admin.bind {node.admin_address}".split()
    with node.log.open("w") as log:
        node.process = subprocess.Popen([binary(), *line, *flags], cwd=node.folder, stdout=log, stderr=log)
    try:
        cluster.wait(node.healthy, 20, "the node serves")
        yield
    finally:
        node.stop()


def test_livekit_config_file_and_flags_start_a_node():
    cluster = Cluster(nodes=1)
    node = cluster.node(1)
    first = free_udp_ports(2)
    media = f"port_range_start: {first}, port_range_end: {first + 1}"
    node.config.write_text(f"keys: {{devkey: secret}}\nredis: {{address: 'localhost:{free_port()}'}}\nrtc: {{{media}}}\n")
    checked = cluster.cli("config", "check", str(node.config)).stdout
    # These are listed as settings that apply, and no warning names them.
    named = [line.split(": ")[0] for line in checked.splitlines() if "redis" in line or "port_range" in line]
    assert sorted(named) == ["redis.address", "rtc.port_range_end", "rtc.port_range_start"]
    flags = ["--config", str(node.config), "--audio.active_level", "30"]
    assert "rtc.udp_port" in cluster.cli(*flags, "--rtc.udp_prot=1", check=False).stderr
    # Start twice, to check that the node also starts from an existing data directory.
    for _ in range(2):
        with started_like_livekit(cluster, flags):
            (warning,) = [text for text in node.log.read_text().splitlines() if "no effect" in text]
            assert "audio" in warning and "redis" not in warning and "port_range" not in warning
            assert f"udp_port={first}" in node.log.read_text()
    cluster.check_logs()


def test_livekit_command_line_flags_for_api_keys_region_and_turn_are_accepted(tmp_path):
    cluster, keys = Cluster(nodes=1), tmp_path / "keys.yaml"
    subprocess.run([ROOT / "tests/certificate.sh", tmp_path, "DNS:localhost"], check=True, capture_output=True)
    keys.touch(0o600)
    keys.write_text("devkey: secret")
    body = f"---\nnovelty: 1\nturn: {{enabled: true, domain: localhost, tls_port: {free_port()}}}"
    flags = f"--region fra --node-ip 127.0.0.9 --turn-cert {tmp_path}/cert.pem --turn-key {tmp_path}/key.pem".split()
    for source in (["--keys", "devkey: secret"], ["--key-file", keys]):
        with started_like_livekit(cluster, [*flags, *source, "--config-body", body, "--disable-strict-config"]):
            rooms = cluster.post(1, "/twirp/livekit.RoomService/ListRooms", {}, signed(video={"roomList": True}))
            assert asyncio.run(rooms)[0] == 200
            nodes = cluster.cli("admin", "--address", cluster.node(1).admin_address, "--json", "nodes").stdout
            assert '"fra"' in nodes and "media_addresses=[127.0.0.9" in cluster.node(1).log.read_text()
    cluster.check_logs()
