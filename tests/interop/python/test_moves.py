"""Calls continue during a drain, a rolling restart and loss of quorum."""

import asyncio
import time

import pytest
from balancer import Balancer
from cluster import Cluster
from livekit import api
from media import KEY, SECRET, Client, until


class Call:
    """Participants in one room behind a load balancer. The first one publishes a tone."""

    def __init__(self, cluster, room, ports):
        self.cluster, self.room = cluster, room
        self.balancer = Balancer(ports)
        self.participants = []
        self.sids = {}

    async def begin(self, count, url=None):
        """With a `url`, the clients bypass the load balancer."""
        await self.balancer.start()
        self.participants = [Client(url or self.balancer.url, self.room, f"p{number}") for number in range(count)]
        for participant in self.participants:
            await participant.connect()
        self.sids = {participant.identity: participant.room.local_participant.sid for participant in self.participants}
        await self.participants[0].publish_tone(440)
        await self.wait_for_audio("audio flows")

    async def wait_for_audio(self, what):
        for participant in self.participants[1:]:
            participant.pitches.clear()
        for participant in self.participants[1:]:
            await until(lambda participant=participant: participant.hears("p0", 440), 20, f"{what}, at {participant.identity}")

    def homes(self, node=None):
        listed = self.cluster.admin("--consistency", "stale", "participants", self.room, node=node)["participants"]
        return {entry["identity"]: entry["home"] for entry in listed}

    async def wait_for_homes(self, condition, seconds, what):
        """Waits until the participants' homes satisfy `condition`. Polls in a thread to avoid blocking the load
        balancer."""
        deadline = time.monotonic() + seconds
        while not condition(list((await asyncio.to_thread(self.homes)).values())):
            assert time.monotonic() < deadline, f"timed out after {seconds} s: {what}: {self.homes()}"
            await asyncio.sleep(0.1)

    def assert_undisturbed(self):
        for participant in self.participants:
            assert participant.room.local_participant.sid == self.sids[participant.identity]
            for name in ("participant_disconnected", "track_unpublished", "disconnected"):
                assert participant.named(name) == [], (participant.identity, name)

    async def end(self):
        await asyncio.gather(*(participant.close() for participant in self.participants))


@pytest.mark.alone("keeps a core busy")
def test_every_node_can_be_drained_and_restarted(own_cluster, room):
    cluster = own_cluster

    async def scenario():
        call = Call(cluster, room, [node.port for node in cluster.nodes])
        await call.begin(4)
        drained = call.homes()["p0"]
        config = str(cluster.node(drained).config)
        await asyncio.to_thread(cluster.cli, "node", "drain", "--config", config)
        await call.wait_for_homes(lambda homes: drained not in homes, 20, "the drained node is empty")
        await call.wait_for_audio("audio continues after a drain")
        await asyncio.to_thread(cluster.cli, "node", "resume", "--config", config)
        for node in cluster.nodes:
            await asyncio.to_thread(node.stop)
            node.start()
            await asyncio.to_thread(cluster.wait, node.healthy, 20, f"node {node.number} is back")
            await call.wait_for_audio(f"audio continues after node {node.number}")
        assert set(call.homes()) == set(call.sids)
        call.assert_undisturbed()
        await call.end()

    asyncio.run(scenario())


@pytest.mark.no_colocation
def test_audio_keeps_flowing_while_raft_has_no_quorum(own_cluster, room):
    cluster = own_cluster

    async def scenario():
        call = Call(cluster, room, [cluster.node(1).port])
        await call.begin(2)
        for number in (2, 3):
            cluster.node(number).kill()
        async with api.LiveKitAPI(cluster.url(1), KEY, SECRET) as client:

            async def is_refused():
                try:
                    request = api.CreateRoomRequest(name=f"{room}-late")
                    await asyncio.wait_for(client.room.create_room(request), 10)
                except (api.TwirpError, asyncio.TimeoutError) as failure:
                    return failure
                return None

            refusal = await is_refused()
            assert refusal is not None, "a minority cannot change anything"
            assert "unavailable" in str(refusal).lower() or isinstance(refusal, asyncio.TimeoutError), refusal
        await call.wait_for_audio("audio continues without a majority")
        assert set(call.homes(node=1)) == {"p0", "p1"}, "stale reads still succeed"
        for number in (2, 3):
            cluster.node(number).start()
        for number in (2, 3):
            await asyncio.to_thread(cluster.wait, cluster.node(number).healthy, 20, f"node {number} is back")
        async with api.LiveKitAPI(cluster.url(1), KEY, SECRET) as client:
            await client.room.create_room(api.CreateRoomRequest(name=f"{room}-later"))
        await call.wait_for_audio("audio continues with a majority")
        call.assert_undisturbed()
        await call.end()

    asyncio.run(scenario())


def test_followers_stay_ready_during_a_slow_election_and_a_minority_does_not():
    slow = {"election_timeout_min": "1s", "election_timeout_max": "1200ms"}
    with Cluster.running(settings={"cluster": slow}) as cluster:
        leader = cluster.node(cluster.leader())
        followers = [node for node in cluster.nodes if node is not leader]

        def statuses():
            return [asyncio.run(cluster.get(node.number, "/readyz"))[0] for node in followers]

        with leader.frozen():
            end = time.monotonic() + 3.5
            while time.monotonic() < end:
                assert statuses() == [200, 200]
                time.sleep(0.1)
            followers.pop().kill()
            cluster.wait(lambda: statuses() == [503], 20, "a node without a majority is not ready")
