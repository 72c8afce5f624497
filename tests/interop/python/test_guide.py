"""Runs the shell blocks of the deployment guide and of the README, unchanged, on three test machines."""

import os
import re
import shutil
import subprocess

import pytest
from cluster import ROOT
from machines import ADDRESSES, DOMAIN, Machines, build_package, join_tokens


@pytest.fixture
def machines(tmp_path):
    with Machines.running(tmp_path) as running:
        yield running


def follow(machines, page, heading):
    """Runs a section's blocks on the machines that their first lines name. Returns the last output."""
    section = (ROOT / page).read_text().split(f"\n## {heading}\n")[1].split("\n## ")[0]
    for block in re.findall(r"^```\w*\n(.*?)^```$", section, re.MULTILINE | re.DOTALL):
        where = re.match(r"# On (n\d|each machine)\b", block)
        assert where, f"this block does not say where it runs:\n{block}"
        for name in ADDRESSES if where[1] == "each machine" else [where[1]]:
            if block.splitlines()[-1].startswith("flotilla start"):
                machines.spawn(name, block)
            else:
                output = machines.run(name, block)
    return output


def test_guide_leads_from_the_package_to_a_call_over_tls(machines, tmp_path):
    package = build_package(tmp_path)
    for name in ADDRESSES:
        os.link(package, machines.home(name) / os.path.basename(package))
    os.remove(package)
    subprocess.run([ROOT / "tests/certificate.sh", tmp_path, f"DNS:{DOMAIN}"], check=True, capture_output=True)
    shutil.copy(tmp_path / "cert.pem", machines.home("n1") / "fullchain.pem")
    shutil.copy(tmp_path / "key.pem", machines.home("n1") / "privkey.pem")

    anna, ben = follow(machines, "docs/deployment.md", "Three machines with TLS").split()

    machines.call(f"wss://{DOMAIN}", {"anna": anna, "ben": ben})


def test_readme_leads_from_the_binary_to_a_call(machines):
    machines.install_binary()

    status = follow(machines, "README.md", "Three nodes of your own")

    assert re.search("^healthy: ", status, re.MULTILINE)
    key = re.search(r"(API\w+): (\S+)", (machines.home("n1") / "flotilla.yaml").read_text())
    machines.call(f"ws://{DOMAIN}:7880", join_tokens(*key.groups()))
