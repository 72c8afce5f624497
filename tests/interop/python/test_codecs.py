"""Runs the browser tests of VP9, AV1, backup codecs, playout delay and capture time in ../js."""

import asyncio
import itertools
import json

import pytest
import test_js
from agent import COUNTER_BITS, draw_counter, now_ms
from cluster import Cluster
from livekit import rtc
from media import Client, together, until
from test_standby import call

pytestmark = [pytest.mark.no_colocation, pytest.mark.alone("uses a browser")]


def long(*values):
    return [pytest.param(value, marks=pytest.mark.long) for value in values]


def run(cluster, name, test):
    nodes = [{"url": cluster.url(node.number), "pid": node.process.pid} for node in cluster.nodes]
    test_js.run(f"{name}.test.mjs", 150, f"^{test}$", FLOTILLA_NODES=json.dumps((nodes * 3)[:3]))


@pytest.mark.parametrize(
    "case",
    [
        "vp9 L3T3_KEY, one connection",
        "av1 L3T3_KEY, two connections",
        *long("vp9 L3T3_KEY, two connections", "av1 L3T3_KEY, one connection", "vp9 L3T3", "av1 L3T3"),
    ],
)
def test_chromium_decodes_every_switch_of_svc_layers(cluster, case):
    run(cluster, "layers", f"switches of {case}")


@pytest.mark.parametrize("codec", long("vp9", "av1"))
def test_firefox_decodes_every_switch_of_svc_layers(cluster, codec):
    run(cluster, "layers", f"switches of {codec} L3T3_KEY, Firefox")


@pytest.mark.parametrize("codec", long("vp9", "av1"))
def test_chromium_limits_the_frame_rate_of_svc(cluster, codec):
    run(cluster, "layers", f"frame rate limit of {codec}")


@pytest.mark.parametrize("codec", ["vp9", *long("av1")])
def test_chromium_starts_svc_from_a_cached_key_frame(cluster, codec):
    run(cluster, "layers", f"cached key frame of {codec}")


@pytest.mark.parametrize("role", ["publisher", *long("viewer")])
def test_chromium_decodes_svc_after_a_takeover(own_cluster, role):
    run(own_cluster, "layers", f"takeover of the {role}")


@pytest.mark.parametrize("codec", long("vp9", "av1"))
def test_chromium_switches_simulcast_layers_of_vp9_and_av1(cluster, codec):
    run(cluster, "layers", f"simulcast of {codec}")


@pytest.mark.parametrize("codec", ["vp9", *long("av1")])
def test_chromium_switches_three_simulcast_layers_of_a_vp9_or_av1_camera(cluster, codec):
    run(cluster, "layers", f"camera simulcast of {codec}")


@pytest.mark.long
def test_chromium_switches_layers_of_encrypted_vp9(cluster):
    run(cluster, "layers", "encrypted vp9")


@pytest.mark.parametrize("mode", ["one connection", *long("two connections")])
def test_chromium_sends_a_backup_codec_only_while_it_is_needed(cluster, mode):
    run(cluster, "layers", f"backup codec, {mode}")


@pytest.mark.parametrize("mode", long("one connection", "two connections"))
def test_chromium_delays_playout(cluster, mode):
    run(cluster, "timing", f"playout delay, {mode}")


@pytest.mark.parametrize("mode", ["two connections", *long("one connection")])
def test_chromium_gets_delayed_and_synchronised_streams_after_a_republication(cluster, mode):
    run(cluster, "timing", f"synchronised streams, {mode}")


@pytest.mark.long
def test_firefox_delays_playout_unless_streams_are_synchronised(cluster):
    run(cluster, "timing", "Firefox .*")


@pytest.mark.long
def test_chromium_gets_the_configured_playout_delay_and_synchronised_streams():
    room = {"playout_delay": {"enabled": True, "min": 800, "max": 2000}, "sync_streams": True}
    with Cluster.running(nodes=1, settings={"room": room}) as cluster:
        run(cluster, "timing", "configured defaults")


@pytest.mark.parametrize("mode", long("one connection", "two connections"))
def test_chromium_reads_the_absolute_capture_time(cluster, mode):
    run(cluster, "timing", f"capture time, {mode}")


@pytest.mark.parametrize("codec", ["VP9", *long("VP8", "H264", "AV1")])
def test_chromium_without_frame_metadata_decodes_video_that_has_it(cluster, room, codec):
    async def scenario():
        async with call(cluster, room, "old-chromium") as (browser,), together(Client(cluster.url(2), room, "robot"), auto_subscribe=False) as (robot,):
            # At this size, the SDK sends spatial layers.
            source = rtc.VideoSource(960, 540)
            features = [rtc.FrameMetadataFeature.FMF_USER_TIMESTAMP, rtc.FrameMetadataFeature.FMF_FRAME_ID]
            options = rtc.TrackPublishOptions(source=rtc.TrackSource.SOURCE_CAMERA, video_codec=codec, frame_metadata_features=features)
            await robot.room.local_participant.publish_track(rtc.LocalVideoTrack.create_video_track("stamped", source), options)

            async def paint():
                for count in itertools.count():
                    frame = draw_counter(count % (1 << COUNTER_BITS), 960, 540)
                    source.capture_frame(frame, metadata=rtc.FrameMetadata(user_timestamp=count + 1, frame_id=count + 1))
                    await asyncio.sleep(0.1)

            robot.tasks.append(asyncio.create_task(paint()))
            since = now_ms() + 3000
            await until(lambda: browser.has_all("robot", since, ["video"]), 30, "the browser decodes frames")

    asyncio.run(scenario())
