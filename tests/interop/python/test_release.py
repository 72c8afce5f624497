"""Tests of `make release`'s bookkeeping, with shell commands as its checks."""

import importlib.util
import signal
import subprocess
import sys
import time

import pytest
from cluster import ROOT, Cluster

specification = importlib.util.spec_from_file_location("release", ROOT / "tests/release.py")
release = sys.modules["release"] = importlib.util.module_from_spec(specification)
specification.loader.exec_module(release)


@pytest.fixture
def run(tmp_path):
    """Returns a function that makes one call. It returns whether all have passed, the checks that ran, and each result on the page."""

    def call(table, sources, **options):
        history, page = release.History(tmp_path / "history.jsonl", "1.0"), tmp_path / "page.md"
        before = len(history.attempts)
        has_passed = release.run(table, history, sources, page, tmp_path, **options)
        results = [line.split(" | ")[1].strip("*") for line in page.read_text().splitlines() if line.startswith("| `")]
        return has_passed, [one["check"] for one in history.attempts[before:]], results

    return call


def test_new_build_repeats_only_failed_checks_and_smoke_runs(run, tmp_path):
    table = [release.Check("broken", f"test -e {tmp_path}/fixed"), release.Check("long", "true"), release.Check("smoke", "true", every_build=True)]
    assert run(table, "a") == (False, ["broken", "long", "smoke"], ["failed", "passed", "passed"])
    (tmp_path / "fixed").touch()
    assert run(table, "a") == (False, [], ["failed", "passed", "passed"])
    assert run(table, "b", only="broken") == (False, ["broken"], ["passed", "passed", "not run"])
    assert run(table, "b") == (True, ["smoke"], ["passed"] * 3)
    assert "failed on a" in (tmp_path / "page.md").read_text()


def test_check_that_leaves_out_a_test_or_runs_too_long_has_not_passed(run):
    table = [release.Check("partial", "printf '3 passed, 1 s%s' kipped"), release.Check("slow", "sleep 30", minutes=0.005)]
    assert run(table, "a") == (False, ["partial", "slow"], ["failed", "timed out"])


def test_check_that_could_end_too_late_does_not_hold_up_shorter_ones(run):
    table = [release.Check("long", "true", minutes=40), release.Check("short", "true")]
    assert run(table, "a", deadline=time.monotonic() + 60 * 30) == (False, ["short"], ["not run", "passed"])


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGHUP])
def test_killed_run_continues_with_its_interrupted_check(run, tmp_path, number):
    commands = {"first": "true", "second": f"test -e {tmp_path}/begun || {{ touch {tmp_path}/begun; sleep 3; }}"}
    program = f"""
import pathlib, release, signal
signal.signal(signal.SIGHUP, signal.SIG_DFL)
release.interrupt_on_signals()
folder = pathlib.Path("{tmp_path}")
table = [release.Check(*one) for one in {commands}.items()]
release.run(table, release.History(folder / "history.jsonl", "1.0"), "a", folder / "page.md", folder)
"""
    with subprocess.Popen([sys.executable, "-B", "-c", program], cwd=ROOT / "tests") as killed:
        Cluster.wait((tmp_path / "begun").exists, 20, "the second check runs")
        killed.send_signal(number)
    # The script writes the page after it has stopped the check.
    assert (tmp_path / "page.md").exists() == (number == signal.SIGHUP)
    table = [release.Check(*one) for one in commands.items()]
    assert run(table, "a", only="^$") == (False, [], ["passed", "interrupted"])
    assert run(table, "a") == (True, ["second"], ["passed", "passed"])
