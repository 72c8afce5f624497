"""Runs the files in deploy/balancers with the real programs. Only addresses, paths and the certificate's source change."""

import asyncio
import contextlib
import os
import signal
import ssl
import subprocess
import sys
import time
import urllib.request

import aiohttp
import pytest
from cluster import ROOT, Cluster, free_port
from driver import PYTHON, Agent, assert_undisturbed, wait_for_media
from media import token, until
from test_acknowledged_data import dropping
from test_agents import BareWorker

BUS = "127.0.0.1:6380"
CADDY_OPTIONS = {"log {": "admin off\nauto_https disable_redirects\nlog {"}


def adapt(name, changes):
    text = (ROOT / "deploy/balancers" / name).read_text()
    for old, new in changes.items():
        assert old in text, f"{name} lacks {old}"
        text = text.replace(old, new)
    return text


def nginx(folder, port, nodes):
    paths = {"/etc/ssl/flotilla/fullchain": f"{folder}/cert", "/etc/ssl/flotilla/privkey": f"{folder}/key"}
    site = adapt("nginx.conf", {**nodes, **paths, "listen 443": f"listen 127.0.0.1:{port}", "/var/log/nginx": str(folder)})
    (folder / "config").write_text(f"daemon off; pid {folder}/pid; events {{}} http {{\n{site}}}")
    return ["nginx", "-e", "stderr", "-c", folder / "config"]


def haproxy(folder, port, nodes):
    (folder / "combined.pem").write_text((folder / "cert.pem").read_text() + (folder / "key.pem").read_text())
    changes = {"bind :443": f"bind 127.0.0.1:{port}", "/etc/ssl/flotilla": str(folder), "/dev/log": "stderr"}
    (folder / "config").write_text(adapt("haproxy.cfg", {BUS: f"127.0.0.1:{free_port()}", **nodes, **changes}))
    return ["haproxy", "-db", "-f", folder / "config"]


def caddy(folder, port, nodes):
    site = f"localhost:{port} {{\nbind 127.0.0.1\ntls {folder}/cert.pem {folder}/key.pem"
    (folder / "config").write_text(adapt("Caddyfile", {**nodes, **CADDY_OPTIONS, "rtc.example.org {": site}))
    return ["caddy", "run", "--adapter", "caddyfile", "--config", folder / "config"]


def caddy_of_compose(folder, port, nodes):
    site = f"localhost:{port} {{\nbind 127.0.0.1\ntls {folder}/cert.pem {folder}/key.pem\n"
    whole = adapt("../compose.yaml", {"n1:7880 n2:7880 n3:7880": " ".join(nodes.values()), " :7880 {\n": f" {site}", **CADDY_OPTIONS})
    content = whole.partition("content: |\n")[2].partition("\nvolumes:")[0]
    (folder / "config").write_text(content.replace("$$", "$"))
    return ["caddy", "run", "--adapter", "caddyfile", "--config", folder / "config"]


@contextlib.contextmanager
def balancing(program, cluster, folder, addresses):
    """Starts a balancer in front of `cluster`, with further replaced `addresses`. Yields its URL."""
    subprocess.run([ROOT / "tests/certificate.sh", folder, "DNS:localhost"], check=True, capture_output=True)
    port = free_port()
    nodes = {f"10.0.0.{node.number}:7880": f"127.0.0.1:{node.port}" for node in cluster.nodes}
    environment = {"HOME": str(folder), "PATH": os.environ["PATH"] + ":/usr/sbin"}
    trust = ssl.create_default_context(cafile=folder / "ca.pem")

    def is_ready():
        with contextlib.suppress(OSError), urllib.request.urlopen(f"https://localhost:{port}/readyz", timeout=1, context=trust):
            return True
        return False

    with subprocess.Popen(program(folder, port, nodes | addresses), env=environment) as balancer:
        try:
            Cluster.wait(is_ready, 10, "the balancer answers")
            yield f"wss://localhost:{port}"
        finally:
            balancer.terminate()


@pytest.fixture(params=[nginx, haproxy, caddy])
def url(request, own_cluster, tmp_path):
    with balancing(request.param, own_cluster, tmp_path, {}) as started:
        yield started


@pytest.mark.long
@pytest.mark.parametrize("program", [nginx, haproxy, caddy, caddy_of_compose])
def test_balancer_logs_no_token_and_no_stream_key_when_no_node_answers(program, own_cluster, room, tmp_path, capfd):
    jwt, stream_key = token(room, "anna"), "the-key-of-a-stream"
    requests = ("GET", f"/rtc?access_token={jwt}&protocol=16"), ("POST", f"/w/{stream_key}"), ("POST", "/whip/v1")

    async def scenario(url):
        async with aiohttp.ClientSession(headers={"Authorization": f"Bearer {jwt}"}) as http:
            for method, path in requests:
                response = await http.request(method, url.replace("wss:", "https:") + path, ssl=False)
                assert response.status in (502, 503), path

    with balancing(program, own_cluster, tmp_path, {}) as url:
        for node in own_cluster.nodes:
            node.kill()
        asyncio.run(scenario(url))

    log = "".join(capfd.readouterr()) + "".join(path.read_text() for path in tmp_path.glob("*.log"))
    assert "/rtc" in log and "/w/" in log, log
    assert jwt.rpartition(".")[2] not in log and stream_key not in log, log


@pytest.mark.long
def test_call_behind_a_balancer_survives_a_graceful_stop_and_a_kill(url, own_cluster, room, tmp_path):
    def participants():
        return {one["identity"]: one for one in own_cluster.admin("participants", room)["participants"]}

    async def scenario():
        program, trust = [sys.executable, PYTHON / "agent.py"], str(tmp_path / "ca.pem")
        anna, _, _ = clients = [Agent(name, program, SSL_CERT_FILE=trust) for name in ("anna", "ben", "carl")]
        await asyncio.gather(*(client.start() for client in clients))
        sids = {(await client.join(url, room))["sid"] for client in clients}
        await wait_for_media(clients, "at first")

        for fault in (signal.SIGTERM, signal.SIGKILL):
            node = own_cluster.node(int(participants()["anna"]["home"]))
            since = time.monotonic() * 1000
            node.process.send_signal(fault)
            # Behind nginx, a drain can take all of `drain.timeout`.
            await asyncio.to_thread(node.process.wait, 45)
            await anna.finish_any_resume(since)
            await wait_for_media(clients, f"after {fault.name}")
            assert_undisturbed(clients, since)
            assert {one["sid"] for one in participants().values()} == sids
            node.start()
            await asyncio.to_thread(Cluster.wait, node.healthy, 20, "the node is back")
        await asyncio.gather(*(client.end() for client in clients))

    asyncio.run(scenario())


@pytest.mark.long
@pytest.mark.alone("bounds the time to join and to resume")
def test_call_behind_a_balancer_survives_a_freeze(request, url, own_cluster, room, tmp_path):
    balancer, room = request.node.callspec.params["url"], own_cluster.room_on(1, room)

    async def join(http, identity):
        address = f"{url}/rtc?protocol=16&access_token={token(own_cluster.room_on(2, 'other'), identity)}"
        async with http.ws_connect(address, ssl=False) as line:
            await line.receive_bytes()

    async def scenario():
        program, trust = [sys.executable, PYTHON / "agent.py"], str(tmp_path / "ca.pem")
        clients = [Agent(name, program, SSL_CERT_FILE=trust) for name in ("anna", "ben", "carl")]
        await asyncio.gather(*(client.start() for client in clients))
        for client in clients:
            await client.join(url, room)
        await wait_for_media(clients, "at first")
        await asyncio.sleep(2)
        since = time.monotonic() * 1000
        with own_cluster.node(1).frozen():
            # nginx cannot avoid a frozen node. The others do so before their health check fails.
            if balancer is not nginx:
                async with aiohttp.ClientSession() as http, asyncio.timeout(8):
                    await asyncio.gather(*(join(http, f"guest-{number}") for number in range(6)))
            await wait_for_media(clients, "during the freeze", ("audio", "video"))
            if balancer is not nginx:
                # Only the client whose socket is on the frozen node must resume.
                began = await until(lambda: [one["at"] - since for client in clients for one in client.named("reconnecting")], 30, "a resume")
                print(f"the resumes began after {began} ms")
                # Without a reset, the ping timeout takes at least 10 s.
                assert balancer is not haproxy or max(began) < 3000
                await wait_for_media(clients, "after the resume")
                assert_undisturbed(clients, since)
        await asyncio.gather(*(client.end() for client in clients))

    asyncio.run(scenario())


@pytest.mark.long
def test_balancer_keeps_the_connections_of_a_node_that_is_not_ready(url, own_cluster, room):
    async def scenario():
        async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(ssl=False)) as http:
            workers = [await BareWorker().register(http, url, agent_name=room) for _ in range(3)]
            for number in (2, 3):
                own_cluster.node(number).kill()
            outcomes = await asyncio.gather(*(worker.keep_alive(8) for worker in workers), return_exceptions=True)
            assert None in outcomes and not own_cluster.node(1).healthy()

    asyncio.run(scenario())


@pytest.mark.long
@pytest.mark.alone("loads every core")
def test_haproxy_resets_only_the_clients_and_workers_of_a_frozen_node(room, tmp_path):
    password = "the password of the workers"
    bus_port = free_port()

    async def command(connection, *words):
        reader, writer = connection
        writer.write((f"*{len(words)}\r\n" + "".join(f"${len(word)}\r\n{word}\r\n" for word in words)).encode())
        assert (await reader.readline()).startswith(b"+")

    async def ping(worker):
        await worker.send(ping={"timestamp": 1})
        await worker.expect("pong")

    async def join_repeatedly(http, cluster, number, end):
        address = f"{cluster.url(1)}/rtc?protocol=16&access_token={token(cluster.room_on(1, room), f'guest-{number}')}"
        while time.monotonic() < end:
            with contextlib.suppress(aiohttp.WSServerHandshakeError):
                async with http.ws_connect(address) as line:
                    await line.receive()

    async def scenario(cluster, url):
        async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(ssl=False)) as http:
            workers = [await BareWorker().register(http, url, agent_name=room) for _ in cluster.nodes]
            buses = [await asyncio.open_connection("127.0.0.1", bus_port) for _ in cluster.nodes]
            for bus in buses:
                await command(bus, "AUTH", password)

            async def count_resets():
                async with asyncio.timeout(3):
                    outcomes = await asyncio.gather(*map(ping, workers), *(command(bus, "PING") for bus in buses), return_exceptions=True)
                return sum(outcome is not None for outcome in outcomes)

            for node in cluster.nodes * 8:
                with node.frozen():
                    await asyncio.sleep(0.3)
                assert await count_resets() == 0, "after a stall"
                # The kernel of a stalled process still accepts connections. Here only the checks open any.
                with dropping(f"tcp dport {node.port} tcp flags syn", limit="300ms"):
                    await asyncio.sleep(0.6)
                assert await count_resets() == 0, "after a stall of the network"
            hogs = [await asyncio.create_subprocess_exec("timeout", "10", "sha1sum", "/dev/zero") for _ in range(4 * os.cpu_count())]
            await asyncio.gather(*(join_repeatedly(http, cluster, number, time.monotonic() + 10) for number in range(40)))
            await asyncio.gather(*(hog.wait() for hog in hogs))
            assert await count_resets() == 0, "under load"
            # The other nodes must answer their checks during the election.
            with cluster.node(cluster.leader()).frozen():
                began = time.monotonic()
                assert await count_resets() == 2
                print(f"HAProxy reset the connections after {time.monotonic() - began:.1f} s")
                await asyncio.sleep(3)
                assert await count_resets() == 2

    with Cluster.running(settings={"worker_bus": {"password": password}}, default_settings=True) as cluster:
        addresses = {f"10.0.0.{node.number}:6379": node.bus_address for node in cluster.nodes} | {BUS: f"127.0.0.1:{bus_port}"}
        with balancing(haproxy, cluster, tmp_path, addresses) as started:
            asyncio.run(scenario(cluster, started))
