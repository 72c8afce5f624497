"""Real voice agents of both frameworks hold a call with a tool call, and all that they upload is read back."""

import asyncio
import contextlib
import io

import av
import numpy
import pytest
from balancer import Balancer
from cluster import free_port
from history import soon, storing
from media import until, without_sdk_logs
from projects import OK, Project, rpc
from talkers import AGENT_HERTZ, CALLER_HERTZ, PROGRAMS, TRANSCRIPT, Talker, converse
from test_balancer_files import balancing, nginx
from uploads import RECORDING_ON, Insights

pytestmark = pytest.mark.alone("an agent that waits for a CPU drops sound, and has slow turns")

FRAMEWORKS = pytest.mark.parametrize("framework", PROGRAMS)
SLOW_SECONDS = 2
# These bytes are near the start of the audio.
AUDIO_MARK = b"OpusTags"


@pytest.fixture(autouse=True)
def quiet_sdk():
    with without_sdk_logs():
        yield


@pytest.fixture
def cluster():
    with storing(None, RECORDING_ON, default_settings=False) as cluster:
        yield cluster


def spoken(items):
    """Yields the items of Cloud's transcript as `TRANSCRIPT` has them."""
    for item in items:
        match item:
            case {"message": {"role": role, "text": text}}:
                yield role.removeprefix("ROLE_").lower(), text
            case {"toolCall": {"name": name}}:
                yield "tool_call", name
            case {"toolResult": {"name": name}}:
                yield "tool_result", name


def sentences(audio):
    """Returns the channel and the pitch of each sound in a recording, in order."""
    with av.open(io.BytesIO(audio)) as file:
        assert (file.format.name, file.streams.audio[0].codec_context.name) == ("ogg", "opus")
        channels = numpy.concatenate([frame.to_ndarray() for frame in file.decode(audio=0)], axis=1)
    sounds, size = [], 4_800
    for at in range(0, channels.shape[1] - size, size):
        for side, samples in zip(("left", "right"), channels[:, at : at + size], strict=True):
            if samples.std() > 0.1:
                sound = side, 20 * round(numpy.abs(numpy.fft.rfft(samples)).argmax() / 2)
                sounds += [sound] * (sounds[-1:] != [sound])
    return sounds


async def assert_uploaded(insights, call, has_audio=True):
    async def check():
        transcript = await insights.listed(call.session, "transcript")
        assert list(spoken(transcript)) == TRANSCRIPT
        (asked,), (found,) = ([one[kind] for one in transcript if kind in one] for kind in ("toolCall", "toolResult"))
        assert ("4711" in asked["arguments"], "Monday" in found["output"], asked["callId"]) == (True, True, found["callId"])
        # Only the chat items have the instructions, and the spans do not.
        assert [one["configUpdate"]["instructions"] for one in transcript if "configUpdate" in one] == ["Help with orders."]

        spans = await insights.listed(call.session, "traces")
        names, ids = [one["name"] for one in spans], {one["spanId"] for one in spans}
        counts = {"job_entrypoint": 1, "agent_session": 1, "user_turn": 2, "agent_turn": 3, "llm_node": 3, "function_tool": 1, "tts_node": 3}
        assert {name: names.count(name) for name in counts} == counts
        assert len(ids) == len(spans) and all(one["attributes"]["job_id"] == call.job for one in spans)
        assert not [one["name"] for one in spans if one.get("parentSpanId") and one["parentSpanId"] not in ids], "a parent is missing"

        warnings = await insights.listed(call.session, "logs", {"logLevels": "LOG_LEVEL_WARN"})
        assert [one["message"] for one in warnings].count("order 4711 is late") == 1
        points = await insights.listed(call.session, "metrics", {"names": "gen_ai.invoke_agent.duration"})
        assert sum(int(one["histogram"]["count"]) for one in points) == 3

        audio, agent, caller = await insights.file(call.session), ("right", AGENT_HERTZ), ("left", CALLER_HERTZ)
        assert (audio and sentences(audio)) == ([agent, caller, agent, caller, agent] if has_audio else None)
        if has_audio:
            assert b"Where is my order 4711?" in await insights.file(call.session, fileType="RECORDING_FILE_TYPE_CHAT_HISTORY")

    await soon(check, 15)


async def slow_turn(project, call, part):
    """Returns the first of the call's two turns, which must be slow because of `part`."""
    status, conversation = await rpc(project.cluster, "GetConversation", {"session_id": call.session}, project=project.id)
    assert status == OK and [(one["kind"], one.get("name") or one["text"]) for one in conversation["items"] if one["kind"] in dict(TRANSCRIPT)] == TRANSCRIPT
    slow, _ = conversation["turns"]
    parts = dict(slow["delay"])
    assert parts.pop("total_ms") == sum(parts.values()) and max(parts, key=parts.get) == part and parts[part] >= 1000 * SLOW_SECONDS, slow
    assert {"tools_ms": "find_order", "model_ms": "model"}[part] in slow["sentence"]
    return slow


async def assert_on_agents_page(project, call, slow, name):
    async def check():
        _, delays = await rpc(project.cluster, "GetAgentDelays", {"agent_name": name}, project=project.id, node=2)
        assert delays["all"].get("turns") == 2, delays
        assert (delays["slowest"][0]["session_id"], delays["slowest"][0]["turn"]["span_id"]) == (call.session, slow["span_id"])

    await soon(check)
    _, foreign = await rpc(project.cluster, "GetAgentDelays", project=Project.create(project.cluster, "other").id)
    assert not foreign.get("agent_names") and not foreign.get("slowest"), foreign


def test_agents_of_both_frameworks_upload_their_calls_without_the_api_secret(cluster):
    project = Project.create(cluster, "acme")
    token = cluster.cli("token", "create", "--agent", "--quiet", "--api-key", project.key, "--api-secret", project.secret).stdout.strip()

    async def hold(framework):
        async with Talker(framework).running(cluster.url(1), framework, token=token, uploads_url=cluster.url(2)) as worker:
            call = await converse(worker, cluster.url(3), framework, tool_delay=SLOW_SECONDS, project=project)
        await assert_uploaded(Insights(project, 3), call)
        await slow_turn(project, call, "tools_ms")

    async def scenario():
        await asyncio.gather(*map(hold, PROGRAMS))

    asyncio.run(scenario())


@pytest.mark.long
@FRAMEWORKS
def test_agent_with_an_api_key_uploads_its_call_and_its_words_show_during_it(cluster, room, framework):
    insights = Insights(Project(cluster), 2)

    async def has_words(anna):
        async def check():
            # Node's spans lack the words of `say`, so its greeting comes only with the chat items.
            assert list(spoken(await insights.listed(await anna.room.sid, "transcript"))) == TRANSCRIPT[framework == "node" :]

        await soon(check, 10)

    async def scenario():
        async with Talker(framework).running(cluster.url(1), framework) as worker:
            call = await converse(worker, cluster.url(1), room, model_delay=SLOW_SECONDS, at_end=has_words)
        await assert_uploaded(insights, call)
        await assert_on_agents_page(insights.project, call, await slow_turn(insights.project, call, "model_ms"), framework)

    asyncio.run(scenario())


@pytest.mark.long
@FRAMEWORKS
def test_call_is_whole_although_its_node_is_killed_during_it(cluster, room, framework):
    room, front = cluster.room_on(1, room), Balancer([cluster.node(1).port])

    async def kill(anna):
        assert list(cluster.homes(room).values()) == [1, 1]
        front.add(cluster.node(2).port)
        cluster.node(1).kill()
        await until(lambda: anna.named("reconnected"), 60, "the caller resumes")
        await asyncio.to_thread(cluster.wait, lambda: 1 not in cluster.homes(room).values(), 60, "the agent resumes")
        # The agent gives no sign when it hears again.
        await asyncio.sleep(3)

    async def scenario():
        await front.start()
        async with Talker(framework).running(front.url, framework, token=Project(cluster).signed(video={"agent": True})) as worker:
            call = await converse(worker, front.url, room, during=kill)
        await assert_uploaded(Insights(Project(cluster), 3), call)

    asyncio.run(scenario())


class Tripwire(Balancer):
    """Leads to one node. If no node is killed yet, it kills that one once it has a request up to the bytes `mark`."""

    def __init__(self, cluster, number, mark):
        super().__init__([cluster.node(number).port])
        self.cluster, self.node, self.mark = cluster, cluster.node(number), mark

    async def copy(self, reader, writer):
        read = reader.read

        async def read_until_mark(size):
            before, mark, _ = (data := await read(size)).partition(self.mark)
            if not mark or any(node.killed for node in self.cluster.nodes):
                return data
            writer.write(before + mark)
            await asyncio.sleep(0.3)
            self.node.kill()
            return b""

        reader.read = read_until_mark
        await super().copy(reader, writer)


async def assert_call_with_a_kill(cluster, framework, room, uploads_url, has_audio=True):
    async with Talker(framework).running(cluster.url(3), framework, uploads_url=uploads_url) as worker:
        call = await converse(worker, cluster.url(3), cluster.room_on(3, room))
    _, survivor = (node.number for node in cluster.nodes if not node.killed)
    await assert_uploaded(Insights(Project(cluster), survivor), call, has_audio)


@pytest.mark.long
@FRAMEWORKS
@pytest.mark.parametrize("upload", ["spans", "audio"])
def test_node_that_is_killed_during_an_upload_loses_at_most_that_audio(cluster, room, framework, upload):
    """Neither framework repeats a recording whose connection has broken. No part of it may show then."""
    front = Tripwire(cluster, 1, AUDIO_MARK if upload == "audio" else b"POST /observability/traces/")

    async def scenario():
        await front.start()
        # The balancer prefers the node with fewer connections.
        front.open[cluster.node(2).port] = 100
        await assert_call_with_a_kill(cluster, framework, room, front.url, has_audio=upload != "audio")

    asyncio.run(scenario())


@pytest.mark.long
@FRAMEWORKS
def test_call_is_whole_behind_nginx_although_its_node_is_killed_during_the_audios_upload(cluster, room, framework, tmp_path):
    async def scenario():
        port = free_port()
        changes = {"server_name": f"listen 127.0.0.1:{port}; server_name"}
        for node in cluster.nodes:
            await (wire := Tripwire(cluster, node.number, AUDIO_MARK)).start()
            changes[f"10.0.0.{node.number}:7880"] = wire.url.removeprefix("http://")
        with contextlib.ExitStack() as stack:
            await asyncio.to_thread(stack.enter_context, balancing(nginx, cluster, tmp_path, changes))
            await assert_call_with_a_kill(cluster, framework, room, f"http://127.0.0.1:{port}")

    asyncio.run(scenario())
