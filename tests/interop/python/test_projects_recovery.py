"""Projects stay apart through the loss of a region and through a restore, and a release's data becomes the default project."""

import asyncio
import json
import shutil

import pytest
from cluster import Cluster
from differential.clients import signal
from media import until, without_sdk_logs
from projects import NOT_FOUND, OK, TIMEOUT, UNAUTHENTICATED, Project, cli, eventually, play, rpc, running
from test_crossings_viewers import at
from test_projects_calls import TONES, assert_own_call, start_call
from test_regions import backups
from test_releases import RELEASES, ROOMS, SETTINGS, read_lists
from whip import create

pytestmark = pytest.mark.long

FRA, NYC, SIN = 1, 2, 3


async def fill(customers):
    """Gives each project records, and a room of the common name and one of its own."""
    for number, run in enumerate(customers):
        run.ids = await run.create_records(f"+1555010{number}")
        run.own_room = f"room-of-{run.project.name}"
        for name in run.room, run.own_room:
            await run.must("CreateRoom", name=name, metadata=f"private-{run.project.name}")
        run.ids["dispatch"] = (await run.must("CreateDispatch", agent_name="helper")).id
        run.records, run.room_sids = await run.read_records(), {name: one.sid for name, one in (await run.rooms()).items()}
        assert len(run.records) == 4


async def assert_apart(customers, node):
    """Each project has what `fill` has given it, and finds nothing of another."""
    for run in customers:
        rooms = await at(run, node).rooms()
        assert {name: one.sid for name, one in rooms.items()} == run.room_sids
        assert {one.metadata for one in rooms.values()} == {f"private-{run.project.name}"}
        assert await run.read_records() == run.records
        assert [one.id for one in (await run.must("ListDispatch")).agent_dispatches] == [run.ids["dispatch"]]
        for other in (other for other in customers if other is not run):
            requests = {
                "DeleteRoom": {"room": other.own_room},
                "DeleteDispatch": {"dispatch_id": other.ids["dispatch"]},
                "GetSIPInboundTrunk": {"sip_trunk_id": other.ids["inbound"]},
                "GetSIPOutboundTrunk": {"sip_trunk_id": other.ids["outbound"]},
                "DeleteSIPDispatchRule": {"sip_dispatch_rule_id": other.ids["rule"]},
                "DeleteIngress": {"ingress_id": other.ids["ingress"]},
            }
            for method, request in requests.items():
                assert str(await run.api(method, **request)).startswith("404 not_found"), (node, method)


async def key_gets(run, status, node):
    """Waits until a node answers the project's key with `status`. Another region learns of a change a little later."""

    async def has_status():
        return (await run.cluster.get(node, f"/rtc/validate?access_token={run.token('anna')}"))[0] == status

    await eventually(has_status, f"node {node} answers the key of {run.project.name} with {status}")


def test_projects_stay_apart_in_all_regions_and_through_the_loss_of_one(room):
    async def scenario(*customers):
        default, acme, beta = customers
        for run in customers:
            for node in FRA, NYC, SIN:
                await key_gets(run, 200, node)
        await fill(at(run, SIN) for run in customers)
        for run, hertz in zip((acme, beta), TONES, strict=True):
            await start_call(run, hertz, first=SIN, then=NYC)
            await assert_own_call(run)
        for node in FRA, NYC, SIN:
            await assert_apart(customers, node)

        cluster.node(SIN).kill()

        for run in acme, beta:
            await until(lambda run=run: run.anna.named("reconnected"), 60, "anna resumes")
            await assert_own_call(at(run, NYC))
        for node in FRA, NYC:
            await assert_apart(customers, node)
        assert await default.identities() == {}

        # The call is in another region than the command.
        await asyncio.to_thread(cli, cluster, "project", "delete", beta.project.name, "--yes")

        await key_gets(beta, 401, NYC)
        await until(lambda: beta.ben.named("disconnected"), TIMEOUT, "the deleted project's call ends")
        await assert_own_call(acme)
        # The region that returns still has the project, and must not bring it back.
        cluster.node(SIN).start()
        await asyncio.to_thread(cluster.wait, cluster.node(SIN).healthy, 60, "the region returns")
        await key_gets(acme, 200, SIN)
        for node in SIN, FRA, NYC:
            await key_gets(beta, 401, node)
            assert [one["name"] for one in cli(cluster, "project", "list", node=node)["projects"]] == ["default", "acme"]
        await assert_own_call(acme)

    with running(regions=["fra", "nyc", "sin"], settings={"cluster": {"backup_regions": ["fra", "nyc"]}}) as cluster, without_sdk_logs():
        cluster.wait(lambda: backups(cluster, SIN)["sin"] == ("fra", "complete"), TIMEOUT, "fra backs sin up")
        play(room, scenario, Project(cluster), *(Project.create(cluster, name) for name in ("acme", "beta")))


def test_restore_keeps_projects_apart_and_names_the_keys_and_tokens_that_return(room, tmp_path):
    backup = tmp_path / "backup"

    async def scenario(busy, *customers):
        _, acme, beta = customers
        await fill(customers)
        acme.project.set("--max-rooms", 2)
        # The restore lists only some records, and these must not displace a key or a token.
        for _ in range(25):
            await busy.must("CreateIngress", input_type="WHIP_INPUT", room_name=room, participant_identity="obs")
        token = acme.project.admin_token("support-staff", "viewer")
        cluster.cli("cluster", "backup", str(backup), "--config", str(node.config))
        cli(cluster, "project", "key", "delete", "acme", acme.project.key)
        cli(cluster, "admin", "token", "delete", "support-staff")
        later = beta.project.admin_token("later", "viewer")
        node.kill()
        shutil.rmtree(node.folder / "data")

        done = cluster.cli("cluster", "restore", str(backup), "--config", str(node.config))

        output = done.stdout + done.stderr
        assert [name for name in (acme.project.key, beta.project.key, "support-staff") if name not in output] == [], output
        assert not [secret for secret in (acme.project.secret, token) if secret in output or secret.encode() in backup.read_bytes()]
        node.start()
        cluster.wait(node.healthy, 30, "the node is healthy")
        await assert_apart(customers, 1)
        assert await acme.api("CreateRoom", name="third") == "429 resource_exhausted"
        for given, project, status in (token, "acme", OK), (token, "beta", NOT_FOUND), (later, "beta", UNAUTHENTICATED):
            assert (await rpc(cluster, "ListRooms", token=given, project=project))[0] == status
        await create(f"{cluster.url(1)}/w", acme.ids["stream_key"])
        assert [list(await run.identities()) for run in customers] == [[], ["obs"], []]

    with running(nodes=1) as cluster:
        node = cluster.node(1)
        play(room, scenario, Project.create(cluster, "busy"), Project(cluster), *(Project.create(cluster, name) for name in ("acme", "beta")))


@pytest.mark.parametrize("source", ["data.tar.xz", "backup", "cluster.tar.xz"])
def test_data_of_a_release_without_projects_is_the_default_project(source):
    is_cluster, path = source == "cluster.tar.xz", RELEASES / "0.2.0" / source
    cluster = Cluster(nodes=3 if is_cluster else 1)
    lists = json.loads(path.with_name("cluster.json" if is_cluster else "lists.json").read_text())

    def start():
        for node in cluster.nodes:
            node.start()
        for node in cluster.nodes:
            cluster.wait(node.healthy, TIMEOUT, f"node {node.number} starts")

    async def scenario(acme, default):
        assert await acme.rooms() == {} and await acme.read_records() == []
        for ingress in lists["Ingress/ListIngress"]:
            assert (await acme.api("DeleteIngress", ingress_id=ingress)).startswith("404")
        assert (await signal(acme, "anna")).join.room.sid not in lists["RoomService/ListRooms"]
        await acme.must("DeleteRoom")
        # The release's dispatch rules take the calls to all numbers.
        acme.project.set("--sip-numbers", "+15550100")
        await fill([acme])
        assert await read_lists(cluster) == lists
        assert [one["name"] for one in cli(cluster, "admin", "--project", "default", "rooms")["rooms"]] == sorted(ROOMS)

        cluster.admin("snapshot", "--purge-log")
        for node in cluster.nodes:
            node.kill()
        start()

        await assert_apart([acme], 1)
        assert await read_lists(cluster) == lists and set(await default.rooms()) == set(ROOMS)

    for node in cluster.nodes:
        node.write_config([one.cluster_address for one in cluster.nodes] if is_cluster else [], SETTINGS)
    if source == "backup":
        cluster.cli("cluster", "restore", str(path), "--config", str(cluster.node(1).config))
    else:
        shutil.unpack_archive(path, cluster.folder if is_cluster else cluster.node(1).folder)
    try:
        start()
        # A project needs every node to have announced its new version.
        cluster.wait(lambda: cli(cluster, "project", "create", "first"), TIMEOUT, "the upgrade is complete")
        play(ROOMS[0], scenario, Project.create(cluster, "acme"), Project(cluster))
    finally:
        for node in cluster.nodes:
            if node.process:
                node.kill()
    cluster.check_logs()
