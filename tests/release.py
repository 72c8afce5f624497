#!/usr/bin/env python3
"""Builds the programs once, packages them, and runs the release checks on that binary, one at a time.

`release.jsonl` stores each attempt, so a later call continues. See docs/internals/releasing.md.
"""

import argparse
import collections
import contextlib
import dataclasses
import datetime
import hashlib
import json
import math
import os
import pathlib
import re
import shlex
import shutil
import signal
import subprocess
import sys
import time

ROOT = pathlib.Path(__file__).resolve().parent.parent
TARGET = pathlib.Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target")).resolve()
# What the shipped programs are built from. Their tests and docs do not change them.
SOURCES = ["Cargo.toml", "Cargo.lock", ".cargo", "src", "raft", "storage", ":!*.md", ":!*/tests.rs", ":!*/tests/*"]
MAKE = "make --old-file=build --old-file=setup --old-file=setup-long"
PYTEST = "tests/interop/.venv/bin/python -m pytest -ra -p no:cacheprovider"
LONG_TESTS = "tests/interop/python/"
FAMILIES = ["partition", "process", "network", "clock", "power", "disk", "starvation", "overload", "members", "combined"]
# The default seven SDK clients can saturate two cores by themselves, and then have gaps without any fault.
CLIENTS = "--python 2 --node 2 --chromium 1"
# A file with more long tests than this makes one check for each function.
TESTS_PER_CHECK = 12
# A function with more cases than this makes several checks, so that each ends within its time limit.
CASES_PER_CHECK = 50
SKIPPED = re.compile(rb"\b[1-9][0-9]* (skipped|ignored)\b")


@dataclasses.dataclass(frozen=True)
class Check:
    """A shell command that passes with exit status 0, unless it skips a test."""

    name: str
    command: str
    # Whether a new build repeats it, although it has passed.
    every_build: bool = False
    minutes: float = 20


def checks(long_tests):
    """Returns the table of checks. Those that have found most faults come first, and benchmarks last."""

    def chaos(family, nodes):
        arguments = f"--families {family} --sizes {nodes} --times 10 --combined 5"
        return Check(f"chaos {family}, {nodes} nodes", f"{MAKE} chaos CHAOS_ARGS='{arguments}'")

    def long(is_early):
        names = (name for name in long_tests if name.startswith(("test_orchestrator", "test_standby")) == is_early)
        return [Check(name, f"{PYTEST} -m long {shlex.join(long_tests[name])}") for name in names]

    return [
        Check("100 kills", f"{MAKE} failover FAULTS=kill-follower,kill-leader ROUNDS=50 FAILOVER_ARGS='{CLIENTS} --hears 2'", every_build=True, minutes=40),
        *(chaos(FAMILIES[0], nodes) for nodes in (3, 5)),
        *long(is_early=True),
        *(Check(name, f"{MAKE} {name}", every_build=True) for name in ("failover-smoke", "chaos-smoke", "abuse-smoke", "regions-smoke")),
        Check("failover-smoke across relays", f"{MAKE} failover-smoke FAILOVER_ARGS=--spread", every_build=True),
        Check("licences", "cargo deny check licenses", every_build=True),
        Check("upgrade from the previous release", f"{MAKE} rolling-upgrade UPGRADE_ARGS='{CLIENTS}'", minutes=40),
        *(Check(name, f"{MAKE} {name}") for name in ("interop-parallel", "livekit-suite", "differential", "abuse", "powercut")),
        Check("interop-alone", f"{MAKE} interop-alone", minutes=30),
        *(chaos(family, nodes) for family in FAMILIES[1:] for nodes in (3, 5)),
        *long(is_early=False),
        Check("properties", f"{MAKE} properties"),
        *(Check(f"deployment: {part}", f"{MAKE} deploy-check PART={part}") for part in ("swap", "compose", "systemd", "chart")),
        *(Check(name, f"{MAKE} {name}", minutes=40) for name in ("bench-join", "bench-failover", "bench-recording", "quality")),
        Check("bench", f"{MAKE} bench", minutes=60),
    ]


def output(*command):
    return subprocess.run(command, cwd=ROOT, check=True, stdout=subprocess.PIPE, text=True).stdout


def long_tests():
    """Returns the pytest arguments of each check of long tests: a file, a function, or a part of a function's cases."""
    files = collections.defaultdict(lambda: collections.defaultdict(list))
    listed = output(*PYTEST.split(), "--collect-only", "-q", "-m", "long", LONG_TESTS)
    for case, function, file in re.findall(rf"^({LONG_TESTS}((\w+\.py)::\w+).*)", listed, re.MULTILINE):
        files[file][function].append(case)
    arguments = {}
    for file, functions in files.items():
        if sum(map(len, functions.values())) <= TESTS_PER_CHECK:
            arguments[file] = [LONG_TESTS + file]
            continue
        for function, cases in functions.items():
            count = math.ceil(len(cases) / CASES_PER_CHECK)
            for part in range(count):
                arguments[function if count == 1 else f"{function}, part {part + 1}"] = cases[part::count]
    return arguments


def source_hash():
    """Identifies the committed sources of the programs. Exits if they have uncommitted changes."""
    if changed := output("git", "status", "--porcelain", "--", *SOURCES):
        sys.exit(f"error: a release is built from a commit; commit these first:\n{changed}")
    return hashlib.sha256(output("git", "ls-files", "--stage", "--", *SOURCES).encode()).hexdigest()[:10]


def build(sources):
    """Returns the packaged binary of these sources, which it compiles once. Later builds cannot overwrite it."""
    folder = TARGET / "releases" / sources
    if not folder.exists():
        if subprocess.run(["make", "build-release"], cwd=ROOT).returncode:
            sys.exit("error: `make build-release` has failed")
        if source_hash() != sources:
            sys.exit("error: the sources have changed during the build")
        copies = folder.with_suffix(".new") / "release"
        copies.mkdir(parents=True, exist_ok=True)
        for program in ("flotilla", "flotilla-load"):
            shutil.copy(TARGET / "release" / program, copies)
        copies.parent.rename(folder)
    # Each call packages again, because the README and the files in `deploy/` can change without a new build.
    if subprocess.run(["tests/package.sh", folder], cwd=ROOT).returncode:
        sys.exit("error: tests/package.sh has failed")
    (binary,) = folder.glob("package/*/flotilla")
    return binary


class History:
    """The attempts of one version, oldest first. The file has one JSON object per line."""

    def __init__(self, path, version):
        self.path, self.version = path, version
        lines = path.read_text().splitlines() if path.exists() else []
        self.attempts = [attempt for attempt in map(json.loads, lines) if attempt["version"] == version]

    def save(self):
        # A rename leaves a whole file, wherever the run is interrupted.
        temporary = self.path.with_suffix(".new")
        temporary.write_text("".join(json.dumps(attempt) + "\n" for attempt in self.attempts))
        temporary.replace(self.path)

    def of(self, check):
        return [attempt for attempt in self.attempts if attempt["check"] == check.name]

    def state(self, check, sources):
        """Returns the outcome that counts for a release of these sources."""
        last = (self.of(check) or [None])[-1]
        if last is None or check.every_build and last["sources"] != sources:
            return "not run"
        return last["outcome"]

    def is_due(self, check, sources):
        """A failed check runs again only with a new build, so that no repetition hides a fault."""
        state = self.state(check, sources)
        return state in ("not run", "interrupted") or state != "passed" and self.of(check)[-1]["sources"] != sources


def attempt(check, history, sources, logs):
    """Runs one check. The history says `interrupted` until it has ended."""
    entry = {"version": history.version, "check": check.name, "sources": sources, "outcome": "interrupted"}
    entry |= {"commit": output("git", "rev-parse", "--short", "HEAD").strip(), "began": f"{datetime.datetime.now(datetime.UTC):%F %R}"}
    history.attempts.append(entry)
    history.save()
    logs.mkdir(parents=True, exist_ok=True)
    log = logs / (re.sub(r"\W+", "-", check.name) + f"-{len(history.of(check))}.log")
    begun, load = time.monotonic(), 0
    with log.open("wb") as file:
        process = subprocess.Popen(check.command, shell=True, cwd=ROOT, stdin=subprocess.DEVNULL, stdout=file, stderr=file, start_new_session=True)
    try:
        while process.poll() is None and time.monotonic() < begun + 60 * check.minutes:
            load = max(load, os.getloadavg()[0])
            time.sleep(0.2)
        status = process.poll()
    finally:
        stop(process)
    has_passed = status == 0 and not SKIPPED.search(log.read_bytes())
    entry["outcome"] = "timed out" if status is None else "passed" if has_passed else "failed"
    entry |= {"seconds": round(time.monotonic() - begun), "load": round(load, 1)}
    history.save()
    print(f"{entry['outcome']:10}{check.name}, after {entry['seconds']} s: {log}", flush=True)


def stop(process):
    """Ends a check's processes. The harnesses remove their namespaces on SIGINT."""
    with contextlib.suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGINT)
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(20)
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()


def page(table, history, sources):
    """Returns the page of results in Markdown."""
    counts = collections.Counter(history.state(check, sources) for check in table)
    lines = [
        f"# Checks for version {history.version}",
        "",
        f"`make release` writes this page. Of {len(table)} checks: {', '.join(f'{count} {state}' for state, count in sorted(counts.items()))}.",
        f"A build is named by a hash of its sources. The newest is `{sources}`. The load is the highest load average during a check.",
        "",
        "| check | result | build | commit | began, UTC | minutes | load | earlier attempts |",
        "|---|---|---|---|---|---|---|---|",
    ]
    for check in table:
        state, attempts = history.state(check, sources), history.of(check)
        last = {} if state == "not run" else attempts.pop()
        minutes = f"{last['seconds'] / 60:.1f}" if "seconds" in last else ""
        earlier = "; ".join(f"{one['outcome']} on {one['sources']}" for one in attempts)
        details = [last.get("sources", ""), last.get("commit", ""), last.get("began", ""), minutes, str(last.get("load", "")), earlier]
        lines.append("| " + " | ".join([f"`{check.name}`", state if state == "passed" else f"**{state}**", *details]) + " |")
    return "\n".join(lines) + "\n"


def run(table, history, sources, results, logs, only=None, deadline=float("inf")):
    """Runs the due checks, or those that match `only`, and writes the page. Returns whether all checks have passed."""
    postponed = []
    try:
        for check in table:
            if not (re.search(only, check.name) if only else history.is_due(check, sources)):
                continue
            if time.monotonic() + 60 * check.minutes > deadline:
                postponed.append(check.minutes)
            else:
                attempt(check, history, sources, logs)
        if postponed:
            print(f"{len(postponed)} checks could have ended too late; the longest needs a call with over {max(postponed)} minutes")
    finally:
        results.parent.mkdir(parents=True, exist_ok=True)
        results.write_text(page(table, history, sources))
    return all(history.state(check, sources) == "passed" for check in table)


def interrupt_on_signals():
    """A check has a session of its own, so it would outlive this script's end or a closed terminal."""
    for number in (signal.SIGTERM, signal.SIGHUP):
        # `nohup` ignores SIGHUP, and the run must then continue.
        if signal.getsignal(number) != signal.SIG_IGN:
            signal.signal(number, signal.default_int_handler)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=float, default=float("inf"), help="start no check that could end more than MINUTES from now")
    parser.add_argument("--only", help="run the checks whose names match this regular expression, even if they are not due")
    parser.add_argument("--build", help="check this earlier build, and compile nothing; such a call never succeeds")
    options = parser.parse_args()
    if options.build and not (TARGET / "releases" / options.build).exists():
        parser.error(f"{TARGET / 'releases'} has no build {options.build}")
    deadline = time.monotonic() + 60 * options.minutes
    interrupt_on_signals()
    # The checks' own calls of `make` must not get this call's variables.
    for name in ("MAKEFLAGS", "MAKEOVERRIDES", "MINUTES", "ONLY", "BUILD"):
        os.environ.pop(name, None)
    sources = options.build or source_hash()
    os.environ["FLOTILLA_BIN"] = str(build(sources))
    version = re.search(r'^version = "(.*)"', (ROOT / "Cargo.toml").read_text(), re.MULTILINE)[1]
    history, results = History(ROOT / "tests/release.jsonl", version), ROOT / "artifacts/release/report.md"
    has_passed = run(checks(long_tests()), history, sources, results, ROOT / "artifacts/release" / sources, options.only, deadline)
    print(f"results: {results}\npackages: {TARGET / 'releases' / sources / 'package'}")
    if options.build:
        sys.exit("error: only a call without BUILD completes a release")
    sys.exit(0 if has_passed else "error: not every check has passed")


if __name__ == "__main__":
    try:
        main()
    except KeyboardInterrupt:
        sys.exit("interrupted; the next call continues")
