"""Scenarios for joining, resuming and leaving, with their webhooks."""

import asyncio
import base64
import pathlib
import time

import aiohttp
import jwt
from backend import signed
from livekit.protocol import models
from media import SECRET

from ..clients import Signal, device, join_query, peer, signal, upgrade_status
from ..run import OPTIONAL_FEATURES, scenario

DEVICE_OFFER = pathlib.Path(__file__).parents[2] / "cases" / "esp32-offer.sdp"


def has_left(participant):
    return participant.state == models.ParticipantInfo.DISCONNECTED


async def try_join(run, case, token, path="/rtc/v1", query=None):
    """Observes the status of the validation endpoint, and the joined participant or the refusal."""
    query = query or join_query()
    headers = {"Authorization": f"Bearer {token}"} if token else {}
    async with run.http.get(f"{next(run.api_urls)}{path}/validate{query}", headers=headers) as response:
        run.observe(f"validate {case}", response.status)
    try:
        client = await (await Signal(run).open(path + query, token)).joined()
    except aiohttp.WSServerHandshakeError as refusal:
        return run.observe(f"join {case}", refusal.status)
    run.observe(f"join {case}", {"participant": client.join.participant})


@scenario()
async def join(run):
    claims = {"name": "Anna", "metadata": "m", "attributes": {"a": "1"}, "roomConfig": {"maxParticipants": 9, "metadata": "r"}}
    anna = await peer(run, "anna", claims, single=False)
    run.observe("join with two peer connections", anna.join)
    run.observe("refreshed token", jwt.decode(await anna.next("refresh_token"), SECRET, ["HS256"]))
    ben = await peer(run, "ben", {"name": "Ben", "roomConfig": {"maxParticipants": 8, "metadata": "s"}}, single=True)
    run.observe("join with one peer connection", ben.join)
    await anna.event("participant_connected")
    await anna.event("participant_active")
    run.observe("participant_joined", await run.webhook("participant_joined", "anna"))
    await ben.other_events()
    await ben.room.disconnect()
    await anna.event("participant_disconnected")
    run.observe("departure", await anna.sees("ben", has_left))
    run.observe("participant_left", await run.webhook("participant_left", "ben"))
    await anna.other_events()


@scenario()
async def join_tokens(run):
    now = int(time.time())
    for case, (claims, grants) in {
        "no join grant": ({}, {"roomJoin": False}),
        "no room": ({}, {"room": ""}),
        "no identity": ({"sub": ""}, {}),
        "expired": ({"nbf": 1, "exp": 2}, {}),
        "just expired": ({"nbf": 1, "exp": now - 5}, {}),
        "almost valid": ({"nbf": now + 50}, {}),
        "not yet valid": ({"nbf": now + 900}, {}),
        "unknown key": ({"iss": "other"}, {}),
        "absent preset": ({"roomPreset": "absent"}, {"room": "join with an absent preset"}),
        "subscriber": ({}, {"canPublish": False}),
        "data only": ({}, {"canPublish": False, "canSubscribe": False, "canPublishData": True}),
        "sources": ({}, {"canPublishSources": ["camera", "screen_share_audio"]}),
        "all grants": ({}, dict.fromkeys(["hidden", "recorder", "agent", "canSubscribeMetrics", "canManageAgentSession"], True)),
        "empty attribute": ({"attributes": {"a": ""}}, {}),
        "kind details": ({"kindDetails": ["forwarded"]}, {}),
        **{f"kind {kind}": ({"kind": kind}, {}) for kind in ("ingress", "egress", "sip", "agent", "connector", "other")},
    }.items():
        await try_join(run, case, run.token(case, claims, **grants))
    await try_join(run, "no token", "")


@scenario()
async def join_parameters(run):
    own = join_query(metadata="m", participant_attributes={"a": "", "b": "2"})
    await try_join(run, "own metadata", run.token("a", {"attributes": {"a": "1"}}), query=own)
    await try_join(run, "forbidden metadata", run.token("b", canUpdateOwnMetadata=False), query=own)
    await try_join(run, "no request", run.token("c"), query="?protocol=16")
    await try_join(run, "publish only", run.token("d"), "/rtc", "?protocol=16&publish=screen")
    attributes = base64.urlsafe_b64encode(b'{"a":"1"}').decode()
    await try_join(run, "attributes in the query", run.token("e"), "/rtc", f"?protocol=16&attributes={attributes}")
    await try_join(run, "token in the query", "", "/rtc", f"?protocol=9&access_token={run.token('f')}")
    absent = await Signal(run).open("/rtc/v1" + join_query(reconnect=True, participant_sid="PA_absent"), run.token("g"))
    run.observe("resume of an absent participant", {"leave": await absent.next("leave")})


@scenario()
async def request_paths(run):
    """A reverse proxy that replaces a prefix with `/` sends paths with two leading slashes."""
    await try_join(run, "with two slashes", run.token("anna"), "//rtc/v1")
    await try_join(run, "with two slashes and a query", run.token("ben"), "//rtc", "?protocol=16")
    run.observe("worker with two slashes", await upgrade_status(run, "//agent", signed(video={"agent": True})))
    headers = {"Authorization": f"Bearer {run.token('cleo')}", "Origin": "https://app.example"}
    preflight = {"Origin": headers["Origin"], "Access-Control-Request-Method": "GET", "Access-Control-Request-Headers": "authorization"}
    for path in "/", "//", "/rtc/validate", "//rtc/validate", "/rtc/v1/validate", "//rtc/v1/validate":
        for method in "GET", "HEAD", "POST", "PUT", "DELETE", "OPTIONS":
            run.observe(f"{method} {path}", (await run.request(method, path + join_query(), headers)).status)
        response = await run.request("OPTIONS", path, preflight)
        run.observe(f"preflight {path}", [response.ok, response.headers.get("Access-Control-Allow-Origin")])


@scenario()
async def worker_tokens(run):
    for case, grants in {"a room": {"room": run.room}, "a join grant": {"roomJoin": True}, "no room": {}}.items():
        run.observe(case, await upgrade_status(run, "/agent", signed(video={"agent": True, **grants})))


@scenario()
async def esp32_join(run):
    client = await device(run, "device")
    run.observe("join", client.join, without=["state", "server_version"])
    await client.send(add_track={"cid": "a0", "name": "Audio", "source": "MICROPHONE"})
    run.observe("track_published", await client.next("track_published"))
    await client.send(offer={"type": "offer", "sdp": DEVICE_OFFER.read_text().replace("\n", "\r\n")})
    lines = (await client.next("answer")).sdp.splitlines()
    run.observe("accepted sections", [line.split()[0] for line in lines if line.startswith("m=") and line.split()[1] != "0"])
    run.observe("roles", sorted({line for line in lines if line.startswith("a=setup:")}))
    await client.send(ping_req={"timestamp": 7})
    run.observe("pong_resp", await client.next("pong_resp"))
    # The device can answer only one offer, so none may precede its first subscription.
    run.observe("offers", len(client.take_all({"offer"})))


@scenario(short=False, settings=OPTIONAL_FEATURES)
async def admission(run):
    await try_join(run, "absent room", run.token("anna"))
    await try_join(run, "absent room as its creator", run.token("anna", room="created by a join", roomCreate=True))
    await run.api("CreateRoom", name=run.room, max_participants=1)
    await peer(run, "anna")
    await try_join(run, "full room", run.token("ben"))
    await try_join(run, "full room as an agent", run.token("agent", {"kind": "agent"}))
    await try_join(run, "full room with a present identity", run.token("anna"))


@scenario()
async def leave_reasons(run):
    anna = await peer(run, "anna")

    async def leave(reason):
        other = await peer(run, reason, {"name": "n"})
        await anna.sees(reason, lambda one: one.state == one.ACTIVE)
        await other.send(leave={"reason": reason})
        await other.client.close()
        run.observe(f"departure {reason}", await anna.sees(reason, has_left))
        run.observe(f"participant_left {reason}", await run.webhook("participant_left", reason))

    await asyncio.gather(*map(leave, ["USER_REJECTED", "USER_UNAVAILABLE", "AGENT_ERROR", "ROOM_DELETED"]))


@scenario()
async def removal(run):
    anna, ben = await peer(run, "anna"), await peer(run, "ben")
    await ben.publish()
    await anna.event("track_subscribed")
    await ben.stop_requests()
    await run.call("RemoveParticipant", "present", identity="ben")
    run.observe("removed", {"leave": await ben.next("leave")})
    await ben.event("disconnected")
    await anna.event("participant_disconnected")
    for event in "track_unpublished", "participant_left":
        run.observe(event, await run.webhook(event, "ben"))
    await run.call("RemoveParticipant", "again", identity="ben")
    await try_join(run, "after the removal", run.token("ben", {"nbf": 0}))
    await run.poll("ListParticipants", lambda answer: len(answer.participants) == 2)
    await run.call("RemoveParticipant", "with a revocation", identity="ben", revoke_token_ts=int(time.time()))
    run.observe("participant_connection_aborted", await run.webhook("participant_connection_aborted", "ben"))
    await try_join(run, "after the revocation", run.token("ben", {"nbf": 1}))


@scenario(short=False)
async def duplicate_identity(run):
    anna, first = await peer(run, "anna"), await peer(run, "ben", {"name": "first"})
    await anna.event("participant_active")
    await first.stop_requests()
    second = await peer(run, "ben", {"name": "second"})
    run.observe("has a new sid", first.sid != second.sid)
    run.observe("replaced", {"leave": await first.next("leave")})
    await first.event("disconnected")
    run.observe("participant_left", await run.webhook("participant_left", "ben"))
    await anna.sees("ben", lambda one: one.sid == second.sid and one.state == one.ACTIVE)
    await anna.other_events()


@scenario()
async def room_deletion(run):
    anna = await peer(run, "anna")
    await anna.publish()
    await run.webhook("track_published", "anna")
    await anna.stop_requests()
    await run.call("DeleteRoom", "occupied")
    run.observe("deleted", {"leave": await anna.next("leave")})
    await anna.event("disconnected")
    for event, identity in ("track_unpublished", "anna"), ("participant_left", "anna"), ("room_finished", None):
        run.observe(event, await run.webhook(event, identity))
    run.observe("all webhooks", sorted(body["event"] for body in run.webhooks()))


@scenario()
async def room_timeout(run):
    anna = await peer(run, "anna", {"roomConfig": {"departureTimeout": 1}})
    recorder = await peer(run, "recorder", {"kind": "egress"})
    await recorder.stop_requests()
    await anna.room.disconnect()
    run.observe("closed", {"leave": await recorder.next("leave")})
    run.observe("room_finished", await run.webhook("room_finished"), without=["active_recording"])


@scenario(short=False)
async def room_counts(run):
    anna = await peer(run, "anna")
    await peer(run, "agent", {"kind": "agent"})
    hidden = await peer(run, "hidden", hidden=True)
    await hidden.publish()
    ben = await peer(run, "ben")
    track = await ben.local.publish_data_track(name="data")
    await anna.publish()
    room = (await anna.next("room_update", lambda update: update.room.num_publishers >= 2)).room
    run.observe("participants in the update", room.num_participants)
    listed = await run.poll("ListRooms", lambda answer: answer.rooms[0].num_publishers >= 2, names=[run.room])
    run.observe("participants in the API", listed.rooms[0].num_participants)
    run.observe("publishers in the API", listed.rooms[0].num_publishers)
    await track.unpublish()


@scenario()
async def recording(run):
    anna = await peer(run, "anna")
    recorder = await signal(run, "recorder", recorder=True, hidden=True)
    run.observe("started", await anna.next("room_update", lambda update: update.room.active_recording))
    anna.take_all({"room_update"})
    await recorder.send(leave={})
    run.observe("stopped", await anna.next("room_update", lambda update: not update.room.active_recording))
    await anna.other_events()


@scenario(short=False)
async def hidden_participant(run):
    anna, ben = await peer(run, "anna"), await peer(run, "ben", {"name": "Ben"}, hidden=True)
    await run.call("ListParticipants", "with a hidden participant")
    run.observe("participant_joined", await run.webhook("participant_joined", "ben"))
    await ben.local.publish_data("a")
    await anna.event("data_received")
    await anna.other_events("while hidden")
    await run.api("UpdateParticipant", identity="ben", permission={"can_subscribe": True})
    await anna.event("participant_connected")


@scenario()
async def resume(run):
    anna, ben = await peer(run, "anna"), await peer(run, "ben")
    await anna.publish()
    await ben.event("track_subscribed")
    await anna.socket.close()
    run.observe("reconnect", await anna.next("reconnect"))
    await anna.event("reconnected")
    run.observe("keeps its sid", (await anna.info()).sid == anna.sid)
    await anna.local.publish_data("after the resume")
    await ben.event("data_received")
    await ben.other_events()


@scenario(short=False)
async def simulated_faults(run):
    for name in "server_leave", "node_failure", "migration":
        client = await signal(run, name)
        await client.send(simulate={name: True})
        await client.next("closed")
        run.observe(name, client.take_all({"leave"}))
    for name in "disconnect_signal_on_resume", "disconnect_signal_on_resume_no_messages":
        client = await signal(run, name)
        await client.ask(name, simulate={name: True})
    await client.ask("subscriber_bandwidth", simulate={"subscriber_bandwidth": 100_000})
    for name, value in ("leave_request_full_reconnect", True), ("switch_candidate_protocol", "UDP"):
        client = await signal(run, name)
        await client.send(simulate={name: value})
        await client.barrier(may_close=True)
        run.observe(name, client.take_all({"leave", "request_response"}))


@scenario(short=False)
async def simulated_speaker(run):
    anna = await peer(run, "anna")
    await anna.send(simulate={"speaker_update": 1})
    for case in "starts", "stops":
        run.observe(case, await anna.next("speakers_changed"))
