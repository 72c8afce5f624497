"""A single node in the place of `livekit-server`: Redis, `--dev`, folders, users, and the requests that Go accepts."""

import asyncio
import contextlib
import json
import os
import signal
import socket
import subprocess
import tempfile
import urllib.request
from pathlib import Path

import pytest
from backend import signed
from cluster import LOAD_TOLERANT, ROOT, Cluster, binary, free_port
from differential.run import play_at
from livekit import api
from media import Client, together, token, until
from redis_servers import Redis
from whip import create

OWN_SECRET = "a-secret-that-only-this-test-knows"
PRIVATE = "not-for-other-readers"
UNPRIVILEGED_USER = 65534


class Server:
    """A process with LiveKit's command line, and none of Flotilla's keys."""

    def __init__(self, folder, flags, settings, cwd, environment):
        self.port = free_port()
        self.url = f"http://127.0.0.1:{self.port}"
        self.cwd = Path(cwd or tempfile.mkdtemp(dir=folder))
        self.log = folder / f"{self.port}.log"
        rtc = {"udp_port": free_port(socket.SOCK_DGRAM), "tcp_port": free_port(), "node_ip": "127.0.0.1"}
        body = json.dumps({"port": self.port, "keys": {"devkey": "secret"}, "rtc": rtc, **settings})
        with self.log.open("w") as log:
            self.process = subprocess.Popen(
                [binary(), *flags],
                cwd=self.cwd,
                env={**os.environ, "TMPDIR": str(folder), "LIVEKIT_CONFIG": body, **environment},
                stdout=log,
                stderr=log,
            )

    def wait_for(self, text="node is up"):
        Cluster.wait(lambda: text in self.log.read_text() or self.process.poll() is not None, 30, text)
        assert text in self.log.read_text(), self.log.read_text()
        return self

    def outcome(self):
        """Waits for the end of a command. Returns its exit status and output."""
        return self.process.wait(30), self.log.read_text()

    def kill(self):
        self.process.kill()
        self.process.wait()

    def accepts(self, key, secret):
        jwt = api.AccessToken(key, secret).with_identity("a").with_grants(api.VideoGrants(room_join=True, room="a")).to_jwt()
        return status(self.port, f"GET /rtc/validate?access_token={jwt} HTTP/1.0\r\n\r\n") == 200


@pytest.fixture
def start():
    # A node that has left root cannot enter pytest's folders.
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as stack:
        os.chmod(folder, 0o1777)

        def start_server(*flags, cwd=None, environment=None, **settings):
            server = Server(Path(folder), flags, settings, cwd, environment or {})
            stack.callback(server.kill)
            return server

        start_server.folder = Path(folder)
        yield start_server


def status(port, request, host="127.0.0.1", closes=False):
    with socket.create_connection((host, port), 20) as connection:
        connection.sendall(request.encode())
        if closes:
            connection.shutdown(socket.SHUT_WR)
        return int(connection.recv(1000)[9:12])


def upgrade(path="/rtc", query="", version="1.1", headers="Connection: upgrade\r\nUpgrade: websocket\r\n"):
    jwt = signed(video={"agent": True}) if path == "/agent" else token("call", os.urandom(4).hex())
    key = "Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA=="
    return f"GET {path}?access_token={jwt}{query} HTTP/{version}\r\nHost: a\r\n{headers}{key}\r\n\r\n"


def test_second_single_node_on_one_redis_stops_and_a_replacement_starts(start, tmp_path):
    with contextlib.closing(Redis(tmp_path)) as servers:
        redis = servers.single()
        first = start(redis=redis).wait_for()
        second = start(redis=redis).wait_for("cluster.seeds")
        assert second.process.wait(30) == 1

        separate = start(redis={**redis, "db": 1}).wait_for()
        assert first.accepts("devkey", "secret")
        first.kill()
        replacement = start(redis=redis).wait_for()

        # Nodes that start while Redis is down find each other when it returns.
        servers.close()
        late = start(redis=redis, cluster={"secret": OWN_SECRET, "bind": f"127.0.0.1:{free_port()}"}, admin={"bind": str(free_port())}).wait_for()
        servers.servers[0].start()
        assert late.wait_for("cluster.seeds").process.wait(30) == 1
        assert replacement.accepts("devkey", "secret") and separate.accepts("devkey", "secret")


async def create_records(run, name):
    """Creates a trunk, a dispatch rule and an ingress that contain `name` and PRIVATE. Returns the answers."""
    trunk = {"name": name, "address": "carrier.example", "numbers": ["+15550100"], "auth_username": "user", "auth_password": PRIVATE}
    rule = {"dispatch_rule_direct": {"room_name": name, "pin": str(len(name))}}
    return [
        await run.api("CreateSIPOutboundTrunk", trunk=trunk),
        await run.api("CreateSIPDispatchRule", name=name, rule=rule, metadata=PRIVATE),
        await run.api("CreateIngress", name=name, input_type="WHIP_INPUT", room_name=name, participant_identity=PRIVATE),
    ]


async def read_records(run):
    """Returns all trunks, dispatch rules and ingresses, without the fields that depend on the node."""
    lists = [await run.api(f"List{kind}") for kind in ("SIPOutboundTrunk", "SIPDispatchRule", "Ingress")]
    for ingress in lists[-1].items:
        ingress.ClearField("url")
    return [item for listed in lists for item in listed.items]


@pytest.mark.parametrize("cwd", [None, pytest.param("/proc", marks=pytest.mark.long)], ids=["new_folder", "temporary_state"])
def test_single_node_keeps_a_sealed_copy_of_its_records_in_redis(start, tmp_path, cwd):
    records = []

    async def write(run):
        await create_records(run, "kept")
        trunk, rule, ingress = await create_records(run, "deleted")
        await run.api("DeleteSIPTrunk", sip_trunk_id=trunk.sip_trunk_id)
        await run.api("DeleteSIPDispatchRule", sip_dispatch_rule_id=rule.sip_dispatch_rule_id)
        await run.api("DeleteIngress", ingress_id=ingress.ingress_id)
        records.extend(await read_records(run))
        assert [record.name for record in records] == ["kept"] * 3

    async def read(run):
        assert await read_records(run) == records
        await create(f"{run.server.urls[0]}/w", records[-1].stream_key)

    with contextlib.closing(Redis(tmp_path)) as servers:
        redis = servers.single()
        for scenario in (write, read):
            server = start(redis=redis, cwd=cwd, limit=LOAD_TOLERANT["limit"]).wait_for()
            play_at([server.url], "call", scenario)
            server.kill()
        (stored,) = servers.servers
        stored.cli("config", "set", "rdbcompression", "no")
        stored.cli("save")
        dump = (stored.folder / "dump.rdb").read_bytes()
        assert PRIVATE.encode() not in dump and records[-1].stream_key.encode() not in dump


def test_node_with_temporary_state_and_no_redis_refuses_records_that_it_would_lose(start):
    async def scenario(run):
        assert await create_records(run, "lost") == ["412 failed_precondition"] * 3
        assert await read_records(run) == []
        assert (await run.api("CreateRoom", name="call")).name == "call"

    play_at([start(cwd="/proc").wait_for().url], "call", scenario)


def admin_status(address, **headers):
    """Makes a gRPC-Web call, as the console does. Returns the status of an error."""
    headers["Content-Type"] = "application/grpc-web+proto"
    request = urllib.request.Request(f"http://{address}/flotilla.admin.v1.Admin/ListRooms", bytes(5), headers)
    with urllib.request.urlopen(request, timeout=20) as response:
        return response.headers.get("grpc-status")


def test_generated_admin_token_admits_only_users_that_may_read_its_file(start):
    address = f"127.0.0.1:{free_port()}"
    server = start(admin={"bind": address}).wait_for()
    server.cwd.chmod(0o755)

    def run(*words, user=None):
        # The descriptor lets a user run the program without access to its folder.
        with open(binary(), "rb") as program:
            command = [f"/proc/self/fd/{program.fileno()}", "admin", "--address", address, *words]
            options = {"cwd": server.cwd, "user": user, "group": user, "extra_groups": [], "pass_fds": [program.fileno()]}
            return subprocess.run(command, capture_output=True, text=True, timeout=30, check=False, **options)

    assert admin_status(address) == "16"
    file = server.cwd / "flotilla-data/admin.token"
    secret = file.read_text().strip()
    assert file.stat().st_mode & 0o777 == 0o600 and len(secret) >= 32
    assert admin_status(address, Authorization=f"Bearer {secret}") is None
    assert run("rooms").returncode == 0
    assert f"http://{address}/#token={secret}" in run("console").stdout
    for command in "rooms", "console":
        refused = run(command, user=UNPRIVILEGED_USER)
        assert refused.returncode != 0 and "token" in refused.stderr and secret not in refused.stdout + refused.stderr
    assert run("--token", secret, "rooms", user=UNPRIVILEGED_USER).returncode == 0
    assert secret not in server.log.read_text()

    server.kill()
    start(admin={"bind": address}, cwd=server.cwd).wait_for()
    assert admin_status(address, Authorization=f"Bearer {secret}") is None


def test_development_node_serves_other_addresses_only_with_its_own_keys_and_without_the_demo(start):
    demo = "GET /demo/api/session?room=a&identity=a HTTP/1.0\r\n\r\n"
    server = start("--dev", keys={"own": OWN_SECRET}).wait_for()
    assert server.accepts("own", OWN_SECRET) and not server.accepts("devkey", "secret")
    assert [status(server.port, demo, host) for host in ("127.0.0.1", "127.0.0.2")] == [404, 404]
    assert "admin port  127.0.0.1:" in server.log.read_text()

    assert start("--dev", keys={"own": None}).wait_for("no API key").process.wait(30) == 1

    server = start(keys=None, development=True).wait_for()
    assert server.accepts("devkey", "secret") and status(server.port, demo) == 200
    with pytest.raises(ConnectionRefusedError):
        status(server.port, demo, "127.0.0.2")


def test_node_without_a_writable_folder_warns_and_removes_its_temporary_state(start):
    server = start(cwd="/proc").wait_for("state is temporary").wait_for()
    assert list(start.folder.glob("flotilla-*/data/node.json"))
    server.process.terminate()
    assert server.process.wait(30) == 0 and not list(start.folder.glob("flotilla-*"))
    assert start(cluster={"data_dir": "/proc/data"}).wait_for("cluster.data_dir").process.wait(30) == 1
    (start.folder / "flotilla-data").symlink_to("unmounted/data")
    assert start(cwd=start.folder).wait_for("may have this node's state").process.wait(30) == 1


def test_check_reads_its_file_even_if_a_variable_has_the_configuration(start):
    (start.folder / "edited.yaml").write_text("prot: 7880")
    assert start("config", "check", start.folder / "edited.yaml").wait_for("`prot`").process.wait(30) == 1


def test_check_lists_the_settings_and_refuses_a_misspelled_variable(start):
    code, text = start("config", "check", environment={"FLOTILLA_ROOM_AUTO_CREATE": "false"}, admin={"token": PRIVATE}).outcome()
    assert code == 0 and "room.auto_create: false (FLOTILLA_ROOM_AUTO_CREATE)" in text and "admin.token: hidden" in text, text
    assert PRIVATE not in text
    code, text = start(environment={"FLOTILLA_ROOM_AUTOCREATE": "false"}).outcome()
    assert code == 1 and "did you mean FLOTILLA_ROOM_AUTO_CREATE" in text, text


def test_check_reads_certificates_as_people_save_them_or_names_the_cause(start):
    folder = start.folder
    subprocess.run([ROOT / "tests/certificate.sh", folder, "DNS:a.test"], check=True, capture_output=True)
    commands = "pkey -in key.pem -aes128 -passout pass:hush -out locked.pem", "x509 -in cert.pem -outform der -out cert.der"
    for command in commands:
        subprocess.run(["openssl", *command.split()], cwd=folder, check=True, capture_output=True)
    own, authority = ((folder / name).read_text() for name in ("cert.pem", "ca.pem"))
    (folder / "windows.pem").write_text(own + authority, encoding="utf-16", newline="\r\n")
    (folder / "reversed.pem").write_text(authority + own)
    (folder / "cut.pem").write_text(own[:300])
    for certificate, key, expected in [
        ("windows.pem", "key.pem", "is valid"),
        ("reversed.pem", "key.pem", "wrong order"),
        ("cut.pem", "key.pem", "cut off"),
        ("cert.der", "key.pem", "no PEM certificate"),
        ("cert.pem", "locked.pem", "is encrypted"),
        ("cert.pem", "ca.key", "does not belong"),
    ]:
        tls = {"port": free_port(), "cert_file": str(folder / certificate), "key_file": str(folder / key)}
        code, text = start("config", "check", tls=tls).outcome()
        assert expected in text and (code == 0) == (expected == "is valid"), text


def test_node_leaves_a_redis_that_has_become_a_replica(start, tmp_path):
    with contextlib.closing(Redis(tmp_path)) as servers:
        redis = servers.single()
        node = start(redis=redis).wait_for("connected to Redis")
        servers.servers[0].cli("replicaof", "127.0.0.1", str(servers.add().port))
        node.wait_for("this Redis is a replica")
        servers.servers[0].cli("replicaof", "no", "one")
        Cluster.wait(lambda: node.log.read_text().count("connected to Redis") == 2, 30, "the node is back")

        login = {"username": "limited", "password": PRIVATE, "db": 1}
        servers.servers[0].cli("acl", "setuser", "limited", "on", f">{PRIVATE}", "~*", "&*", "+@all", "-role")
        start(redis={**redis, **login}).wait_for("connected to Redis")


def test_node_that_has_started_with_an_unusable_log_level_reloads_its_keys(start):
    server = start(logging={"level": "loud"}).wait_for()
    server.process.send_signal(signal.SIGHUP)
    server.wait_for("reloaded the API keys")


def test_node_reads_a_private_key_file_and_then_leaves_root(start, tmp_path):
    keys = tmp_path / "keys"
    keys.touch(0o600)
    keys.write_text(f"own: {OWN_SECRET}")
    # The first start leaves files that belong to root.
    for user, region in (("0", "US East (1)"), ("10001", "second")):
        environment = {"FLOTILLA_UID": user, "FLOTILLA_HOME": str(start.folder)}
        server = start(key_file=str(keys), region=region, environment=environment).wait_for()
        assert server.accepts("own", OWN_SECRET) and not server.accepts("devkey", "secret")
        assert "\t".join(["Uid:", *[user] * 4]) in Path(f"/proc/{server.process.pid}/status").read_text()
        assert (start.folder / "flotilla-data/dtls.pem").stat().st_uid == int(user)
        server.kill()


def test_changed_key_file_applies_without_a_signal_and_systemd_hears_of_the_start(start):
    keys = start.folder / "keys"
    keys.write_text(f"old: {OWN_SECRET}")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(str(start.folder / "notify"))
        systemd.settimeout(30)
        environment = {"NOTIFY_SOCKET": systemd.getsockname()}
        assert start(prot=1, environment=environment).process.wait(30) == 78
        server = start(key_file=str(keys), environment=environment).wait_for()
        assert systemd.recv(1000).startswith(b"READY=1")
    keys.write_text(f"new: {OWN_SECRET}")
    server.wait_for("reloaded the API keys")
    assert server.accepts("new", OWN_SECRET) and not server.accepts("old", OWN_SECRET)


def test_requests_that_livekit_accepts_are_accepted_and_a_refused_upgrade_is_logged(start):
    server = start(limit={"commit_delay": "0s"}).wait_for()
    assert status(server.port, "GET / HTTP/1.0\n\n", closes=True) == 200
    assert status(server.port, "OPTIONS * HTTP/1.0\r\n\r\n") == 200
    lists = "Connection: keep-alive\r\nConnection: Upgrade\r\nUpgrade: h2c, WebSocket\r\n"
    for path in ("/rtc", "/agent"):
        for change in (
            {"version": "1.0"},
            {"headers": lists + "X-Hop: 1\r\n" * 200},
            {"query": '&device_model=Tablet+10"&os=100%&access_token=second'},
        ):
            assert status(server.port, upgrade(path, **change)) == 101, (path, change)
        assert status(server.port, upgrade(path, headers="")) == 404
    assert status(server.port, upgrade("/prefix/rtc" + "/a" * 5000)) == 404
    server.wait_for("a proxy must remove its prefix")
    assert "/a" * 200 not in server.log.read_text()
    assert server.log.read_text().count("a proxy must pass the headers") == 2


@pytest.mark.long
def test_clients_and_workers_connect_through_nginx_with_its_default_http_version(tmp_path):
    ports = [free_port() for _ in range(2)]

    async def call():
        # The room is on one node, so the other forwards two of the clients.
        clients = [Client(f"ws://127.0.0.1:{port}/sfu", "call", f"{port}-{single}") for single in "01" for port in ports]
        async with together(*clients[:2], single=False), together(*clients[2:], single=True):
            await clients[0].publish_tone(440)
            await until(lambda: all(one.hears(f"{ports[0]}-0", 440) for one in clients[1:]), 30, "all hear the tone")

    with Cluster.running(nodes=2) as cluster:
        headers = 'proxy_set_header Upgrade $http_upgrade; proxy_set_header Connection "upgrade";'
        servers = "".join(
            f"server {{ listen 127.0.0.1:{port}; location / {{ {headers} rewrite ^/sfu(.*) $1 break; proxy_pass http://127.0.0.1:{node.port}; }} }}"
            for port, node in zip(ports, cluster.nodes)
        )
        (tmp_path / "nginx.conf").write_text(f"daemon off; pid pid; events {{}} http {{ access_log off; {servers} }}")
        with subprocess.Popen(["nginx", "-e", "stderr", "-p", tmp_path, "-c", "nginx.conf"]) as nginx:
            try:
                cluster.wait((tmp_path / "pid").exists, 20, "nginx listens")
                assert status(ports[0], upgrade("/agent")) == 101
                asyncio.run(call())
            finally:
                nginx.terminate()
