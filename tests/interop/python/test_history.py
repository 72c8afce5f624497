"""One call of two SDK clients on two nodes, as the commands, LiveKit Cloud's routes and SQL show it afterwards."""

import asyncio
import csv
import math
import types

import pytest
from history import (
    ENGINES,
    ON_DEFAULTS,
    Caller,
    History,
    assert_bytes,
    assert_times,
    create_database,
    day_of,
    events_of,
    files_with,
    hang_up,
    ms_of,
    now_ms,
    postgres,  # noqa: F401
    storing,
    talk,
    totals,
)
from livekit import rtc
from projects import Project, play

pytestmark = ON_DEFAULTS

ROOM, TAGS, PRIVATE = "standup", {"team": "sales"}, "private-text"
STAY = ["participant_joined", "participant_active", "track_published", "track_muted", "participant_left"]


@pytest.fixture(scope="module", params=ENGINES)
def call(request):
    """An ended call, in which anna has also sent data. `running` is its output of `history show` while it ran."""
    call = types.SimpleNamespace()

    async def scenario(run):
        call.history, call.began_ms = History(run.project), now_ms()
        call.sid = (await run.must("CreateRoom", name=ROOM, metadata=PRIVATE, tags=TAGS)).sid
        claims = {"name": "Anna Åberg", "metadata": PRIVATE, "attributes": {"note": PRIVATE}}
        call.callers = anna, _ = [await Caller.join(run, 1, "anna", claims), await Caller.join(run, 2, "ben")]
        await talk(*call.callers)
        await anna.send_data(40)
        await anna.room.local_participant.publish_data(PRIVATE)
        # A hop's first sample takes five seconds.
        await asyncio.sleep(5)
        call.running = await call.history.cli("show", call.sid)
        await hang_up(run, *call.callers)
        call.ended_ms = now_ms()
        call.shown = await call.history.ended(call.sid, call.callers)
        call.session, call.stays = call.shown["session"], call.shown["participants"]

    with storing(create_database(request), colocate=False) as cluster:
        play(ROOM, scenario, Project.create(cluster, "acme"))
        yield call


def read(call, path, query=()):
    return asyncio.run(call.history.read(path, query))


def test_running_call_has_no_end(call):
    session = call.running["session"]
    assert (session["ended_at_ms"], session["participants"], session["active_participants"]) == (None, 2, 2)
    assert 0 < session["connection_seconds"] <= call.session["connection_seconds"]
    assert [(one["left_at_ms"], one["reason"]) for one in call.running["participants"]] == [(None, None)] * 2


def test_session_has_its_room_times_and_totals(call):
    expected = {"id": call.sid, "room": ROOM, "participants": 2, "active_participants": 0, "tags": TAGS, "regions": ["local"]}
    assert {name: call.session[name] for name in expected} == expected
    assert call.began_ms <= call.session["started_at_ms"] <= call.stays[0]["joined_at_ms"]
    assert max(one["left_at_ms"] for one in call.stays) == call.session["last_active_ms"] <= call.session["ended_at_ms"] <= call.ended_ms
    assert (call.shown["gaps"], call.shown["unlisted_viewers"]) == ([], 0)
    assert call.shown["diagnosis"].startswith("good"), call.shown["diagnosis"]


def test_participants_have_their_clients_times_and_bytes(call):
    common = {"kind": "standard", "reason": "client_initiated", "region": "local", "path": "udp", "sdk": "python", "sdk_version": rtc.__version__}
    for stay, name in zip(call.stays, ("Anna Åberg", ""), strict=True):
        assert {key: stay[key] for key in (*common, "name", "gaps")} == common | {"name": name, "gaps": []}
        assert stay["os"] and stay["diagnosis"].startswith("good"), stay
    assert_times(call.shown, call.callers)
    assert_bytes(call.shown, call.callers)


def test_events_tell_the_call_in_order(call):
    events = call.shown["events"]
    assert (events[0]["type"], events[-1]["type"], events_of(call.shown, "")) == ("room_created", "room_ended", ["room_created", "room_ended"])
    assert [one["at_ms"] for one in events] == sorted(one["at_ms"] for one in events)
    for stay in call.stays:
        # The SDK may unpublish its track before it leaves, and publish it before the join's last commit.
        own = [one for one in events if one["participant_sid"] == stay["sid"] and one["type"] != "track_unpublished"]
        assert sorted(one["type"] for one in own) == sorted(STAY) and {one["identity"] for one in own} == {stay["identity"]}
        assert [(one["type"], one["at_ms"]) for one in (own[0], own[-1])] == [(STAY[0], stay["joined_at_ms"]), (STAY[-1], stay["left_at_ms"])]


def test_each_participant_has_its_three_hops(call):
    for stay, home, other in zip(call.stays, (1, 2), (2, 1), strict=True):
        hops = {(hop["kind"], hop["from_node"], hop["to_node"]): hop for hop in stay["hops"]}
        assert hops.keys() == {("uplink", None, home), ("relay", other, home), ("downlink", home, None)} and len(stay["hops"]) == 3
        for hop in hops.values():
            # A relay has only the samples that its node has finished before the departure.
            assert hop["history"] and hop["total"]["packets"] > (0 if hop["kind"] == "relay" else 200) and not hop["total"]["loss_percent"], hop
        assert 10_000 < hops["uplink", None, home]["total"]["bitrate_bps"] < 200_000


def test_each_node_finds_the_call_and_shows_the_same(call):
    async def scenario():
        for node in 1, 2, 3:
            history = call.history.at(node)
            assert await history.cli("show", call.sid) == call.shown
            assert await history.cli("sessions", "--identity", "ben") == {"sessions": [call.session], "next_page_token": "", "gaps": []}

    asyncio.run(scenario())


def test_commands_print_text(call):
    listed, shown, usage = (asyncio.run(call.history.text(*words)) for words in (["sessions"], ["show", call.sid], ["usage"]))
    assert [line for line in listed.splitlines() if call.sid in line and ROOM in line], listed
    assert not [text for text in (ROOM, "anna", "ben", "good") if text not in shown], shown
    assert day_of(call.session["started_at_ms"]) in usage, usage


def test_usage_is_that_of_the_call_also_as_csv(call):
    usage = asyncio.run(call.history.has_usage(call.session))
    first, last = day_of(call.began_ms), day_of(call.ended_ms)
    assert {day["day"] for day in usage["days"]} <= {first, last} and usage["gaps"] == []
    expected = [["project", "day", "kind", "connection_seconds", "bytes_in", "bytes_out", "sessions"]]
    for day in usage["days"]:
        (kind,) = day["kinds"]
        assert kind == {"kind": "standard"} | totals(day)
        figures = [str(figure) for figure in totals(day).values()]
        expected += [["acme", day["day"], "all", *figures, str(day["sessions"])], ["acme", day["day"], "standard", *figures, "0"]]
    assert list(csv.reader(asyncio.run(call.history.text("usage", "--from", first, "--to", last, "--csv")).splitlines())) == expected
    earlier = asyncio.run(call.history.cli("usage", "--from", day_of(call.began_ms - 10 * 86_400_000), "--to", day_of(call.began_ms - 86_400_000)))
    assert (earlier["days"], earlier["sessions"], earlier["connection_seconds"]) == ([], 0, 0)


def test_cloud_api_has_the_session_and_its_detail(call):
    (item,) = read(call, call.history.sessions_path)["items"]
    body = read(call, f"{call.history.sessions_path}/{call.sid}")
    assert body["session"] == item and item["hasDetailData"] and ms_of(item["lastActive"]) == call.session["last_active_ms"]
    detail = body["detail"]
    for one in item, detail:
        assert (one["sessionId"], one["roomName"], one["status"], one["numParticipants"]) == (call.sid, ROOM, "SESSION_STATUS_CLOSED", 2)
        assert (ms_of(one["startedAt"]), ms_of(one["endedAt"])) == (call.session["started_at_ms"], call.session["ended_at_ms"])
    # Protobuf's JSON has 64-bit numbers as strings.
    assert [detail[name] for name in ("connectionSeconds", "bandwidthIn", "bandwidthOut")] == [str(one) for one in totals(call.session).values()]
    assert detail["diagnosis"] == call.shown["diagnosis"] and not detail.get("gaps")
    assert [one["participantIdentity"] for one in detail["participants"]] == ["anna", "ben"]
    for name, lowest, highest in ("quality", 0.9, 1), ("publishBps", 20_000, 500_000), ("subscribeBps", 20_000, 500_000):
        assert lowest <= max(point["value"] for point in detail[name]) <= highest, (name, detail[name])
        assert all(call.began_ms - 10_000 <= ms_of(point["timestamp"]) <= call.ended_ms for point in detail[name]), detail[name]


def test_cloud_api_has_the_participants(call):
    items = asyncio.run(call.history.items(f"{call.history.sessions_path}/{call.sid}/participants", {"sortOrder": "SORT_ORDER_ASC"}))
    for item, stay in zip(items, call.stays, strict=True):
        assert (item["participantIdentity"], item.get("participantName", ""), item["region"]) == (stay["identity"], stay["name"], "local")
        assert [source for source, is_published in item["publishedSources"].items() if is_published] == ["microphoneTrack"]
        (session,) = item["sessions"]
        assert (session["participantSessionId"], session["connectionType"], session["os"]) == (stay["sid"], "UDP", stay["os"])
        assert rtc.__version__ in session["sdkVersion"]
        for one in item, session:
            assert (ms_of(one["joinedAt"]), ms_of(one["leftAt"])) == (stay["joined_at_ms"], stay["left_at_ms"])
        assert isinstance(session["durationSeconds"], str)
        assert abs(int(session["durationSeconds"]) - (stay["left_at_ms"] - stay["joined_at_ms"]) / 1000) < 1


def test_cloud_api_has_the_events(call):
    items = asyncio.run(call.history.items(f"{call.history.sessions_path}/{call.sid}/events"))
    assert [(one["type"], ms_of(one["timestamp"]), one.get("participantIdentity", ""), one.get("participantSessionId", "")) for one in items] == [
        (one["type"].upper(), one["at_ms"], one["identity"], one["participant_sid"]) for one in call.shown["events"]
    ]
    payloads = {one["type"]: one.get("payload") for one in items}
    assert payloads["PARTICIPANT_LEFT"]["disconnectReason"] == "CLIENT_INITIATED"
    track = payloads["TRACK_PUBLISHED"]
    assert (track["trackId"][:3], track["trackType"], track["trackSource"]) == ("TR_", "AUDIO", "MICROPHONE")


def test_analytics_api_has_the_session(call):
    path, session = call.history.analytics_path, call.session
    (item,) = read(call, path)["sessions"]
    assert read(call, f"{path}/")["sessions"] == [item]
    assert (item["sessionId"], item["roomName"], item["numParticipants"], item.get("numActiveParticipants", 0)) == (call.sid, ROOM, 2, 0)
    assert [ms_of(item[name]) for name in ("createdAt", "endedAt", "lastActive")] == [session[f"{name}_ms"] for name in ("started_at", "ended_at", "last_active")]
    assert (int(item["bandwidthIn"]), int(item["bandwidthOut"])) == (session["bytes_in"], session["bytes_out"])
    detail = read(call, f"{path}/{call.sid}")
    assert (detail["roomId"], detail["roomName"], detail["numParticipants"]) == (call.sid, ROOM, 2)
    assert (ms_of(detail["startTime"]), ms_of(detail["endTime"])) == (session["started_at_ms"], session["ended_at_ms"])
    assert int(detail["bandwidth"]) == session["bytes_in"] + session["bytes_out"]
    assert int(detail["connectionMinutes"]) == math.ceil(session["connection_seconds"] / 60)
    assert [one["participantIdentity"] for one in detail["participants"]] == ["anna", "ben"]


def test_store_has_the_documented_rows_and_no_metadata_or_messages(call):
    cluster = call.history.cluster
    assert files_with(cluster, PRIVATE) and not files_with(cluster, PRIVATE, "data/history")
    if database := cluster.database:
        assert database.has("anna") and not database.has(PRIVATE)
        expected = [["1", "local", ROOM, str(call.session["ended_at_ms"])]] + [["2", one["sid"], one["identity"], str(one["left_at_ms"])] for one in call.stays]
        assert sorted(database.sql("SELECT kind, key, name, ended_at FROM records WHERE kind IN (1, 2)")) == sorted(expected)
        assert database.sql("SELECT sum(bytes_in), sum(bytes_out) FROM records WHERE kind = 4") == [[str(call.session[f"bytes_{way}"]) for way in ("in", "out")]]
    else:
        assert {path.split("/")[0] for path in files_with(cluster, "Anna Åberg", "data/history")} == {"n1", "n2", "n3"}
