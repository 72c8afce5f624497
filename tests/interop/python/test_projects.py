"""Another project's objects answer as missing ones do, in every method of the server API, admin RPC and client endpoint.

Each table has a row for each name in the server's sources. A row's requests name objects by `$kind`. They are sent with
the other project's objects, with missing ones, and at last with the caller's own, which shows that they are well formed."""

import asyncio
import itertools
import json
import re
import string
import time

import aiohttp
import pytest
from cluster import ROOT, free_port
from differential.clients import Signal, Socket, join_query, peer, signal
from livekit.protocol import agent
from media import until
from projects import DENIED, INVALID, NOT_FOUND, OK, OWN_ADDRESSES, RPCS, UNAUTHENTICATED, UNIMPLEMENTED, Project, play, rpc, running
from test_access import JOIN
from test_crossings_viewers import at
from uploads import RECORDING_ON, RECORDINGS, SIGNALS, Insights, Sample, download
from whip import OPUS, RESTART, create, offer, send

NODES = 3
# Both projects have this room with the participant `anna`. Only its own project has `$room`, and `$guest` in both rooms.
ROOM = "$shared"
ANNA, GUEST, ELSEWHERE = {"room": ROOM, "identity": "anna"}, {"room": ROOM, "identity": "$guest"}, {"room": "$room", "identity": "$guest"}
PEOPLE = GUEST, ELSEWHERE
FILE = {"filepath": "{room_name}-{track_id}"}
STREAM = {"input_type": "WHIP_INPUT", "participant_identity": "other"}
SESSION = "/v0/projects/{project}/sessions/{session}"

# In the order in which the caller's own objects allow them.
API = {
    "ListRooms": [{}, {"names": ["$room"]}],
    "ListParticipants": [{"room": "$room"}, {"room": ROOM}],
    "GetParticipant": PEOPLE,
    "CreateRoom": [{"name": "$room"}],
    "UpdateRoomMetadata": [{"room": "$room", "metadata": "changed"}],
    "UpdateParticipant": [one | {"metadata": "changed"} for one in PEOPLE],
    "MutePublishedTrack": [ANNA | {"track_sid": "$track", "muted": True}, ELSEWHERE | {"track_sid": "$track", "muted": True}],
    "UpdateSubscriptions": [
        ELSEWHERE | {"track_sids": ["$track"]},
        ANNA | {"subscribe": True, "track_sids": ["$track"], "participant_tracks": [{"participant_sid": "$sid", "track_sids": ["$track"]}]},
    ],
    "SendData": [{"room": "$room", "data": "aGk="}, {"room": ROOM, "data": "aGk=", "destination_sids": ["$sid"]}, {"room": ROOM, "data": "aGk="}],
    "PerformRpc": [{"room": room, "destination_identity": "$guest", "method": "greet", "response_timeout_ms": 1} for room in (ROOM, "$room")],
    "ListDispatch": [{"room": ROOM}, {"room": "$room"}, {"room": ROOM, "dispatch_id": "$dispatch"}],
    "CreateDispatch": [{"room": "$room", "agent_name": "absent"}],
    "DeleteDispatch": [{"room": ROOM, "dispatch_id": "$dispatch"}],
    "ListEgress": [{}, {"active": True}, {"room_name": "$room"}, {"egress_id": "$egress"}],
    "StartEgress": [{"room_name": "$room", "template": {"audio_only": True}, "outputs": [{"file": FILE}]}],
    "StartRoomCompositeEgress": [{"room_name": "$room", "audio_only": True, "file_outputs": [FILE]}],
    "StartWebEgress": [{"url": "https://page.test/$room", "file_outputs": [FILE]}],
    "StartParticipantEgress": [{"room_name": "$room", "identity": "$guest", "file_outputs": [FILE]}],
    "StartTrackCompositeEgress": [{"room_name": "$room", "audio_track_id": "$track", "file_outputs": [FILE]}],
    "StartTrackEgress": [{"room_name": room, "track_id": "$track", "file": FILE} for room in ("$room", ROOM)],
    "UpdateLayout": [{"egress_id": "$egress", "layout": "grid"}],
    "UpdateStream": [{"egress_id": "$egress", "add_output_urls": ["rtmp://stream.test/x"]}],
    "StopEgress": [{"egress_id": "$egress"}],
    "ListIngress": [{}, {"room_name": ROOM}, {"ingress_id": "$ingress"}],
    "CreateIngress": [STREAM | {"room_name": "$room"}],
    "UpdateIngress": [{"ingress_id": "$ingress", "name": "changed"}],
    "DeleteIngress": [{"ingress_id": "$ingress"}],
    "ListSIPTrunk": [{}],
    "ListSIPInboundTrunk": [{}, {"trunk_ids": ["$inbound"]}, {"numbers": ["$number"]}],
    "ListSIPOutboundTrunk": [{}, {"trunk_ids": ["$outbound"]}, {"numbers": ["$number"]}],
    "ListSIPDispatchRule": [{}, {"dispatch_rule_ids": ["$rule"]}, {"trunk_ids": ["$inbound"]}],
    "GetSIPInboundTrunk": [{"sip_trunk_id": "$inbound"}],
    "GetSIPOutboundTrunk": [{"sip_trunk_id": "$outbound"}],
    # A called number leads to one project, so `numbers` is the one field that shows another's. It has its own test.
    "CreateSIPInboundTrunk": [{"trunk": {"name": "trunk", "numbers": ["${number}0"], "metadata": "$inbound"}}],
    "CreateSIPOutboundTrunk": [{"trunk": {"name": "trunk", "address": "carrier.test", "numbers": ["$number"]}}],
    "CreateSIPDispatchRule": [{"trunk_ids": ["$inbound"], "rule": {"dispatch_rule_direct": {"room_name": "$room", "pin": "12"}}}],
    "UpdateSIPInboundTrunk": [{"sip_trunk_id": "$inbound", "update": {"name": "changed"}}],
    "UpdateSIPOutboundTrunk": [{"sip_trunk_id": "$outbound", "replace": {"address": "other.test", "numbers": ["1"]}}],
    "UpdateSIPDispatchRule": [{"sip_dispatch_rule_id": "$rule", "update": {"name": "changed"}}],
    "CreateSIPParticipant": [{"sip_trunk_id": "$outbound", "sip_call_to": "+15550199", "room_name": ROOM}],
    "TransferSIPParticipant": [{"room_name": room, "participant_identity": "$guest", "transfer_to": "tel:1"} for room in (ROOM, "$room")],
    "DeleteSIPDispatchRule": [{"sip_dispatch_rule_id": "$rule"}],
    "DeleteSIPTrunk": [{"sip_trunk_id": "$inbound"}, {"sip_trunk_id": "$outbound"}],
    "ForwardParticipant": [ELSEWHERE | {"destination_room": "forwarded"}, GUEST | {"destination_room": "forwarded"}],
    "MoveParticipant": [ELSEWHERE | {"destination_room": "moved"}],
    "RemoveParticipant": [GUEST | {"revoke_token_ts": "$soon"}],
    "DeleteRoom": [{"room": "$room"}],
}
# The caller's own objects get these errors, because the cluster has no workers, the guest no RPC handler and no call, and the egress no stream.
OWN_ERRORS = {"StartWebEgress", "CreateSIPParticipant", "PerformRpc", "TransferSIPParticipant", "UpdateStream"}

VIEWER, MODERATOR, ADMIN, OPERATOR = ROLES = "viewer", "moderator", "admin", "operator"
ROOMS = [{"room": "$room"}, {"room": ROOM}]
SEARCHES = [{}, {"page": {"search": "$room"}}]
# Each RPC's least role, and its requests. An operator is an admin of all projects. Its requests must change nothing.
RPC = {
    "GetAccess": (VIEWER, [{}]),
    "ListProjects": (VIEWER, [{}, {"page": {"search": "$project"}}]),
    "GetProject": (VIEWER, [{}]),
    "ListRooms": (VIEWER, SEARCHES),
    "GetRoom": (VIEWER, ROOMS),
    "ListParticipants": (VIEWER, ROOMS),
    "ListViewers": (VIEWER, ROOMS),
    "GetParticipant": (VIEWER, PEOPLE),
    "GetParticipantStats": (VIEWER, PEOPLE),
    "ListTracks": (VIEWER, ROOMS),
    "ListRoutes": (VIEWER, [*ROOMS, {}]),
    "ListAudience": (VIEWER, [*ROOMS, {}]),
    "ListTakeovers": (VIEWER, SEARCHES),
    "ListRecentTakeovers": (VIEWER, [{}, {"search": "$room"}]),
    "ListAgentWorkers": (VIEWER, [{}]),
    "ListAgentJobs": (VIEWER, SEARCHES),
    "ListIngresses": (VIEWER, [{}, {"page": {"search": "$ingress"}}]),
    "ListEgresses": (VIEWER, [{}, {"page": {"search": "$egress"}}]),
    "ListWebhooks": (VIEWER, [*ROOMS, {}]),
    "Watch": (VIEWER, [*ROOMS, {}]),
    "ListSessions": (VIEWER, [{}, {"identity": "$guest"}, {"room": "$room"}, *({"page": {"search": kind}} for kind in ("$room", "$guest", "$session", "$sid"))]),
    **dict.fromkeys(["GetSession", "ListSessionParticipants", "ListSessionEvents"], (VIEWER, [{"session_id": "$session"}])),
    "GetUsage": (VIEWER, [{"csv": True}]),
    "GetAgentDelays": (VIEWER, [{"since_ms": 1, "until_ms": 2**42} | name for name in ({}, {"agent_name": "$room"})]),
    "GetConversation": (MODERATOR, [{"session_id": "$session"}]),
    "ListAgentRecords": (MODERATOR, [{"session_id": "$session", "signal": signal} for signal in range(3)]),
    "ResendWebhooks": (MODERATOR, [{"numbers": ["$event"]}, {"all": True, "room": "$room"}]),
    "MuteTrack": (MODERATOR, [ANNA | {"track": "$track"}]),
    "RemoveParticipant": (MODERATOR, [*PEOPLE, GUEST | {"revoke_tokens": True}]),
    "CloseRoom": (MODERATOR, [{"room": "$room"}]),
    "Erase": (ADMIN, [{"identity": "$departed"}, {"session_id": "$session"}]),
    "UpdateProject": (ADMIN, [{"remote_unmute": True}]),
    "ListApiKeys": (ADMIN, [{}]),
    # As with numbers, a key leads to one project. Its import has its own test.
    "CreateApiKey": (ADMIN, [{}]),
    "DeleteApiKey": (ADMIN, [{"api_key": "$key"}]),
    "ListProjectWebhooks": (ADMIN, [{}]),
    "AddProjectWebhook": (ADMIN, [{"url": "$url", "signing_key": "$signer"}]),
    "TestProjectWebhook": (ADMIN, [{"id": "$webhook"}]),
    "DeleteProjectWebhook": (ADMIN, [{"id": "$webhook"}]),
    "ListAdminTokens": (ADMIN, [{}]),
    "CreateAdminToken": (ADMIN, [{"name": "second", "role": 1, "project": "$project"}]),
    "DeleteAdminToken": (ADMIN, [{"name": "$token", "project": "$project"}, {"name": "$spare_token"}]),
    **dict.fromkeys(["GetStatus", "ListNodes", "GetNodeReport", "ListRegions", "CheckNodes", "GetStateHash"], (OPERATOR, [{}])),
    **dict.fromkeys(["TriggerSnapshot", "Backup", "AddNode", "SetRegionStatus"], (OPERATOR, [{}])),
    **dict.fromkeys(["TransferLeader", "DrainNode", "ResumeNode", "RemoveNode"], (OPERATOR, [{"node": 99}])),
    **dict.fromkeys(["CreateProject", "SuspendProject", "ResumeProject", "DeleteProject"], (OPERATOR, [{}])),
}
# These fields differ between two equal calls.
VOLATILE = re.compile(r"position|version|room_version|state_bytes|creation_time(_ms)?|\w+_at(_ms)?")
# The fields in which a call that succeeds returns what it has created.
CREATED = {"sid", "id", "room_id", "egress_id", "ingress_id", "stream_key", "sip_trunk_id", "sip_dispatch_rule_id", "api_key", "secret"}

_numbers = itertools.count(15_550_100)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    recording = {"directory": str(tmp_path_factory.mktemp("recordings")), "copy_composites": True}
    settings = {"recording": recording, "webhook": OWN_ADDRESSES, "demo": {"enabled": True}, "token_revocation": {"enabled": True}}
    with running(nodes=NODES, settings=settings | RECORDING_ON) as cluster:
        yield cluster


def api_methods():
    sources = "".join(path.read_text() for path in (ROOT / "src/signal/api").rglob("*.rs"))
    tables = re.findall(r"^    methods: &\[(.*?)\],\n\};", sources, re.MULTILINE | re.DOTALL)
    return {name for table in tables for name in re.findall(r'\(\s*"(\w+)",', table)}


def routes():
    """Returns the paths in the HTTP port's router, and in those that it merges."""

    def body(file, function):
        return re.search(rf"fn {function}(?:<\w+>)?\(.*?^\}}", (ROOT / "src/node" / file).read_text(), re.MULTILINE | re.DOTALL)[0]

    top = body("api.rs", "router")
    bodies = [top, *(body(f"api/{module}.rs", "routes") for module in re.findall(r"(\w+)::routes\(", top))]
    return {path for one in bodies for path in re.findall(r'(?<!permanent\()"((?:/|\{path\}/\{|\{SESSION\}/|\{FILES_PATH\}/)[^"]*)"', one)}


async def register(run, name):
    """Returns an agent worker. Unlike a `BareWorker`, it answers the server's pings while the test does other things."""
    worker = await Socket(run, agent.WorkerMessage, agent.ServerMessage).open("/agent", run.worker_token())
    await worker.send(register={"agent_name": name})
    await worker.next("register")
    return worker


async def accept(worker):
    await worker.send(availability={"job_id": (await worker.next("availability")).job.id, "available": True})
    return await worker.next("assignment")


async def fill(run):
    """Gives a project an object of each kind. `run.own` names them, and `run.missing` has similar names of none."""
    project, tag = run.project, f"{run.project.id}-{next(_numbers)}"
    private, number = f"private-{project.name}", f"+{next(_numbers)}"
    own = {"room": f"room-of-{tag}", "guest": f"guest-of-{tag}", "token": f"token-of-{tag}", "spare_token": f"spare-of-{tag}"}
    own |= {"number": number, "project": project.id, "signer": project.key, "key": project.with_new_key().key}
    # Nothing listens there, so the events stay queued.
    run.url = f"http://127.0.0.1:{(port := free_port())}/"
    own["webhook"] = project.add_webhook(port)
    run.admin_token = project.admin_token(f"admin-of-{tag}", ADMIN)
    for name in own["token"], own["spare_token"]:
        project.admin_token(name, VIEWER)
    for name in run.room, own["room"]:
        await run.must("CreateRoom", name=name, metadata=private)
    # An erasure takes only what has ended.
    own["departed"] = f"departed-of-{tag}"
    own["session"] = (await signal(run, own["departed"], room=f"ended-of-{tag}")).join.room.sid
    await run.must("DeleteRoom", room=f"ended-of-{tag}")
    own |= await run.create_records(number)
    run.anna = await peer(run, "anna", {"metadata": private})
    own |= {"sid": run.anna.sid, "track": await run.anna.publish()}
    # A client without media would time out during the test on a busy machine.
    run.guests = [await peer(run, own["guest"], {"metadata": private}, room=name) for name in (run.room, own["room"])]
    run.worker = await register(run, run.room)
    own["dispatch"] = (await run.must("CreateDispatch", agent_name=run.room, metadata=private)).id
    own["job"] = (await accept(run.worker)).job.id
    # That room has no track, so its recording never changes by itself.
    own["egress"] = (await run.record(f"{tag}.ogg", own["room"])).egress_id
    await run.poll("ListParticipants", lambda listed: len(listed.participants) == 2, room=own["room"])
    await run.poll("ListDispatch", lambda listed: all(job.state.started_at for one in listed.agent_dispatches for job in one.state.jobs))
    _, queued = await rpc(run.cluster, "ListWebhooks", {"room": run.room}, project=project.id)
    await Insights(project).shows(own["session"], lambda shown: shown["session"]["ended_at_ms"] and shown["participants"])
    run.sample = await Insights(project).store(Sample(own["session"], private))
    await Insights(project, 2).has(run.sample)
    run.own = own
    run.missing = {kind: similar(name) for kind, name in own.items()}
    run.missing |= {"number": f"+{next(_numbers)}", "event": "999999999"}
    # This number is too short for the search of other answers.
    run.event = queued["events"][0]["number"]


def similar(name):
    # An egress id ends in its project, which a missing one keeps.
    return re.sub(r".{4}(?=-p_\w+$)|.{4}$", "zzzz", name, count=1)


def filled(request, names, run):
    return json.loads(string.Template(json.dumps(request)).substitute(names, shared=run.room, url=run.url, soon=int(time.time()) + 1))


def comparable(value, names, without=()):
    """Replaces the names that an answer echoes by their kinds, and drops what differs between equal calls."""
    if isinstance(value, dict):
        return {key: comparable(one, names, without) for key, one in value.items() if key not in without and not VOLATILE.fullmatch(key)}
    if isinstance(value, (list, tuple)):
        return [comparable(one, names, without) for one in value]
    # A short name may be a part of a longer one.
    for kind, name in sorted(names.items(), key=lambda item: -len(item[1])) if isinstance(value, str) else ():
        value = value.replace(name, f"${kind}")
    return value


async def assert_as_missing(other, request, ask, creates=False):
    """Calls `ask` with the other project's names and with missing ones. The answers must be equal, and show nothing else of that project."""
    kinds = set(re.findall(r"\$\{?(\w+)", json.dumps(request))) & set(other.missing)
    answers = []
    # A request that names nothing has no missing counterpart.
    for names in [other.own | {"event": other.event}, other.missing][: 2 if kinds else 1]:
        answer = comparable(await ask(names), {kind: names[kind] for kind in kinds})
        secrets = [f"private-{other.project.name}", *(name for name in other.own.values() if name != "default")]
        assert not [name for name in secrets if name in json.dumps(answer)], (request, answer)
        answers.append(comparable(answer, {}, CREATED if creates else ()))
    assert answers[0] == answers[-1], request
    return answers[0]


async def walk_api(run, other):
    for node, (method, requests) in zip(itertools.cycle(range(1, NODES + 1)), API.items()):
        for request in requests:

            async def ask(names, node=node, method=method, request=request):
                answer = await run.twirp(node, method, filled(request, names, run))
                if method in ("CreateRoom", "CreateDispatch"):
                    # The later rows need that name to be missing again.
                    await run.must("DeleteRoom", room=names["room"])
                return answer

            status, _ = await assert_as_missing(other, request, ask, creates=method.startswith(("Create", "Start")))
            assert status in (200, 404) or method in OWN_ERRORS, (method, request, status)


async def walk_rpcs(run, other):
    for node, (method, (role, requests)) in zip(itertools.cycle(range(1, NODES + 1)), RPC.items()):
        for request in requests:

            def ask(names, project=None, node=node, method=method, request=request):
                return rpc(run.cluster, method, filled(request, names, run), run.admin_token, project, node)

            status, _ = await assert_as_missing(other, ["$project", request], lambda names, ask=ask: ask(names, names["project"]))
            assert status == (DENIED if role == OPERATOR else NOT_FOUND), (method, request)
            if role != OPERATOR:
                status, _ = await assert_as_missing(other, request, ask, creates=method == "CreateApiKey")
                assert status not in (INVALID, DENIED, UNIMPLEMENTED, UNAUTHENTICATED), (method, request)


async def first_answer(run, path, jwt):
    """Opens a signal connection. Returns the refusal, or the kind and the text of the first message."""
    try:
        client = await Signal(run).open(path, jwt)
    except aiohttp.WSServerHandshakeError as error:
        return error.status
    kind, message = (await until(lambda: client.received, 30, f"an answer at {path}"))[0]
    return kind, str(message)


async def try_signal(run, other, path):
    is_v1 = path.endswith("v1")
    client = await (await Signal(run).open(path + (join_query() if is_v1 else "?protocol=16"), run.token("late"))).joined()
    assert client.join.room.sid == (await run.rooms())[run.room].sid
    assert not [name for name in other.own.values() if name != "default" and name in str(client.join)]
    await run.must("RemoveParticipant", identity="late")
    # The caller's project has no participant of this name, so a failed resume cannot disturb a session of its own.
    for client, room in zip(other.guests, (ROOM, "$room"), strict=True):
        for node in range(1, NODES + 1):

            def ask(names, client=client, room=room, node=node):
                sid = client.sid if names["sid"] == other.own["sid"] else names["sid"]
                query = join_query(reconnect=True, participant_sid=sid) if is_v1 else f"?protocol=16&reconnect=1&sid={sid}"
                return first_answer(at(run, node), path + query, run.token(names["guest"], room=filled(room, names, run)))

            answer = await assert_as_missing(other, [room, "$guest", "$sid"], ask)
            assert answer == 404 or answer[0] == "leave", answer


async def try_validate(run, other, path):
    async def ask(names):
        query = join_query() if "v1" in path else "?protocol=16"
        return (await run.cluster.get(1, f"{path}{query}&access_token={run.token('anna', room=names['room'])}"))[::2]

    assert (await assert_as_missing(other, "$room", ask))[0] == 200
    if run.project.id != "default":
        run.project.set("--auto-create", "false")
        assert (await assert_as_missing(other, "$room", ask))[0] == 404
        run.project.set("--auto-create", "true")


async def try_publishing(run, other, path):
    is_ingress = path.startswith("/w/") or path == "/w"
    identity, credential = ("obs", run.own["stream_key"]) if is_ingress else ("second-encoder", run.token("second-encoder"))
    response = await create(run.cluster.url(3) + path.format(key=credential), credential, offer(OPUS))
    assert (await run.identities())[identity] in response.headers["Location"]
    assert identity not in await other.identities()


async def try_playing(run, other, path):
    for room, query in ("$room", ""), (ROOM, "?participant=$guest"):

        async def ask(names, room=room, query=query):
            url = run.cluster.url(2) + path + filled(query, names, run)
            response = await send("POST", url, run.token("player", room=filled(room, names, run)), offer(OPUS, direction="recvonly"))
            return response.status, response.text

        assert (await assert_as_missing(other, [room, query], ask))[0] == 404
    response = await create(run.cluster.url(2) + path, run.token("player"), offer(OPUS, direction="recvonly"))
    assert run.own["track"] in response.text and other.own["track"] not in response.text


async def try_resources(run, other, _):
    # These encoders never connect, so they must end before they time out.
    locations = {one: (await create(f"{run.cluster.url(1)}/whip/v1", one.token("encoder"), offer(OPUS))).headers["Location"] for one in (run, other)}
    resource = locations[other].split("/")[-1]
    other.own["resource"], other.missing["resource"] = resource, similar(resource)
    for path, method in itertools.product(["/whip/v1", "/whep/v1", f"/w/{run.own['stream_key']}"], ["PATCH", "DELETE"]):

        async def ask(names, path=path, method=method):
            url = f"{run.cluster.url(3)}{path}/{names['resource']}"
            response = await send(method, url, run.token("encoder"), RESTART if method == "PATCH" else None, If_Match="*")
            return response.status, response.text

        assert (await assert_as_missing(other, "$resource", ask))[0] == 404
    # Only a session that is still there answers 200.
    for one, location in locations.items():
        assert (await send("DELETE", run.cluster.url(3) + location, one.token("encoder"))).status == 200
        await one.poll("ListParticipants", lambda listed: "encoder" not in [each.identity for each in listed.participants], room=one.room)


async def try_agent(run, other, _):
    async def ask(names):
        worker = await register(run, "second")
        await worker.send(update_job={"job_id": names["job"], "status": "JS_FAILED"})
        await worker.send(migrate_job={"job_ids": [names["job"]]})
        await worker.send(create_job_token={"request_id": "1", "job_id": names["job"], "claims": "{}"})
        refusal = await worker.next("create_job_token")
        assert refusal.error and not refusal.token
        # A worker chooses the room of a simulated job, and gets a token for it.
        await worker.send(simulate_job={"room": {"name": run.room, "sid": other.anna.join.room.sid}})
        client = await (await Signal(run).open(JOIN, (await accept(worker)).token)).joined()
        return client.join.room.sid, [kind for kind, _ in worker.received], refusal.error

    assert (await assert_as_missing(other, "$job", ask))[:2] == [run.anna.join.room.sid, []]


async def try_regions(run, other, path):
    async def ask(names):
        jwt = run.token("anna", room=names["room"])
        response = await send("POST" if path.endswith("token") else "GET", run.cluster.url(1) + path, jwt)
        return response.status, response.text.replace(jwt, "")

    assert (await assert_as_missing(other, "$room", ask))[0] == 200


async def try_history(run, other, path):
    path = path.replace("{SESSION}", SESSION)

    async def ask(names, project=run.project.id, query=None):
        url = path.format(project=project, session=names["session"])
        return await Insights(run.project, 2).get(url, filled(query or {}, names, run))

    assert (await ask(run.own))[0] == 200
    assert (await assert_as_missing(other, ["$project", "$session"], lambda names: ask(names, names["project"])))[0] == 404
    if "{session}" in path:
        assert (await assert_as_missing(other, "$session", ask))[0] == 404
    else:
        for query in [{}, {"filter.roomName": "$room"}, {"filter.participantIdentity": "$guest"}][: 3 if path.startswith("/v0") else 1]:
            assert (await assert_as_missing(other, query, lambda names, query=query: ask(names, query=query)))[0] == 200


async def try_uploads(run, other, path):
    async def ask(names):
        insights, sample = Insights(run.project, 3), Sample(names["session"])
        if path == RECORDINGS:
            answer = await insights.send_recording(sample.session, audio=sample.audio)
        else:
            answer = await insights.post(path, dict(sample.batches)[path.split("/")[2]])
        return answer.status, answer.body.decode(errors="replace")

    assert (await ask(run.own))[0] == 200
    assert (await assert_as_missing(other, "$session", ask))[0] == 404


async def try_files(run, other, _):
    """A file's address is sealed, so it cannot be changed into that of another one."""
    url = (await Insights(run.project).recording_url(run.own["session"]))["url"]
    assert (await download(url))[0] == 200 and run.own["session"] not in url

    async def ask(names):
        status, _, body = await download(f"{url.rpartition('/')[0]}/{names['session']}")
        return status, body.decode()

    assert (await assert_as_missing(other, "$session", ask))[0] == 403


async def try_without_a_token(run, other, path):
    """These endpoints know no project. The demo shows the default one to everybody."""

    async def ask(names):
        status, _, text = await run.cluster.get(1, f"{path}?room={names['room']}")
        return json.loads(text)["room"] if path == "/demo/api/cluster" else (status, text)

    if other.project.id != "default":
        await assert_as_missing(other, "$room", ask)


ENDPOINTS = {
    **dict.fromkeys([RECORDINGS, *(f"/observability/{name}/otlp/v0" for name in SIGNALS)], try_uploads),
    **dict.fromkeys(["/rtc", "/rtc/v1"], try_signal),
    **dict.fromkeys(["/rtc/validate", "/rtc/v1/validate"], try_validate),
    **dict.fromkeys(["/whip/v1", "/w", "/w/{key}"], try_publishing),
    "/whep/v1": try_playing,
    "{path}/{{resource}}": try_resources,
    "/agent": try_agent,
    **dict.fromkeys(["/settings/regions", "/regions/nearest", "/regions/token"], try_regions),
    **dict.fromkeys(["/v0/projects/{project}/sessions", SESSION, "{SESSION}/participants", "{SESSION}/events"], try_history),
    **{f"{{SESSION}}/{rest}": try_history for rest in ("transcript", "recording-url", *SIGNALS)},
    "{FILES_PATH}/{{ticket}}": try_files,
    **{f"/api/project/{{project}}/sessions{rest}": try_history for rest in ("", "/", "/{session}")},
    **dict.fromkeys(["/", "/readyz", "/livez", "/demo", "/demo/", "/demo/console", "/demo/assets/{name}"], try_without_a_token),
    **dict.fromkeys(["/demo/api/cluster", "/demo/api/session", "/demo/api/kill"], try_without_a_token),
}


async def everything(run):
    """Returns all that a project can read about itself."""
    reads = [("ListRooms", {}), ("ListEgress", {}), ("ListDispatch", {"room": run.room})]
    reads += [("ListParticipants", {"room": name}) for name in (run.room, run.own["room"])]
    lists = [await run.twirp(1, *read) for read in reads]
    for method in "ListApiKeys", "ListProjectWebhooks", "ListAdminTokens", "ListAgentWorkers", "GetProject":
        lists.append(await rpc(run.cluster, method, token=run.admin_token))
    lists.append(await rpc(run.cluster, "ListSessionEvents", {"session_id": run.own["session"]}, run.admin_token))
    assert {status for status, _ in lists} == {200, OK}
    return comparable(lists, {}), await run.read_records()


async def use_own_api(run):
    for method, requests in API.items():
        answers = [await run.twirp(2, method, filled(request, run.own, run)) for request in requests]
        statuses = {status for status, _ in answers}
        assert 200 in statuses or method in OWN_ERRORS and not statuses & {401, 404}, (method, answers)


async def use_own_rpcs(run):
    for method, (role, requests) in RPC.items():
        # The configuration file has the settings of the default project.
        if role != OPERATOR and (method, run.project.id) != ("UpdateProject", "default"):
            names = run.own | {"event": run.event}
            answers = [await rpc(run.cluster, method, filled(request, names, run), run.admin_token) for request in requests]
            assert answers[0][0] == OK, (method, answers)


@pytest.mark.parametrize(
    ("caller", "owner", "use_own"),
    [
        pytest.param("acme", "beta", use_own_api, id="two_projects"),
        pytest.param("acme", "default", use_own_rpcs, id="into_default"),
        pytest.param("default", "beta", use_own_rpcs, id="from_default", marks=pytest.mark.long),
    ],
)
def test_objects_of_another_project_answer_as_missing_ones_and_stay_unchanged(cluster, caller, owner, use_own):
    assert (set(API), set(RPC), {"/twirp/{*path}", *ENDPOINTS}) == (api_methods(), set(RPCS), routes()), "each method needs a row"
    number = next(_numbers)

    async def scenario(run, other):
        for one in run, other:
            await fill(one)
        before, tokens = await everything(other), [other.token(name) for name in ("anna", other.own["guest"])]

        async with asyncio.TaskGroup() as beside:
            for path, attempt in ENDPOINTS.items():
                if attempt is try_uploads:
                    # A node waits 2 s for a session that it does not know.
                    beside.create_task(attempt(run, other, path))
                else:
                    await attempt(run, other, path)
        # These come last, because they revoke tokens, and store the other's names in the caller's own records.
        await walk_rpcs(run, other)
        await walk_api(run, other)
        await use_own(run)
        await run.must("RemoveParticipant", identity="anna", revoke_token_ts=int(time.time()) + 1)
        await run.must("DeleteRoom")

        assert await everything(other) == before
        await Insights(other.project).has(other.sample)
        for jwt in tokens:
            assert (await other.request("GET", f"/rtc/validate?access_token={jwt}")).status == 200
        await other.must("SendData", data=b"last")
        assert list(await other.anna.data_until("last")) == []
        for client in other.anna, *other.guests:
            await client.barrier()
            assert not client.take_all({"leave", "mute", "room_moved"})
        await other.worker.send(ping={})
        await other.worker.next("pong")
        assert not other.worker.received
        await other.must("DeleteRoom")

    projects = [Project(cluster) if name == "default" else Project.create(cluster, f"{name}-{number}") for name in (caller, owner)]
    play(f"equal-{number}", scenario, *projects)
