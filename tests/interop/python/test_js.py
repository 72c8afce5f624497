"""Runs the JavaScript SDK tests in ../js with Node's test runner."""

import contextlib
import json
import os
import pathlib
import re
import signal
import subprocess
import sys
import time

import pytest
from cluster import ROOT, Cluster, admin_output, binary, free_port
from test_single_node import admin_status

JS = pathlib.Path(__file__).resolve().parent.parent / "js"


def run(name, seconds, only=".", **environment):
    """Runs the tests of a file whose names match the regular expression `only`."""
    done = subprocess.run(
        ["node", "--test", "--test-force-exit", "--test-reporter=spec", f"--test-name-pattern={only}", name],
        cwd=JS,
        env=dict(os.environ, **environment),
        timeout=seconds,
        capture_output=True,
        text=True,
        check=False,
    )
    print(done.stdout, done.stderr)
    assert done.returncode == 0, f"{name} failed"
    # If no test matches, the runner reports the file itself as a test that has passed.
    assert re.search(r"pass [1-9]", done.stdout) and f"✔ {name}" not in done.stdout, f"{name} ran no test"


@pytest.mark.no_colocation
@pytest.mark.alone("keeps a core busy")
def test_node_sdk_exchanges_media_and_data(cluster):
    nodes = [{"number": n, "url": cluster.url(n)} for n in (1, 2, 3)]
    run("rtc_node.test.mjs", 180, FLOTILLA_NODES=json.dumps(nodes))


@pytest.mark.no_colocation
@pytest.mark.alone("uses a browser")
def test_chromium_negotiates_per_track_codecs_stereo_audio_and_data_tracks(cluster):
    nodes = [{"number": n, "url": cluster.url(n)} for n in (1, 2, 3)]
    run("codecs.test.mjs", 600, FLOTILLA_NODES=json.dumps(nodes))


@pytest.mark.no_colocation
@pytest.mark.alone("uses a browser")
def test_chromium_lists_no_departed_speaker_or_participant(cluster):
    run("session.test.mjs", 300, FLOTILLA_NODES=json.dumps([{"url": cluster.url(n)} for n in (1, 2, 3)]))


@pytest.mark.alone("uses a browser")
def test_chromium_stops_the_transceiver_of_an_unpublished_track(cluster):
    run("unpublish.test.mjs", 120, "^unpublishing.*two", FLOTILLA_NODES=json.dumps([{"url": cluster.url(n)} for n in (1, 2, 3)]))


@pytest.mark.long
@pytest.mark.no_colocation
@pytest.mark.parametrize("sections", ["stopped", "inactive"])
@pytest.mark.parametrize("mode", ["one connection", "two connections"])
@pytest.mark.alone("uses a browser")
def test_chromium_republishes_its_microphone_300_times_without_a_reconnect(cluster, mode, sections):
    nodes = [{"url": cluster.url(n)} for n in (1, 2, 3)]
    run("unpublish.test.mjs", 1000, f"^300 {sections} sections, {mode}$", FLOTILLA_NODES=json.dumps(nodes))


@pytest.mark.alone("uses a browser")
def test_chromium_gets_no_unattached_video_and_no_encryption_error(cluster):
    run("subscriber.test.mjs", 300, FLOTILLA_NODES=json.dumps([{"url": cluster.url(n)} for n in (1, 2, 3)]))


def test_slow_werift_clients_connect(cluster):
    run("werift.test.mjs", 180, FLOTILLA_NODES=json.dumps([{"url": cluster.url(n)} for n in (1, 2)]))


@pytest.mark.alone("uses a browser")
def test_demo_page_plays_media_across_nodes(tmp_path):
    run_demo(tmp_path, "demo_page.test.mjs")


@pytest.mark.long
@pytest.mark.alone("uses a browser")
def test_demo_call_survives_region_failures(tmp_path):
    run_demo(tmp_path, "demo_regions.test.mjs", "--regions", "3")


def test_demo_starts_three_regions_and_needs_no_admin_token(tmp_path):
    with demo_at(tmp_path, "--regions", "3") as (_, address):

        def statuses():
            done = subprocess.run([binary(), "admin", "--address", address, "--json", "regions"], capture_output=True, text=True, check=False)
            return [region["status"] for region in admin_output(done.returncode, done.stdout or done.stderr)["regions"]]

        Cluster.wait(lambda: statuses() == ["serving"] * 3, 30, "three regions serve")
        assert admin_status(address) is None


def run_demo(tmp_path, name, *arguments):
    with demo_at(tmp_path, *arguments) as (url, admin_address):
        run(
            name,
            400,
            FLOTILLA_BIN=str(binary()),
            FLOTILLA_ADMIN_ADDRESS=admin_address,
            FLOTILLA_DEMO_URL=url,
            FLOTILLA_ARTEFACTS=str(ROOT / "artifacts"),
            FLOTILLA_PYTHON=sys.executable,
            FLOTILLA_DEMO_CLIENT=str(pathlib.Path(__file__).resolve().parent / "demo_client.py"),
        )


@contextlib.contextmanager
def demo_at(tmp_path, *arguments):
    """Runs `flotilla demo`. Yields the URL of its page, and the first node's admin address."""
    port = free_port()
    log = (tmp_path / "demo.txt").open("w+")
    started = time.monotonic()
    demo = subprocess.Popen(
        [binary(), "demo", "--port", str(port), "--data-dir", str(tmp_path / "data"), *arguments],
        stdout=log,
        stderr=subprocess.STDOUT,
    )
    try:
        url = None
        while url is None:
            assert demo.poll() is None and time.monotonic() < started + 15, (
                f"no URL within 15 s: {pathlib.Path(log.name).read_text()}"
            )
            found = re.search(r"https?://\S+/demo/?\S*", pathlib.Path(log.name).read_text())
            url = found and found.group(0)
            time.sleep(0.05)
        assert "is taken" not in pathlib.Path(log.name).read_text(), "each node has ports of its own"
        print(f"URL after {time.monotonic() - started:.1f} s")
        yield url, re.search(r"admin (\S+:\d+)", pathlib.Path(log.name).read_text()).group(1)
    finally:
        before = pathlib.Path(log.name).read_text()
        demo.send_signal(signal.SIGINT)
        demo.wait(20)
    assert "can be guessed" not in before
    assert "cannot commit" not in pathlib.Path(log.name).read_text().removeprefix(before)
