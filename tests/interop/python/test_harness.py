"""Tests of the harness: the per-test deadline, the load in reports, the ports of workers, and the garbage collection schedule."""

import gc
import pathlib
import re
import subprocess
import sys
import weakref

import psutil
import pytest
from cluster import Cluster, port_range

LOAD = re.compile(r"^load average: [\d. ]+ on \d+ cores$", re.MULTILINE)
ENDLESS = """
import asyncio, contextlib, pathlib, subprocess

@contextlib.asynccontextmanager
async def endless():
    yield await asyncio.sleep(60)

def test_fixture_hangs_to_trigger_the_test_timeout():
    child = subprocess.Popen(["sleep", "60"])
    pathlib.Path(__file__).with_name("child").write_text(str(child.pid))
    asyncio.run(endless().__aenter__())
"""


def has_ended(pid):
    try:
        return psutil.Process(pid).status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


def run_failing(*arguments):
    command = [sys.executable, "-m", "pytest", "-p", "deadline", "-p", "no:cacheprovider", *arguments]
    done = subprocess.run(command, cwd=pathlib.Path(__file__).parent, capture_output=True, text=True, check=False)
    assert done.returncode == pytest.ExitCode.TESTS_FAILED
    return done


@pytest.mark.parametrize("workers", [0, 1])
def test_timed_out_test_is_reported_and_its_child_processes_are_killed(tmp_path, workers):
    (tmp_path / "test_endless.py").write_text(ENDLESS)
    done = run_failing(f"--numprocesses={workers}", "--dist=loadfile", "--max-worker-restart=0", "--deadline=2", tmp_path)
    assert len(LOAD.findall(done.stderr)) == 1
    assert done.stderr.endswith("test_fixture_hangs_to_trigger_the_test_timeout FAILED: timed out after 2 s\n")
    assert " > test_endless.py:6 > " in done.stderr
    assert "line 11 in test_fixture_hangs_to_trigger_the_test_timeout" in done.stderr
    Cluster.wait(lambda: has_ended(int((tmp_path / "child").read_text())), 10, "the test's process has ended")


def test_failure_in_a_worker_is_reported_with_the_load_average(tmp_path):
    (tmp_path / "test_failing.py").write_text("def test_failing(): assert False")
    assert LOAD.search(run_failing("--numprocesses=1", tmp_path).stdout)


def test_workers_share_no_port(monkeypatch):
    monkeypatch.setenv("PYTEST_XDIST_WORKER_COUNT", "3")
    ports = []
    for worker in "gw0", "gw1", "gw2":
        monkeypatch.setenv("PYTEST_XDIST_WORKER", worker)
        ports += port_range()
    assert len(set(ports)) == len(ports) > 19_000


def test_no_garbage_is_collected_during_a_test():
    def cycle():
        pass

    cycle.itself = cycle
    alive = weakref.ref(cycle)
    del cycle
    _enough_for_a_collection = [[] for _ in range(100 * gc.get_threshold()[0])]
    assert alive()
