"""An agent's conversation and delays in the console, in Chromium. Real agents show that the page names the cause of a pause.
The other tests upload a script, which has exact times.

The long tests write screenshots to `artifacts/console`, and `pytest -s` prints how fast an hour's call opens."""

import asyncio
import contextlib
import dataclasses
import io
import itertools
import json
import re
import statistics
import subprocess
import sys
import threading
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import aiohttp
import av
import pytest
from cluster import Cluster, binary
from history import now_ms, rfc3339
from join_latency import CLIENTS, SERVERS, add_namespace, forward, start_server
from livekit import api
from livekit.protocol.metrics import MetricsRecordingHeader
from media import Client
from networks import Networks
from playwright.async_api import Locator, Route, expect
from projects import Project, running
from talkers import TRANSCRIPT, Talker, converse
from test_console import MARKUP, Console, console_at, quiet_sdk  # noqa: F401
from test_console_history import WITH_AND_WITHOUT_SCREENSHOTS, calls_of, join, signed_in
from test_console_projects import change

pytestmark = pytest.mark.alone("uses a browser")

CURRENT = ".transcript > [aria-current=true]"
# A scripted turn begins with the caller's words. Its pause has 500 ms for the end of turn, the model's time, 200 ms for a tool and 100 ms for the voice.
TURN_MS, QUESTION_MS, ANSWER_MS, MODEL_MS = 6000, 1000, 1000, 300


@pytest.fixture(scope="module")
def node() -> Iterator[Cluster]:
    with running(nodes=1) as cluster:
        yield cluster


async def check_cause(console: Console, project: str, session: str, cause: str) -> None:
    """The page of a real call names `cause` for the pause after the caller's first question."""
    await console.open("call", project=project, session=session)
    await console.shows(".transcript", *(text for _, text in TRANSCRIPT[:5]))
    turn = console.page.locator(".transcript .turn").first
    await expect(turn.locator(".cause")).to_have_text(re.compile(rf"The largest part of this pause of [\d.]+ s was {cause}, with [23]\.\d s\."))
    await expect(console.page.locator(".lane .bar.slow").first).to_be_visible()
    await console.page.get_by_text("Your order arrives on Monday.").click()
    await console.shows(CURRENT, "Your order arrives")
    await expect(console.page.locator("audio")).to_have_js_property("readyState", 4)
    assert await position(console.page.locator("audio")) > 2
    await console.page.evaluate("scrollTo(0, 0)")
    await console.check_layout(cause.split()[1])
    await turn.get_by_role("button", name="Spans and logs").click()
    await console.shows(".records", "agent_turn", "llm_node", "function_tool", "tts_node", "Logs", "order 4711 is late")
    await console.check_layout(f"{cause.split()[1]}-spans")
    await console.page.get_by_role("link", name="Delays of desk").click()
    await console.shows("#slowest tr", "desk", f"was {cause}")


@pytest.mark.parametrize(
    ("framework", "delay", "cause"),
    [
        pytest.param("python", "model_delay", "the model", id="python-model"),
        pytest.param("python", "tool_delay", "the tool find_order", id="python-tool", marks=pytest.mark.long),
        pytest.param("node", "model_delay", "the model", id="node-model", marks=pytest.mark.long),
        pytest.param("node", "tool_delay", "the tool find_order", id="node-tool", marks=pytest.mark.long),
    ],
)
def test_the_page_names_a_slow_model_or_tool(node: Cluster, request: pytest.FixtureRequest, framework: str, delay: str, cause: str) -> None:
    room = f"{framework}-{delay}"
    project, url = Project.create(node, room, "--user-data-recording"), node.url(1)

    async def scenario() -> None:
        async with signed_in(node, bool(request.node.get_closest_marker("long"))) as console:
            async with Talker(framework).running(url, "desk", project.key, project.secret) as worker:
                call = await converse(worker, url, room, project=project, **{delay: 2.1})
            await check_cause(console, project.id, call.session, cause)

    asyncio.run(scenario())


@contextlib.contextmanager
def forwarding(ends: tuple[int, int], rtt_ms: int) -> Iterator[None]:
    stop = threading.Event()
    threads = [threading.Thread(target=forward, args=(*pair, rtt_ms / 2000, stop)) for pair in (ends, ends[::-1])]
    for thread in threads:
        thread.start()
    try:
        yield
    finally:
        stop.set()
        for thread in threads:
            thread.join()


async def call_over_link(url: str, key: str, secret: str, *within: str) -> None:
    """Runs in a process of the clients' namespace, and starts the worker in that of the node. It prints a line after the greeting, and then the room's sid."""

    async def await_samples(anna: Client) -> None:
        print("greeted", flush=True)
        # The node's samples are 5 s apart, and a report needs a round trip too.
        await asyncio.sleep(14)
        anna.pitches.clear()

    async with Talker("python", within=within).running(url, "desk", key, secret) as worker:
        call = await converse(worker, url, "orders", project=Project(None, key=key, secret=secret), during=await_samples)
    print(call.session, flush=True)


@pytest.mark.long
def test_the_page_names_a_slow_network(tmp_path: Path) -> None:
    """The caller's link gets a round trip of 2 s after the greeting. The agent is beside the node."""
    link = Networks(tmp_path)

    def project(*words: str) -> dict:
        return json.loads(link.run("servers", binary(), "project", "--json", *words))

    def is_up() -> bool:
        return subprocess.run([*link.within("servers"), binary(), "project", "list"], capture_output=True, check=False).returncode == 0

    async def check(session: str) -> None:
        async with console_at("127.0.0.1:7891") as console:
            await check_cause(console, "acme", session, "the network")

    try:
        ends = add_namespace(link, "servers", SERVERS), add_namespace(link, "clients", CLIENTS)
        url = start_server(link, "flotilla", binary(), 7880).replace("ws:", "http:")
        Cluster.wait(is_up, 30, "the node is up")
        project("create", "acme")
        project("set", "acme", "--user-data-recording")
        key = project("key", "create", "acme")
        with forwarding(ends, 0):
            command = [*link.within("clients"), sys.executable, __file__, url, key["api_key"], key["secret"], *link.within("servers")]
            caller = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
            link.processes.append(caller)
            assert caller.stdout.readline() == "greeted\n"
        with forwarding(ends, 2000):
            session = caller.stdout.readline().strip()
        assert session, "the call has failed"
        link.call("servers", lambda: asyncio.run(check(session)))
    finally:
        link.stop()


def any_value(value: object) -> dict:
    """Encodes a value in OTLP's JSON."""
    if isinstance(value, dict):
        return {"kvlistValue": {"values": pairs(value)}}
    if isinstance(value, list):
        return {"arrayValue": {"values": [any_value(one) for one in value]}}
    return {"stringValue" if isinstance(value, str) else "doubleValue": value}


def pairs(attributes: dict) -> list[dict]:
    return [{"key": key, "value": any_value(value)} for key, value in attributes.items()]


def silence(seconds: int) -> bytes:
    file = io.BytesIO()
    with av.open(file, "w", format="ogg") as container:
        stream = container.add_stream("libopus", rate=48000)
        frame = av.AudioFrame("s16", "stereo", 48000 * seconds)
        frame.sample_rate, frame.pts = 48000, 0
        frame.planes[0].update(bytes(frame.planes[0].buffer_size))
        container.mux(stream.encode(frame) + stream.encode(None))
    return file.getvalue()


@dataclasses.dataclass
class Script:
    """The uploads of one job."""

    project: Project
    session: str
    agent: str = "desk"
    job: str = "AJ_1"
    start: int = dataclasses.field(default_factory=now_ms)
    turns: int = 0
    spans: list[dict] = dataclasses.field(default_factory=list)
    logs: list[dict] = dataclasses.field(default_factory=list)
    chat: list[dict] = dataclasses.field(default_factory=list)
    ids = itertools.count(1)

    def attributes(self, more: dict | None) -> list[dict]:
        return pairs({"room_id": self.session, "job_id": self.job, "lk.agent_name": self.agent} | (more or {}))

    def span(self, name: str, parent: str, start: int, end: int, attributes: dict | None = None) -> str:
        own = f"{next(self.ids):016x}"
        times = {"startTimeUnixNano": f"{start}000000", "endTimeUnixNano": f"{end}000000"}
        self.spans.append({"traceId": "1" * 32, "spanId": own, "parentSpanId": parent, "name": name, "attributes": self.attributes(attributes)} | times)
        return own

    def record(self, at: int, text: str, attributes: dict | None = None) -> dict:
        return {"timeUnixNano": f"{at}000000", "severityNumber": 13, "body": any_value(text), "attributes": self.attributes(attributes)}

    def item(self, kind: str, at: int, **fields: object) -> None:
        self.chat.append(self.record(at, "chat item", {"chat.item": {kind: {"id": f"item_{next(self.ids)}"} | fields}}))

    def message(self, role: str, text: str, start: int, end: int) -> None:
        self.item("message", start, role=role, content=[{"text": text}], metrics={"started_speaking_at": rfc3339(start), "stopped_speaking_at": rfc3339(end)})

    def turn(self, text: str, model_ms: int = MODEL_MS, tool: str = "find_order", every_ms: int = TURN_MS) -> None:
        """Adds four items, a log record and 20 spans."""
        asked = self.start + self.turns * every_ms
        self.turns += 1
        stopped, heard, called, returned, spoken, ended = itertools.accumulate([asked + QUESTION_MS, 500, model_ms, 200, 100, ANSWER_MS])
        self.span("user_speaking", self.span("user_turn", "", asked, heard), asked, stopped)
        turn = self.span("agent_turn", "", heard, ended, {"lk.e2e_latency": (spoken - stopped) / 1000, "lk.end_of_turn_delay": 0.5})
        model = self.span("llm_node", turn, heard, called)
        self.span("llm_request", model, heard, called, {"gen_ai.input.messages": "An earlier sentence of this conversation. " * self.turns})
        self.span("function_tool", turn, called, returned, {"lk.function_tool.name": tool, text: text})
        self.span("tts_node", turn, returned, ended, {"lk.response.ttfb": 0.1})
        self.span("agent_speaking", turn, spoken, ended)
        for _ in range(12):
            self.span(tool, model, heard, called)
        self.logs.append(self.record(called, f"Log of {text}"))
        self.message("USER", f"Question {text}", asked, stopped)
        self.item("function_call", called, name=tool, arguments=text)
        self.item("function_call_output", returned, name=tool, output=text)
        self.message("ASSISTANT", f"Answer {text}", spoken, ended)

    async def post(self, route: str, **body: object) -> None:
        headers = {"Authorization": f"Bearer {self.project.signed(observability={'write': True})}"}
        async with aiohttp.request("POST", f"{self.project.cluster.url(1)}/observability/{route}/v0", headers=headers, **body) as response:
            assert response.ok, await response.text()

    async def upload(self, has_audio: bool = True) -> None:
        self.span("job_entrypoint", "", self.start, self.start + self.turns * TURN_MS)
        for spans in itertools.batched(self.spans, 100, strict=False):
            await self.post("traces/otlp", json={"resourceSpans": [{"scopeSpans": [{"spans": spans}]}]})
        report = self.record(self.start, "session report", {"agent_name": self.agent})
        scopes = [{"scope": {"name": "agent"}, "logRecords": self.logs}, {"scope": {"name": "chat_history"}, "logRecords": [*self.chat, report]}]
        await self.post("logs/otlp", json={"resourceLogs": [{"scopeLogs": scopes}]})
        if has_audio:
            header = MetricsRecordingHeader(room_id=self.session, job_id=self.job, duration=self.turns * TURN_MS)
            header.start_time.FromMilliseconds(self.start)
            form = aiohttp.FormData()
            form.add_field("header", header.SerializeToString(), filename="header.binpb", content_type="application/protobuf")
            form.add_field("audio", silence(header.duration // 1000), filename="recording.ogg", content_type="audio/ogg")
            await self.post("recordings", data=form)


@contextlib.asynccontextmanager
async def call_in(project: Project, room: str, kind: str = "agent") -> AsyncIterator[str]:
    """Yields the sid of a room with one participant, and then closes the room."""
    url = project.cluster.url(1)
    async with api.LiveKitAPI(url, project.key, project.secret) as server, aiohttp.ClientSession() as http:
        sid = (await server.room.create_room(api.CreateRoomRequest(name=room))).sid
        socket = await join(http, url, project.signed(sub="desk", kind=kind, video={"roomJoin": True, "room": room}))
        yield sid
        await socket.close()
        await server.room.delete_room(api.DeleteRoomRequest(room=room))


async def let_pass(console: Console, seconds: int) -> None:
    """Makes the page believe that it is later. The timeline of a running call then reaches that far."""
    await console.page.add_init_script(f"{{ const now = Date.now; Date.now = () => now() + {seconds * 1000}; }}")
    await console.page.reload()


async def position(audio: Locator) -> float:
    return await audio.evaluate("audio => audio.currentTime")


async def check_text(console: Console) -> None:
    await console.shows(".transcript", "Question first", "Pause 1.1", "find_order first", "Answer first", f"Question {MARKUP}\n\\u202e", "Answer third")
    await console.shows("#conversation header", "3 turns, 1 slow", f"Delays of {MARKUP}")
    await expect(console.page.locator("#conversation .legend li")).to_have_text(["end of turn", "transcription", "model", "tools", "speech", "network", "other"])
    await expect(console.page.locator(".cause")).to_have_text(["The largest part of this pause of 2.8 s was the model, with 2.0 s."])
    slow = console.page.locator(".turn:has(.cause)")
    await expect(slow.locator("small")).to_have_text("end of turn 500 ms · model 2.0 s · tools 200 ms · speech 100 ms · the network’s part is unknown")
    model, tools = [(await slow.locator(f".parts {kind}").bounding_box())["width"] for kind in (".model", ".tools-part")]
    assert model == pytest.approx(10 * tools, rel=0.05)
    await console.has(6, ".lane .bar.spoken")
    await console.has(1, ".lane .bar.slow")
    await slow.get_by_role("button", name="Spans and logs").click()
    await console.shows(".records", "agent_turn", "llm_node", "llm_request", MARKUP, "function_tool", "200", "Logs", "warn", f"Log of {MARKUP}")
    await console.has(1, ".records .log")
    await console.page.locator(".span summary", has_text="function_tool").click()
    await console.shows(".attributes div", MARKUP, MARKUP)
    await console.check_layout("conversation")
    await slow.get_by_role("button", name="Spans and logs").click()
    await console.has(0, ".records")


# Returns the index of the current row at each step.
PLAY_TO_THE_END = """audio => new Promise((resolve, reject) => {
  const rows = [];
  audio.ontimeupdate = () => rows.push([...document.querySelectorAll('.transcript > li')].findIndex(row => row.ariaCurrent === 'true'));
  audio.onended = () => resolve(rows);
  audio.onemptied = () => reject(new Error('the source has changed'));
  audio.playbackRate = 4;
  audio.play().catch(reject);
})"""


async def check_player(console: Console) -> None:
    page, audio = console.page, console.page.locator("audio")
    source, head = await audio.get_attribute("src"), page.locator(".lane.room .playhead")
    await page.get_by_text("Answer third").click()
    await console.shows(CURRENT, "Answer third")
    assert await position(audio) == pytest.approx(2 * TURN_MS / 1000 + 2.1)
    await page.locator(".lane .bar.slow").click()
    await console.shows(CURRENT, "Pause 2.8")
    assert await position(audio) == pytest.approx(TURN_MS / 1000 + 2.4, abs=0.2)
    await page.locator(".transcript .at").first.press("Enter")
    await console.shows(CURRENT, "Question first")
    begun = (await head.bounding_box())["x"]
    async with page.expect_request_finished(lambda request: request.url.endswith("/GetConversation")):
        rows = await audio.evaluate(PLAY_TO_THE_END)
    assert rows == sorted(rows) and len(set(rows)) > 3, rows
    await console.shows(CURRENT, "Answer third")
    assert (await head.bounding_box())["x"] > begun
    # That response had a new path, which would have interrupted the audio.
    await expect(audio).to_have_attribute("src", source)


async def check_viewer(console: Console, token: str, words: str) -> None:
    """Signs in again on a call's page, whose transcript has `words`."""
    assert words in await console.page.content()
    await console.page.get_by_role("button", name="Sign out").click()
    await expect(console.page.get_by_label("Admin token")).to_be_visible()
    requests = calls_of(console, "GetConversation"), calls_of(console, "ListAgentRecords")
    await console.sign_in(token)
    await console.shows("#no-conversation", "needs the role moderator")
    assert words not in await console.page.content()
    assert requests == ([], [])


@WITH_AND_WITHOUT_SCREENSHOTS
def test_a_transcript_stays_text_follows_the_player_and_is_hidden_from_a_viewer(node: Cluster, room: str, takes_screenshots: bool) -> None:
    project = Project.create(node, room, "--user-data-recording")

    async def scenario() -> None:
        async with signed_in(node, takes_screenshots, text=project.admin_token(room, "moderator")) as console, call_in(project, room) as session:
            script = Script(project, session, agent=MARKUP)
            script.turn("first")
            script.turn(f"{MARKUP}\n\u202e", model_ms=2000, tool=MARKUP)
            script.turn("third")
            await script.upload()
            await let_pass(console, 20)
            await console.open("call", session=session)
            await check_text(console)
            await check_player(console)
            await check_viewer(console, project.admin_token(f"{room}-viewer", "viewer"), "Question")

    asyncio.run(scenario())


@pytest.mark.long
def test_an_agents_page_has_its_delays_and_leads_to_its_slowest_turn(node: Cluster, room: str) -> None:
    project = Project.create(node, room)

    async def turn_recording_on(console: Console, session: str) -> None:
        await console.open("call", project=project.id, session=session)
        await console.shows("#no-conversation", "recording of conversations is off")
        await console.page.get_by_role("link", name="setting of the project").click()
        await change(console, f"Change the settings of {project.name}", {"Recording of agents’ conversations": "on"})
        await console.shows("#settings", "conversationson")
        await console.page.go_back()
        await console.shows("#stays", "desk")
        await console.has(0, "#no-conversation, #conversation, .lane.talk")

    async def check_delays(console: Console) -> None:
        await console.open("agents", project=project.id)
        await console.page.get_by_role("link", name="Delays of all agents").click()
        await console.shows("#delays header", "23 turns")
        await console.page.get_by_label("Agent", exact=True).select_option(label="The unnamed agent")
        await expect(console.page.locator("#delays header p")).to_have_text(re.compile("^3 turns"))
        await console.has(3, "#slowest tbody tr")
        await console.page.get_by_label("Agent", exact=True).select_option(label=MARKUP)
        await console.shows("#delays header", "20 turns")
        await console.shows("#delays figcaption", "Model", "median 300", "p95 2.0")
        await console.shows("#delays figcaption", "Network", "unknown")
        await console.has(14, "#delays .recharts-line-dots:has(circle)")
        await console.check_layout("agent")
        await console.page.get_by_role("link", name="1 h").click()
        await console.shows("#delays", "No turn in this range")
        await console.page.go_back()
        await console.shows("#slowest tbody tr:first-child", "3.8", "was the model")
        await console.page.locator("#slowest tbody a").first.click()

    async def scenario() -> None:
        async with signed_in(node, takes_screenshots=True) as console:
            async with call_in(project, room) as session:
                await turn_recording_on(console, session)
                scripts = Script(project, session, MARKUP, start=now_ms() - 6 * 3_600_000), Script(project, session, "", "AJ_2")
                for number in range(20):
                    scripts[0].turn(f"private {number}", {5: 2000, 17: 3000}.get(number, MODEL_MS), every_ms=600_000)
                for _ in range(3):
                    scripts[1].turn("private", every_ms=1)
                for script in scripts:
                    await script.upload(has_audio=False)
            await console.open("agent", project=project.id)
            # Once it has turns, the page waits 30 s for the second job.
            while "23 turns" not in await console.page.inner_text("#delays header"):
                await asyncio.sleep(0.5)
                await console.page.reload()
            await check_delays(console)
            await expect(console.page.locator(f"{CURRENT} .cause")).to_be_in_viewport()
            await console.shows(".records", "Log of private 17")
            await check_viewer(console, project.admin_token(room, "viewer"), "private")
            await console.page.get_by_role("link", name="Delays of all agents").click()
            await console.shows("#slowest", "was the model")
            assert "private" not in await console.page.content()

    asyncio.run(asyncio.wait_for(scenario(), 120))


@pytest.mark.long
def test_a_settled_conversation_is_not_polled_and_its_player_renews_a_path_and_changes_jobs(node: Cluster, room: str) -> None:
    project = Project.create(node, room, "--user-data-recording")

    async def refuse(route: Route) -> None:
        await route.fulfill(status=404)

    async def scenario() -> None:
        async with call_in(project, room) as session:
            for number in range(2):
                script = Script(project, session, job=f"AJ_{number}", start=now_ms() + number * TURN_MS)
                script.turn(f"of job {number}")
                await script.upload()
        await asyncio.sleep(31)
        async with signed_in(node) as console:
            requests, audio = calls_of(console, "GetConversation"), console.page.locator("audio")
            await console.page.route("**/observability/files/*", refuse, times=1)
            await console.open("call", project=project.id, session=session)
            await expect(audio).to_have_js_property("readyState", 4)
            await console.page.get_by_text("Answer of job 1").click()
            await expect(console.page.get_by_label("Recording")).to_have_value("AJ_1")
            await expect(audio).to_have_js_property("readyState", 4)
            assert await position(audio) == pytest.approx(2.1)
            await console.shows(CURRENT, "Answer of job 1")
            await console.page.evaluate("document.dispatchEvent(new Event('visibilitychange', {bubbles: true}))")
            await asyncio.sleep(7)
            assert len(requests) == 2

    asyncio.run(scenario())


# `opening` resolves once the first frame with the transcript and the conversation's lanes has been painted.
NOTE_OPENING = """
window.opening = () => new Promise(resolve => {
  const check = () => document.querySelector('.transcript') && document.querySelector('.lane.talk')
    ? setTimeout(() => resolve(performance.now())) : requestAnimationFrame(check);
  requestAnimationFrame(check);
});
window.opened = location.hash.startsWith('#/call?') && opening();"""
FOLLOW_LINK = "async url => { const start = performance.now(); location.assign(url); return await opening() - start; }"


@pytest.mark.long
def test_the_page_of_an_hours_call_opens_within_a_second(node: Cluster, room: str) -> None:
    project = Project.create(node, room, "--user-data-recording")

    async def scenario() -> None:
        async with call_in(project, room) as session, signed_in(node, takes_screenshots=True) as console:
            script, page = Script(project, session), console.page
            for number in range(300):
                script.turn(f"number {number}, about the order that should have come on Monday.", 2000 if number % 10 == 0 else MODEL_MS, every_ms=12_000)
            await script.upload(has_audio=False)
            await let_pass(console, 3600)
            await page.add_init_script(NOTE_OPENING)
            await console.open("call", project=project.id, session=session)
            url, loads, clicks = page.url, [], []
            for _ in range(5):
                await page.goto("about:blank")
                await page.goto(url)
                loads.append(round(await page.evaluate("opened")))
                await console.open("calls", project=project.id)
                await console.shows("#calls", "running")
                clicks.append(round(await page.evaluate(FOLLOW_LINK, url)))
            print(f"an hour's call opens in {clicks} ms from the list of calls, and in {loads} ms with the console's start")
            await console.has(1500, ".transcript > li")
            await console.has(600, ".lane .bar.spoken")
            span = [one["spanId"] for one in script.spans if one["name"] == "agent_turn"][250]
            await console.open("call", project=project.id, session=session, turn=f"{span}-{script.start + 250 * 12_000 + QUESTION_MS}")
            await page.reload()
            await console.shows(".records", "Log of number 250,")
            await expect(page.locator(f"{CURRENT} .cause")).to_be_in_viewport()
            await console.check_layout("hour")
            await page.get_by_label(re.compile("Zoom")).check()
            assert await page.locator(".lane .bar.spoken").count() in (10, 11)
            await console.check_layout("hour-zoomed")
            assert statistics.median(clicks) < 1000 and statistics.median(loads) < 1000

    asyncio.run(scenario())


if __name__ == "__main__":
    asyncio.run(call_over_link(*sys.argv[1:]))
