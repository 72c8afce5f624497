"""Scenarios for the worker protocol and `AgentDispatchService`. Each scenario's agent is named after its room."""

import asyncio
import contextlib

import aiohttp
import jwt
from backend import signed
from livekit.protocol import agent
from media import until

from ..clients import Signal, Socket, join_query, peer, signal
from ..run import OPTIONAL_FEATURES, TIMEOUT, scenario

# Seconds in which an unwanted offer or termination would arrive. The protocol has no barrier for them.
QUIET = 1.5


class Worker(Socket):
    async def barrier(self):
        await self.send(ping={"timestamp": 7})
        return await self.next("pong")

    async def answer(self, **answer):
        offer = await self.next("availability")
        await self.send(availability={"job_id": offer.job.id, **answer})
        return offer

    async def accept(self, identity="agent", **answer):
        """Accepts the next offer. Returns the assignment, once the job's dispatch lists it."""
        self.offer = await self.answer(available=True, participant_identity=identity, **answer)
        assignment = await self.next("assignment")
        if (job := assignment.job).dispatch_id:
            await self.run.poll("ListDispatch", lambda listed: job.id in str(listed), room=job.room.name)
        return assignment

    async def other_messages(self, case):
        await asyncio.sleep(QUIET)
        await self.barrier()
        self.run.observe(f"other messages {case}", [kind for kind, _ in self.received])
        self.received.clear()


async def connected(run):
    return await Worker(run, agent.WorkerMessage, agent.ServerMessage).open("/agent", signed(video={"agent": True}))


async def registered(run, **request):
    worker = await connected(run)
    await worker.send(register={"agent_name": run.room} | request)
    worker.registration = await worker.next("register")
    await worker.barrier()
    return worker


async def join(run, assignment):
    return await (await Signal(run).open("/rtc/v1" + join_query(), assignment.token)).joined()


async def dispatch(run, **fields):
    return await run.api("CreateDispatch", agent_name=run.room, **fields)


async def observe_statuses(run, case, dispatch_id):
    (listed,) = (await run.api("ListDispatch", dispatch_id=dispatch_id)).agent_dispatches
    run.observe(f"statuses {case}", [agent.JobStatus.Name(job.state.status) for job in listed.state.jobs])


@scenario()
async def agent_job(run):
    permissions = {"can_publish": True, "can_publish_sources": ["CAMERA"], "can_subscribe_metrics": True}
    worker = await registered(run, deployment="blue", allowed_permissions=permissions)
    run.observe("register", worker.registration)
    created = await dispatch(run, deployment="blue", metadata="m", attributes={"a": "b"}, restart_policy="JRP_NEVER")
    run.observe("CreateDispatch", created)
    assignment = await worker.accept(participant_name="n", participant_metadata="m", participant_attributes={"c": "d"})
    run.observe("availability", worker.offer)
    run.observe("assignment", assignment)
    claims = jwt.decode(assignment.token, options={"verify_signature": False})
    run.observe("token lifetime in minutes", round((claims["exp"] - claims["nbf"]) / 60))
    participant = await join(run, assignment)
    run.observe("agent", participant.join.participant, without=["state", "region"])
    for _ in range(2):
        await worker.send(availability={"job_id": assignment.job.id, "available": True})
        await worker.send(update_job={"job_id": assignment.job.id, "status": "JS_RUNNING"})
        await worker.send(migrate_job={"job_ids": [assignment.job.id]})
    await worker.other_messages("after repeated reports")
    await run.call("ListDispatch", "running", dispatch_id=created.id, without=["room"])
    await run.call("DeleteDispatch", "running", dispatch_id=created.id, without=["room"])
    run.observe("termination", await worker.next("termination"))
    await run.call("ListDispatch", "deleted", dispatch_id=created.id)
    await run.call("DeleteDispatch", "again", dispatch_id=created.id)
    run.observe("reason for the removal", (await participant.next("leave")).reason)


@scenario(short=False)
async def agent_job_endings(run):
    worker = await registered(run)
    await peer(run, "anna")
    for case, answer in {"declined": {}, "terminated": {"terminate": True}}.items():
        created = await dispatch(run)
        offer = await worker.answer(**answer)
        if answer:
            await run.poll("ListDispatch", lambda listed: offer.job.id in str(listed))
        await worker.other_messages(case)
        await observe_statuses(run, case, created.id)
    for case in "JS_SUCCESS", "JS_FAILED", "left", "removed":
        created = await dispatch(run)
        assignment = await worker.accept(case)
        participant = await join(run, assignment)
        if case == "left":
            await participant.send(leave={"reason": "CLIENT_INITIATED"})
            await worker.next("termination")
        elif case == "removed":
            await run.api("RemoveParticipant", identity=case)
            await worker.next("termination")
        else:
            await worker.send(update_job={"job_id": assignment.job.id, "status": case})
        await worker.other_messages(case)
        await observe_statuses(run, f"ended: {case}", created.id)
        run.observe(f"is disconnected {case}", ("closed", True) in participant.received)
        # The Python framework does this after a code reload.
        await join(run, assignment)
        await worker.send(update_job={"job_id": assignment.job.id, "status": "JS_RUNNING"})
    await worker.other_messages("after reloads")
    await dispatch(run)
    await worker.accept("absent")
    await dispatch(run)
    await join(run, present := await worker.accept("present"))
    await run.api("DeleteRoom")
    await worker.next("termination", lambda termination: termination.job_id == present.job.id)
    await worker.other_messages("after the room is deleted")


@scenario(short=False)
async def agent_worker_reconnects(run):
    worker = await registered(run)
    created = await dispatch(run)
    assignment = await worker.accept()
    await worker.other_messages("after the assignment")
    await worker.socket.close()
    worker = await registered(run)
    await worker.other_messages("before the agent joins")
    await observe_statuses(run, "before the agent joins", created.id)
    run.observe("agent", (await join(run, assignment)).identity)


@scenario()
async def agent_worker_messages(run):
    worker = await connected(run)
    run.observe("ping before register", await worker.barrier())
    await worker.send(update_worker={})
    await worker.next("closed")

    worker = await registered(run)
    await worker.send(availability={"job_id": "absent", "available": True})
    await worker.send(migrate_job={"job_ids": ["absent"]})
    for status in agent.JobStatus.keys():
        await worker.send(update_job={"job_id": "absent", "status": status})
    await worker.send(update_worker={"status": "WS_FULL", "load": 0.5, "job_count": 1})
    for case, fields in {"absent room": {}, "again": {}, "participant": {"participant": {"identity": "a"}}}.items():
        await worker.send(simulate_job={"type": "JT_PARTICIPANT", "room": {"name": run.room}, **fields})
        assignment = run.observe(f"simulate_job {case}", await worker.accept())
    await join(run, assignment)
    await worker.send(update_job={"job_id": assignment.job.id, "status": "JS_RUNNING"})
    await worker.send(simulate_job={"room": {"name": run.room}})
    await worker.answer(available=False)
    await worker.other_messages("for absent and simulated jobs")
    await worker.send(create_job_token={"request_id": "1", "job_id": "AJ_absent"})
    await worker.other_messages("for a job token")
    await worker.send(register={"agent_name": run.room})
    with contextlib.suppress(ConnectionError):
        await worker.send(ping={})
    run.observe("second register", (await until(lambda: worker.received, TIMEOUT, "a pong or a close"))[0][0])

    socket = await Socket(run).connect("/agent", f"Bearer {signed(video={'agent': True})}")
    for request in {"register": {"agentName": "json"}}, {"ping": {"timestamp": "7"}}, {"simulate_job": {"room": {"name": "r"}}}:
        await socket.send_json(request)
        run.observe(f"JSON {next(iter(request))}", await socket.receive_json(timeout=TIMEOUT))
    for case, token in {"no token": "", "a join token": run.token("anna")}.items():
        try:
            await Socket(run).open("/agent", token)
        except aiohttp.WSServerHandshakeError as refusal:
            run.observe(f"connect with {case}", refusal.status)


@scenario(short=False)
async def agent_worker_load(run):
    worker = await registered(run)
    for case, status in {"full": {"status": "WS_FULL"}, "loaded": {"status": "WS_AVAILABLE", "load": 1}}.items():
        await worker.send(update_worker=status)
        await worker.other_messages(f"after reporting {case}")
        created = await dispatch(run)
        await worker.other_messages(f"while {case}")
        await observe_statuses(run, case, created.id)
    await worker.send(update_worker={"load": 0.1})
    await worker.other_messages("when available again")


@scenario(short=False)
async def agent_room_settings(run):
    worker = await registered(run)
    for visit, identity in enumerate(["ann", "bob", "cy", "ann"]):
        await signal(run, identity, {"roomConfig": {"agents": [{"agentName": run.room, "metadata": f"visit {visit}"}]}})
    job = (await worker.accept()).job
    run.observe("metadata", job.metadata)
    await worker.send(update_job={"job_id": job.id, "status": "JS_SUCCESS"})
    await worker.other_messages("after four tokens")
    await run.api("CreateRoom", name=run.room, agents=[{"agent_name": run.room}])
    await worker.other_messages("after a repeated CreateRoom")
    await signal(run, "dan", {"roomConfig": {"agents": [{"agentName": run.room}]}})
    await worker.other_messages("after a token for a room without the agent")
    await run.api("CreateRoom", name=f"{run.room}-twice", agents=2 * [{"agent_name": run.room}])
    for identity in "first", "second":
        await worker.accept(identity)


@scenario(short=False)
async def agent_dispatch_targets(run):
    for case in "new room", "again":
        await run.call("CreateDispatch", case, agent_name=run.room, as_json=True)
    run.observe("names", sorted((one.agent_name for one in (await run.api("ListDispatch")).agent_dispatches), reverse=True))
    await run.call("CreateDispatch", "no name")
    for case, deployment in {"underscore": "a_b", "space": "a b", "length": 65 * "a"}.items():
        await run.call("CreateDispatch", f"deployment {case}", agent_name=run.room, deployment=deployment)
    await run.call("DeleteDispatch", "no id")
    for name in "ListDispatch", "DeleteDispatch":
        await run.call(name, "absent dispatch", dispatch_id="absent")
        await run.call(name, "absent room", dispatch_id="absent", room="absent")
    many = [await dispatch(run, metadata=str(number)) for number in range(70)]
    run.observe("errors of 70 dispatches", [one for one in many if isinstance(one, str)])


@scenario(short=False, settings=OPTIONAL_FEATURES)
async def agent_dispatch_without_auto_create(run):
    await run.call("CreateDispatch", "absent room", agent_name=run.room)


# Unnamed workers get jobs in every room. These settings give the scenario its own servers.
@scenario(short=False, settings={"room": {"auto_create": True}})
async def agent_automatic_dispatch(run):
    await run.api("CreateRoom", name=run.room)
    workers = {kind: await registered(run, agent_name="", type=kind) for kind in ("JT_PARTICIPANT", "JT_PUBLISHER")}
    await signal(run, "recorder", {"kind": "egress"})
    # An offer expires after 10 s, so the workers answer while the participant connects.
    accepting = asyncio.gather(*(worker.accept(kind) for kind, worker in workers.items()))
    anna = await peer(run, "anna")
    await anna.publish()
    run.observe("jobs", [[one.job.type, one.job.participant.identity] for one in await accepting])
    await anna.publish("video")
    await anna.client.close()
    for kind, worker in workers.items():
        await worker.other_messages(kind)
    await run.api("DeleteRoom")
    namespaces = [await registered(run, agent_name="", namespace=name) for name in "ab"]
    await run.api("CreateRoom", name="named", agents=[{"agent_name": "other"}])
    await run.api("CreateRoom", name="unnamed")
    assignments = await asyncio.gather(*map(Worker.accept, namespaces, "ab"))
    for name, worker, assignment in zip("ab", namespaces, assignments):
        run.observe(f"namespace {name}", assignment)
        await worker.other_messages(name)
