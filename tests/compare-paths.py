#!/usr/bin/env python3
"""Checks that failover interrupts media at most 300 ms longer on other transports than on UDP.

usage: compare-paths.py UDP.json OTHER.json... (reports of `chaos failover` with the same clients)"""

import json
import sys
from pathlib import Path

MORE_MS_MAX = 300


def medians(report):
    """Returns the median media outage of the killed node's clients, by SDK, direction and kind of media."""
    (kills,) = json.loads(Path(report).read_text())["faults"]
    received = [row for row in kills["down"] if row["way"] == "others_to_hit"]
    return {(row["kind"], row["side"], row["media"]): row["ms"]["p50"] for row in received + kills["up"]}


udp, worst = medians(sys.argv[1]), 0
for report in sys.argv[2:]:
    for key, gap in sorted(medians(report).items()):
        worst = max(worst, gap - udp[key])
        print(f"{Path(report).stem}, {' '.join(key)}: {gap:.0f} ms, UDP {udp[key]:.0f} ms")
print(f"at most {worst:.0f} ms more than on UDP")
sys.exit(worst > MORE_MS_MAX)
