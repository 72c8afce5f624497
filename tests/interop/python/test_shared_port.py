"""All shards of a node share one UDP port."""

import asyncio
import contextlib
import re
from urllib.request import urlopen

from cluster import Cluster
from media import Client, together, until
from recordings import lossy_uplink

# The hash of a room's name puts these on different shards.
ROOMS = ("a", "b")


def count(node, name):
    with urlopen(f"http://127.0.0.1:{node.metrics_port}/metrics", timeout=10) as page:
        return int(re.search(rf"^flotilla_datagrams_{name}_total\S* (\d+)", page.read().decode(), re.MULTILINE)[1])


def test_kernel_steers_the_calls_of_two_shards_before_and_after_a_nat_changes_their_ports():
    async def scenario(node):
        mappings = {}
        async with lossy_uplink(node, 0, (0, 0), mappings) as (url, _), contextlib.AsyncExitStack() as stack:
            calls = [(Client(url, room, "anna"), Client(url, room, "ben")) for room in ROOMS]
            for call in calls:
                await stack.enter_async_context(together(*call))
            for hertz in (440, 880):
                # The next packet of each client comes from a new port, and the old one leads nowhere.
                if hertz == 880:
                    mappings.clear()
                    calls = [call[::-1] for call in calls]
                for speaker, listener in calls:
                    await speaker.publish_tone(hertz)
                    await until(lambda: listener.hears(speaker.identity, hertz), 40, f"{hertz} Hz")  # noqa: B023
                for _ in range(20):
                    received, handed_off = count(node, "received"), count(node, "handed_off")
                    await asyncio.sleep(0.5)
                    if count(node, "handed_off") == handed_off > 0 and count(node, "received") > received + 20:
                        break
                else:
                    raise AssertionError("the shards keep handing datagrams over")

    with Cluster.running(nodes=1, shards=4, metrics=True) as cluster:
        asyncio.run(scenario(cluster.node(1)))
