"""Puts the servers and the clients in two network namespaces, and owns the processes and files of a run. Needs root.

The veth pair is set up as in bench-forward, so the clients' receive work is not charged to a server.
Loopback carries only the traffic between nodes, and the few admin requests and webhooks.
"""

import contextlib
import ctypes
import os
import pathlib
import resource
import secrets
import shutil
import signal
import subprocess
import tempfile
import time

SERVER_ADDRESS = "10.78.0.1"
# From Linux's sched.h and prctl.h.
CLONE_NEWNET, PR_SET_PDEATHSIG = 0x40000000, 1
LIBC = ctypes.CDLL(None)


def wait_until(condition, seconds, interval=0.1):
    """Returns whether `condition` became true within `seconds`. An OSError counts as false."""
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        try:
            if condition():
                return True
        except OSError:
            pass
        time.sleep(interval)
    return False


def cpu_seconds(process):
    """Returns the CPU time that a process has used, or 0 once it has been reaped."""
    clock = ctypes.c_int()
    if LIBC.clock_getcpuclockid(process.pid, ctypes.byref(clock)):
        return 0
    return time.clock_gettime(clock.value)


@contextlib.contextmanager
def cpu_limit(process, cores):
    """Gives a process the CPU limit of a container, with cgroup version 1 or 2."""
    quota, root = round(cores * 100_000), pathlib.Path("/sys/fs/cgroup")
    if (root / "cgroup.controllers").exists():
        (root / "cgroup.subtree_control").write_text("+cpu")
        name, value = "cpu.max", f"{quota} 100000"
        weight = "cpu.weight", "1000"
    else:
        root, name, value = root / "cpu", "cpu.cfs_quota_us", str(quota)
        weight = "cpu.shares", "10240"
    group = root / f"flotilla-scale-{process.pid}"
    group.mkdir()
    try:
        (group / name).write_text(value)
        # The process must get its whole quota on a busy machine too.
        (group / weight[0]).write_text(weight[1])
        (group / "cgroup.procs").write_text(str(process.pid))
        yield
    finally:
        process.kill()
        process.wait()
        group.rmdir()


def shell(script):
    subprocess.run(["sh", "-ec", script], check=True, stdout=subprocess.DEVNULL)


class Network:
    """Moves this process into the servers' namespace. On exit, copies the logs to the folder in LOGS, if set."""

    def __enter__(self):
        if LIBC.unshare(CLONE_NEWNET):
            raise PermissionError("creating a network namespace needs root")
        _, file_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (file_limit, file_limit))
        self.folder = pathlib.Path(tempfile.mkdtemp(prefix="flotilla-scale-"))
        self.processes = []
        self._link = "sc" + secrets.token_hex(3)
        self._client_addresses = 0
        owner = self.start(["unshare", "-n", "sh", "-c", "echo; exec sleep infinity"], stdout=subprocess.PIPE)
        owner.stdout.readline()
        self.client_prefix = ["nsenter", "-t", str(owner.pid), "-n"]
        shell(f"""
            ip link set lo up
            ip link add servers type veth peer name {self._link} netns {owner.pid}
            ip address add {SERVER_ADDRESS}/24 dev servers
            ip link set servers up
            tc qdisc replace dev servers root pfifo limit 10000
            ethtool -K servers tso off
            nsenter -t {owner.pid} -n unshare -m sh -ec '
                ip link set lo up
                ip link set {self._link} up
                ip route add default dev {self._link}
                ethtool -K {self._link} gro on
                mount -t sysfs none /sys
                echo 1 >/sys/class/net/{self._link}/threaded'
            sleep 0.1
            for thread in $(pgrep ^napi/{self._link}); do taskset -pc 1 $thread; done
        """)
        # Programs that choose no source address get this first one.
        self.add_client_address()
        return self

    def __exit__(self, *_):
        for process in reversed(self.processes):
            process.kill()
        for process in self.processes:
            process.wait()
        if "LOGS" in os.environ:
            os.makedirs(os.environ["LOGS"], exist_ok=True)
            for log in self.folder.glob("*.log"):
                shutil.copy(log, os.environ["LOGS"])
        shutil.rmtree(self.folder, ignore_errors=True)

    def add_client_address(self):
        """Adds an address to the clients' namespace, and returns it."""
        self._client_addresses += 1
        address = f"10.78.0.{1 + self._client_addresses}"
        subprocess.run([*self.client_prefix, "ip", "address", "add", f"{address}/24", "dev", self._link], check=True)
        return address

    def start(self, command, **options):
        """Starts a process that ends with this script at the latest."""
        process = subprocess.Popen(command, preexec_fn=lambda: LIBC.prctl(PR_SET_PDEATHSIG, signal.SIGKILL), **options)
        self.processes.append(process)
        return process
