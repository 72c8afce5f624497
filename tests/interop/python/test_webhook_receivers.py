"""Receivers that get their webhook events from LiveKit's server get them here, however they respond."""

import asyncio
import base64
import collections
import contextlib
import json
import os
import ssl
import subprocess
import time

import aiohttp
import pytest
from aiohttp import web
from backend import ROOM_EVENTS, Receiver, create_and_delete, server_api
from cluster import Cluster, free_port
from media import until

# Responses that Go's HTTP client takes for a success.
UNUSUAL = {
    "/http-1.0": b"HTTP/1.0 200 OK\r\n\r\nok",
    "/bare-lf": b"HTTP/1.1 200\nConnection: close\n\n",
    "/interim": b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 204 No Content\r\nConnection: close\r\n\r\n",
    "/folded": b"HTTP/1.1 200 OK\r\nA: b\r\n c\r\nD : e\r\nF G: h\r\n\r\n",
    "/many-headers": b"HTTP/1.1 200 OK\r\n" + b"Set-Cookie: a=b\r\n" * 300 + b"\r\n",
    "/truncated": b"HTTP/1.1 200 OK\r\nContent-Length: 100\r\n\r\nok",
    "/bad-chunk": b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\nnot a chunk",
    "/huge": b"HTTP/1.1 200 OK\r\n\r\n" + bytes(5 << 20),
}


def undelivered(cluster):
    return cluster.admin("webhooks")["events"]


async def until_all_delivered(cluster):
    await asyncio.to_thread(cluster.wait, lambda: not undelivered(cluster), 30, "the outbox is empty")


def self_signed(folder, name, subject):
    """Writes a certificate for `subject` to the file `name`, and returns a server context with it."""
    create = f"openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout key -out {name} -subj /CN=a"
    extensions = f" -addext subjectAltName={subject} -addext basicConstraints=CA:TRUE"
    subprocess.run((create + extensions).split(), cwd=folder, check=True, capture_output=True)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(folder / name, folder / "key")
    return context


@contextlib.asynccontextmanager
async def raw_server(port, respond, hosts="127.0.0.1", tls=None):
    """Serves one request per connection with `respond(target, headers, body, reader, writer)`."""

    async def serve(reader, writer):
        with contextlib.closing(writer), contextlib.suppress(ConnectionError, asyncio.IncompleteReadError):
            first, *lines = (await reader.readuntil(b"\r\n\r\n")).decode().strip().split("\r\n")
            headers = dict(line.split(": ", 1) for line in lines)
            body = await reader.readexactly(int(headers.get("Content-Length", 0)))
            await respond(first.split()[1], headers, body, reader, writer)

    with contextlib.closing(await asyncio.start_server(serve, hosts, port, ssl=tls)):
        yield


def test_failing_webhook_delays_its_room_briefly_and_an_outage_loses_nothing():
    # Each path is a receiver with one room as its only traffic. The values are the expected delays in seconds.
    delays = {"/500": 15, "/503": 15, "/429": 15, "/reset": 15, "/404": 1, "/400": 0, "/slow": 12, "/hangs": 30}
    port, metrics, posts = free_port(), free_port(), collections.defaultdict(list)

    async def respond(request, event):
        path = request.path
        posts[path, event.event].append(time.monotonic())
        # The outage ends only after the node has tried the room's second event.
        if path == "/outage" and len(posts[path, "room_started"]) <= 5:
            return web.Response(status=503)
        if event.event == "room_started" and path in delays:
            if path in ("/slow", "/hangs"):
                return await asyncio.sleep(12 if path == "/slow" else 100)
            if path == "/reset":
                request.transport.abort()
                return web.Response()
            return web.Response(status=int(path[1:]))

    async def scenario(cluster):
        async with Receiver().at(port) as hooks, server_api(cluster.url(1)) as server:
            hooks.answer = respond
            await create_and_delete(server, "room")
            for path, delay in delays.items():
                await hooks.has("room_finished", "room", path)
                assert delay - 2 < posts[path, "room_finished"][0] - posts[path, "room_started"][0] < delay + 8, path
            await hooks.has("room_finished", "room", "/outage")
            assert hooks.names("room", "/outage") == hooks.names("room", "/slow") == ROOM_EVENTS
            assert len(posts["/slow", "room_started"]) == 1
            await until(lambda: cluster.node(1).log.read_text().count("webhook refused") == 6, 20, "refusals are logged")
            async with aiohttp.request("GET", f"http://127.0.0.1:{metrics}/metrics") as response:
                assert [line.split()[-1] for line in (await response.text()).splitlines() if 'outcome="refused"' in line] == ["6"]

    urls = [f"http://127.0.0.1:{port}{path}" for path in [*delays, "/outage"]]
    with Cluster.running(nodes=1, settings={"webhook": {"urls": urls}, "prometheus": {"port": metrics}}) as cluster:
        asyncio.run(scenario(cluster))


def test_operator_lists_and_resends_refused_webhooks_after_a_leader_change():
    port = free_port()

    async def refuse(_, event):
        return web.Response(status=422) if event.event == "room_started" else None

    async def scenario(cluster):
        def all_are_refused():
            return [one["refused"] for one in undelivered(cluster)] == [True] * 3

        async with Receiver().at(port) as hooks, server_api(cluster.url(1)) as server:
            hooks.answer = refuse
            for room in "abc":
                await create_and_delete(server, room)
            await asyncio.to_thread(cluster.wait, all_are_refused, 30, "three events are refused")
            hooks.answer = None
            cluster.node(cluster.leader()).kill()
            await asyncio.to_thread(cluster.wait, all_are_refused, 30, "the new leader lists them")
            (listed,) = cluster.admin("webhooks", "a")["events"]
            assert (listed["event"], listed["reason"][:3], listed["url"]) == ("room_started", "422", f"http://localhost:{port}/")
            for room, selection in zip("abc", [[str(listed["number"])], ["--all", "--room", "b"], ["--all"]]):
                assert cluster.admin("resend-webhooks", *selection)["resent"] == 1
                await hooks.has("room_started", room)
            assert hooks.of("a")[-1].id == listed["id"]
            await until_all_delivered(cluster)
            with pytest.raises(AssertionError, match="no undelivered webhook event"):
                cluster.admin("resend-webhooks", str(listed["number"]))

    with Cluster.running(settings={"webhook": {"urls": [f"http://user:password@localhost:{port}/?secret"]}}) as cluster:
        asyncio.run(scenario(cluster))


def test_webhooks_follow_redirects_and_accept_unusual_responses():
    port, seen = free_port(), collections.defaultdict(list)
    redirects = {
        "/307": (307, "/307/"),
        "/308": (308, f"http://127.0.0.1:{port}/308/"),
        "/a/relative": (307, "../b?c"),
        "/303": (303, "/never"),
        "/allowed-host": (307, f"//127.0.0.2:{port}/unsigned"),
    }
    failing = {
        "/301": (301, "/never"),
        "/302": (302, "/never"),
        "/loop": (307, "/loop"),
        "/blocked": (307, f"http://127.0.0.9:{port}/never"),
        "/own-name": (307, f"//localhost:{port}/never"),
        "/own-address": (308, f"//127.0.0.3:{port}/never"),
        "/admin": None,
    }

    async def respond(target, headers, body, _, writer):
        seen[target].append((json.loads(body)["event"] if body else None, "Authorization" in headers))
        status, location = {**redirects, **failing}.get(target, (200, ""))
        writer.write(UNUSUAL.get(target, f"HTTP/1.0 {status} X\r\nLocation: {location}\r\n\r\n".encode()))

    async def scenario(cluster):
        node = cluster.node(1)
        # The admin port would answer an HTTP/2 request with status 200, which counts as a delivery.
        failing["/admin"] = (307, f"http://{node.admin_address}/flotilla.admin.v1.Admin/GetStatus")
        async with raw_server(port, respond, ["127.0.0.1", "127.0.0.2", "127.0.0.3"]), server_api(cluster.url(1)) as server:
            await create_and_delete(server, "room")
            await until(lambda: all(len(seen[path]) > 1 for path in failing), 20, "failed redirects are retried")
            left = sorted(f"http://127.0.0.1:{port}{path}" for path in [*failing] * 2)
            await asyncio.to_thread(cluster.wait, lambda: sorted(one["url"] for one in undelivered(cluster)) == left, 20, left)
            for reason in ("too many redirects", "webhook.blocked_cidrs", "webhook.allow_own_addresses"):
                await until(lambda: reason in node.log.read_text(), 20, reason)
        for target in [*UNUSUAL, "/307/", "/308/", "/b?c", "/303", "/unsigned"]:
            assert seen[target] == [(event, target != "/unsigned") for event in ROOM_EVENTS], target
        assert not seen["/never"]

    urls = [f"http://127.0.0.1:{port}{path}" for path in [*UNUSUAL, *redirects, *failing]]
    webhook = {"urls": urls, "blocked_cidrs": ["127.0.0.9"], "allowed_cidrs": ["127.0.0.2"]}
    with Cluster.running(nodes=1, settings={"webhook": webhook}) as cluster:
        asyncio.run(scenario(cluster))


def test_webhook_redirect_reaches_a_permitted_own_address_but_never_leaves_tls(tmp_path, monkeypatch):
    plain, secure, seen = free_port(), free_port(), []
    tls = self_signed(tmp_path, "trusted", "IP:127.0.0.1")
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "trusted"))
    locations = {
        "/other-host": f"http://localhost:{plain}/own",
        "/to-tls": f"https://127.0.0.1:{secure}/secure",
        "/from-tls": f"http://127.0.0.1:{plain}/never",
    }

    async def respond(target, headers, body, _, writer):
        seen.append(target)
        writer.write(f"HTTP/1.0 {307 if target in locations else 200} X\r\nLocation: {locations.get(target)}\r\n\r\n".encode())

    async def scenario(cluster):
        async with raw_server(plain, respond), raw_server(secure, respond, tls=tls), server_api(cluster.url(1)) as server:
            await create_and_delete(server, "room")
            await until(lambda: min(map(seen.count, ["/own", "/secure", "/from-tls"])) > 1, 20, seen)
        assert "/never" not in seen

    urls = [f"http://127.0.0.1:{plain}/other-host", f"http://127.0.0.1:{plain}/to-tls", f"https://127.0.0.1:{secure}/from-tls"]
    with Cluster.running(nodes=1, settings={"webhook": {"urls": urls, "allow_own_addresses": True}}) as cluster:
        asyncio.run(scenario(cluster))


def test_webhooks_use_proxy_variables_and_only_trusted_self_signed_certificates(tmp_path, monkeypatch):
    proxy, ports, seen = free_port(), {"trusted": free_port(), "untrusted": free_port()}, set()
    tls = {name: self_signed(tmp_path, name, f"DNS:{name}.test") for name in ports}
    for variable in [name for name in os.environ if name.lower().endswith("_proxy")]:
        monkeypatch.delenv(variable)
    for variable in ("HTTP_PROXY", "https_proxy"):
        monkeypatch.setenv(variable, f"http://user:p%40ss@127.0.0.1:{proxy}")
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "trusted"))

    async def copy(reader, writer):
        with contextlib.closing(writer):
            while data := await reader.read(65536):
                writer.write(data)

    async def respond(target, headers, body, reader, writer):
        seen.add((target, base64.b64decode(headers["Proxy-Authorization"].removeprefix("Basic "))))
        writer.write(b"HTTP/1.1 200 OK\r\n\r\n")
        if not body:
            source, sink = await asyncio.open_connection("127.0.0.1", ports.get(target.split(".")[0], ports["trusted"]))
            await asyncio.gather(copy(reader, sink), copy(source, writer))

    async def scenario(cluster):
        hooks = Receiver()
        trusted, untrusted = (hooks.at(ports[name], tls[name]) for name in ports)
        async with raw_server(proxy, respond), trusted, untrusted, server_api(cluster.url(1)) as server:
            await create_and_delete(server, "room")
            await hooks.has("room_finished", "room", "/trusted")
            await until(lambda: {("http://plain.test/hook", b"user:p@ss"), ("trusted.test:443", b"user:p@ss")} <= seen, 20, seen)
            for reason in ("CaUsedAsEndEntity", "not valid for name"):
                await until(lambda: reason in cluster.node(1).log.read_text(), 20, reason)
        assert {path for path, _ in hooks.events} == {"/trusted"}

    urls = ["http://plain.test/hook", *(f"https://{name}.test/{name}" for name in [*ports, "other-name"])]
    with Cluster.running(nodes=1, settings={"webhook": {"urls": urls}}) as cluster:
        asyncio.run(scenario(cluster))
