"""Agent jobs with the Python and Node.js frameworks, with killed nodes and workers, and with faulty workers."""

import asyncio
import base64
import contextlib
import json
import logging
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
from cluster import Cluster, binary, free_port
from driver import Agent
from join_latency import SDKS, delayed_link, start_server
from livekit import api
from livekit.protocol import agent
from media import KEY, SECRET, SPEECH_GAP_MAX, Client, speech, speech_gaps, together, token, until

PORT = free_port()
# `livekit-agents` has its own environment, because it needs another version of `livekit`.
PYTHON = pathlib.Path(sys.prefix) / "agents/bin/python"
HERE = pathlib.Path(__file__).parent
FRAMEWORKS = {"python": [PYTHON, HERE / "worker.py"], "node": ["node", HERE.parent / "js/agents/worker.mjs"]}


@pytest.fixture(scope="module")
def cluster():
    webhook = {"urls": [f"http://127.0.0.1:{PORT}"], "agent_job_events": True}
    with Cluster.running(settings={"webhook": webhook}) as cluster:
        yield cluster


class Worker:
    """A worker process of an agent framework, and its job subprocesses."""

    programs = FRAMEWORKS

    def __init__(self, framework, *command, within=()):
        self.command, self.lines = [*within, *self.programs[framework], *(command or ["start"])], []

    @contextlib.asynccontextmanager
    async def running(self, url, name, variables=None):
        """`variables` replaces the API key and its secret in the worker's environment."""
        env = os.environ | {"LIVEKIT_URL": url} | (variables or {"LIVEKIT_API_KEY": KEY, "LIVEKIT_API_SECRET": SECRET})
        env |= {"LIVEKIT_AGENT_NAME": name, "HEALTH_PORT": str(free_port())}
        # Cached bytecode saves most of a Python worker's startup time.
        env.pop("PYTHONDONTWRITEBYTECODE", None)
        self.process = await asyncio.create_subprocess_exec(
            *self.command, env=env, stdout=asyncio.subprocess.PIPE, start_new_session=True
        )
        reading = asyncio.create_task(self.read())
        try:
            await until(lambda: self.events("registered"), 120, "the worker registers")
            yield self
        finally:
            self.kill()
            await asyncio.wait_for(asyncio.gather(reading, self.process.wait()), 30)

    async def read(self):
        async for line in self.process.stdout:
            if line.startswith(b'{"event"'):
                self.lines.append({**json.loads(line), "at": time.monotonic()})
            elif b"registered worker" in line:
                self.lines.append({"event": "registered"})
            elif b"resuming connection failed" in line:
                self.lines.append({"event": "resume failed", "line": line.decode()})
            else:
                logging.warning("worker: %s", line.decode().rstrip())

    def events(self, name, room=None):
        return [line for line in self.lines if (line["event"], line.get("room")) == (name, room)]

    def kill(self):
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)


@contextlib.asynccontextmanager
async def call(url, room, **dispatch):
    """Yields a participant and an API client. The join token requests the agent `dispatch`."""
    jwt = join_token(room, "anna", roomConfig={"agents": [dispatch] if dispatch else []})
    async with together(Client(url, room, "anna", jwt=jwt)) as (anna,), server_api(url) as server:
        yield anna, server
        await server.room.delete_room(api.DeleteRoomRequest(room=room))


async def answered(anna, worker):
    """Waits until the room's only agent answers `anna`'s tone. Returns the `began` event of the agent's job."""
    (job,) = await until(lambda: worker.events("began", anna.room_name), 60, "the job begins")
    if not anna.room.local_participant.track_publications:
        await anna.publish_tone(440)
    anna.pitches.clear()
    await until(lambda: anna.hears(f"agent-{job['job']}", 880), 60, "the agent answers")
    assert list(anna.room.remote_participants) == [f"agent-{job['job']}"]
    return job


async def listed_job(server, room, status):
    """Waits until the room's only job has `status`, and returns the job."""
    async with asyncio.timeout(40):
        while True:
            (dispatch,) = await server.agent_dispatch.list_dispatch(room)
            if [job.state.status for job in dispatch.state.jobs] == [status]:
                return dispatch.state.jobs[0]
            await asyncio.sleep(0.1)


def print_durations(what, seconds):
    print(f"{len(seconds)} {what} after {statistics.median(seconds):.1f} s, at worst {max(seconds):.1f} s")


@pytest.mark.long
@pytest.mark.alone("saturates the CPU")
def test_jobs_that_start_slowly_finish_or_never_connect_run_once_across_a_worker_drain(cluster, room):
    async def drain(framework):
        async with contextlib.AsyncExitStack() as stack:
            enter = stack.enter_async_context

            async def start(kind, suffix=""):
                name = f"{room}-{framework}-{kind}{suffix}"
                return await enter(call(cluster.url(3), name, agentName=framework, metadata=kind))

            async def finish(anna):
                job = await answered(anna, worker)
                await anna.room.local_participant.publish_data(b"finish")
                assert (await listed_job(server, anna.room_name, agent.JS_SUCCESS)).id == job["job"]

            worker = await enter(Worker(framework).running(cluster.url(1), framework))
            slow, server = await start("slow")
            (waiting,) = await until(lambda: worker.events("began", slow.room_name), 60, "the slow job begins")
            quick, _ = await start("quick")
            await finish(quick)
            absent, _ = await start("absent")
            await until(lambda: worker.events("ended", absent.room_name), 60, "the job ends without connecting")
            worker.process.terminate()
            successor = await enter(Worker(framework).running(cluster.url(2), framework))
            later, _ = await start("absent", "-later")
            await until(lambda: successor.events("began", later.room_name), 60, "the next job avoids the drain")
            await asyncio.sleep(waiting["at"] + 62 - time.monotonic())
            os.kill(waiting["pid"], signal.SIGUSR2)
            await finish(slow)
            await until(lambda: worker.process.returncode is not None, 60, "the drained worker exits")
            for anna in (slow, quick, absent):
                await listed_job(server, anna.room_name, agent.JS_SUCCESS)
                assert not successor.events("began", anna.room_name)

    async def scenario():
        async with Receiver().at(PORT), asyncio.TaskGroup() as group:
            for framework in FRAMEWORKS:
                group.create_task(drain(framework))

    asyncio.run(scenario())


def test_connect_command_of_the_node_framework_starts_one_agent(cluster, room):
    async def scenario():
        async with Receiver().at(PORT), call(cluster.url(1), room) as (anna, _):
            async with Worker("node", "connect", "--room", room).running(cluster.url(2), "developer") as worker:
                await answered(anna, worker)

    asyncio.run(scenario())


@pytest.mark.parametrize("framework", ["python", pytest.param("node", marks=pytest.mark.long)])
def test_agent_keeps_its_job_when_its_node_is_killed(cluster, room, framework):
    async def scenario():
        front, pauses = Balancer([cluster.node(1).port]), []
        await front.start()
        async with Receiver().at(PORT) as hooks, Worker(framework).running(front.url, "survivor") as worker:
            for number in range(ROUNDS):
                # The worker and its agent both use the node `holder`, and reconnect to the next node.
                holder, following = number % 3 + 1, (number + 1) % 3 + 1
                name = cluster.room_on(holder, f"{room}-{number}")
                async with call(cluster.url(following), name) as (anna, server):
                    asked = {"metadata": "hello", "attributes": {"tone": "high"}}
                    request = api.CreateAgentDispatchRequest(room=name, agent_name="survivor", **asked)
                    dispatch = await server.agent_dispatch.create_dispatch(request)
                    job = await answered(anna, worker)
                    assert asked.items() <= job.items()
                    former, killed_at = await listed_job(server, name, agent.JS_RUNNING), time.monotonic()
                    front.open |= {node.port: 100 for node in cluster.nodes} | {cluster.node(following).port: 0}
                    cluster.node(holder).kill()
                    await until(lambda: len(worker.events("registered")) > number + 1, 60, "the worker reconnects")
                    pauses.append(time.monotonic() - killed_at)
                    await restart(cluster, holder)
                    assert not worker.events("resume failed")
                    assert await answered(anna, worker) == job and not anna.named("participant_disconnected")
                    listed = await listed_job(server, name, agent.JS_RUNNING)
                    # Both frameworks claim their jobs with `migrate_job`.
                    is_claimed = listed.state.worker_id != former.state.worker_id
                    assert (listed.id, is_claimed) == (job["job"], True)
                    await server.agent_dispatch.delete_dispatch(dispatch.id, name)
                    await until(lambda: worker.events("ended", name), 30, "the job ends with its dispatch")
                    assert not await server.agent_dispatch.list_dispatch(name)
                    assert await server.agent_dispatch.get_dispatch(dispatch.id, name) is None
                await hooks.has("room_finished", name)
                names = [event.event for event in hooks.of(name) if event.job.id == job["job"]]
                assert names == ["agent_job_pending", "agent_job_started", "agent_job_ended"]
        print_durations(f"kills of the {framework} worker's node: the worker is registered again", pauses)

    asyncio.run(scenario())


@pytest.mark.long
@pytest.mark.parametrize("home", [1, 2], ids=["direct", "forwarded"])
@pytest.mark.alone("bounds the time of the agent's answer")
def test_agent_keeps_its_job_when_its_node_is_frozen(own_cluster, room, home):
    cluster, room = own_cluster, own_cluster.room_on(home, room)

    async def scenario():
        front = Balancer([cluster.node(1).port])
        await front.start()
        async with Worker("python").running(front.url, "patient") as worker:
            async with call(cluster.url(3), room, agentName="patient") as (anna, server):
                job = await answered(anna, worker)
                await asyncio.sleep(2)
                front.add(cluster.node(3).port)
                with cluster.node(1).frozen():
                    # The agent does not resume while its old connection is open.
                    for seconds in (5, 45):
                        await asyncio.sleep(seconds)
                        assert await asyncio.wait_for(answered(anna, worker), 4) == job
                    assert (await listed_job(server, room, agent.JS_RUNNING)).id == job["job"]
                await asyncio.sleep(8)
                assert not anna.named("participant_disconnected")
                await anna.room.local_participant.publish_data(b"finish")
                await until(lambda: worker.events("ended", room), 20, "the agent receives data")

    asyncio.run(scenario())


@pytest.mark.parametrize("framework", ["python", pytest.param("node", marks=pytest.mark.long)])
def test_agent_job_restarts_when_its_worker_is_killed(cluster, room, framework):
    async def scenario():
        begun, heard = [], []
        async with contextlib.AsyncExitStack() as stack:
            hooks = await stack.enter_async_context(Receiver().at(PORT))
            worker = await stack.enter_async_context(Worker(framework).running(cluster.url(1), "mortal"))
            for number in range(ROUNDS):
                name = f"{room}-{number}"
                async with call(cluster.url(3), name, agentName="mortal") as (anna, _):
                    await answered(anna, worker)
                    killed_at = time.monotonic()
                    # Even rounds kill the worker and its job process, as a host failure does. Odd rounds kill only
                    # the worker.
                    (worker.process.kill if number % 2 else worker.kill)()
                    successor = Worker(framework)
                    await stack.enter_async_context(successor.running(cluster.url(number % 3 + 1), "mortal"))
                    job = await answered(anna, successor)
                    begun.append(job["at"] - killed_at)
                    heard.append(time.monotonic() - killed_at)
                    worker.kill()
                    worker = successor
                await hooks.has("room_finished", name)
                names = [event.event for event in hooks.of(name) if event.participant.identity != "anna"]
                attempt = "agent_job_pending agent_job_started participant_joined participant_left agent_job_ended"
                assert [event for event in names if event in attempt] == 2 * attempt.split()
        print_durations(f"kills of the {framework} worker: the job runs again", begun)
        print_durations(f"kills of the {framework} worker: the participant hears the agent again", heard)

    asyncio.run(scenario())


@pytest.mark.long
@pytest.mark.parametrize("namespace", ["servers", "clients"], ids=["near agent", "distant agent"])
@pytest.mark.alone("uses a browser")
def test_chromium_and_an_agent_lose_no_speech_at_the_start_of_ten_calls(tmp_path, namespace):
    async def scenario(networks, url):
        anna, lost = Agent("anna", [*networks.within("clients"), *SDKS["chromium"]]), {"agent": [], "caller": []}
        await anna.start()
        async with Worker("python", within=networks.within(namespace)).running(url, "greeter") as worker:
            for room in (f"call-{number}" for number in range(10)):
                jwt = join_token(room, "anna", roomConfig={"agents": [{"agentName": "greeter", "metadata": "greeting"}]})
                asked = await anna.send("talk", url=url, token=jwt, speech=base64.b64encode(speech(6).data).decode())
                lost["agent"].append(speech_gaps(base64.b64decode((await anna.event("heard", asked))["text"]), 2)[0])
                (heard,) = await until(lambda: worker.events("heard", room), 30, "the agent reports")
                lost["caller"].append(heard["gap"])
        await anna.end()
        print(f"lost seconds by speaker: {lost}")
        for gaps in lost.values():
            assert statistics.median(gaps) < SPEECH_GAP_MAX and max(gaps) < 2 * SPEECH_GAP_MAX, lost

    with delayed_link(tmp_path, "servers", 200) as networks:
        asyncio.run(scenario(networks, start_server(networks, "flotilla", binary(), 7880)))


class BareWorker:
    """An agent worker that uses the WebSocket protocol directly."""

    def __init__(self, jwt=None):
        self.jwt = jwt or signed(video={"agent": True})

    async def connect(self, http, url):
        self.line = await http.ws_connect(f"{url}/agent?access_token={self.jwt}")
        return self

    async def register(self, http, url, **request):
        await self.connect(http, url)
        await self.send(register=request)
        await self.expect("register")
        return self

    async def send(self, **message):
        await self.line.send_bytes(agent.WorkerMessage(**message).SerializeToString())

    async def expect(self, kind):
        # Each ping of the server restarts aiohttp's own timeout.
        message = agent.ServerMessage.FromString(await asyncio.wait_for(self.line.receive_bytes(), 30))
        assert message.WhichOneof("message") == kind
        return getattr(message, kind)

    async def keep_alive(self, seconds, reports_load=True):
        """Pings each second, and requires each pong within 2 s, as `livekit-agents` 1.9 does."""
        for second in range(seconds):
            if reports_load:
                await self.send(update_worker={"load": (0.1, 0.5)[second % 2]})
            # The pause lets the server begin to commit the load.
            await asyncio.sleep(0.1)
            await self.send(ping={"timestamp": second})
            async with asyncio.timeout(2):
                assert (await self.expect("pong")).last_timestamp == second
            await asyncio.sleep(0.9)

    async def expect_nothing(self, seconds):
        """Fails if the server sends anything but pongs in this time."""
        await self.keep_alive(seconds, reports_load=False)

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
                    if visit == 0:
                        await worker.answer(available=True)
                    assert (await listed_job(server, room, agent.JS_RUNNING)).metadata == "visit 0"
            await server.room.delete_room(api.DeleteRoomRequest(room=room))

    asyncio.run(scenario())


def test_simulated_job_adds_no_agent_to_a_dispatch_that_waited_for_the_worker(cluster, room):
    async def scenario():
        async with aiohttp.ClientSession() as http, server_api(cluster.url(1)) as server, Receiver().at(PORT):
            await server.room.create_room(api.CreateRoomRequest(name=room, agents=[{"agent_name": "awaited"}]))
            worker = await BareWorker().register(http, cluster.url(2), agent_name="awaited")
            await worker.send(simulate_job={"room": {"name": room}})
            await worker.answer(available=True)
            assert (await worker.expect("assignment")).job.dispatch_id

    asyncio.run(scenario())


def test_agent_dispatch_tolerates_declining_and_faulty_workers(room):
    async def scenario(cluster):
        async with aiohttp.ClientSession() as http, server_api(cluster.url(3)) as server:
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
            second = await healthy.answer(terminate=True)
            assert second.id != first.id
            # A superseded attempt cannot be migrated, and its token is refused on both /rtc and /agent.
            await faulty.send(migrate_job={"job_ids": [first.id]})
            assert (await faulty.expect("termination")).job_id == first.id
            for path in ("rtc", "agent"):
                with pytest.raises(aiohttp.WSServerHandshakeError, match="401"):
                    await http.ws_connect(f"{cluster.url(1)}/{path}?access_token={jwt}")
            await faulty.line.send_str("nonsense")
            assert "could not be decoded" in (await asyncio.wait_for(faulty.line.receive(), 30)).extra
            await healthy.send(ping={"timestamp": 7})
            assert (await healthy.expect("pong")).last_timestamp == 7

    with Cluster.running(settings={"room": {"restart_failed_agent_jobs": True}}) as cluster:
        asyncio.run(scenario(cluster))


async def close_during_a_starting_job(http, server, cluster, room):
    """Closes a worker that has just accepted a job. Returns the assignment and the reconnected worker."""
    worker = await BareWorker().register(http, cluster.url(1), agent_name=room)
    await server.agent_dispatch.create_dispatch(api.CreateAgentDispatchRequest(room=room, agent_name=room))
    await worker.answer(available=True, participant_identity="agent")
    assignment = await worker.expect("assignment")
    # The server commits that it has sent the assignment. No API shows when.
    await worker.expect_nothing(1)
    await worker.line.close()
    return assignment, await BareWorker().register(http, cluster.url(2), agent_name=room)


def test_starting_job_keeps_running_when_its_worker_closes_and_reconnects(cluster, room):
    async def scenario():
        async with aiohttp.ClientSession() as http, Receiver().at(PORT), call(cluster.url(3), room) as (anna, server):
            assignment, worker = await close_during_a_starting_job(http, server, cluster, room)
            await worker.expect_nothing(2)
            assert (await listed_job(server, room, agent.JS_RUNNING)).id == assignment.job.id
            async with together(Client(cluster.url(1), room, "agent", jwt=assignment.token)):
                await until(lambda: "agent" in anna.room.remote_participants, 20, "the agent joins")
                await worker.expect_nothing(1)
                assert (await listed_job(server, room, agent.JS_RUNNING)).id == assignment.job.id

    asyncio.run(scenario())


@pytest.mark.long
def test_job_of_a_closed_worker_succeeds_after_a_minute_if_its_agent_never_joins(cluster, room):
    async def scenario():
        async with aiohttp.ClientSession() as http, Receiver().at(PORT), call(cluster.url(3), room) as (_, server):
            assignment, worker = await close_during_a_starting_job(http, server, cluster, room)
            await worker.expect_nothing(50)
            await listed_job(server, room, agent.JS_RUNNING)
            await worker.expect_nothing(15)
            assert (await listed_job(server, room, agent.JS_SUCCESS)).id == assignment.job.id
            await worker.expect_nothing(3)

    asyncio.run(scenario())


@pytest.mark.parametrize("role", ["follower", pytest.param("leader", marks=pytest.mark.long)])
@pytest.mark.alone("bounds the delay of each pong")
def test_worker_gets_its_pongs_while_raft_cannot_commit(own_cluster, room, role):
    cluster, leader = own_cluster, own_cluster.leader()
    home = leader if role == "leader" else leader % 3 + 1
    others = [node for node in cluster.nodes if node.number != home]

    async def scenario():
        async with aiohttp.ClientSession() as http, server_api(cluster.url(home)) as server:
            worker = await BareWorker().register(http, cluster.url(home), agent_name=room)
            await worker.keep_alive(1)
            if role == "follower":
                with cluster.node(leader).frozen():
                    await worker.keep_alive(4)
                await worker.keep_alive(1)
            late = await BareWorker().connect(http, cluster.url(home))
            with others[0].frozen(), others[1].frozen():
                await late.send(register={"agent_name": "late"})
                await asyncio.gather(worker.keep_alive(10), late.keep_alive(3, reports_load=False))
            await worker.keep_alive(3)
            # The worker must still be registered.
            await server.agent_dispatch.create_dispatch(api.CreateAgentDispatchRequest(room=room, agent_name=room))
            await worker.answer(available=True)
            await worker.expect("assignment")

    asyncio.run(scenario())
