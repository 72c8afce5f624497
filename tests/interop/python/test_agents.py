"""Agent dispatch when nodes or workers are killed, and when workers misbehave."""

import asyncio
import contextlib
import json
import os
import pathlib
import signal
import statistics
import sys
import time

import aiohttp
import pytest
from backend import ROUNDS, Receiver, join_token, restart, server_api, signed
from balancer import Balancer
from cluster import Cluster, free_port
from livekit import api
from livekit.protocol import agent
from media import Client, together, token, until

PORT = free_port()
# `livekit-agents` has its own environment, because it needs another version of `livekit`.
PYTHON = pathlib.Path(sys.prefix) / "agents/bin/python"


@pytest.fixture(scope="module")
def cluster():
    webhook = {"urls": [f"http://127.0.0.1:{PORT}"], "agent_job_events": True}
    with Cluster.running(settings={"webhook": webhook}) as cluster:
        yield cluster


class Worker:
    """A LiveKit agent worker process (worker.py) and its job subprocesses."""

    @contextlib.asynccontextmanager
    async def running(self, url, name):
        self.lines = []
        program = pathlib.Path(__file__).with_name("worker.py")
        self.process = await asyncio.create_subprocess_exec(
            PYTHON, program, url, name, stdout=asyncio.subprocess.PIPE, start_new_session=True
        )
        reading = asyncio.create_task(self.read())
        try:
            await until(lambda: self.events("registered"), 90, "the worker registers")
            yield self
        finally:
            self.kill()
            await asyncio.gather(reading, self.process.wait())

    async def read(self):
        async for line in self.process.stdout:
            self.lines.append(json.loads(line))

    def events(self, name, room=None):
        return [line for line in self.lines if (line["name"], line.get("room")) == (name, room)]

    def kill(self):
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)


@contextlib.asynccontextmanager
async def call(url, room, **dispatch):
    """Yields a participant that publishes a tone, and an API client. The join token requests the agent `dispatch`."""
    jwt = join_token(room, "anna", roomConfig={"agents": [dispatch] if dispatch else []})
    async with together(Client(url, room, "anna", jwt=jwt)) as (anna,), server_api(url) as server:
        await anna.publish_tone(440)
        yield anna, server
        await server.room.delete_room(api.DeleteRoomRequest(room=room))


async def answered(anna, worker):
    """Waits until `anna` receives new audio from the room's only agent. Returns the `began` event of the agent's
    job."""
    (job,) = await until(lambda: worker.events("began", anna.room_name), 60, "the job begins")
    anna.pitches.clear()
    await until(lambda: anna.hears(f"agent-{job['job']}", 880), 60, "the agent answers")
    assert list(anna.room.remote_participants) == [f"agent-{job['job']}"]
    return job


def print_durations(what, seconds):
    print(f"{len(seconds)} {what} after {statistics.median(seconds):.1f} s, at worst {max(seconds):.1f} s")


def test_agent_keeps_its_job_when_its_node_is_killed(cluster, room):
    async def scenario():
        front, pauses = Balancer([node.port for node in cluster.nodes]), []
        await front.start()
        async with Receiver().at(PORT) as hooks, Worker().running(front.url, "octave") as worker:
            for name in [f"{room}-{number}" for number in range(ROUNDS)]:
                holder = int(worker.events("registered")[-1]["node"][-1])
                async with call(cluster.url(holder % 3 + 1), name) as (anna, server):
                    asked = {"metadata": "hello", "attributes": {"tone": "high"}}
                    request = api.CreateAgentDispatchRequest(room=name, agent_name="octave", **asked)
                    dispatch = await server.agent_dispatch.create_dispatch(request)
                    job = await answered(anna, worker)
                    assert asked.items() <= job.items()

                    async def connection():
                        (listed,) = (await server.agent_dispatch.get_dispatch(dispatch.id, name)).state.jobs
                        assert (listed.id, listed.state.status) == (job["job"], agent.JS_RUNNING)
                        return listed.state.worker_id

                    former, killed_at = await connection(), time.monotonic()
                    cluster.node(holder).kill()
                    async with asyncio.timeout(40):
                        while await connection() == former:
                            await asyncio.sleep(0.05)
                    pauses.append(time.monotonic() - killed_at)
                    await restart(cluster, holder)
                    assert await answered(anna, worker) == job and not anna.named("participant_disconnected")
                    await server.agent_dispatch.delete_dispatch(dispatch.id, name)
                    await until(lambda: worker.events("ended", name), 30, "the job ends with its dispatch")
                    assert not await server.agent_dispatch.list_dispatch(name)
                    assert await server.agent_dispatch.get_dispatch(dispatch.id, name) is None
                await hooks.has("room_finished", name)
                names = [event.event for event in hooks.of(name) if event.job.id == job["job"]]
                assert names == ["agent_job_pending", "agent_job_started", "agent_job_ended"]
        print_durations("kills of the worker's node: the worker has its job again", pauses)

    asyncio.run(scenario())


def test_agent_job_restarts_when_its_worker_is_killed(cluster, room):
    async def scenario():
        begun, heard = [], []
        async with contextlib.AsyncExitStack() as stack:
            hooks = await stack.enter_async_context(Receiver().at(PORT))
            worker = await stack.enter_async_context(Worker().running(cluster.url(1), "mortal"))
            for number in range(ROUNDS):
                name = f"{room}-{number}"
                async with call(cluster.url(3), name, agentName="mortal") as (anna, _):
                    await answered(anna, worker)
                    killed_at = time.monotonic()
                    # Even rounds kill the worker and its job process, as a host failure does. Odd rounds kill only
                    # the worker.
                    (worker.process.kill if number % 2 else worker.kill)()
                    successor = await stack.enter_async_context(Worker().running(cluster.url(number % 3 + 1), "mortal"))
                    job = await answered(anna, successor)
                    begun.append(job["at"] - killed_at)
                    heard.append(time.monotonic() - killed_at)
                    worker.kill()
                    worker = successor
                await hooks.has("room_finished", name)
                names = [event.event for event in hooks.of(name) if event.participant.identity != "anna"]
                attempt = "agent_job_pending agent_job_started participant_joined participant_left agent_job_ended"
                assert [event for event in names if event in attempt] == 2 * attempt.split()
        print_durations("kills of the worker: the job runs again", begun)
        print_durations("kills of the worker: the participant hears the agent again", heard)

    asyncio.run(scenario())


class BareWorker:
    """An agent worker that uses the WebSocket protocol directly."""

    async def register(self, http, url, **request):
        self.line = await http.ws_connect(f"{url}/agent?access_token={signed(video={'agent': True})}")
        await self.send(register=request)
        await self.expect("register")
        return self

    async def send(self, **message):
        await self.line.send_bytes(agent.WorkerMessage(**message).SerializeToString())

    async def expect(self, kind):
        message = agent.ServerMessage.FromString(await self.line.receive_bytes(timeout=30))
        assert message.WhichOneof("message") == kind
        return getattr(message, kind)

    async def answer(self, **answer):
        job = (await self.expect("availability")).job
        await self.send(availability={"job_id": job.id, **answer})
        return job


def test_tokens_that_name_one_agent_with_different_metadata_start_one_job(cluster, room):
    async def scenario():
        async with aiohttp.ClientSession() as http, server_api(cluster.url(1)) as server, Receiver().at(PORT):
            worker = await BareWorker().register(http, cluster.url(1), agent_name="assistant")
            for visit, identity in enumerate(["ann", "bob", "cy", "ann"]):
                config = {"agents": [{"agentName": "assistant", "metadata": f"visit {visit}"}]}
                jwt = join_token(room, identity, roomConfig=config)
                async with together(Client(cluster.url(visit % 3 + 1), room, identity, jwt=jwt)):
                    (dispatch,) = await server.agent_dispatch.list_dispatch(room)
                    assert len(dispatch.state.jobs) == 1
            assert (await worker.expect("availability")).job.metadata == "visit 0"
            await server.room.delete_room(api.DeleteRoomRequest(room=room))

    asyncio.run(scenario())


def test_agent_dispatch_tolerates_declining_and_faulty_workers(cluster, room):
    async def scenario():
        async with aiohttp.ClientSession() as http, server_api(cluster.url(3)) as server, Receiver().at(PORT):
            with pytest.raises(aiohttp.WSServerHandshakeError, match="401"):
                await http.ws_connect(f"{cluster.url(1)}/agent?access_token={token(room, 'anna')}")
            # Dispatch the agent before any agent worker exists. The job must be offered once a worker registers.
            await server.room.create_room(api.CreateRoomRequest(name=room, agents=[{"agent_name": "bare"}]))
            faulty = await BareWorker().register(http, cluster.url(1), agent_name="bare")
            await faulty.send(update_worker={"load": float("nan")})
            healthy = await BareWorker().register(http, cluster.url(2), agent_name="bare")
            first = await faulty.answer(available=False)
            assert (await healthy.answer(available=True)).id == first.id
            jwt = (await healthy.expect("assignment")).token
            await healthy.send(update_job={"job_id": first.id, "status": agent.JS_FAILED})
            await healthy.expect("termination")
            second = await healthy.answer(terminate=True)
            assert (await healthy.expect("termination")).job_id == second.id != first.id
            # A failed job cannot be migrated, and its token is refused on both /rtc and /agent.
            await faulty.send(migrate_job={"job_ids": [first.id]})
            assert (await faulty.expect("termination")).job_id == first.id
            for path in ("rtc", "agent"):
                with pytest.raises(aiohttp.WSServerHandshakeError, match="401"):
                    await http.ws_connect(f"{cluster.url(1)}/{path}?access_token={jwt}")
            await faulty.line.send_str("nonsense")
            assert "protobuf" in (await faulty.line.receive()).extra
            await healthy.send(ping={"timestamp": 7})
            assert (await healthy.expect("pong")).last_timestamp == 7

    asyncio.run(scenario())
