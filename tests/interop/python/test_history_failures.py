"""A call stays whole in the history, and counts once, when nodes and regions crash, freeze, restart or are replaced."""

import asyncio
import contextlib
import json
import re
import secrets
import shutil
import time

import pytest
from cluster import Cluster, Node, binary
from history import (
    CRASH_LOSS,
    ENGINES,
    ON_DEFAULTS,
    POSTGRES_IS_LONG,
    Caller,
    History,
    assert_bytes,
    assert_seconds,
    assert_times,
    database,  # noqa: F401
    events_of,
    expected_bytes,
    facts,
    hang_up,
    history_settings,
    now_ms,
    postgres,  # noqa: F401
    restart,
    short_call,
    soon,
    stays,
    storing,
    talk,
    totals,
)
from launcher import enrol, spawn
from media import until
from networks import Networks
from postgres_server import Postgres
from projects import TIMEOUT, Project, play
from test_crossings_viewers import at
from test_diagnosis import DIRECT_UDP, DOWNLINK, HOPS, answer, command_in, losing, python_clients, says
from uploads import RECORDING_ON, Insights, Sample

pytestmark = ON_DEFAULTS

FRA, NYC, SIN = 1, 2, 3


async def kill_home(cluster, number, caller):
    """Kills a caller's node, and waits until it receives again. Returns the seconds of its bytes that may be missing."""
    killed_ms = now_ms()
    cluster.node(number).kill()
    await until(lambda: caller.named("reconnected"), TIMEOUT, f"{caller.identity} resumes")
    # Until then, the client has counted packets that no node has received.
    seconds = (now_ms() - killed_ms) / 1000
    await caller.receives()
    return CRASH_LOSS + seconds


def assert_names_the_crash(shown):
    """The last statistics of node 1 have died with it."""
    assert ["node 1" in gap["reason"] for gap in shown["gaps"]] == [True] and not shown["diagnosis"].startswith("good"), (shown["gaps"], shown["diagnosis"])


async def all_show(history, nodes, shown, **usage):
    """After a crash, `usage` has the expected bytes. A node may have stored its usage later than its last statistics."""
    for node in nodes:
        await history.at(node).shows(shown["session"]["id"], lambda other: facts(other) == facts(shown))
        await history.at(node).has_usage(shown["session"], **usage)


@POSTGRES_IS_LONG
def test_call_is_whole_after_a_kill_during_it_and_a_restart_of_all_nodes(database, room):  # noqa: F811
    async def scenario(run):
        cluster, history = run.cluster, History(run.project, 2)
        callers = anna, _ = [await Caller.join(at(run, 2), 1, "anna", then=3), await Caller.join(run, 2, "ben")]
        await talk(*callers)
        lost = await kill_home(cluster, 1, anna)
        await anna.send_data(20)
        await hang_up(run, *callers)

        shown = await history.ended(anna.session, callers)
        assert_times(shown, callers)
        assert_bytes(shown, callers, {"anna": lost})
        assert [events_of(shown, "anna").count(f"participant_{what}") for what in ("joined", "left")] == [1, 1]
        # A standby on node 2 may take her over before her resume reaches node 3.
        takeovers = [one["text"] for one in shown["events"] if one["type"] == "participant_resumed"]
        assert re.fullmatch(r"from node 1 to node (2: crashed; from node 2 to node )?3: (crashed|moved)", "; ".join(takeovers)), takeovers
        assert_names_the_crash(shown)

        for number in 2, 3:
            cluster.node(number).kill()
        await restart(cluster, 1, 2, 3)
        await all_show(history, (1, 2, 3), shown, **expected_bytes(callers, {"anna": lost}))

    with storing(database, colocate=False) as cluster:
        play(room, scenario, Project(cluster))


@pytest.mark.long
def test_long_call_counts_once_through_a_kill_and_a_drain(database, room):  # noqa: F811
    async def scenario(run):
        cluster, history = run.cluster, History(run.project, 3)
        callers = anna, ben = [await Caller.join(at(run, 3), 1, "anna", then=3), await Caller.join(run, 2, "ben", then=3)]
        await talk(*callers)
        await asyncio.sleep(28)
        lost = await kill_home(cluster, 1, anna)
        await restart(cluster, 1)
        await asyncio.sleep(12)
        await asyncio.to_thread(cluster.node(2).stop)
        await until(lambda: ben.named("reconnected"), TIMEOUT, "ben has moved")
        await restart(cluster, 2)
        await asyncio.sleep(20)
        await hang_up(run, *callers)

        shown = await history.ended(anna.session, callers)
        assert_times(shown, callers)
        assert_seconds(shown["session"], callers)
        assert_bytes(shown, callers, {"anna": lost})
        assert_names_the_crash(shown)
        await all_show(history, (1, 2, 3), shown, **expected_bytes(callers, {"anna": lost}))

    with storing(database, colocate=False) as cluster:
        play(room, scenario, Project(cluster))


@pytest.mark.long
def test_call_that_dies_with_all_nodes_counts_until_then(database, room):  # noqa: F811
    async def scenario(run):
        cluster, history = run.cluster, History(run.project)
        callers = [await Caller.join(run, 1, "anna"), await Caller.join(run, 2, "ben")]
        await talk(*callers)
        await asyncio.sleep(25)
        for caller in callers:
            (await caller.count()).left_ms = now_ms()
        for node in cluster.nodes:
            node.kill()
        await asyncio.gather(asyncio.sleep(20), *(caller.close() for caller in callers))
        await restart(cluster, 1, 2, 3)

        await history.shows(callers[0].session, lambda shown: all(one["left_at_ms"] for one in shown["participants"]), 120)
        await run.api("DeleteRoom")
        shown = await history.ended(callers[0].session, callers)
        assert stays(shown) == [(caller.identity, caller.sid) for caller in callers]
        lost = dict.fromkeys(("anna", "ben"), CRASH_LOSS)
        assert_bytes(shown, callers, lost)
        own = sum(caller.seconds for caller in callers)
        assert own - 2 * CRASH_LOSS <= shown["session"]["connection_seconds"] <= own * 1.01 + 1, own
        await all_show(history, (1, 2, 3), shown, **expected_bytes(callers, lost))

    with storing(database, colocate=False) as cluster:
        play(room, scenario, Project(cluster))


def add_node(cluster, old):
    """Adds a node with an empty disk, and returns it."""
    new = Node(len(cluster.nodes) + 1, cluster.folder, default_settings=True)
    cluster.nodes.append(new)
    new.write_config([old.cluster_address], cluster.settings)
    enrol(new.config, old.cluster_address)
    new.start()
    cluster.wait(new.healthy, TIMEOUT, f"node {new.number} is healthy")
    return new


def replace(cluster, old):
    """Adds a node. Then stops and removes the old one, and destroys its disk."""
    new = add_node(cluster, old)
    old.stop()
    old.killed = True
    shutil.rmtree(old.folder / "data")
    cluster.cli("cluster", "remove", str(old.number), "--config", str(new.config))
    cluster.wait(lambda: [one["role"] for one in cluster.status(new.number)["nodes"]] == ["voter"] * 3, TIMEOUT, "three voters remain")


@pytest.mark.long
def test_call_is_whole_after_the_replacement_of_all_three_machines(database, room):  # noqa: F811
    async def scenario(run):
        cluster, history = run.cluster, History(run.project)
        callers = await short_call(run, (1, 2), seconds=6)
        shown = await history.ended(callers[0].session, callers)
        assert_bytes(shown, callers)
        # With a new snapshot and no older log, the new nodes cannot learn the call from Raft.
        for number in 1, 2, 3:
            cluster.admin("snapshot", "--purge-log", node=number)

        for old in cluster.nodes[:3]:
            await asyncio.to_thread(replace, cluster, old)

        await all_show(history, (4, 5, 6), shown)
        assert (await history.at(6).cli("show", callers[0].session))["gaps"] == []
        for number in 4, 5:
            cluster.node(number).kill()
        await all_show(history, [6], shown)

    with storing(database, colocate=False) as cluster:
        play(room, scenario, Project(cluster))


@pytest.mark.long
def test_stopping_node_waits_while_its_successor_takes_a_large_history(room):
    async def scenario(run):
        cluster, insights = run.cluster, Insights(run.project)
        callers = await short_call(run, (1, 2))
        sample = await insights.store(Sample(callers[0].session, audio=secrets.token_bytes(150_000_000)))
        await insights.at(2).has(sample)
        old = cluster.node(1)
        new = await asyncio.to_thread(add_node, cluster, old)

        began, stop = time.monotonic(), asyncio.create_task(asyncio.to_thread(old.stop))
        # The pauses slow the copy on any machine, and are too short to count as a failure.
        while not stop.done() and time.monotonic() < began + 8:
            with new.frozen():
                await asyncio.sleep(0.15)
            await asyncio.sleep(0.01)
        await stop
        old.killed = True
        for number in 2, 3:
            cluster.node(number).kill()
        await insights.at(new.number).has(sample)

    with storing(None, RECORDING_ON, colocate=False) as cluster:
        play(room, scenario, Project(cluster))


@pytest.mark.long
def test_reads_work_with_a_frozen_node_and_without_a_quorum(database, room):  # noqa: F811
    async def scenario(run):
        cluster, history = run.cluster, History(run.project, 3)
        callers = await short_call(run, (1, 2))
        shown = await history.ended(callers[0].session, callers)

        with contextlib.ExitStack() as frozen:
            for number in 1, 2:
                frozen.enter_context(cluster.node(number).frozen())
                # The first round meets a node that is not yet known as lost.
                for _ in range(2):
                    async with asyncio.timeout(10):
                        assert facts(await history.cli("show", callers[0].session)) == facts(shown)
                        assert await history.ids("--identity", "anna") == [callers[0].session]
                        assert [one["sessionId"] for one in await history.items(history.sessions_path)] == [callers[0].session]
                        assert totals(await history.cli("usage")) == totals(shown["session"])
                    await asyncio.sleep(2)
            assert re.search("leader|quorum|majority", await history.refusal("erase", "--identity", "carl"))
        await all_show(history, (1, 2, 3), shown)

    with storing(database, colocate=False) as cluster:
        play(room, scenario, Project(cluster))


@pytest.mark.long
def test_call_across_three_regions_counts_once_through_the_loss_and_return_of_one(database, room):  # noqa: F811
    async def scenario(run):
        cluster, history = run.cluster, History(run.project, FRA)
        local = await short_call(at(run, SIN), (SIN, SIN), ("dora", "eva"), room="local")
        earlier = await history.ended(local[0].session, local)
        carl = await Caller.join(at(run, FRA), SIN, "carl", then=NYC)
        callers = [carl, await Caller.join(run, FRA, "anna"), await Caller.join(run, NYC, "ben")]
        await talk(*callers)
        await asyncio.sleep(25)
        usage = await history.cli("usage")

        lost = await kill_home(cluster, SIN, carl)
        await asyncio.sleep(12)
        listed = await history.cli("sessions")
        ids = [one["id"] for one in listed["sessions"]]
        if database:
            assert ids == [carl.session, local[0].session]
        else:
            assert ids.count(carl.session) == 1 and [gap for gap in listed["gaps"] if "sin" in gap["reason"]], listed
        without = await history.cli("usage")
        assert without["sessions"] == 2 and all(without[name] > figure for name, figure in totals(usage).items()), (usage, without)
        await restart(cluster, SIN)
        await asyncio.sleep(20)
        await hang_up(run, *callers)

        shown = await history.ended(carl.session, callers)
        assert (shown["session"]["participants"], sorted(shown["session"]["regions"])) == (3, ["fra", "nyc", "sin"])
        assert events_of(shown, "") == ["room_created", "room_ended"]
        for caller in callers:
            assert [events_of(shown, caller.identity).count(what) for what in ("participant_joined", "track_published", "participant_left")] == [1, 1, 1]
        assert_times(shown, callers)
        assert_seconds(shown["session"], callers)
        assert_bytes(shown, callers, {"carl": lost})
        for node in FRA, NYC, SIN:
            await history.at(node).lists([carl.session, local[0].session])
            await history.at(node).shows(carl.session, lambda other: facts(other) == facts(shown))
            usage = await history.at(node).has_usage(shown["session"], earlier["session"], **expected_bytes(callers + local, {"carl": lost}))
            assert_seconds(usage, callers + local)

    with storing(database, regions=["fra", "nyc", "sin"]) as cluster:
        play(room, scenario, Project(cluster))


def restart_inside(networks, settings):
    """Kills the nodes of `networks`, and starts them with further settings."""
    for process in networks.processes:
        process.kill()
        process.wait()
    networks.processes.clear()
    for name in "node1", "node2":
        config = networks.folder / f"{name}.yaml"
        config.write_text(json.dumps(json.loads(config.read_text()) | settings))
        networks.processes.append(spawn(config, config.with_suffix(".log"), networks.within(name)))
    for name in "node1", "node2":
        Cluster.wait(lambda name=name: networks.run(name, binary(), "admin", "status"), TIMEOUT, f"{name} is healthy")


@pytest.mark.long
@pytest.mark.parametrize("engine", ENGINES)
def test_call_with_loss_is_still_bad_after_its_nodes_restart(engine, room, tmp_path):
    networks = Networks(tmp_path, colocate=False)
    participant = command_in(networks, "node2", room)

    def history(*words):
        return json.loads(networks.run("node2", binary(), "history", "--json", *words))

    async def check():
        sessions = history("sessions", "--identity", "ben")["sessions"]
        assert len(sessions) == 1
        shown, stats = history("show", sessions[0]["id"]), json.loads(participant("ben", "--json"))
        by_identity = {one["identity"]: one for one in shown["participants"]}
        assert by_identity["ben"]["left_at_ms"] and stats["session_id"] == sessions[0]["id"]
        for subject in shown, by_identity["ben"], stats:
            assert re.match(rf"bad {DOWNLINK}: up to \d+ % loss", subject["diagnosis"]), subject["diagnosis"]
        (downlink,) = (hop for hop in by_identity["ben"]["hops"] if hop["kind"] == "downlink")
        # The share of an interval with a dozen packets is chance.
        assert 5 < max(downlink["history"], key=lambda one: (one["loss_percent"] or 0) * one["packets"])["loss_percent"] < 30
        assert "loss" not in by_identity["anna"]["diagnosis"]
        return downlink

    async def scenario(inside):
        async with python_clients(inside, room):
            with losing(networks, *HOPS[DOWNLINK]):
                await answer(participant, "ben", says(f"bad {DOWNLINK}: up to"))
        await soon(check)
        await asyncio.sleep(3)
        before = await check()
        restart_inside(networks, {})
        assert await soon(check) == before

    with contextlib.ExitStack() as stack:
        stack.callback(networks.stop)
        networks.start()
        if engine == "postgres":
            server = networks.call("router", lambda: stack.enter_context(Postgres.running("198.18.1.254")))
            restart_inside(networks, history_settings(server.create_database()))
        asyncio.run(scenario(stack.enter_context(networks.clients(DIRECT_UDP, has_ipv4=True))))
