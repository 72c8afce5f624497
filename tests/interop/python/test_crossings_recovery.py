"""Recoveries, restores and the autopilot lose no acknowledged write, and form no second cluster."""

import asyncio
import shutil

import pytest
from cluster import Cluster
from test_ingress import call
from test_operations import assert_one_cluster, assert_refused, by_id, configure, create_room, form, start, voters, wait_for_voters
from test_operations import cloud, hosts  # noqa: F401
from whip import create


def succeed(host, *words):
    status, text = host.cli(*words)
    assert status == 0, text


def stop(host):
    host.process.terminate()
    assert host.process.wait(45) == 0


def form_with_two_more(cloud, seeds, **settings):
    """Forms a cluster of the seeds, and returns two further nodes. Those have the lowest ids, which win ties."""
    added = [cloud.add_host(), cloud.add_host()]
    for number, host in enumerate(added + seeds, 1):
        configure(host, {"drain": {"notice": "200ms"}}, node_id=number, **(settings if host in added else {}))
    form(seeds)
    start(added)
    wait_for_voters(cloud.hosts)
    return added


@pytest.mark.long
def test_abandoned_recovery_does_not_erase_a_working_region(hosts):
    form(hosts)
    recovered, *majority = hosts
    for host in hosts:
        host.kill()
    succeed(recovered, "cluster", "recover")
    start(majority)
    create_room(majority[0], "later")

    assert_refused(recovered, ["start"], "The recovery is cancelled")

    start([recovered])
    assert_one_cluster(hosts)
    assert all('"later"' in host.room_service("ListRooms")[1] for host in hosts)


@pytest.mark.long
def test_seeds_with_empty_disks_join_the_nodes_that_still_serve(cloud, hosts):
    added = form_with_two_more(cloud, hosts)
    for host in hosts:
        stop(host)
        host.wipe()
    assert_one_cluster(added)

    start(hosts)

    assert len({host.admin("status")["cluster"] for host in cloud.hosts}) == 1
    assert_one_cluster(cloud.hosts)
    wait_for_voters(cloud.hosts)


@pytest.mark.long
def test_seeds_get_their_votes_back_after_a_rolling_restart(cloud, hosts):
    added, seeds = form_with_two_more(cloud, hosts), set(by_id(hosts))
    for host in hosts:
        stop(host)
        start([host])

    Cluster.wait(lambda: voters(hosts[0]) == seeds, 45, "only the seeds vote")

    for host in added:
        host.kill()
    assert_one_cluster(hosts)


@pytest.mark.long
def test_node_that_may_not_vote_takes_no_vote_from_a_stopping_seed(cloud, hosts):
    added, seeds = form_with_two_more(cloud, hosts, may_vote=False), set(by_id(hosts))

    stop(hosts[0])

    assert_one_cluster(added)
    assert voters(added[0]) == seeds


@pytest.mark.long
def test_backup_from_before_the_second_region_does_not_split_the_cluster(cloud):
    fra, nyc = cloud.add_host(), cloud.add_host()
    configure(fra, region="fra", seeds=["n1:7890"], bootstrap_expect=1)
    configure(nyc, region="nyc", seeds=["n1:7890"], bootstrap_expect=None)
    form([fra])
    succeed(fra, "cluster", "backup", "backup")
    succeed(nyc, "cluster", "join", "--peer", "n1:7890")
    start([nyc])
    assert_one_cluster([fra, nyc])
    fra.kill()
    fra.wipe()

    succeed(fra, "cluster", "restore", "backup")
    start([fra])

    assert_one_cluster([fra, nyc])
    assert_one_cluster([nyc, fra])


@pytest.mark.long
def test_backup_seals_stream_keys_and_restore_names_them(room, tmp_path):
    with Cluster.running(nodes=1) as cluster:
        node, backup = cluster.node(1), tmp_path / "backup"
        request = {"inputType": "WHIP_INPUT", "roomName": room, "participantIdentity": "obs"}
        _, info = asyncio.run(call(cluster, "Ingress/CreateIngress", **request))
        cluster.cli("cluster", "backup", str(backup), "--config", str(node.config))
        # The first 12 characters are those of the ingress's id.
        secret = info["stream_key"][12:]
        assert secret.encode() not in backup.read_bytes()
        node.kill()
        shutil.rmtree(node.folder / "data")

        output = cluster.cli("cluster", "restore", str(backup), "--config", str(node.config)).stdout

        assert info["ingress_id"] in output and secret not in output, output
        node.start()
        cluster.wait(node.healthy, 20, "the node is healthy")
        asyncio.run(create(f"{cluster.url(1)}/w", info["stream_key"]))
