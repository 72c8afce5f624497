"""After an erasure, no answer and no file of any data directory has the person. Other people and the usage stay."""

import asyncio
import functools
import json

import pytest
from aiohttp import web
from backend import Receiver
from cluster import free_port
from differential.clients import signal
from history import (
    ON_DEFAULTS,
    POSTGRES_IS_LONG,
    Caller,
    History,
    assert_bytes,
    assert_times,
    database,  # noqa: F401
    events_of,
    files_with,
    hang_up,
    postgres,  # noqa: F401
    restart,
    short_call,
    soon,
    stays,
    storing,
    talk,
)
from livekit import api
from projects import OWN_ADDRESSES, Project, play
from test_crossings_viewers import at

pytestmark = ON_DEFAULTS

PERSON, NAME = "marta.quist@example.org", "Marta Quistgaard"
NUMBER = "+15550177342"


def nodes_with(cluster, text):
    return {int(path.split("/")[0][1:]) for path in files_with(cluster, text)}


async def assert_gone(history, *texts, seconds=0):
    async def check():
        for text in texts:
            assert files_with(history.cluster, text) == [], text
            assert not (history.cluster.database and history.cluster.database.has(text)), text

    await soon(check, seconds)


async def assert_usage(history, usage):
    assert await history.cli("usage") == usage


async def refuse(*_):
    return web.Response(status=400)


async def undelivered(cluster, condition):
    """Waits until the undelivered webhook events of node 1's region are all refused, and meet `condition`."""

    async def check():
        events = (await asyncio.to_thread(cluster.admin, "webhooks"))["events"]
        assert all(one["refused"] for one in events) and condition(events), events

    await soon(check)


def departures(events):
    return sorted(one["identity"] for one in events if one["event"] == "participant_left")


@POSTGRES_IS_LONG
def test_erased_person_is_in_no_file_also_of_a_node_that_was_down(database, room, tmp_path):  # noqa: F811
    port, receiver = free_port(), Receiver()
    receiver.answer = refuse

    async def scenario(run):
        cluster, history = run.cluster, History(run.project)
        await run.cleanup.enter_async_context(receiver.at(port))
        claims = {"name": NAME, "metadata": f"about {PERSON}"}
        callers = marta, ben = [await Caller.join(at(run, 1), 3, PERSON, claims), await Caller.join(run, 1, "ben")]
        await talk(*callers)
        track = next(iter(marta.room.local_participant.track_publications))
        egress = (await run.must("StartTrackEgress", room_name=room, track_id=track, file={"filepath": "{publisher_identity}"})).egress_id
        await run.egress_reaches(egress, api.EGRESS_ACTIVE)
        cluster.admin("snapshot", node=2)
        await asyncio.sleep(0.5)
        await hang_up(run, *callers)
        assert PERSON in (await run.egress_reaches(egress, api.EGRESS_COMPLETE)).file_results[0].location
        await undelivered(cluster, lambda events: {"ben", PERSON} <= set(departures(events)) and "egress_ended" in [one["event"] for one in events])
        before = await history.ended(marta.session, callers)
        assert [one["type"] for one in before["events"] if "egress" in one["type"]] == ["egress_started", "egress_ended"]
        usage = await history.has_usage(before["session"])
        assert nodes_with(cluster, PERSON) == nodes_with(cluster, NAME) == {1, 2, 3}
        cluster.node(3).kill()

        erased = await history.cli("erase", "--identity", PERSON, "--wait")

        assert (erased["sessions"], erased["pending_nodes"]) == (1, [3])
        assert "backup" in " ".join(erased["remains"]) and "egresses" in " ".join(erased["remains"]), erased
        assert nodes_with(cluster, PERSON) == {3}, files_with(cluster, PERSON)
        await restart(cluster, 3)
        await assert_gone(history, PERSON, NAME, seconds=10)
        for node in 1, 2, 3:
            shown = await history.at(node).cli("show", marta.session)
            assert [one for one in stays(shown) if one[0] in ("ben", PERSON)] == [("ben", ben.sid)] and PERSON not in json.dumps(shown)
            assert events_of(shown, "ben") == events_of(before, "ben")
            assert await history.at(node).ids("--identity", PERSON) == []
            await soon(functools.partial(assert_usage, history.at(node), usage), 12)
        with pytest.raises(AssertionError, match="does not exist|no node has statistics"):
            cluster.admin("participant", room, PERSON)
        await undelivered(cluster, lambda events: "ben" in departures(events) and PERSON not in departures(events))
        assert not (await run.must("ListEgress")).items and list(tmp_path.glob(f"{PERSON}*"))

        again = await signal(run, PERSON)
        await history.lists([again.join.room.sid], "--identity", PERSON)

    settings = {"webhook": OWN_ADDRESSES | {"urls": [f"http://127.0.0.1:{port}/"]}, "recording": {"directory": str(tmp_path)}}
    with storing(database, settings, colocate=False) as cluster:
        play(room, scenario, Project(cluster))


@pytest.mark.long
@pytest.mark.parametrize(("identity", "private"), [(f"sip_{NUMBER}", NUMBER), (PERSON, PERSON)], ids=["number", "identity"])
def test_erasure_blanks_the_names_of_her_rooms_in_all_regions(database, identity, private):  # noqa: F811
    port, receiver = free_port(), Receiver()
    receiver.answer = refuse

    async def scenario(run):
        cluster, history = run.cluster, History(run.project)
        await run.cleanup.enter_async_context(receiver.at(port))
        across = await short_call(run, (2, 1), (identity, "ben"))
        abroad = await short_call(at(run, 2), (2, 2), (identity, "carl"), room="abroad")
        sessions = [(await history.ended(callers[0].session, callers))["session"] for callers in (across, abroad)]
        usage = await history.has_usage(*sessions)
        assert nodes_with(cluster, identity) >= {1, 2}

        erased = await history.at(3).cli("erase", "--identity", identity, "--wait")

        assert (erased["sessions"], erased["pending_nodes"]) == (2, [])
        await assert_gone(history, identity, private)
        for node in 1, 2, 3:
            listed = (await history.at(node).cli("sessions"))["sessions"]
            assert [(one["id"], one["room"]) for one in listed] == [(abroad[0].session, "abroad"), (across[0].session, "call-_erased_x7Kq")]
            assert await history.at(node).ids("--identity", "ben") == [across[0].session]
            assert (await history.at(node).has_usage(*sessions))["days"] == usage["days"]

        # Neither a restart nor a new snapshot brings her back.
        for node in cluster.nodes:
            node.kill()
        await restart(cluster, 1, 2, 3)
        for node in cluster.nodes:
            cluster.admin("snapshot", node=node.number)
        await asyncio.sleep(3)
        await assert_gone(history, identity, private)

    with storing(database, {"webhook": OWN_ADDRESSES | {"urls": [f"http://127.0.0.1:{port}/"]}}, regions=["fra", "nyc", "sin"]) as cluster:
        play(f"call-_{private}_x7Kq", scenario, Project(cluster))


@pytest.mark.long
def test_region_that_was_down_erases_when_it_returns(database, room):  # noqa: F811
    async def scenario(run):
        cluster, history = run.cluster, History(run.project)
        callers = await short_call(at(run, 3), (3, 3), (PERSON, "ben"))
        before = await history.ended(callers[0].session, callers)
        await history.has_usage(before["session"])
        assert 3 in nodes_with(cluster, PERSON)
        cluster.node(3).kill()

        assert (await history.cli("erase", "--identity", PERSON, "--wait"))["pending_nodes"] == [3]
        assert nodes_with(cluster, PERSON) == {3}
        await restart(cluster, 3)

        await assert_gone(history, PERSON, seconds=30)
        await history.shows(callers[0].session, lambda shown: stays(shown) == [("ben", callers[1].sid)])
        await history.has_usage(before["session"])

    with storing(database, regions=["fra", "nyc", "sin"]) as cluster:
        play(room, scenario, Project(cluster))


@pytest.mark.long
def test_erasure_during_an_outage_of_the_database_reaches_it_later(postgres, room):  # noqa: F811
    async def scenario(run):
        history = History(run.project)
        callers = await short_call(run, (1, 1), (PERSON, "ben"))
        before = await history.ended(callers[0].session, callers)
        assert run.cluster.database.has(PERSON)
        with postgres.down():
            buffered = await short_call(run, (1, 1), (PERSON, "carl"))
            # The command may fail, but then it must say so. The operator repeats it.
            try:
                await history.cli("erase", "--identity", PERSON)
                is_accepted = True
            except AssertionError:
                is_accepted = False
        await history.lists([buffered[0].session], "--identity", "carl")
        if not is_accepted:
            await history.cli("erase", "--identity", PERSON)
        await history.lists([], "--identity", PERSON)
        assert not run.cluster.database.has(PERSON)
        assert stays(await history.cli("show", before["session"]["id"])) == [("ben", callers[1].sid)]

    with storing(postgres.create_database(), nodes=1) as cluster:
        play(room, scenario, Project(cluster))


@pytest.mark.long
def test_erasure_takes_one_session_or_one_projects_person_and_leaves_a_running_call(database, room):  # noqa: F811
    async def scenario(acme, beta):
        history, other = History(acme.project), History(beta.project)
        first, kept = [await short_call(run, identities=(PERSON, "ben")) for run in (acme, beta)]
        second = await short_call(acme, identities=("private-carl", "private-dora"), room="private-room")
        sessions = [(await history.ended(callers[0].session, callers))["session"] for callers in (first, second)]
        untouched, usage = await other.ended(kept[0].session, kept), await history.has_usage(*sessions)
        assert files_with(acme.cluster, "private-")

        assert (await other.cli("erase", "--session", second[0].session))["sessions"] == 0
        assert (await history.cli("erase", "--identity", PERSON[:-1]))["sessions"] == 0
        assert await history.ids("--identity", PERSON) == [first[0].session] and len(await history.ids()) == 2
        assert (await history.cli("erase", "--session", second[0].session, "--wait"))["sessions"] == 1
        await assert_gone(history, "private-")
        assert await history.ids() == [first[0].session] and await history.cli("usage") == usage

        running = [await Caller.join(acme, 1, identity) for identity in (PERSON, "ben")]
        await talk(*running)
        await history.lists([running[0].session, first[0].session], "--identity", PERSON)
        erased = await history.cli("erase", "--identity", PERSON)
        assert [text for text in erased["remains"] if running[0].session in text or room in text], erased
        await history.shows(first[0].session, lambda shown: stays(shown) == [("ben", first[1].sid)], 3)
        await running[0].receives()
        await hang_up(acme, *running)
        assert not running[0].named("reconnecting")
        assert await other.cli("show", kept[0].session) == untouched

        later = await short_call(acme, identities=(PERSON, "ben"))
        shown = await history.ended(later[0].session, later)
        assert_times(shown, later)
        assert_bytes(shown, later)

    with storing(database, nodes=1) as cluster:
        play(room, scenario, Project.create(cluster, "acme"), Project.create(cluster, "beta"))
