"""Scenarios for the server API."""

import asyncio

from backend import signed
from livekit import rtc

from ..clients import peer, signal
from ..protocol import METHODS
from ..run import OPTIONAL_FEATURES, scenario

ALLOWED = {"can_subscribe": True, "can_publish": True, "can_publish_data": True, "can_update_metadata": True}


def methods(*services):
    return [name for name, method in METHODS.items() if method.containing_service.name in services]


@scenario()
async def rooms(run):
    first = await run.call("CreateRoom", "new", name=run.room)
    run.names[first.sid] = "first"
    run.observe("room_started", await run.webhook("room_started"))
    await run.call("CreateRoom", "again", name=run.room)
    await run.call("ListRooms", "by name", names=[run.room, "absent"])
    await run.call("ListRooms", "as JSON", names=[run.room], as_json=True)
    await run.call("ListRooms", "repeated name", names=[run.room, run.room])
    await run.call("ListRooms", "absent", names=["absent"], as_json=True)
    await run.call("ListParticipants", "empty", as_json=True)
    await run.call("SendData", "empty room", data=b"a")
    for case, metadata in ("new", "a"), ("again", "a"), ("empty", ""):
        await run.call("UpdateRoomMetadata", case, metadata=metadata)
    await run.call("DeleteRoom", "present")
    run.observe("room_finished", await run.webhook("room_finished"))
    await run.call("DeleteRoom", "again")
    run.observe("text of the error", run.last_error)


@scenario()
async def room_options(run):
    options = {"empty_timeout": 70, "departure_timeout": 80, "max_participants": 3, "metadata": "a"}
    await run.call("CreateRoom", "with options", name=run.room, tags={"a": "b"}, sync_streams=True, **options)
    await run.call("CreateRoom", "without options", name=run.room)
    await run.call("CreateRoom", "with other options", name=run.room, max_participants=5, metadata="b")
    run.observe("room of a later join", (await signal(run, "anna")).join.room)
    await run.call("CreateRoom", "unusual name", name="a/b c.ü|*")
    await run.call("CreateRoom", "absent preset", name="absent preset", room_preset="absent")
    await run.call("CreateRoom", "JSON variants", as_json=True, name="json", emptyTimeout="9", metadata=None, unknown=1)
    await run.call("CreateRoom", "JSON of a wrong type", as_json=True, name=1)


@scenario(short=False)
async def absent_targets(run):
    await run.api("CreateRoom", name=run.room)
    calls = []
    for name in methods("RoomService"):
        known = METHODS[name].input_type.fields_by_name
        cases = [("absent room", "absent", "anna"), ("no room", "", "anna")] if "room" in known else []
        if "identity" in known or "destination_identity" in known:
            cases += [("absent participant", run.room, "anna"), ("no identity", run.room, "")]
        for case, room, identity in cases:
            fields = {"room": room, "identity": identity, "destination_identity": identity, "destination_room": "other", "muted": True}
            calls.append(run.call(name, case, **{key: value for key, value in fields.items() if key in known}))
    await asyncio.gather(*calls)
    await run.call("CreateRoom", "no name")


@scenario()
async def api_tokens(run):
    for name in methods("RoomService", "AgentDispatchService"):
        await run.call(name, "without a token", jwt="")
        await run.call(name, "with a join token", jwt=run.token("anna"))
        await run.call(name, "as admin of another room", jwt=signed(video={"roomAdmin": True, "room": "other"}))
    await run.call("ListRooms", "with a malformed token", jwt="a.b.c")
    await run.call("ListRooms", "with an expired token", jwt=signed(video={"roomList": True}, nbf=1, exp=2))
    await run.call("ListRooms", "with an unknown key", jwt=signed(video={"roomList": True}, iss="other"))


@scenario(short=False)
async def other_services(run):
    for service in "Egress", "Ingress", "SIP", "Connector":
        names = methods(service)
        run.observe(service, dict(zip(names, await asyncio.gather(*map(run.api, names)))))


@scenario(short=False)
async def update_participant(run):
    anna = await peer(run, "anna", {"name": "Anna", "metadata": "m", "attributes": {"a": "1", "b": "2"}})
    ben = await peer(run, "ben")
    await run.call("GetParticipant", "present", identity="anna")
    await run.call("ListParticipants", "as JSON", as_json=True)
    for case in "new", "again":
        await run.call("UpdateParticipant", case, identity="anna", name="A", metadata="n", attributes={"a": "", "c": "3", "d": ""})
    for one in anna, ben:
        for field in "name", "metadata", "attributes":
            await one.event(f"participant_{field}_changed")
    await run.call("UpdateParticipant", "no fields", identity="anna")
    await ben.other_events()
    for case, permission in {
        "no permissions": {},
        "sources": ALLOWED | {"can_publish_sources": ["CAMERA", "SCREEN_SHARE"]},
        "metrics and agent sessions": ALLOWED | {"can_subscribe_metrics": True, "can_manage_agent_session": True},
    }.items():
        await run.call("UpdateParticipant", case, identity="anna", permission=permission, without=["is_publisher"])
        await anna.event("participant_permissions_changed", case)


@scenario()
async def mute_track(run):
    anna, ben = await peer(run, "anna"), await peer(run, "ben")
    track = await anna.publish()
    await ben.event("track_subscribed")
    await run.call("MutePublishedTrack", "unmute", identity="anna", track_sid=track)
    await run.call("MutePublishedTrack", "present", identity="anna", track_sid=track, muted=True)
    run.observe("request to the publisher", await anna.next("mute"))
    await anna.event("track_muted")
    await ben.event("track_muted")
    await run.call("MutePublishedTrack", "again", identity="anna", track_sid=track, muted=True)
    await run.call("MutePublishedTrack", "absent track", identity="anna", track_sid="TR_absent", muted=True)
    await run.call("MutePublishedTrack", "no track", identity="anna", muted=True, as_json=True)
    await run.call("MutePublishedTrack", "track of another participant", identity="ben", track_sid=track, muted=True)
    await ben.other_events()


@scenario(short=False, settings=OPTIONAL_FEATURES)
async def remote_unmute(run):
    await run.call("CreateRoom", "with a preset", name=run.room, room_preset="small")
    anna, ben = await peer(run, "anna"), await peer(run, "ben")
    track = await anna.publish()
    await ben.event("track_subscribed")
    for event, muted in ("track_muted", True), ("track_unmuted", False):
        await run.call("MutePublishedTrack", event, identity="anna", track_sid=track, muted=muted)
        await anna.event(event)
        await ben.event(event)
        # The SDK echoes the change. This request follows the echo.
        await anna.local.set_name(event)


@scenario(short=False)
async def update_subscriptions(run):
    anna, ben = await peer(run, "anna"), await peer(run, "ben", auto_subscribe=False)
    track = await anna.publish()
    await ben.event("track_published")
    for case in "subscribe", "subscribe again":
        await run.call("UpdateSubscriptions", case, identity="ben", track_sids=[track, track], subscribe=True)
    await ben.event("track_subscribed")
    await anna.event("local_track_subscribed")
    for case in "unsubscribe", "unsubscribe again":
        tracks = [{"participant_sid": anna.sid, "track_sids": [track]}]
        await run.call("UpdateSubscriptions", case, identity="ben", participant_tracks=tracks)
    await run.call("UpdateSubscriptions", "absent track", identity="ben", track_sids=["TR_absent"], subscribe=True)
    await run.call("UpdateSubscriptions", "no track", identity="ben")


@scenario(short=False)
async def send_data(run):
    anna, ben = await peer(run, "anna"), await peer(run, "ben")
    for case, fields in {
        "to all": {"topic": "t"},
        "by identity": {"destination_identities": ["anna", "absent"]},
        "by sid": {"destination_sids": [ben.sid]},
        "by identity and sid": {"destination_identities": ["anna"], "destination_sids": [ben.sid]},
        "repeated identity": {"destination_identities": ["anna", "anna"]},
        "absent identity": {"destination_identities": ["absent"]},
        "absent sid": {"destination_sids": ["PA_absent"]},
        "with a nonce": {"nonce": bytes(range(16))},
        "repeated nonce": {"nonce": bytes(range(16))},
        "short nonce": {"nonce": b"a"},
        "last": {},
    }.items():
        await run.call("SendData", case, data=case.encode(), **fields)
    # Messages keep their order only if they pass through the same node, so each node sends a barrier.
    for _ in range(3):
        await run.api("SendData", data=b"barrier")
    for one in anna, ben:
        run.observe(f"{one.identity} receives", await one.data_until("barrier", count=3))


@scenario()
async def perform_rpc(run):
    anna = await peer(run, "anna")
    is_over = asyncio.Event()

    def fail(call):
        raise rtc.RpcError(int(call.payload), "text", "data")

    async def wait(_):
        await is_over.wait()

    for name, handler in {"echo": lambda call: call.payload, "fail": fail, "wait": wait}.items():
        anna.local.register_rpc_method(name, handler)
    await run.api("SendData", data=b"the channel is open")
    await anna.event("data_received")
    for case, fields in {
        "echo": {"method": "echo", "payload": "a"},
        "empty": {"method": "echo"},
        "absent method": {"method": "absent"},
        "large payload": {"method": "echo", "payload": "a" * 15_361},
        **{f"error {code}": {"method": "fail", "payload": str(code)} for code in (7, *range(1400, 1405), *range(1500, 1506))},
        "timeout": {"method": "wait", "response_timeout_ms": 300},
    }.items():
        # A client on a busy machine can miss LiveKit's fixed deadlines of 2 s and 3 s.
        for _ in range(5):
            answer = await run.api("PerformRpc", destination_identity="anna", **fields)
            if answer not in ("408 canceled: RpcError 1501: Connection timeout", "503 unavailable"):
                break
        run.observe(f"PerformRpc {case}", answer)
    is_over.set()


@scenario(short=False)
async def move_and_forward(run):
    await peer(run, "anna")
    for name in "ForwardParticipant", "MoveParticipant":
        await run.call(name, "to the same room", identity="anna", destination_room=run.room)
        await run.call(name, "to another room", identity="anna", destination_room=name)
