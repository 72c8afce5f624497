"""A pytest plugin that aborts the run when a test exceeds its deadline, and prints each thread's stack."""

import contextlib
import faulthandler
import os
import threading

import psutil
import pytest

STDERR = pytest.StashKey[int]()


def pytest_addoption(parser):
    parser.addoption("--deadline", type=float, default=1200, help="seconds for a test and its fixtures; 0 for no limit")


def pytest_configure(config):
    # Duplicate the stderr descriptor now, because pytest redirects it during a test.
    config.stash[STDERR] = os.dup(2)


def abort_run(test, seconds, stderr):
    os.write(stderr, f"\n{test} FAILED: timed out after {seconds:g} s\n".encode())
    faulthandler.dump_traceback(stderr)
    # Kill the nodes and browsers here, because aborting the run skips fixture teardown.
    for child in psutil.Process().children(recursive=True):
        with contextlib.suppress(psutil.NoSuchProcess):
            child.kill()
    os._exit(pytest.ExitCode.TESTS_FAILED)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item):
    seconds = item.config.getoption("deadline")
    timer = threading.Timer(seconds or None, abort_run, (item.nodeid, seconds, item.config.stash[STDERR]))
    timer.start()
    try:
        return (yield)
    finally:
        timer.cancel()
