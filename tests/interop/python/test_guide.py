"""Runs the shell blocks of the deployment guide and of the README, unchanged, on three test machines."""

import re

import pytest
from machines import DOMAIN, Machines, join_tokens


@pytest.fixture
def machines(tmp_path):
    with Machines.running(tmp_path) as running:
        yield running


def test_guide_leads_from_the_package_to_a_call_over_tls(machines):
    anna, ben = machines.follow_guide()

    machines.call(f"wss://{DOMAIN}", {"anna": anna, "ben": ben})


def test_readme_leads_from_the_binary_to_a_call(machines):
    machines.install_binary()

    status = machines.follow("README.md", "Three nodes of your own")

    assert re.search("^healthy: ", status, re.MULTILINE)
    key = re.search(r"(API\w+): (\S+)", (machines.home("n1") / "flotilla.yaml").read_text())
    machines.call(f"ws://{DOMAIN}:7880", join_tokens(*key.groups()))
