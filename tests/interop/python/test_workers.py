"""Runs the scenarios of ../go/workers, which has stand-ins for LiveKit's egress, ingress and SIP workers.

Each scenario gets three nodes, once with Redis and once with the embedded bus. Its name can change that:
if the first word names a bus, it runs only on that one. With the word `regions`, each node is a region."""

import asyncio
import contextlib
import json
import re
import signal
import subprocess
import threading

import pytest
from backend import server_api
from cluster import CLUSTER_SECRET, Cluster, free_port, freeze
from livekit import api
from media import KEY, SECRET, Client
from redis_servers import PASSWORD, Redis
from test_go import GO, compile_go

# Every credential of a scenario begins with this word.
MARKER = "hushhush"
TIMEOUT = 240
REDIS_BUSES = {"redis": Redis.single, "tls": Redis.tls, "sentinel": Redis.sentinel, "sharded": Redis.sharded}
IN_CI = {
    "api_python_sdk-embedded",
    "egress_life-redis",
    "fault_dial_follower_killed-embedded",
    "ingress_url-redis",
}
TIMED = re.compile(r"_no_worker$|^(redis|tls)_|^egress_worker_full$|^fault_dial_outcome_unknown$")


def marks(key, name):
    if key not in IN_CI:
        yield pytest.mark.long
    if TIMED.search(name):
        yield pytest.mark.alone("bounds the time of a refusal")


def cases():
    sources = "".join(path.read_text() for path in (GO / "workers").glob("scenarios*.go"))
    found = {}
    for name in sorted(re.findall(r'scenarios\["(\w+)"\] =', sources)):
        first = name.split("_")[0]
        for bus in [first] if first in (*REDIS_BUSES, "embedded") else ["redis", "embedded"]:
            found[f"{name}-{bus}"] = name, bus
    assert IN_CI <= set(found)
    return [pytest.param(name, bus, id=key, marks=list(marks(key, name))) for key, (name, bus) in found.items()]


def files_with(folder, text):
    """Returns the files below `folder` that contain `text`, except configuration files."""

    def has_text(path):
        # The store replaces files while it runs.
        with contextlib.suppress(FileNotFoundError, IsADirectoryError):
            return path.suffix != ".yaml" and text.encode() in path.read_bytes()

    return [str(path) for path in folder.rglob("*") if has_text(path)]


class Harness:
    """The methods that a scenario calls with `ask`. A scenario names each node by its index, from 0."""

    def __init__(self, cluster, redis, webhook):
        self.cluster, self.nodes, self.redis, self.webhook = cluster, cluster.nodes, redis, webhook
        self.frozen = None

    def setup(self):
        redis = self.cluster.settings.get("redis", {})
        return {
            "Nodes": [f"127.0.0.1:{node.port}" for node in self.nodes],
            "Buses": [self.redis.servers[0].address if redis else node.bus_address for node in self.nodes],
            "Webhook": self.webhook,
            "ExtraWebhook": f"127.0.0.1:{free_port()}",
            "Password": PASSWORD,
            "Sentinels": [self.redis.servers[-1].address] if "sentinel_addresses" in redis else None,
            "RedisCluster": redis.get("cluster_addresses"),
        }

    def leader(self):
        return self.cluster.leader() - 1

    def backup_region(self, index):
        backups = {one["name"]: one["backup"] for one in self.cluster.admin("regions")["regions"]}
        return [node.region for node in self.nodes].index(backups[self.nodes[index].region])

    def log_lines(self, text):
        return "\n".join(line for node in self.nodes for line in node.log.read_text().splitlines() if text in line)

    def files_with(self, text):
        return files_with(self.cluster.folder, text)

    def nodes_storing(self, text):
        return [index for index, node in enumerate(self.nodes) if files_with(node.folder / "data", text)]

    def kill(self, indexes):
        for index in indexes:
            self.nodes[index].kill()

    def start(self, indexes):
        for index in indexes:
            self.nodes[index].start()
        self.wait_until_healthy()

    def wait_until_healthy(self):
        def healthy(node):
            return node.healthy() and self.cluster.status(node.number)["health"] == "healthy"

        self.cluster.wait(lambda: all(map(healthy, self.nodes)) and self.cluster.voters() == 3, 40, "three healthy voters")

    def drain(self, index):
        self.cluster.admin("drain-node", str(self.nodes[index].number))

    def remove_region(self, index, through):
        name = self.nodes[index].region
        for command in "fail-region", "remove-region":
            self.cluster.wait(lambda: [self.cluster.admin(command, name, node=through + 1)], 30, command)
        for node in self.nodes:
            listed = lambda: [one["name"] for one in self.cluster.admin("regions", node=node.number)["regions"]]
            self.cluster.wait(lambda: node.killed or name not in listed(), 10, "the region is removed")

    def freeze(self, index):
        self.frozen = self.nodes[index].process
        freeze(self.frozen)

    def freeze_redis(self):
        self.frozen = self.redis.servers[0].process
        freeze(self.frozen)

    def thaw(self):
        self.frozen.send_signal(signal.SIGCONT)
        self.wait_until_healthy()

    def kill_redis(self):
        self.redis.servers[0].kill()

    def start_redis(self):
        self.redis.servers[0].start()

    def reconfigure(self, path, changes):
        """Changes keys of the section at `path` in a rolling restart. None removes a key."""
        for index, node in enumerate(self.nodes):
            section = config = json.loads(node.config.read_text())
            for key in path.split("."):
                section = section[key]
            for key, value in changes.items():
                if value is None:
                    del section[key]
                else:
                    section[key] = value
            node.stop()
            node.config.write_text(json.dumps(config))
            self.start([index])

    def change_secret(self):
        new = f"{MARKER}: another cluster secret, long enough"
        self.reconfigure("cluster", {"previous_secrets": [new]})
        self.reconfigure("cluster", {"secret": new, "previous_secrets": [CLUSTER_SECRET]})
        self.reconfigure("cluster", {"previous_secrets": None})

    def back_up_and_restore(self):
        """Keeps the backup and the old data in the cluster's folder, where the search for credentials covers them."""
        arguments = [str(self.cluster.folder / "backup"), "--config", str(self.nodes[0].config)]
        self.cluster.cli("cluster", "backup", *arguments)
        for node in self.nodes:
            node.kill()
            (node.folder / "data").rename(node.folder / "old-data")
        self.cluster.cli("cluster", "restore", *arguments)
        self.start(range(3))

    def use_python_sdk(self):
        return asyncio.run(asyncio.wait_for(use_python_sdk(self.cluster), 60))


async def use_python_sdk(cluster):
    """Calls each of the three APIs with LiveKit's Python SDK. Returns the stream key of an RTMP ingress."""

    async def only_egress(room, status):
        while True:
            items = (await server.egress.list_egress(api.ListEgressRequest(room_name=room))).items
            if [one.status for one in items] == [status]:
                return items[0]
            await asyncio.sleep(0.1)

    async with server_api(cluster.url(1)) as server:
        numbers = ["+15550100"]
        trunk = api.SIPInboundTrunkInfo(numbers=numbers)
        trunk = await server.sip.create_inbound_trunk(api.CreateSIPInboundTrunkRequest(trunk=trunk))
        rule = api.SIPDispatchRule(dispatch_rule_direct=api.SIPDispatchRuleDirect(room_name="desk"))
        await server.sip.create_dispatch_rule(api.CreateSIPDispatchRuleRequest(rule=rule, trunk_ids=[trunk.sip_trunk_id]))
        trunk = api.SIPOutboundTrunkInfo(address="carrier.test", numbers=numbers, auth_username="u", auth_password=f"{MARKER}-out")
        trunk = await server.sip.create_outbound_trunk(api.CreateSIPOutboundTrunkRequest(trunk=trunk))
        dial = api.CreateSIPParticipantRequest(sip_trunk_id=trunk.sip_trunk_id, sip_call_to="+15550199", room_name="call")
        assert (await server.sip.create_sip_participant(dial)).participant_identity == "sip_+15550199"

        output = api.EncodedFileOutput(filepath="a.mp4", s3=api.S3Upload(access_key="id", secret=f"{MARKER}-s3", bucket="b"))
        job = await server.egress.start_room_composite_egress(api.RoomCompositeEgressRequest(room_name="call", file_outputs=[output]))
        assert (await only_egress("call", api.EGRESS_ACTIVE)).egress_id == job.egress_id
        assert (await server.egress.stop_egress(api.StopEgressRequest(egress_id=job.egress_id))).status == api.EGRESS_ENDING
        assert (await only_egress("call", api.EGRESS_COMPLETE)).file_results[0].size == 5_000_000_000

        composite = api.RoomCompositeEgressRequest(layout="grid", file_outputs=[api.EncodedFileOutput(filepath="b.mp4")])
        token = api.AccessToken(KEY, SECRET).with_identity("ann").with_grants(api.VideoGrants(room_join=True, room="automatic"))
        token = token.with_room_config(api.RoomConfiguration(egress=api.RoomEgress(room=composite)))
        ann = await Client(cluster.url(2), "automatic", "ann", jwt=token.to_jwt()).connect()
        try:
            await only_egress("automatic", api.EGRESS_ACTIVE)
        finally:
            await ann.close()

        request = api.CreateIngressRequest(input_type=api.RTMP_INPUT, room_name="stream", participant_identity="obs")
        ingress = await server.ingress.create_ingress(request)
        assert ingress.url == "rtmp://ingress.test/x"
        return ingress.stream_key


def run(program, name, harness, trace):
    """Runs a scenario, and answers its calls to the harness."""
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with trace.open("w") as log, subprocess.Popen([program, name], stderr=log, **pipes) as process:
        timer = threading.Timer(TIMEOUT, process.kill)
        timer.start()
        try:
            for line in process.stdout:
                method, *arguments = json.loads(line)
                print(json.dumps(getattr(harness, method)(*arguments)), file=process.stdin, flush=True)
            process.wait()
        finally:
            timer.cancel()
            process.kill()
            print(trace.read_text()[-10_000:])
    if process.returncode:
        reasons = re.findall(r"^(?:FAIL|panic).*", trace.read_text(), re.MULTILINE) or [f"no result within {TIMEOUT} s"]
        pytest.fail(f"{reasons[0]}\ntrace: {trace}\nnodes: {harness.cluster.folder}", pytrace=False)


@pytest.fixture(scope="module")
def program():
    return compile_go(["build", "-buildvcs=false"], "./workers", "interop-workers")


@pytest.fixture
def redis(tmp_path):
    with contextlib.closing(Redis(tmp_path)) as servers:
        yield servers


@pytest.mark.parametrize(("name", "bus"), cases())
def test_scenario(program, redis, tmp_path, name, bus):
    webhook = f"127.0.0.1:{free_port()}"
    settings = {
        "ingress": {"rtmp_base_url": "rtmp://ingress.test/x", "whip_base_url": "https://nodes.test/w"},
        "webhook": {"api_key": KEY, "allow_own_addresses": True, "urls": [f"http://{webhook}/"]},
        **({"worker_bus": {"password": PASSWORD}} if bus == "embedded" else {"redis": REDIS_BUSES[bus](redis)}),
    }
    regions = ["fra", "nyc", "sin"] if "regions" in name.split("_") else None
    # The stand-ins do not resume, so scenarios that kill a node during a call choose each client's home.
    colocate = not name.startswith(("fault_", "redis_"))
    with Cluster.running(settings=settings, regions=regions, colocate=colocate) as cluster:
        try:
            run(program, name, Harness(cluster, redis, webhook), tmp_path / "trace.txt")
            assert all(node.killed or node.process.poll() is None for node in cluster.nodes), "a node ended"
        finally:
            # A drain would wait for the stand-ins' participants.
            for node in cluster.nodes:
                node.kill()
        assert not files_with(cluster.folder, MARKER), "a file holds a credential in plain text"


@pytest.mark.long
def test_single_node_without_a_secret_keeps_its_trunks_through_a_restart_and_a_restore():
    asyncio.run(restart_and_restore_a_single_node())


async def restart_and_restore_a_single_node():
    cluster = Cluster(nodes=1)
    node = cluster.node(1)
    node.write_config([], {})
    config = json.loads(node.config.read_text())
    del config["cluster"]["secret"]
    node.config.write_text(json.dumps(config))
    arguments = [str(cluster.folder / "backup"), "--config", str(node.config)]
    trunk = api.SIPInboundTrunkInfo(auth_username="u", auth_password=MARKER)
    for step in "create", "restart", "restore":
        if step == "restore":
            cluster.cli("cluster", "restore", *arguments)
        node.start("single")
        try:
            cluster.wait(node.healthy, 20, step)
            async with server_api(cluster.url(1)) as server:
                if step == "create":
                    trunk = await server.sip.create_inbound_trunk(api.CreateSIPInboundTrunkRequest(trunk=trunk))
                    cluster.cli("cluster", "backup", *arguments)
                assert list((await server.sip.list_inbound_trunk(api.ListSIPInboundTrunkRequest())).items) == [trunk]
        finally:
            node.kill()
    cluster.check_logs()
