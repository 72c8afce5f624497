"""Fixtures: one three-node cluster for the whole run, a fresh room name for each test."""

import gc
import itertools
import os
import sys

import pytest

sys.path.insert(0, os.path.dirname(__file__))

from cluster import Cluster  # noqa: E402
from networks import Networks  # noqa: E402

pytest_plugins = ["deadline"]

_rooms = itertools.count(1)


def pytest_configure(config):
    config.addinivalue_line("markers", "long: a slow test whose kind another test covers; `make test-long` runs it")


def pytest_collection_finish():
    gc.collect()
    gc.freeze()
    gc.disable()


@pytest.hookimpl(trylast=True)
def pytest_runtest_logfinish():
    """Collects garbage after each test."""
    gc.collect()


@pytest.fixture(scope="session")
def cluster():
    with Cluster.running() as running:
        yield running


@pytest.fixture
def own_cluster():
    """Three nodes for one test, which may stop or kill them."""
    with Cluster.running() as running:
        yield running


@pytest.fixture(scope="module")
def networks(tmp_path_factory):
    made = Networks(tmp_path_factory.mktemp("networks"))
    try:
        made.start()
        yield made
    finally:
        made.stop()


@pytest.fixture
def room(request):
    return f"{request.node.name[:40]}-{next(_rooms)}"
