"""The demo test's Python client. It publishes, and waits for audio and video from each OTHER.

usage: demo_client.py URL ROOM IDENTITY OTHER…
Prints one JSON line, and then stays connected until it is killed.
"""

import asyncio
import json
import sys

from media import Client, until


async def main(url, room, identity, *others):
    me = await Client(url, room, identity).connect()
    await me.publish_tone(523)
    await me.publish_counter()
    loud = {}

    def hears(other):
        loud[other] = loud.get(other, False) or any(pitch > 0 for pitch in me.pitches.get(other, []))
        return loud[other]

    await until(lambda: all(other in me.sizes for other in others), 60, "video from all participants")
    await until(lambda: all(hears(other) for other in others), 60, "audio from all participants")
    print(json.dumps({"sees": sorted(me.sizes), "hears": sorted(o for o in loud if loud[o])}), flush=True)
    await asyncio.Event().wait()


asyncio.run(main(*sys.argv[1:]))
