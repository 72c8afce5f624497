"""Where uploads are stored, what memory they take, and that erasure and retention leave nothing of them."""

import asyncio
import contextlib
import hashlib
import pathlib
import re
import secrets
import shutil

import aiohttp
import pytest
from history import POSTGRES_IS_LONG, database, now_ms, postgres, restart, soon, storing  # noqa: F401
from projects import Project, play, rpc
from recordings import BUCKET, S3_SECRET
from test_crossings_viewers import at
from test_recording import s3  # noqa: F401
from uploads import DISABLED, RECORDING_ON, Insights, Sample, download, new_session, upload_rows

MIB = 1 << 20


def with_default_store(s3):  # noqa: F811
    store = {"bucket": BUCKET, "endpoint": f"http://{s3.address}", "region": "us-east-1", "access_key": "recorder", "secret": S3_SECRET}
    return RECORDING_ON | {"recording": {"storage": {"s3": store}}}


async def stored_pieces(cluster, session, nodes):
    """Waits until these nodes have the session's rows. Returns pieces of them, because a search for the words would miss compressed rows."""

    async def check():
        rows = upload_rows(cluster, session)
        # Four batches, two files, and at least one chunk of each.
        assert all(len(rows[holder]) >= 8 for holder in (["postgres"] if cluster.database else nodes)), {holder: len(one) for holder, one in rows.items()}
        return {row[len(row) // 2 :][:32] for one in rows.values() for row in one if len(row) >= 64}

    return await soon(check)


def holders(cluster, pieces):
    """Returns the files of all nodes that have any of the pieces, and "postgres" if the database has one."""
    found = ["postgres"] if cluster.database and any(cluster.database.has(piece.hex()) for piece in pieces) else []
    for path in cluster.folder.glob("n*/**/*"):
        # A node replaces files while it runs.
        with contextlib.suppress(FileNotFoundError, IsADirectoryError):
            content = path.read_bytes()
            found += [str(path.relative_to(cluster.folder))] * any(piece in content for piece in pieces)
    return found


async def close(run, session, room):
    await run.must("DeleteRoom", room=room)
    await Insights(run.project).shows(session, lambda shown: shown["session"]["ended_at_ms"] and shown["participants"])


@POSTGRES_IS_LONG
@pytest.mark.parametrize("by", ["identity", pytest.param("session", marks=pytest.mark.long)])
def test_erasure_leaves_no_upload_in_any_file_and_refuses_late_ones(database, room, by):  # noqa: F811
    async def scenario(run):
        cluster, insights = run.cluster, Insights(run.project)
        hers, his = [await insights.store(Sample(await new_session(run, name, name))) for name in ("marta", "ben")]
        await new_session(run, "marta", "carl")
        await close(run, hers.session, "marta")
        url = (await insights.recording_url(hers.session))["url"]
        kept = await stored_pieces(cluster, his.session, [1, 2, 3])
        pieces = await stored_pieces(cluster, hers.session, [1, 2, 3]) - kept | {hers.text.encode(), hers.audio[:32]}
        assert {path.split("/")[0] for path in holders(cluster, pieces)} >= ({"postgres"} if database else {"n1", "n2", "n3"})

        erased = await insights.at(2).cli("erase", f"--{by}", "marta" if by == "identity" else hers.session, "--wait")

        assert erased["pending_nodes"] == [] and holders(cluster, pieces) == []
        assert (await download(url))[0] == 404
        for node in 1, 2, 3:
            await insights.at(node).answers(hers, 401, DISABLED)
        assert not any(upload_rows(cluster, hers.session).values()) and holders(cluster, pieces) == []
        if by == "identity":
            await insights.has_nothing(hers.session)
        await insights.has(his)
        await insights.has(await insights.store(Sample(await new_session(run, "later", "marta"))))

    with storing(database, RECORDING_ON, default_settings=False) as cluster:
        play(room, scenario, Project.create(cluster, "acme"))


@pytest.mark.long
@pytest.mark.parametrize("state", ["up", "down"])
def test_erasure_reaches_uploads_that_another_region_has_taken(room, state):
    async def scenario(run):
        cluster, insights = run.cluster, Insights(run.project)
        sample = await insights.at(2).store(Sample(await new_session(at(run, 1), identity="marta")))
        await insights.has(sample)
        await close(run, sample.session, room)
        pieces = await stored_pieces(cluster, sample.session, [2]) | {sample.audio[:32]}
        assert any(path.startswith("n2/") for path in holders(cluster, pieces))
        if state == "down":
            cluster.node(2).kill()

        erased = await insights.cli("erase", "--identity", "marta", "--wait")

        assert erased["pending_nodes"] == [2] * (state == "down")
        if state == "down":
            await restart(cluster, 2)

        async def check():
            assert holders(cluster, pieces) == []

        await soon(check, 30 * (state == "down"))
        for node in 1, 2, 3:
            await insights.at(node).answers(sample, 401, DISABLED)
            await insights.at(node).has_nothing(sample.session)
        assert holders(cluster, pieces) == []

    with storing(None, RECORDING_ON, regions=["fra", "nyc", "sin"], default_settings=False) as cluster:
        play(room, scenario, Project(cluster))


@pytest.mark.long
def test_audio_goes_to_the_default_store_until_its_erasure_or_the_end_of_the_retention(s3, database, room):  # noqa: F811
    async def scenario(run):
        insights, samples = Insights(run.project), {}

        def objects(name):
            return list(s3.objects(f"{run.project.id}/agent-audio/{samples[name].session}").values())

        async def assert_deleted(name):
            assert objects(name) == []

        sent_ms = now_ms()
        for name, size in ("marta", 11 * MIB), ("ben", 1000):
            samples[name] = await insights.store(Sample(await new_session(run, name, name), audio=secrets.token_bytes(size)))
            assert objects(name) == [samples[name].audio]
            await insights.at(2).has(samples[name])
            await close(run, samples[name].session, name)
        url = (await insights.recording_url(samples["marta"].session))["url"]
        assert (await download(url, Range=f"bytes={5 * MIB - 2}-{5 * MIB + 1}"))[::2] == (206, samples["marta"].audio[5 * MIB - 2 :][:4])
        assert holders(run.cluster, [samples["marta"].audio[:32]]) == []

        await insights.cli("erase", "--identity", "marta", "--wait")

        await soon(lambda: assert_deleted("marta"), 10)
        assert (await download(url))[0] == 404 and objects("ben")
        await soon(lambda: assert_deleted("ben"), 60)
        assert now_ms() - sent_ms >= 40_000

    with storing(database, with_default_store(s3), {"retention": "40s"}, default_settings=False) as cluster:
        play(room, scenario, Project.create(cluster, "acme"))


@pytest.mark.long
def test_default_store_that_is_down_refuses_the_audio_with_retry_info(s3, room):  # noqa: F811
    async def scenario(run):
        insights, sample = Insights(run.project), Sample(await new_session(run))
        async with s3.down():
            *batches, recording = await insights.offer(sample)
        assert [one.status for one in batches] == [200] * 4 and recording.status == 503 and recording.retry_seconds, recording
        await insights.has(await insights.store(sample))
        assert len(s3.names(f"agent-audio/{sample.session}")) == 1

    with storing(None, with_default_store(s3), nodes=1, default_settings=False) as cluster:
        play(room, scenario, Project(cluster))


@pytest.mark.long
def test_uploads_expire_with_the_retention_also_in_a_room_that_runs(database, room):  # noqa: F811
    async def scenario(run):
        insights, sent_ms = Insights(run.project), now_ms()
        await run.must("CreateRoom", name=room, empty_timeout=600, departure_timeout=600)
        sample = await insights.store(Sample(await new_session(run)))
        await insights.has(sample)

        async def check():
            assert not any(upload_rows(run.cluster, sample.session).values())

        await soon(check, 45)
        assert now_ms() - sent_ms >= 30_000
        await insights.has_nothing(sample.session)
        await insights.has(await insights.store(Sample(sample.session)))

    with storing(database, RECORDING_ON, {"retention": "30s"}, default_settings=False) as cluster:
        play(room, scenario, Project(cluster))


@pytest.mark.long
@pytest.mark.parametrize("store", ["history", "s3"])
def test_memory_does_not_grow_with_a_recording_of_200_mb(request, room, store):
    def memory(node):
        return 1024 * int(re.search(r"RssAnon:\s*(\d+)", pathlib.Path(f"/proc/{node.process.pid}/status").read_text())[1])

    async def scenario(run):
        insights, audio, read = Insights(run.project), secrets.token_bytes(200_000_000), hashlib.sha256()
        session = await new_session(run)
        await insights.has(await insights.store(Sample(await new_session(run, "first"), audio=secrets.token_bytes(12 * MIB))))
        before = {node: memory(node) for node in run.cluster.nodes}
        growth = dict.fromkeys(before, 0)

        async def watch():
            while True:
                growth.update({node: max(growth[node], memory(node) - before[node]) for node in before})
                await asyncio.sleep(0.02)

        run.cleanup.callback(asyncio.create_task(watch()).cancel)
        assert (await insights.send_recording(session, audio=audio)).says(200)

        async def url():
            answer = await insights.at(2).recording_url(session)
            assert answer["url"]
            return answer["url"]

        async with aiohttp.request("GET", await soon(url)) as response:
            async for piece in response.content.iter_any():
                read.update(piece)
        print("growth of each node's memory in MiB:", [round(one / MIB) for one in growth.values()])
        assert read.digest() == hashlib.sha256(audio).digest()
        assert max(growth.values()) < 40 * MIB

    settings = with_default_store(request.getfixturevalue("s3")) if store == "s3" else RECORDING_ON
    with storing(None, settings, default_settings=False) as cluster:
        play(room, scenario, Project(cluster))


@pytest.mark.long
def test_backup_has_no_uploads(room, tmp_path):
    async def scenario(run):
        cluster, insights, backup = run.cluster, Insights(run.project), tmp_path / "backup"
        sample = await insights.store(Sample(await new_session(run), audio=secrets.token_bytes(MIB)))
        await insights.has(sample)
        pieces = await stored_pieces(cluster, sample.session, [1])
        cluster.cli("cluster", "backup", str(backup), "--config", str(cluster.node(1).config))
        assert backup.stat().st_size < MIB / 10
        cluster.node(1).kill()
        shutil.rmtree(cluster.node(1).folder / "data")

        cluster.cli("cluster", "restore", str(backup), "--config", str(cluster.node(1).config))
        await restart(cluster, 1)

        assert upload_rows(cluster, sample.session) == {1: []} and holders(cluster, pieces) == []
        assert (await rpc(cluster, "GetProject", project=run.project.id))[1]["user_data_recording"]

    with storing(None, nodes=1, default_settings=False) as cluster:
        play(room, scenario, Project.create(cluster, "acme", "--user-data-recording"))
