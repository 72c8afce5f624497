"""The kinds of files that nodes record, and the rules of the buckets that take them."""

import asyncio
import base64
import hashlib
import itertools
import pathlib
import time

import aiohttp.web
import av
import numpy
import pytest
from aiohttp.test_utils import TestServer
from cluster import free_port
from livekit import api, rtc
from media import Client, together
from recordings import BUCKET, S3_SECRET, Audio, play_in_chromium, seek_in_browsers, speak, video_frames
from test_recording import (  # noqa: F401
    CALL_SECONDS,
    GAP_MAX,
    LOW,
    Egress,
    mix,
    node_of,
    one_track,
    quiet_sdk,
    recorded_tone,
    recording_cluster,
    room,
    s3,
    start_in_empty_room,
)


@pytest.fixture(scope="module")
def single(tmp_path_factory):
    with recording_cluster(1, directory=str(tmp_path_factory.mktemp("recordings")), copy_composites=True) as cluster:
        yield cluster


def participant(room, identity, store=None):
    output = api.EncodedFileOutput(filepath="{room_name}/{publisher_identity}.mp4", s3=store)
    return api.ParticipantEgressRequest(room_name=room, identity=identity, file_outputs=[output])


def test_usual_requests_get_opus_in_mp4_or_audio_with_video(single, room):
    url = single.url(1)

    async def scenario():
        async with together(Client(url, room, "caller")) as (caller,):
            audio, video = await speak(caller, LOW), await caller.publish_counter()
            requests = [
                mix(room, advanced={"audio_bitrate": 24, "audio_frequency": 16_000}),
                mix(room, advanced={"audio_codec": api.AudioCodec.OPUS}),
                api.TrackCompositeEgressRequest(room_name=room, audio_track_id=audio.sid, video_track_id=video.sid, file_outputs=[{}]),
            ]
            requests[1].file_outputs[0].file_type = api.EncodedFileType.MP4
            started = await asyncio.gather(*(Egress.active(url, request) for request in requests))
            await asyncio.sleep(2)
            return await asyncio.gather(*(egress.stop() for egress in started))

    paths = [pathlib.Path(info.file_results[0].location) for info in asyncio.run(scenario())]
    assert [path.suffix for path in paths] == [".ogg", ".mp4", ".webm"]
    assert all(Audio(path).heard(LOW) > 1 for path in paths) and len(video_frames(paths[2])) > 5
    assert paths[0].stat().st_size * 8 / Audio(paths[0]).seconds < 36_000


@pytest.mark.long
@pytest.mark.parametrize("codec, is_late, extension", [("H264", False, ".mp4"), ("VP9", False, ".mp4"), ("VP8", True, ".webm"), ("H264", True, ".webm")])
@pytest.mark.alone("uses a browser")
def test_a_participants_audio_and_video_are_one_file_after_a_kill(s3, room, tmp_path, codec, is_late, extension):
    async def scenario(cluster, room):
        url = cluster.url(1)
        async with together(Client(url, room, "caller")) as (caller,):
            egress = await Egress.start(url, participant(room, "caller", s3.upload()))
            await speak(caller, LOW)
            spoke_at = time.time()
            await asyncio.sleep(4 if is_late else 0)
            await caller.publish_counter(codec=rtc.VideoCodec.Value(codec))
            shown_at = time.time()
            await asyncio.sleep(5)
            assert await node_of(cluster, room, egress) == 3
            cluster.node(3).kill()
            await asyncio.sleep(7)
            return spoke_at, shown_at, time.time(), await egress.stop()

    with recording_cluster(failure_detection="500ms", copy_composites=True) as cluster:
        spoke_at, shown_at, stopped_at, info = asyncio.run(scenario(cluster, cluster.room_on(3, room)))
    path, started_at = s3.download(info, tmp_path), info.file_results[0].started_at / 1e9
    times, _, counters = zip(*video_frames(path))
    (played,), seconds = play_in_chromium(path), stopped_at - started_at
    # The counter tells when each picture was taken.
    lag = numpy.array(times) + started_at - shown_at - numpy.array(counters) / 15
    print(f"starts {started_at - spoke_at:.2f} s after the sound, video lags {numpy.median(lag):.2f} s, Chromium {played}")
    assert (path.name, info.error) == (f"{info.room_name}-caller{extension}", "") and "gap: " in info.details
    assert started_at - spoke_at < 0.5 and Audio(path).heard(LOW) > seconds - GAP_MAX
    assert max(numpy.diff(times[1:])) <= GAP_MAX and max(abs(numpy.percentile(lag, [10, 90]))) < 0.2
    assert played["seconds"] == pytest.approx(seconds, abs=1) and played["frames"] > len(times) / 2
    for (sought,) in seek_in_browsers(path).values():
        assert (sought["position"], sought["width"]) == (pytest.approx(seconds * 2 / 3, abs=1), 320)


async def publish_noise(client, codec):
    """Publishes a camera at 800 kbit/s. Like a browser, the SDK sends key frames only on request."""
    source, chance = rtc.VideoSource(320, 180), numpy.random.default_rng(1)
    pictures = [rtc.VideoFrame(320, 180, rtc.VideoBufferType.I420, chance.integers(96, 160, 86_400, numpy.uint8).tobytes()) for _ in range(7)]
    encoding = rtc.VideoEncoding(max_bitrate=800_000, max_framerate=10)
    options = rtc.TrackPublishOptions(source=rtc.TrackSource.SOURCE_CAMERA, simulcast=False, video_codec=codec, video_encoding=encoding)
    publication = await client.room.local_participant.publish_track(rtc.LocalVideoTrack.create_video_track("noise", source), options)

    async def send():
        for picture in itertools.cycle(pictures):
            source.capture_frame(picture)
            await asyncio.sleep(0.1)

    client.tasks.append(asyncio.create_task(send()))
    return publication


@pytest.mark.long
@pytest.mark.alone("uses a browser")
def test_a_long_video_opens_and_seeks_without_being_loaded(single, s3, room, tmp_path):
    url = single.url(1)

    async def record(codec):
        name = f"{room}-{codec}"
        async with together(Client(url, name, "caller")) as (caller,):
            await speak(caller, LOW)
            track = await publish_noise(caller, rtc.VideoCodec.Value(codec))
            # A folder, temporary objects, and one upload.
            requests = [one_track(name, track.sid), participant(name, "caller", s3.upload()), one_track(name, track.sid, s3.upload("writer"))]
            started = [await Egress.start(url, request) for request in requests]
            await asyncio.sleep(CALL_SECONDS)
            local, *stored = [(await egress.stop()).file_results[0] for egress in started]
        paths = [tmp_path / file.filename.replace("/", "-") for file in stored]
        for path, file in zip(paths, stored):
            assert path.write_bytes(s3.read(file.filename)) == file.size
        return [pathlib.Path(local.location), *paths]

    async def scenario():
        return sum(await asyncio.gather(record("VP8"), record("H264")), [])

    paths = asyncio.run(scenario())
    for path in paths:
        with av.open(str(path)) as file:
            keys = [float(packet.pts * packet.time_base) for packet in file.demux(video=0) if packet.is_keyframe]
        assert path.stat().st_size > 50_000 * CALL_SECONDS and max(numpy.diff(keys)) < 15
    for browser, results in seek_in_browsers(*paths).items():
        for path, result in zip(paths, results):
            print(browser, path.name, path.stat().st_size, result)
            assert result["duration"] == pytest.approx(CALL_SECONDS, abs=10) and result["width"] > 0
            assert result["position"] == pytest.approx(result["duration"] * 2 / 3, abs=0.5)
            assert result["loaded"] < 10_000_000


def needs_md5(request, body):
    """Like Object Lock on Amazon, and like the stores that refuse newer checksums."""
    is_signed = "content-md5" in request.headers["Authorization"]
    is_right = request.headers.get("Content-MD5") == base64.b64encode(hashlib.md5(body).digest()).decode()
    is_new = any(name.lower().startswith("x-amz-checksum") for name in request.headers)
    return 400 if is_new or request.method == "PUT" and not (is_signed and is_right) else None


RULES = {
    "checksum": needs_md5,
    "tags": lambda request, _: 403 if request.method == "PUT" and "x-amz-tagging" not in request.headers else None,
    "extensions": lambda request, _: 403 if request.method == "PUT" and not request.path.endswith((".ogg", ".json")) else None,
    "only-put": lambda request, _: None if request.method == "PUT" else 501,
    "locked": lambda request, _: 400 if request.method == "PUT" and ".tmp/1" in request.path else None,
}


@pytest.mark.long
@pytest.mark.parametrize("rule", RULES)
def test_a_bucket_that_takes_a_workers_uploads_takes_a_recording(single, s3, room, tmp_path, rule):
    async def scenario():
        headers = {"x-amz-object-lock-mode": "COMPLIANCE"} if rule == "locked" else None
        async with s3.with_rules(RULES[rule], headers) as endpoint:
            store = s3.upload()
            store.endpoint, store.tagging = endpoint, "kind=call"
            async with recorded_tone(single.url(1), room, store) as egress:
                await asyncio.sleep(2)
                assert bool(s3.names(room)) == (rule in ("checksum", "tags"))
                info = await egress.stop()
        assert not info.error and Audio(s3.download(info, tmp_path)).heard(LOW) > 2

    asyncio.run(scenario())


@pytest.mark.long
def test_the_cloud_role_serves_only_the_default_store(s3, room, tmp_path, monkeypatch):
    port, paths = free_port(), []
    (tmp_path / "token").write_text("token of the pod")
    # The variables of EKS Pod Identity.
    monkeypatch.setenv("AWS_CONTAINER_CREDENTIALS_FULL_URI", f"http://127.0.0.1:{port}/role")
    monkeypatch.setenv("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", str(tmp_path / "token"))

    async def credentials(request):
        paths.append(request.path)
        answer = {"AccessKeyId": "recorder", "SecretAccessKey": S3_SECRET, "Token": "", "Expiration": "2100-01-01T00:00:00Z"}
        return aiohttp.web.json_response(answer)

    async def scenario(cluster):
        application = aiohttp.web.Application()
        application.router.add_route("*", "/{path:.*}", credentials)
        async with TestServer(application, port=port):
            for name, store in (room, None), (f"{room}-named", api.S3Upload(bucket=BUCKET)):
                async with recorded_tone(cluster.url(1), name, store) as egress:
                    assert Audio(s3.download(await egress.stop(), tmp_path)).heard(LOW) > 0.2
            for store in api.S3Upload(bucket=BUCKET, endpoint=f"http://127.0.0.1:{port}"), api.S3Upload(bucket="other", region="a"):
                with pytest.raises(api.TwirpError, match="no credentials for its store"):
                    await start_in_empty_room(cluster, mix(room, store))

    storage = {"s3": {"bucket": BUCKET, "endpoint": f"http://{s3.address}"}, "use_cloud_role": True}
    with recording_cluster(1, storage=storage) as cluster:
        asyncio.run(scenario(cluster))
    assert set(paths) == {"/role"}
