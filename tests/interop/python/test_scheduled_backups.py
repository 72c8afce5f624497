"""Nodes take backups on a schedule, keep the newest ones, and say when they cannot."""

import re
import shutil
import time
import urllib.request

import pytest
from cluster import ADMIN_TOKEN, Cluster
from differential.run import play_on
from recordings import S3

NAME = re.compile(r"interop\.local\.\d{8}T\d{6}Z\.[0-9a-f]{8}\.backup")


def age(node):
    text = urllib.request.urlopen(f"http://127.0.0.1:{node.metrics_port}/metrics").read().decode()
    return float(re.search(r"^flotilla_backup_age_seconds\S* (\S+)", text, re.MULTILINE)[1])


def assert_restores(cluster, file, room):
    async def read(run):
        assert [one.name for one in (await run.api("ListRooms")).rooms] == [room]

    cluster.stop()
    node = cluster.node(1)
    shutil.rmtree(node.folder / "data")
    node.write_config([], {})
    cluster.cli("cluster", "restore", str(file), "--config", str(node.config))
    node.start()
    cluster.wait(node.healthy, 20, "the node is healthy")
    play_on(cluster, room, read)


def create(cluster, room):
    async def write(run):
        await run.api("CreateRoom", name=room, empty_timeout=600)

    play_on(cluster, room, write)


def test_folder_has_the_newest_backups_and_a_failure_shows(room, tmp_path):
    folder = tmp_path / "backups"
    folder.mkdir()
    # Another cluster with the same name has written the last two.
    others = {"notes.txt", "interop.local.20200101T000000Z.0123abcd.backup", time.strftime("interop.local.%Y%m%dT%H%M%SZ.0123abcd.backup", time.gmtime())}
    for name in others:
        (folder / name).touch()
    own = lambda: sorted(path.name for path in folder.iterdir() if NAME.fullmatch(path.name) and path.name not in others)

    with Cluster.running(nodes=1, metrics=True, settings={"backup": {"interval": "1s", "directory": str(folder), "keep": 2}}) as cluster:
        create(cluster, room)
        cluster.wait(own, 10, "a backup exists")
        first = own()[-1]
        for name in f"{first}.copy", first.replace("interop", "other"), re.sub(r"\d{4}", "2999", first, count=1):
            others.add(name)
            (folder / name).touch()
        cluster.wait(lambda: len(own()) == 2 and own()[0] > first, 15, "newer backups replace it")
        assert others <= {path.name for path in folder.iterdir()}
        assert age(cluster.node(1)) < 3

        folder.rename(tmp_path / "moved")
        folder.touch()
        cluster.wait(lambda: "cannot finish its scheduled backup" in "".join(cluster.status()["problems"]), 10, "the status warns")
        cluster.wait(lambda: age(cluster.node(1)) >= 3, 10, "the age grows")
        access = "--address", cluster.node(1).admin_address, "--token", ADMIN_TOKEN
        assert cluster.cli("admin", "status", *access).stdout.startswith("healthy: 1 node, which votes; node 1 cannot finish")
        folder.unlink()
        cluster.wait(lambda: not cluster.status()["problems"] and own(), 10, "the backups continue")
        newest = shutil.copy(folder / own()[-1], tmp_path)
        assert_restores(cluster, newest, room)


@pytest.mark.long
def test_each_node_shows_the_failure_of_another(tmp_path):
    with Cluster.running() as cluster:
        node = cluster.node(3)
        (tmp_path / "file").touch()
        node.stop()
        node.change_config(backup={"interval": "1s", "directory": str(tmp_path / "file")})
        node.start()
        cluster.wait(lambda: "node 3 cannot finish its scheduled backup" in "".join(cluster.status(1)["problems"]), 20, "node 1 warns")


@pytest.mark.long
def test_default_store_gets_backups_from_each_leader(room, tmp_path):
    s3 = S3(tmp_path)
    s3.start()
    try:
        store = s3.upload("admin")
        fields = {name: getattr(store, name) for name in ("access_key", "secret", "endpoint", "bucket", "force_path_style")}
        settings = {"backup": {"interval": "2s", "keep": 3}, "recording": {"storage": {"s3": fields}}}
        with Cluster.running(settings=settings) as cluster:
            create(cluster, room)
            names = lambda: sorted(s3.names("flotilla-backups"))
            cluster.wait(lambda: len(names()) == 3, 30, "the store has three backups")
            cluster.node(cluster.leader()).kill()
            last = names()[-1]
            cluster.wait(lambda: len(names()) == 3 and names()[0] > last, 30, "the next leader replaces them")
            (tmp_path / "newest").write_bytes(s3.read(names()[-1]))
            assert_restores(cluster, tmp_path / "newest", room)
    finally:
        s3.kill()
