"""This build reads the data directories and the backup of every release.

`python test_releases.py` adds those of the binary's version to `releases/`. Never change the files of a release."""

import asyncio
import contextlib
import json
import pathlib
import shutil
import subprocess
import tarfile

import pytest
from backend import signed
from cluster import Cluster, binary
from history import History
from media import Client, together
from projects import Project
from whip import create

RELEASES = pathlib.Path(__file__).with_name("releases")
# The first room is in the snapshot, and the second only in the log.
ROOMS = "in-snapshot", "in-log"
CENTURY = 100 * 365 * 86400
SETTINGS = {"worker_bus": {"password": "the password of the workers"}}
# For each list, the fields that do not change with time or with the node's address.
LISTS = {
    "RoomService/ListRooms": "sid name metadata creation_time max_participants",
    "AgentDispatchService/ListDispatch": "id agent_name room metadata",
    "Ingress/ListIngress": "ingress_id stream_key room_name participant_identity",
    "SIP/ListSIPOutboundTrunk": "sip_trunk_id address numbers auth_username auth_password",
    "SIP/ListSIPDispatchRule": "sip_dispatch_rule_id name",
}


async def call(cluster, method, room, /, **body):
    grants = {"roomCreate": True, "roomList": True, "roomAdmin": True, "ingressAdmin": True, "room": room}
    status, response = await cluster.post(1, f"/twirp/livekit.{method}", body, signed(video=grants, sip={"admin": True}))
    assert status == 200, response
    return response


async def read_lists(cluster):
    lists = {}
    for method, fields in LISTS.items():
        responses = [await call(cluster, method, room, room=room) for room in ROOMS]
        entries = [entry for response in responses for value in response.values() if isinstance(value, list) for entry in value]
        key, *others = fields.split()
        lists[method] = {entry[key]: {field: entry[field] for field in others} for entry in entries}
        assert len(lists[method]) == len(ROOMS), (method, responses)
    return lists


async def assert_history_works(cluster, lists):
    """A call in a room of the release is found under that room's sid. The time since the release counts as no usage."""
    history = History(Project(cluster), len(cluster.nodes))
    (sid,) = (sid for sid, room in lists["RoomService/ListRooms"].items() if room["name"] == ROOMS[0])
    async with together(Client(cluster.url(1), ROOMS[0], "carl")):
        pass
    await history.shows(sid, lambda shown: [one["reason"] for one in shown["participants"] if one["identity"] == "carl"] == ["client_initiated"])
    assert await history.ids("--identity", "carl") == [sid]
    # The ends of the release's participants show within three seconds, like any change.
    await asyncio.sleep(3)
    assert (await history.cli("usage"))["connection_seconds"] < 600


@pytest.mark.parametrize("source", ["data.tar.xz", "backup"])
@pytest.mark.parametrize("release", sorted(path.name for path in RELEASES.glob("*")))
def test_node_serves_the_stored_state_of_a_release(release, source):
    cluster = Cluster(nodes=1)
    node, path = cluster.node(1), RELEASES / release / source
    node.write_config([], SETTINGS)
    if source == "backup":
        cluster.cli("cluster", "restore", str(path), "--config", str(node.config))
    else:
        shutil.unpack_archive(path, node.folder)
    node.start()
    try:
        cluster.wait(node.healthy, 30, "the node starts")
        lists = asyncio.run(read_lists(cluster))
        assert lists == json.loads(path.with_name("lists.json").read_text())
        for ingress in lists["Ingress/ListIngress"].values():
            asyncio.run(create(f"{cluster.url(1)}/w", ingress["stream_key"]))
        asyncio.run(assert_history_works(cluster, lists))
    finally:
        node.kill()
    cluster.check_logs()


@pytest.mark.parametrize("release", sorted(path.parent.name for path in RELEASES.glob("*/cluster.tar.xz")))
def test_three_nodes_of_a_release_all_restart_on_this_build(release):
    cluster, path = Cluster(nodes=3), RELEASES / release / "cluster.tar.xz"
    shutil.unpack_archive(path, cluster.folder)
    try:
        for node in cluster.nodes:
            node.write_config([one.cluster_address for one in cluster.nodes], SETTINGS)
            node.start()
        for node in cluster.nodes:
            cluster.wait(node.healthy, 40, f"node {node.number} starts")
        lists = asyncio.run(read_lists(cluster))
        assert lists == json.loads(path.with_name("cluster.json").read_text())
        versions = {node["version"].split("+")[0] for node in cluster.admin("nodes")["nodes"]}
        assert versions == {cluster.cli("--version").stdout.split()[1]}
        asyncio.run(fill(cluster, "after-the-upgrade"))
        asyncio.run(assert_history_works(cluster, lists))
    finally:
        for node in cluster.nodes:
            node.kill()
    cluster.check_logs()


async def fill(cluster, room):
    timeouts = {"empty_timeout": CENTURY, "departure_timeout": CENTURY}
    await call(cluster, "RoomService/CreateRoom", room, name=room, metadata=f"about {room}", max_participants=7, **timeouts)
    await call(cluster, "AgentDispatchService/CreateDispatch", room, room=room, agent_name="helper", metadata="greet")
    await call(cluster, "Ingress/CreateIngress", room, input_type="WHIP_INPUT", room_name=room, participant_identity="obs")
    trunk = {"address": "carrier.example", "numbers": ["+15550100"], "auth_username": room, "auth_password": "example"}
    await call(cluster, "SIP/CreateSIPOutboundTrunk", room, trunk=trunk)
    rule = {"dispatch_rule_direct": {"room_name": room, "pin": str(len(room))}}
    await call(cluster, "SIP/CreateSIPDispatchRule", room, name=room, rule=rule)


@contextlib.asynccontextmanager
async def two_calls(cluster, lists):
    """Fills the cluster, and writes its lists to the file `lists`. Kills all nodes during two calls, so that
    their files also have participants and tracks."""
    await fill(cluster, ROOMS[0])
    async with together(Client(cluster.url(1), ROOMS[0], "anna")) as (anna,):
        await anna.publish_tone(440)
        cluster.admin("snapshot", "--purge-log")
        await fill(cluster, ROOMS[1])
        async with together(Client(cluster.url(1), ROOMS[1], "ben")) as (ben,):
            await ben.publish_counter(simulcast=True)
            with lists.open("x") as file:
                print(json.dumps(await read_lists(cluster), indent=1), file=file)
            yield
            for node in cluster.nodes:
                node.kill()


async def write_node(cluster, folder):
    node = cluster.node(1)
    folder.mkdir(parents=True)
    # tests/previous.sh builds this commit for the next version's upgrade test.
    (folder / "commit").write_bytes(subprocess.check_output(["git", "rev-parse", "HEAD"], cwd=RELEASES))
    async with two_calls(cluster, folder / "lists.json"):
        cluster.cli("cluster", "backup", str(folder / "backup"), "--config", str(node.config))
    with tarfile.open(folder / "data.tar.xz", "w:xz") as archive:
        archive.add(node.folder / "data", "data")


async def write_cluster(cluster, folder):
    async with two_calls(cluster, folder / "cluster.json"):
        pass
    with tarfile.open(folder / "cluster.tar.xz", "w:xz") as archive:
        for node in cluster.nodes:
            archive.add(node.folder / "data", f"{node.folder.name}/data")


if __name__ == "__main__":
    release = RELEASES / subprocess.check_output([binary(), "--version"], text=True).split()[1]
    for count, write, name in [(1, write_node, "data.tar.xz"), (3, write_cluster, "cluster.tar.xz")]:
        if not (release / name).exists():
            with Cluster.running(nodes=count, settings=SETTINGS) as running:
                asyncio.run(write(running, release))
