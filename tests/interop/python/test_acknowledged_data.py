"""No acknowledged message is lost when a node fails. `pytest -s` prints how long each byte stream takes."""

import asyncio
import base64
import contextlib
import re
import subprocess
import uuid

import pytest
from agent import now_ms
from backend import signed
from cluster import Cluster
from driver import assert_undisturbed, wait_for_media
from media import Client, together, until
from test_standby import await_standby, call

pytestmark = pytest.mark.alone("needs the failure detection of the default settings")

STREAM_BYTES = 5_000_000


@pytest.fixture
def cluster(colocate):
    with Cluster.running(metrics=True, default_settings=True, colocate=colocate) as started:
        yield started
        for node in started.nodes:
            node.kill()


@contextlib.contextmanager
def dropping(*matches, limit="1h"):
    """Drops the packets on loopback that any of these nft expressions matches.

    The kernel ends that after `limit`, which is more exact than a second run of nft."""
    table = f"table inet flotilla_test_{uuid.uuid4().hex}"
    links = f"set links {{ type iface_index; flags timeout; elements = {{ lo timeout {limit} }}; }}"
    rules = "".join(f"iif @links {match} drop; " for match in matches)
    subprocess.run(["nft", f"{table} {{ {links}; chain entering {{ type filter hook input priority 0; {rules}}}; }}"], check=True)
    try:
        yield
    finally:
        subprocess.run(["nft", f"delete {table}"], check=True)


def port_set(ports):
    return "{ " + ", ".join(map(str, ports)) + " }"


@pytest.mark.long
@pytest.mark.parametrize("names", [("python", "chromium"), ("chromium", "python")], ids="-to-".join)
@pytest.mark.parametrize(("fault", "loss_percent"), [("none", 0), ("none", 5), ("kill", 5), ("freeze", 5), ("drain", 5)])
def test_byte_stream_arrives_whole(cluster, room, names, fault, loss_percent):
    room = cluster.room_on(1, room)
    home = cluster.node(1)
    ports = port_set(node.udp_port for node in cluster.nodes)

    async def scenario(stack):
        async with call(cluster, room, *names) as (sender, receiver):
            await await_standby(cluster, 2)
            stack.enter_context(dropping(*(f"udp {end} {ports} numgen random mod 100 < {loss_percent}" for end in ("sport", "dport"))))
            if fault == "drain":
                # The node moves its clients after `drain.notice`.
                home.process.terminate()
                await asyncio.sleep(1.5)
            since = await sender.send("stream", bytes=STREAM_BYTES)
            await receiver.event("stream_began", since)
            await asyncio.sleep(0.3)
            if fault == "kill":
                home.kill()
            elif fault == "freeze":
                stack.enter_context(home.frozen())
            elif fault == "drain":
                await until(lambda: home.log.read_text().count("proxying a session's paths") == 2, 30, "both clients move")
            fault_at = now_ms()
            (ended,) = await until(lambda: receiver.named("stream_ended"), 150, "the stream ends")
            print(f"{(ended['at'] - since) / 1000:.2f} s")
            assert ended["whole"], ended
            assert fault == "none" or ended["at"] > fault_at, "the fault came too late"
            await wait_for_media([sender, receiver], "after the stream", ["data"])
            assert_undisturbed([sender, receiver], since)

    with contextlib.ExitStack() as stack:
        asyncio.run(scenario(stack))


@pytest.mark.no_colocation
def test_kill_after_a_stall_of_one_link_loses_no_message(cluster, room):
    async def scenario():
        async with call(cluster, room, "python") as (sender,):
            # The link to the sender's standby keeps working, so its SACKs continue.
            other = cluster.node(5 - (await await_standby(cluster, 1)).number)
            async with together(Client(cluster.url(other.number), room, "reader")) as (reader,):
                await until(lambda: reader.data, 20, "messages arrive")
                sockets = subprocess.check_output(["ss", "-Htnp", f"dport = {other.cluster_port}"], text=True)
                ports = re.findall(rf"127.0.0.1:(\d+) +127.*pid={cluster.node(1).process.pid},", sockets)
                with dropping(f"tcp sport {port_set(ports)} tcp dport {other.cluster_port}"):
                    await asyncio.sleep(0.4)
                    cluster.node(1).kill()
                    count = len(reader.data)
                    await until(lambda: len(reader.data) > count + 30, 20, "messages continue")
                numbers = [int(packet.data) for packet in reader.data]
                assert numbers == list(range(numbers[0], numbers[-1] + 1))
                assert_undisturbed([sender], 0)

    asyncio.run(scenario())


@pytest.mark.long
@pytest.mark.no_colocation
@pytest.mark.parametrize("name", ["chromium", "firefox", "node"])
def test_kill_before_a_retransmission_to_the_recipient_loses_no_message(cluster, room, name):
    home = cluster.node(1)

    async def scenario():
        async with call(cluster, room, name) as (recipient,), call(cluster, room, "python", through=2) as (sender,):
            await wait_for_media([sender, recipient], "at first")
            await await_standby(cluster, 2)
            # Without a SACK, the home repairs nothing. So the recipient has messages behind a gap when it dies.
            with dropping(f"udp dport {home.udp_port}"), dropping(f"udp sport {home.udp_port}", limit="110ms"):
                await asyncio.sleep(0.23)
                home.kill()
            await wait_for_media([sender, recipient], "after the kill", ["data"])
            assert_undisturbed([sender, recipient], 0)

    asyncio.run(scenario())


@pytest.mark.no_colocation
@pytest.mark.parametrize(("fault", "name"), [("freeze", "python"), pytest.param("kill", "chromium", marks=pytest.mark.long)])
def test_messages_of_the_api_and_of_a_hidden_sender_arrive_once_through_a_takeover(cluster, room, fault, name):
    jwt = signed(video={"roomAdmin": True, "room": room})

    async def scenario(stack):
        hidden = Client(cluster.url(2), room, "hidden", hidden=True)
        async with call(cluster, room, name) as (reader,), together(hidden):
            await await_standby(cluster, 1)
            for number in range(150):
                if number == 50:
                    cluster.node(1).kill() if fault == "kill" else stack.enter_context(cluster.node(1).frozen())
                await hidden.room.local_participant.publish_data(str(number), topic="count:hidden")
                body = {"room": room, "data": base64.b64encode(b"%d" % number).decode(), "topic": "count:api"}
                assert (await cluster.post(2 + number % 2, "/twirp/livekit.RoomService/SendData", body, jwt))[0] == 200
                await asyncio.sleep(0.01)
            for sender in ("hidden", "api"):
                await until(lambda sender=sender: 149 in reader.numbers.get(sender, []), 30, f"the last message of {sender}")
                assert reader.numbers[sender] == list(range(150))

    with contextlib.ExitStack() as stack:
        asyncio.run(scenario(stack))


@pytest.mark.parametrize("fault", ["kill", pytest.param("freeze", marks=pytest.mark.long)])
def test_call_without_a_quorum_keeps_its_data(cluster, room, fault):
    room = cluster.room_on(1, room)

    async def scenario(stack):
        async with together(*(Client(cluster.url(1), room, name) for name in ("anna", "ben"))) as (anna, ben):
            await anna.room.local_participant.publish_data(b"first")
            await until(lambda: ben.data, 20, "the first message arrives")
            for node in cluster.nodes[1:]:
                node.kill() if fault == "kill" else stack.enter_context(node.frozen())
            # These exceed both a congestion window and the receive log.
            sent = [bytes([number]) * 15_000 for number in range(250)]
            for count, message in enumerate(sent, 1):
                await anna.room.local_participant.publish_data(message)
                # The SDK blocks once it has buffered 2 MB, and the node may ask it to resume meanwhile.
                if count % 50 == 0:
                    await until(lambda count=count: len(ben.data) > count, 30, f"{count} messages arrive")
            assert [packet.data for packet in ben.data[1:]] == sent

    with contextlib.ExitStack() as stack:
        asyncio.run(scenario(stack))
