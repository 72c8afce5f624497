"""A node reads as drained only while it is safe to stop."""

import asyncio

from cluster import Cluster
from differential.clients import join_query, signal, upgrade_status
from differential.run import play_at


def test_drain_waits_for_clients_and_the_quorum_and_then_takes_no_resume(room):
    async def wait_for(cause):
        """Waits until node 3's drain has this cause. Without one, the node must be drained."""

        def matches():
            (node,) = (member for member in cluster.status(1)["nodes"] if member["node"] == 3)
            assert node["drained"] == (cause is None), node
            return cause is None or any(cause in text for text in node["drain_waits_for"])

        await asyncio.to_thread(cluster.wait, matches, 30, f"the drain waits for {cause}")

    async def scenario(run):
        anna = await signal(run, "anna")
        await asyncio.to_thread(cluster.admin, "drain-node", "3")
        await wait_for("1 client")
        await anna.send(leave={})
        await wait_for(None)
        resume = "/rtc/v1" + join_query(reconnect=True, participant_sid=anna.sid)
        assert await upgrade_status(run, resume, run.token("anna")) == 503

        with cluster.node(2).frozen():
            await wait_for("another voter")
        await wait_for(None)

    with Cluster.running(colocate=False) as cluster:
        play_at([cluster.url(3)], room, scenario)
