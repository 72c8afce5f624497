"""Recordings by the nodes themselves, decoded by FFmpeg and Chromium. `pytest -s` prints the measurements."""

import asyncio
import contextlib
import json
import os
import pathlib
import re
import shutil
import time

import numpy
import pytest
from backend import Receiver, join_token, restart, server_api
from cluster import Cluster, free_port
from livekit import api, rtc
from media import KEY, SAMPLE_RATE, Client, together, token, until, without_sdk_logs
from recordings import BUCKET, S3, S3_SECRET, Audio, lossy_uplink, play_in_chromium, speak, video_frames
from test_audience import until_equal
from test_go import program  # noqa: F401
from test_regions import backups, failing_over
from test_whip import stream
from whip import HERTZ, libdatachannel, participants, publishing, write_clip

CALL_SECONDS = int(os.environ.get("RECORDING_SECONDS", "600"))
KILLS = int(os.environ.get("RECORDING_KILLS", "20"))
LOW, HIGH, THIRD = 400, 1000, 1600
LEFT, RIGHT = 0, 1
GAP_MAX = 3
Status = api.EgressStatus


def recording_cluster(nodes=3, failure_detection="2s", regions=None, colocate=True, **recording):
    webhook = {"api_key": KEY, "allow_own_addresses": True}
    settings = {"recording": recording, "webhook": webhook, "cluster": {"failure_detection": failure_detection}}
    return Cluster.running(nodes=nodes, settings=settings, regions=regions, colocate=colocate)


@pytest.fixture(autouse=True)
def quiet_sdk():
    with without_sdk_logs():
        yield


@pytest.fixture(scope="module")
def s3(tmp_path_factory):
    store = S3(tmp_path_factory.mktemp("s3"))
    try:
        store.start()
        yield store
    finally:
        store.kill()


@pytest.fixture(scope="module")
def single(tmp_path_factory):
    """One node with a folder, which tests share."""
    with recording_cluster(1, directory=str(tmp_path_factory.mktemp("recordings"))) as cluster:
        yield cluster


@pytest.fixture
def room(room):
    """A room name that is also a plain file name."""
    return room.replace("[", "-").replace("]", "")


def mix(room, store=None, filepath="{room_name}/call.ogg", **more):
    output = api.EncodedFileOutput(filepath=filepath, s3=store)
    return api.RoomCompositeEgressRequest(room_name=room, file_outputs=[output], **{"audio_only": True, **more})


def one_track(room, sid, store=None):
    output = api.DirectFileOutput(filepath="{room_name}/{track_id}", s3=store)
    return api.TrackEgressRequest(room_name=room, track_id=sid, file=output)


def agent_client(url, room):
    return Client(url, room, "agent", jwt=join_token(room, "agent", kind="agent"))


class Egress:
    """An egress, as a backend sees it through one node."""

    def __init__(self, url, egress_id):
        self.url, self.id = url, egress_id

    @classmethod
    async def start(cls, url, request):
        async with server_api(url) as server:
            start = {
                api.RoomCompositeEgressRequest: server.egress.start_room_composite_egress,
                api.TrackEgressRequest: server.egress.start_track_egress,
                api.TrackCompositeEgressRequest: server.egress.start_track_composite_egress,
                api.ParticipantEgressRequest: server.egress.start_participant_egress,
                api.StartEgressRequest: server.egress.start_egress,
            }[type(request)]
            return cls(url, (await start(request)).egress_id)

    @classmethod
    async def active(cls, url, request):
        """Starts an egress, and waits for its first media."""
        egress = await cls.start(url, request)
        egress.started_at = (await egress.reaches(Status.EGRESS_ACTIVE)).file_results[0].started_at / 1e9
        return egress

    async def until(self, condition, seconds=40):
        deadline = time.monotonic() + seconds
        async with server_api(self.url) as server:
            while True:
                (info,) = (await server.egress.list_egress(api.ListEgressRequest(egress_id=self.id))).items
                assert S3_SECRET not in str(info)
                if condition(info):
                    return info
                assert not info.ended_at and time.monotonic() < deadline, str(info)
                await asyncio.sleep(0.1)

    async def reaches(self, status):
        return await self.until(lambda info: info.status == status)

    async def stop(self, status=Status.EGRESS_COMPLETE):
        async with server_api(self.url) as server:
            self.stopped_at = time.time()
            await server.egress.stop_egress(api.StopEgressRequest(egress_id=self.id))
        return await self.reaches(status)


@contextlib.asynccontextmanager
async def recorded_tone(url, room, store=None):
    """Yields the active egress of a room in which one participant sends a tone."""
    async with together(Client(url, room, "caller")) as (caller,):
        await speak(caller, LOW)
        yield await Egress.active(url, mix(room, store))


def missing_seconds(egress, path):
    """Returns how much of a `recorded_tone` its file lacks. The file must have the true length."""
    audio, seconds = Audio(path), egress.stopped_at - egress.started_at
    assert audio.seconds == pytest.approx(seconds, abs=1)
    return round(seconds - audio.heard(LOW), 2)


async def node_of(cluster, room, egress):
    return (await asyncio.to_thread(cluster.homes, room))[egress.id]


async def track_of(url, room, mime):
    """Waits for a track with this codec, and returns its sid."""
    sids = {}

    async def is_published():
        sids.update({track.mime_type: track.sid for one in (await participants(url, room)).values() for track in one.tracks})
        return mime in sids

    await until_equal(is_published, True, f"the presence of {mime}")
    return sids[mime]


@pytest.mark.alone("bounds the times of recorded audio")
def test_automatic_egress_records_an_agent_and_a_caller_on_their_own_channels(single, room):
    url, port = single.url(1), free_port()

    async def scenario():
        async with Receiver().at(port) as receiver, server_api(url) as server:
            webhook = api.WebhookConfig(url=f"http://127.0.0.1:{port}/", signing_key=KEY)
            request = mix(room, audio_mixing=api.AudioMixing.DUAL_CHANNEL_AGENT, webhooks=[webhook])
            await server.room.create_room(api.CreateRoomRequest(name=room, egress=api.RoomEgress(room=request)))
            async with together(agent_client(url, room), Client(url, room, "caller"), auto_subscribe=False) as (agent, caller):
                (started, *_) = await until(lambda: receiver.of(""), 20, "the egress starts")
                egress = Egress(url, started.egress_info.egress_id)
                await egress.reaches(Status.EGRESS_STARTING)
                await until(lambda: agent.room.is_recording and caller.room.is_recording, 20, "active_recording")
                assert await node_of(single, room, egress) == 1
                caller.room.local_participant.set_track_subscription_permissions(allow_all_participants=False)
                await speak(agent, LOW)
                track = await speak(caller, HIGH)
                await egress.reaches(Status.EGRESS_ACTIVE)
                await asyncio.sleep(2.5)
                assert list(caller.room.remote_participants) == ["agent"]
                await server.room.mute_published_track(api.MuteRoomTrackRequest(room=room, identity="caller", track_sid=track.sid, muted=True))
                muted_at = time.time()
                await asyncio.sleep(2)
                info = await egress.stop()
                await until(lambda: not caller.room.is_recording, 20, "active_recording ends")
            await receiver.has("egress_ended", "")
            return info, muted_at, receiver.of("")

    info, muted_at, events = asyncio.run(scenario())
    assert list(dict.fromkeys((event.event, event.egress_info.status) for event in events)) == [
        ("egress_started", Status.EGRESS_STARTING),
        ("egress_updated", Status.EGRESS_ACTIVE),
        ("egress_updated", Status.EGRESS_ENDING),
        ("egress_ended", Status.EGRESS_COMPLETE),
    ]
    assert events[-1].egress_info == info and not info.error
    (file,) = info.file_results
    path = pathlib.Path(single.settings["recording"]["directory"], room, "call.ogg")
    assert (file.filename, file.location, file.size) == (f"{room}/call.ogg", str(path), path.stat().st_size)
    assert info.manifest_location == str(path.with_name(f"{info.egress_id}.json"))
    manifest = json.loads(pathlib.Path(info.manifest_location).read_text())
    assert (manifest["egress_id"], manifest["room_name"]) == (info.egress_id, room)
    assert manifest["files"] == [{"filename": file.filename, "location": file.location}]
    audio = Audio(path)
    assert audio.seconds == pytest.approx(file.duration / 1e9, abs=0.05)
    assert audio.heard(LOW, LEFT) > 2 and audio.heard(HIGH, RIGHT) > 0.5
    assert audio.heard(HIGH, LEFT) < 0.05 and audio.heard(LOW, RIGHT) < 0.05
    assert audio.beeps(HIGH, RIGHT)[-1][1] < muted_at - file.started_at / 1e9 + 1 < audio.beeps(LOW, LEFT)[-1][1]


@pytest.mark.alone("bounds the gap in a recording on default settings")
def test_both_parts_in_a_folder_play_after_a_kill(room, tmp_path):
    async def has_audio(path):
        await until(lambda: path.exists() and path.stat().st_size > 20_000, 30, f"{path.name} grows")

    async def scenario(cluster, room):
        paths = [tmp_path / room / name for name in ("call.ogg", "call-part2.ogg")]
        async with recorded_tone(cluster.url(1), room) as egress:
            assert await node_of(cluster, room, egress) == 3
            await has_audio(paths[0])
            cluster.node(3).kill()
            await has_audio(paths[1])
            successor = await node_of(cluster, room, egress)
            info = await egress.stop()
        assert [file.location for file in info.file_results] == list(map(str, paths))
        for path, node in zip(paths, (3, successor)):
            assert Audio(path).heard(LOW) > 0.3
            assert f"{path.name} is on node {node} (127.0.0.1)" in info.details
        assert "gap: " in info.details
        gap = egress.stopped_at - egress.started_at - sum(Audio(path).heard(LOW) for path in paths)
        print(f"{gap:.2f} s are missing")
        assert gap <= GAP_MAX

    with Cluster.running(settings={"recording": {"directory": str(tmp_path)}}, default_settings=True) as cluster:
        asyncio.run(scenario(cluster, cluster.room_on(3, room)))


async def say_tones(client, count):
    """Publishes `count` tones of 0.2 s, from the track's first sample on. Returns their frequencies and the task."""
    source = rtc.AudioSource(SAMPLE_RATE, 1)
    options = rtc.TrackPublishOptions(source=rtc.TrackSource.SOURCE_MICROPHONE, dtx=False, red=False)
    await client.room.local_participant.publish_track(rtc.LocalAudioTrack.create_audio_track("tones", source), options)
    pitches, at = [400 + 200 * (number % 12) for number in range(count)], numpy.arange(SAMPLE_RATE // 5) / SAMPLE_RATE

    async def send():
        for hertz in pitches:
            wave = (10_000 * numpy.sin(2 * numpy.pi * hertz * at)).astype(numpy.int16)
            await source.capture_frame(rtc.AudioFrame(wave.tobytes(), SAMPLE_RATE, 1, len(wave)))
        await source.wait_for_playout()

    return pitches, asyncio.create_task(send())


def tones_in(path, pitches):
    """Returns the frequency, start and length in seconds of each tone, in order."""
    audio = Audio(path)
    found = [(hertz, start, end - start) for hertz in set(pitches) for start, end in audio.beeps(hertz, LEFT, pause=0.012)]
    return sorted((tone for tone in found if tone[2] > 0.02), key=lambda tone: tone[1])


def stalls(length):
    """Holds packets back for `length` seconds, four times. Their order stays."""
    return lambda at: next((start + length + (at - start) / 1000 for start in (2, 6.25, 10.5, 14.75) if 0 <= at - start < length), at)


@pytest.mark.long
@pytest.mark.parametrize(
    "delay", [stalls(1.5), stalls(3), lambda at: at + max(0, 2.5 - abs(at - 10) * 0.3)], ids=["stalls-1.5", "stalls-3", "queue"]
)
@pytest.mark.alone("bounds the times of recorded audio")
def test_every_tone_is_in_the_mix_and_in_the_tracks_file_with_any_delay(single, room, delay):
    url, begun = single.url(1), []

    async def scenario():
        held_until = lambda now: begun[0] + delay(now - begun[0]) if begun else now  # noqa: E731
        async with server_api(url) as server, lossy_uplink(single.node(1), 0, (0, 0), held_until=held_until) as (proxy, _):
            tracks = api.AutoTrackEgress(filepath="{room_name}/{track_id}")
            await server.room.create_room(api.CreateRoomRequest(name=room, egress=api.RoomEgress(room=mix(room), tracks=tracks)))
            async with together(Client(proxy, room, "caller")) as (caller,):
                pitches, saying = await say_tones(caller, 96)
                begun.append(time.time())
                await saying
                await asyncio.sleep(1)
                listed = (await server.egress.list_egress(api.ListEgressRequest(room_name=room))).items
                return pitches, [await Egress(url, info.egress_id).stop() for info in listed]

    pitches, results = asyncio.run(scenario())
    assert len(results) == 2
    for info in results:
        found = tones_in(info.file_results[0].location, pitches)
        print(info.file_results[0].filename, len(found), "tones; the first lasts", round(found[0][2], 3))
        assert [hertz for hertz, *_ in found] == pitches
        # The SDK does not send what it gets before its negotiation ends. That took up to 0.05 s.
        assert found[0][2] == pytest.approx(0.17, abs=0.05)
        assert [length for *_, length in found[1:]] == pytest.approx(95 * [0.2], abs=0.03)
        assert found[-1][1] - found[1][1] == pytest.approx(94 * 0.2, abs=0.1)


@pytest.mark.long
@pytest.mark.alone("bounds the gap in a recording")
def test_automatic_egress_continues_after_a_single_nodes_restart(room, tmp_path):
    async def scenario(cluster):
        url = cluster.url(1)

        async def egresses():
            async with server_api(url) as server:
                return (await server.egress.list_egress(api.ListEgressRequest(room_name=room))).items

        async def count():
            return len(await egresses())

        async with server_api(url) as server:
            await server.room.create_room(api.CreateRoomRequest(name=room, egress=api.RoomEgress(room=mix(room))))
        async with together(Client(url, room, "caller")) as (caller,):
            await speak(caller, LOW)
            await asyncio.sleep(3)
            await asyncio.to_thread(cluster.node(1).stop)
            await restart(cluster, 1)
            await until_equal(count, 2, "the number of egresses")
            successor = Egress(url, (await egresses())[1].egress_id)
            await successor.reaches(Status.EGRESS_ACTIVE)
            await asyncio.sleep(2)
            await successor.stop()
            await asyncio.sleep(3)
            return await egresses()

    with recording_cluster(1, directory=str(tmp_path)) as cluster:
        first, second = asyncio.run(scenario(cluster))
    assert f"gap: this egress continues {first.egress_id}" in second.details
    assert [info.file_results[0].filename for info in (first, second)] == [f"{room}/call.ogg", f"{room}/call-{second.egress_id}.ogg"]
    assert all(Audio(info.file_results[0].location).heard(LOW) > 1.5 for info in (first, second))


@pytest.mark.long
def test_two_open_recordings_never_share_a_file(single, room):
    async def scenario():
        async with recorded_tone(single.url(1), room) as first:
            second = await Egress.active(single.url(1), mix(room))
            return [(await egress.stop()).file_results[0].filename for egress in (first, second)], second.id

    names, second = asyncio.run(scenario())
    assert names == [f"{room}/call.ogg", f"{room}/call-{second}.ogg"]


async def start_in_empty_room(cluster, request):
    async with server_api(cluster.url(1)) as server:
        await server.room.create_room(api.CreateRoomRequest(name=request.room_name))
    return await Egress.start(cluster.url(1), request)


async def error_of(cluster, request):
    info = await (await start_in_empty_room(cluster, request)).reaches(Status.EGRESS_FAILED)
    assert not info.file_results
    return info.error


def test_a_room_name_cannot_lead_out_of_the_folder(single, room):
    async def scenario():
        async with recorded_tone(single.url(1), "../outside") as egress:
            return pathlib.Path((await egress.stop()).file_results[0].location)

    path = asyncio.run(scenario())
    assert path.resolve().parent.parent == pathlib.Path(single.settings["recording"]["directory"])
    assert [one.stat().st_mode & 0o007 for one in (path, path.parent)] == [0, 0]
    assert "`..`" in asyncio.run(error_of(single, mix(room, filepath="../call")))


def test_without_a_worker_the_error_says_what_nodes_record(single, room):
    with pytest.raises(api.TwirpError, match="not audio_only.*Nodes record a room's audio as Opus"):
        asyncio.run(start_in_empty_room(single, mix(room, audio_only=False)))


def test_nodes_record_nothing_with_workers_only(room, tmp_path):
    with recording_cluster(1, directory=str(tmp_path), workers_only=True) as cluster:
        with pytest.raises(api.TwirpError, match="recording.workers_only"):
            asyncio.run(start_in_empty_room(cluster, mix(room)))


def test_a_store_on_the_nodes_own_address_is_refused(cluster, room):
    endpoint = f"http://{cluster.node(1).admin_address}"
    store = api.S3Upload(bucket="calls", endpoint=endpoint, force_path_style=True, access_key="key", secret=S3_SECRET)
    assert "allow_own_addresses" in asyncio.run(error_of(cluster, mix(room, store)))


@pytest.mark.long
@pytest.mark.alone("uses a browser")
def test_a_long_call_on_a_poor_link_keeps_its_length_and_its_channels_aligned(single, s3, room, tmp_path):
    # Both sides beep at the same times. Without a correction, their clocks end 0.24 s apart after ten minutes.
    period, beep, drift = 2, 0.4, 200e-6
    zero = time.time()
    last = CALL_SECONDS // period
    first = {LEFT: 2, RIGHT: 3 + last // 20}
    muted = {LEFT: range(last * 7 // 10, last * 8 // 10), RIGHT: range(last * 5 // 10, last * 6 // 10)}

    async def before_beep(number):
        await asyncio.sleep(zero + (number - 0.4) * period - time.time())

    async def talk(client, channel, hertz, drift):
        def is_on(times):
            return ((times - zero) % period < beep) & (times - zero >= first[channel] * period)

        await before_beep(first[channel] - 1)
        track = await speak(client, hertz, is_on, drift)
        await before_beep(muted[channel].start)
        track.mute()
        await before_beep(muted[channel].stop)
        track.unmute()
        await before_beep(last + 1)

    async def scenario():
        nonlocal zero
        async with lossy_uplink(single.node(1), 0.05, (0.01, 0.04)) as (url, dropped):
            async with together(agent_client(single.url(1), room), Client(url, room, "caller"), auto_subscribe=False) as (agent, caller):
                egress = await Egress.start(single.url(1), mix(room, s3.upload(), audio_mixing=api.AudioMixing.DUAL_CHANNEL_AGENT))
                zero = time.time()
                await asyncio.gather(talk(agent, LEFT, LOW, -drift), talk(caller, RIGHT, HIGH, drift))
                return await egress.stop(), egress.stopped_at, dropped

    info, stopped_at, dropped = asyncio.run(scenario())
    path, started_at = s3.download(info, tmp_path), info.file_results[0].started_at / 1e9
    print(f"{path}: beep 0 at {zero - started_at:.3f} s; the link dropped {sum(dropped)} of {len(dropped)} packets")
    audio, (played,) = Audio(path), play_in_chromium(path)
    print(f"true length {stopped_at - started_at:.3f} s, FFmpeg {audio.seconds:.3f} s, Chromium {played}")
    assert any(dropped) and len(dropped) < 30 * CALL_SECONDS, "the caller has loss and DTX"
    assert not info.error
    assert audio.seconds == pytest.approx(stopped_at - started_at, abs=0.5)
    assert [played["seconds"], played["decoded"], info.file_results[0].duration / 1e9] == pytest.approx(3 * [audio.seconds], abs=0.05)
    edges = {}
    for channel, hertz in (LEFT, LOW), (RIGHT, HIGH):
        beeps = numpy.array(audio.beeps(hertz, channel)) + started_at - zero
        edges[channel] = {round(one[0] / period): one for one in beeps}
        assert set(edges[channel]) == set(range(first[channel], last + 1)) - set(muted[channel])
    # A lost packet moves one edge of a beep, while a wrong position moves both.
    offsets = [min(abs(edges[RIGHT][number] - edges[LEFT][number])) for number in edges[LEFT] if number in edges[RIGHT]]
    print(f"channel offset in {len(offsets)} beeps: median {numpy.median(offsets):.3f} s, maximum {max(offsets):.3f} s")
    assert max(offsets) <= 0.05


@pytest.mark.long
@pytest.mark.alone("uses a browser")
def test_each_file_in_s3_survives_the_kill_of_its_node(s3, room, tmp_path):
    async def kill_once(cluster, count):
        leader = cluster.leader()
        victim = leader % 3 + 1 if count % 2 else leader
        name = cluster.room_on(victim, f"{room}-{count}")
        async with recorded_tone(cluster.url(victim % 3 + 1), name, s3.upload()) as egress:
            assert await node_of(cluster, name, egress) == victim
            # The kills are spread over the second between two temporary objects.
            await asyncio.sleep(3 + count / KILLS)
            cluster.node(victim).kill()
            await asyncio.sleep(GAP_MAX + 2)
            info = await egress.stop()
        assert not info.error
        path = s3.download(info, tmp_path)
        gap = missing_seconds(egress, path)
        print(f"kill {count + 1} of a {'leader' if victim == leader else 'follower'}: {gap} s are missing", flush=True)
        await restart(cluster, victim)
        return path, gap

    # This is the default, which other tests raise.
    with recording_cluster(failure_detection="500ms") as cluster:
        gaps = dict(asyncio.run(kill_once(cluster, count)) for count in range(KILLS))
    for path, played in zip(gaps, play_in_chromium(*gaps)):
        assert played["decoded"] == pytest.approx(Audio(path).seconds, abs=0.05)
    assert max(gaps.values()) <= GAP_MAX


@pytest.mark.long
@pytest.mark.parametrize("codec, extension", [("OPUS", ".ogg"), ("VP8", ".webm"), ("VP9", ".webm"), ("H264", ".mp4")])
@pytest.mark.alone("uses a browser")
def test_track_egress_plays_after_a_kill(s3, room, tmp_path, codec, extension):
    async def scenario(cluster, room):
        url = cluster.url(1)
        async with together(Client(url, room, "caller")) as (caller,):
            if codec == "OPUS":
                track = await speak(caller, LOW)
            else:
                track = await caller.publish_counter(960, 540, fps=10, simulcast=codec == "VP8", codec=rtc.VideoCodec.Value(codec))
            both = [await Egress.start(url, one_track(room, track.sid, store)) for store in (s3.upload(), None)]
            for egress in both:
                await egress.reaches(Status.EGRESS_ACTIVE)
                assert await node_of(cluster, room, egress) == 3
            if codec == "VP8":
                widths = [layer.width for layer in (await participants(url, room))["caller"].tracks[0].layers]
                assert len(set(widths)) == len(widths) > 1
            await asyncio.sleep(6)
            cluster.node(3).kill()
            # A simulcast layer that has stalled must flow for up to 10 s before any subscriber gets it.
            await asyncio.sleep(15 if codec == "VP8" else 7)
            return time.time(), await asyncio.gather(*(egress.stop() for egress in both))

    with recording_cluster(failure_detection="500ms", directory=str(tmp_path)) as cluster:
        stopped_at, (stored, local) = asyncio.run(scenario(cluster, cluster.room_on(3, room)))
    paths = [s3.download(stored, tmp_path), *(pathlib.Path(file.location) for file in local.file_results)]
    assert [path.suffix for path in paths] == 3 * [extension]
    seconds, results = stopped_at - stored.file_results[0].started_at / 1e9, play_in_chromium(*paths)
    print(f"true length {seconds:.2f} s, Chromium {results}")
    assert results[0]["seconds"] == pytest.approx(seconds, abs=1)
    for path, played in zip(paths, results):
        assert played["seconds"] > 3
        if codec == "OPUS":
            assert Audio(path).heard(LOW) > played["seconds"] - GAP_MAX
            continue
        times, widths, counters = zip(*video_frames(path))
        changes = {at: width for at, width, before in zip(times, widths, (0, *widths)) if width != before}
        print(f"{len(times)} frames, widths from {changes}, longest gap {max(numpy.diff(times)):.2f} s")
        # A switch of the layer can repeat a picture.
        assert None not in counters and min(numpy.diff(counters)) >= 0
        assert 0 < min(numpy.diff(times)) and max(numpy.diff(times)) <= GAP_MAX
        assert widths[-1] == 960
        assert played["seconds"] == pytest.approx(times[-1], abs=0.5) and played["frames"] > len(times) / 2


@pytest.mark.long
@pytest.mark.parametrize(
    "mixing, expected", [("DEFAULT_MIXING", 2 * [{LOW, HIGH, THIRD}]), ("DUAL_CHANNEL_ALTERNATE", [{LOW, THIRD}, {HIGH}])]
)
def test_a_mixing_mode_chooses_the_channels(single, room, mixing, expected):
    url, tones = single.url(1), (LOW, HIGH, THIRD)

    async def scenario():
        async with together(*(Client(url, room, str(hertz)) for hertz in tones), auto_subscribe=False) as clients:
            egress = await Egress.start(url, mix(room, audio_mixing=mixing))
            for client, hertz in zip(clients, tones):
                await speak(client, hertz)
                await asyncio.sleep(2)
            async with server_api(url) as server:
                await server.room.delete_room(api.DeleteRoomRequest(room=room))
            return await egress.reaches(Status.EGRESS_COMPLETE)

    audio = Audio(asyncio.run(scenario()).file_results[0].location)
    assert [{hertz for hertz in tones if audio.heard(hertz, channel) > 0.5} for channel in (LEFT, RIGHT)] == expected


@pytest.mark.long
def test_wrong_credentials_fail_before_any_media(single, s3, room):
    assert "check the credentials" in asyncio.run(error_of(single, mix(room, s3.upload(secret="wrong"))))


@pytest.mark.long
@pytest.mark.alone("bounds the gap in a recording")
def test_write_only_credentials_store_the_file(single, s3, room, tmp_path):
    async def scenario():
        async with recorded_tone(single.url(1), room, s3.upload("writer")) as egress:
            await asyncio.sleep(3)
            assert missing_seconds(egress, s3.download(await egress.stop(), tmp_path)) < 0.5

    asyncio.run(scenario())


@pytest.mark.long
@pytest.mark.alone("bounds the gap in a recording")
def test_an_encrypted_track_fails_its_egress_and_is_left_out_of_a_mix(single, room):
    url, keys = single.url(1), rtc.E2EEOptions(rtc.KeyProviderOptions(shared_key=b"a key that no node has"))

    async def scenario():
        async with recorded_tone(url, room) as mixed, together(Client(url, room, "anna"), encryption=keys) as (anna,):
            track = await speak(anna, HIGH)
            error = f"{track.sid} is end-to-end encrypted"
            assert error in await error_of(single, one_track(room, track.sid))
            await asyncio.sleep(2)
            info = await mixed.stop()
            assert error in info.error
            assert missing_seconds(mixed, info.file_results[0].location) < 0.5

    asyncio.run(scenario())


@pytest.mark.long
@pytest.mark.alone("bounds the gap in a recording")
def test_nothing_is_lost_if_the_store_returns(single, s3, room, tmp_path):
    async def scenario():
        async with recorded_tone(single.url(1), room, s3.upload()) as egress:
            await asyncio.sleep(2)
            async with s3.down():
                await egress.until(lambda info: "cannot reach the store" in info.error)
                await asyncio.sleep(60)
            await egress.until(lambda info: not info.error)
            assert missing_seconds(egress, s3.download(await egress.stop(), tmp_path)) < 0.5

    asyncio.run(scenario())


@pytest.mark.long
def test_temporary_objects_and_the_spool_play_if_the_store_stays_down(s3, room, tmp_path):
    async def scenario(cluster):
        async with recorded_tone(cluster.url(1), room, s3.upload()) as egress:
            await until(lambda: len(s3.names(room)) > 4, 20, "the store has temporary objects")
            async with s3.down():
                await asyncio.sleep(8)
                return await egress.stop(Status.EGRESS_FAILED)

    with recording_cluster(1, store_timeout="2s") as cluster:
        info = asyncio.run(scenario(cluster))
        spool = pathlib.Path(re.search(r"remains in (\S+) on node 1", info.details)[1])
        chunks = {one.name: one.read_bytes() for one in spool.glob("[0-9]*")}
    assert "cannot reach the store" in info.error and not info.file_results
    chunks |= {name.rsplit("/", 1)[1]: content for name, content in s3.objects(room).items()}
    path = tmp_path / "part.ogg"
    path.write_bytes(b"".join(chunks[name] for name in sorted(chunks)))
    assert Audio(path).heard(LOW) > 11


@pytest.mark.long
@pytest.mark.alone("bounds the gap in a recording")
def test_a_full_node_passes_a_recording_on(room, tmp_path):
    async def scenario(cluster):
        url, names = cluster.url(1), [cluster.room_on(1, f"{room}-{count}") for count in range(2)]
        async with recorded_tone(url, names[0]) as first, recorded_tone(url, names[1]) as second:
            assert [await node_of(cluster, *one) for one in zip(names, (first, second))] == [1, 2]
            with pytest.raises(api.TwirpError, match="recording.max_per_node"):
                await Egress.start(url, mix(names[0]))
            await asyncio.sleep(2)
            for egress in first, second:
                assert missing_seconds(egress, (await egress.stop()).file_results[0].location) < 0.5

    with recording_cluster(2, directory=str(tmp_path), max_per_node=1) as cluster:
        asyncio.run(scenario(cluster))


@pytest.mark.long
@pytest.mark.parametrize("fault, gap_max", [("drain", 1), ("freeze", GAP_MAX)])
@pytest.mark.alone("bounds the gap in a recording")
def test_another_node_continues_in_s3(s3, room, tmp_path, fault, gap_max):
    async def scenario(cluster, room):
        async with recorded_tone(cluster.url(1), room, s3.upload()) as egress:
            assert await node_of(cluster, room, egress) == 3
            await asyncio.sleep(3)
            if fault == "drain":
                await asyncio.to_thread(cluster.cli, "node", "drain", "--config", str(cluster.node(3).config))
                await asyncio.to_thread(cluster.wait, lambda: 3 not in cluster.homes(room).values(), 20, "node 3 is empty")
            else:
                with cluster.node(3).frozen():
                    await asyncio.sleep(6)
            await asyncio.sleep(4)
            return egress, await egress.stop()

    with recording_cluster(failure_detection="500ms") as cluster:
        egress, info = asyncio.run(scenario(cluster, cluster.room_on(3, room)))
    gap = missing_seconds(egress, s3.download(info, tmp_path))
    print(f"{gap} s are missing")
    assert gap <= gap_max and not info.error


@pytest.mark.long
@pytest.mark.parametrize("key, kill", [("recorder", False), ("recorder", True), ("writer", False)])
@pytest.mark.alone("uses a browser")
def test_a_large_file_is_a_multipart_upload(s3, room, tmp_path, key, kill):
    clip = write_clip(tmp_path, "--width=960", "--kbps=5000")

    async def scenario(cluster):
        url = cluster.url(1)
        # The recorder runs where most participants are, so the kill spares the encoder.
        others = together(*(Client(cluster.url(3), room, name) for name in ("anna", "ben")), auto_subscribe=False)
        async with others, libdatachannel(f"{url}/whip/v1", token(room, "obs"), clip):
            egress = await Egress.active(url, one_track(room, await track_of(url, room, "video/H264"), s3.upload(key)))
            assert await node_of(cluster, room, egress) == 3
            await asyncio.sleep(12)
            if kill:
                cluster.node(3).kill()
            await asyncio.sleep(12)
            return egress, await egress.stop()

    with recording_cluster(failure_detection="500ms", colocate=False) as cluster:
        egress, info = asyncio.run(scenario(cluster))
    path, (file,) = s3.download(info, tmp_path), info.file_results
    (times, _, counters), (played,) = zip(*video_frames(path)), play_in_chromium(path)
    print(f"{file.size} bytes, {len(times)} frames, longest gap {max(numpy.diff(times)):.2f} s, Chromium {played}")
    # The ETag of a multipart upload ends with its number of parts.
    assert int(s3.client.stat_object(BUCKET, file.filename).etag.split("-")[1]) > 2
    assert not info.error and None not in counters
    # This encoder ignores key frame requests, and sends one each second.
    assert 0 < min(numpy.diff(times)) and max(numpy.diff(times)) <= (GAP_MAX + 1 if kill else 0.5)
    assert [times[-1], played["seconds"]] == pytest.approx(2 * [egress.stopped_at - egress.started_at], abs=1)


@pytest.mark.long
@pytest.mark.parametrize("caller_returns", [False, True])
@pytest.mark.alone("bounds the gap in a recording")
def test_a_restored_backup_replaces_no_finished_file(s3, room, tmp_path, caller_returns):
    async def scenario(cluster):
        node = cluster.node(1)
        arguments = str(tmp_path / "backup"), "--config", str(node.config)
        async with recorded_tone(cluster.url(1), room, s3.upload()) as egress:
            await asyncio.to_thread(cluster.cli, "cluster", "backup", *arguments)
            await asyncio.sleep(2)
            assert missing_seconds(egress, s3.download(await egress.stop(), tmp_path)) < 0.5
        finished = s3.objects(room)
        node.kill()
        shutil.rmtree(node.folder / "data")
        cluster.cli("cluster", "restore", *arguments)
        await restart(cluster, 1)
        async with contextlib.AsyncExitStack() as clients:
            if caller_returns:
                (caller,) = await clients.enter_async_context(together(Client(cluster.url(1), room, "caller")))
                await speak(caller, HIGH)
            info = await egress.until(lambda info: info.ended_at, 60)
        assert s3.objects(room) == finished
        assert info.status == Status.EGRESS_FAILED and "the cluster was restored" in info.error

    with recording_cluster(1) as cluster:
        asyncio.run(scenario(cluster))


@pytest.mark.long
@pytest.mark.alone("bounds the gap in a recording")
def test_removing_the_recorder_of_a_dead_node_ends_its_egress(s3, room, tmp_path):
    async def scenario(cluster):
        # The leader survives, so the removal precedes the takeover.
        leader = cluster.leader()
        url, victim = cluster.url(leader), leader % 3 + 1
        name = cluster.room_on(victim, room)
        async with recorded_tone(url, name, s3.upload()) as egress, server_api(url) as server:
            assert await node_of(cluster, name, egress) == victim
            await asyncio.sleep(3)
            cluster.node(victim).kill()
            seconds = time.time() - egress.started_at
            await server.room.remove_participant(api.RoomParticipantIdentity(room=name, identity=egress.id))
            info = await egress.reaches(Status.EGRESS_COMPLETE)
            assert list(cluster.homes(name)) == ["caller"]
        audio = Audio(s3.download(info, tmp_path))
        assert not info.error and seconds - GAP_MAX < audio.heard(LOW) <= audio.seconds < seconds

    with recording_cluster() as cluster:
        asyncio.run(scenario(cluster))


@pytest.mark.long
@pytest.mark.alone("bounds the gap in a recording")
def test_the_rest_gets_its_own_file_if_another_region_has_made_the_file(single, s3, room, tmp_path):
    name = f"{room}/call.ogg"

    def finish_elsewhere():
        temporary = s3.objects(room)
        (tmp_path / "call.ogg").write_bytes(b"".join(temporary.values()))
        s3.client.fput_object(BUCKET, name, str(tmp_path / "call.ogg"))
        for one in temporary:
            s3.client.remove_object(BUCKET, one)

    async def scenario():
        async with recorded_tone(single.url(1), room, s3.upload()) as egress:
            await asyncio.sleep(3)
            await asyncio.to_thread(finish_elsewhere)
            await asyncio.sleep(6)
            return egress, await egress.stop()

    egress, info = asyncio.run(scenario())
    objects, rest = s3.objects(room), f"{room}/call-rest{round(egress.started_at * 1000)}.ogg"
    assert set(objects) == {name, rest, f"{room}/{egress.id}.json"}
    assert objects[name] == (tmp_path / "call.ogg").read_bytes()
    assert rest in [file.filename for file in info.file_results]
    (tmp_path / "rest.ogg").write_bytes(objects[rest])
    assert missing_seconds(egress, tmp_path / "rest.ogg") < Audio(tmp_path / "call.ogg").seconds + 0.5


@pytest.mark.long
@pytest.mark.parametrize("source", ["template", "media"])
@pytest.mark.alone("bounds the gap in a recording")
def test_start_egress_records_a_mix_or_a_track(single, s3, room, tmp_path, source):
    async def scenario():
        async with together(Client(single.url(1), room, "caller")) as (caller,):
            track = await speak(caller, LOW)
            fields = {
                "template": {"template": {"audio_only": True}},
                "media": {"media": {"audio": {"routes": [{"track_id": track.sid}]}}, "preset": "PASSTHROUGH"},
            }[source]
            output = {"file": {"filepath": "{room_name}/call"}}
            request = api.StartEgressRequest(room_name=room, outputs=[output], storage={"s3": s3.upload()}, **fields)
            egress = await Egress.active(single.url(1), request)
            await asyncio.sleep(2)
            path = s3.download(await egress.stop(), tmp_path)
            assert path.suffix == ".ogg" and missing_seconds(egress, path) < 0.5

    asyncio.run(scenario())


@pytest.mark.long
@pytest.mark.parametrize("codec", ["PCMU", "PCMA"])
@pytest.mark.alone("bounds the gap in a recording")
def test_g711_is_recorded_as_opus(program, single, codec):  # noqa: F811
    url = single.url(1)
    nodes = json.dumps(3 * [{"url": url}])

    async def scenario():
        async with publishing(["env", f"FLOTILLA_NODES={nodes}", program, "-test.v", "-test.run", "^TestHoldG711$"]) as go:
            room = f"TestHoldG711-{go.pid}"
            egress = await Egress.active(url, one_track(room, await track_of(url, room, f"audio/{codec}")))
            await asyncio.sleep(3)
            assert missing_seconds(egress, (await egress.stop()).file_results[0].location) < 0.5

    asyncio.run(scenario())


@pytest.mark.long
@pytest.mark.alone("bounds the gap in a recording")
def test_the_backup_region_continues_in_s3(s3, room, tmp_path):
    regions = ["fra", "nyc", "sin"]

    async def scenario(cluster):
        backup = regions.index(backups(cluster, 3)["sin"][0]) + 1
        async with failing_over(cluster, room, "caller", 3, backup) as caller:
            await speak(caller, LOW)
            egress = await Egress.active(cluster.url(3), mix(room, s3.upload()))
            assert cluster.homes(room, 3)[egress.id] == 3
            await asyncio.sleep(3)
            cluster.node(3).kill()
            egress.url = cluster.url(backup)
            await asyncio.sleep(12)
            assert cluster.homes(room, backup)[egress.id] == backup
            return egress, await egress.stop()

    with recording_cluster(failure_detection="500ms", regions=regions) as cluster:
        egress, info = asyncio.run(scenario(cluster))
    gap = missing_seconds(egress, s3.download(info, tmp_path))
    print(f"{gap} s are missing")
    # A region is lost after 5 s of silence.
    assert gap <= 5 + GAP_MAX and not info.error


@pytest.mark.long
@pytest.mark.parametrize("content", ["mix", "track"])
@pytest.mark.alone("bounds the time of the mute")
def test_a_muted_track_is_not_recorded_although_its_publisher_sends(single, room, content):
    url = single.url(1)

    async def scenario():
        # WHIP cannot tell an encoder about a mute.
        async with stream(single, room, "ffmpeg"), server_api(url) as server:
            sid = await track_of(url, room, "audio/opus")
            egress = await Egress.active(url, mix(room) if content == "mix" else one_track(room, sid))
            await asyncio.sleep(2)
            await server.room.mute_published_track(api.MuteRoomTrackRequest(room=room, identity="ffmpeg", track_sid=sid, muted=True))
            muted_after = time.time() - egress.started_at
            await asyncio.sleep(3)
            return muted_after, await egress.stop()

    muted_after, info = asyncio.run(scenario())
    audio = Audio(info.file_results[0].location)
    print(f"muted after {muted_after:.2f} s of {audio.seconds:.2f} s, tone {audio.beeps(HERTZ, LEFT)}")
    assert audio.beeps(HERTZ, LEFT)[-1][1] == pytest.approx(muted_after, abs=0.3)
