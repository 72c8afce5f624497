"""This build reads the data directories, the backup and the history of every release.

`python test_releases.py` adds those of the binary's version to `releases/`. Never change the files of a release."""

import asyncio
import contextlib
import json
import pathlib
import shutil
import subprocess
import tarfile
import time

import pytest
from backend import signed
from cluster import Cluster, binary
from history import History, facts, short_call, soon, totals
from media import Client, together
from projects import OK, Project, play, rpc
from test_clock import HOUR, shift_clocks
from uploads import Insights, Sample, download
from whip import create

RELEASES = pathlib.Path(__file__).with_name("releases")
# The first room is in the snapshot, and the second only in the log.
ROOMS = "in-snapshot", "in-log"
PROJECT = "past"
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


@contextlib.contextmanager
def alone(path):
    """Runs one node on a backup, or on the data directory of an archive."""
    cluster = Cluster(nodes=1)
    node = cluster.node(1)
    node.write_config([], SETTINGS)
    if path.name.endswith("backup"):
        cluster.cli("cluster", "restore", str(path), "--config", str(node.config))
    else:
        shutil.unpack_archive(path, node.folder)
    node.start()
    try:
        cluster.wait(node.healthy, 30, "the node starts")
        yield cluster
    finally:
        node.kill()
    cluster.check_logs()


@pytest.mark.parametrize("source", ["data.tar.xz", "backup"])
@pytest.mark.parametrize("release", sorted(path.name for path in RELEASES.glob("*")))
def test_node_serves_the_stored_state_of_a_release(release, source):
    path = RELEASES / release / source
    with alone(path) as cluster:
        lists = asyncio.run(read_lists(cluster))
        assert lists == json.loads(path.with_name("lists.json").read_text())
        for ingress in lists["Ingress/ListIngress"].values():
            asyncio.run(create(f"{cluster.url(1)}/w", ingress["stream_key"]))
        asyncio.run(assert_history_works(cluster, lists))


@contextlib.contextmanager
def restarted(archive):
    """Runs three nodes on the data directories of an archive."""
    cluster = Cluster(nodes=3)
    shutil.unpack_archive(archive, cluster.folder)
    with contextlib.ExitStack() as cleanup:
        for node in cluster.nodes:
            node.write_config([one.cluster_address for one in cluster.nodes], SETTINGS)
            node.start()
            cleanup.callback(node.kill)
        for node in cluster.nodes:
            cluster.wait(node.healthy, 40, f"node {node.number} starts")
        yield cluster
    cluster.check_logs()


@pytest.mark.parametrize("release", sorted(path.parent.name for path in RELEASES.glob("*/cluster.tar.xz")))
def test_three_nodes_of_a_release_all_restart_on_this_build(release):
    path = RELEASES / release / "cluster.tar.xz"
    with restarted(path) as cluster:
        lists = asyncio.run(read_lists(cluster))
        assert lists == json.loads(path.with_name("cluster.json").read_text())
        versions = {node["version"].split("+")[0] for node in cluster.admin("nodes")["nodes"]}
        assert versions == {cluster.cli("--version").stdout.split()[1]}
        asyncio.run(fill(cluster, "after-the-upgrade"))
        asyncio.run(assert_history_works(cluster, lists))


async def read_call(history, session):
    """Returns what a node has of an ended call: its page, its project's usage, and its agent's uploads."""

    async def admin(method, **request):
        status, response = await rpc(history.cluster, method, {"session_id": session} | request, project=history.project.id, node=history.node)
        assert status == OK, response
        return response

    shown, conversation = await history.cli("show", session), await admin("GetConversation")
    records = {name: (await admin("ListAgentRecords", signal=number))["records"] for number, name in enumerate(["spans", "logs", "metrics"])}
    return {
        **dict(zip(["session", "events", "participants"], facts(shown), strict=True)),
        "usage": totals(await history.cli("usage")),
        "conversation": conversation["items"],
        "records": {name: list(map(json.loads, texts)) for name, texts in records.items()},
        "audio": [(await download(history.cluster.url(history.node) + one["path"]))[2].hex() for one in conversation["audio"]],
    }


def without_additions(read, stored):
    """Returns `read` without the fields that `stored` lacks, because a later release may add some."""
    match read, stored:
        case dict(), dict():
            return {name: without_additions(value, stored[name]) for name, value in read.items() if name in stored}
        case list(), list() if len(read) == len(stored):
            return list(map(without_additions, read, stored))
    return read


@pytest.mark.parametrize("release", [*sorted(path.parent.name for path in RELEASES.glob("*/history.json")), pytest.param(None, marks=pytest.mark.long)])
def test_history_of_a_release_is_whole_on_each_node_and_its_usage_in_the_backup(release, tmp_path, monkeypatch):
    """Without a release, this build writes the files, as the next release will."""
    folder = RELEASES / release if release else tmp_path
    if not release:
        write_history(folder)
    stored = json.loads((folder / "history.json").read_text())
    # Retention would delete the call by today's date.
    shift_clocks(tmp_path, monkeypatch)(stored["written_at"] + HOUR - time.time())

    def history(cluster, node):
        return History(Project(cluster, PROJECT, stored["project"]), node)

    with restarted(folder / "history.tar.xz") as cluster:
        for node in cluster.nodes:
            read = asyncio.run(read_call(history(cluster, node.number), stored["call"]["session"]["id"]))
            assert without_additions(read, stored["call"]) == stored["call"]
    with alone(folder / "history.backup") as cluster:

        async def has_usage():
            assert totals(await history(cluster, 1).cli("usage")) == stored["call"]["usage"]

        asyncio.run(soon(has_usage))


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


def pack(cluster, path):
    with tarfile.open(path, "w:xz") as archive:
        for node in cluster.nodes:
            archive.add(node.folder / "data", f"{node.folder.name}/data")


async def write_cluster(cluster, folder):
    async with two_calls(cluster, folder / "cluster.json"):
        pass
    pack(cluster, folder / "cluster.tar.xz")


def write_history(folder):
    """Holds a whole call with each kind of upload on three nodes, and kills them."""

    async def scenario(run):
        callers, insights = await short_call(run, nodes=(1, 2), seconds=6), Insights(run.project)
        await insights.has(await insights.store(Sample(callers[0].session, audio=b"OggS")))
        await insights.ended(callers[0].session, callers)
        await insights.has_usage((await insights.cli("show", callers[0].session))["session"])
        stored = {"written_at": int(time.time()), "project": run.project.id, "call": await read_call(insights, callers[0].session)}
        with (folder / "history.json").open("x") as file:
            print(json.dumps(stored, indent=1), file=file)

    with Cluster.running(settings=SETTINGS, colocate=False) as cluster:
        play("ended", scenario, Project.create(cluster, PROJECT, "--user-data-recording", "true"))
        cluster.cli("cluster", "backup", str(folder / "history.backup"), "--config", str(cluster.node(1).config))
        for node in cluster.nodes:
            node.kill()
        pack(cluster, folder / "history.tar.xz")


if __name__ == "__main__":
    release = RELEASES / subprocess.check_output([binary(), "--version"], text=True).split()[1]
    for count, write, name in [(1, write_node, "data.tar.xz"), (3, write_cluster, "cluster.tar.xz")]:
        if not (release / name).exists():
            with Cluster.running(nodes=count, settings=SETTINGS) as running:
                asyncio.run(write(running, release))
    if not (release / "history.tar.xz").exists():
        write_history(release)
