"""A backup shows nothing without its secret, and restores with the configuration that was current when it was taken."""

import shutil
import tempfile
from pathlib import Path

from cluster import CLUSTER_SECRET, LOAD_TOLERANT, Cluster, free_port
from differential.clients import signal
from differential.run import play_at, play_on
from media import KEY, SECRET
from test_single_node import (
    OWN_SECRET,
    PRIVATE,
    create_records,
    read_records,
    start,  # noqa: F401
)
from whip import create


def test_backup_is_sealed_whole_and_opens_only_with_the_cluster_secret(room, tmp_path):
    presets = {"hooked": {"webhooks": [{"url": f"http://127.0.0.1:{free_port()}/?key={PRIVATE}"}]}}
    settings = {"room": {"room_configurations": presets}, "webhook": {"api_key": KEY, "allow_own_addresses": True}}
    backup = tmp_path / "backup"

    async def write(run):
        await run.api("CreateRoom", name=room, metadata=PRIVATE, room_preset="hooked")
        await run.api("CreateDispatch", agent_name="helper", metadata=PRIVATE)
        await signal(run, "anna", {"metadata": PRIVATE, "attributes": {"a": PRIVATE}})
        cluster.cli("cluster", "backup", str(backup), "--config", str(node.config))

    async def read(run):
        assert [one.metadata for one in (await run.api("ListRooms")).rooms] == [PRIVATE]
        assert PRIVATE in [one.metadata for one in (await run.api("ListDispatch")).agent_dispatches]

    def restore(secrets, *flags):
        node.write_config([], settings | {"cluster": secrets})
        return cluster.cli("cluster", "restore", str(backup), "--config", str(node.config), *flags, check=False)

    with Cluster.running(nodes=1, settings=settings) as cluster:
        node = cluster.node(1)
        play_on(cluster, room, write)
        assert not [text for text in (PRIVATE, room, "anna") if text.encode() in backup.read_bytes()]
        node.kill()
        shutil.rmtree(node.folder / "data")

        for flags in [], ["--accept-other-secret"]:
            refused = restore({"secret": OWN_SECRET}, *flags)
            assert refused.returncode == 1 and "cluster.secret" in refused.stderr, refused
            assert not (node.folder / "data").exists()
        restored = restore({"secret": OWN_SECRET, "previous_secrets": [CLUSTER_SECRET]})

        assert restored.returncode == 0, restored
        node.start()
        cluster.wait(node.healthy, 20, "the node is healthy")
        play_on(cluster, room, read)


def test_backup_of_a_single_node_restores_into_an_empty_folder_with_any_of_its_api_secrets(start):  # noqa: F811
    backup, records, keys = start.folder / "backup", [], {"another": OWN_SECRET, KEY: SECRET}

    def restore(keys):
        folder = Path(tempfile.mkdtemp(dir=start.folder))
        return folder, *start("cluster", "restore", backup, cwd=folder, keys=keys).outcome()

    async def write(run):
        await create_records(run, "kept")
        records.extend(await read_records(run))
        assert len(records) == 3

    async def read(run):
        assert await read_records(run) == records
        await create(f"{run.server.urls[0]}/w", records[-1].stream_key)

    admin = {"bind": f"127.0.0.1:{free_port()}"}
    server = start(keys=keys, admin=admin).wait_for()
    play_at([server.url], "call", write)
    status, output = start("cluster", "backup", backup, cwd=server.cwd, keys=keys, admin=admin).outcome()
    assert status == 0, output
    server.kill()
    shutil.rmtree(server.cwd)

    for key, secret in keys.items():
        folder, status, output = restore({key: secret})
        assert status == 0, output
        server = start(cwd=folder, limit=LOAD_TOLERANT["limit"], keys={key: secret, KEY: SECRET}).wait_for()
        play_at([server.url], "call", read)
        server.kill()
    folder, status, output = restore({KEY: OWN_SECRET[::-1]})
    assert status == 1 and "API key" in output, output
    assert not list(folder.iterdir())
