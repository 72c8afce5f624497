"""Who may upload and read, what is refused, and the tokens of jobs."""

import asyncio
import gzip
import itertools
import json
import secrets
import time

import jwt
import pytest
from history import create_database, ms_of, now_ms, postgres, soon, storing  # noqa: F401
from projects import DENIED, OK, Project, play, rpc
from test_projects import accept, register
from uploads import (
    DISABLED,
    FORM,
    RECORDING_ON,
    RECORDINGS,
    SIGNALS,
    Insights,
    Sample,
    batch,
    chat_item,
    download,
    log,
    metric,
    multipart,
    new_session,
    recording,
    span,
)

MIB = 1 << 20
READS = "transcript", "traces", "logs", "metrics", "recording-url"


@pytest.fixture(scope="module", params=["sqlite", pytest.param("postgres", marks=pytest.mark.long)])
def cluster(request):
    with storing(create_database(request), RECORDING_ON, default_settings=False) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def acme(cluster):
    return Project.create(cluster, "acme")


async def start_job(run):
    """Returns a worker, and the job that it has accepted."""
    worker = await register(run, run.room)
    await run.must("CreateDispatch", agent_name=run.room)
    return worker, (await accept(worker)).job


async def ask_token(worker, job, **claims):
    await worker.send(create_job_token={"request_id": "1", "job_id": job.id, "claims": json.dumps(claims)})
    return await worker.next("create_job_token")


def test_recording_is_off_until_a_project_turns_it_on(room):
    async def assert_off(run):
        _, job = await start_job(run)
        insights = Insights(run.project)
        assert not job.enable_recording
        await insights.answers(Sample(job.room.sid), 401, DISABLED)
        await insights.shows(job.room.sid, bool)
        for route in READS:
            status, body = await insights.get(f"{insights.sessions_path}/{job.room.sid}/{route}")
            assert (status, body["code"]) == (400, 9), (route, body)

    async def scenario(run, other):
        await assert_off(run)
        run.project.set("--user-data-recording")
        run.room += "-recorded"
        _, job = await start_job(run)
        assert job.enable_recording
        sample = await Insights(run.project).store(Sample(job.room.sid))
        await assert_off(other)

        run.project.set("--user-data-recording", "false")
        await Insights(run.project).answers(Sample(job.room.sid), 401, DISABLED)
        await Insights(run.project).has(sample)

    with storing(None, nodes=1, default_settings=False) as cluster:
        play(room, scenario, Project.create(cluster, "acme"), Project(cluster))


def test_config_turns_the_recording_on_unless_a_project_turns_it_off(cluster, acme, room):
    async def scenario(*runs):
        for run, is_on in zip(runs, (True, True, False), strict=True):
            _, job = await start_job(run)
            assert job.enable_recording == is_on
            await Insights(run.project).answers(Sample(job.room.sid), *((200,) if is_on else (401, DISABLED)))

    play(room, scenario, Project(cluster), acme, Project.create(cluster, "private", "--user-data-recording", "false"))


@pytest.mark.long
def test_job_that_asks_for_redaction_stores_nothing(room):
    async def scenario(run):
        _, job = await start_job(run)
        insights, session = Insights(run.project), job.room.sid
        assert job.enable_redaction
        assert (await insights.send("traces", [span(session, **{"lk.redaction.enabled": True})])).says(401, DISABLED)
        assert (await insights.send_recording(session, header={"redaction_enabled": True}, audio=b"audio")).says(401, DISABLED)
        await insights.has_nothing(session)

    with storing(None, {"agents": RECORDING_ON["agents"] | {"enable_user_data_redaction": True}}, nodes=1, default_settings=False) as cluster:
        play(room, scenario, Project(cluster))


def test_upload_needs_the_grant_observability_write(acme, room):
    async def scenario(run):
        insights, sample, grant = Insights(acme), Sample(await new_session(run)), {"observability": {"write": True}}
        for token in "", "text", acme.signed(secret="another secret", **grant), acme.signed(nbf=1, exp=2, **grant):
            # These words would end the job's uploads for good.
            assert all(one.status == 401 and not one.says(401, DISABLED) for one in await insights.offer(sample, token))
        for token in run.all_grants({}), run.token("anna"), run.worker_token(), acme.signed(observability={"write": False}):
            await insights.answers(sample, 403, "observability.write", token)
        await insights.has_nothing(sample.session)

    play(room, scenario, acme)


def test_upload_for_another_projects_room_is_refused(cluster, acme, room):
    async def scenario(run, other):
        insights, own, foreign = Insights(acme), await new_session(run), await new_session(other)
        items = [span(foreign), span(own, "own"), span(foreign)]

        mixed, _ = await asyncio.gather(insights.send("traces", items), insights.at(2).answers(Sample(foreign), 404))

        assert (mixed.status, json.loads(mixed.body)["partialSuccess"]["rejectedSpans"]) == (200, "2")
        await insights.named(own, "traces", "own")
        await Insights(other.project).has_nothing(foreign)

    play(room, scenario, acme, Project(cluster))


def test_job_token_stays_in_its_project_and_reads_no_history(cluster, acme, room):
    async def scenario(run, other):
        (worker, job), (other_worker, other_job) = await start_job(run), await start_job(other)
        grants = {"observability": {"write": True}, "video": {"roomList": True, "roomAdmin": True, "room": room}}

        answer = await ask_token(worker, job, iss=other.project.key, exp=2**33, **grants)

        claims = jwt.decode(answer.token, acme.secret, ["HS256"], leeway=5)
        assert (claims["iss"], claims["exp"]) == (acme.key, answer.expires_at) and answer.expires_at == pytest.approx(time.time() + 600, abs=10)
        listed = {one.sid for one in (await run.api("ListRooms", answer.token)).rooms}
        assert job.room.sid in listed and other_job.room.sid not in listed
        insights = Insights(acme, 2)
        await insights.has(await insights.store(Sample(job.room.sid), answer.token))
        assert (await insights.send("traces", [span(other_job.room.sid)], jwt=answer.token)).status == 404
        session = f"{insights.sessions_path}/{job.room.sid}"
        for path in insights.sessions_path, insights.analytics_path, session, *(f"{session}/{route}" for route in ("events", "participants", *READS)):
            assert (await insights.get(path, jwt=answer.token))[0] == 403, path

        refused = [await ask_token(other_worker, job, **grants), await ask_token(await register(run, "second"), job, **grants)]
        for claims in {"video": {"agent": True}}, {"video": {"recorder": True}}, {"sip": {"admin": True}}, {"kind": "egress"}, {"sha256": "x"}:
            refused.append(await ask_token(worker, job, **claims))
        assert all(one.error and not one.token for one in refused), refused
        assert (await ask_token(worker, job, identity="agent", inference={"perform": True})).token

    play(room, scenario, acme, Project(cluster))


def test_only_a_moderator_or_a_room_admin_reads_what_was_said(cluster, acme, room):
    async def scenario(run):
        insights = Insights(acme)
        sample = await insights.store(Sample(await new_session(run)))
        await insights.has(sample)
        reader = cluster.cli("token", "create", "--list", "--admin", "--quiet", "--api-key", acme.key, "--api-secret", acme.secret).stdout.strip()
        for route in READS:
            path = f"{insights.sessions_path}/{sample.session}/{route}"
            tokens = "", acme.signed(video={"roomList": True}), acme.signed(video={"roomAdmin": True, "room": room}), acme.signed(observability={"write": True})
            assert [(await insights.get(path, jwt=token))[0] for token in (*tokens, reader)] == [401, 403, 403, 403, 200], route

        for role, expected in ("viewer", DENIED), ("moderator", OK), ("admin", OK):
            token = acme.admin_token(role, role)
            for method in "GetConversation", "ListAgentRecords":
                status, answer = await rpc(cluster, method, {"session_id": sample.session}, token)
                assert (status, sample.text in str(answer)) == (expected, expected == OK), (role, method)
            assert (await rpc(cluster, "GetAgentDelays", token=token))[0] == OK
            for method in "GetSession", "ListSessionEvents":
                assert sample.text not in str(await rpc(cluster, method, {"session_id": sample.session}, token))

    play(room, scenario, acme)


def test_repeated_and_overlapping_batches_show_once(acme, room):
    async def scenario(run):
        insights, session, texts = Insights(acme), await new_session(run), [f"text-{number}" for number in range(5)]
        for signal, make, scope in ("traces", span, "a"), ("logs", log, "a"), ("logs", chat_item, "chat_history"), ("metrics", metric, "a"):
            items = []
            for text in texts:
                items.append(make(session, text))
                await asyncio.sleep(0.002)
            for node, part in (1, items[:3]), (1, items[:3]), (2, items[:3]), (3, items[1:]), (1, items[::-1]):
                assert (await insights.at(node).send(signal, batch(signal, part, scope))).status == 200
        for node in 1, 2:
            assert (await insights.at(node).send_recording(session, header={"start_time": {"seconds": 1_800_000_000}}, audio=b"audio")).status == 200

        async def check():
            for node in 1, 2, 3:
                assert await insights.at(node).texts(session) == [texts] * 4

        await soon(check)
        for route in READS[:4]:
            pages = await insights.pages(f"{insights.sessions_path}/{session}/{route}", {"page.pageSize": 2})
            assert [len(page) for page in pages] == [2, 2, 1] and [one for page in pages for one in page] == await insights.listed(session, route)
        _, conversation = await rpc(acme.cluster, "GetConversation", {"session_id": session}, project=acme.id)
        assert (len(conversation["audio"]), await insights.file(session)) == (1, b"audio")

    play(room, scenario, acme)


def test_upload_may_arrive_after_its_room_has_closed(acme, room):
    async def scenario(run):
        insights, session = Insights(acme, 3), await new_session(run)
        await run.must("DeleteRoom")
        successor = await new_session(run)

        await insights.has(await insights.store(Sample(session)))

        await insights.shows(session, lambda shown: shown["session"]["ended_at_ms"])
        assert (await insights.recording_url(session))["dataStatus"]["state"] == "DATA_STATE_SETTLING"
        await insights.has_nothing(successor)

    play(room, scenario, acme)


@pytest.mark.long
def test_audio_url_needs_no_token_serves_ranges_and_expires(acme, room):
    async def scenario(run):
        insights = Insights(acme)
        sample = await insights.store(Sample(await new_session(run), audio=b"".join(number.to_bytes(4) for number in range(300_000))))
        await insights.has(sample)
        brief = await insights.recording_url(sample.session, expirySeconds=2)
        assert (await download(brief["url"], Range="bytes=0-0"))[0] == 206
        for asked, seconds in ({}, 900), ({"expirySeconds": 86_400}, 3_600):
            answer = await insights.recording_url(sample.session, **asked)
            assert ms_of(answer["expiresAt"]) == pytest.approx(now_ms() + 1000 * seconds, abs=5_000)
        url, size = answer["url"].replace(acme.cluster.url(1), acme.cluster.url(3)), len(sample.audio)
        assert ms_of(answer["recordingStartedAt"]) == 1000 * sample.started_at

        for asked, first, last in ("0-0", 0, 0), ("65530-1048600", 65_530, 1_048_600), ("-10", size - 10, size - 1), (f"{size - 1}-", size - 1, size - 1):
            status, headers, body = await download(url, Range=f"bytes={asked}")
            assert (status, headers["Content-Range"], headers["Content-Type"]) == (206, f"bytes {first}-{last}/{size}", "audio/ogg")
            assert body == sample.audio[first : last + 1], asked
        assert (await download(url, Range=f"bytes={size}-"))[0] == 416
        assert (await download(url[:-9] + ("A" if url[-9] != "A" else "B") + url[-8:]))[0] == 403

        await asyncio.sleep((ms_of(brief["expiresAt"]) - now_ms()) / 1000 + 0.01)
        assert [(await download(one))[0] for one in (brief["url"], url)] == [403, 200]

    play(room, scenario, acme)


@pytest.mark.parametrize("form", ["empty", "numbers", "strings"])
def test_json_may_omit_fields_and_have_numbers_as_strings(acme, room, form):
    number = int if form == "numbers" else str

    async def scenario(run):
        insights, session = Insights(acme), await new_session(run)
        if form == "empty":
            assert [(await insights.send(signal, b"{}")).status for signal in SIGNALS] == [200] * 3
            return
        step, (point,) = span(session), metric(session, "")["gauge"]["dataPoints"]
        step["attributes"].append({"key": "tokens", "value": {"intValue": number(7)}})
        step |= {name: number(step[name]) for name in ("startTimeUnixNano", "endTimeUnixNano")} | {"kind": 3, "status": {"code": 2}}
        del point["asDouble"]
        counts = {"count": number(3), "sum": 4.5, "bucketCounts": [number(1), number(2)], "explicitBounds": [1]}
        metrics = [
            {"name": "sum", "sum": {"aggregationTemporality": 1, "dataPoints": [point | {"asInt": number(7)}]}},
            {"name": "histogram", "histogram": {"aggregationTemporality": 1, "dataPoints": [point | counts]}},
        ]
        answers = [await insights.send("traces", [step]), await insights.send("metrics", metrics)]

        assert [one.status for one in answers] == [200, 200], answers
        (stored,), (histogram, total) = await insights.named(session, "traces", "step"), await insights.named(session, "metrics", "histogram", "sum")
        assert (stored["attributes"]["tokens"], stored["kind"], stored["status"]) == (7, "SPAN_KIND_CLIENT", "SPAN_STATUS_ERROR")
        assert (total["value"], histogram["histogram"]["bucketCounts"]) == (7, ["1", "2"])

    play(room, scenario, acme)


def test_recording_may_arrive_in_any_pieces(acme, room):
    async def scenario(run):
        session, token = await new_session(run), acme.signed(observability={"write": True})
        body = recording(session, audio=b"audio")
        head = f"POST {RECORDINGS} HTTP/1.1\r\nHost: node\r\nAuthorization: Bearer {token}\r\nContent-Type: {FORM}\r\nContent-Length: {len(body)}\r\n\r\n"
        for cut, pause in itertools.product([0, 1, 30, 100, len(body) - 20, len(body) - 3, len(body)], [0, 0.001, 0.02]):
            reader, writer = await asyncio.open_connection("127.0.0.1", acme.cluster.node(1).port)
            writer.write(head.encode() + body[:cut])
            await asyncio.sleep(pause)
            writer.write(body[cut:])
            assert b" 200 " in await reader.readline(), (cut, pause)
            writer.close()

    play(room, scenario, acme)


@pytest.mark.long
def test_recording_of_an_hour_may_arrive_faster_than_the_node_reads(room):
    async def scenario(run):
        insights, sample = Insights(run.project), Sample(await new_session(run), audio=secrets.token_bytes(35_000_000))
        sample.chat_history = sample.chat_history.ljust(32 * MIB)
        await insights.has(await insights.store(sample))

    with storing(None, RECORDING_ON, nodes=1, default_settings=False) as cluster:
        play(room, scenario, Project(cluster))


def test_bodies_that_are_invalid_or_past_a_limit_are_refused(acme, room):
    async def scenario(run):
        insights, session = Insights(acme), await new_session(run)
        good, zipped = batch("traces", [span(session, "kept")]), {"Content_Encoding": "gzip"}
        refusals = [
            (400, b"{", {}),
            (400, b"\xff\xff", {"content_type": "application/x-protobuf"}),
            (400, good, zipped),
            (400, gzip.compress(good)[:-12], zipped),
            (400, b"[" * 100_000, {}),
            (400, batch("traces", [span("")]), {}),
            (415, good, {"content_type": "text/plain"}),
            (415, good, {"Content_Encoding": "br"}),
            (413, gzip.compress(good.ljust(16 * MIB + 1)), zipped),
            (413, gzip.compress(b" " * MIB) * 2_000, zipped),
            (413, batch("traces", [span(session, values=[True] * 250_000)]), {}),
            (413, batch("traces", [span(session, job_id=f"AJ_{number}") for number in range(257)]), {}),
        ]
        for number, (status, body, options) in enumerate(refusals):
            answer = await insights.send("traces", body, **options)
            assert (answer.status, answer.retry_seconds) == (status, None), (number, answer)

        for body, content_type in (b"audio", "audio/ogg"), (b"no parts", FORM), (multipart({"audio": b"x"}), FORM), (multipart({"header": b"\xff"}), FORM):
            assert (await insights.post(RECORDINGS, body, content_type)).status == 400, content_type
        assert (await insights.send_recording(session, chat_history=bytes(32 * MIB + 1))).status == 413
        # The node answers before such a body, and closes the connection.
        for path, content_type, size in (RECORDINGS, FORM, 512 * MIB), ("/observability/logs/otlp/v0", "application/json", 10 * MIB):
            reader, writer = await asyncio.open_connection("127.0.0.1", acme.cluster.node(1).port)
            headers = f"Authorization: Bearer {acme.signed(observability={'write': True})}\r\nContent-Type: {content_type}\r\nContent-Length: {size + 1}"
            writer.write(f"POST {path} HTTP/1.1\r\nHost: node\r\n{headers}\r\n\r\n".encode())
            assert b" 413 " in await reader.readline(), path
            writer.close()

        await insights.has_nothing(session)
        assert not await insights.file(session, fileType="RECORDING_FILE_TYPE_CHAT_HISTORY")
        assert (await insights.send("traces", gzip.compress(good.ljust(16 * MIB)), **zipped)).status == 200
        await insights.named(session, "traces", "kept")

    play(room, scenario, acme)
