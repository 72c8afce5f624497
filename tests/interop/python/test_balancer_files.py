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
from media import token
from test_agents import BareWorker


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
    (folder / "config").write_text(adapt("haproxy.cfg", {**nodes, **changes}))
    return ["haproxy", "-db", "-f", folder / "config"]


def caddy(folder, port, nodes):
    options = "{\nadmin off\nauto_https disable_redirects\n}\n"
    site = f"localhost:{port} {{\nbind 127.0.0.1\ntls {folder}/cert.pem {folder}/key.pem"
    (folder / "config").write_text(options + adapt("Caddyfile", {**nodes, "rtc.example.org {": site}))
    return ["caddy", "run", "--adapter", "caddyfile", "--config", folder / "config"]


@pytest.fixture(params=[nginx, haproxy, caddy])
def url(request, own_cluster, tmp_path):
    """Starts a balancer in front of `own_cluster`, and yields its URL."""
    subprocess.run([ROOT / "tests/certificate.sh", tmp_path, "DNS:localhost"], check=True, capture_output=True)
    port = free_port()
    nodes = {f"10.0.0.{node.number}:7880": f"127.0.0.1:{node.port}" for node in own_cluster.nodes}
    environment = {"HOME": str(tmp_path), "PATH": os.environ["PATH"] + ":/usr/sbin"}
    trust = ssl.create_default_context(cafile=tmp_path / "ca.pem")
    trust.verify_flags &= ~ssl.VERIFY_X509_STRICT

    def is_ready():
        with contextlib.suppress(OSError), urllib.request.urlopen(f"https://localhost:{port}/readyz", timeout=1, context=trust):
            return True
        return False

    with subprocess.Popen(request.param(tmp_path, port, nodes), env=environment) as balancer:
        try:
            Cluster.wait(is_ready, 10, "the balancer answers")
            yield f"wss://localhost:{port}"
        finally:
            balancer.terminate()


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
            await anna.event("reconnected", since)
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
                began = [(await client.event("reconnecting", since))["at"] - since for client in clients]
                print(f"the resumes began after {began} ms")
                # Without a reset, the ping timeout takes at least 10 s.
                assert balancer is not haproxy or max(began) < 9000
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
