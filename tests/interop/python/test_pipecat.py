"""A real Pipecat bot and its caller through a kill. `tests/setup.sh long` installs Pipecat."""

import asyncio
import contextlib
import subprocess

import pytest
from balancer import Balancer
from driver import DISTURBANCES, PYTHON
from media import Client, together, token, until

pytestmark = [pytest.mark.long, pytest.mark.alone("keeps a core busy")]

HERTZ = 440
# `Client` measures one pitch in this time.
PITCH_SECONDS = 0.2


@contextlib.contextmanager
def running_bot(url, room):
    command = [PYTHON.parent / ".venv/pipecat/bin/python", PYTHON / "pipecat_bot.py", url, token(room, "bot"), room]
    with subprocess.Popen(command) as bot:
        try:
            yield bot
        finally:
            bot.kill()


def test_pipecat_bot_survives_a_kill_of_its_node(own_cluster, room):
    room = own_cluster.room_on(1, room)

    def sids():
        return {one["identity"]: one["sid"] for one in own_cluster.admin("participants", room)["participants"]}

    async def scenario():
        # With only node 1 in the balancer, the kill ends the bot's WebSocket as well as its media.
        balancer = Balancer([own_cluster.node(1).port])
        await balancer.start()
        async with together(Client(own_cluster.url(2), room, "caller")) as (caller,):
            await caller.publish_tone(HERTZ)
            with running_bot(balancer.url, room) as bot:

                def echoes():
                    assert bot.poll() is None, "the bot has ended"
                    return caller.hears("bot", HERTZ)

                await until(echoes, 90, "the echo before the kill")
                # The clients need a moment to check their path to the standby.
                await asyncio.sleep(3)
                assert own_cluster.homes(room) == {"caller": 1, "bot": 1}
                before = sids()

                for number in (2, 3):
                    balancer.add(own_cluster.node(number).port)
                caller.pitches.clear()
                await asyncio.to_thread(own_cluster.node(1).kill)
                # Media continues before the resume ends, so a failed resume shows only later.
                await asyncio.sleep(20)
                print(f"the echo was silent for {caller.pitches['bot'].count(0) * PITCH_SECONDS:.1f} s, in steps of {PITCH_SECONDS} s")
                caller.pitches.clear()
                await until(echoes, 10, "the echo after the kill")
                assert sids() == before
                assert not DISTURBANCES & {name for name, _ in caller.events}

                # This proves that the bot has signalling again, and that a departure does end it.
                await caller.close()
                assert await asyncio.to_thread(bot.wait, 30) == 0

    asyncio.run(scenario())
