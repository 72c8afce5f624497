"""The history's filters, orders and pages, its tokens, and its answers to bad parameters and hostile names."""

import asyncio
import itertools
import types

import pytest
from backend import signed
from differential.clients import signal
from history import (
    ENGINES,
    ON_DEFAULTS,
    History,
    create_database,
    day_of,
    ms_of,
    now_ms,
    postgres,  # noqa: F401
    rfc3339,
    soon,
    storing,
)
from projects import DENIED, INVALID, NOT_FOUND, OK, UNAUTHENTICATED, Project, play, refusal, rpc

pytestmark = ON_DEFAULTS

ASCENDING, DESCENDING = ({"sortOrder": f"SORT_ORDER_{order}"} for order in ("ASC", "DESC"))
DAY_MS = 86_400_000
# The rooms of the project `acme`, oldest first, with their tags and the identities of their stays. Only the last one still runs.
CALLS = [
    ("sales-1", {"team": "sales", "tier": "gold"}, ["anna", "ben"]),
    ("sales-2", {"team": "sales"}, ["Anna"]),
    ("support", {"team": "support"}, ["anna", "ben", "carl", "anna"]),
    ("sales-1", {}, ["dora"]),
    ("Sales-3", {}, ["anna-2"]),
]
HOSTILE = [
    "o'brien\"; DROP TABLE records; --",
    "100%",
    "100x",
    "a_c",
    "abc",
    "back\\slash",
    "nul\0byte",
    "nul",
    "=1+1",
    "<b>\x1b[31m\r\n",
    "ünï 👩‍🚀 \U0010ffff",
    "é" * 500,
]


async def visit(run, room, tags, identities, ends=True, claims=None):
    """Makes a session whose participants join in order. All but those with a later stay leave in reverse. Returns its sid, and theirs."""
    sid, present, sids = (await run.must("CreateRoom", name=room, tags=tags, departure_timeout=3600)).sid, {}, []

    async def remove(identity):
        await asyncio.sleep(0.003)
        await run.must("RemoveParticipant", room=room, identity=identity)
        del present[identity]

    for identity in identities:
        if identity in present:
            await remove(identity)
        await asyncio.sleep(0.003)
        present[identity] = await signal(run, identity, claims, room=room)
        sids.append(present[identity].sid)
    if ends:
        for identity in reversed(list(present)):
            await remove(identity)
        await run.must("DeleteRoom", room=room)
    await asyncio.sleep(0.003)
    return sid, sids


@pytest.fixture(scope="module", params=ENGINES)
def stored(request):
    """One node with the sessions of CALLS in `acme`, a session for each of HOSTILE in `odd`, and 120 empty ones in `many`."""
    stored = types.SimpleNamespace()

    async def scenario(acme, odd, many):
        stored.acme, stored.odd, stored.many = (History(run.project) for run in (acme, odd, many))
        visits = [await visit(acme, *call, ends=call is not CALLS[-1]) for call in CALLS]
        stored.sids, stored.stays = [sid for sid, _ in visits], visits[2][1]
        stored.hostile = {name: (await visit(odd, name, {"tag": name}, [name], claims={"name": name}))[0] for name in HOSTILE}
        # Sessions that start in the same millisecond must not confuse a cursor.
        stored.crowd = {one.sid for one in await asyncio.gather(*(many.must("CreateRoom", name=f"room-{count}") for count in range(120)))}

        async def has_all():
            assert len(await stored.many.ids("--limit", 500)) == len(stored.crowd)

        await soon(has_all, 3)
        stored.sessions = (await stored.acme.cli("sessions"))["sessions"][::-1]

    limit = {"max_room_name_length": 0, "max_participant_identity_length": 0}
    with storing(create_database(request), {"limit": limit}, nodes=1) as cluster:
        play("unused", scenario, *(Project.create(cluster, name) for name in ("acme", "odd", "many")))
        yield stored


def listed(history, query=(), jwt=None):
    return [one["sessionId"] for one in asyncio.run(history.items(history.sessions_path, query, jwt))]


def error(history, path, query=(), jwt=None):
    """Returns the HTTP status and the gRPC code of a request that must fail with a message."""
    status, body = asyncio.run(history.get(path, query, jwt))
    assert body.get("message"), (path, query, status, body)
    return status, body["code"]


def paths(history, sid):
    """Returns the two lists of sessions, and the four routes of one session."""
    own = [f"{history.sessions_path}/{sid}{suffix}" for suffix in ("", "/participants", "/events")]
    return [history.sessions_path, history.analytics_path, *own, f"{history.analytics_path}/{sid}"]


def test_command_filters_by_identity_room_and_time(stored):
    first, middle, last = (stored.sessions[at] for at in (0, 2, 4))
    cases = [
        ([], [4, 3, 2, 1, 0]),
        (["--limit", 2], [4, 3]),
        (["--identity", "anna"], [2, 0]),
        (["--identity", "ann"], []),
        (["--room", "sales-1"], [3, 0]),
        (["--room", "sales"], []),
        (["--room", "sales-1", "--identity", "ben"], [0]),
        (["--since", rfc3339(middle["ended_at_ms"] - 1)], [4, 3, 2]),
        (["--until", rfc3339(middle["started_at_ms"] + 1)], [2, 1, 0]),
        (["--since", rfc3339(last["started_at_ms"] + 100)], [4]),
        (["--since", "90m", "--identity", "dora"], [3]),
        (["--since", day_of(first["started_at_ms"])], [4, 3, 2, 1, 0]),
        (["--until", "7d"], []),
    ]
    for flags, expected in cases:
        assert asyncio.run(stored.acme.ids(*flags)) == [stored.sids[at] for at in expected], flags


def test_admin_service_searches_and_pages(stored):
    history = stored.acme

    async def ask(method, request):
        status, response = await rpc(history.cluster, method, request, project=history.project.id)
        assert status == OK, response
        return response

    async def walk(method, field, request):
        pages = [await ask(method, request | {"page": {"size": 2}})]
        while token := pages[-1].get("next_page_token"):
            pages.append(await ask(method, request | {"page": {"size": 2, "token": token}}))
        assert {len(page[field]) for page in pages[:-1]} == {2}
        return [one for page in pages for one in page.get(field, [])]

    async def scenario():
        for search, expected in ("carl", [2]), ("car", []), ("supp", [2]), (stored.sids[1], [1]), (stored.stays[1], [2]):
            found = (await ask("ListSessions", {"page": {"search": search}})).get("sessions", [])
            assert [one["id"] for one in found] == [stored.sids[at] for at in expected], search
        session = {"session_id": stored.sids[2]}
        assert [one["id"] for one in await walk("ListSessions", "sessions", {})] == stored.sids[::-1]
        assert [one["sid"] for one in await walk("ListSessionParticipants", "participants", session)] == stored.stays
        assert await walk("ListSessionEvents", "events", session) == (await ask("ListSessionEvents", session))["events"]
        found = await ask("ListSessionParticipants", session | {"page": {"search": "ARL"}})
        assert [one["identity"] for one in found["participants"]] == ["carl"]
        for method, request in ("ListSessions", {}), ("ListSessionParticipants", session), ("ListSessionEvents", session):
            assert (await rpc(history.cluster, method, request | {"page": {"token": "wrong"}}, project=history.project.id))[0] == INVALID, method

    asyncio.run(scenario())


def test_cloud_api_filters_and_sorts_sessions(stored):
    began = [rfc3339(one["started_at_ms"] - 1) for one in stored.sessions]
    cases = [
        ({}, [4, 3, 2, 1, 0]),
        (DESCENDING, [4, 3, 2, 1, 0]),
        (ASCENDING, [0, 1, 2, 3, 4]),
        ({"filter.range.startTime": began[2]}, [4, 3, 2]),
        ({"filter.range.startTime": began[1], "filter.range.endTime": began[3]}, [2, 1]),
        ({"filter.range.startTime": "1970-01-01T00:00:00Z", "filter.range.endTime": "9999-12-31T23:59:59+01:00"}, [4, 3, 2, 1, 0]),
        ({"filter.statuses": "SESSION_STATUS_ACTIVE"}, [4]),
        ({"filter.statuses": "SESSION_STATUS_CLOSED"}, [3, 2, 1, 0]),
        ([("filter.statuses", "SESSION_STATUS_ACTIVE"), ("filter.statuses", "SESSION_STATUS_CLOSED")], [4, 3, 2, 1, 0]),
        ({"filter.roomName": "sales"}, [3, 1, 0]),
        ({"filter.roomName": "ales"}, []),
        ({"filter.tags": "team"}, [2, 1, 0]),
        ({"filter.tags": "team:sales"}, [1, 0]),
        ({"filter.tags": "team:sale"}, []),
        ([("filter.tags", "tier"), ("filter.tags", "team:support")], [2, 0]),
        ({"filter.participantIdentity": "anna"}, [2, 0]),
        ({"filter.participantIdentity": "anna", "filter.roomName": "sa"} | ASCENDING, [0]),
    ]
    for (query, expected), size in itertools.product(cases, (1, 50)):
        pairs = list(query.items()) if isinstance(query, dict) else query
        assert listed(stored.acme, [*pairs, ("page.pageSize", size)]) == [stored.sids[at] for at in expected], (query, size)


def test_cloud_api_groups_and_sorts_participants(stored):
    path = f"{stored.acme.sessions_path}/{stored.sids[2]}/participants"
    # Anna's second stay begins last and ends first.
    for field, expected in ("JOINED_AT", ["anna", "ben", "carl"]), ("LEFT_AT", ["anna", "carl", "ben"]):
        for (order, step), size in itertools.product(((ASCENDING, 1), (DESCENDING, -1)), (1, 50)):
            items = asyncio.run(stored.acme.items(path, {"sortBy": f"PARTICIPANT_SORT_FIELD_{field}", "page.pageSize": size} | order))
            assert [one["participantIdentity"] for one in items] == expected[::step], (field, order)
    (anna,) = (one for one in items if one["participantIdentity"] == "anna")
    assert [one["participantSessionId"] for one in anna["sessions"]] == [stored.stays[0], stored.stays[3]]
    assert (anna["joinedAt"], anna["leftAt"]) == (anna["sessions"][0]["joinedAt"], anna["sessions"][1]["leftAt"])
    assert stored.sessions[2]["participants"] == 3


def test_cloud_api_filters_and_sorts_events(stored):
    def events(query):
        return asyncio.run(stored.acme.items(f"{stored.acme.sessions_path}/{stored.sids[2]}/events", query))

    everything = events({})
    joined, left = "PARTICIPANT_JOINED", "PARTICIPANT_LEFT"
    assert [one["type"] for one in everything] == ["ROOM_CREATED", *[joined] * 3, left, joined, *[left] * 3, "ROOM_ENDED"]
    assert events({"page.pageSize": 3}) == everything == events({"page.pageSize": 3} | DESCENDING)[::-1]
    assert [one["participantSessionId"] for one in events({"types": joined, "page.pageSize": 1})] == stored.stays
    assert events([("types", "ROOM_CREATED"), ("types", "ROOM_ENDED")]) == [everything[0], everything[-1]]
    assert events({"participantSessionId": stored.stays[0]}) == [everything[1], everything[4]]
    assert events({"types": "API_CALL"}) == []
    assert everything[4]["payload"]["disconnectReason"] == "PARTICIPANT_REMOVED"


def test_huge_range_is_paged(stored):
    history, always = stored.many, {"filter.range.startTime": "1970-01-01T00:00:00Z"}
    for query, sizes in ({}, [50, 50, 20]), ({"page.pageSize": 100_000}, [100, 20]), ({"page.pageSize": 7} | ASCENDING, [7] * 17 + [1]):
        pages = asyncio.run(history.pages(history.sessions_path, always | query))
        assert [len(page) for page in pages] == sizes
        assert {one["sessionId"] for page in pages for one in page} == stored.crowd
        times = [ms_of(one["startedAt"]) for page in pages for one in page]
        assert times == sorted(times, reverse="sortOrder" not in query)
    assert asyncio.run(history.ids()) == listed(history)[:100]
    assert asyncio.run(history.ids("--limit", 110)) == listed(history)[:110]


def test_analytics_api_pages_by_number_and_filters_by_day(stored):
    def page(history, **query):
        return [one["sessionId"] for one in asyncio.run(history.read(history.analytics_path, query))["sessions"]]

    assert [sid for number in range(4) for sid in page(stored.many, page=number, limit=50)] == listed(stored.many)
    began = stored.sessions[0]["started_at_ms"]
    assert page(stored.acme, start=day_of(began), end=day_of(now_ms())) == stored.sids[::-1]
    assert page(stored.acme, start=day_of(began - 3 * DAY_MS), end=day_of(began - DAY_MS)) == []


def test_wrong_parameter_gets_a_clear_error(stored):
    history = stored.acme
    sessions, analytics, _, participants, events, _ = paths(history, stored.sids[2])
    cursor = asyncio.run(history.read(sessions, {"page.pageSize": 1}))["pageInfo"]["nextCursor"]
    cases = [(path, "page.cursor", text) for path in (sessions, participants, events) for text in ("wrong", "'; --", "\0", "9" * 500)]
    cases += [(events, "page.cursor", cursor), (participants, "sortBy", "AGE"), (events, "types", "PARTY")]
    cases += [(sessions, "page.pageSize", "-1"), (sessions, "page.pageSize", "many"), (sessions, "sortOrder", "UP")]
    cases += [(sessions, "filter.range.startTime", "yesterday"), (sessions, "filter.statuses", "OPEN")]
    cases += [(analytics, "start", "2027-13-45"), (analytics, "page", "-1"), (analytics, "limit", "x")]
    for path, name, value in cases:
        status, body = asyncio.run(history.get(path, {name: value}))
        assert (status, body.get("code")) == (400, INVALID) and name.split(".")[-1] in body["message"], (path, name, value, body)
    for sid in "RM_missing", "%27%20OR%201=1", "%25", "%00":
        assert {error(history, path) for path in paths(history, sid)[2:]} == {(404, NOT_FOUND)}, sid
    for words, text in [
        (["show", "RM_missing"], "RM_missing"),
        (["sessions", "--since", "yesterday"], "yesterday"),
        (["usage", "--from", "2027-02-30"], "2027-02-30"),
        (["erase"], "--identity"),
        (["erase", "--identity", "anna", "--session", stored.sids[0]], "--session"),
    ]:
        assert text in asyncio.run(history.refusal(*words)), words


def test_only_a_backends_token_of_the_project_reads(stored):
    history, project = stored.acme, stored.acme.project
    everything = dict.fromkeys(["roomList", "roomAdmin", "roomCreate", "roomRecord"], True)
    refused = [
        ("", 401, UNAUTHENTICATED),
        ("not.a.token", 401, UNAUTHENTICATED),
        (project.signed(video=everything, secret="another secret of thirty-two bytes"), 401, UNAUTHENTICATED),
        (project.signed(video=everything, nbf=1, exp=2), 401, UNAUTHENTICATED),
        (project.signed(video=everything | {"roomList": False}), 403, DENIED),
        (project.signed(sub="anna", video={"roomJoin": True, "room": "support"}), 403, DENIED),
        (project.signed(sub="anna", video=everything | {"roomJoin": True, "room": "support"}), 403, DENIED),
        (stored.odd.project.signed(video=everything), 404, NOT_FOUND),
        (signed(video=everything), 404, NOT_FOUND),
    ]
    for path, (jwt, *expected) in itertools.product(paths(history, stored.sids[2]), refused):
        assert list(error(history, path, jwt=jwt)) == expected, (path, jwt)
    for name in stored.odd.project.id, "odd", "default", "missing":
        status, body = asyncio.run(history.get(f"/v0/projects/{name}/sessions"))
        assert (status, body["message"]) == (404, "project not found")
    assert {error(stored.odd, path) for path in paths(stored.odd, stored.sids[2])[2:]} == {(404, NOT_FOUND)}
    assert [one["sessionId"] for one in asyncio.run(history.items("/v0/projects/acme/sessions"))] == stored.sids[::-1]
    assert listed(History(Project(history.cluster))) == []


def test_token_with_a_room_reads_only_its_sessions(stored):
    history = stored.acme
    jwt, expected = history.project.signed(video={"roomList": True, "room": "sales-1"}), [stored.sids[3], stored.sids[0]]
    assert listed(history, jwt=jwt) == listed(history, {"filter.roomName": "s", "page.pageSize": 1}, jwt) == expected
    assert listed(history, {"filter.roomName": "support"}, jwt) == listed(history, {"filter.participantIdentity": "carl"}, jwt) == []
    assert [one["sessionId"] for one in asyncio.run(history.read(history.analytics_path, jwt=jwt))["sessions"]] == expected
    for own, other in zip(paths(history, stored.sids[0])[2:], paths(history, stored.sids[2])[2:], strict=True):
        asyncio.run(history.read(own, jwt=jwt))
        assert error(history, other, jwt=jwt) == (404, NOT_FOUND)
    assert listed(history, jwt=history.project.signed(video={"roomList": True, "room": "sales"})) == []


def test_hostile_names_stay_text(stored):
    history = stored.odd
    for name, sid in stored.hostile.items():
        shown = asyncio.run(history.cli("show", sid))
        # PostgreSQL's text cannot have a NUL, so both engines replace it in names.
        column = name.replace("\0", "\ufffd")
        assert (shown["session"]["room"], shown["session"]["tags"]) == (column, {"tag": name})
        assert [(one["identity"], one["name"]) for one in shown["participants"]] == [(column, column)]
        assert listed(history, {"filter.participantIdentity": name}) == listed(history, {"filter.tags": f"tag:{name}"}) == [sid], name
        # No argument of a command can have a NUL.
        if "\0" not in name:
            assert asyncio.run(history.ids("--identity", name, "--room", name)) == [sid], name
    for prefix in *HOSTILE, "%", "_", "\\", "100", "a_", "nul\0", "ünï 👩‍🚀 ", "é":
        expected = [sid for name, sid in stored.hostile.items() if name.startswith(prefix)]
        assert listed(history, {"filter.roomName": prefix} | ASCENDING) == expected, prefix
    for words in ["sessions"], ["show", stored.hostile["<b>\x1b[31m\r\n"]]:
        assert not {"\0", "\x1b"} & set(asyncio.run(history.text(*words))), "a name controls the terminal"


def test_no_project_can_be_named_like_a_formula(stored):
    """A project's name is the only text in the CSV that a user chooses."""
    for name in "=1+1", "+1+1", "-1-1", "-A1", "@SUM(1)", "\t=1", 'a",=1', "a\n=1":
        assert "name" in refusal(stored.acme.cluster, "project", "create", "--", name), name
