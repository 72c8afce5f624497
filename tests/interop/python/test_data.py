"""Data packets between nodes, with the Python SDK."""

import asyncio
import contextlib
import ctypes
import itertools
import os
import pathlib
import socket
import struct

import pytest
from balancer import Balancer
from media import Client, together, until

pytestmark = pytest.mark.no_colocation

COUNT = 10_000


@pytest.mark.alone("saturates the CPU")
def test_ten_thousand_reliable_messages_arrive_once_and_in_order(cluster, room):
    async def scenario():
        one = Client(cluster.url(1), room, "one")
        two = Client(cluster.url(2), room, "two")
        three = Client(cluster.url(3), room, "three")
        async with together(one, two, three):
            for client in (two, three):
                await until(lambda: "one" in client.room.remote_participants, 5, "one is known")
            await until(lambda: len(one.room.remote_participants) == 2, 5, "both receivers are known")
            for count in range(COUNT):
                payload = struct.pack(">I", count) + b"x" * 60
                await one.room.local_participant.publish_data(payload, reliable=True, topic="count")
            for client in (two, three):
                await until(lambda: len(client.data) >= COUNT, 60, f"{client.identity} has them all")
                got = [struct.unpack(">I", packet.data[:4])[0] for packet in client.data]
                assert got == list(range(COUNT)), "in order, once each"
                assert {packet.participant.identity for packet in client.data} == {"one"}
                assert {packet.topic for packet in client.data} == {"count"}
            assert not one.data, "the sender does not hear itself"

    asyncio.run(scenario())


def test_addressed_data_reaches_only_its_destination(cluster, room):
    async def scenario():
        names = ["one", "two", "three"]
        clients = [Client(cluster.url(n + 1), room, name) for n, name in enumerate(names)]
        one, two, three = clients
        async with together(*clients):
            await until(lambda: len(one.room.remote_participants) == 2, 5, "all are known")
            local = one.room.local_participant
            await local.publish_data(b"secret", destination_identities=["three"])
            await local.publish_data(b"public")
            await until(lambda: len(three.data) == 2, 10, "three got both")
            await until(lambda: len(two.data) == 1, 10, "two got one")
            assert [packet.data for packet in three.data] == [b"secret", b"public"]
            assert [packet.data for packet in two.data] == [b"public"]

    asyncio.run(scenario())


def test_lossy_data_arrives(cluster, room):
    async def scenario():
        one = Client(cluster.url(1), room, "one")
        two = Client(cluster.url(3), room, "two")
        async with together(one, two):
            await until(lambda: "two" in one.room.remote_participants, 5, "two is known")

            async def send():
                for count in range(2000):
                    await one.room.local_participant.publish_data(str(count).encode(), reliable=False)
                    await asyncio.sleep(0.005)

            sending = asyncio.create_task(send())
            await until(lambda: len(two.data) >= 100, 20, "lossy packets arrive")
            sending.cancel()
            got = [int(packet.data) for packet in two.data]
            assert len(got) == len(set(got)), "none twice"

    asyncio.run(scenario())


def test_text_streams_and_rpc_cross_nodes(cluster, room):
    async def scenario():
        one = Client(cluster.url(1), room, "one")
        two = Client(cluster.url(2), room, "two")
        async with together(one, two):
            texts = []

            def handler(reader, identity):
                async def read():
                    texts.append((identity, await reader.read_all()))

                two.tasks.append(asyncio.create_task(read()))

            two.room.register_text_stream_handler("greeting", handler)
            await until(lambda: "two" in one.room.remote_participants, 5, "two is known")
            await until(lambda: "one" in two.room.remote_participants, 5, "one is known")
            await one.room.local_participant.send_text("ahoy " * 10_000, topic="greeting")
            await until(lambda: texts == [("one", "ahoy " * 10_000)], 15, "the text arrives whole")

            @two.room.local_participant.register_rpc_method("double")
            async def double(data):
                return str(int(data.payload) * 2)

            answer = await one.room.local_participant.perform_rpc(
                destination_identity="two", method="double", payload="21"
            )
            assert answer == "42"

    asyncio.run(scenario())


@contextlib.contextmanager
def stalled_sessions(node):
    """Stops only the threads that run a node's sessions. The node keeps its lease, and its media threads run."""
    seize, interrupt, detach, any_thread = 0x4206, 0x4207, 17, 0x40000000
    ptrace = ctypes.CDLL(None).ptrace
    tasks = pathlib.Path(f"/proc/{node.process.pid}/task").iterdir()
    threads = [int(task.name) for task in tasks if (task / "comm").read_text() == "clients\n"]
    assert threads
    try:
        for thread in threads:
            assert ptrace(seize, thread, None, None) == ptrace(interrupt, thread, None, None) == 0
            os.waitpid(thread, any_thread)
        yield
    finally:
        for thread in threads:
            ptrace(detach, thread, None, None)


async def rtp_packets_to_clients(cluster, node):
    """Counts what a node sends in 0.3 s, without RTCP (RFC 5761)."""
    count, relay_ports = 0, {other.udp_port for other in cluster.nodes}
    with socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_UDP) as capture, contextlib.suppress(TimeoutError):
        capture.setblocking(False)
        async with asyncio.timeout(0.3):
            while packet := await asyncio.get_running_loop().sock_recv(capture, 64):
                source, destination = struct.unpack_from(">HH", packet, 20)
                count += source == node.udp_port and destination not in relay_ports and packet[28] >> 6 == 2 and not 192 <= packet[29] < 224
                await asyncio.sleep(0)
    return count


class CuttingBalancer(Balancer):
    async def splice(self, reader, writer):
        self.cut = writer.transport.abort
        await super().splice(reader, writer)


@pytest.mark.long
@pytest.mark.alone("counts packets in 0.3 s")
def test_move_from_a_node_with_stalled_sessions_stops_its_media_and_keeps_messages_in_order(own_cluster, room):
    cluster, former = own_cluster, own_cluster.node(2)

    async def send(client):
        for count in itertools.count():
            await client.room.local_participant.publish_data(str(count), reliable=True)
            await asyncio.sleep(0.05)

    async def scenario():
        balancer = CuttingBalancer([former.port])
        await balancer.start()
        anna, ben = Client(balancer.url, room, "anna"), Client(cluster.url(1), room, "ben")
        async with together(anna, ben), together(Client(cluster.url(2), room, "carl"), auto_subscribe=False) as (carl,):
            await carl.publish_tone(440)
            await until(lambda: anna.hears("carl", 440), 20, "anna hears carl")
            anna.tasks.append(asyncio.create_task(send(anna)))
            await until(lambda: len(ben.data) > 20, 20, "the first messages")
            assert await rtp_packets_to_clients(cluster, former)
            balancer.open[former.port] += 1
            balancer.add(cluster.node(3).port)
            with stalled_sessions(former):
                await asyncio.sleep(1)
                balancer.cut()
                await until(lambda: "first packet after a takeover" in cluster.node(3).log.read_text(), 10, "anna resumes")
                late_packets = await rtp_packets_to_clients(cluster, former)
                await asyncio.sleep(1.5)
            await until(lambda: all(int(one.data[-1].data) > 120 for one in (ben, carl)), 30, "the later messages")
            numbers = [[int(packet.data) for packet in one.data[:100]] for one in (ben, carl)]
            missing = [len(set(range(100)) - set(received)) for received in numbers]
            assert (late_packets, missing) == (0, [0, 0])
            assert numbers == [list(range(100))] * 2

    asyncio.run(scenario())
