"""What an operator meets: LiveKit's files, health checks, stops, bootstrap from one file, logs and commands."""

import asyncio
import contextlib
import json
import re
import signal
import socket
import subprocess
import sys
import time

import pytest
from balancer import Balancer
from cloud import KEY, OUTSIDE, SECRET, Cloud, signed
from cluster import CLUSTER_SECRET, LOAD_TOLERANT, Cluster, binary
from driver import PYTHON, Agent, assert_undisturbed, wait_for_media
from media import until

NAMES = ["n1:7890", "n2:7890", "n3:7890"]
METRICS_PORT = 6789


@pytest.fixture
def cloud(tmp_path):
    with Cloud.running(tmp_path) as running:
        yield running


@pytest.fixture
def host(cloud):
    return cloud.add_host()


@pytest.fixture
def hosts(cloud):
    """Three hosts with the same file."""
    added = [cloud.add_host() for _ in NAMES]
    for host in added:
        configure(host)
    return added


def configure(host, settings=None, **cluster):
    # A long timeout prevents false failure detection on a busy machine.
    common = {"name": "cloud", "secret": CLUSTER_SECRET, "data_dir": "data", "failure_detection": "2s"}
    cluster = {**common, "seeds": NAMES, "bootstrap_expect": 3, **cluster}
    cluster = {key: value for key, value in cluster.items() if value is not None}
    host.configure(cluster=cluster, prometheus={"port": METRICS_PORT}, **(settings or {}))


def start(hosts, words=("start",)):
    for host in hosts:
        host.start(words)
    for host in hosts:
        host.wait_for_http("/readyz", 200)


def form(hosts):
    """Starts the hosts together, and creates the room `first`."""
    start(hosts)
    wait_for_voters(hosts)
    create_room(hosts[0], "first")


def wait_for_voters(hosts):
    nodes = f"{len(hosts)} nodes, of which {min(len(hosts), 3)} vote" if len(hosts) > 1 else "1 node, which votes"
    hosts[0].wait_for_status(0, f"healthy: {nodes}")


def create_room(host, name):
    Cluster.wait(lambda: host.room_service("CreateRoom", name=name, empty_timeout=3600)[0] == 200, 30, f"room {name}")


def assert_one_cluster(hosts):
    """Asserts that each host lists the room `first`, and a room that the last host creates now."""
    room = f"room{time.monotonic_ns()}"
    create_room(hosts[-1], room)
    for host in hosts:
        Cluster.wait(lambda host=host: room in host.room_service("ListRooms")[1], 30, f"{host.name} lists the new room")
        assert '"first"' in host.room_service("ListRooms")[1]


def assert_refused(host, words, *parts, timeout=30):
    status, text = host.cli(*words, timeout=timeout)
    assert status == 1 and all(part in text for part in parts), (status, text)


def assert_start_and_check_refuse(host, *parts):
    for words in ([], ["config", "check"]):
        assert_refused(host, words, *parts)


def node_ids(host):
    return {node["node"] for node in host.admin("status")["nodes"]}


def call(cloud, first, second):
    """Asserts that two clients outside exchange media. Returns the participants as `first` lists them."""

    async def scenario():
        clients = await asyncio.gather(cloud.join(first, "anna"), cloud.join(second, "ben"))
        await wait_for_media(clients, "through the NAT")
        participants = first.admin("participants", "call")["participants"]
        await asyncio.gather(*(client.end() for client in clients))
        return participants

    return asyncio.run(scenario())


@pytest.mark.alone("joins under the default load limits")
def test_livekit_file_for_a_vm_gives_a_udp_call_inside_the_port_range(cloud, host):
    rtc = {"use_external_ip": True, "stun_servers": [f"{OUTSIDE}:3478"], "tcp_port": 7881}
    host.configure(
        port=7880,
        bind_addresses=[""],
        redis={"address": "localhost:6379"},
        rtc={**rtc, "port_range_start": 50000, "port_range_end": 60000},
        turn={"enabled": True, "domain": "turn.example.org", "external_tls": True, "tls_port": 5349, "udp_port": 3478},
    )
    cloud.open_ports(tcp="443, 7880, 7881", udp="3478, 50000-60000")
    cloud.start_stun_server()
    assert host.cli("config", "check")[0] == 0

    start([host], words=())

    line = host.wait_for_line("node is up")
    assert f"media_addresses=[{host.public}" in line
    assert 50000 <= int(re.search(r"udp_port=(\d+)", line)[1]) <= 60000
    for participant in call(cloud, host, host):
        assert {path["kind"] for path in participant["paths"]} == {"udp"}, participant


def test_silent_stun_server_fails_the_start_and_the_check(cloud, host):
    timeouts = {"external_ip_stun_timeout": "100ms", "external_ip_retries": 2, "external_ip_retry_interval": "10ms"}
    host.configure(rtc={"use_external_ip": True, "stun_servers": ["10.77.0.254:3478"], **timeouts})
    rules = "table ip wall { chain arriving { type filter hook input priority 0; udp dport 3478 drop; }; }\n"
    cloud.network.run("router", "nft", "-f", "-", text=rules)

    assert_start_and_check_refuse(host, "no STUN server (10.77.0.254:3478)", "rtc.node_ip")


def add_docker_interface(host):
    host.network.ip(host.name, "link add docker0 up type veth peer name docker1", "link set docker1 up")
    host.network.ip(host.name, "address add 172.17.0.1/16 dev docker0")


def test_filters_select_the_addresses_that_clients_get(host):
    add_docker_interface(host)
    for rtc, expected in [
        ({}, {host.ip, "172.17.0.1"}),
        ({"interfaces": {"includes": ["docker0"]}}, {"172.17.0.1"}),
        ({"interfaces": {"excludes": ["docker0"]}}, {host.ip}),
        ({"ips": {"includes": ["172.16.0.0/12"]}}, {"172.17.0.1"}),
        ({"ips": {"excludes": ["172.16.0.0/12"]}}, {host.ip}),
    ]:
        host.configure(rtc={**rtc, "enable_loopback_candidate": False})
        host.log.write_text("")
        host.start(words=())
        offered = re.search(r"media_addresses=\[(.*?)\]", host.wait_for_line("node is up"))[1]
        assert set(offered.split(", ")) == expected, rtc
        host.kill()


MEMBER = {"cluster": {"secret": CLUSTER_SECRET}}


@pytest.mark.parametrize(
    ("settings", "parts"),
    [
        ({**MEMBER, "rtc": {"interfaces": {"includes": ["eth7"]}}}, ["rtc.interfaces", "exclude all addresses"]),
        ({**MEMBER, "keys": {KEY: "your-long-api-secret"}}, ["keys", "example secret", "generate-keys"]),
        ({**MEMBER, "key_file": "keys.yaml"}, ["keys", "key_file"]),
        ({"cluster": {"secret": "the-cluster-secret"}}, ["cluster.secret", "example secret", "generate-keys"]),
        (
            {"cluster": {"secret": CLUSTER_SECRET, "seeds": ["10.77.0.1:7890"], "bootstrap_expect": 3}},
            ["cluster.bootstrap_expect", "is 3", "cluster.seeds"],
        ),
    ],
    ids=["no_address", "example_api_secret", "keys_and_key_file", "example_cluster_secret", "too_few_seeds"],
)
def test_bad_file_fails_the_start_and_the_check(host, settings, parts):
    host.configure(**settings)
    (host.folder / "keys.yaml").touch(0o600)
    (host.folder / "keys.yaml").write_text(f"second: {SECRET[::-1]}")

    assert_start_and_check_refuse(host, *parts)


@pytest.mark.alone("joins under the default load limits")
def test_relays_use_the_advertised_address_behind_a_nat_without_hairpinning(cloud, hosts):
    for host in hosts:
        configure(host, {"rtc": {"node_ip": host.public}, "room": {"colocate_up_to": 0}}, advertise=f"{host.ip}:7890")
    cloud.open_ports(tcp="7880", udp="7882")
    form(hosts)

    participants = call(cloud, hosts[0], hosts[1])

    assert len({participant["home"] for participant in participants}) == 2
    for host in hosts:
        assert f"relay_ip={host.ip}" in host.wait_for_line("node is up")


def test_blocked_relay_port_shows_in_the_log_the_status_and_the_readiness(cloud, hosts):
    form(hosts)
    blocked = hosts[2]

    rules = "table ip wall { chain arriving { type filter hook input priority 0; udp dport 7882 drop; }; }\n"
    cloud.network.run(blocked.name, "nft", "-f", "-", text=rules)

    blocked.wait_for_http("/readyz", 503, "relays")
    assert blocked.http("/livez")[0] == 200
    for host in hosts[:2]:
        host.wait_for_line("WARN", f"UDP {blocked.ip}:7882", "cluster.relay_ip")
        host.wait_for_status(2, "degraded: ", f"UDP {blocked.ip}:7882")
        host.wait_for_http("/readyz", 200)

    cloud.network.run(blocked.name, "nft", "flush", "ruleset")

    blocked.wait_for_http("/readyz", 200)
    wait_for_voters(hosts)


def assert_alive_but_not_ready(host):
    host.wait_for_http("/livez", 200)
    host.wait_for_http("/readyz", 503, "Not Ready: ")
    host.wait_for_http("/", 406, "Not Ready: ")
    assert host.http("/metrics", port=METRICS_PORT)[0] == 200


def test_all_ports_answer_while_a_node_waits_for_seeds_or_a_majority(hosts):
    first = hosts[0]
    first.start()

    assert_alive_but_not_ready(first)
    first.wait_for_http("/readyz", 503, f"no answer from {hosts[1].ip}:7890, {hosts[2].ip}:7890")
    first.wait_for_status(3, "unavailable: this node is starting", "every seed must answer")

    start(hosts[1:])
    wait_for_voters(hosts)
    for host in hosts:
        host.kill()
    first.start()

    assert_alive_but_not_ready(first)
    first.wait_for_status(3, "unavailable: ", "majority")


@pytest.mark.long
def test_learner_is_not_ready_once_all_voters_are_dead(cloud, hosts):
    form(hosts)
    learner = cloud.add_host()
    configure(learner)
    start([learner])
    wait_for_voters([learner, *hosts])

    for host in hosts:
        host.kill()

    assert_alive_but_not_ready(learner)
    learner.wait_for_status(3, "unavailable: ", "majority")


class LateBalancer(Balancer):
    """Leads to the first node while it accepts connections, until `has_noticed` is set."""

    has_noticed = False

    async def is_healthy(self, port):
        first = next(iter(self.open))
        with socket.socket() as probe:
            leads_to_first = not self.has_noticed and probe.connect_ex(("127.0.0.1", first)) == 0
        return leads_to_first == (port == first)


def logged(node, *parts):
    return [line for line in node.log.read_text().splitlines() if all(part in line for part in parts)]


@pytest.mark.parametrize(
    ("timeout", "returns", "notices"),
    [
        pytest.param("60s", True, True, id="balancer_notices_late"),
        pytest.param("20s", True, False, id="balancer_never_notices", marks=pytest.mark.long),
        # The timeout is shorter than `drain.notice`, so no client is asked to move.
        pytest.param("1s", False, False, id="drain_timeout_ends_first", marks=pytest.mark.long),
    ],
)
def test_stop_keeps_a_participant_while_the_balancer_leads_to_the_node(timeout, returns, notices):
    async def scenario(cluster):
        stopping = cluster.node(1)
        front = LateBalancer([stopping.port, cluster.node(2).port])
        await front.start()
        anna, ben = clients = [Agent(name, [sys.executable, PYTHON / "agent.py"]) for name in ("anna", "ben")]
        await asyncio.gather(anna.start(), ben.start())
        try:
            await asyncio.gather(anna.join(front.url, "call"), ben.join(cluster.url(3), "call"))
            await wait_for_media(clients, "before the stop")
            since = time.monotonic() * 1000

            stopping.process.terminate()
            if returns:
                await until(lambda: logged(stopping, "participant resumed", "anna"), 40, "anna resumes at the same node")
            front.has_noticed = notices
            await until(lambda: stopping.process.poll() is not None, 60, "the node stops")

            await wait_for_media(clients, "after the stop")
            assert_undisturbed(clients, since)
            assert stopping.process.returncode == 0
            assert logged(stopping, "all participants moved" if returns else "clients did not move in time")
            assert not any(logged(node, "participant left") for node in cluster.nodes)
        finally:
            await asyncio.gather(anna.end(), ben.end())

        for event in ("participant joined", "track published", "taking over", "participant left"):
            parts = (event, "room=call", 'identity="anna"')
            await until(lambda parts=parts: any(logged(node, *parts) for node in cluster.nodes), 20, f"log of {parts}")

    with Cluster.running(colocate=False, settings={"drain": {"timeout": timeout}}) as cluster:
        asyncio.run(scenario(cluster))


@pytest.mark.parametrize("seeds", [pytest.param(NAMES, marks=pytest.mark.long), ["all:7890"]], ids=["three_names", "one_name"])
def test_one_file_forms_a_cluster_that_survives_new_addresses_for_all(hosts, seeds):
    for host in hosts:
        configure(host, seeds=seeds)
    form(hosts)
    assert_one_cluster(hosts)
    ids = node_ids(hosts[0])
    assert len(ids) == 3

    for host in hosts:
        host.kill()
    for number, host in enumerate(hosts):
        host.move(101 + number)
    start(hosts)

    assert_one_cluster(hosts)
    wait_for_voters(hosts)
    assert node_ids(hosts[0]) == ids
    for host in hosts:
        assert f"{host.ip}:7890" in json.dumps(hosts[0].admin("nodes"))


def test_each_wiped_node_returns_and_creates_no_second_cluster(hosts):
    form(hosts)
    ids = node_ids(hosts[0])

    # The loop includes the node with the lowest id, which has bootstrapped the cluster.
    for host in hosts:
        host.kill()
        host.wipe()
        assert_refused(host, ["cluster", "init"], "is in a cluster already", "flotilla start")
        start([host])
        wait_for_voters([host, *(other for other in hosts if other is not host)])
        assert_one_cluster(hosts)

    assert node_ids(hosts[0]) == ids


@pytest.mark.long
def test_own_certificates_replace_those_from_the_secret(cloud, hosts):
    pem, key = str(cloud.folder / "cluster.pem"), str(cloud.folder / "cluster.key")
    request = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=flotilla"
    extensions = "-addext subjectAltName=DNS:flotilla -addext basicConstraints=CA:FALSE"
    subprocess.run([*request.split(), *extensions.split(), "-keyout", key, "-out", pem], check=True, capture_output=True)
    for host in hosts:
        configure(host, tls={"cert_file": pem, "key_file": key, "ca_file": pem})
    form(hosts)
    assert_one_cluster(hosts)

    other = cloud.add_host()
    configure(other)
    assert_refused(other, ["start"], "wrong cluster secret or certificate")


def test_one_node_with_a_wrong_secret_stops_no_other_node(cloud, hosts):
    form(hosts)
    wrong, *good = hosts
    for host in hosts:
        host.kill()
    configure(wrong, secret="a secret that the others do not have")
    wrong.log.unlink()
    wrong.start(["start"])
    wrong.wait_for_line("admin port is open")

    start(good)
    new = cloud.add_host()
    configure(new)
    start([new])

    assert_one_cluster([*good, new])
    assert wrong.process.poll() is None


def voters(host):
    return {node["node"] for node in host.admin("status")["nodes"] if node["role"] == "voter"}


def by_id(hosts):
    return {host.admin("status")["node"]: host for host in hosts}


def test_leader_and_a_voter_that_stop_together_hand_their_votes_to_learners(cloud, hosts):
    form(hosts)
    learners = [cloud.add_host(), cloud.add_host()]
    for host in learners:
        configure(host)
    start(learners)
    nodes, leader = by_id(cloud.hosts), hosts[0].admin("status")["leader"]
    stopping = [nodes.pop(leader), nodes.pop(min(voters(hosts[0]) - {leader}))]

    for host in stopping:
        host.process.terminate()

    assert [host.process.wait(45) for host in stopping] == [0, 0]
    assert_one_cluster(list(nodes.values()))
    assert voters(learners[0]) == set(nodes)


@pytest.mark.long
def test_voters_spread_over_the_zones(cloud, hosts):
    for host in hosts:
        configure(host, zone="a")
    form(hosts)
    others = [cloud.add_host(), cloud.add_host()]
    for host, zone in zip(others, "bc", strict=True):
        configure(host, zone=zone)

    start(others)

    Cluster.wait(lambda: voters(hosts[0]) > set(by_id(others)), 60, "the nodes of both new zones vote")
    wait_for_voters(cloud.hosts)


@pytest.mark.long
def test_dead_voter_is_replaced_and_removed_and_returns_as_a_learner(cloud, hosts):
    learner, dead = cloud.add_host(), hosts[0]
    for host in cloud.hosts:
        configure(host, voter_replace_after="3s", node_remove_after="5s")
    form(hosts)
    start([learner])
    ids, living = set(by_id(cloud.hosts)), set(by_id(cloud.hosts[1:]))

    dead.kill()

    Cluster.wait(lambda: voters(learner) == node_ids(learner) == living, 40, "the dead node is replaced and removed")

    start([dead])

    wait_for_voters(cloud.hosts)
    assert_one_cluster(cloud.hosts)
    assert (node_ids(learner), voters(learner)) == (ids, living)
    assert len(list(dead.data.glob("raft.set-aside.*"))) == 1
    assert "because it was removed from the region" in dead.log.read_text()

    # A running node says so itself, until it joins again.
    learner.admin("remove-node", str((ids - living).pop()))
    Cluster.wait(lambda: "this node was removed" in dead.cli("cluster", "status")[1], 10, "the status names the removal")


def test_different_values_of_bootstrap_expect_are_refused(hosts):
    configure(hosts[1], bootstrap_expect=2)
    both = hosts[:2]
    for host in both:
        host.start()

    # The node that notices first exits, and the other one may then wait for it.
    Cluster.wait(lambda: any(host.process.poll() for host in both), 30, "a node exits with an error")
    assert any(host.lines("cluster.bootstrap_expect is", "use the same value on all nodes") for host in both)


@pytest.mark.long
def test_bootstrap_expect_above_the_number_of_named_seeds_is_refused(hosts):
    for host in hosts:
        configure(host, bootstrap_expect=5)
        host.start()

    hosts[0].wait_for_http("/readyz", 503, "cluster.bootstrap_expect is 5, but cluster.seeds leads to 3 nodes")
    Cluster.wait(lambda: any(host.process.poll() for host in hosts), 120, "a node exits with an error")
    assert any(host.lines("no cluster has formed", "correct one of these keys") for host in hosts)


def test_seeds_of_another_cluster_are_refused_and_no_data_is_deleted(hosts):
    living, other, new = hosts
    configure(living, seeds=["n1:7890"], bootstrap_expect=1)
    form([living])
    own = {"name": "other", "seeds": ["n2:7890"], "bootstrap_expect": 1}
    configure(other, **own)
    form([other])
    other.kill()

    for expect in (1, None):
        configure(new, name="other", seeds=["n1:7890"], bootstrap_expect=expect)
        assert_refused(new, ["start"], "cloud", "other", "cluster.name")
        new.wipe()
        configure(new, secret="the secret of another cluster", seeds=["n1:7890"], bootstrap_expect=expect)
        assert_refused(new, ["start"], "wrong cluster secret")
        new.wipe()
    configure(other, seeds=["n1:7890"], bootstrap_expect=1)
    assert_refused(other, ["start"], "cloud", "other")

    configure(other, **own)
    start([other])
    for host in (living, other):
        wait_for_voters([host])
        assert_one_cluster([host])


def test_log_names_the_room_the_identity_and_the_reason_of_a_refusal(host):
    host.configure()
    start([host], words=())
    forged = signed("mallory", secret=SECRET[::-1], room_join=True, room="call")

    assert host.http(f"/rtc/validate?access_token={forged}")[0] == 401

    line = host.wait_for_line("participant refused", 'room="call"', 'identity="mallory"', "reason=")
    assert forged not in line


def test_limit_per_address_counts_only_connections_without_a_valid_token(cloud, host):
    host.configure(limit={**LOAD_TOLERANT["limit"], "max_connections_per_address": 3})
    start([host], words=())
    upgrade = "Connection: upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA=="

    with contextlib.ExitStack() as stack:

        def connect():
            # The limit does not apply to loopback.
            return stack.enter_context(cloud.network.call("router", lambda: socket.create_connection((host.ip, 7880), 20)))

        def join(identity, **pair):
            jwt, connection = signed(identity, room_join=True, room="call", **pair), connect()
            connection.sendall(f"GET /rtc?protocol=16&access_token={jwt} HTTP/1.1\r\nHost: a\r\n{upgrade}\r\n\r\n".encode())
            return connection, connection.recv(4000)[9:12]

        assert [join(f"client-{number}")[1] for number in range(8)] == [b"101"] * 8
        forged, statuses = zip(*(join("mallory", secret=SECRET[::-1]) for _ in range(4)))
        assert statuses == (b"401",) * 4
        silent = [connect() for _ in range(4)]
        # Without the limit, these connections stay open for `limit.request_timeout`, which is 10 s.
        for connection in (*forged, silent[0]):
            connection.settimeout(5)
            while connection.recv(4000):
                pass
        assert join("last")[1] == b"101"
        assert len(host.admin("participants", "call")["participants"]) == 9


def test_sighup_reloads_keys_and_log_level_and_ignores_a_broken_file(host):
    second = {"key": "second", "secret": SECRET[::-1]}
    keys = {second["key"]: second["secret"]}

    def accepted():
        return [host.room_service("ListRooms", **pair)[0] == 200 for pair in ({}, second)]

    def refuse(identity):
        assert host.http("/rtc/validate?access_token=" + signed(identity, key="unknown"))[0] == 401

    host.configure(logging={"level": "warn"})
    start([host], words=())
    assert accepted() == [True, False]
    refuse("before")

    host.configure(keys=keys, logging={"level": "info"})
    host.process.send_signal(signal.SIGHUP)

    host.wait_for_line("reloaded the API keys")
    assert accepted() == [False, True]
    bad_level = json.dumps({"keys": {KEY: SECRET}, "logging": {"level": "flotilla=loud"}})
    for count, broken in enumerate(["keys: [", "logging: {level: error}", bad_level], 1):
        host.config.write_text(broken)
        host.process.send_signal(signal.SIGHUP)
        Cluster.wait(lambda count=count: len(host.lines("was not reloaded")) == count, 30, f"warning about {broken}")
        assert accepted() == [False, True]
    refuse("after")
    host.wait_for_line("participant refused", "after")
    assert not host.lines("participant refused", "before")
    assert not host.lines(second["secret"])


def test_metrics_and_commands_describe_a_running_node(host):
    rtc = {"port_range_start": 50000, "port_range_end": 50100}
    admin = {"bind": "0.0.0.0:7999", "token": "an admin token that is long enough"}
    configure(host, {"rtc": rtc, "admin": admin}, seeds=["n1:7890"], bootstrap_expect=1)
    start([host])
    (node,) = node_ids(host)

    metrics = host.http("/metrics", port=METRICS_PORT)[1]
    for name in ("process_cpu_seconds_total", "process_resident_memory_bytes", "process_open_fds"):
        assert re.search(rf"^{name}\b", metrics, re.MULTILINE), name
    status, text = host.cli("list-nodes")
    assert status == 0 and str(node) in text and host.ip in text, text
    status, text = host.cli("admin", "status")
    assert status == 0 and text.startswith("healthy: "), text
    ports = {" ".join(line.split()[:2]) for line in host.cli("ports")[1].splitlines()}
    assert ports == {"UDP 50000-50100", "TCP 7880", "TCP 7881", "TCP 7890", "TCP 7999", f"TCP {METRICS_PORT}"}


def test_completion_script_completes_a_command_in_bash():
    script = subprocess.check_output([binary(), "completion", "bash"], text=True)
    complete = 'COMP_WORDS=(flotilla list-); COMP_CWORD=1; _flotilla flotilla list- flotilla; echo "${COMPREPLY[@]}"'

    assert subprocess.check_output(["bash"], input=f"{script}\n{complete}\n", text=True) == "list-nodes\n"
    for shell in ("zsh", "fish"):
        assert "list-nodes" in subprocess.check_output([binary(), "completion", shell], text=True)
