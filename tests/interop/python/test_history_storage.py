"""The history's store: retention, eviction, a full disk, and a database that is away. None of them delays a call."""

import asyncio
import contextlib
import secrets
import subprocess

import pytest
from differential.clients import signal
from history import (
    ON_DEFAULTS,
    Caller,
    History,
    assert_bytes,
    assert_times,
    database,  # noqa: F401
    files_with,
    hang_up,
    history_settings,
    now_ms,
    postgres,  # noqa: F401
    restart,
    short_call,
    soon,
    storing,
    talk,
)
from projects import RPCS, Project, play, rpc
from test_overload import with_small_disk

pytestmark = ON_DEFAULTS

FAILED_PRECONDITION, UNAVAILABLE = 9, 14
# A join takes some milliseconds, and any wait for a store would take seconds.
JOIN_MS_MAX = 500


async def assert_quick_joins(run, count=20):
    """Makes short sessions, and returns their sids, newest first."""
    sids, slowest = [], 0
    for number in range(count):
        began, name = now_ms(), f"quick-{number}"
        sids.append((await signal(run, "guest", room=name)).join.room.sid)
        await run.must("DeleteRoom", room=name)
        slowest = max(slowest, now_ms() - began)
        await asyncio.sleep(0.05)
    print(f"the slowest join and deletion took {slowest} ms")
    assert slowest < JOIN_MS_MAX
    return sids[::-1]


async def assert_caught_up(history, callers, quick):
    """The history has a call without any gap, and the sessions of `assert_quick_joins`."""
    await history.lists(quick, "--identity", "guest")
    shown = await history.ended(callers[0].session, callers)
    assert shown["gaps"] == [], shown
    assert_times(shown, callers)
    assert_bytes(shown, callers)
    await history.has_usage(*(await history.cli("sessions"))["sessions"])


@pytest.mark.long
@pytest.mark.parametrize("outage", ["frozen", "down"])
def test_database_that_is_away_delays_no_join_and_catches_up(postgres, outage, room):  # noqa: F811
    async def scenario(run):
        history = History(run.project)
        callers = [await Caller.join(run, 1, "anna"), await Caller.join(run, 2, "ben")]
        await talk(*callers)
        await history.lists([callers[0].session])
        with getattr(postgres, outage)():
            reads = asyncio.gather(history.get(history.sessions_path), rpc(run.cluster, "ListSessions"))
            quick = await assert_quick_joins(run)
            await hang_up(run, *callers)
            (status, body), (code, _) = await reads
            assert (status, body["code"], code) == (503, UNAVAILABLE, UNAVAILABLE)
        await assert_caught_up(history, callers, quick)

    with storing(postgres.create_database(), colocate=False) as cluster:
        play(room, scenario, Project(cluster))


@pytest.mark.long
def test_nodes_start_and_restart_before_their_database_is_up(postgres, room):  # noqa: F811
    async def scenario(run):
        callers, quick = await short_call(run, (1, 2)), await assert_quick_joins(run)
        await asyncio.sleep(3)
        for node in run.cluster.nodes:
            node.kill()
        await restart(run.cluster, 1, 2, 3)
        outage.close()
        await assert_caught_up(History(run.project), callers, quick)

    created = postgres.create_database()
    with contextlib.ExitStack() as outage:
        outage.enter_context(postgres.down())
        with storing(created, colocate=False) as cluster:
            play(room, scenario, Project(cluster))


@pytest.mark.long
def test_one_setting_moves_the_history_to_postgresql(postgres, room):  # noqa: F811
    async def scenario(run):
        cluster, history, created = run.cluster, History(run.project), postgres.create_database()
        callers = await short_call(run, (1, 2))
        before = await history.ended(callers[0].session, callers)

        for node in cluster.nodes:
            await asyncio.to_thread(node.stop)
            node.change_config(**history_settings(created))
            await restart(cluster, node.number)

        await history.shows(callers[0].session, lambda shown: shown == before)
        later = await short_call(run, (2, 3), ("carl", "dora"))
        await history.has_usage(before["session"], (await history.ended(later[0].session, later))["session"])
        assert created.sql("SELECT name FROM records WHERE kind = 2 ORDER BY name") == [["anna"], ["ben"], ["carl"], ["dora"]]

    with storing(None, colocate=False) as cluster:
        play(room, scenario, Project(cluster))


@pytest.mark.long
def test_full_disk_delays_no_join_and_the_history_catches_up(database, room):  # noqa: F811
    def resize(cluster, size):
        subprocess.run(["mount", "-o", f"remount,size={size}", cluster.node(1).folder / "data"], check=True)

    def stored_bytes(cluster):
        return {path.name: path.read_bytes() for path in (cluster.node(1).folder / "data/history").iterdir() if not path.name.endswith("-shm")}

    async def scenario(run):
        cluster, history = run.cluster, History(run.project)
        resize(cluster, "1g")
        callers = [await Caller.join(run, 1, "anna"), await Caller.join(run, 1, "ben")]
        await talk(*callers)
        await history.lists([callers[0].session])

        # The space that remains belongs to the Raft log.
        resize(cluster, "128m")
        await asyncio.sleep(6)
        before, quick = stored_bytes(cluster), await assert_quick_joins(run)
        set_full(True)
        await asyncio.sleep(12)
        await asyncio.gather(*(caller.receives() for caller in callers))
        assert callers[0].session in await history.ids()
        set_full(False)
        await hang_up(run, *callers)
        assert stored_bytes(cluster) == before

        resize(cluster, "1g")
        await assert_caught_up(history, callers, quick)

    with with_small_disk(1, history_settings(database)) as (cluster, set_full):
        play(room, scenario, Project(cluster))


@pytest.mark.long
def test_ended_call_expires_but_its_usage_and_a_running_call_stay(database, room):  # noqa: F811
    async def scenario(run):
        history = History(run.project)
        staying = await Caller.join(run, 1, "staying", room="lasting")
        callers = await short_call(run, (1, 2), ("expiring-anna", "expiring-ben"))
        ended = (await history.ended(callers[0].session, callers))["session"]

        await history.lists([staying.session])
        assert 30_000 <= now_ms() - ended["ended_at_ms"] <= 37_000
        for node in 1, 2, 3:
            await history.at(node).lists([staying.session], seconds=6)
            assert (await history.at(node).get(f"{history.sessions_path}/{ended['id']}"))[0] == 404
        assert not (database and database.has("expiring-anna"))
        await staying.send_data(10)
        await hang_up(run, staying)
        shown = await history.ended(staying.session, [staying])
        assert_times(shown, [staying])
        assert [one["type"] for one in shown["events"][:2]] == ["room_created", "participant_joined"]
        await history.has_usage(ended, shown["session"])

    with storing(database, history={"retention": "30s"}, colocate=False) as cluster:
        play(room, scenario, Project(cluster))


@pytest.mark.long
def test_project_with_the_most_rows_loses_them_at_the_limit_and_gets_a_gap(database, room):  # noqa: F811
    sessions = 1500

    async def fill(run):
        """Returns the sid of the first session."""
        sids = []
        for count in range(sessions):
            name = f"{count}-{secrets.token_hex(120)}"
            client = await signal(run, secrets.token_hex(120), room=name)
            sids.append(client.join.room.sid)
            await run.must("DeleteRoom", room=name)
            await client.socket.close()
        return sids[0]

    async def scenario(small, large):
        callers, began_ms = await short_call(small), now_ms()
        # The local file is only a buffer for a database, and fills only in its outage.
        with database.server.down() if database else contextlib.nullcontext():
            first = await fill(large)
            await asyncio.sleep(6)

        async def check():
            listed = await History(large.project).cli("sessions", "--limit", sessions)
            assert first not in [one["id"] for one in listed["sessions"]]
            assert [gap for gap in listed["gaps"] if "max_disk_mb" in gap["reason"] and gap["start_ms"] <= began_ms + 1000 <= gap["end_ms"]], listed["gaps"]
            assert (await History(large.project).cli("usage"))["sessions"] == sessions

        await soon(check)
        shown = await History(small.project).ended(callers[0].session, callers)
        assert_bytes(shown, callers)
        assert shown["gaps"] == []
        later = await short_call(large)
        assert_times(await History(large.project).ended(later[0].session, later), later)
        sizes = {path.name: path.stat().st_size for path in (large.cluster.node(1).folder / "data/history").iterdir()}
        print(sizes)
        assert max(size for name, size in sizes.items() if not name.endswith("-wal")) < 2 << 20, sizes

    with storing(database, history={"max_disk_mb": 1}, nodes=1, default_settings=False) as cluster:
        play(room, scenario, Project.create(cluster, "small"), Project.create(cluster, "large"))


def test_history_that_is_turned_off_stores_nothing_and_says_so(room):
    async def scenario(run):
        history, sid = History(run.project), (await signal(run, "anna")).join.room.sid
        await run.must("DeleteRoom")
        for words in ["sessions"], ["show", sid], ["usage"]:
            assert "history.retention" in await history.refusal(*words)
        for method in (method for method in RPCS if "Session" in method):
            assert (await rpc(run.cluster, method, {} if method == "ListSessions" else {"session_id": sid}))[0] == FAILED_PRECONDITION, method
        for path in history.sessions_path, f"{history.analytics_path}/{sid}":
            status, body = await history.get(path)
            assert (status, body["code"]) == (400, FAILED_PRECONDITION)
        assert not files_with(run.cluster, "", "data/history")

    with storing(None, history={"retention": 0}, nodes=1) as cluster:
        play(room, scenario, Project(cluster))
