"""What agents upload, made without a framework, and the routes that read it. talkers.py has real agents."""

import asyncio
import contextlib
import dataclasses
import io
import json
import secrets
import sqlite3
import time

import aiohttp
from differential.clients import signal
from google.protobuf.empty_pb2 import Empty
from google.protobuf.unknown_fields import UnknownFieldSet
from history import History, now_ms, rfc3339, soon
from livekit.protocol.metrics import MetricsRecordingHeader

RECORDING_ON = {"agents": {"enable_user_data_recording": True}}
DISABLED = "data recording is disabled"
JOB = "AJ_test"
RECORDINGS = "/observability/recordings/v0"
BOUNDARY = "boundary-of-the-test"
FORM = f"multipart/form-data; boundary={BOUNDARY}"
# OTLP's names for each signal's resources, scopes and items.
SIGNALS = {
    "traces": ("resourceSpans", "scopeSpans", "spans"),
    "logs": ("resourceLogs", "scopeLogs", "logRecords"),
    "metrics": ("resourceMetrics", "scopeMetrics", "metrics"),
}
# The kinds of the history's rows from which on they are uploads, and that of the turns (src/history/row.rs).
FIRST_UPLOAD_KIND, TURNS_KIND = 16, 22


def any_value(value):
    match value:
        case dict():
            return {"kvlistValue": {"values": attributes(value)}}
        case list():
            return {"arrayValue": {"values": [any_value(one) for one in value]}}
        case bool():
            return {"boolValue": value}
    return {"stringValue": value}


def attributes(values):
    return [{"key": key, "value": any_value(value)} for key, value in values.items()]


def span(session, name="step", **more):
    now = time.time_ns()
    times = {"startTimeUnixNano": str(now - 1_000_000), "endTimeUnixNano": str(now)}
    return times | {"traceId": "ab" * 16, "spanId": secrets.token_hex(8), "name": name, "attributes": attributes({"room_id": session, "job_id": JOB} | more)}


def log(session, text, severity=9, **more):
    own = attributes({"room_id": session, "job_id": JOB} | more)
    return {"timeUnixNano": str(time.time_ns()), "severityNumber": severity, "body": any_value(text), "attributes": own}


def chat_item(session, text):
    """Returns a caller's sentence. Its scope must be `chat_history`."""
    message = {"id": f"item_{secrets.token_hex(6)}", "role": "USER", "content": [{"text": text}], "created_at": rfc3339(now_ms())}
    return log(session, "chat item", **{"chat.item": {"message": message}})


def metric(session, name, value=1.5):
    point = {"timeUnixNano": str(time.time_ns()), "asDouble": value, "attributes": attributes({"room_id": session, "job_id": JOB})}
    return {"name": name, "gauge": {"dataPoints": [point]}}


def batch(signal, items, scope="test"):
    resources, scopes, name = SIGNALS[signal]
    return json.dumps({resources: [{scopes: [{"scope": {"name": scope}, name: items}]}]}).encode()


def multipart(parts):
    head = f"--{BOUNDARY}\r\nContent-Disposition: form-data; name=%b\r\n\r\n".encode()
    return b"".join(head % name.encode() + content + b"\r\n" for name, content in parts.items()) + f"--{BOUNDARY}--\r\n".encode()


def recording(session, header=None, **parts):
    header = {"room_id": session, "job_id": JOB, "duration": 1000, "start_time": {"seconds": int(time.time())}} | (header or {})
    return multipart({"header": MetricsRecordingHeader(**header).SerializeToString()} | parts)


def fields_of(message):
    """Returns a protobuf message's fields by number."""
    return {one.field_number: one.data for one in UnknownFieldSet(Empty.FromString(message))}


@dataclasses.dataclass
class Answer:
    status: int
    content_type: str
    body: bytes

    def says(self, status, text=""):
        return self.status == status and text.encode() in self.body

    @property
    def retry_seconds(self):
        """The delay in the `RetryInfo` of a `google.rpc.Status`, or None."""
        kind = "type.googleapis.com/google.rpc.RetryInfo"
        if self.content_type == "application/json":
            return next((float(one["retryDelay"].removesuffix("s")) for one in json.loads(self.body)["details"] if one["@type"] == kind), None)
        detail = fields_of(fields_of(self.body).get(3, b""))
        return fields_of(fields_of(detail[2])[1])[1] if detail.get(1) == kind.encode() else None


@dataclasses.dataclass
class Sample:
    """One upload of each kind. All but the audio have `text`."""

    session: str
    text: str = dataclasses.field(default_factory=lambda: f"words-{secrets.token_hex(8)}")
    audio: bytes = dataclasses.field(default_factory=lambda: secrets.token_bytes(100_000), repr=False)

    def __post_init__(self):
        self.batches = [
            ("traces", batch("traces", [span(self.session, self.text)])),
            ("logs", batch("logs", [log(self.session, self.text)])),
            ("logs", batch("logs", [chat_item(self.session, self.text)], "chat_history")),
            ("metrics", batch("metrics", [metric(self.session, self.text)])),
        ]
        self.chat_history = json.dumps({"items": [{"type": "message", "content": [self.text]}]}).encode()
        self.started_at = int(time.time())


class Insights(History):
    """A project's uploads, as one node takes and shows them."""

    def at(self, node):
        return Insights(self.project, node)

    async def get(self, path, query=(), jwt=None):
        return await super().get(path, query, self.project.signed(video={"roomList": True, "roomAdmin": True}) if jwt is None else jwt)

    async def post(self, path, body, content_type="application/json", jwt=None, **headers):
        jwt = self.project.signed(observability={"write": True}) if jwt is None else jwt
        headers = {name.replace("_", "-"): value for name, value in headers.items()} | {"Content-Type": content_type}
        headers |= {"Authorization": f"Bearer {jwt}"} if jwt else {}
        async with aiohttp.request("POST", self.cluster.url(self.node) + path, data=io.BytesIO(body), headers=headers) as response:
            return Answer(response.status, response.content_type, await response.read())

    async def send(self, signal, body, **options):
        """Uploads a list of items, or a whole body."""
        return await self.post(f"/observability/{signal}/otlp/v0", batch(signal, body) if isinstance(body, list) else body, **options)

    async def send_recording(self, session, jwt=None, header=None, **parts):
        return await self.post(RECORDINGS, recording(session, header, **parts), FORM, jwt)

    async def offer(self, sample, jwt=None):
        """Sends all uploads of a sample at once, and returns the answers. The last is for the recording."""
        header = {"start_time": {"seconds": sample.started_at}}
        files = self.send_recording(sample.session, jwt, header, chat_history=sample.chat_history, audio=sample.audio)
        return await asyncio.gather(*(self.send(signal, body, jwt=jwt) for signal, body in sample.batches), files)

    async def answers(self, sample, status, text="", jwt=None):
        answers = await self.offer(sample, jwt)
        assert all(one.says(status, text) for one in answers), answers
        return sample

    async def store(self, sample, jwt=None):
        return await self.answers(sample, 200, jwt=jwt)

    async def listed(self, session, route, query=()):
        return await self.items(f"{self.sessions_path}/{session}/{route}", query)

    async def named(self, session, route, *names):
        """Waits until the session's spans or metric points have exactly these names, and returns them in the order of their names."""

        async def check():
            items = sorted(await self.listed(session, route), key=lambda one: one["name"])
            assert tuple(one["name"] for one in items) == names, items
            return items

        return await soon(check)

    async def recording_url(self, session, **query):
        return await self.read(f"{self.sessions_path}/{session}/recording-url", query)

    async def file(self, session, **query):
        """Returns a file of the session's recording, or None while it has none."""
        if url := (await self.recording_url(session, **query)).get("url"):
            status, _, body = await download(url)
            assert status == 200, (status, body)
            return body
        return None

    async def texts(self, session):
        """Returns the texts of the session's transcript, spans, logs and metrics."""
        words = [one["message"]["text"] for one in await self.listed(session, "transcript")]
        others = [[one[field] for one in await self.listed(session, route)] for route, field in (("traces", "name"), ("logs", "message"), ("metrics", "name"))]
        return [words, *others]

    async def has(self, sample):
        """Waits until the session has exactly the uploads of this sample."""

        async def check():
            texts = await self.texts(sample.session)
            assert texts == [[sample.text]] * 4, texts
            assert await self.file(sample.session) == sample.audio, "the audio differs"
            assert await self.file(sample.session, fileType="RECORDING_FILE_TYPE_CHAT_HISTORY") == sample.chat_history, "the chat history differs"

        await soon(check)

    async def has_nothing(self, session):
        async def check():
            assert await self.texts(session) == [[]] * 4
            status, body = await self.get(f"{self.sessions_path}/{session}/recording-url")
            assert status == 404 or (status == 200 and not body["url"]), (status, body)

        await soon(check)


async def download(url, **headers):
    async with aiohttp.request("GET", url, headers=headers) as response:
        return response.status, response.headers, await response.read()


async def new_session(run, room=None, identity="anna"):
    """Joins a room, and returns its sid."""
    return (await signal(run, identity, room=room or run.room)).join.room.sid


def upload_rows(cluster, session):
    """Returns the stored bytes of each row with the session's uploads, by the number of its node or "postgres"."""
    query = f"FROM records WHERE session = '{session}' AND kind >= {FIRST_UPLOAD_KIND} AND kind < {TURNS_KIND}"
    rows = {}
    for node in cluster.nodes:
        with contextlib.closing(sqlite3.connect(f"file:{node.folder}/data/history/history.db?mode=ro", uri=True)) as store:
            rows[node.number] = [max(row, key=len) for row in store.execute(f"SELECT body, detail {query}")]
    if cluster.database:
        dumped = cluster.database.sql(f"SELECT encode(body, 'hex'), encode(detail, 'hex') {query}")
        rows["postgres"] = [bytes.fromhex(max(row, key=len)) for row in dumped]
    return rows
