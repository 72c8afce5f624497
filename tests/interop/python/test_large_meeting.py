"""Real clients in a meeting of a hundred publishers, whose participants spread over nodes and media threads."""

import asyncio
import contextlib
import json
import os
import subprocess

import pytest
from agent import now_ms
from driver import PYTHON, assert_undisturbed, wait_for_media
from launcher import KEY, SECRET
from test_standby import GAP_MS_MAX, call, running

LIGHT_CLIENTS = 100


@contextlib.contextmanager
def light_clients(folder):
    """Gives a function that sends a request to the clients of tests/scale, and returns the response."""
    program = folder / "scale-client"
    subprocess.run(["go", "build", "-buildvcs=false", "-o", program], cwd=PYTHON.parents[1] / "scale" / "client", check=True)
    environment = os.environ | {"LIVEKIT_API_KEY": KEY, "LIVEKIT_API_SECRET": SECRET}
    command = [program, "127.0.0.1", "127.0.0.1"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=environment) as process:

        def request(**fields):
            print(json.dumps(fields), file=process.stdin, flush=True)
            return json.loads(process.stdout.readline())

        yield request


@pytest.mark.long
@pytest.mark.alone("bounds the audio gap")
def test_chromium_and_python_hear_each_other_among_a_hundred_publishers_through_a_kill(room, tmp_path):
    async def scenario(cluster, request):
        urls = [cluster.url(number).replace("http", "ws", 1) for number in (1, 2, 3)]
        options = {"room": room, "publish": True, "quiet": True, "standby": True, "rate": 10, "urls": urls, "resume_urls": urls[1:]}
        joined = request(action="join", group="light", count=LIGHT_CLIENTS, **options)
        assert joined["connected"] == LIGHT_CLIENTS, joined["events"]
        async with call(cluster, room, "python", "chromium") as agents:
            homes = cluster.homes(room)
            assert [homes[agent.identity] for agent in agents] == [1, 1]
            for agent in agents:
                assert len(agent.named("track_subscribed")) == LIGHT_CLIENTS + 2
                agent.longest_gaps.clear()
            killed_at = now_ms()
            cluster.node(1).kill()
            for agent in agents:
                await agent.finish_any_resume(killed_at)
            await wait_for_media(agents, "after the kill")
            assert_undisturbed(agents, killed_at)
            for listener, speaker in (agents, reversed(agents)):
                assert listener.longest_gaps["audio", speaker.identity] < GAP_MS_MAX
            request(action="start_measurement", group="light")
            await asyncio.sleep(3)
            light = request(action="details", group="light")
            assert light["connected"] == LIGHT_CLIENTS, light["events"]
            assert all(one["packets"] > 0 for one in light["details"])

    with running() as cluster, light_clients(tmp_path) as request:
        room = cluster.room_on(1, room)
        asyncio.run(scenario(cluster, request))
