"""Debian's real PostgreSQL server, in a temporary folder."""

import contextlib
import itertools
import os
import pathlib
import shutil
import signal
import subprocess
import tempfile

import psutil
from cluster import Cluster, free_port, freeze

# It begins with the marker that no log or data file may contain.
PASSWORD = "hushhush-database-password"
USER = "flotilla"
# The server refuses to run as root. Debian's package creates this account.
ACCOUNT = {"user": "postgres", "group": "postgres", "extra_groups": []} if os.geteuid() == 0 else {}


def program(name):
    """Returns the path of a program of the newest installed version."""
    found = list(pathlib.Path("/usr/lib/postgresql").glob("*/bin/initdb"))
    assert found, "PostgreSQL is not installed; run `tests/setup.sh system`"
    return max(found, key=lambda path: float(path.parts[-3])).with_name(name)


class Postgres:
    """A server that asks for a password. Its user owns the databases, and is no superuser."""

    def __init__(self, folder, host):
        self.folder, self.host, self.port = folder, host, free_port()
        self.process, self.numbers = None, itertools.count(1)

    @classmethod
    @contextlib.contextmanager
    def running(cls, host="127.0.0.1"):
        # The account cannot enter pytest's own folders.
        with tempfile.TemporaryDirectory(prefix="flotilla-postgres-") as folder:
            server = cls(pathlib.Path(folder), host)
            try:
                server.initialise()
                server.start()
                server.sql("postgres", f"CREATE ROLE {USER} LOGIN PASSWORD '{PASSWORD}'")
                yield server
            finally:
                server.crash()

    def initialise(self):
        if ACCOUNT:
            shutil.chown(self.folder, ACCOUNT["user"])
        # A linguistic collation, as most installations have, orders text differently from SQLite.
        locale = ["--encoding=UTF8", "--locale=C.UTF-8", "--locale-provider=icu", "--icu-locale=en-US"]
        command = [program("initdb"), "--pgdata=data", "--username=postgres", "--auth=reject", "--no-sync", *locale]
        subprocess.run(command, cwd=self.folder, check=True, stdout=subprocess.DEVNULL, timeout=60, **ACCOUNT)
        # The socket is in the temporary folder, which only its owner can enter.
        (self.folder / "data/pg_hba.conf").write_text("local all all trust\nhost all all all scram-sha-256\n")

    def start(self):
        command = [program("postgres"), "-D", "data", "-h", self.host, "-p", str(self.port), "-k", self.folder, "-c", "fsync=off"]
        with (self.folder / "log.txt").open("a") as log:
            self.process = subprocess.Popen(command, cwd=self.folder, stdout=log, stderr=log, **ACCOUNT)
        Cluster.wait(lambda: self.sql("postgres", "SELECT 1"), 30, "PostgreSQL answers")

    def crash(self):
        """Ends all of the server's processes without a checkpoint."""
        if self.process:
            self.process.send_signal(signal.SIGQUIT)
            self.process.wait(30)

    @contextlib.contextmanager
    def down(self):
        self.crash()
        yield
        self.start()

    @contextlib.contextmanager
    def frozen(self):
        """Suspends all of the server's processes, so that its connections stay open and silent."""
        freeze(self.process)
        children = psutil.Process(self.process.pid).children()
        try:
            for child in children:
                child.suspend()
            yield
        finally:
            for child in children:
                child.resume()
            self.process.send_signal(signal.SIGCONT)

    def run(self, name, database, *arguments):
        command = [program(name), "-h", self.folder, "-p", str(self.port), "-U", "postgres", "-d", database, *arguments]
        done = subprocess.run(command, capture_output=True, text=True, timeout=30, check=False)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def sql(self, database, statement):
        """Returns the rows of a statement, each as a list of texts."""
        return [line.split("|") for line in self.run("psql", database, "--no-psqlrc", "-qAtc", statement).splitlines()]

    def create_database(self):
        name = f"history{next(self.numbers)}"
        self.sql("postgres", f"CREATE DATABASE {name} OWNER {USER}")
        return Database(self, name)


class Database:
    def __init__(self, server, name):
        self.server, self.name = server, name
        self.url = f"postgres://{USER}:{PASSWORD}@{server.host}:{server.port}/{name}"

    def sql(self, statement):
        return self.server.sql(self.name, statement)

    def has(self, text):
        """Returns whether any row has `text`, also in a binary column."""
        dump = self.server.run("pg_dump", self.name, "--data-only")
        return text in dump or text.encode().hex() in dump
