"""Recordings into stores that are slow, down or immutable, and whose token service pauses."""

import asyncio
import base64
import contextlib
import hashlib
import hmac
import io
import json
import re
import shutil
import time
import urllib.parse

import aiohttp.web
import pytest
from aiohttp.test_utils import TestServer
from backend import restart
from cluster import free_port
from livekit import rtc
from media import Client, together, token, until
from recordings import BUCKET, S3_SECRET, Audio, speak, video_frames
from test_recording import (  # noqa: F401
    LOW,
    Egress,
    Status,
    missing_seconds,
    mix,
    node_of,
    one_track,
    quiet_sdk,
    recorded_tone,
    recording_cluster,
    room,
    s3,
    single,
    track_of,
)
from whip import libdatachannel, write_clip

pytestmark = pytest.mark.long

ACCOUNT, CONTAINER, ACCOUNT_KEY = "account", "calls", b"key of the test account"
HEADERS = {"ETag": '"1"', "Last-Modified": "Fri, 01 Jan 2100 00:00:00 GMT"}


async def record_large_file(cluster, name, store, folder):
    """Returns the result of an egress whose file needs several parts."""
    url = cluster.url(1)
    async with libdatachannel(f"{url}/whip/v1", token(name, "obs"), write_clip(folder, "--width=960", "--kbps=5000")):
        egress = await Egress.active(url, one_track(name, await track_of(url, name, "video/H264"), store))
        await asyncio.sleep(12)
        return await egress.stop()


@pytest.mark.parametrize("fault", ["slow", "lost"])
@pytest.mark.parametrize("key", ["recorder", "writer"])
def test_a_file_is_complete_although_s3_answers_its_completion_late_or_never(single, s3, room, tmp_path, fault, key):  # noqa: F811
    completions = []

    async def delay(request):
        if request.method == "POST" and "uploadId" in request.query:
            completions.append(request)
            await asyncio.sleep(12 if fault == "slow" else 0)
            return (502 if len(completions) == 1 else 404) if fault == "lost" else None
        return None

    async def scenario():
        async with s3.with_rules(lambda *_: None, afterwards=delay) as endpoint:
            store = s3.upload(key)
            store.endpoint = endpoint
            return await record_large_file(single, room, store, tmp_path)

    info = asyncio.run(scenario())
    assert not info.error and len(completions) == (1 if fault == "slow" else 2)
    assert len(video_frames(s3.download(info, tmp_path))) > 100


def test_a_call_that_ends_before_its_store_is_up_is_stored_whole(single, s3, room, tmp_path):  # noqa: F811
    up_at = time.monotonic() + 100

    async def scenario():
        async with s3.with_rules(lambda *_: 503 if time.monotonic() < up_at else None) as endpoint:
            store = s3.upload()
            store.endpoint = endpoint
            async with together(Client(single.url(1), room, "caller")) as (caller,):
                await speak(caller, LOW)
                egress = await Egress.start(single.url(1), mix(room, store))
                await asyncio.sleep(8)
            await egress.until(lambda info: "503" in info.error)
            return await egress.until(lambda info: info.ended_at, 150)

    info = asyncio.run(scenario())
    assert not info.error and Audio(s3.download(info, tmp_path)).heard(LOW) > 6


class Outage:
    """Makes the S3 server answer 503 until `ends_at`."""

    ends_at = 0

    def begin(self, seconds=1000):
        self.ends_at = time.monotonic() + seconds

    @contextlib.asynccontextmanager
    async def store(self, server, key="recorder"):
        async with server.with_rules(lambda *_: 503 if time.monotonic() < self.ends_at else None) as endpoint:
            store = server.upload(key)
            store.endpoint = endpoint
            yield store


async def call_with_fault(url, name, store, phase, begin):
    """Returns a call's egress and its result. `begin` starts a fault of some seconds in that phase."""
    if phase == "start":
        begin(6)
    async with recorded_tone(url, name, store) as egress:
        if phase == "middle":
            begin(4)
        await asyncio.sleep(6)
        if phase == "end":
            begin(6)
            await asyncio.sleep(2)
        return egress, await egress.stop()


def spooled(node):
    return sorted(path.name for path in node.folder.glob("data/spool/*/[0-9]*"))


@pytest.mark.parametrize("phase", ["start", "middle", "end"])
@pytest.mark.parametrize("key", ["recorder", "writer"])
def test_a_recording_outlasts_an_outage(single, s3, room, tmp_path, key, phase):  # noqa: F811
    outage = Outage()

    async def scenario():
        async with outage.store(s3, key) as store:
            return await call_with_fault(single.url(1), room, store, phase, outage.begin)

    egress, info = asyncio.run(scenario())
    assert not info.error and missing_seconds(egress, s3.download(info, tmp_path)) < 0.5
    assert not spooled(single.node(1))


def test_an_outage_during_a_call_has_no_timeout_and_needs_no_disk(s3, room, tmp_path):  # noqa: F811
    outage = Outage()

    async def scenario(cluster):
        async with outage.store(s3) as store, recorded_tone(cluster.url(1), room, store) as egress:
            outage.begin(6)
            await asyncio.sleep(5)
            assert not spooled(cluster.node(1))
            await egress.until(lambda info: not info.error)
            return egress, await egress.stop()

    with recording_cluster(1, store_timeout="1s", min_free_mb=10**9) as cluster:
        egress, info = asyncio.run(scenario(cluster))
    assert missing_seconds(egress, s3.download(info, tmp_path)) < 0.5


@pytest.mark.parametrize("key", ["recorder", "writer"])
@pytest.mark.parametrize("has_ended", [False, True], ids=["in the call", "after it"])
def test_a_killed_node_uploads_its_spool(s3, room, tmp_path, key, has_ended):  # noqa: F811
    outage = Outage()

    async def scenario(cluster):
        async with outage.store(s3, key) as store:
            async with recorded_tone(cluster.url(1), room, store) as egress:
                outage.begin()
                await until(lambda: len(spooled(cluster.node(1))) > 9, 30, "the node spools")
                assert not any(S3_SECRET.encode() in path.read_bytes() for path in cluster.node(1).folder.glob("data/spool/*/job*"))
                if has_ended:
                    await egress.stop(Status.EGRESS_ENDING)
                cluster.node(1).kill()
            outage.begin(4 if has_ended else 0)
            await restart(cluster, 1)
            return await egress.until(lambda info: info.ended_at, 90)

    with recording_cluster(1) as cluster:
        info = asyncio.run(scenario(cluster))
        assert not spooled(cluster.node(1))
    assert info.status == Status.EGRESS_COMPLETE and not info.error
    assert Audio(s3.download(info, tmp_path)).heard(LOW) > 7


@pytest.mark.parametrize("is_late", [False, True], ids=["before the store", "after the end"])
def test_a_spool_is_stored_although_another_node_has_continued(s3, room, tmp_path, is_late):  # noqa: F811
    outage = Outage()

    async def scenario(cluster, name):
        async with outage.store(s3) as store, recorded_tone(cluster.url(1), name, store) as egress:
            assert await node_of(cluster, name, egress) == 3
            outage.begin()
            await until(lambda: len(spooled(cluster.node(3))) > 9, 30, "the node spools")
            cluster.node(3).kill()
            await asyncio.sleep(5)
            await egress.stop(Status.EGRESS_ENDING)
            if is_late:
                outage.begin(0)
                await egress.reaches(Status.EGRESS_COMPLETE)
            await restart(cluster, 3)
            outage.begin(0)
            await until(lambda: not spooled(cluster.node(3)), 30, "the spool is uploaded")
            return egress, await egress.reaches(Status.EGRESS_COMPLETE)

    with recording_cluster(3) as cluster:
        name = cluster.room_on(3, room.replace(" ", "-"))
        egress, info = asyncio.run(scenario(cluster, name))
    files = [file.filename for file in info.file_results]
    assert len(files) == 1 + is_late and set(s3.names(name)) == {*files, f"{name}/{info.egress_id}.json"}
    heard = 0
    for filename in files:
        (tmp_path / "call.ogg").write_bytes(s3.read(filename))
        heard += Audio(tmp_path / "call.ogg").heard(LOW)
    assert heard > egress.stopped_at - egress.started_at - 4


def test_a_spool_outlasts_a_wrong_setting_and_replaces_no_finished_file(s3, room, tmp_path):  # noqa: F811
    outage = Outage()

    async def scenario(cluster):
        node = cluster.node(1)
        async with outage.store(s3) as store:
            async with recorded_tone(cluster.url(1), room, store) as egress:
                outage.begin()
                await until(lambda: len(spooled(node)) > 6, 30, "the node spools")
                await egress.stop(Status.EGRESS_ENDING)
                node.kill()
            shutil.copytree(node.folder / "data", tmp_path / "earlier")
            outage.begin(0)
            await restart(cluster, 1)
            whole = s3.download(await egress.reaches(Status.EGRESS_COMPLETE), tmp_path).read_bytes()
            for secret in ("another secret of the cluster", None):
                node.kill()
                if secret:
                    shutil.rmtree(node.folder / "data")
                    shutil.copytree(tmp_path / "earlier", node.folder / "data")
                    settings = node.config.read_text()
                    node.config.write_text(settings.replace(json.loads(settings)["cluster"]["secret"], secret))
                else:
                    node.config.write_text(settings)
                await restart(cluster, 1)
                await egress.until(lambda info: info.ended_at)
                await until(lambda: bool(spooled(node)) == bool(secret), 20, "only the right secret uploads the spool")  # noqa: B023
            info = await egress.reaches(Status.EGRESS_COMPLETE)
        assert "-rest" in info.file_results[0].filename and s3.read(f"{room}/call.ogg") == whole

    with recording_cluster(1) as cluster:
        asyncio.run(scenario(cluster))


def test_a_late_probe_is_deleted_and_an_egress_without_media_waits_for_no_store(single, s3, room, tmp_path):  # noqa: F811
    async def hang(_):
        await asyncio.sleep(9)

    async def scenario():
        url, keys = single.url(1), rtc.E2EEOptions(rtc.KeyProviderOptions(shared_key=b"a key that no node has"))
        async with recorded_tone(url, room, s3.upload()) as egress:
            s3.client.put_object(BUCKET, f"{room}/{egress.id}.tmp/check-7", io.BytesIO(b"check"), 5)
            s3.download(await egress.stop(), tmp_path)
        async with s3.with_rules(lambda *_: None, afterwards=hang) as endpoint, together(Client(url, room, "anna"), encryption=keys) as (anna,):
            store = s3.upload()
            store.endpoint = endpoint
            egress = await Egress.start(url, one_track(room, (await speak(anna, LOW)).sid, store))
            return await egress.until(lambda info: info.ended_at, 5)

    info = asyncio.run(scenario())
    assert info.status == Status.EGRESS_FAILED and "encrypted" in info.error


def test_a_location_is_a_url_of_its_file(single, s3):  # noqa: F811
    async def scenario():
        async with recorded_tone(single.url(1), "Team #4? 100% caf\u00e9", s3.upload()) as egress:
            return await egress.stop()

    info = asyncio.run(scenario())
    for location in (info.file_results[0].location, info.manifest_location):
        assert re.fullmatch(r"[!-~]+", location) and s3.read(urllib.parse.unquote(urllib.parse.urlsplit(location).path).split("/", 2)[2])


class Azure:
    """A mock of one container and of the managed identity's token service, after Microsoft's REST references."""

    def __init__(self, refusal=None):
        self.blobs, self.types, self.blocks, self.refusal = {}, {}, {}, refusal
        self.port, self.tokens_from = free_port(), 0

    @contextlib.asynccontextmanager
    async def running(self):
        application = aiohttp.web.Application(client_max_size=1 << 24)
        application.router.add_get("/token", self.give_token)
        application.router.add_route("*", f"/{CONTAINER}{{name:.*}}", self.handle)
        async with TestServer(application, port=self.port):
            yield

    def pause_tokens(self, seconds):
        self.tokens_from = time.monotonic() + seconds

    async def give_token(self, _):
        if time.monotonic() < self.tokens_from:
            return aiohttp.web.Response(status=410)
        # The library renews a token this short for each request.
        return aiohttp.web.json_response({"access_token": "token", "expires_on": str(int(time.time()) + 60), "expires_in": "60"})

    @staticmethod
    def is_signed(request):
        if request.headers["Authorization"] == "Bearer token":
            return True
        names = "Content-Encoding Content-Language Content-Length Content-MD5 Content-Type Date If-Modified-Since If-Match"
        lines = [request.headers.get(name, "") for name in f"{names} If-None-Match If-Unmodified-Since Range".split()]
        own = sorted((name.lower(), value) for name, value in request.headers.items() if name.lower().startswith("x-ms-"))
        lines = [request.method, *lines, *map(":".join, own), f"/{ACCOUNT}{request.rel_url.raw_path}", *map(":".join, sorted(request.query.items()))]
        signature = base64.b64encode(hmac.digest(ACCOUNT_KEY, "\n".join(lines).encode(), hashlib.sha256)).decode()
        return request.headers.getall("Authorization") == [f"SharedKey {ACCOUNT}:{signature}"]

    def delete(self, body):
        name = urllib.parse.unquote(re.search(rf"DELETE /{CONTAINER}/(\S+)", body.decode())[1])
        if self.refusal and (name in self.blobs or self.refusal.startswith("403")):
            status, code = self.refusal.rsplit(" ", 1)
        else:
            status, code = ("202 Accepted", "") if self.blobs.pop(name, None) else ("404 Not Found", "BlobNotFound")
        part = f"Content-Type: application/http\r\nContent-ID: 0\r\n\r\nHTTP/1.1 {status}\r\nx-ms-request-id: 1\r\n\r\n<Code>{code}</Code>"
        return aiohttp.web.Response(status=202, body=f"--b\r\n{part}\r\n--b--\r\n".encode(), headers={"Content-Type": "multipart/mixed; boundary=b"})

    async def handle(self, request):
        name, body, part = request.match_info["name"][1:], await request.read(), request.query.get("comp")
        if part == "batch":
            return self.delete(body)
        if part == "list":
            properties = f"<Last-Modified>{HEADERS['Last-Modified']}</Last-Modified><Content-Length>1</Content-Length><Content-Type>a</Content-Type>"
            found = (one for one in sorted(self.blobs) if one.startswith(request.query.get("prefix", "")))
            blobs = "".join(f"<Blob><Name>{one}</Name><Properties>{properties}</Properties></Blob>" for one in found)
            return aiohttp.web.Response(text=f"<EnumerationResults><Blobs>{blobs}</Blobs></EnumerationResults>")
        if request.method == "GET":
            return aiohttp.web.Response(body=self.blobs[name], headers=HEADERS) if name in self.blobs else aiohttp.web.Response(status=404)
        if not self.is_signed(request):
            return aiohttp.web.Response(status=403)
        if part == "block":
            self.blocks[request.query["blockid"]] = body
        else:
            blocks = re.findall("<Uncommitted>(.*?)<", body.decode()) if part else None
            self.blobs[name] = b"".join(self.blocks[one] for one in blocks) if part else body
            self.types[name] = request.headers.get("x-ms-blob-content-type")
        return aiohttp.web.Response(status=201, headers=HEADERS)

    def cluster(self, monkeypatch, has_key=False):
        monkeypatch.setenv("AZURE_STORAGE_ENDPOINT", f"http://127.0.0.1:{self.port}")
        monkeypatch.setenv("AZURE_MSI_ENDPOINT", f"http://127.0.0.1:{self.port}/token")
        if has_key:
            monkeypatch.setenv("AZURE_STORAGE_ACCOUNT_KEY", base64.b64encode(ACCOUNT_KEY).decode())
        return recording_cluster(1, storage={"azure": {"account_name": ACCOUNT, "container_name": CONTAINER}, "use_cloud_role": True})


@pytest.mark.parametrize("phase", ["start", "middle", "end"])
@pytest.mark.parametrize("refusal", [None, "409 Conflict BlobImmutableDueToPolicy", "403 Forbidden AuthorizationPermissionMismatch"])
def test_azure_gets_its_file_although_it_deletes_nothing_or_its_token_service_pauses(room, tmp_path, monkeypatch, refusal, phase):  # noqa: F811
    azure = Azure(refusal)

    async def scenario(cluster):
        async with azure.running():
            return await call_with_fault(cluster.url(1), room.replace(" ", "-"), None, phase, azure.pause_tokens)

    with azure.cluster(monkeypatch) as cluster:
        _, info = asyncio.run(scenario(cluster))
    (tmp_path / "call.ogg").write_bytes(azure.blobs[info.file_results[0].filename])
    assert not info.error and Audio(tmp_path / "call.ogg").heard(LOW) > 5


@pytest.mark.parametrize("has_key", [False, True], ids=["role", "key"])
def test_a_large_file_in_azure_has_its_media_type(room, tmp_path, monkeypatch, has_key):  # noqa: F811
    azure = Azure()

    async def scenario(cluster):
        async with azure.running():
            return await record_large_file(cluster, room, None, tmp_path)

    with azure.cluster(monkeypatch, has_key) as cluster:
        (file,) = asyncio.run(scenario(cluster)).file_results
    assert azure.blocks and (len(azure.blobs[file.filename]), azure.types[file.filename]) == (file.size, "video/mp4")
