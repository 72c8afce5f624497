"""After an API key is removed, nothing that it signed admits a client, and its running sessions continue."""

import asyncio
import hashlib
import hmac
import os
import re
import socket
import struct

import aiohttp
import jwt
import pytest
from backend import server_api, signed
from balancer import Balancer
from cluster import LOAD_TOLERANT, RELOADED, Cluster
from differential.clients import Signal, resume, signal, upgrade_status
from differential.run import play_at, play_on
from livekit import api, rtc
from livekit.protocol import agent
from media import KEY, SECRET, Client, together, until
from test_access import JOIN
from test_agents import BareWorker, listed_job
from test_audience import await_count, logged
from test_crossings_viewers import OPTIONS, at
from test_single_node import start  # noqa: F401
from whip import offer, send

LEAKED, LEAKED_SECRET = "leaked", "the secret of the key that is removed"
# These claims make `signed` use that key.
WITH_LEAKED = {"iss": LEAKED, "secret": LEAKED_SECRET}
REMAINING = {KEY: SECRET}
BOTH = REMAINING | {LEAKED: LEAKED_SECRET}
SETTINGS = {"keys": BOTH, "turn": {"enabled": True, "allow_restricted_peer_cidrs": ["127.0.0.0/8"]}}
ALLOCATE, REFRESH = 3, 4


@pytest.fixture(scope="module")
def module_cluster():
    with Cluster.running(settings=SETTINGS) as running:
        yield running


@pytest.fixture
def cluster(module_cluster):
    set_keys(module_cluster, BOTH)
    return module_cluster


def set_keys(cluster, keys):
    for node in cluster.nodes:
        node.reload_keys(keys)


async def join(run, identity, **grants):
    """Joins with the key that is removed later. `tokens` has the original token and the refreshed one."""
    original = run.token(identity, WITH_LEAKED, roomAdmin=True, **grants)
    client = await (await Signal(run).open(JOIN, original)).joined()
    client.tokens = [original, await client.next("refresh_token")]
    return client


async def assert_admits_nothing(run, token):
    for node, url in enumerate(run.server.urls, 1):
        at(run, node)
        statuses = {path: await upgrade_status(run, path, token) for path in (JOIN, "/rtc?protocol=16")}
        statuses["validate"] = (await run.request("GET", f"/rtc/validate?access_token={token}")).status
        statuses["API"] = str(await run.api("ListParticipants", jwt=token))[:3]
        for kind, direction in ("whip", "sendonly"), ("whep", "recvonly"):
            statuses[kind] = (await send("POST", f"{url}/{kind}/v1", token, offer(direction=direction))).status
        assert set(map(str, statuses.values())) == {"401"}, (node, statuses)


async def assert_only_resumes(run, client):
    """Resumes on each node in turn, with the token from the previous one. No token may admit anything else."""
    for token in client.tokens:
        await assert_admits_nothing(run, token)
    token = client.tokens[-1]
    for node in range(1, len(run.server.urls) + 1):
        resumed = await resume(at(run, node), client.sid, token)
        assert resumed, f"node {node} refuses the resume"
        token = await resumed.next("refresh_token")
        await assert_admits_nothing(run, token)
    return token


@pytest.mark.parametrize("keys", [REMAINING, REMAINING | {LEAKED: LEAKED_SECRET[::-1]}], ids=["removed", "new_secret"])
def test_tokens_of_a_removed_key_only_resume_their_own_session(cluster, room, keys):
    async def scenario(run):
        # Node 2 forwards its session to the room's node.
        anna, ben = await join(at(run, 1), "anna"), await join(at(run, 2), "ben")
        assert cluster.homes(run.room) == {"anna": 1, "ben": 1}

        set_keys(cluster, keys)

        await run.api("UpdateParticipant", identity="ben", metadata="causes a refresh")
        ben.tokens.append(await ben.next("refresh_token"))
        for client, other in (anna, ben), (ben, anna):
            assert not await resume(run, other.sid, client.tokens[-1])
            await other.barrier()
        await assert_only_resumes(run, ben)
        token = await assert_only_resumes(run, anna)
        await run.api("RemoveParticipant", identity="anna")
        successor = await signal(run, "anna")
        assert successor.sid != anna.sid
        for sid in anna.sid, successor.sid:
            assert not await resume(run, sid, token)
        await successor.barrier()

    play_on(cluster, cluster.room_on(1, room), scenario)


def test_key_that_leaves_the_key_file_of_a_single_node_only_resumes_its_sessions(start, room):  # noqa: F811
    file = start.folder / "keys"
    file.write_text(f"{KEY}: {SECRET}\n{LEAKED}: {LEAKED_SECRET}\n")
    server = start(key_file=str(file), limit=LOAD_TOLERANT["limit"]).wait_for()

    async def scenario(run):
        anna = await join(run, "anna")
        file.write_text(f"{KEY}: {SECRET}\n")
        await asyncio.to_thread(server.wait_for, RELOADED)
        await assert_only_resumes(run, anna)

    play_at([server.url], room, scenario)


class TurnClient:
    """A UDP client of the TURN server in `ice_servers` (RFC 8656)."""

    def __init__(self, run, ice_servers):
        (self.login,) = (server for server in ice_servers if server.username)
        self.socket = run.cleanup.enter_context(socket.socket(socket.AF_INET, socket.SOCK_DGRAM))
        self.socket.settimeout(10)
        self.socket.connect(("127.0.0.1", int(re.search(r":(\d+)\?", self.login.urls[0])[1])))

    def exchange(self, method, attributes, key=None):
        """Returns whether the request succeeds, and the response's attributes."""
        body = b"".join(struct.pack("!HH", kind, len(value)) + value + bytes(-len(value) % 4) for kind, value in attributes.items())
        message = struct.pack("!HHI", method, len(body) + (24 if key else 0), 0x2112A442) + os.urandom(12) + body
        self.socket.send(message + (struct.pack("!HH", 8, 20) + hmac.digest(key, message, "sha1") if key else b""))
        response, found, offset = self.socket.recv(1500), {}, 20
        while offset < len(response):
            kind, size = struct.unpack_from("!HH", response, offset)
            found[kind] = response[offset + 4 : offset + 4 + size]
            offset += 4 + size + -size % 4
        return struct.unpack_from("!H", response)[0] == 0x100 | method, found

    def may(self, method):
        username, realm, nonce, requested_transport = 0x06, 0x14, 0x15, 0x19
        attributes = {requested_transport: bytes([17, 0, 0, 0])} if method == ALLOCATE else {}
        _, challenge = self.exchange(method, attributes)
        attributes |= {username: self.login.username.encode(), realm: challenge[realm], nonce: challenge[nonce]}
        key = hashlib.md5(b":".join([attributes[username], challenge[realm], self.login.credential.encode()])).digest()
        return self.exchange(method, attributes, key)[0]


def test_refreshed_token_and_turn_login_depend_only_on_the_key_of_the_join(cluster, room):
    async def scenario(run):
        anna = await join(run, "anna")
        assert jwt.decode(anna.tokens[-1], LEAKED_SECRET, ["HS256"])["iss"] == LEAKED

        set_keys(cluster, {LEAKED: LEAKED_SECRET})

        assert TurnClient(run, anna.join.ice_servers).may(ALLOCATE)
        assert await upgrade_status(run, JOIN, anna.tokens[-1]) == 101

    play_on(cluster, room, scenario)


def test_turn_login_of_a_removed_key_allocates_nothing_but_its_session_keeps_turn(cluster, room):
    async def scenario(run):
        anna = await join(run, "anna")
        allocated = TurnClient(run, anna.join.ice_servers)
        assert allocated.may(ALLOCATE)

        set_keys(cluster, REMAINING)

        assert not TurnClient(run, anna.join.ice_servers).may(ALLOCATE)
        assert allocated.may(REFRESH)
        resumed = await resume(run, anna.sid, anna.tokens[-1])
        assert TurnClient(run, (await resumed.next("reconnect")).ice_servers).may(ALLOCATE)

    play_on(cluster, room, scenario)


def test_worker_of_a_removed_key_keeps_its_job_and_gets_no_new_one(cluster, room):
    async def scenario():
        async with aiohttp.ClientSession() as http, server_api(cluster.url(1)) as server:

            def dispatch(name):
                return server.agent_dispatch.create_dispatch(api.CreateAgentDispatchRequest(room=name, agent_name=room))

            worker = await BareWorker(signed(video={"agent": True}, **WITH_LEAKED)).register(http, cluster.url(2), agent_name=room)
            await dispatch(room)
            job = await worker.answer(available=True)
            await worker.expect("assignment")

            set_keys(cluster, REMAINING)

            await dispatch(f"second-{room}")
            await worker.expect_nothing(2)
            other = await BareWorker().register(http, cluster.url(3), agent_name=room)
            assert (await other.answer(available=True)).room.name == f"second-{room}"
            assert (await listed_job(server, room, agent.JS_RUNNING)).id == job.id
            await worker.send(update_job={"job_id": job.id, "status": agent.JS_SUCCESS})
            await listed_job(server, room, agent.JS_SUCCESS)

    asyncio.run(scenario())


def test_status_says_while_nodes_have_different_api_keys(cluster):
    def warnings():
        outputs = (cluster.cli("cluster", "status", "--config", str(node.config), check=False).stdout for node in cluster.nodes)
        return {"different API keys" in output for output in outputs}

    for keys in REMAINING, REMAINING | {LEAKED: LEAKED_SECRET[::-1]}:
        cluster.wait(lambda: warnings() == {False}, 20, "the nodes agree")
        cluster.node(3).reload_keys(keys)
        cluster.wait(lambda: warnings() == {True}, 20, "each node reports the difference")
        assert cluster.status()["health"] == "healthy"
        set_keys(cluster, keys)


@pytest.mark.parametrize("path", ["direct", pytest.param("turn", marks=pytest.mark.long)])
def test_call_of_a_removed_key_survives_the_loss_of_its_node(room, path):
    policy = rtc.IceTransportType.TRANSPORT_RELAY if path == "turn" else rtc.IceTransportType.TRANSPORT_ALL

    async def scenario(run):
        balancer = Balancer([cluster.node(3).port])
        await balancer.start()
        anna = Client(balancer.url, room, "anna", jwt=run.token("anna", WITH_LEAKED))
        tokens = []
        anna.room.on("token_refreshed", lambda: tokens.append(anna.room._token))
        async with together(anna, rtc_config=rtc.RtcConfiguration(ice_transport_type=policy)), together(Client(cluster.url(1), room, "ben")) as (ben,):
            await anna.publish_tone(440)
            await until(lambda: ben.hears("anna", 440), 30, "ben hears anna")
            sid = anna.room.local_participant.sid

            await asyncio.to_thread(set_keys, cluster, REMAINING)
            tokens.clear()
            balancer.add(cluster.node(2).port)
            cluster.node(3).kill()

            await until(lambda: anna.named("reconnected") and tokens, 60, "anna resumes, and gets a token")
            ben.pitches.clear()
            await until(lambda: ben.hears("anna", 440), 30, "ben hears anna again")
            assert ben.room.remote_participants["anna"].sid == sid and not ben.named("participant_disconnected")
            await assert_admits_nothing(run, tokens[-1])

    with Cluster.running(colocate=False, settings=SETTINGS) as cluster:
        play_at([cluster.url(1), cluster.url(2)], room, scenario)


@pytest.mark.parametrize("regions", [["fra", "fra"], pytest.param(["fra", "nyc"], marks=pytest.mark.long)], ids=["one_region", "two_regions"])
def test_viewer_of_a_removed_key_only_resumes(room, regions):
    async def scenario(run):
        host = await join(at(run, 1), "host")
        await at(run, 2).poll("ListParticipants", lambda listed: listed.participants)
        anna = await join(run, "anna", canPublish=False)
        await await_count(cluster, room, 2)
        assert await logged(cluster, room) == {"host"}

        set_keys(cluster, REMAINING)

        for client in anna, host:
            await assert_only_resumes(run, client)

    with Cluster.running(regions=regions, **OPTIONS | {"settings": OPTIONS["settings"] | {"keys": BOTH}}) as cluster:
        play_on(cluster, room, scenario)
