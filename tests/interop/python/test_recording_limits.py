"""What a participant or a full disk can do to recordings."""

import asyncio
import contextlib
import json
import os
import shutil
import subprocess

import pytest
from backend import restart, server_api
from livekit import api, rtc
from media import Client, together
from recordings import Audio, speak
from test_audience import until_equal
from test_recording import HIGH, LOW, Egress, Status, error_of, mix, node_of, quiet_sdk, recorded_tone, recording_cluster, room  # noqa: F401

pytestmark = pytest.mark.long


async def egresses(url, room, status=None):
    async with server_api(url) as server:
        listed = (await server.egress.list_egress(api.ListEgressRequest(room_name=room))).items
    return [info for info in listed if status in (None, info.status)]


async def create(url, room, /, **egress):
    async with server_api(url) as server:
        await server.room.create_room(api.CreateRoomRequest(name=room, egress=api.RoomEgress(**egress)))


async def until_count(url, room, status, count):
    async def counted():
        return len(await egresses(url, room, status))

    await until_equal(counted, count, f"the number of egresses with the status {status}")
    return await egresses(url, room, status)


@contextlib.contextmanager
def small_disk(folder):
    """Yields a function that fills the disk until recordings have only so many bytes. The default reserve is 128 MiB."""

    def leave(spare):
        (folder / "filler").unlink(missing_ok=True)
        with (folder / "filler").open("w") as filler:
            os.posix_fallocate(filler.fileno(), 0, shutil.disk_usage(folder).free - (128 << 20) - spare)

    folder.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=300m", "tmpfs", folder], check=True)
    try:
        yield leave
    finally:
        subprocess.run(["umount", "--lazy", folder], check=True)


def test_a_recording_ends_before_its_disk_is_full_and_new_ones_go_elsewhere(room, tmp_path):
    async def scenario(cluster, leave):
        url, names = cluster.url(1), [cluster.room_on(1, f"{room}-{count}") for count in range(2)]
        async with recorded_tone(url, names[0]) as egress:
            assert await node_of(cluster, names[0], egress) == 1
            await asyncio.sleep(2)
            leave(100_000)
            info = await egress.reaches(Status.EGRESS_LIMIT_REACHED)
        (file,) = info.file_results
        assert "nearly full" in info.error and Audio(file.location).heard(LOW) > 2 and file.size == os.path.getsize(file.location)
        async with recorded_tone(url, names[1]) as egress:
            assert await node_of(cluster, names[1], egress) == 2
            await egress.stop()
        cluster.node(2).stop()
        assert "nearly full" in await error_of(cluster, mix(room))

    with small_disk(tmp_path / "small") as leave, recording_cluster(3, directory=str(tmp_path / "small")) as cluster:
        other = cluster.node(2)
        other.config.write_text(json.dumps({**json.loads(other.config.read_text()), "recording": {"directory": str(tmp_path)}}))
        other.stop()
        asyncio.run(restart(cluster, 2))
        asyncio.run(scenario(cluster, leave))
        assert shutil.disk_usage(tmp_path / "small").free > 127 << 20


def test_an_automatic_recording_continues_in_a_new_file_at_its_limit(room, tmp_path):
    async def scenario(url):
        await create(url, room, room=mix(room))
        async with together(Client(url, room, "caller")) as (caller,):
            await speak(caller, LOW)
            return await until_count(url, room, Status.EGRESS_LIMIT_REACHED, 2)

    with recording_cluster(1, directory=str(tmp_path), max_duration="5s") as cluster:
        first, second = asyncio.run(scenario(cluster.url(1)))
    assert second.file_results[0].started_at - first.file_results[0].ended_at < 0.5e9
    assert f"continues {first.egress_id}" in second.details
    assert Audio(second.file_results[0].location).heard(LOW) == pytest.approx(5.5, abs=1.2)


def test_a_participant_gets_only_its_share_and_replaces_no_recorder(room, tmp_path):
    async def scenario(url):
        await create(url, room, room=mix(room), tracks=api.AutoTrackEgress(filepath="{publisher_identity}/{track_id}"))
        async with together(Client(url, room, "../" + 200 * "x"), Client(url, room, "caller"), auto_subscribe=False) as (many, caller):
            for _ in range(20):
                await speak(many, HIGH)
            await speak(caller, LOW)
            active = await until_count(url, room, Status.EGRESS_ACTIVE, 1 + 16 + 1)
            refused = await until_count(url, room, Status.EGRESS_FAILED, 4)
            assert all("16 other tracks of its publisher" in info.error for info in refused)
            (mixed,) = (info for info in active if info.HasField("room_composite"))
            with pytest.raises(rtc.ConnectError, match="401"):
                await Client(url, room, mixed.egress_id).connect()
            assert Audio((await Egress(url, mixed.egress_id).stop()).file_results[0].location).heard(LOW) > 2
            # A track that has waited gets the free place.
            await Egress(url, next(info for info in active if "xxx" in info.file_results[0].filename).egress_id).stop()
            await until_count(url, room, Status.EGRESS_ACTIVE, 16 + 1)

    with recording_cluster(1, directory=str(tmp_path)) as cluster:
        asyncio.run(scenario(cluster.url(1)))


def test_a_recorded_room_can_refuse_an_encrypted_track(room, tmp_path):
    keys = rtc.E2EEOptions(rtc.KeyProviderOptions(shared_key=b"a key that no node has"))

    async def scenario(url):
        await create(url, room, room=mix(room))
        async with together(Client(url, room, "anna"), Client(url, f"{room}-private", "ben"), encryption=keys) as (anna, ben):
            await speak(ben, HIGH)
            with pytest.raises(rtc.participant.PublishTrackError):
                await speak(anna, HIGH)

    with recording_cluster(1, directory=str(tmp_path), refuse_unrecordable_tracks=True) as cluster:
        asyncio.run(scenario(cluster.url(1)))
