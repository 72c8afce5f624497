"""`flotilla admin participant` names the bad hop of real calls. `pytest -s` prints its answers."""

import asyncio
import contextlib
import json
import re

import pytest
from cluster import ADMIN_TOKEN, Cluster, binary
from driver import Agent, wait_for_media
from join_latency import SDKS, SERVERS, delayed_link, start_server
from media import Client, together, token, until
from test_narrow_downlinks import CAMERA, FITS_MIDDLE, TOP, Participant
from test_packet_loss import RTP
from test_regions import call
from whip import libdatachannel, libdatachannel_player, write_clip

pytestmark = pytest.mark.no_colocation

DIRECT_UDP = "meta nfproto ipv6 drop; tcp dport 443 drop; udp dport 443 drop"
UPLINK, RELAY, DOWNLINK = "uplink from anna to node 1", "relay from node 1 to node 2", "downlink from node 2 to ben"
# Each hop from anna to ben, with a namespace that its packets enter and a rule that matches them.
HOPS = {
    UPLINK: ("node1", f"meta nfproto ipv4 {RTP}"),
    RELAY: ("node2", "meta nfproto ipv6 meta l4proto udp"),
    DOWNLINK: ("router", f"ip saddr 198.18.1.2 {RTP}"),
}
LOSS_PERCENT, BAD_LOSS_PERCENT = 15, 2


def command_in(network, name, room):
    return lambda *words: network.run(name, binary(), "admin", "participant", room, *words)


def command_on(cluster, node, room):
    admin = "admin", "--address", cluster.node(node).admin_address, "--token", ADMIN_TOKEN
    return lambda *words: cluster.cli(*admin, "participant", room, *words).stdout


async def answer(command, identity, condition):
    """Returns the first answer that meets the condition. Its `hops` are indexed by their names in a diagnosis."""

    def name(hop):
        source, target = (f"node {hop[end]}" if hop[end] else hop["identity"] for end in ("from_node", "to_node"))
        return f"{hop['kind']} from {source} to {target}"

    for _ in range(200):
        stats = json.loads(await asyncio.to_thread(command, identity, "--json"))
        stats["hops"] = {name(hop): hop for hop in stats["hops"]}
        if condition(stats):
            print(await asyncio.to_thread(command, identity))
            return stats
        await asyncio.sleep(0.25)
    raise AssertionError(command(identity, "--history"))


def current(stats, hop, figure):
    return (stats["hops"].get(hop, {}).get("current") or {}).get(figure)


def carries(*hops):
    return lambda stats: stats["hops"].keys() == set(hops) and all(current(stats, hop, "bitrate_bps") for hop in hops)


def says(text):
    return lambda stats: stats["diagnosis"].startswith(text)


def has_seven_samples(stats):
    return len(stats["hops"].get(DOWNLINK, {}).get("history", [])) >= 7


def lossy_hops(stats):
    return {one["text"].split(":")[0] for one in stats["problems"] if one["symptom"] == "loss"}


def video(stats, hop):
    tracks = stats["hops"].get(hop, {}).get("tracks", [])
    return [(track["layer"], track["reason"]) for track in tracks if track["kind"] == "video"]


@contextlib.contextmanager
def losing(network, name, packets, loses_all=False):
    rule = f"{packets} drop" if loses_all else f"{packets} numgen random mod 100 < {LOSS_PERCENT} drop"
    network.run(name, "nft", f"table inet lossy {{ chain entering {{ type filter hook prerouting priority 0; {rule}; }}; }}")
    try:
        yield
    finally:
        network.run(name, "nft", "delete table inet lossy")


def blames_only(lossy, hops):
    def condition(stats):
        losses = {hop: current(stats, hop, "loss_percent") for hop in hops}
        return (
            re.match(rf"bad {lossy}: up to \d+ % loss", stats["diagnosis"])
            and None not in losses.values()
            and LOSS_PERCENT / 3 < losses.pop(lossy) < 2 * LOSS_PERCENT
            and max(losses.values()) < BAD_LOSS_PERCENT
        )

    return condition


async def lose_on_each_hop(network, command, hops, awaits_recovery=True):
    """Without `awaits_recovery`, the latest sample of the previous hop may still have its loss. That saves a sample per hop."""
    clean, recovering = set(hops), set()
    for hop, rule in hops.items():
        clean.remove(hop)
        with losing(network, *rule):
            stats = await answer(command, "ben", blames_only(hop, hops.keys() - recovering))
        recovering = set() if awaits_recovery else {hop}
        # The later hops carry the gaps of this one, and no sample may count them.
        assert not lossy_hops(stats) & clean, command("ben", "--history")


@contextlib.asynccontextmanager
async def python_clients(inside, room):
    """Runs a call with audio and video between anna on node 1 and ben on node 2."""
    anna, ben = clients = [Agent(identity, [*inside, *SDKS["python"]]) for identity in ("anna", "ben")]
    try:
        await asyncio.gather(anna.start(), ben.start())
        await asyncio.gather(anna.join("ws://198.18.1.1:7880", room), ben.join("ws://198.18.1.2:7880", room))
        await wait_for_media(clients, "the call")
        yield
    finally:
        await asyncio.gather(anna.end(), ben.end(), return_exceptions=True)


@contextlib.asynccontextmanager
async def browsers(inside, room, *hosts):
    """Yields anna, with simulcast video and audio, and her subscriber ben."""
    anna, ben = clients = [Participant(identity, [*inside, *CAMERA]) for identity in ("anna", "ben")]
    try:
        await asyncio.gather(*(client.enter(host, room) for client, host in zip(clients, hosts)))
        await anna.event("published", await anna.send("publish"))
        await ben.shows(TOP, 1)
        yield clients
    finally:
        await asyncio.gather(anna.end(), ben.end(), return_exceptions=True)


@pytest.mark.alone("bounds the loss of each hop")
def test_lossy_hop_is_named_during_and_after_the_call(networks, room):
    command = command_in(networks, "node1", room)

    def departures():
        return re.findall(rf".*{room}.*participant left.*", (networks.folder / "node2.log").read_text())

    async def scenario(inside):
        async with python_clients(inside, room):
            await lose_on_each_hop(networks, command, HOPS, awaits_recovery=False)

        stats = await answer(command, "ben", lambda stats: stats["sessions"][-1]["ended_at_ms"])
        assert re.fullmatch("bad .*, until .* ago", stats["diagnosis"])
        assert lossy_hops(stats) == set(HOPS)
        assert [(one["node"], one["reason"], one["path"]["kind"]) for one in stats["sessions"]] == [(2, "client_initiated", "udp")]
        text = command("ben", "--history")
        assert re.match("bad .*, until .* ago\n", text) and "History of relay node 1 > node 2" in text
        (line,) = await until(departures, 20, "the log has the departure")
        print(line)
        assert re.search(r'quality="bad .* uplink="\d+ kbit/s, loss .* downlink="\d+ kbit/s, loss (?!0\.0)', line)

    with networks.clients(DIRECT_UDP, has_ipv4=True) as inside:
        asyncio.run(scenario(inside))


def test_unknown_room_or_identity_gets_one_line(cluster, room):
    def refusal():
        done = cluster.cli("admin", "--address", cluster.node(1).admin_address, "--token", ADMIN_TOKEN, "participant", room, "carl", check=False)
        assert (done.returncode, done.stdout, done.stderr.count("\n")) == (1, "", 1), done
        return done.stderr

    assert f'room "{room}" does not exist' in refusal()
    asyncio.run(cluster.post(1, "/twirp/livekit.RoomService/CreateRoom", {"name": room}, token(room, "anna", room_create=True)))
    assert f'no node has statistics of "carl" in room "{room}"' in refusal()


@pytest.mark.long
@pytest.mark.alone("uses a browser")
def test_lossy_hop_of_browsers_with_simulcast_is_named(networks, room):
    async def scenario(inside):
        async with browsers(inside, room, "198.18.1.1", "198.18.1.2"):
            await lose_on_each_hop(networks, command_in(networks, "node2", room), HOPS)

    with networks.clients(DIRECT_UDP, has_ipv4=True) as inside:
        asyncio.run(scenario(inside))


@pytest.mark.long
@pytest.mark.parametrize("sdk", ["python", "chromium"])
@pytest.mark.alone("bounds the measured loss")
def test_audio_copies_do_not_hide_the_loss_of_a_downlink(networks, room, sdk):
    command = command_in(networks, "node1", room)

    async def scenario(inside):
        anna, ben = clients = [Agent(identity, [*inside, *SDKS[name]]) for identity, name in (("anna", "python"), ("ben", sdk))]
        for node, client in enumerate(clients, 1):
            await client.start()
            options = {"url": f"ws://198.18.1.{node}:7880", "token": token(room, client.identity), "hears": None, "pause": 500}
            await client.event("joined", await client.send("join", camera=False, **options))
        with losing(networks, *HOPS[DOWNLINK]):
            stats = await answer(command, "ben", has_seven_samples)
        history = command("ben", "--history")
        await asyncio.gather(anna.end(), ben.end())
        assert LOSS_PERCENT / 2 < stats["hops"][DOWNLINK]["total"]["loss_percent"] < 1.5 * LOSS_PERCENT, history
        assert stats["diagnosis"].startswith(f"bad {DOWNLINK}: "), history

    with networks.clients(DIRECT_UDP, has_ipv4=True) as inside:
        asyncio.run(scenario(inside))


@pytest.mark.long
@pytest.mark.alone("bounds the loss of each hop")
def test_lasting_loss_of_an_uplink_never_counts_on_later_hops(networks, room):
    """The publisher probes with padding, whose losses are never repaired."""
    command = command_in(networks, "node1", room)

    async def scenario(inside):
        async with python_clients(inside, room):
            with losing(networks, *HOPS[UPLINK]):
                stats = await answer(command, "ben", has_seven_samples)
            assert lossy_hops(stats) == {UPLINK}, command("ben", "--history")

    with networks.clients(DIRECT_UDP, has_ipv4=True) as inside:
        asyncio.run(scenario(inside))


@pytest.mark.long
@pytest.mark.alone("uses a browser")
def test_narrow_downlink_is_named_with_its_estimate(networks, room):
    command = command_in(networks, "node1", room)

    def is_reduced(stats):
        return stats["diagnosis"].startswith(f"bad {DOWNLINK}: video reduced") and video(stats, DOWNLINK) == [("medium", "bandwidth")]

    async def scenario(inside):
        async with browsers(inside, room, "198.18.1.1", "198.18.1.2") as (anna, _):
            await anna.event("full_rate", 0)
            await answer(command, "ben", lambda stats: stats["diagnosis"].startswith("good") and video(stats, DOWNLINK) == [("high", "highest")])
            networks.run("router", *f"tc qdisc add dev {networks.namespaces[-1]} root tbf rate {FITS_MIDDLE} burst 4kb latency 200ms".split())
            assert 300_000 < current(await answer(command, "ben", is_reduced), DOWNLINK, "estimate_bps") < 1_000_000

    with networks.clients(DIRECT_UDP, has_ipv4=True) as inside:
        asyncio.run(scenario(inside))


@pytest.mark.long
@pytest.mark.alone("uses a browser")
def test_long_link_shows_its_round_trip_and_its_loss(tmp_path, room):
    """Anna only publishes, so no receiver report gives her round trip. Her retransmissions reach ben late."""
    rtt = 150

    async def scenario(link):
        command = command_in(link, "servers", room)
        async with browsers(link.within("clients"), room, SERVERS, SERVERS):
            uplink, downlink = hops = (await answer(command, "ben", lambda stats: len(stats["hops"]) == 2))["hops"]
            await answer(command, "ben", lambda stats: all(rtt - 5 < (current(stats, hop, "rtt_ms") or 0) < 1.5 * rtt for hop in hops))
            await lose_on_each_hop(link, command, {uplink: ("servers", RTP), downlink: ("clients", RTP)})

    with delayed_link(tmp_path, "servers", rtt) as link:
        start_server(link, "flotilla", binary(), 7880)
        asyncio.run(scenario(link))


@pytest.mark.long
def test_whip_and_whep_clients_have_hops(cluster, room, tmp_path):
    command = command_on(cluster, 3, room)

    async def scenario():
        async with together(Client(cluster.url(1), room, "anna"), auto_subscribe=False) as (anna,):
            await anna.publish_counter()
            async with libdatachannel_player(f"{cluster.url(2)}/whep/v1", token(room, "ben")):
                await answer(command, "ben", carries(*HOPS))
            async with libdatachannel(f"{cluster.url(2)}/whip/v1", token(room, "carl"), write_clip(tmp_path)):
                await answer(command, "carl", carries("uplink from carl to node 2"))
        for identity in ("ben", "carl"):
            await answer(command, identity, lambda stats: stats["hops"] and stats["sessions"][-1]["ended_at_ms"])

    asyncio.run(scenario())


@pytest.mark.long
def test_any_region_answers_about_a_viewer(room):
    async def scenario(cluster):
        # `CreateRoom` waits until all regions know the room. Otherwise ben's region could create it too, and admit him as a logged participant.
        await call(cluster, 1, "CreateRoom", room, name=room)
        async with together(Client(cluster.url(1), room, "anna")) as (anna,):
            await anna.publish_tone(440)
            async with together(Client(cluster.url(2), room, "ben", can_publish=False)):
                for node in (1, 2, 3):
                    await answer(command_on(cluster, node, room), "ben", carries(*HOPS))
                assert sum(sum(one["viewers"]) for one in cluster.admin("routes", room, node=2)["audience"]) == 1

    with Cluster.running(regions=["fra", "nyc", "sin"], colocate=False, settings={"room": {"audience_after": 1}}) as cluster:
        asyncio.run(scenario(cluster))


@pytest.mark.long
def test_silent_nodes_are_named_and_the_rest_is_shown_without_a_quorum(own_cluster, room):
    command = command_on(own_cluster, 2, room)

    async def scenario():
        async with together(Client(own_cluster.url(1), room, "anna"), Client(own_cluster.url(2), room, "ben")) as (anna, _):
            await anna.publish_tone(440)
            await answer(command, "ben", carries(*HOPS))
            with own_cluster.node(3).frozen():
                stats = await answer(command, "ben", carries(*HOPS))
                assert stats["diagnosis"].endswith("(node 3 does not answer)")
                with own_cluster.node(1).frozen():
                    stats = await answer(command, "ben", lambda stats: stats["unreachable_nodes"] == [1, 3])
                    assert stats["diagnosis"].endswith("(nodes 1, 3 do not answer)")
                    assert stats["hops"].keys() == {RELAY, DOWNLINK}
                    with pytest.raises(AssertionError, match=r"anna.*no node.*\(nodes 1, 3 do not answer\)"):
                        command("anna")

    asyncio.run(scenario())


@pytest.mark.long
@pytest.mark.parametrize("hop", HOPS, ids=lambda hop: hop.split()[0])
@pytest.mark.alone("joins under the default load limits")
def test_hop_without_any_media_is_named(networks, room, hop):
    """A client's RTCP and connectivity checks still pass."""
    command = command_in(networks, "node1", room)

    async def scenario(inside):
        async with python_clients(inside, room):
            await answer(command, "ben", lambda stats: current(stats, DOWNLINK, "loss_percent") is not None)
            with losing(networks, *HOPS[hop], loses_all=True):
                await answer(command, "ben", says(f"bad {hop}: no packets"))

    with networks.clients(DIRECT_UDP, has_ipv4=True) as inside:
        asyncio.run(scenario(inside))


@pytest.mark.long
@pytest.mark.alone("needs a node without other stalls")
def test_stalled_node_and_publisher_that_cannot_resume_are_named(room):
    async def scenario(cluster):
        command = command_on(cluster, 2, room)
        async with together(Client(cluster.url(1), room, "anna"), Client(cluster.url(2), room, "ben")) as (anna, _):
            await anna.publish_tone(440)
            await answer(command, "ben", carries(*HOPS))
            with cluster.node(2).frozen():
                await asyncio.sleep(0.8)
            await answer(command, "ben", says("bad node 2: stalls"))
            cluster.node(1).kill()
            silence = r"bad relay from node [13] to node 2: no packets .*\(node 1 does not answer\)"
            await answer(command, "ben", lambda stats: re.match(silence, stats["diagnosis"]))

    # With a standby, the SDK closes its connection there after the failed resume, and anna leaves the room at once.
    with Cluster.running(colocate=False, settings={"rtc": {"standby_candidate": False}}) as cluster:
        asyncio.run(scenario(cluster))
