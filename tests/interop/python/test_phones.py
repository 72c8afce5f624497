"""Phones and other callers keep their sessions, media and data through node faults. `pytest -s` prints their pauses.

phones.py explains the callers' names. Every test also checks that no party leaves, joins again or loses messages."""

import asyncio
import contextlib
import os
import re
import socket
import ssl
import statistics
import subprocess
import time
from signal import SIGKILL, SIGSTOP, SIGTERM

import pytest
from cluster import Cluster, free_port
from media import until
from phones import HOME, NODES, SUCCESSOR, UNLIMITED, Call, limits
from test_balancer_files import adapt

pytestmark = [pytest.mark.long, pytest.mark.alone("uses a browser, and bounds pauses on default settings")]

ANDROID = ["android", "android2"]
SWIFT = ["swift", "swift2"]
FLUTTER = ["flutter", "flutter2"]
STAND_INS = [*ANDROID, *SWIFT, *FLUTTER]
REAL_SDKS = ["rn", "go"]
CALLERS = [*STAND_INS, *REAL_SDKS]
# Attributes need signalling, so they pause for as long as a caller's socket is on a frozen node.
FROZEN_SOCKET = limits(attributes=UNLIMITED)

kill_and_freeze = pytest.mark.parametrize("fault", [SIGKILL, SIGSTOP], ids=["kill", "freeze"])


def forwarded(names):
    return [f"{name}+" for name in names]


def run(scenario, names, pause_limits, **options):
    with Call.on_new_cluster(names, pause_limits, **options) as call:
        asyncio.run(call.run(scenario))


def fault_at_home(fault, seconds=10, **options):
    async def scenario(call):
        call.inject(fault, HOME, **options)
        await call.watch(seconds)

    return scenario


def transport_options(transport):
    turn = {"enabled": True, "allow_restricted_peer_cidrs": ["127.0.0.1"]}
    return {"transport": transport, "settings": {"turn": turn} if transport == "turn-udp" else None}


def limits_without_a_standby(fault):
    # After a freeze, callers wait for an ICE failure or a ping timeout.
    seconds = 25 if fault == SIGSTOP else 8
    # Pion doubles its SCTP timeout without a useful limit. After 15 s, it retransmits next at 31 s.
    return limits(media=seconds, data=35 if fault == SIGSTOP else 13, attributes=seconds)


@pytest.mark.parametrize("transport", ["udp", "tcp", "turn-udp"], ids=["direct", "tcp", "turn"])
@pytest.mark.parametrize("fault", [SIGKILL, SIGSTOP, SIGTERM], ids=["kill", "freeze", "drain"])
def test_phones_stay_in_their_room(fault, transport):
    if transport != "udp":
        pause_limits = limits_without_a_standby(fault)
    else:
        pause_limits = FROZEN_SOCKET if fault == SIGSTOP else limits()
    # A resume can still fail while media flows: 10 s after its start, which a freeze delays until the ping timeout.
    seconds = {SIGKILL: 13, SIGTERM: 20, SIGSTOP: 33}[fault]
    run(fault_at_home(fault, seconds), STAND_INS, pause_limits, **transport_options(transport))


def test_a_prepared_connection_stays_open_for_30_s(tmp_path):
    files = {"cert_file": str(tmp_path / "cert"), "key_file": str(tmp_path / "key")}
    request = "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=node -addext subjectAltName=DNS:node".split()
    subprocess.run([*request, "-out", files["cert_file"], "-keyout", files["key_file"]], check=True, capture_output=True)
    port = free_port()
    with Cluster.running(nodes=1, settings={"tls": {"port": port, **files}, "limit": {"request_timeout": "3s"}}) as cluster:
        plain, unused, slow = (socket.create_connection(("127.0.0.1", cluster.node(1).port), 10) for _ in range(3))
        context = ssl.create_default_context(cafile=files["cert_file"])
        encrypted = context.wrap_socket(socket.create_connection(("127.0.0.1", port), 10), server_hostname="node")
        slow.sendall(b"GET / HTTP/1.1\r\n")
        assert slow.recv(100) == b""
        time.sleep(27)
        for connection in (plain, encrypted):
            connection.sendall(b"GET / HTTP/1.1\r\n")
            time.sleep(0.5)
            connection.sendall(b"Host: node\r\n\r\n")
            assert connection.recv(100).startswith(b"HTTP/1.1 200")
        assert unused.recv(100) == b""


def test_kill():
    run(fault_at_home(SIGKILL), REAL_SDKS, limits())


def test_drain():
    run(fault_at_home(SIGTERM, seconds=20), REAL_SDKS, limits())


def test_swift_resumes_slowly_without_a_standby():
    async def scenario(call):
        for caller in call.callers:
            caller.balancer.delay = 3
        call.inject(SIGSTOP, HOME)
        await call.watch()

    run(scenario, SWIFT, limits(media=13, data=17, attributes=13), settings={"rtc": {"standby_candidate": False}})


def test_phones_stay_behind_a_balancer_that_notices_a_freeze_late():
    # Swift resumes only once, and the balancer is in time for its ping timeout. Flutter tries again, unless ICE has failed.
    async def scenario(call):
        # Flutter holds its messages for the 10 s in which its own first resume waits for the frozen node.
        for name in FLUTTER:
            call.parties[name].limits.update(data_up=13, rpc=13)
        await fault_at_home(SIGSTOP, seconds=33, unaware_seconds=14)(call)

    run(scenario, STAND_INS, FROZEN_SOCKET)


def test_freeze_with_direct_callers():
    # The test includes the resumes that follow the ping timeouts.
    run(fault_at_home(SIGSTOP, seconds=30), [*CALLERS, "js", "python"], FROZEN_SOCKET)


def test_freeze_with_forwarded_callers():
    run(fault_at_home(SIGSTOP, unaware_seconds=5), forwarded([*STAND_INS, "go", "js", "python"]), limits(data=3.5))


@contextlib.contextmanager
def haproxy(cluster, config):
    """Runs the HAProxy file without TLS. Yields a port that leads to HOME, and a port that balances."""
    pinned = free_port()
    balanced = free_port()
    changes = {f"10.0.0.{node.number}:7880": f"127.0.0.1:{node.port}" for node in cluster.nodes}
    changes["/dev/log"] = "stderr"
    changes["\nbackend flotilla\n"] = f"\nbackend flotilla\n    use-server n{HOME} if {{ dst_port {pinned} }}\n"
    text = adapt("haproxy.cfg", changes)
    text = re.sub(r"(?m)^ +bind (?!:443).*", lambda _: f"    bind 127.0.0.1:{free_port()}", text)
    config.write_text(re.sub(r"bind :443.*", f"bind 127.0.0.1:{pinned},127.0.0.1:{balanced}", text))

    def is_listening():
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", pinned)) == 0

    with subprocess.Popen(["haproxy", "-db", "-n", "200", "-f", config], env={"PATH": os.environ["PATH"] + ":/usr/sbin"}) as process:
        try:
            Cluster.wait(is_listening, 10, "HAProxy listens")
            yield pinned, balanced
        finally:
            process.terminate()


def test_freeze_behind_haproxy(tmp_path):
    async def scenario(call):
        for caller in call.callers:
            caller.balancer.ports = [balanced]
        call.inject(SIGSTOP, HOME)
        await call.watch()

    with Call.on_new_cluster(CALLERS, limits()) as call, haproxy(call.cluster, tmp_path / "config") as (pinned, balanced):
        for caller in call.callers:
            caller.balancer.ports = [pinned]
        asyncio.run(call.run(scenario))


def test_callers_without_pings_stay_when_their_forwarder_freezes():
    async def scenario(call):
        await call.resume_callers()
        call.inject(SIGSTOP, SUCCESSOR)
        # This exceeds the signalling and resume timeouts together.
        await call.watch(125)

    run(scenario, forwarded([*SWIFT, "go"]), limits(data=3.5, attributes=UNLIMITED), entry=SUCCESSOR)


@pytest.mark.parametrize("route", ["direct", "forwarded"])
@kill_and_freeze
def test_two_faults_in_a_row(fault, route):
    async def scenario(call):
        call.inject(fault, HOME)
        await call.watch(5)
        await call.repair(fault, HOME)
        await call.watch(5)
        homes = await asyncio.to_thread(call.cluster.homes, call.room, SUCCESSOR)
        print(f"homes before the second fault: {homes}")
        call.inject(fault, statistics.mode(homes.values()))
        await call.watch()

    if route == "forwarded":
        run(scenario, forwarded(CALLERS), limits())
    else:
        run(scenario, CALLERS, FROZEN_SOCKET if fault == SIGSTOP else limits())


def test_rolling_restart():
    async def scenario(call):
        for number in NODES:
            call.inject(SIGTERM, number)
            await call.repair(SIGTERM, number)
            await call.watch(5)

    run(scenario, CALLERS, limits())


@pytest.mark.parametrize("transport", ["tcp", "turn-udp"])
@kill_and_freeze
def test_callers_on_tcp_or_turn(fault, transport):
    # The Go SDK has no option that restricts it to TCP.
    names = ["rn"] if transport == "tcp" else REAL_SDKS
    run(fault_at_home(fault), names, limits_without_a_standby(fault), **transport_options(transport))


def test_callers_with_a_frozen_socket_receive_a_new_track():
    seconds = 35

    async def scenario(call):
        def has_new_track(caller):
            return "resume" in caller.events(call.start) and caller.is_flowing("new_track")

        # The Go SDK's messages may pause until it resumes, and RPC responses are messages too.
        call.parties["go"].limits.update(data_up=seconds, rpc=seconds)
        # Android resumes only when ICE fails, and libwebrtc stops sending 10 s before that.
        for name in ANDROID:
            call.parties[name].limits.update(audio_up=12, data_up=15, rpc=15)
        # With one connection it then sends no SACK either, so messages to it wait for the next retransmission.
        call.parties["android"].limits.update(data_down=20, rpc=24)
        await call.resume_callers()
        call.inject(SIGSTOP, HOME)
        await until(lambda: any(caller.since(call.start + 2, "audio_up") for caller in call.callers), 20, "the agent has a new home")
        print(f"the agent publishes at {time.time() - call.start:.1f} s")
        await call.processes["agent"].send("publish", name="new_track")
        await until(lambda: all(map(has_new_track, call.callers)), seconds, "all callers resume and receive the new track")
        await call.watch(5)

    run(scenario, [*STAND_INS, "go"], FROZEN_SOCKET)
