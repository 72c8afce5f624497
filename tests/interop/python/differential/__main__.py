"""Runs the same scenarios against Flotilla and LiveKit's server, and compares what applications observe.

Fails for an unlisted difference, a failed scenario, or an undetected planted difference.
The full run also fails for a stale entry of differences.toml, and for a request that no scenario sends.
"""

import argparse
import asyncio
import contextlib
import fnmatch
import gc
import importlib
import json
import logging
import pkgutil
import sys
import time
import warnings

from . import compare, protocol, scenarios, servers
from .run import SCENARIOS, Run

# The planted difference: a Flotilla node with these settings must differ from LiveKit in this scenario and field.
PLANTED = {"room": {"empty_timeout": 299}}, "rooms", "empty_timeout"


async def run_on_both(scenario, pair, slots):
    async with slots:
        started = time.monotonic()
        runs = await asyncio.gather(*(Run(server, scenario).execute() for server in pair))
        print(f"{scenario.name}: {len(runs[0].observed)} observations, {time.monotonic() - started:.1f} s", flush=True)
        return runs


async def check_planted(reference, listed):
    settings, _, field = PLANTED
    async with servers.flotilla(settings, nodes=1) as server:
        planted = await Run(server, reference.scenario).execute()
    found = [one for one in listed.unlisted(reference, planted) if one.at.endswith(field)]
    if not found:
        return ["the planted difference was not detected", *planted.failures]
    print(f"detected the planted difference: {found[0]}")
    return []


async def main(options):
    chosen = [one for one in SCENARIOS if one.is_short or not options.short]
    chosen = [one for one in chosen if any(fnmatch.fnmatch(one.name, name) for name in options.names or ["*"])]
    if not chosen:
        return "no scenario has this name"
    slots, pairs = asyncio.Semaphore(options.jobs), {}
    async with contextlib.AsyncExitStack() as stack:
        for settings in {repr(one.settings): one.settings for one in chosen}.values():
            own = servers.merged(settings, PLANTED[0]) if options.plant else settings
            pair = servers.livekit(settings), servers.flotilla(own)
            pairs[repr(settings)] = [await stack.enter_async_context(server) for server in pair]
        results = await asyncio.gather(*(run_on_both(one, pairs[repr(one.settings)], slots) for one in chosen))

    listed, unlisted, failures, passed = compare.Listed(), [], [], 0
    for livekit, flotilla in results:
        failed, found = livekit.failures + flotilla.failures, list(listed.unlisted(livekit, flotilla))
        if livekit.scenario.name == PLANTED[1]:
            failed += await check_planted(livekit, listed)
        passed += not (failed or found)
        failures += failed
        unlisted += found
    failures += compare.summary(unlisted)
    if len(chosen) == len(SCENARIOS):
        failures += [f"stale entry: {pattern}" for pattern in listed.stale()]
        sent = set().union(*(livekit.sent & flotilla.sent for livekit, flotilla in results))
        failures += [f"no scenario sends {name}" for name in sorted(protocol.REQUESTS - sent)]
        print(f"sent {len(protocol.REQUESTS & sent)} of {len(protocol.REQUESTS)} kinds of request")

    for runs in zip(*results):
        observed = {run.scenario.name: run.observed for run in runs}
        (servers.OUTPUT / f"{runs[0].server.name}.json").write_text(json.dumps(observed, indent=1))
    print(*failures, f"{passed} passed, {len(failures)} failures; the observations are in {servers.OUTPUT}", sep="\n")
    return 1 if failures else 0


parser = argparse.ArgumentParser(prog="differential", description=__doc__)
parser.add_argument("names", nargs="*", help="scenarios to run, as shell patterns")
parser.add_argument("--short", action="store_true", help="leave out the slow scenarios")
parser.add_argument("--plant", action="store_true", help="configure Flotilla differently, so that the run fails")
parser.add_argument("--jobs", type=int, default=3, help="number of concurrent scenarios")
for module in pkgutil.iter_modules(scenarios.__path__):
    importlib.import_module(f"{scenarios.__name__}.{module.name}")
servers.OUTPUT.mkdir(parents=True, exist_ok=True)
logging.basicConfig(filename=servers.OUTPUT / "sdk.log", filemode="w")
warnings.filterwarnings("ignore", "The HMAC key")
# As in conftest.py, no garbage is collected while SDK clients run.
gc.disable()
sys.exit(asyncio.run(main(parser.parse_args())))
