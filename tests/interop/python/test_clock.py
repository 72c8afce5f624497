"""Times in the API follow a step of the wall clock."""

import asyncio
import struct
import subprocess
import time

import pytest
from backend import signed
from cluster import ROOT, Cluster
from differential.run import play_on

HOUR = 3600


def shift_clocks(folder, monkeypatch):
    """Returns a function that sets the offset of the wall clock, in seconds, for all programs that start from now on."""
    shim, page = folder / "shim.so", folder / "page"
    subprocess.run(["cc", "-std=gnu23", "-shared", "-fPIC", "-o", shim, ROOT / "jepsen/shim/shim.c", "-ldl"], check=True)
    page.write_bytes(bytes(4096))
    monkeypatch.setenv("LD_PRELOAD", str(shim))
    monkeypatch.setenv("CHAOS_PAGE", str(page))

    def shift(seconds):
        # The page's first field is the offset in nanoseconds.
        with page.open("r+b") as file:
            file.write(struct.pack("q", int(seconds * 10**9)))

    return shift


@pytest.mark.parametrize("step", [HOUR, pytest.param(-HOUR, marks=pytest.mark.long)], ids=["ahead", "back"])
def test_creation_time_follows_a_clock_step_that_all_voters_share(room, tmp_path, monkeypatch, step):
    shift = shift_clocks(tmp_path, monkeypatch)

    async def scenario(run):
        jwt = signed(video={"roomCreate": True}, nbf=1, exp=int(time.time()) + 2 * HOUR)

        async def error(offset):
            created = await run.api("CreateRoom", jwt=jwt, name=f"{room}-{time.monotonic()}")
            return abs(created.creation_time - time.time() - offset)

        assert await error(0) < 5
        shift(step)
        deadline = time.monotonic() + 15
        while (seconds := await error(step)) > 5:
            assert time.monotonic() < deadline, f"the creation time is wrong by {seconds:.0f} s"
            await asyncio.sleep(0.5)

    with Cluster.running() as cluster:
        play_on(cluster, room, scenario)
