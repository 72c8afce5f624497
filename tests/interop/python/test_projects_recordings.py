"""A project's recordings stay in its part of the operator's folder or store, and its own store needs a public address."""

import asyncio
import contextlib
import json
import pathlib

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer
from cluster import free_port
from differential.clients import peer
from livekit import api
from media import without_sdk_logs
from projects import OWN_ADDRESSES, Project, play, running
from recordings import BUCKET


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    settings = {"recording": {"directory": str(tmp_path_factory.mktemp("recordings"))}, "webhook": OWN_ADDRESSES}
    with running(nodes=1, settings=settings) as cluster, without_sdk_logs():
        yield cluster


@pytest.fixture
def acme(cluster, room):
    return Project.create(cluster, room)


def store_at(port):
    return {"bucket": BUCKET, "endpoint": f"http://127.0.0.1:{port}", "force_path_style": True, "access_key": "id", "secret": "secret"}


async def failure(run, filepath, **output):
    """Returns the error of a recording that must fail, at its start or later."""
    egress = await run.record(filepath, **output)
    return run.last_error if isinstance(egress, str) else (await run.egress_reaches(egress.egress_id, api.EGRESS_FAILED)).error


@contextlib.asynccontextmanager
async def refusing_store(port):
    """Runs an S3 store that refuses all requests. Yields the list of their paths."""
    paths = []

    async def handle(request):
        # A listing has its path in the query.
        paths.append(f"{request.path}/{request.query['prefix']}" if "prefix" in request.query else request.path)
        return web.Response(status=403)

    application = web.Application()
    application.router.add_route("*", "/{path:.*}", handle)
    async with TestServer(application, port=port):
        yield paths


def test_store_has_a_private_address_only_with_permission(acme, room):
    port = free_port()

    async def scenario(run):
        await run.must("CreateRoom", name=room)
        async with refusing_store(port) as paths:
            for is_allowed in False, True:
                acme.set("--allow-private-addresses", json.dumps(is_allowed))
                error = await failure(run, f"{is_allowed}.ogg", s3=store_at(port))
                assert bool(paths) == is_allowed, error
            # The project's own store needs no prefix.
            assert not [path for path in paths if acme.id + "/" in path]

    play(room, scenario, acme)


async def recorded(run, filepath):
    """Returns the result of a short recording."""
    egress = (await run.record(filepath)).egress_id
    await run.egress_reaches(egress, api.EGRESS_ACTIVE)
    await run.must("StopEgress", egress_id=egress)
    (result,) = (await run.egress_reaches(egress, api.EGRESS_COMPLETE)).file_results
    return result


def test_recordings_of_one_name_lie_in_the_folders_of_their_projects(cluster, acme, room):
    beta = Project.create(cluster, "beta")
    folder = pathlib.Path(cluster.settings["recording"]["directory"])

    async def record(run):
        await (await peer(run, "anna")).publish("tone")
        own = folder if run.project.id == "default" else folder / run.project.id
        assert pathlib.Path((await recorded(run, "equal/call.ogg")).location) == own / "equal/call.ogg"
        assert (own / "equal/call.ogg").read_bytes().startswith(b"OggS")

    async def scenario(run, *others):
        await asyncio.gather(*map(record, (run, *others)))
        for filepath in f"../{beta.id}/stray.ogg", f"{folder}/{beta.id}/stray.ogg", f"/{beta.id}/stray.ogg":
            egress = await run.record(filepath)
            if not isinstance(egress, str):
                await run.egress_reaches(egress.egress_id, api.EGRESS_ACTIVE, api.EGRESS_FAILED)
                await run.api("StopEgress", egress_id=egress.egress_id)
                await run.egress_reaches(egress.egress_id, api.EGRESS_COMPLETE, api.EGRESS_FAILED)
        assert all(path.is_relative_to(folder / acme.id) for path in folder.rglob("stray*"))

    play(room, scenario, acme, beta, Project(cluster))


def test_recordings_have_the_prefix_of_their_project_in_the_default_store(room):
    port = free_port()

    async def scenario(run):
        await run.must("CreateRoom", name=room)
        async with refusing_store(port) as paths:
            # A request that names the operator's bucket without credentials gets those of the operator.
            for output in {}, {"s3": store_at(port) | {"access_key": "", "secret": ""}}:
                paths.clear()
                error = await failure(run, "/equal/call.ogg", **output)
                assert paths and all(path.startswith(f"/{BUCKET}/{run.project.id}/equal/") for path in paths), (paths, error)

    with running(nodes=1, settings={"recording": {"storage": {"s3": store_at(port)}}}) as cluster:
        play(room, scenario, Project.create(cluster, "acme"))
