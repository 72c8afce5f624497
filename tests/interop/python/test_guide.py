"""Runs the shell blocks of the tutorial and the deployment guide, unchanged, on test machines."""

import json
import re
import signal
import subprocess
import sys
from importlib.metadata import version

import pytest
from cluster import ROOT
from driver import JS
from machines import DOMAIN, Machines, code_blocks, join_tokens


@pytest.fixture
def machines(tmp_path):
    with Machines.running(tmp_path) as running:
        yield running


@pytest.mark.alone("uses a browser")
def test_tutorial_leads_from_the_binary_to_a_call_between_a_browser_and_python(machines):
    start, install, write_page, echo, call_api, doctor = code_blocks((ROOT / "docs/getting-started.md").read_text())
    # The machines reach no registry, so links to the same SDK versions replace the installation.
    dependencies = json.loads((JS / "package.json").read_text())["dependencies"]
    assert {f"livekit=={version('livekit')}", f"livekit-client@{dependencies['livekit-client']}"} <= set(install.split())
    (machines.home("n1") / ".venv").symlink_to(sys.prefix)
    (machines.home("n1") / "node_modules").symlink_to(JS / "node_modules")
    machines.install_binary()

    machines.spawn("n1", start)
    machines.run("n1", "until flotilla cluster status; do sleep 0.1; done")
    address = machines.run("n1", write_page).strip()
    open_page = [*machines.network.within("n1"), "node", JS / "getting_started.mjs", address]
    browser = subprocess.Popen(open_page, stdout=subprocess.PIPE, text=True)
    machines.network.processes.append(browser)
    assert browser.stdout.readline() == "Joined hello\n"
    machines.spawn("n1", echo)

    # Python sends only what it receives, so this proves both directions.
    assert browser.stdout.readline() == "playing\n"
    participants = json.loads(machines.run("n1", call_api))["participants"]
    assert {one["identity"]: len(one["tracks"]) for one in participants} == {"anna": 2, "echo": 2}
    assert "Flotilla" in machines.run("n1", "curl -sSf http://127.0.0.1:7891/")
    assert re.search(r"^ok +udp ", machines.run("n1", doctor), re.MULTILINE)
    browser.send_signal(signal.SIGINT)
    browser.wait(20)


@pytest.mark.alone("joins under the default load limits")
def test_guide_leads_from_the_package_to_a_call_over_tls(machines):
    anna, ben = machines.follow_guide()

    machines.call(f"wss://{DOMAIN}", {"anna": anna, "ben": ben})
    again = machines.run("n1", f"! flotilla config generate --domain {DOMAIN} n1 n2 n3 2>&1")
    assert "flotilla-config cannot be created" in again


@pytest.mark.alone("joins under the default load limits")
def test_guide_leads_from_the_binary_to_a_call(machines):
    machines.install_binary()

    status = machines.follow("docs/deployment.md", "Three nodes of your own")

    assert re.search("^healthy: ", status, re.MULTILINE)
    key = re.search(r"(API\w+): (\S+)", (machines.home("n1") / "flotilla.yaml").read_text())
    machines.call(f"ws://{DOMAIN}:7880", join_tokens(*key.groups()))
