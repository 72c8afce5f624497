"""The call with a voice agent that `make demo` holds. The tests run that target's recipe, without its build."""

import contextlib
import json
import os
import re
import shutil
import signal
import subprocess

import psutil
import pytest
from backend import signed
from cluster import ROOT, Cluster, binary
from talkers import TRANSCRIPT
from test_insights import spoken

SCRIPTS = "tests/interop/js/agents"
UP, NO_CALL = "Ctrl-C stops all nodes", "The demo has no call with a voice agent"
# A network of its own, whose default route counts each packet to another host.
NETWORK = """
sysctl -qw net.ipv6.conf.default.disable_ipv6=1
ip link set lo up
ip link add out type veth peer name gateway
ip address add 192.0.2.2/24 dev out
ip link set out up
ip link set gateway up
ip route add default via 192.0.2.1
exec "$@"
"""


class Demo:
    def __init__(self, process, log):
        self.process, self.log = process, log

    def prints(self, pattern, seconds=120):
        Cluster.wait(lambda: re.search(f"{pattern}|{NO_CALL}", self.log.read_text()) or self.process.poll() is not None, seconds, pattern)
        found = re.search(pattern, self.log.read_text())
        assert found, self.log.read_text()
        return found

    def get(self, url, jwt=""):
        command = ["nsenter", f"--net=/proc/{self.process.pid}/ns/net", "curl", "-sSf", "--noproxy", "*", "-H", f"Authorization: Bearer {jwt}", url]
        return subprocess.check_output(command, text=True, timeout=30)

    def packets_to_other_hosts(self):
        with open(f"/proc/{self.process.pid}/net/dev") as devices:
            return next(int(line.split()[10]) for line in devices if line.split()[0] == "out:")

    def interrupt(self):
        """Presses Ctrl-C. That must end all processes, and leave no temporary file."""
        processes = psutil.Process(self.process.pid).children(recursive=True)
        os.killpg(self.process.pid, signal.SIGINT)
        self.process.wait(30)
        Cluster.wait(lambda: not [one for one in processes if is_alive(one)], 10, "all processes end")
        assert not list((self.log.parent / "temporary").glob("flotilla-*"))


def is_alive(process):
    with contextlib.suppress(psutil.NoSuchProcess):
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE


@contextlib.contextmanager
def make_demo(folder, *variables, root=ROOT, **env):
    for name in "debug", "temporary":
        (folder / name).mkdir()
    (folder / "debug/flotilla").symlink_to(binary())
    make = ["make", "-f", ROOT / "Makefile", "--old-file=program", "--old-file=need-rust+node", "demo", f"TARGET={folder}", *variables]
    env = os.environ | {"TMPDIR": str(folder / "temporary"), "MAKEFLAGS": ""} | env
    with (folder / "log.txt").open("w") as log:
        command = ["unshare", "--net", "sh", "-ec", NETWORK, "sh", *make]
        # A shell's background job passes on an ignored SIGINT.
        process = subprocess.Popen(["env", "--default-signal=INT", *command], cwd=root, env=env, stdout=log, stderr=log, start_new_session=True)
    try:
        yield Demo(process, folder / "log.txt")
    finally:
        if process.poll() is None:
            for one in [*psutil.Process(process.pid).children(recursive=True), process]:
                with contextlib.suppress(psutil.NoSuchProcess):
                    one.kill()


@pytest.mark.long
@pytest.mark.alone("an agent that waits for a CPU drops sound")
@pytest.mark.parametrize("variables", [[], ["REGIONS=3"]], ids=["one region", "three regions"])
def test_demo_holds_a_call_with_an_agent_and_reaches_no_other_host(tmp_path, variables):
    foreign = dict.fromkeys(["LIVEKIT_URL", "LIVEKIT_OBSERVABILITY_URL", "OTEL_EXPORTER_OTLP_ENDPOINT", "HTTP_PROXY"], "http://192.0.2.1")
    with make_demo(tmp_path, *variables, LIVEKIT_TOKEN="of another server", **foreign) as demo:
        console, session = demo.prints(r"(http://\S+/)#/call\?session=(RM_\w+)\n").groups()

        assert "<html" in demo.get(console)
        path, jwt = f"http://127.0.0.1:7880/v0/projects/default/sessions/{session}", signed(video={"roomList": True, "roomAdmin": True})

        def has_the_call():
            items = json.loads(demo.get(f"{path}/transcript", jwt))["items"]
            assert list(spoken(items)) == TRANSCRIPT
            assert next(one["message"]["e2eLatencyMs"] for one in items if "Monday" in one.get("message", {}).get("text", "")) > 2000
            return json.loads(demo.get(f"{path}/recording-url", jwt))["url"]

        # The last rows reach the third voter within a second.
        Cluster.wait(has_the_call, 5, "the history has the call")
        assert demo.packets_to_other_hosts() == 0
        demo.interrupt()


@pytest.mark.long
def test_ctrl_c_ends_the_demo_during_its_call(tmp_path):
    with make_demo(tmp_path) as demo:
        demo.prints(UP)
        jwt = signed(video={"roomList": True})
        Cluster.wait(lambda: '"numParticipants":2' in demo.get("http://127.0.0.1:7880/v0/projects/default/sessions", jwt), 90, "the agent joins")
        demo.interrupt()
        assert NO_CALL not in demo.log.read_text()


def test_demo_runs_and_says_why_if_the_agent_cannot_be_installed(tmp_path):
    root = tmp_path / "repository"
    shutil.copytree(ROOT / SCRIPTS, root / SCRIPTS, ignore=shutil.ignore_patterns("node_modules"))
    for name in "Makefile", "src":
        (root / name).symlink_to(ROOT / name)
    with make_demo(tmp_path, root=root, npm_config_offline="true", npm_config_cache=str(tmp_path / "empty")) as demo:
        line = demo.prints(f"{NO_CALL}.*\n")

        assert "npm ci" in line[0] and "cache" in line[0] and line.string.index(UP) < line.start() and line.end() == len(line.string), line.string
        assert "<html" in demo.get("http://127.0.0.1:7880/demo/")
        demo.interrupt()
