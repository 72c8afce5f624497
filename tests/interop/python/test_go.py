"""Compiles the Go SDK tests in ../go into one binary, and runs them."""

import json
import os
import pathlib
import subprocess

import pytest
import test_js
from cluster import ROOT, Cluster

GO = pathlib.Path(__file__).resolve().parent.parent / "go"
MODES = ["two connections", "one connection"]


def compile_go(command, package, name):
    """Compiles a Go package into the target directory. The first build takes about a minute."""
    target = pathlib.Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target")) / name
    # These settings shorten the first build: no inlining, no debug data, fewer garbage collections.
    environment = dict(os.environ, CGO_ENABLED="0", GOGC="400")
    quick = ["-trimpath", "-gcflags=all=-l -dwarf=false", "-ldflags=-s -w"]
    # Tests of other files may run meanwhile, and they get the CPU first.
    subprocess.run(["nice", "-n", "19", "go", *command, *quick, "-o", target, package], cwd=GO, env=environment, timeout=1200, check=True)
    return target


@pytest.fixture(scope="session")
def program():
    return compile_go(["test", "-c"], ".", "interop-go")


def run(program, cluster, names, seconds):
    nodes = [{"url": cluster.url(node.number), "pid": node.process.pid} for node in cluster.nodes]
    run_with([program], nodes, names, seconds)


def run_with(command, nodes, names, seconds):
    done = subprocess.run(
        [*command, "-test.v", "-test.failfast", f"-test.timeout={seconds}s", "-test.run", names],
        cwd=GO,
        env=dict(os.environ, FLOTILLA_NODES=json.dumps((nodes * 3)[:3])),
        timeout=seconds + 10,
        capture_output=True,
        text=True,
        check=False,
    )
    print(done.stdout, done.stderr)
    assert done.returncode == 0, f"{names} failed"
    assert "--- PASS: Test" in done.stdout, f"{names} ran no test"


def test_go_sdk_exchanges_media_and_data(program, cluster):
    run(program, cluster, "^(TestCall|TestData)$", 180)


@pytest.mark.no_colocation
def test_go_sdk_resumes_on_another_node_after_a_signal_loss(program, cluster):
    run(program, cluster, "^TestResumeAfterSignalLoss$", 120)


@pytest.mark.no_colocation
def test_go_sdk_subscribes_to_mixed_codecs_and_muted_tracks(program, cluster):
    run(program, cluster, "^(TestCodecOfEachTrack|TestMutedTrack)$", 180)


@pytest.mark.no_colocation
def test_go_sdk_gets_h265_from_a_key_frame_and_g711(program, cluster):
    run(program, cluster, "^(TestH265|TestG711)$", 120)


@pytest.mark.long
def test_go_sdk_publishes_only_enabled_codecs(program):
    enabled = [{"mime": mime} for mime in ("audio/opus", "audio/PCMA", "video/VP8")]
    with Cluster.running(nodes=1, settings={"room": {"enabled_codecs": enabled}}) as cluster:
        run(program, cluster, "^TestDisabledCodecs$", 120)


@pytest.mark.long
@pytest.mark.no_colocation
@pytest.mark.alone("uses a browser")
def test_chromium_hears_g711_from_the_go_sdk(program, cluster):
    nodes = [{"url": cluster.url(n)} for n in (1, 2, 3)]
    test_js.run("g711.test.mjs", 120, FLOTILLA_NODES=json.dumps(nodes), FLOTILLA_GO=str(program))


def test_go_sdk_sees_a_muted_encrypted_track_without_any_payload(program, cluster):
    run(program, cluster, "^TestMutedEncryptedTrack$", 120)


@pytest.mark.no_colocation
def test_go_sdk_gets_large_packets_and_the_layer_for_its_size(program, cluster):
    run(program, cluster, "^(TestLargePackets|TestLayerForSize)$", 180)


def test_esp32_stand_in_exchanges_audio_and_data(program, cluster):
    run(program, cluster, "^TestDeviceCall$", 120)


def test_esp32_stand_in_is_refused_if_rsa_keys_need_2048_bits(program):
    with Cluster.running(nodes=1, settings={"rtc": {"dtls_rsa_min_bits": 2048}}) as cluster:
        run(program, cluster, "^TestDeviceNeedsLongKey$", 120)


def test_last_request_wins_when_a_go_client_rapidly_rejoins_or_toggles_a_subscription(program, cluster):
    run(program, cluster, "^(TestLeaveAndReturn|TestLastSubscriptionChangeWins)$", 240)


@pytest.mark.no_colocation
def test_go_sdk_resumes_when_its_node_dies(program, own_cluster):
    for mode in MODES:
        run(program, own_cluster, f"^TestNodeDies$/^{mode.replace(' ', '_')}$", 120)
        first = own_cluster.node(1)
        first.process.wait()
        first.start()
        own_cluster.wait(first.healthy, 20, "the killed node is back")


@pytest.mark.parametrize("standby", ["standby", pytest.param("none", marks=pytest.mark.long)])
def test_go_recorder_keeps_its_ssrcs_or_reconnects_in_full(program, standby):
    with Cluster.running(colocate=False, settings={"rtc": {"standby_candidate": standby != "none"}}) as cluster:
        run(program, cluster, f"^TestRecorderNodeDies$/^{standby}$", 120)
        # The last node has no quorum, so its drain would wait.
        for node in cluster.nodes:
            node.kill()
