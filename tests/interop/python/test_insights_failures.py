"""Status 200 means that an upload survives its node. An election refuses nothing, and a refusal that may pass says so."""

import asyncio
import contextlib
import itertools
import secrets
import ssl
import subprocess
import time

import aiohttp
import pytest
from history import ON_DEFAULTS, postgres, soon, storing  # noqa: F401
from projects import Project, play
from test_balancer_files import balancing, caddy, haproxy, nginx
from test_crossings_viewers import at
from test_overload import with_small_disk
from uploads import FORM, RECORDING_ON, RECORDINGS, Insights, Sample, new_session, recording, span

# Node's framework sends no recording if its transcript's request takes this long.
REQUEST_SECONDS_MAX = 10


def node_with(cluster, role):
    return cluster.node(cluster.leader() if role == "leader" else cluster.leader() % 3 + 1)


def others(cluster, node):
    return [one.number for one in cluster.nodes if one is not node]


async def assert_passing_refusals(insights, sample):
    answers = await insights.offer(sample)
    assert all(one.status == 503 and 0 < one.retry_seconds <= 10 for one in answers), answers


@pytest.mark.parametrize("role", ["leader", pytest.param("follower", marks=pytest.mark.long)])
def test_upload_with_status_200_survives_the_kill_of_its_node(room, role):
    async def scenario(run):
        node, sample = node_with(run.cluster, role), Sample(await new_session(run))
        insights = Insights(run.project, node.number)
        await insights.store(sample)
        node.kill()

        for number in others(run.cluster, node):
            await insights.at(number).has(sample)

    with storing(None, RECORDING_ON, default_settings=False) as cluster:
        play(room, scenario, Project(cluster))


@ON_DEFAULTS
@pytest.mark.parametrize(
    ("role", "fault"),
    [("leader", "killed"), *(pytest.param(role, "frozen", marks=pytest.mark.long) for role in ("leader", "follower"))],
)
def test_election_and_frozen_node_refuse_no_upload(room, role, fault):
    async def scenario(run):
        cluster, insights = run.cluster, Insights(run.project)
        node = node_with(cluster, role)
        survivors = others(cluster, node)
        running, closed = [await new_session(at(run, survivors[0]), name) for name in (room, "closed")]
        await run.must("DeleteRoom", room="closed")
        await insights.shows(closed, lambda shown: shown["session"]["ended_at_ms"])
        sent, slowest = [], 0

        async def timed(upload):
            nonlocal slowest
            began, answer = time.monotonic(), await upload
            slowest = max(slowest, time.monotonic() - began)
            assert answer.status == 200, answer

        with node.frozen() if fault == "frozen" else contextlib.nullcontext():
            if fault == "killed":
                node.kill()
            end = time.monotonic() + (8 if fault == "frozen" else 2)
            # No node has admitted these sessions before.
            async with asyncio.TaskGroup() as uploads:
                for number in itertools.takewhile(lambda _: time.monotonic() < end, itertools.cycle(survivors)):
                    sent.append(f"span-{len(sent)}")
                    for session in running, closed:
                        uploads.create_task(timed(insights.at(number).send("traces", [span(session, sent[-1])])))
                        uploads.create_task(timed(insights.at(number).send_recording(session, header={"job_id": sent[-1]}, audio=b"audio")))
                    await asyncio.sleep(0.2)
            await asyncio.to_thread(cluster.wait, lambda: int(cluster.status(survivors[0])["leader"]) in survivors, 20, "a survivor leads")

        print(f"the slowest of {4 * len(sent)} uploads took {slowest:.2f} s")
        assert slowest < REQUEST_SECONDS_MAX

        async def check():
            for number, session in itertools.product(survivors + [node.number] * (fault == "frozen"), (running, closed)):
                assert [one["name"] for one in await insights.at(number).listed(session, "traces")] == sent
                assert await insights.at(number).file(session, jobId=sent[0]) == b"audio"

        await soon(check)

    with storing(None, RECORDING_ON) as cluster:
        play(room, scenario, Project(cluster))


def test_full_disk_refuses_with_retry_info_until_it_has_space(room):
    def resize(cluster, size):
        subprocess.run(["mount", "-o", f"remount,size={size}", cluster.node(1).folder / "data"], check=True)

    async def scenario(run):
        insights, sample = Insights(run.project), Sample(await new_session(run))
        # All the space of this small disk belongs to the Raft log.
        await assert_passing_refusals(insights, sample)
        resize(run.cluster, "1g")
        await insights.has(await soon(lambda: insights.store(sample)))
        await run.must("DeleteRoom")

    with with_small_disk(1, RECORDING_ON) as (cluster, _):
        play(room, scenario, Project(cluster))


@pytest.mark.long
def test_session_of_a_silent_region_is_refused_with_retry_info(room):
    async def scenario(run):
        insights, unknown = Insights(run.project), Sample("RM_notStoredYet")
        with run.cluster.node(2).frozen():
            answer = await insights.send(*unknown.batches[0])
            assert answer.status == 503 and answer.retry_seconds, answer
        await soon(lambda: insights.answers(unknown, 404))

    with storing(None, RECORDING_ON, regions=["fra", "nyc"], default_settings=False) as cluster:
        play(room, scenario, Project(cluster))


@pytest.mark.long
@pytest.mark.parametrize("outage", ["frozen", "down"])
def test_uploads_are_taken_while_postgresql_is_away_and_survive_their_node(postgres, outage, room):  # noqa: F811
    async def scenario(run):
        insights, before = Insights(run.project, 2), await new_session(run)
        await insights.shows(before, bool)
        with getattr(postgres, outage)():
            samples, began = [Sample(before), Sample(await new_session(run, "during"))], time.monotonic()
            for sample in samples:
                await insights.store(sample)
            assert time.monotonic() - began < REQUEST_SECONDS_MAX
            run.cluster.node(2).kill()
        for sample in samples:
            await insights.at(3).has(sample)

    with storing(postgres.create_database(), RECORDING_ON, default_settings=False) as cluster:
        play(room, scenario, Project(cluster))


@pytest.mark.long
@pytest.mark.parametrize("program", [nginx, haproxy, caddy])
def test_balancer_files_pass_the_recording_of_an_hour(program, room, tmp_path):
    async def scenario(run):
        session, audio = await new_session(run), secrets.token_bytes(35_000_000)
        headers = {"Authorization": f"Bearer {run.project.signed(observability={'write': True})}", "Content-Type": FORM}
        trust = ssl.create_default_context(cafile=tmp_path / "ca.pem")

        async with aiohttp.request("POST", url.replace("wss", "https") + RECORDINGS, data=recording(session, audio=audio), headers=headers, ssl=trust) as response:
            assert response.status == 200

        async def check():
            assert await Insights(run.project).file(session) == audio, "the audio differs"

        await soon(check)

    with storing(None, RECORDING_ON, default_settings=False) as cluster, balancing(program, cluster, tmp_path, {}) as url:
        play(room, scenario, Project(cluster))
