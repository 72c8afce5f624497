"""Measures the CPU time and traffic of a run over an interval."""

import os
import pathlib
import re
import time

from network import cpu_seconds

CLIENT_COUNTERS = ["data_messages", "signal_bytes", "chats_sent", "chats_received", "reactions_sent", "reactions_received"]


def machine_cpu_seconds():
    user, nice, system, _idle, _iowait, *others = map(int, pathlib.Path("/proc/stat").read_text().split()[1:9])
    return (user + nice + system + sum(others)) / os.sysconf("SC_CLK_TCK")


def media_thread_seconds(process):
    """Returns the CPU time of each of a node's media threads."""
    threads = sorted(pathlib.Path(f"/proc/{process.pid}/task").iterdir(), key=lambda thread: int(thread.name))
    media = [thread for thread in threads if (thread / "comm").read_text().startswith("shard-")]
    return [int((thread / "schedstat").read_text().split()[0]) / 1e9 for thread in media]


class Usage:
    """An interval that begins now. `other_cpu` is the CPU time of processes outside the run, and of Chromium."""

    def __init__(self, network, servers, clients):
        self._network, self._servers, self._clients = network, servers, clients
        self._start = self._counters()

    def _counters(self):
        response = self._clients.request()
        return {
            "seconds": time.monotonic(),
            "server_cpu": sum(map(cpu_seconds, self._servers.nodes)),
            "client_cpu": sum(cpu_seconds(driver.process) for driver in self._clients.drivers),
            "other_cpu": machine_cpu_seconds() - sum(map(cpu_seconds, self._network.processes)),
            "inter_node_bytes": int(re.search(r"\blo:\s*(\d+)", pathlib.Path("/proc/self/net/dev").read_text())[1]),
            **{name: response[name] for name in CLIENT_COUNTERS},
        }

    def totals(self):
        """Returns the growth of each counter so far. CPU times are in seconds."""
        return {name: value - self._start[name] for name, value in self._counters().items()}


def per_second(totals):
    """Returns totals as rates. CPU times become cores."""
    return {name: value / totals["seconds"] for name, value in totals.items()}
