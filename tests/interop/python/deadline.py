"""A pytest plugin that aborts the run when a test exceeds its deadline, and prints where each thread and task waits.

It also adds the load average to each failure, because overload and a real fault cause the same timeouts.
Under pytest-xdist it aborts one worker. With `--max-worker-restart 0`, the others only finish their files."""

import asyncio
import contextlib
import faulthandler
import gc
import os
import sys
import threading
import traceback

import psutil
import pytest

STDERR = pytest.StashKey[int]()


def pytest_addoption(parser):
    parser.addoption("--deadline", type=float, default=1200, help="seconds for a test and its fixtures; 0 for no limit")


def pytest_configure(config):
    # Duplicate the stderr descriptor now, because pytest redirects it during a test.
    config.stash[STDERR] = os.dup(2)


def load_average():
    return f"load average: {' '.join(f'{load:.2f}' for load in os.getloadavg())} on {len(os.sched_getaffinity(0))} cores"


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport():
    report = yield
    if report.failed:
        report.sections.append(("Machine", load_average()))
    return report


def awaits(coroutine):
    """Yields the position of each coroutine in a chain of `await`s."""
    while frame := getattr(coroutine, "cr_frame", None) or getattr(coroutine, "ag_frame", None):
        yield f"{os.path.basename(frame.f_code.co_filename)}:{frame.f_lineno}"
        coroutine = getattr(coroutine, "cr_await", None) or getattr(coroutine, "ag_await", None)
        # The awaitable of an asynchronous generator has no attribute that leads to it.
        if type(coroutine).__name__.startswith("async_generator_"):
            coroutine = gc.get_referents(coroutine)[0]


def abort_run(test, seconds, stderr):
    faulthandler.dump_traceback(stderr)
    # The summary comes last, because the end of a log is often all that one sees.
    tasks = {" > ".join(awaits(one.get_coro())) for one in gc.get_objects() if type(one) is asyncio.Task and not one.done()}
    main = traceback.extract_stack(sys._current_frames()[threading.main_thread().ident], 6)
    lines = [f"task: {task}" for task in sorted(tasks, key=len)]
    lines.append("main thread: " + " > ".join(f"{os.path.basename(frame.filename)}:{frame.lineno}" for frame in main))
    os.write(stderr, "\n".join([*lines, load_average(), f"{test} FAILED: timed out after {seconds:g} s\n"]).encode())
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
