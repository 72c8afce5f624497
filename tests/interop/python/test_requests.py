"""Requests as reverse proxies, health checks and devices send them."""

import asyncio
import os
import socket

import pytest
from backend import signed
from differential.clients import device, join_query, signal, upgrade_status
from differential.run import play_on

ORIGIN = "https://app.example"


def test_every_route_accepts_repeated_slashes(cluster, room):
    async def scenario(run):
        jwt = run.token("anna", roomList=True)
        headers = {"Authorization": f"Bearer {jwt}", "Content-Type": "application/protobuf"}
        preflight = {"Origin": ORIGIN, "Access-Control-Request-Method": "GET", "Access-Control-Request-Headers": "authorization"}
        routes = {
            "/": "GET",
            "/rtc/validate": "GET",
            "/rtc/v1/validate" + join_query(): "GET",
            "/twirp/livekit.RoomService/ListRooms": "POST",
        }
        sockets = {"/rtc?protocol=16": jwt, "/rtc/v1" + join_query(): jwt, "/agent": signed(video={"agent": True})}

        def spellings(path):
            return "/" + path, "//" + path, path.replace("/", "//")

        for route, method in routes.items():
            for path in spellings(route):
                assert (await run.request(method, path, headers)).status == 200, path
                response = await run.request("OPTIONS", path, preflight)
                assert response.ok and response.headers["Access-Control-Allow-Origin"] == ORIGIN, path
        for route, token in sockets.items():
            for path in spellings(route):
                assert await upgrade_status(run, path, token) == 101, path

    play_on(cluster, room, scenario)


def test_health_check_and_validation_accept_any_method(cluster, room):
    async def scenario(run):
        headers = {"Authorization": f"Bearer {run.token('anna')}"}
        for path in "/", "/rtc/validate", "/rtc/v1/validate" + join_query():
            for method in "GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS":
                assert (await run.request(method, path, headers)).status == 200, (method, path)

    play_on(cluster, room, scenario)


@pytest.mark.no_colocation
def test_only_an_esp32_client_gets_the_node_as_its_stun_server(cluster, room):
    async def scenario(run):
        port = cluster.node(1).udp_port
        (server,) = (await device(run, "device")).join.ice_servers
        assert server.urls == [f"stun:127.0.0.1:{port}"]
        assert not (await signal(run, "browser")).join.ice_servers
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
            probe.settimeout(10)
            # A Binding request without attributes (RFC 8489, section 5).
            request = bytes.fromhex("0001 0000 2112a442") + os.urandom(12)
            probe.sendto(request, ("127.0.0.1", port))
            response = await asyncio.to_thread(probe.recv, 1500)
            assert (response[:2].hex(), response[4:20]) == ("0101", request[4:])
            xor_mapped_address = f"0020 0008 0001 {probe.getsockname()[1] ^ 0x2112:04x} {0x7F000001 ^ 0x2112A442:08x}"
            assert bytes.fromhex(xor_mapped_address) in response

    play_on(cluster, room, scenario)


def test_request_that_announces_too_large_a_body_is_refused_before_it_sends_any(cluster, room):
    jwt = signed(sub="anna", video={"roomCreate": True, "roomJoin": True, "room": room})
    for path, kind, status in ("/twirp/livekit.RoomService/CreateRoom", "json", b"400"), ("/whip/v1", "sdp", b"413"):
        for more in ("", "Expect: 100-continue\r\n"):
            headers = f"Host: a\r\nAuthorization: Bearer {jwt}\r\nContent-Type: application/{kind}\r\nContent-Length: {2**30}\r\n{more}"
            # A node waits 10 s for a body.
            with socket.create_connection(("127.0.0.1", cluster.node(1).port), 7) as connection:
                connection.sendall(f"POST {path} HTTP/1.1\r\n{headers}\r\n".encode())
                assert connection.recv(1000).split()[1] == status, (path, more)
