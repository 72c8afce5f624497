"""An orchestrator changes a cluster at random, while SDK clients are in a call and a backend creates rooms.

ORCHESTRATOR_STEPS and ORCHESTRATOR_SEED set the length and the seed of the long test. `pytest -s` shows each step."""

import asyncio
import contextlib
import itertools
import json
import os
import sys
import time

import aiohttp
import pytest
from balancer import Balancer
from cloud import Cloud, signed
from driver import PYTHON, Agent, assert_undisturbed, wait_for_media
from media import until
from orchestrator import Orchestrator

pytestmark = pytest.mark.alone("joins under the default load limits")

IDENTITIES = ("anna", "ben", "cleo")
KINDS = ("audio", "data")


class HostBalancer(Balancer):
    """Leads to the hosts that are on the network and ready."""

    health_path = "/readyz"

    async def connect(self, host):
        if not host.ip:
            raise ConnectionRefusedError
        return await asyncio.open_connection(host.ip, 7880)


class Workload:
    """The clients, the backend and an observer of cluster ids. They run beside the steps, and delay none."""

    def __init__(self, orchestrator):
        self.orchestrator = orchestrator
        self.clients = [Agent(identity, [sys.executable, PYTHON / "agent.py"]) for identity in IDENTITIES]
        self.sids = {}
        # The time at which the creation of each room was acknowledged.
        self.acknowledged = {}
        self.cluster_ids = set()

    async def start_balancer(self):
        balancer = HostBalancer(self.orchestrator.cloud.hosts)
        await balancer.start()
        return balancer.url

    async def join(self):
        url = await self.start_balancer()
        await asyncio.gather(*(client.start() for client in self.clients))
        for client in self.clients:
            jwt = signed(client.identity, room_join=True, room="call")
            sent_at = await client.send("join", url=url, token=jwt, hears=None, pause=200, camera=False)
            self.sids[client.identity] = (await client.event("joined", sent_at))["sid"]
        await wait_for_media(self.clients, "before the first step", KINDS)

    async def write(self):
        url = f"{await self.start_balancer()}/twirp/livekit.RoomService/CreateRoom"
        headers = {"Authorization": f"Bearer {signed(room_create=True)}", "Connection": "close"}
        async with aiohttp.ClientSession(headers=headers, timeout=aiohttp.ClientTimeout(5)) as backend:
            for name in map("room{}".format, itertools.count()):
                with contextlib.suppress(aiohttp.ClientError, TimeoutError):
                    async with backend.post(url, json={"name": name, "empty_timeout": 86400}) as response:
                        if response.status == 200:
                            self.acknowledged[name] = time.monotonic()
                await asyncio.sleep(0.2)

    async def observe(self):
        while True:
            for host in list(self.orchestrator.running):
                status, text = await asyncio.to_thread(host.cli, "cluster", "status", "--json")
                # A node that stops or starts does not answer, or is in no cluster yet.
                if status != 1 and (cluster := json.loads(text).get("cluster")):
                    self.cluster_ids.add(cluster)
                await asyncio.sleep(0.5)

    def check(self):
        assert_undisturbed(self.clients, 0)
        assert len(self.cluster_ids) <= 1

    async def check_at_end(self):
        count = len(self.acknowledged)
        await until(lambda: len(self.acknowledged) > count, 30, "a write after the last step")
        await wait_for_media(self.clients, "after the last step", KINDS)
        self.check()
        for host in self.orchestrator.running:
            await asyncio.to_thread(self.check_node, host, set(self.acknowledged))
        assert sum(len(host.lines("bootstrapped a cluster")) for host in self.orchestrator.cloud.hosts if host.process) == 1
        pause = max(later - earlier for earlier, later in itertools.pairwise(self.acknowledged.values()))
        print(f"{len(self.acknowledged)} acknowledged writes, at most {pause:.1f} s apart")

    def check_node(self, host, acknowledged):
        assert {host.admin("status")["cluster"]} == self.cluster_ids
        assert not acknowledged - {room["name"] for room in json.loads(host.room_service("ListRooms")[1])["rooms"]}
        assert {one["identity"]: one["sid"] for one in host.admin("participants", "call")["participants"]} == self.sids


def run(folder, seed, steps):
    """Runs the steps that `steps` yields for an orchestrator."""

    async def scenario(orchestrator):
        workload = Workload(orchestrator)
        await workload.join()
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(workload.write()), group.create_task(workload.observe())]
            for number, step in enumerate(steps(orchestrator), 1):
                begun = time.monotonic()
                print(f"{time.strftime('%T', time.gmtime())} step {number}: {step.__name__}")
                names = " ".join(host.name for host in await asyncio.to_thread(step))
                print(f"step {number} done: {names}, {len(orchestrator.running)} nodes, {time.monotonic() - begun:.1f} s")
                workload.check()
            await workload.check_at_end()
            for task in tasks:
                task.cancel()
        await asyncio.gather(*(client.end() for client in workload.clients))

    with Cloud.running(folder) as cloud:
        orchestrator = Orchestrator(cloud, seed)
        orchestrator.deploy()
        cloud.network.call("router", lambda: asyncio.run(scenario(orchestrator)))


def test_call_and_writes_survive_each_kind_of_step(tmp_path):
    def steps(orchestrator):
        yield from [orchestrator.scale_up] * 3
        yield orchestrator.kill_and_replace_volume
        yield orchestrator.advance_secret
        yield orchestrator.scale_down_by_two
        yield orchestrator.change_address
        yield orchestrator.scale_down
        yield orchestrator.stop_and_replace_volume

    run(tmp_path, 1, steps)


@pytest.mark.long
def test_call_and_writes_survive_random_steps(tmp_path):
    count, seed = int(os.environ.get("ORCHESTRATOR_STEPS", 200)), int(os.environ.get("ORCHESTRATOR_SEED", 1))

    run(tmp_path, seed, lambda orchestrator: (orchestrator.choose_step() for _ in range(count)))
