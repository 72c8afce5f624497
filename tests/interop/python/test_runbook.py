"""Causes each failure of the runbook, and runs its shell blocks unchanged.

The tests share the cluster of the deployment guide. Each one finds and leaves it with three voters."""

import json
import time

import pytest
from cloud import Endpoint
from cluster import Cluster
from machines import ADDRESSES, Machines

pytestmark = pytest.mark.alone("uses the default failure detection")

CONFIG, DATA = "--config /etc/flotilla/flotilla.yaml", "/var/lib/flotilla"
# The unit's user and its capability to open port 443.
AS_SERVICE = "setpriv --reuid flotilla --regid flotilla --init-groups --{inh,ambient}-caps=+net_bind_service flotilla"


@pytest.fixture(scope="module")
def deployed(tmp_path_factory):
    with Machines.running(tmp_path_factory.mktemp("runbook")) as machines:
        machines.add("n4", 4)
        machines.follow_guide()
        wait_for_three_voters(machines)
        yield machines


@pytest.fixture
def machines(deployed):
    """Asserts that the cluster keeps its id and a room through the test."""
    cluster, room = status(deployed, "n1")["cluster"], create_room(deployed)
    yield deployed
    wait_for_three_voters(deployed)
    for name in ADDRESSES:
        assert status(deployed, name)["cluster"] == cluster
        assert room in rooms(deployed, name)


def follow(machines, heading, **variables):
    return machines.follow("docs/runbook.md", heading, **variables)


def status(machines, name):
    return json.loads(machines.run(name, f"flotilla cluster status --json {CONFIG} || test $? -gt 1"))


def wait_for_three_voters(machines):
    for name in ADDRESSES:
        script = f"flotilla cluster status {CONFIG} | grep 'healthy: 3 nodes, of which 3 vote'"
        Cluster.wait(lambda name=name, script=script: machines.run(name, script), 40, f"{name} reports three voters")


def room_service(machines, name, method, /, **body):
    key, secret = machines.run(name, "cat /etc/flotilla/keys.yaml").strip().split(": ")
    node = Endpoint(machines.network, name)
    Cluster.wait(lambda: node.http("/readyz")[0] == 200, 30, f"{name} is ready")
    code, text = node.room_service(method, key, secret, **body)
    assert code == 200, text
    return json.loads(text)


def create_room(machines, name="n1"):
    return room_service(machines, name, "CreateRoom", name=f"room{time.monotonic_ns()}", empty_timeout=3600)["name"]


def rooms(machines, name):
    return {room["name"] for room in room_service(machines, name, "ListRooms")["rooms"]}


def kill(machines, *names):
    for name in names:
        machines.run(name, "systemctl kill --signal KILL flotilla")


def lose_disks(machines, *names):
    kill(machines, *names)
    for name in names:
        machines.run(name, f"rm -r {DATA}")


def logs_set_aside(machines, name):
    return len(machines.run(name, f"find {DATA} -maxdepth 1 -name 'raft.set-aside.*'").split())


def assert_refused(machines, name, words, message):
    """Asserts that a command fails with the message, and leaves the node's log in its place."""
    identity = f"cat {DATA}/raft/incarnation; ls {DATA}"
    before = machines.run(name, identity)
    output = machines.run(name, f"timeout 20 {AS_SERVICE} {words} {CONFIG} 2>&1 || echo status $?")
    assert message in output and output.endswith("status 1\n"), output
    assert machines.run(name, identity) == before


def take_backup(machines):
    """Returns the path of a new backup on n1."""
    machines.run("n1", "rm -f /var/backups/flotilla-*")
    follow(machines, "Taking backups")
    return machines.run("n1", "ls /var/backups/flotilla-*").strip()


def test_dead_node_is_removed_and_joins_again_at_its_start(machines):
    node, before = status(machines, "n3")["node"], logs_set_aside(machines, "n3")
    kill(machines, "n3")
    Cluster.wait(lambda: status(machines, "n1")["health"] == "degraded", 30, "the status is degraded")

    follow(machines, "A node has died", NODE=node)

    assert node not in {member["node"] for member in status(machines, "n1")["nodes"]}
    machines.run("n3", "systemctl start flotilla")
    wait_for_three_voters(machines)
    assert logs_set_aside(machines, "n3") == before + 1


def test_scaling_down_leaves_a_healthy_cluster(machines):
    for name, address in ADDRESSES.items():
        machines.run("n4", f"echo {address} {name} >>/etc/hosts")
    machines.run("n4", "dpkg --install flotilla_*.deb")
    machines.run("n1", "scp /etc/flotilla/* n4:/etc/flotilla")
    machines.run("n4", "systemctl enable --now flotilla")
    create_room(machines, "n4")

    follow(machines, "Scaling down", NODE=status(machines, "n4")["node"])


def test_node_with_a_damaged_disk_returns(machines):
    kill(machines, "n3")
    machines.run("n3", f"truncate --size 10 {DATA}/node.json")
    assert_refused(machines, "n3", "start", "is damaged")

    follow(machines, "One disk is lost or damaged")


def test_node_with_an_old_copy_of_its_volume_sets_it_aside(machines):
    # Only a leader that outlives the node knows what the node has acknowledged.
    name = next(name for name in ADDRESSES if status(machines, name)["role"] != "leader")
    before = logs_set_aside(machines, name)
    machines.run(name, f"systemctl stop flotilla; cp -a {DATA} /var/tmp/copy; systemctl start flotilla")
    room = create_room(machines, name)
    kill(machines, name)

    machines.run(name, f"rm -r {DATA}; mv /var/tmp/copy {DATA}; systemctl start flotilla")

    assert room in rooms(machines, name)
    assert logs_set_aside(machines, name) == before + 1


def test_recover_refuses_while_a_majority_has_its_data(machines):
    assert_refused(machines, "n1", "cluster recover", "this node is running")
    machines.run("n1", "systemctl stop flotilla")
    create_room(machines, "n2")
    assert_refused(machines, "n1", "cluster recover", "leads a majority")
    kill(machines, "n2")
    assert_refused(machines, "n1", "cluster recover", "are a majority")

    for name in ADDRESSES:
        machines.run(name, "systemctl start flotilla")


def test_survivor_recovers_the_region_after_two_disks_are_lost(machines):
    lose_disks(machines, "n2", "n3")
    for name in ("n2", "n3"):
        machines.run(name, "systemctl start flotilla")
    Cluster.wait(lambda: status(machines, "n1")["health"] == "unavailable", 30, "the status is unavailable")

    follow(machines, "A majority of the disks is lost")


def test_former_majority_sets_its_logs_aside_after_a_recovery(machines):
    before = {name: logs_set_aside(machines, name) for name in ADDRESSES}
    kill(machines, "n2", "n3")

    follow(machines, "A majority of the disks is lost")

    wait_for_three_voters(machines)
    assert all(logs_set_aside(machines, name) == count + 1 for name, count in before.items())


def test_backup_restores_the_region_after_all_disks_are_lost(machines):
    backup = take_backup(machines)
    later = create_room(machines)
    lose_disks(machines, *ADDRESSES)

    follow(machines, "All disks are lost", BACKUP=backup)

    assert later not in rooms(machines, "n1")


def test_bad_backups_are_refused(machines):
    machines.run("n1", f"cd /var/tmp; install -m 644 {take_backup(machines)} whole; head -c -1 whole >short")
    machines.run("n1", "cd /var/tmp; cp whole changed; printf '\\0' | dd of=changed bs=1 seek=30 conv=notrunc")
    assert_refused(machines, "n1", "cluster backup /var/tmp/whole", "exists")
    machines.run("n1", "systemctl stop flotilla")
    # These clusters have the same name, but other ids. The second has the same secret too.
    machines.run("n1", """
        flotilla generate-keys >stranger.yaml
        sed 's|secret: .*|secret_file: /etc/flotilla/cluster.secret|' stranger.yaml >foreign.yaml
        for name in stranger foreign; do
            echo "  data_dir: $name" >>$name.yaml
            flotilla --config $name.yaml >$name.log 2>&1 &
            until flotilla cluster backup $name.backup --config $name.yaml; do sleep 0.1; done
            kill $!; wait
            install -m 644 $name.backup /var/tmp/$name
        done
    """)

    for file, message in [
        ("/etc/flotilla/flotilla.yaml", "not a backup"),
        ("/var/tmp/short", "damaged or incomplete"),
        ("/var/tmp/changed", "damaged or incomplete"),
        ("/var/tmp/stranger", "another configuration, and needs"),
        ("/var/tmp/stranger --accept-other-secret", "another configuration, and needs"),
        ("/var/tmp/foreign", "of another cluster"),
        ("/var/tmp/whole", "leads a majority"),
    ]:
        assert_refused(machines, "n1", f"cluster restore {file}", message)
    # An empty directory has no id to compare, but the running nodes object.
    assert_refused(machines, "n1", "cluster restore /var/tmp/foreign --data-dir /var/tmp/empty", "is in cluster")

    machines.run("n1", "systemctl start flotilla")


def test_secret_changes_and_a_node_with_the_old_one_is_refused(machines):
    old = machines.run("n3", "cat /etc/flotilla/cluster.secret")

    follow(machines, "Changing the cluster secret")

    wait_for_three_voters(machines)
    machines.run("n3", "systemctl stop flotilla; cat >/etc/flotilla/cluster.secret", old)
    assert_refused(machines, "n3", "start", "wrong cluster secret")
    assert_refused(machines, "n3", "cluster recover", "wrong cluster secret")

    follow(machines, "A node has a wrong secret")
