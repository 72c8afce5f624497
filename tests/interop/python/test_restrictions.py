"""Revocations, deletions and stops of recordings that arrive in a region other than their room's.

Each room begins in `sin`, whose backup region is `fra`. `nyc` has only its index record.
"""

import asyncio
import time

import aiohttp
import pytest
from backend import signed
from cluster import ADMIN_TOKEN, Cluster
from livekit import rtc
from media import Client, together, token, until, without_sdk_logs
from recordings import speak
from test_recording import LOW, Egress, Status, mix
from test_regions import FRA, NYC, SIN, TIMEOUT, backups, call, join_status


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    settings = {"cluster": {"backup_regions": ["fra", "nyc"]}, "recording": {"directory": str(tmp_path_factory.mktemp("recordings"))}}
    with Cluster.running(regions=["fra", "nyc", "sin"], settings=settings) as running, without_sdk_logs():
        running.wait(lambda: backups(running, SIN)["sin"] == ("fra", "complete"), TIMEOUT, "fra backs sin up")
        yield running
        for node in running.nodes:
            node.kill()


async def status_of_join(cluster, node, jwt):
    async with aiohttp.ClientSession() as http:
        return (await join_status(http, cluster.url(node), jwt))[0]


def test_isolated_region_stores_restrictions_and_creates_no_limited_room_anew(cluster):
    async def scenario():
        jwt = token("open", "anna")
        clients = Client(cluster.url(SIN), "open", "anna", jwt=jwt), *(Client(cluster.url(SIN), name, "ben") for name in ("deleted", "closed"))
        async with together(*clients) as (anna, *others):
            # Unlike a join, this call waits until all regions have its index record, and so the earlier ones.
            await call(cluster, SIN, "CreateRoom", "limited", name="limited", max_participants=1)
            with cluster.node(SIN).frozen(), cluster.node(FRA).frozen():
                close = "admin", "--address", cluster.node(NYC).admin_address, "--token", ADMIN_TOKEN, "close-room", "closed"
                removal, deletion, closing = await asyncio.gather(
                    call(cluster, NYC, "RemoveParticipant", "open", identity="anna", revoke_token_ts=int(time.time()) + 2),
                    call(cluster, NYC, "DeleteRoom", "deleted"),
                    asyncio.to_thread(cluster.cli, *close, check=False),
                )
                assert (removal[0], deletion[0]) == (503, 503) and closing.returncode != 0
                joins = (status_of_join(cluster, NYC, one) for one in (jwt, token("limited", "carl"), token("open", "carl")))
                assert await asyncio.gather(*joins) == [401, 503, 101]
            await until(lambda: all(one.named("disconnected") for one in clients), TIMEOUT, "the holder enforces all three")
            assert anna.named("disconnected") == [(rtc.DisconnectReason.PARTICIPANT_REMOVED,)]
            assert [one.named("disconnected") for one in others] == [[(rtc.DisconnectReason.ROOM_DELETED,)]] * 2

    asyncio.run(scenario())


def test_stop_is_not_confirmed_without_the_recorder_and_still_ends_the_recording(cluster):
    async def scenario():
        async with together(Client(cluster.url(SIN), "recorded", "anna")) as (anna,):
            await speak(anna, LOW)
            egress = await Egress.active(cluster.url(SIN), mix("recorded"))
            await Egress(cluster.url(FRA), egress.id).reaches(Status.EGRESS_ACTIVE)
            with cluster.node(SIN).frozen():
                jwt = signed(video={"roomRecord": True})
                status, body = await cluster.post(FRA, "/twirp/livekit.Egress/StopEgress", {"egress_id": egress.id}, jwt)
                assert status == 503, body
            assert not (await egress.reaches(Status.EGRESS_COMPLETE)).error

    asyncio.run(scenario())


def test_removed_region_refuses_calls_and_says_why(cluster):
    for verb, word, health in ("fail", "failed", "degraded"), ("remove", "removed", "unavailable"):
        cluster.cli("region", verb, "sin", "--config", str(cluster.node(FRA).config))
        cluster.wait(lambda: any(word in one for one in cluster.status(SIN)["problems"]), TIMEOUT, f"sin knows that it is {word}")
        assert cluster.status(SIN)["health"] == health
    status, body = asyncio.run(call(cluster, SIN, "CreateRoom", "late", name="late"))
    assert status == 503 and "removed" in body["msg"]
