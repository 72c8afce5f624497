"""Usage agrees with the clients' own count, for each kind of participant, and survives a restore."""

import asyncio
import base64
import json
import math
import shutil

import pytest
from differential.clients import signal
from history import (
    ON_DEFAULTS,
    Caller,
    History,
    assert_bytes,
    assert_seconds,
    assert_times,
    database,  # noqa: F401
    events_of,
    hang_up,
    now_ms,
    postgres,  # noqa: F401
    report,
    restart,
    short_call,
    stays,
    storing,
    talk,
    totals,
)
from projects import Project, play
from test_projects import accept, register
from whip import libdatachannel, write_clip

pytestmark = [pytest.mark.long, ON_DEFAULTS]

RTP_HEADER, FRAGMENT = 12, 1200


def kinds(usage):
    """Returns the totals of each kind of participant, over all days."""
    listed = [one for day in usage["days"] for one in day["kinds"]]
    return {kind: {name: sum(one[name] for one in listed if one["kind"] == kind) for name in totals(usage)} for kind in {one["kind"] for one in listed}}


def test_seconds_and_bytes_of_audio_video_and_data_are_those_of_the_clients(database, room):  # noqa: F811
    async def scenario(run):
        history = History(run.project)
        callers = anna, ben, carl = [await Caller.join(run, node, identity) for node, identity in enumerate(("anna", "ben", "carl"), 1)]
        await talk(ben, carl)
        await anna.publish_counter(640, 360, simulcast=True)
        for _ in range(90):
            await asyncio.gather(carl.send_data(5), ben.room.local_participant.publish_data(bytes(1000), reliable=False), asyncio.sleep(1))
        running = await history.cli("usage")
        assert 3 * 87 <= running["connection_seconds"] <= sum(now_ms() - caller.asked_ms for caller in callers) / 1000
        # Statistics show within twelve seconds.
        assert running["bytes_in"] > sum([(await caller.count()).bytes_in for caller in callers]) * (1 - 12 / 90)
        await hang_up(run, *callers)

        shown = await history.ended(anna.session, callers)
        assert_times(shown, callers)
        assert_bytes(shown, callers)
        for figures in shown["session"], await history.has_usage(shown["session"]):
            assert_seconds(figures, callers)

    with storing(database, colocate=False) as cluster:
        play(room, scenario, Project(cluster))


def test_viewer_and_agent_count_as_their_kinds_and_a_forwarded_participant_counts_once(database, room):  # noqa: F811
    async def scenario(run):
        history = History(run.project)
        host = await Caller.join(run, 1, "host")
        worker = await register(run, "helper")
        await run.must("CreateDispatch", agent_name="helper")
        assignment = await accept(worker)
        agent = await Caller.join(run, 2, "agent", jwt=assignment.token)
        agent.identity = agent.room.local_participant.identity
        viewer = await Caller.join(run, 3, "viewer", canPublish=False)
        listener = await Caller.join(run, 2, "listener", room="overflow")
        await run.must("ForwardParticipant", identity="host", destination_room="overflow")
        await talk(host, agent)
        await asyncio.gather(viewer.receives(), listener.receives())
        assert "viewer" not in await asyncio.to_thread(run.cluster.homes, room)
        assert (await history.get(history.sessions_path, jwt=assignment.token))[0] == 403
        await asyncio.sleep(60)
        await hang_up(run, host, agent, viewer, listener)

        shown, overflow = await history.ended(host.session, [host, agent, viewer]), await history.ended(listener.session, [listener])
        assert [one["kind"] for one in shown["participants"]] == ["standard", "agent", "viewer"]
        assert await history.ids("--identity", "viewer") == [host.session]
        assert_times(shown, [host, agent, viewer])
        assert_bytes(shown, [host, agent, viewer])
        assert_bytes(overflow, [listener])
        assert_seconds(overflow["session"], [listener])
        usage = await history.has_usage(shown["session"], overflow["session"])
        assert_seconds(usage, [host, agent, viewer, listener])
        callers = {"standard": [host, listener], "agent": [agent], "viewer": [viewer]}
        assert kinds(usage).keys() == callers.keys()
        for kind, figures in kinds(usage).items():
            assert abs(figures["connection_seconds"] - sum(one.seconds for one in callers[kind])) < 1.5, kind
            for name in "bytes_in", "bytes_out":
                assert figures[name] == pytest.approx(sum(getattr(one, name) for one in callers[kind]), rel=0.02), (kind, name)
        assert [one["type"] for one in shown["events"] if "job" in one["type"]] == ["agent_job_started", "agent_job_ended"]

    with storing(database, {"room": {"audience_after": 1}}, colocate=False) as cluster:
        play(room, scenario, Project(cluster))


def test_moved_participant_counts_in_one_room_at_a_time(database, room):  # noqa: F811
    async def scenario(run):
        history = History(run.project)
        anna = await Caller.join(run, 1, "anna")
        await anna.send_data(100)
        await asyncio.sleep(3)
        sent, asked_ms = (await anna.count()).bytes_in, now_ms()
        await run.must("MoveParticipant", identity="anna", destination_room="second")
        await asyncio.sleep(3)
        await anna.send_data(50)
        await run.must("DeleteRoom")
        anna.room_name = "second"
        await hang_up(run, anna)

        await history.shows(anna.session, lambda shown: shown["session"]["ended_at_ms"])
        second, first = [await history.ended(sid) for sid in await history.ids("--identity", "anna")]
        (before,), (after,) = first["participants"], second["participants"]
        assert before["reason"] == "migration" and asked_ms <= before["left_at_ms"] <= after["joined_at_ms"] <= asked_ms + 1000
        assert (before["bytes_in"], after["bytes_in"]) == pytest.approx((sent, anna.bytes_in - sent), rel=0.02)
        usage = await history.has_usage(first["session"], second["session"])
        assert abs(usage["connection_seconds"] - anna.seconds) < 1.5

    with storing(database, nodes=1) as cluster:
        play(room, scenario, Project(cluster))


def test_whip_encoder_counts_as_an_ingress(database, room, tmp_path):  # noqa: F811
    clip = write_clip(tmp_path)
    frames = [base64.b64decode(frame) for track in json.loads(clip.read_text()).values() for frame in track]
    # The clip lasts a second.
    per_second = sum(len(frame) + RTP_HEADER * math.ceil(len(frame) / FRAGMENT) for frame in frames)

    async def scenario(run):
        history = History(run.project)
        ingress = await run.must("CreateIngress", input_type="WHIP_INPUT", room_name=room, participant_identity="obs")
        async with libdatachannel(f"{run.cluster.url(2)}/w", ingress.stream_key, clip):
            began_ms = now_ms()
            await asyncio.sleep(30)
            seconds = (now_ms() - began_ms) / 1000
        await run.must("DeleteRoom")

        (sid,) = await history.ids("--identity", "obs")
        shown = await history.ended(sid)
        (stay,) = shown["participants"]
        assert (stay["kind"], stay["bytes_out"], [hop["kind"] for hop in stay["hops"]]) == ("ingress", 0, ["uplink"])
        assert events_of(shown, "obs").count("track_published") == 2
        report("bytes_in of obs", stay["bytes_in"], per_second * seconds)
        assert stay["bytes_in"] == pytest.approx(per_second * seconds, rel=0.02)
        assert (stay["left_at_ms"] - stay["joined_at_ms"]) / 1000 == pytest.approx(seconds, rel=0.01)
        usage = await history.has_usage(shown["session"])
        assert kinds(usage) == {"ingress": totals(usage)}

    with storing(database) as cluster:
        play(room, scenario, Project(cluster))


def test_viewers_beyond_the_first_500_count_only_in_the_totals(database, room):  # noqa: F811
    async def scenario(run):
        history = History(run.project)
        host, viewers = await Caller.join(run, 1, "host"), []
        times = [now_ms()]
        for count in range(520):
            viewers.append(await signal(run, f"viewer-{count}", canPublish=False))
            times.append(now_ms())
        await asyncio.sleep(5)
        least = sum(now_ms() - joined for joined in times[1:]) / 1000
        await run.must("DeleteRoom")
        for viewer in viewers:
            await viewer.next("leave")
        most = sum(now_ms() - asked for asked in times[:-1]) / 1000

        shown = await history.ended(host.session)
        assert [identity for identity, _ in stays(shown)] == sorted(["host", *(f"viewer-{count}" for count in range(500))])
        assert (shown["unlisted_viewers"], shown["session"]["participants"]) == (20, 521)
        assert least - 1 <= kinds(await history.has_usage(shown["session"]))["viewer"]["connection_seconds"] <= most + 1

    with storing(database, {"room": {"audience_after": 1}}, nodes=1) as cluster:
        play(room, scenario, Project(cluster))


def test_usage_returns_from_a_backup_and_grows_from_there(database, room, tmp_path):  # noqa: F811
    async def scenario(run):
        history, node = History(run.project), run.cluster.node(1)
        callers = await short_call(run)
        first = (await history.ended(callers[0].session, callers))["session"]
        usage = await history.has_usage(first)
        run.cluster.cli("cluster", "backup", str(tmp_path / "backup"), "--config", str(node.config))
        node.kill()
        shutil.rmtree(node.folder / "data")

        run.cluster.cli("cluster", "restore", str(tmp_path / "backup"), "--config", str(node.config))
        await restart(run.cluster, 1)

        assert (await history.has_usage(first))["days"] == usage["days"]
        callers = await short_call(run)
        await history.has_usage(first, (await history.ended(callers[0].session, callers))["session"])

    with storing(database, nodes=1) as cluster:
        play(room, scenario, Project.create(cluster, "acme"))
