"""Fixtures: three-node clusters that all tests of a process share, and a fresh room name for each test."""

import gc
import itertools
import os
import sys

import pytest

sys.path.insert(0, os.path.dirname(__file__))

from cluster import Cluster  # noqa: E402
from networks import Networks  # noqa: E402

pytest_plugins = ["deadline"]

REPORTED_LOG_LINES = 100

_rooms = itertools.count(1)


def pytest_configure(config):
    config.addinivalue_line("markers", "alone(reason): needs the machine's CPUs, so no other test runs beside it")
    config.addinivalue_line("markers", "long: a slow test whose kind another test covers; `make test-long` runs it")
    config.addinivalue_line("markers", "no_colocation: a test of relays or of a particular home; clients stay on their node")


def pytest_collection_finish():
    gc.collect()
    gc.freeze()
    gc.disable()


@pytest.hookimpl(trylast=True)
def pytest_runtest_logfinish():
    """Collects garbage after each test."""
    gc.collect()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    """Adds the nodes' last log lines to a failed test's report, because its cluster fixture deletes them."""
    report = yield
    if report.failed and report.when == "call":
        for cluster in {value for value in item.funcargs.values() if isinstance(value, Cluster)}:
            for node in (node for node in cluster.nodes if node.log.exists()):
                lines = node.log.read_text(errors="replace").splitlines()[-REPORTED_LOG_LINES:]
                report.sections.append((f"Log of node {node.number}", "\n".join(lines)))
    return report


@pytest.fixture
def colocate(request):
    return not request.node.get_closest_marker("no_colocation")


@pytest.fixture(scope="session")
def default_cluster():
    with Cluster.running() as running:
        yield running


@pytest.fixture(scope="session")
def cluster_without_colocation():
    with Cluster.running(colocate=False) as running:
        yield running


@pytest.fixture
def cluster(request, colocate):
    """Three nodes that tests share."""
    return request.getfixturevalue("default_cluster" if colocate else "cluster_without_colocation")


@pytest.fixture
def own_cluster(colocate):
    """Three nodes for one test, which may stop or kill them."""
    with Cluster.running(colocate=colocate) as running:
        yield running


@pytest.fixture(scope="module")
def networks(request, tmp_path_factory):
    """Two nodes behind a router. Only the module's `no_colocation` mark applies to them."""
    made = Networks(tmp_path_factory.mktemp("networks"), colocate=not request.node.get_closest_marker("no_colocation"))
    try:
        made.start()
        yield made
    finally:
        made.stop()


@pytest.fixture
def room(request):
    return f"{request.node.name[:40]}-{next(_rooms)}"
