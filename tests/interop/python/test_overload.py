"""A full disk costs no running call. `chaos matrix --families overload,disk` has the longer faults."""

import asyncio
import contextlib
import shutil
import subprocess

import pytest
from backend import server_api
from cluster import Cluster
from livekit import api
from media import Client, token, until
from test_moves import Call


@contextlib.contextmanager
def with_small_disk(nodes, settings=None):
    """Runs a cluster whose first node has its own disk. Yields it, and a function that fills or frees that disk."""
    cluster = Cluster(nodes, settings)
    disk = cluster.node(1).folder / "data"
    disk.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=128m,mode=700", "tmpfs", disk], check=True)

    def set_full(is_full):
        (disk / "filler").unlink(missing_ok=True)
        with contextlib.suppress(OSError):
            (disk / "filler").write_bytes(bytes(is_full << 27))

    try:
        cluster.start()
        yield cluster, set_full
    finally:
        cluster.stop()
        subprocess.run(["umount", disk], check=True)
    assert "panicked" not in cluster.node(1).log.read_text()
    shutil.rmtree(cluster.folder)


def pressure(cluster, asked=1):
    return next(node["pressure"] for node in cluster.status(asked)["nodes"] if node["node"] == 1)


async def use_up_journal(cluster, number, room):
    """Changes a room until node 1 must extend its journal, which has space in advance."""
    async with server_api(cluster.url(number)) as server:
        for count in range(200):
            if "the disk has failed" in cluster.node(1).log.read_text():
                return
            request = api.UpdateRoomMetadataRequest(room=room, metadata=str(count).ljust(60_000))
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(server.room.update_room_metadata(request), 1)
    raise AssertionError("no write has failed")


def test_single_node_with_a_full_disk_keeps_its_call_refuses_changes_and_recovers(room):
    async def scenario(cluster, set_full):
        call = Call(cluster, room, [cluster.node(1).port])
        await call.begin(2)
        set_full(True)
        await until(lambda: pressure(cluster) == {"percent": 70, "cause": "disk_space", "sick": False}, 10, "the node is full")
        status, _, text = await cluster.get(1, f"/rtc/validate?access_token={token('new', 'anna')}")
        assert (status, text) == (503, "this node is full: its disk is nearly full")

        await use_up_journal(cluster, 1, room)
        await until(lambda: pressure(cluster)["sick"], 10, "the node is sick")
        history = "the history of node 1 cannot write: the disk of cluster.data_dir has less than 256 MiB free. Calls are not affected"
        problems = ["node 1 is sick: its disk has stalled or failed", history]
        await until(lambda: cluster.status()["problems"] == problems, 10, "the status names the disk")
        async with server_api(cluster.url(1)) as server:
            with pytest.raises(api.TwirpError, match="No space left on device"):
                await server.room.create_room(api.CreateRoomRequest(name="new"))
        await call.wait_for_audio("audio continues without a disk")

        set_full(False)
        await until(lambda: not pressure(cluster)["sick"], 10, "the disk works again")
        await until(lambda: cluster.node(1).log.read_text().count("the disk works again"), 10, "the log says so")
        late = Client(cluster.url(1), room, "late")
        await late.connect()
        await until(lambda: late.hears("p0", 440), 20, "a new participant hears the call")
        await late.close()
        assert [one.named("reconnecting") for one in call.participants] == [[], []]
        await call.end()

    with with_small_disk(1) as running:
        asyncio.run(scenario(*running))


def test_node_with_a_full_disk_moves_its_call_and_its_leadership():
    async def scenario(cluster, set_full):
        call = Call(cluster, cluster.room_on(1, "sick"), [node.port for node in cluster.nodes])
        await call.begin(2)
        assert set(call.homes().values()) == {1}
        set_full(True)
        await use_up_journal(cluster, 2, call.room)
        await until(lambda: 1 not in call.homes(2).values(), 20, "the call has moved")
        await until(lambda: cluster.status(2)["leader"] not in (1, None), 10, "another node leads")
        assert "a room is asked to move" in cluster.node(1).log.read_text()
        assert len(set(call.homes(2).values())) == 1
        await call.wait_for_audio("audio continues on another node")
        call.assert_undisturbed()
        await call.end()
        set_full(False)

    with with_small_disk(3) as running:
        asyncio.run(scenario(*running))


@pytest.mark.long
def test_resume_through_a_node_with_a_full_disk_does_not_move_the_call_again():
    """That node cannot learn of the move. The call fills its new node, so the third node looks better."""

    async def scenario(cluster, set_full):
        call = Call(cluster, cluster.room_on(1, "sick"), [cluster.node(1).port])
        await call.begin(2, cluster.url(1))
        set_full(True)
        await use_up_journal(cluster, 2, call.room)

        def resumes():
            return min(len(one.named("reconnected")) for one in call.participants)

        await until(lambda: resumes() >= 1, 20, "the call has moved")
        homes = call.homes(2)
        assert 1 not in homes.values()
        await until(lambda: resumes() >= 2, 20, "the node sends its forwarded clients away")
        assert call.homes(2) == homes
        await call.wait_for_audio("audio continues")
        call.assert_undisturbed()
        await call.end()
        set_full(False)

    with with_small_disk(3, {"limit": {"num_participants": 2}}) as running:
        asyncio.run(scenario(*running))
