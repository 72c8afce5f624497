"""The replicated state stops growing at `limit.max_state_size`, and running calls continue."""

import itertools

from balancer import Balancer
from cluster import Cluster
from differential.clients import resume, signal, upgrade_status
from differential.run import play_at
from media import Client, together, until
from test_access import JOIN
from test_single_node import create_records

BUDGET = 1_000_000
EXHAUSTED = "429 resource_exhausted"


async def fill(run):
    """Creates ever smaller rooms, until even an empty one is refused. Returns their names."""
    names, total, numbers = [], 0, itertools.count()
    for size in 60_000, 6_000, 600, 0:
        while not isinstance(answer := await run.api("CreateRoom", name=f"filler-{next(numbers)}", metadata="m" * size), str):
            names.append(answer.name)
            total += size + 50
            assert total < 1.5 * BUDGET, "no room is refused"
        assert answer == EXHAUSTED and "limit.max_state_size" in run.last_error
    assert total > BUDGET / 4
    return names


def test_full_state_refuses_only_growth(room):
    async def scenario(run):
        balancer = Balancer([cluster.node(3).port])
        await balancer.start()
        async with together(Client(balancer.url, room, "anna"), Client(cluster.url(1), room, "ben")) as (anna, ben):
            await anna.publish_tone(440)
            await until(lambda: ben.hears("anna", 440), 30, "ben hears anna")
            sid, carl = anna.room.local_participant.sid, await signal(run, "carl")

            first, second, *_ = await fill(run)

            assert "limit.max_state_size" in "".join(cluster.status()["problems"])
            large = "m" * 5_000
            assert await run.api("UpdateRoomMetadata", metadata=large) == EXHAUSTED
            assert await run.api("UpdateParticipant", identity="ben", attributes={"a": large}) == EXHAUSTED
            assert await run.api("CreateDispatch", agent_name="helper", metadata=large) == EXHAUSTED
            assert EXHAUSTED in await create_records(run, "more")
            assert await upgrade_status(run, JOIN, run.token("late", {"metadata": large})) == 503
            await carl.send(update_metadata={"request_id": 1, "metadata": large})
            refusal = await carl.next("request_response")
            assert refusal.reason == refusal.LIMIT_EXCEEDED
            assert await resume(run, carl.sid, run.token("carl"))

            balancer.add(cluster.node(2).port)
            cluster.node(3).kill()
            await until(lambda: anna.named("reconnected"), 60, "anna resumes")
            ben.pitches.clear()
            await until(lambda: ben.hears("anna", 440), 30, "ben hears anna again")
            assert ben.room.remote_participants["anna"].sid == sid

            assert not isinstance(await run.api("RemoveParticipant", identity="ben"), str)
            assert (await run.api("UpdateRoomMetadata", room=first, metadata="short")).metadata == "short"
            assert not isinstance(await run.api("DeleteRoom", room=second), str)
            await run.poll("UpdateRoomMetadata", lambda updated: updated.metadata == large, metadata=large)
            await signal(run, "late", {"metadata": large})

    with Cluster.running(colocate=False, settings={"limit": {"max_state_size": BUDGET}}) as cluster:
        play_at([cluster.url(1), cluster.url(2)], room, scenario)
