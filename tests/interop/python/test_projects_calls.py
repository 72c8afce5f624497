"""SDKs, agents, webhook receivers and LiveKit's workers of several projects run side by side, in rooms of one name."""

import asyncio
import contextlib

import pytest
from cluster import free_port
from differential.clients import Signal, signal
from livekit import api
from media import together, until, without_sdk_logs
from projects import OWN_ADDRESSES, TIMEOUT, Project, ProjectReceiver, cli, eventually, play, running
from redis_servers import PASSWORD
from test_access import JOIN
from test_agents import BareWorker, Worker, answered
from test_crossings_viewers import at
from test_go import compile_go
from test_guarantees import Switch
from test_workers import Harness
from test_workers import run as run_scenario

TONES = 440, 880


@pytest.fixture(scope="module")
def cluster():
    settings = {"worker_bus": {"password": PASSWORD}, "ingress": {"rtmp_base_url": "rtmp://ingress.test/x"}}
    with running(settings=settings) as cluster:
        yield cluster


def two_projects(cluster, room, *settings):
    return [Project.create(cluster, f"{name}-{room}", *settings) for name in ("acme", "beta")]


async def start_call(run, hertz, first, then):
    """Anna's URL leads to the node `first`, and for a resume to `then`. Ben hears her on that one."""
    balancer = Switch([run.cluster.node(first).port])
    await balancer.start()
    clients = run.client(balancer.url, "anna"), run.client(run.cluster.url(then), "ben")
    run.anna, run.ben = await run.cleanup.enter_async_context(together(*clients))
    balancer.add(run.cluster.node(then).port)
    run.hertz, run.sids = hertz, {client.identity: client.room.local_participant.sid for client in clients}
    await run.anna.publish_tone(hertz)


async def assert_own_call(run):
    """Waits until Ben hears his own Anna, and checks that the room has only these two."""
    run.ben.pitches.clear()
    await until(lambda: run.ben.hears("anna", run.hertz), TIMEOUT, f"ben of {run.project.name} hears anna")
    assert await run.identities() == run.sids
    assert {name: one.sid for name, one in run.ben.room.remote_participants.items()} == {"anna": run.sids["anna"]}
    assert len(run.ben.room.remote_participants["anna"].track_publications) == 1
    assert not run.ben.named("participant_disconnected")


def test_calls_and_their_webhooks_stay_apart_through_a_takeover(room):
    ports = [free_port() for _ in range(3)]

    async def scenario(*customers):
        default, *callers = customers
        for run, port in zip(customers, ports, strict=True):
            run.receiver = await run.cleanup.enter_async_context(ProjectReceiver(run.project).at(port))
            at(run, 1)
        default.sids = {"anna": (await signal(default, "anna")).sid}
        for run, hertz in zip(callers, TONES, strict=True):
            await start_call(run, hertz, first=3, then=2)
        for run in callers:
            await assert_own_call(run)

        cluster.node(3).kill()

        for run in callers:
            await until(lambda run=run: run.anna.named("reconnected"), 60, "anna resumes")
            await assert_own_call(run)
        for run in customers:
            moved = [] if run is default else [run.sids["anna"]]
            listed = [(await asyncio.to_thread(cli, cluster, "admin", "--project", run.project.name, "takeovers", node=node)) for node in (1, 2)]
            assert sorted({one["sid"] for answer in listed for one in answer["takeovers"]}) == moved
            run.sid = (await run.rooms())[room].sid
        # The last event of each room comes after all that another project could have sent to its receiver.
        for run in customers:
            await run.must("DeleteRoom")
        for run in customers:
            await run.receiver.has("room_finished", room)
        for run in customers:
            events = list(run.receiver.events.values())
            assert not run.receiver.unverified and {event.room.sid for event in events} == {run.sid}
            assert {event.participant.sid for event in events} - {""} <= set(run.sids.values())
        for run in callers:
            assert [run.receiver.names(room).count(name) for name in ("room_started", "participant_joined", "track_published")] == [1, 2, 1]

    webhook = OWN_ADDRESSES | {"urls": [f"http://127.0.0.1:{ports[0]}/"]}
    with running(colocate=False, settings={"webhook": webhook}) as cluster, without_sdk_logs():
        projects = two_projects(cluster, room, "--allow-private-addresses")
        for project, port in zip(projects, ports[1:], strict=True):
            project.add_webhook(port)
        play(room, scenario, Project(cluster), *projects)


@pytest.mark.parametrize("name", ["helper", ""], ids=["named", "unnamed"])
def test_worker_gets_only_the_jobs_of_its_project(cluster, name):
    room = f"agents-{name}"

    async def register(run, node):
        run.worker = await BareWorker(run.worker_token()).register(run.http, cluster.url(node), agent_name=name)

    async def create_room(run):
        run.sid = (await run.must("CreateRoom", name=run.room, agents=[{"agent_name": name}] if name else [])).sid

    async def take_job(run):
        job = await run.worker.answer(available=True)
        assert (job.room.name, job.room.sid) == (run.room, run.sid)
        agent = await (await Signal(run).open(JOIN, (await run.worker.expect("assignment")).token)).joined()
        assert agent.join.room.sid == run.sid

    async def scenario(*customers):
        default, acme, beta = customers
        await register(acme, 1)
        # Acme's idle worker would get these rooms' jobs first.
        for run in default, beta, acme:
            await create_room(run)
        await take_job(acme)
        for run, node in (beta, 2), (default, 3):
            dispatches = (await run.must("ListDispatch")).agent_dispatches
            assert not [job for one in dispatches for job in one.state.jobs if job.state.worker_id]
            await register(run, node)
            if not name:
                # A worker without a name gets the rooms that begin after it.
                await run.must("DeleteRoom")
                await create_room(run)
            await take_job(run)
        for run in customers:
            await run.worker.send(ping={})
            await run.worker.expect("pong")
            await run.worker.line.close()

    play(room, scenario, Project(cluster), *two_projects(cluster, room))


@pytest.mark.long
@pytest.mark.alone("saturates the CPU")
@pytest.mark.parametrize("name", ["helper", ""], ids=["named", "unnamed"])
def test_agents_of_the_framework_answer_only_their_project(cluster, name):
    async def scenario(*customers):
        async with contextlib.AsyncExitStack() as stack:
            for node, run in enumerate(customers, 1):
                environment = ["env", f"LIVEKIT_API_KEY={run.project.key}", f"LIVEKIT_API_SECRET={run.project.secret}"]
                run.worker = await stack.enter_async_context(Worker("python", within=environment).running(cluster.url(node), name))
            for run in customers:
                config = {"agents": [{"agentName": name}] if name else []}
                (run.anna,) = await stack.enter_async_context(together(run.client(cluster.url(3), "anna", roomConfig=config)))
            jobs = [(await answered(run.anna, run.worker))["job"] for run in customers]
            for run, job in zip(customers, jobs, strict=True):
                assert [one["job"] for one in run.worker.events("began", run.room)] == [job]
                assert set(await run.identities()) == {"anna", f"agent-{job}"}

    play(f"framework-{name}", scenario, *two_projects(cluster, f"framework-{name}"))


class ProjectHarness(Harness):
    """The steps of ../go/workers/projects.go. A stand-in's own key leads to the default project, so only a node's token leads to another."""

    def __init__(self, cluster, room):
        super().__init__(cluster, None, f"127.0.0.1:{free_port()}")
        self.room, self.projects, self.numbers = room, [*two_projects(cluster, room), Project(cluster)], ["+15550101", "+15550102", "+15550103"]
        self.egresses, self.streams, self.is_checked = {}, [], False

    def start_jobs(self):
        """Returns the stream key and the phone number of each project."""

        async def scenario(*customers):
            for run, number in zip(customers, self.numbers, strict=True):
                await run.must("CreateRoom", name=self.room)
                trunk = (await run.create_records(number))["outbound"]
                ingress = {"room_name": self.room, "participant_identity": "pulled"}
                jobs = {
                    "StartRoomCompositeEgress": {"room_name": self.room, "file_outputs": [{"filepath": "call.mp4"}]},
                    "CreateIngress": ingress | {"input_type": "URL_INPUT", "url": "https://video.test/a.m3u8"},
                    "CreateSIPParticipant": {"sip_trunk_id": trunk, "sip_call_to": "+15550199", "room_name": self.room, "participant_identity": "callee"},
                }
                if run.project.id != "default":
                    for method, request in jobs.items():
                        assert await run.api(method, **request) == "412 failed_precondition" and "--allow-workers" in run.last_error
                    run.project.set("--allow-workers")
                for method, request in jobs.items():
                    answer = await run.must(method, **request)
                    self.egresses.setdefault(run.project.id, answer)
                pushed = await run.must("CreateIngress", input_type="RTMP_INPUT", **ingress | {"participant_identity": "pushed"})
                self.streams.append({"key": pushed.stream_key, "number": number})

        play(self.room, scenario, *self.projects)
        return self.streams

    def check_rooms(self):
        async def scenario(*customers):
            for run, number in zip(customers, self.numbers, strict=True):
                egress = self.egresses[run.project.id].egress_id
                await run.egress_reaches(egress, api.EGRESS_ACTIVE)

                async def is_complete(run=run, egress=egress):
                    return set(await run.identities()) == {egress, "pulled", "pushed", "callee", "sip_+15550198"}

                await eventually(is_complete, f"all workers are in the room of {run.project.name}")
                assert (await run.must("GetParticipant", identity="sip_+15550198")).attributes["sip.trunkPhoneNumber"] == number
                assert [one.egress_id for one in (await run.must("ListEgress")).items] == [egress]
                assert sorted(one.participant_identity for one in (await run.must("ListIngress")).items) == ["obs", "pulled", "pushed"]
            for run in customers:
                await run.must("StopEgress", egress_id=self.egresses[run.project.id].egress_id)
            for run in customers:
                await run.egress_reaches(self.egresses[run.project.id].egress_id, api.EGRESS_COMPLETE)

        play(self.room, scenario, *self.projects)
        self.is_checked = True


def test_one_pool_of_workers_serves_each_project_in_its_own_room(cluster, tmp_path):
    # Another test file may build and run its copy meanwhile.
    program = compile_go(["build", "-buildvcs=false"], "./workers", "interop-project-workers")
    harness = ProjectHarness(cluster, "workers")

    run_scenario(program, "projects", harness, tmp_path / "trace.txt")

    assert harness.is_checked
