"""The history for tests: its two engines, its commands and routes, and SDK clients that count their own seconds and bytes."""

import asyncio
import contextlib
import datetime
import time

import aiohttp
import pytest
from media import Client
from postgres_server import PASSWORD, Postgres
from projects import TIMEOUT, attempt, cli, running
from test_guarantees import Switch

ON_DEFAULTS = pytest.mark.alone("runs on default settings")
ENGINES = "sqlite", "postgres"
# CI runs such a test on the default engine, and `make test-long` on the other.
POSTGRES_IS_LONG = pytest.mark.parametrize("database", ["sqlite", pytest.param("postgres", marks=pytest.mark.long)], indirect=True)
# The seconds of bytes and statistics that a crash may lose.
CRASH_LOSS = 10
# libwebrtc does not count the packets that arrive before it has set up their stream. That matters only in a call of a few seconds.
UNCOUNTED_BYTES = 2500
TOTALS = "connection_seconds", "bytes_in", "bytes_out"


@pytest.fixture(scope="module")
def postgres():
    with Postgres.running() as server:
        yield server


def create_database(request):
    return request.getfixturevalue("postgres").create_database() if request.param == "postgres" else None


@pytest.fixture(params=ENGINES)
def database(request):
    """An empty database of PostgreSQL, or None for SQLite."""
    return create_database(request)


def history_settings(database, **more):
    return {"history": more | ({"database_url": database.url} if database else {})}


@contextlib.contextmanager
def storing(database, settings=None, history=None, default_settings=True, **options):
    """Runs a cluster whose history is in `database`."""
    settings = history_settings(database, **history or {}) | (settings or {})
    with running(settings=settings, default_settings=default_settings, **options) as cluster:
        cluster.database = database
        try:
            yield cluster
        except BaseException:
            print(f"the nodes' logs are in {cluster.folder}")
            raise
        assert not files_with(cluster, PASSWORD, "."), "a node has written the database's password"


def files_with(cluster, text, folder="data"):
    """Returns the files below each node's `folder` that have `text`, other than its configuration."""

    def has_text(path):
        # A node replaces files while it runs.
        with contextlib.suppress(FileNotFoundError, IsADirectoryError):
            return text.encode() in path.read_bytes()

    paths = (path for node in cluster.nodes for path in (node.folder / folder).rglob("*") if path != node.config)
    return sorted(str(path.relative_to(cluster.folder)) for path in paths if has_text(path))


async def soon(check, seconds=TIMEOUT):
    """Repeats the coroutine function `check` until its assertions hold, and returns its result."""
    deadline = time.monotonic() + seconds
    while True:
        try:
            return await check()
        except AssertionError:
            if time.monotonic() > deadline:
                raise
        await asyncio.sleep(0.2)


async def restart(cluster, *numbers):
    """Starts killed nodes together, and waits until they serve."""
    for number in numbers:
        cluster.node(number).start()
    for number in numbers:
        await asyncio.to_thread(cluster.wait, cluster.node(number).healthy, TIMEOUT, f"node {number} is healthy")


def now_ms():
    return time.time_ns() // 1_000_000


def rfc3339(ms):
    return datetime.datetime.fromtimestamp(ms / 1000, datetime.UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")


def ms_of(text):
    return round(datetime.datetime.fromisoformat(text).timestamp() * 1000)


def day_of(ms):
    return rfc3339(ms)[:10]


def totals(figures):
    return {name: figures[name] for name in TOTALS}


def stays(shown):
    """Returns the identity and the sid of each stay in the output of `history show`."""
    return sorted((one["identity"], one["sid"]) for one in shown["participants"])


def facts(shown):
    """Returns what the output of `history show` says, without its texts that tell an age."""
    return shown["session"], shown["events"], [one | {"diagnosis": None, "gaps": None} for one in shown["participants"]]


def events_of(shown, identity):
    return [one["type"] for one in shown["events"] if one["identity"] == identity]


class History:
    """A project's history, as one node shows it."""

    def __init__(self, project, node=1):
        self.project, self.cluster, self.node = project, project.cluster, node
        self.sessions_path, self.analytics_path = f"/v0/projects/{project.id}/sessions", f"/api/project/{project.id}/sessions"

    def at(self, node):
        return History(self.project, node)

    async def cli(self, *words, **options):
        return await asyncio.to_thread(cli, self.cluster, "history", "--project", self.project.name, *words, node=self.node, **options)

    async def refusal(self, *words, **options):
        """Returns the message of a command that must fail."""
        done = await asyncio.to_thread(attempt, self.cluster, "history", "--project", self.project.name, *words, node=self.node, **options)
        assert done.returncode in (1, 2) and not done.stdout, (words, done.stdout, done.stderr)
        return done.stderr

    async def text(self, *words):
        """Returns a command's output without `--json`."""
        flags = "--config", str(self.cluster.node(self.node).config), "--project", self.project.name
        return (await asyncio.to_thread(self.cluster.cli, "history", *flags, *words)).stdout

    async def ids(self, *flags):
        return [one["id"] for one in (await self.cli("sessions", *flags))["sessions"]]

    async def lists(self, expected, *flags, seconds=TIMEOUT):
        """Waits until `history sessions` has exactly these ids."""

        async def check():
            listed = await self.ids(*flags)
            assert listed == list(expected), (flags, listed, expected)

        await soon(check, seconds)

    async def shows(self, sid, condition, seconds=TIMEOUT):
        """Returns the first output of `history show` that meets `condition`."""

        async def check():
            shown = await self.cli("show", sid)
            assert condition(shown), shown
            return shown

        return await soon(check, seconds)

    async def ended(self, sid, callers=()):
        """Returns an ended session once it has the bytes of these callers, and no longer changes."""

        def has_ended(shown):
            by_sid = {one["sid"]: one for one in shown["participants"]}
            has_all = all(one.sid in by_sid and by_sid[one.sid]["bytes_in"] + by_sid[one.sid]["bytes_out"] for one in callers)
            return has_all and shown["session"]["ended_at_ms"] and all(one["left_at_ms"] for one in by_sid.values())

        shown = await self.shows(sid, has_ended)
        # Rows reach a store once a second.
        while True:
            await asyncio.sleep(1.2)
            earlier, shown = shown, await self.cli("show", sid)
            if facts(shown) == facts(earlier):
                return shown

    async def has_usage(self, *sessions, **other_figures):
        """Waits until the project's usage is the sum of these sessions, and returns it. Each session rounds its seconds."""

        async def check():
            usage, expected = await self.cli("usage"), {name: sum(one[name] for one in sessions) for name in TOTALS} | other_figures
            expected["connection_seconds"] = pytest.approx(expected["connection_seconds"], abs=len(sessions))
            assert (totals(usage), usage["sessions"]) == (expected, len(sessions)), (usage, expected)
            return usage

        return await soon(check)

    async def get(self, path, query=(), jwt=None):
        """Returns the status and the body of a request to the client port. An empty `jwt` sends no token."""
        jwt = self.project.signed(video={"roomList": True}) if jwt is None else jwt
        headers = {"Authorization": f"Bearer {jwt}"} if jwt else {}
        url, timeout = self.cluster.url(self.node) + path, aiohttp.ClientTimeout(TIMEOUT)
        async with aiohttp.request("GET", url, params=query, headers=headers, timeout=timeout) as response:
            return response.status, await response.json()

    async def read(self, path, query=(), jwt=None):
        status, body = await self.get(path, query, jwt)
        assert status == 200, (path, query, status, body)
        return body

    async def pages(self, path, query=(), jwt=None):
        """Follows the cursors of a list, and returns the items of each page."""
        pages, query, cursor = [], list(query.items() if isinstance(query, dict) else query), []
        while True:
            body = await self.read(path, query + cursor, jwt)
            pages.append(body.get("items", []))
            if not body["pageInfo"].get("hasMore"):
                return pages
            assert len(pages) < 1000, "the cursor does not advance"
            cursor = [("page.cursor", body["pageInfo"]["nextCursor"])]

    async def items(self, path, query=(), jwt=None):
        return [item for page in await self.pages(path, query, jwt) for item in page]


def counters(stats):
    """Yields the key and the value of each counter of bytes. A key begins with the name of its figure."""
    for side in "publisher_stats", "subscriber_stats":
        for one in getattr(stats, side):
            kind = one.WhichOneof("stats")
            if kind == "outbound_rtp":
                rtp = one.outbound_rtp
                yield ("bytes_in", side, rtp.rtc.id), rtp.sent.bytes_sent + rtp.outbound.header_bytes_sent - rtp.outbound.retransmitted_bytes_sent
            elif kind == "inbound_rtp":
                rtp = one.inbound_rtp.inbound
                yield ("bytes_out", side, one.inbound_rtp.rtc.id), rtp.bytes_received + rtp.header_bytes_received - rtp.retransmitted_bytes_received
            elif kind == "data_channel":
                yield ("bytes_in", side, one.data_channel.rtc.id), one.data_channel.dc.bytes_sent
                yield ("bytes_out", side, one.data_channel.rtc.id), one.data_channel.dc.bytes_received


class Caller(Client):
    """An SDK client that decodes nothing, and keeps its own account of its time and its bytes."""

    def __init__(self, url, room, identity, jwt):
        super().__init__(url, room, identity, jwt=jwt)
        self.room.off("track_subscribed", self._subscribed)
        self.bytes_in = self.bytes_out = 0
        self.counted, self.counting = {}, asyncio.Lock()

    @classmethod
    async def join(cls, run, node, identity, claims=None, then=None, jwt=None, **grants):
        """Joins through `node`. With `then`, a resume leads to that node."""
        url = run.cluster.url(node)
        if then:
            balancer = Switch([run.cluster.node(node).port])
            await balancer.start()
            run.cleanup.callback(balancer.server.close)
            url = balancer.url
        caller = cls(url, grants.get("room", run.room), identity, jwt or run.token(identity, claims, **grants))
        run.cleanup.push_async_callback(caller.close)
        caller.asked_ms = now_ms()
        await caller.connect()
        caller.joined_ms, caller.sid, caller.session = now_ms(), caller.room.local_participant.sid, await caller.room.sid
        if then:
            balancer.add(run.cluster.node(then).port)
            caller.tasks.append(asyncio.create_task(caller.keep_counting()))
        return caller

    async def count(self):
        """Adds what libwebrtc's counters of RTP and data have gained. As in the history, `bytes_in` is what the client has sent."""
        async with self.counting:
            stats = await self.room.get_rtc_stats()
            for key, value in counters(stats):
                earlier = self.counted.get(key, 0)
                self.counted[key], name = value, key[0]
                setattr(self, name, getattr(self, name) + (value - earlier if value >= earlier else value))
        return self

    async def keep_counting(self):
        """A resume replaces the incoming streams, and their counters begin again."""
        while True:
            with contextlib.suppress(RuntimeError):
                await self.count()
            await asyncio.sleep(0.2)

    async def receives(self):
        """Waits for about a quarter of a second of further audio."""
        goal = (await self.count()).bytes_out + 2000

        async def check():
            assert (await self.count()).bytes_out > goal, f"{self.identity} receives nothing"

        await soon(check)

    async def send_data(self, messages, size=1000):
        for _ in range(messages):
            await self.room.local_participant.publish_data(bytes(size))

    async def leave(self):
        self.left_ms = now_ms()
        await self.close()

    @property
    def seconds(self):
        """The time from the end of `connect` to the call of `disconnect`."""
        return (self.left_ms - self.joined_ms) / 1000


async def hang_up(run, *callers):
    """Silences the callers, so that their counters are final. Then they leave, and their rooms are deleted."""
    for caller in callers:
        for task in caller.tasks:
            task.cancel()
        for publication in caller.room.local_participant.track_publications.values():
            publication.track.mute()
    await asyncio.sleep(0.5)
    await asyncio.gather(*(caller.count() for caller in callers))
    await asyncio.gather(*(caller.leave() for caller in callers))
    for room in {caller.room_name for caller in callers}:
        await run.poll("ListParticipants", lambda listed: not listed.participants, room=room)
        await run.must("DeleteRoom", room=room)


async def talk(*callers):
    """Each caller publishes a tone, and receives those of the others."""
    await asyncio.gather(*(caller.publish_tone(440 + 110 * at) for at, caller in enumerate(callers)))
    await asyncio.gather(*(caller.receives() for caller in callers))


async def short_call(run, nodes=(1, 1), identities=("anna", "ben"), seconds=1, **grants):
    """Makes a whole call with audio, and returns its callers."""
    callers = [await Caller.join(run, node, identity, **grants) for node, identity in zip(nodes, identities, strict=True)]
    await talk(*callers)
    await asyncio.sleep(seconds)
    await hang_up(run, *callers)
    return callers


def report(what, stored, own):
    """Prints a figure for `pytest -s`."""
    print(f"{what}: {stored} stored, {own:.10g} by the clients ({(stored - own) / max(own, 1):+.2%})")


def expected_bytes(callers, may_lack=None):
    """Returns what equals the callers' own bytes within 2 %. `may_lack` has the seconds that crashes may have cost an identity."""
    expected = {}
    for name, uncounted in ("bytes_in", 0), ("bytes_out", UNCOUNTED_BYTES):
        least = sum(getattr(one, name) * (0.98 - (may_lack or {}).get(one.identity, 0) / one.seconds) for one in callers)
        most = sum(getattr(one, name) + max(getattr(one, name) * 0.02, uncounted) for one in callers)
        expected[name] = pytest.approx((least + most) / 2, abs=(most - least) / 2)
    return expected


def assert_bytes(shown, callers, may_lack=None):
    """Each caller has its `expected_bytes`, and the session has the sum of its stays."""
    by_sid = {one["sid"]: one for one in shown["participants"]}
    for caller in callers:
        for name, expected in expected_bytes([caller], may_lack).items():
            stored, own = by_sid[caller.sid][name], getattr(caller, name)
            report(f"{name} of {caller.identity}", stored, own)
            assert stored == expected, (caller.identity, name, stored, own)
    for name in "bytes_in", "bytes_out":
        assert shown["session"][name] == sum(one[name] for one in by_sid.values()), (name, shown)


def assert_seconds(figures, callers):
    """The connection seconds are within 1 % of the callers' own. That needs a long call, because they are whole numbers."""
    own = sum(caller.seconds for caller in callers)
    report("connection seconds", figures["connection_seconds"], own)
    assert figures["connection_seconds"] == pytest.approx(own, rel=0.01), (figures, own)


def assert_times(shown, callers):
    """Each caller has one stay. It begins during the SDK's `connect`, and ends within half a second of its `disconnect`."""
    assert stays(shown) == sorted((caller.identity, caller.sid) for caller in callers), shown
    by_sid = {one["sid"]: one for one in shown["participants"]}
    for caller in callers:
        stay = by_sid[caller.sid]
        assert caller.asked_ms <= stay["joined_at_ms"] <= caller.joined_ms, (stay, caller.asked_ms, caller.joined_ms)
        assert caller.left_ms <= stay["left_at_ms"] <= caller.left_ms + 500, (stay, caller.left_ms)
    seconds = sum(one["left_at_ms"] - one["joined_at_ms"] for one in by_sid.values()) / 1000
    assert abs(shown["session"]["connection_seconds"] - seconds) < 1, (shown["session"], seconds)
