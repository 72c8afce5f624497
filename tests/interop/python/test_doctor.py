"""`flotilla doctor` passes a sound cluster from outside, and names each planted misconfiguration with its remedy."""

import asyncio
import contextlib
import json
import re
import subprocess

import pytest
from balancer import Balancer
from cloud import KEY, OUTSIDE, SECRET, Cloud
from cluster import ADMIN_TOKEN, ROOT, Cluster, binary
from test_operations import configure, start, wait_for_voters

ADMIN = "--address", "n1.test:7891", "--token", ADMIN_TOKEN
PATHS = ["udp", "tcp", "turn-udp", "turn-tcp", "turn-tls"]


def settings(host):
    folder = host.cloud.folder / "outside"
    return {
        "admin": {"bind": "0.0.0.0:7891", "token": ADMIN_TOKEN},
        "limit": {"shard_load_percent": 0, "commit_delay": "0s"},
        "room": {"colocate_up_to": 0},
        "rtc": {"node_ip": host.public, "tcp_port": 7881, "shards": 2},
        "tls": {"cert_file": str(folder / "cert.pem"), "key_file": str(folder / "key.pem")},
        "turn": {"enabled": True, "domain": f"{host.name}.test", "udp_port": 3478, "tcp_port": 3478, "tls_port": 443},
    }


@pytest.fixture(scope="module")
def cloud(tmp_path_factory):
    """A sound cluster on three hosts, and a spare host. Host N has the node N and the public name `nN.test`."""
    with Cloud.running(tmp_path_factory.mktemp("doctor")) as cloud:
        hosts = [cloud.add_host() for _ in range(4)]
        cloud.open_ports(tcp="443, 3478, 7881, 7891", udp="3478, 7882")
        # Without a rate limit for ICMP, the router answers each rejected packet.
        cloud.network.run("router", "tee", "/proc/sys/net/ipv4/icmp_ratemask", text="0")
        folder = cloud.folder / "outside"
        folder.mkdir()
        (folder / "hosts").write_text("".join(f"{host.public} {host.name}.test {host.name}.other.test\n" for host in hosts))
        names = ",".join(f"DNS:{host.name}.test" for host in hosts)
        cloud.network.run("outside", "env", "DAYS=90", ROOT / "tests/certificate.sh", folder, names)
        for number, host in enumerate(hosts[:3], 1):
            configure(host, settings(host), node_id=number)
        start(hosts[:3])
        wait_for_voters(hosts[:3])
        yield cloud


@contextlib.contextmanager
def spare_node(cloud, **changes):
    """Runs a cluster of one node on n4."""
    host = cloud.hosts[3]
    configure(host, {key: value | changes.get(key, {}) for key, value in settings(host).items()}, name="spare", seeds=["n4:7890"], bootstrap_expect=1)
    try:
        start([host])
        yield
    finally:
        host.kill()
        host.wipe()


@contextlib.contextmanager
def firewall(cloud, name, rules):
    """Filters what enters a namespace. `reject` is faster than `drop`, for which the doctor waits."""
    cloud.network.run(name, "nft", f"table ip planted {{ chain entering {{ type filter hook prerouting priority -150; {rules}; }}; }}")
    try:
        yield
    finally:
        cloud.network.run(name, "nft", "delete table ip planted")


def outside(cloud, secret=SECRET):
    client = *cloud.network.within("outside"), ROOT / "tests/as-client.sh", cloud.folder / "outside"
    return [*client, "env", f"LIVEKIT_API_KEY={KEY}", f"LIVEKIT_API_SECRET={secret}"]


def run(prefix, *arguments):
    done = subprocess.run([*prefix, binary(), "doctor", *arguments], capture_output=True, text=True, timeout=180, check=False)
    assert not done.stderr, done.stderr
    return done


def doctor(prefix, *arguments, failures):
    """Asserts that only the checks in `failures` fail, each with that pattern in its detail and remedy. Returns all statuses."""
    done = run(prefix, "--json", *arguments)
    checks = json.loads(done.stdout)["checks"]
    print(*("{status} | {name} | {detail} | {remedy}".format(**check) for check in checks), sep="\n")
    failed = {check["name"]: f"{check['detail']} {check['remedy']}" for check in checks if check["status"] == "failed"}
    assert done.returncode == (2 if failed else 0)
    # The disk of a busy test machine can really be slow.
    assert {name for name in failed if not name.endswith("fsync")} == failures.keys(), failed
    for name, pattern in failures.items():
        assert re.search(pattern, failed[name]), failed[name]
    return {check["name"]: check["status"] for check in checks}


def test_sound_cluster_passes(cloud):
    statuses = doctor(outside(cloud), "wss://n1.test", *ADMIN, failures={})
    for node in (1, 2, 3):
        assert statuses.pop(f"node {node} fsync") != "skipped"
    of_nodes = [f"node {node} {check}" for node in (1, 2, 3) for check in ("udp", "tcp", "relays", "clock")]
    assert statuses == dict.fromkeys(["address", "tls", "token", "websocket", *PATHS, "nodes", *of_nodes, "versions"], "ok")


def test_certificate_for_another_name_is_named(cloud):
    doctor(outside(cloud), "wss://n1.other.test", failures={"tls": "Install a certificate for n1.other.test"})


def test_unknown_authority_and_wrong_admin_token_are_named(cloud):
    prefix = [*outside(cloud), "env", "-u", "SSL_CERT_FILE"]
    doctor(prefix, "wss://n1.test", *ADMIN[:-1], "wrong", failures={"tls": "set SSL_CERT_FILE", "nodes": "admin.token"})


def test_wrong_secret_is_named_in_plain_text(cloud):
    done = run(outside(cloud, secret=SECRET.upper()), "wss://n1.test")
    assert re.search(r"^FAILED +token +.*401.*\n +Give a pair .* --api-secret", done.stdout, re.MULTILINE), done.stdout
    assert (done.returncode, done.stdout.splitlines()[-1]) == (2, "Failed: 1. Warnings: 0. Passed: 2.")


def test_proxy_without_upgrade_is_named(cluster):
    class Proxy(Balancer):
        @staticmethod
        async def copy(reader, writer):
            with contextlib.suppress(asyncio.IncompleteReadError):
                writer.write(re.sub(rb"(?im)^(upgrade|connection):.*\n", b"", await reader.readuntil(b"\r\n\r\n")))
            await Balancer.copy(reader, writer)

    async def scenario():
        proxy = Proxy([node.port for node in cluster.nodes])
        await proxy.start()
        async with proxy.server:
            await asyncio.to_thread(doctor, [], proxy.url, failures={"websocket": "pass the Upgrade and Connection headers"})

    asyncio.run(scenario())


@pytest.mark.parametrize("action", ["reject", pytest.param("drop", marks=pytest.mark.long)])
def test_closed_ports_are_named_with_their_node(cloud, action):
    """The calls reach only node 1, which has only port 443 for media. Node 3 lacks one of its two UDP ports."""
    rules = f"ip daddr 198.18.1.1 th dport {{ 3478, 7881-7882 }} {action}; ip daddr 198.18.1.3 udp dport 7882 {action}"
    failures = {
        "udp": "Open UDP port 788[23]",
        "tcp": "Open TCP port 7881",
        "turn-udp": "Open UDP port 3478",
        "turn-tcp": "Open TCP port 3478",
        "node 1 udp": "198.18.1.1:7882.*Open UDP port 7882",
        "node 1 tcp": "198.18.1.1:7881.*Open TCP port 7881",
        "node 3 udp": "198.18.1.3:7882.*Open UDP port 7882",
    }
    with firewall(cloud, "router", rules):
        doctor(outside(cloud), "wss://n1.test", *ADMIN, failures=failures)


@pytest.mark.long
def test_private_address_and_forbidden_turn_peer_are_named(cloud):
    failures = dict.fromkeys(PATHS, "10.77.0.4.*is private.*rtc.use_external_ip")
    failures["turn-tls"] = "refuses to relay to 10.77.0.4.*turn.allow_restricted_peer_cidrs"
    with spare_node(cloud, rtc={"node_ip": "10.77.0.4"}), firewall(cloud, "router", "iifname net2 ip daddr 10.0.0.0/8 reject"):
        doctor(outside(cloud), "wss://n4.test", failures=failures)


@pytest.mark.long
def test_small_mtu_is_named(cloud):
    with firewall(cloud, "router", "udp dport 7882 meta length > 1150 @th,64,2 2 drop"):
        doctor(outside(cloud), "wss://n1.test", failures={"udp": "no media arrives.*1,250 bytes"})


@pytest.mark.long
@pytest.mark.parametrize("secret", ["right", "wrong"])
def test_external_turn_server_is_used(cloud, secret):
    options = f"-n --no-cli --no-tls --no-dtls -L {OUTSIDE} -r test --use-auth-secret --static-auth-secret right -l stdout --pidfile pid --db db"
    servers = [{"host": OUTSIDE, "port": 3478, "protocol": protocol, "secret": secret} for protocol in ("udp", "tcp")]
    paths = "turn-udp", "turn-tcp"
    failures = dict.fromkeys(paths, "correct rtc.turn_servers") if secret == "wrong" else {}
    with subprocess.Popen([*cloud.network.within("outside"), "turnserver", *options.split()], cwd=cloud.folder, stdout=subprocess.DEVNULL) as coturn:
        try:
            Cluster.wait(lambda: cloud.network.run("outside", "ss", "-Hltn", "sport = 3478"), 30, "coturn listens")
            with spare_node(cloud, rtc={"turn_servers": servers}, turn={"enabled": False}):
                statuses = doctor(outside(cloud), "wss://n4.test", failures=failures)
            assert {statuses[path] for path in paths} == {"failed" if failures else "ok"}
        finally:
            coturn.kill()


@pytest.mark.long
def test_closed_relay_ports_are_named(cloud):
    failures = {f"node {own} relays": f"node {other} at UDP 10.77.0.{other}.*between the nodes" for own, other in ((2, 3), (3, 2))}
    with firewall(cloud, "n3", "ip saddr 10.77.0.2 ip protocol udp drop"), firewall(cloud, "n2", "ip saddr 10.77.0.3 ip protocol udp drop"):
        for host in cloud.hosts[1:3]:
            host.wait_for_status(2, "degraded")
        doctor(outside(cloud), "wss://n1.test", *ADMIN, failures=failures)
    for host in cloud.hosts[1:3]:
        host.wait_for_status(0, "healthy")


@pytest.mark.long
def test_wrong_clock_and_dead_node_are_named(own_cluster, monkeypatch):
    node = own_cluster.node(3)
    arguments = own_cluster.url(1), "--token", ADMIN_TOKEN, "--address"
    node.stop()
    doctor([], *arguments, own_cluster.node(1).admin_address, failures={"node 3": "does not answer.*cluster port"})
    with monkeypatch.context() as patch:
        patch.setenv("LD_PRELOAD", subprocess.check_output(["faketime", "-m", "now", "printenv", "LD_PRELOAD"], text=True).strip())
        patch.setenv("FAKETIME", "+5")
        patch.setenv("FAKETIME_DONT_FAKE_MONOTONIC", "1")
        node.start()
    Cluster.wait(node.healthy, 30, "node 3 is healthy again")
    # The queried node is the one with the wrong clock.
    doctor([], *arguments, node.admin_address, failures={"node 3 clock": r"[45]\d{3} ms ahead.*NTP"})
