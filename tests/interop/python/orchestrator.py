"""An orchestrator that manages nodes as Kubernetes does. It needs root.

It acts only through signals, volumes, addresses, the name `all` and one configuration file for all nodes.
It waits only for processes to exit and for /readyz. It never knows which nodes vote or lead."""

import itertools
import random
import time

NODES_MIN, NODES_MAX = 3, 7
# With spare hosts, some stay away for long enough to be removed from the cluster.
HOSTS = 10
# The chart's `terminationGracePeriodSeconds`.
GRACE_SECONDS = 45
# An SDK joins again if it loses its node within five seconds of a resume (docs/internals/takeover.md).
# A stopping node waits for that by itself. A kill must keep this distance from the previous exit.
KILL_DISTANCE_SECONDS = 7


def secret_changes():
    """Yields the settings of each rolling restart, for one change of the cluster secret after another."""
    for old, new in itertools.pairwise(f"orchestrated cluster secret {number}" for number in itertools.count()):
        yield {"secret": old}
        yield {"secret": old, "previous_secrets": [new]}
        yield {"secret": new, "previous_secrets": [old]}


class Orchestrator:
    """Each step returns the hosts on which it has acted, once all nodes are ready."""

    def __init__(self, cloud, seed):
        self.cloud, self.random = cloud, random.Random(seed)
        self.addresses, self.secrets = itertools.cycle(range(1, 254)), secret_changes()
        self.running = []
        # The running hosts that have not read the current file.
        self.outdated = []
        self.exited_at = time.monotonic()

    def deploy(self):
        for _ in range(HOSTS):
            host = self.cloud.add_host()
            host.config = self.cloud.folder / "flotilla.yaml"
            host.disconnect()
        self.write_next_file()
        first = self.cloud.hosts[:NODES_MIN]
        for host in first:
            host.move(next(self.addresses))
        self.start(first)

    def write_next_file(self):
        # A long timeout prevents false failure detection on a busy machine.
        timeouts = {"failure_detection": "2s", "node_remove_after": "20s"}
        cluster = {"seeds": ["all:7890"], "bootstrap_expect": NODES_MIN, "data_dir": "data", **timeouts}
        # The balancer checks /readyz for each connection, so a short notice is enough.
        self.cloud.hosts[0].configure(cluster={**cluster, **next(self.secrets)}, drain={"notice": "200ms"})
        self.outdated = list(self.running)

    def start(self, hosts):
        for host in hosts:
            host.start()
        self.running += hosts
        self.wait_until_ready()
        return hosts

    def wait_until_ready(self):
        for host in self.running:
            host.wait_for_http("/readyz", 200)

    def stop(self, hosts):
        for host in hosts:
            host.process.terminate()
        for host in hosts:
            assert host.process.wait(GRACE_SECONDS) == 0, f"exit status of {host.name}"
            self.forget(host)

    def forget(self, host):
        self.running.remove(host)
        self.outdated = [other for other in self.outdated if other is not host]
        self.exited_at = time.monotonic()

    def choose_step(self):
        count = len(self.running)
        weights = {
            self.scale_up: 4 * (count < NODES_MAX),
            self.scale_down: 2 * (count > NODES_MIN),
            self.scale_down_by_two: 1 * (count > NODES_MIN + 1),
            self.stop_and_replace_volume: 1,
            self.kill_and_replace_volume: 1,
            self.change_address: 2,
            self.advance_secret: 3,
        }
        return self.random.choices(list(weights), list(weights.values()))[0]

    def scale_up(self):
        """Starts a spare host. It has an empty volume, or the one that it had before."""
        host = self.random.choice([host for host in self.cloud.hosts if host not in self.running])
        if self.random.random() < 0.5 and host.data.exists():
            host.wipe()
        host.move(next(self.addresses))
        return self.start([host])

    def scale_down(self, count=1):
        hosts = self.random.sample(self.running, count)
        self.stop(hosts)
        for host in hosts:
            host.disconnect()
        self.wait_until_ready()
        return hosts

    def scale_down_by_two(self):
        return self.scale_down(2)

    def stop_and_replace_volume(self):
        host = self.random.choice(self.running)
        self.stop([host])
        host.wipe()
        return self.start([host])

    def kill_and_replace_volume(self):
        host = self.random.choice(self.running)
        time.sleep(max(0, self.exited_at + KILL_DISTANCE_SECONDS - time.monotonic()))
        host.kill()
        self.forget(host)
        host.wipe()
        return self.start([host])

    def change_address(self):
        host = self.random.choice(self.running)
        self.stop([host])
        host.move(next(self.addresses))
        return self.start([host])

    def advance_secret(self):
        """Restarts one node with the current file. If all nodes have read that, it writes the next file first."""
        if not self.outdated:
            self.write_next_file()
        host = self.random.choice(self.outdated)
        self.stop([host])
        return self.start([host])
