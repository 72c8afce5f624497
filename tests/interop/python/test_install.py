"""The archive, the Debian package and `cargo install` from a git URL each give the whole product."""

import os
import pathlib
import re
import shlex
import shutil
import subprocess
import urllib.request

import pytest
from cluster import ROOT, Cluster
from launcher import binary
from test_smoke import test_call_survives_sigkill_of_one_of_three_nodes as call_through_a_kill

pytestmark = [pytest.mark.long, pytest.mark.alone("compiles the program")]


def install(folder, path):
    """Installs the last commit without optimising Flotilla's own crates, which takes a tenth of the time."""
    command = [shutil.which("cargo"), "install", "--locked", "--debug", "--git", ROOT.as_uri(), "--root", folder, "flotilla-cli"]
    environment = dict(os.environ, PATH=path, CARGO_TARGET_DIR=str(ROOT / "target/install"))
    return subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False)


def path_without(folder, *names):
    """Returns a PATH with links to all other programs."""
    links = folder / "path"
    links.mkdir()
    for program in (one for place in os.get_exec_path() for one in pathlib.Path(place).glob("*")):
        if program.name not in names and not (links / program.name).is_symlink():
            (links / program.name).symlink_to(program)
    return str(links)


def assert_is_whole(program, tmp_path, monkeypatch, room):
    """Three nodes that cannot see the checkout serve the console, and keep a call through a kill."""
    hidden = tmp_path / "outside"
    command = ["unshare", "--mount", "sh", "-c", 'cd / && mount -t tmpfs none "$0" && exec "$@"', str(ROOT), str(program)]
    hidden.write_text(f'#!/bin/sh\nexec {shlex.join(command)} "$@"\n')
    hidden.chmod(0o755)
    monkeypatch.setenv("FLOTILLA_BIN", str(hidden))
    with Cluster.running() as cluster:
        console = f"http://{cluster.node(1).admin_address}/"
        script = re.search(r'src="\./(assets/console-[^"]+\.js)"', urllib.request.urlopen(console).read().decode())
        assert len(urllib.request.urlopen(console + script[1]).read()) > 100_000
        call_through_a_kill(cluster, room)


@pytest.fixture(scope="module")
def packages(tmp_path_factory):
    """Packages the programs under test as a release does, and returns the folder with the results."""
    target = tmp_path_factory.mktemp("target")
    (target / "release").symlink_to(pathlib.Path(binary()).resolve().parent)
    subprocess.run([ROOT / "tests/package.sh", target], check=True)
    return target / "package"


@pytest.mark.parametrize("ending", ["tar.xz", "deb"])
def test_package_has_its_console_and_survives_a_kill(ending, packages, tmp_path, monkeypatch, room):
    (package,) = packages.glob(f"*.{ending}")
    folder = tmp_path / "unpacked"
    if ending == "deb":
        subprocess.run(["dpkg-deb", "--extract", package, folder], check=True)
    else:
        shutil.unpack_archive(package, folder)
    (program,) = (path for path in folder.rglob("flotilla") if path.is_file() and os.access(path, os.X_OK))
    assert_is_whole(program, tmp_path, monkeypatch, room)


def test_installed_program_has_its_console_and_survives_a_kill(tmp_path, monkeypatch, room):
    refused = install(tmp_path, path_without(tmp_path, "npm"))
    assert refused.returncode != 0 and "`npm` cannot be started" in refused.stderr, refused.stderr[-3000:]

    installed = install(tmp_path, os.environ["PATH"])
    assert installed.returncode == 0, installed.stderr[-3000:]
    assert_is_whole(tmp_path / "bin/flotilla", tmp_path, monkeypatch, room)
