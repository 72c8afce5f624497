"""The SDK test of `make test`. It needs only the packages in requirements.txt, and no root."""

import asyncio
import sys
import time

import pytest
from balancer import Balancer
from driver import PYTHON, Agent, assert_undisturbed, wait_for_media


@pytest.mark.alone("keeps a core busy")
def test_call_survives_sigkill_of_one_of_three_nodes(own_cluster, room):
    room = own_cluster.room_on(1, room)

    async def scenario():
        balancer = Balancer([own_cluster.node(1).port])
        await balancer.start()
        anna, ben, carl = participants = [Agent(name, [sys.executable, PYTHON / "agent.py"]) for name in ("anna", "ben", "carl")]
        await asyncio.gather(*(participant.start() for participant in participants))
        joined = await anna.join(balancer.url, room)
        await ben.join(own_cluster.url(2), room)
        await carl.join(own_cluster.url(3), room)
        await wait_for_media(participants, "before the kill")
        assert set(own_cluster.homes(room).values()) == {1}

        for number in (2, 3):
            balancer.add(own_cluster.node(number).port)
        killed_at = time.monotonic() * 1000
        await asyncio.to_thread(own_cluster.node(1).kill)
        assert (await anna.event("reconnected", killed_at))["sid"] == joined["sid"]
        await wait_for_media(participants, "after the kill")
        assert_undisturbed(participants, killed_at)
        await asyncio.gather(*(participant.end() for participant in participants))

    asyncio.run(scenario())
