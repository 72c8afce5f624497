#!/usr/bin/env python3
"""Measures large rooms and short calls. Needs root, two idle cores, Go, iproute2 and ethtool.

    run.py [SCENARIO [NAME=VALUE ...]]

The scenarios are the functions in SCENARIOS, and `check` is the default. Values are JSON or text.
Each measurement is one line of JSON. Distrust its times if `other_cores` is high: other processes used the CPUs.
FLOTILLA_BIN and LIVEKIT_SERVER name the servers. LOGS names a folder for their logs.
Nodes run on core 0 and clients on core 1, unless a scenario says otherwise.
"""

import base64
import collections
import itertools
import json
import math
import os
import random
import signal
import sqlite3
import statistics
import subprocess
import sys
import time

from clients import Browser, Clients, build_client
from network import Network, cpu_limit, cpu_seconds, wait_until
from servers import KEY, SECRET, Servers, WebhookReceiver
from usage import Usage, media_thread_seconds, per_second

ROOM = "show"
# For scenarios whose clients all share one address.
HIGH_LIMITS = {"limit": {"max_connections_per_address": 0, "max_connections": 15000}}
# A client has two sockets, so a process needs 6,000 files. On three nodes, it uses half the limit per address.
CLIENTS_PER_PROCESS = 3000
# Servers send batched participant updates within this time.
UPDATE_SECONDS = 3.2
# A standby reports the viewers of a lost node as left after 60 s, unless they have resumed.
WEBHOOK_TIMEOUT_SECONDS = 75


def report(**row):
    rounded = {name: float(f"{value:.3g}") if isinstance(value, float) else value for name, value in row.items()}
    print(json.dumps(rounded), flush=True)
    return row


def median_and_max(values):
    return {"median": statistics.median(values), "max": max(values)} if values else None


def room_config(audience_after, **more):
    """Returns the configuration for an audience threshold and `more` room keys. None keeps the server's default."""
    room = more if audience_after is None else {"audience_after": audience_after, **more}
    return {"room": room} if room else {}


def wait_for_media(clients, count):
    assert wait_until(lambda: clients.request()["receiving"] == count, 15), clients.request()


def viewers(server="flotilla", nodes=1, sizes=(250, 500, 1000, 2000), batch=250, regions=1, hidden=False, cores="0",
            audience_after=None, api=True):
    """Grows one room whose track has one packet per second. Measures the last `batch` joins up to each size.

    CPU per join is that of all nodes. It includes batched updates, and excludes what the viewers cost at rest.
    With `api`, also measures two server API calls in the full room.
    """
    rows, present = {}, 0
    with Network() as network:
        clients = Clients(network, math.ceil(max(sizes) / CLIENTS_PER_PROCESS))
        names = [f"region{index % regions}" for index in range(nodes)]
        servers = Servers(network, names, HIGH_LIMITS | room_config(audience_after), cores, server)
        clients.join("host", 1, servers.urls, room=ROOM, publish=True)
        for size in sizes:
            if size - batch > present:
                clients.join("viewer", size - batch - present, servers.urls, present, room=ROOM, hidden=hidden)
                time.sleep(UPDATE_SECONDS)
            log, usage = servers.log_position(), Usage(network, servers, clients)
            joins = clients.join("viewer", batch, servers.urls, size - batch, room=ROOM, hidden=hidden)
            joining, present = usage.totals(), size
            time.sleep(UPDATE_SECONDS)
            totals, growth = usage.totals(), servers.log_growth(log)
            rest, state = rates_at_rest(network, servers, clients), clients.request()
            rows[size] = report(
                server=server, nodes=nodes, regions=regions, hidden=hidden, viewers=size, receiving=state["receiving"],
                joins_per_s=len(joins["join_ms"]) / joining["seconds"], join_ms=median_and_max(joins["join_ms"]),
                cpu_ms_per_join=(totals["server_cpu"] - rest["server_cpu"] * totals["seconds"]) * 1000 / batch,
                cores_at_rest=rest["server_cpu"], memory_mb=servers.memory_mb(),
                signal_kb_per_join=totals["signal_bytes"] / 1000 / batch,
                join_response_kb=max(joins["join_bytes"], default=0) / 1000,
                log={name: log[name] + growth[name] for name in log},
                entries_per_join=growth["entries"] / batch, commands_per_join=growth["commands"] / batch,
                inter_node_kb_per_s=rest["inter_node_bytes"] / 1000,
                client_cores=per_second(joining)["client_cpu"], other_cores=per_second(joining)["other_cpu"],
                events=state["events"],
            )
            if state["receiving"] < 0.9 * size:
                break
        else:
            if api:
                measure_api(network, servers, clients, rest["server_cpu"])
        report(warnings=servers.warnings())
    return rows


def rates_at_rest(network, servers, clients):
    """Returns the rates of the quietest of three seconds, because the others may include a late room update."""
    samples = []
    for _ in range(3):
        usage = Usage(network, servers, clients)
        time.sleep(1)
        samples.append(per_second(usage.totals()))
    return min(samples, key=lambda rates: rates["server_cpu"])


def measure_api(network, servers, clients, cores_at_rest):
    """Measures ListParticipants, and five broadcasts of 100 bytes."""
    start = time.monotonic()
    listed = len(servers.room_service("ListParticipants", room=ROOM)["participants"])
    report(listed_participants=listed, seconds=time.monotonic() - start)
    usage = Usage(network, servers, clients)
    for _ in range(5):
        servers.room_service("SendData", room=ROOM, data=base64.b64encode(bytes(100)).decode())
        time.sleep(0.4)
    totals = usage.totals()
    cpu = totals["server_cpu"] - cores_at_rest * totals["seconds"]
    report(
        messages_delivered=totals["data_messages"], cpu_us_per_message=cpu * 1e6 / max(1, totals["data_messages"]),
        inter_node_kb_per_s=per_second(totals)["inter_node_bytes"] / 1000,
    )


def audience(count=10000, audience_after=None, frame_rate=2, processes=None, seconds=600):
    """Joins `count` light clients and then Chromium to Chromium's video, on three nodes with default limits.

    All processes use both cores. No light client begins its join after `seconds`.
    """
    with Network() as network:
        clients = Clients(network, processes or math.ceil(count / CLIENTS_PER_PROCESS), cores="0,1")
        servers = Servers(network, ["default"] * 3, room_config(audience_after), cores="0,1")
        browser = Browser(network)
        published = browser.publish(servers.urls[0], ROOM, frame_rate)
        assert "error" not in published, published
        early = min(count, audience_after or 500)
        clients.join("viewer", early, servers.urls, room=ROOM)
        time.sleep(UPDATE_SECONDS)
        log, usage = servers.log_position(), Usage(network, servers, clients)
        joins = clients.join("viewer", count - early, servers.urls, early, room=ROOM, seconds=seconds)
        totals = usage.totals()
        rates = per_second(totals)
        wait_until(lambda: clients.request()["receiving"] == count, 15, 0.5)
        report(
            early_joins=early, later_joins=len(joins["join_ms"]), joins_per_s=len(joins["join_ms"]) / totals["seconds"],
            join_ms=median_and_max(joins["join_ms"]), log_after_early_joins=servers.log_growth(log),
            server_cores=rates["server_cpu"], client_cores=rates["client_cpu"], other_cores=rates["other_cpu"],
        )
        clients.request("start_measurement", group="viewer")
        usage = Usage(network, servers, clients)
        report(chromium=browser.watch(servers.urls[-1], ROOM, seconds=10), frame_rate=frame_rate)
        rates, details, state = per_second(usage.totals()), clients.details("viewer"), clients.request()
        [room] = servers.room_service("ListRooms", names=[ROOM])["rooms"]
        # `receiving` counts the light clients that received media while Chromium watched.
        report(
            count=count, connected=state["connected"], receiving=sum(client["packets"] > 0 for client in details),
            gap_ms=median_and_max([client["max_gap_ms"] for client in details]),
            num_participants=room["num_participants"], memory_mb=servers.memory_mb(),
            log_after_early_joins=servers.log_growth(log), server_cores=rates["server_cpu"],
            client_cores=rates["client_cpu"], events=state["events"], warnings=servers.warnings(),
        )


def kill(count=500, others=0, room_size=0, nodes=3, victim=2, hidden=False, audience_after=None, webhooks=False,
         linger=0):
    """Kills the node with index `victim`, whose `count` viewers resume at once at any other node. Node 0 leads.

    The other nodes have `others` viewers. Unless `room_size` is 0, the viewers are in rooms of that size.
    Times count from the kill. Each track has five packets per second.
    With `webhooks`, the viewers leave `linger` seconds after they have recovered, and their events must pair up.
    """
    with Network() as network:
        clients, config = Clients(network), HIGH_LIMITS | room_config(audience_after, colocate_up_to=0)
        if webhooks:
            receiver = WebhookReceiver()
            config["webhook"] = receiver.config
        servers = Servers(network, ["default"] * nodes, config)
        survivors = [url for index, url in enumerate(servers.urls) if index != victim]
        survivor = servers.urls.index(survivors[0])
        rooms = math.ceil(max(count, others) / room_size) if room_size else 1
        clients.join("host", rooms, survivors, room=ROOM, room_size=min(room_size, 1), publish=True)
        options = {"room": ROOM, "room_size": room_size, "resume_urls": survivors, "hidden": hidden}
        clients.join("viewer", count, [servers.urls[victim]], **options)
        clients.join("other", others, survivors, **options)
        clients.request("set_packet_rate", packet_rate=5)
        wait_for_media(clients, count + others)
        time.sleep(2)

        def recovered():
            details = clients.details("viewer")
            return [client for client in details if client["resumed_at"] and client["first_packet_at"]]

        log, usage = servers.log_position(survivor), Usage(network, servers, clients)
        killed_at = round(time.time() * 1000)
        servers.nodes[victim].kill()
        wait_until(lambda: len(recovered()) == count, 25, 0.2)
        totals = usage.totals()
        signal_ms = [client["resumed_at"] - killed_at for client in clients.details("viewer") if client["resumed_at"]]
        media_ms = [client["first_packet_at"] - killed_at for client in recovered()]
        report(
            nodes=nodes, victim=victim, count=count, others=others, room_size=room_size, hidden=hidden,
            resumed=len(signal_ms), receiving=len(media_ms), media_within_5_s=sum(ms <= 5000 for ms in media_ms),
            signal_ms=median_and_max(signal_ms), media_ms=median_and_max(media_ms),
            cpu_ms_per_resume=totals["server_cpu"] * 1000 / count, signal_mb=totals["signal_bytes"] / 1e6,
            log=servers.log_growth(log, survivor), other_cores=per_second(totals)["other_cpu"],
            events=clients.request()["events"], warnings=servers.warnings(),
        )
        if webhooks:
            check_webhooks(receiver, clients, count + others, linger)


def meeting(size=100, nodes=3, server="flotilla", cores="0", shards=1, calls=5, timeout=120):
    """All join one room within ten seconds, publish audio and subscribe to everything. Then one speaks, and its node dies.

    The others send a packet a second. `calls` calls of two run beside the meeting. Fails unless all receive all tracks.
    """
    with Network() as network:
        clients, callers = Clients(network), Clients(network)
        config = HIGH_LIMITS | ({"rtc": {"shards": shards}} if server == "flotilla" else {})
        servers = Servers(network, ["default"] * nodes, config, cores, server)
        for process in (clients, callers):
            process.request("set_packet_rate", packet_rate=50)
        callers.join("caller", 2 * calls, servers.urls, room="call", room_size=2, publish=True)
        wait_for_media(callers, 2 * calls)
        callers.request("start_measurement", group="caller")
        rate = max(10, size / 10)
        options = {"room": ROOM, "publish": True, "standby": True, "rate": rate, "resume_urls": servers.urls, "seconds": timeout}

        def complete():
            return sum(one["streams"] >= size - 1 for group in ("speaker", "listener") for one in clients.details(group))

        def gaps(process, group):
            return median_and_max([one["max_gap_ms"] for one in process.details(group)])

        usage = Usage(network, servers, clients)
        clients.join("speaker", 1, servers.urls, **options)
        clients.join("listener", size - 1, servers.urls, concurrency=size, quiet=True, **options)
        has_formed = wait_until(lambda: complete() == size, timeout, 0.2)
        totals, subscriptions = usage.totals(), size * (size - 1)
        report(
            server=server, nodes=nodes, size=size, complete=complete(), wait_s=totals["seconds"] - (size - 2) / rate,
            cpu_us_per_subscription=totals["server_cpu"] * 1e6 / subscriptions,
            signal_kb_per_subscription=totals["signal_bytes"] / 1000 / subscriptions, memory_mb=servers.memory_mb(),
            other_calls_gap_ms=gaps(callers, "caller"), client_cores=per_second(totals)["client_cpu"],
            events=clients.request()["events"],
        )
        usage, before = Usage(network, servers, clients), media_thread_seconds(servers.nodes[0])
        time.sleep(5)
        threads = [round(new - old, 2) for old, new in zip(before, media_thread_seconds(servers.nodes[0]))]
        report(cores_while_one_speaks=per_second(usage.totals())["server_cpu"], media_thread_seconds_of_node_0=threads)
        if has_formed and nodes >= 3 and server == "flotilla":
            victim = servers.home(ROOM, "speaker-000000")
            clients.request("start_measurement", group="listener")
            servers.nodes[victim].kill()
            time.sleep(10 + size / 20)
            has_formed = complete() == size
            report(victim=victim, silence_ms=gaps(clients, "listener"), complete=complete(), events=clients.request()["events"])
        report(warnings=servers.warnings())
    sys.exit(not has_formed)


def check_webhooks(receiver, clients, count, linger):
    """Lets all viewers leave after `linger` seconds. Each of `count` sids must have one join and then one leave."""
    pair = ["participant_joined", "participant_left"]

    def count_left():
        return sum(pair[1] in names for names in receiver.viewer_events().values())

    time.sleep(linger)
    left_early = count_left()
    for group in ["viewer", "other"]:
        clients.request("leave", group=group)
    wait_until(lambda: count_left() >= count, WEBHOOK_TIMEOUT_SECONDS, 0.5)
    # Late events and repeated deliveries arrive in this time.
    time.sleep(5)
    sequences = collections.Counter(" ".join(names) for names in receiver.viewer_events().values())
    report(
        webhooks_pair_up=sequences == {" ".join(pair): count} and not left_early, viewers=count,
        sids_by_sequence=sequences, left_early=left_early,
        repeated_deliveries=len(receiver.deliveries) - len(receiver.events()),
    )


def gateway(count=300, audience_after=1, seconds=15):
    """Kills the gateway of a region with three nodes, and measures the viewers' longest media gaps for `seconds`.

    The viewers are on the region's other two nodes. The publisher sends 50 packets per second in another region.
    """
    with Network() as network:
        clients = Clients(network)
        config = HIGH_LIMITS | room_config(audience_after, colocate_up_to=0)
        servers = Servers(network, ["origin", "edge", "edge", "edge"], config)
        clients.join("host", 1, servers.urls[:1], room=ROOM, publish=True)
        clients.request("set_packet_rate", packet_rate=50)
        # A region has a gateway only while it has a subscriber.
        clients.join("probe", 3, servers.urls[1:], room=ROOM)
        wait_for_media(clients, 3)
        victim = servers.gateway(ROOM)
        assert victim, "no route crosses the regions"
        clients.join("viewer", count, [url for url in servers.urls[1:] if url != servers.urls[victim]], room=ROOM)
        wait_for_media(clients, count + 3)

        def gaps():
            return median_and_max([client["max_gap_ms"] for client in clients.details("viewer")])

        clients.request("start_measurement", group="viewer")
        time.sleep(3)
        gaps_before = gaps()
        assert servers.gateway(ROOM) == victim, "the gateway moved before the kill"
        usage = Usage(network, servers, clients)
        clients.request("start_measurement", group="viewer")
        servers.nodes[victim].kill()
        time.sleep(seconds)
        gaps_after, rates = gaps(), per_second(usage.totals())
        clients.request("start_measurement", group="viewer")
        time.sleep(1)
        receiving = sum(client["packets"] > 0 for client in clients.details("viewer"))
        report(
            count=count, victim=victim, new_gateway=servers.gateway(ROOM), gap_ms=gaps_after,
            gap_before_kill_ms=gaps_before, receiving=receiving,
            other_cores=rates["other_cpu"], events=clients.request()["events"], warnings=servers.warnings(),
        )


def flash(limit=300, count=100, factor=5, audience_after=50):
    """Starts `factor` times `limit` joins at once, on one node whose `limit.max_connections` is `limit`.

    Meanwhile, `count` earlier viewers receive 50 packets per second.
    """
    with Network() as network:
        # The flood has its own process and a low priority, so that it does not delay the viewers' reads.
        flood = Clients(network, math.ceil(limit * factor / CLIENTS_PER_PROCESS), niceness=10)
        clients = Clients(network)
        config = {"limit": {"max_connections": limit, "max_connections_per_address": 0}}
        servers = Servers(network, ["default"], config | room_config(audience_after))
        clients.join("host", 1, servers.urls, room=ROOM, publish=True)
        clients.request("set_packet_rate", packet_rate=50)
        clients.join("viewer", count, servers.urls, room=ROOM)
        wait_for_media(clients, count)
        time.sleep(2)
        for phase, joins in [("before", 0), ("flood", limit * factor)]:
            sent_before = clients.request("start_measurement", group="viewer")["packets_sent"]
            usage = Usage(network, servers, clients)
            result = flood.join("flood", joins, servers.urls, concurrency=joins, room=ROOM)
            join_seconds = usage.totals()["seconds"]
            time.sleep(2)
            state, rates = clients.request("details", group="viewer"), per_second(usage.totals())
            received = sum(client["packets"] for client in state["details"])
            report(
                phase=phase, limit=limit, joins=joins, admitted=len(result["join_ms"]), refusals=result["events"],
                join_seconds=join_seconds, viewers=count, viewers_receiving=state["receiving"],
                gap_ms=median_and_max([client["max_gap_ms"] for client in state["details"]]),
                delivered_share=received / count / (state["packets_sent"] - sent_before), viewer_events=state["events"],
                server_cores=rates["server_cpu"], other_cores=rates["other_cpu"], memory_mb=servers.memory_mb(),
            )
        report(metrics=servers.metrics("flotilla_connections_(refused|closed)"), warnings=servers.warnings())


def chat(count=2000, writers=200, logged_writers=0, probes=12, packet_rate=5, seconds=15, cores="0",
         audience_after=None, deliveries_per_second=None):
    """Measures a stream to `count` clients on three nodes: without chat, with four messages a second, and in a flood.

    The last `writers` and the first `logged_writers` clients write. In the flood, each sends about one message and
    two reactions a second. `deliveries_per_second` sets `room.audience_deliveries_per_second`.
    The publisher and `probes` further viewers have their own process, so that busy clients do not delay them.
    A delivery is one packet for one client, and its CPU excludes that of the quiet phase.
    """
    with Network() as network:
        clients, probing = Clients(network, niceness=10), Clients(network)
        limit = {} if deliveries_per_second is None else {"audience_deliveries_per_second": deliveries_per_second}
        servers = Servers(network, ["default"] * 3, room_config(audience_after, **limit), cores)
        probing.join("host", 1, servers.urls, room=ROOM, publish=True)
        senders = writers + logged_writers
        clients.join("viewer", logged_writers, servers.urls, room=ROOM, writes=True)
        clients.join("viewer", count - senders, servers.urls, logged_writers, room=ROOM)
        clients.join("viewer", writers, servers.urls, count - writers, room=ROOM, writes=True)
        probing.join("viewer", probes, servers.urls, count, room=ROOM, probes=True)
        probing.request("set_packet_rate", packet_rate=packet_rate)
        wait_for_media(clients, count)
        wait_for_media(probing, probes)
        time.sleep(2 * UPDATE_SECONDS)
        for phase, chat_rate, reaction_rate in [("quiet", 0, 0), ("chat", 4, 0), ("flood", senders, 2 * senders)]:
            for process in (clients, probing):
                process.request("start_measurement", group="viewer")
            usage = Usage(network, servers, clients)
            clients.request("chat", chat_rate=chat_rate, reaction_rate=reaction_rate, seconds=seconds)
            rates = per_second(usage.totals())
            streams = {"stream": stream_quality(clients), "probes": stream_quality(probing)}
            # The last messages arrive in this time.
            time.sleep(2)
            totals, state, delivery = usage.totals(), clients.request(), {}
            if phase == "quiet":
                quiet_cores = rates["server_cpu"]
            else:
                cpu = totals["server_cpu"] - quiet_cores * totals["seconds"]
                delivery["cpu_us_per_delivery"] = cpu * 1e6 / max(1, totals["data_messages"])
            for kind in ["chats", "reactions"]:
                if sent := totals[f"{kind}_sent"]:
                    delivery |= {kind: sent, f"{kind}_delivered_share": totals[f"{kind}_received"] / sent / (count - 1)}
            report(
                phase=phase, connected=state["connected"], **streams, **delivery,
                deliveries_per_s=rates["data_messages"], server_cores=rates["server_cpu"],
                client_cores=rates["client_cpu"], other_cores=rates["other_cpu"], events=state["events"],
            )
        limited = [servers.metrics("flotilla_audience_messages_limited", index) for index in range(3)]
        report(limited=limited, memory_mb=servers.memory_mb(), warnings=servers.warnings())


def stream_quality(clients):
    """Returns the viewers' packets, losses and longest gaps since the measurement began, and the delays of probes."""
    details = clients.details("viewer")
    quality = {name: sum(client[name] for client in details) for name in ["packets", "lost"]}
    quality["gap_ms"] = median_and_max([client["max_gap_ms"] for client in details])
    if delays := sorted(ms for client in details for ms in client.get("delays_ms", [])):
        quality["delay_ms"] = median_and_max(delays) | {"p99": delays[len(delays) * 99 // 100]}
    return quality


def start_generator(network, urls, profile, options, stdout=subprocess.DEVNULL):
    """Starts the `flotilla-load` beside FLOTILLA_BIN. It writes PROFILE.json into the network's folder."""
    generator = os.path.join(os.path.dirname(os.environ["FLOTILLA_BIN"]), "flotilla-load")
    options = {"url": ",".join(urls), "api-key": KEY, "api-secret": SECRET, "output": network.folder / profile} | options
    command = [generator, profile, *(f"--{name}={value}" for name, value in options.items() if value)]
    return network.start([*network.client_prefix, "taskset", "-c", "1", *command], stdout=stdout)


def measure_load(network, servers, profile, options):
    """Runs a profile of `flotilla-load`. Returns the cores that the nodes and LiveKit's Redis have used, and its report."""
    generator = start_generator(network, servers.urls, profile, options, subprocess.PIPE)
    processes = [process for process in [*servers.nodes, servers.redis] if process]
    samples = [(time.monotonic(), sum(map(cpu_seconds, processes))) for line in generator.stdout if b"measuring" in line]
    cores = (samples[-2][1] - samples[0][1]) / (samples[-2][0] - samples[0][0])
    return cores, json.loads((network.folder / f"{profile}.json").read_text())


def shards(against, loads=(("voice", 60), ("meeting", 4)), rounds=3, seconds=10):
    """Runs a node with two shards on one core, in turns with the binary `against`. Version 0.1.0 has a port for each shard."""
    for profile, rooms in loads:
        rates = {os.environ["FLOTILLA_BIN"]: [], against: []}
        for program in [*rates] * rounds:
            with Network() as network:
                servers = Servers(network, ["region"], {"rtc": {"shards": 2}}, program=program)
                cores, result = measure_load(network, servers, profile, {"rooms": rooms, "seconds": seconds})
                rates[program].append(result["received_per_second"] / cores)
                report(program=program, packets_per_core_second=rates[program][-1], outcome=result["outcome"]["name"],
                       datagrams=servers.metrics("flotilla_datagrams_(received|handed_off|unread)"))
        own, other = map(statistics.median, rates.values())
        report(profile=profile, rooms=rooms, ratio=own / other)


def idle(seconds=30, nodes=1, servers=("flotilla", "livekit")):
    """Measures each node of a cluster without clients, and then LiveKit's server, on both cores."""
    for server in servers:
        with Network() as network:
            processes = Servers(network, ["region"] * nodes, {}, "0,1", server).nodes
            time.sleep(5)
            before = [cpu_seconds(node) for node in processes]
            time.sleep(seconds)
            for node, used in zip(processes, before):
                report(server=server, percent_of_a_core=100 * (cpu_seconds(node) - used) / seconds)


def overload(cores=0.5, load=0.6, seconds=20):
    """Fills a node's CPU limit to `load` with meetings of six speakers, and kills a peer with as many listeners.

    The listeners hear five speakers each, who are on the third node. They resume at both survivors.
    Two cores cannot carry all this, so the other nodes and their clients yield to the limited node and its own.
    Fails unless the limited node's own meetings hear 98 % of the speech within 400 ms.
    """
    # One group of speakers serves the listeners of this many meetings.
    size, rate, per_show = 6, 50, 4
    config = HIGH_LIMITS | room_config(None, colocate_up_to=0)
    with Network() as network:
        own, others = Clients(network, cores="0,1", niceness=-10), Clients(network, cores="0,1")
        servers = Servers(network, ["default"] * 3, config, "0,1")
        (limited, _, victim), (own_url, other_url, victim_url) = servers.nodes, servers.urls
        for clients in own, others:
            clients.request("set_packet_rate", packet_rate=rate)

        def measure_load():
            before = cpu_seconds(limited)
            time.sleep(2)
            return (cpu_seconds(limited) - before) / 2 / cores

        with cpu_limit(limited, cores):
            rooms, used, step = 0, 0, 8
            while used < load:
                assert rooms < 100, f"the machine is full at a load of {used:.2f}; lower `load`"
                # A burst of joins would fill the node for a moment, and some would go to the victim.
                for _ in range(step):
                    own.join("own", size, [own_url], rooms * size, 1, room_size=size, room="own", publish=True, probes=True,
                             resume_urls=[own_url])
                    rooms += 1
                    time.sleep(0.5)
                used = measure_load()
                step = math.ceil(0.7 * rooms * (load / used - 1))
            speakers = math.ceil(rooms / per_show) * (size - 1)
            others.join("speaker", speakers, [other_url], 0, 2, room_size=size - 1, room=ROOM, publish=True)
            others.join("listener", rooms * size, [victim_url], 0, 2, room_size=size * per_show, room=ROOM, resume_urls=[own_url, other_url])
            connected = [clients.request()["connected"] for clients in (own, others)]
            assert connected == [rooms * size, rooms * size + speakers], [clients.request()["events"] for clients in (own, others)]
            time.sleep(3)
            used = measure_load()
            own.request("start_measurement", group="own")
            sent, began = own.request()["packets_sent"], time.time()
            victim.kill()
            time.sleep(seconds)
            # The speakers skip packets when their own core is late.
            due = (own.request()["packets_sent"] - sent) * (size - 1)
            delays = [delay for client in own.details("own") for delay in client.get("delays_ms", [])]
            back = [one["first_packet_at"] - began * 1000 for one in others.details("listener") if one["resumed_at"] and one["first_packet_at"]]
            heard = min(1, sum(delay <= 400 for delay in delays) / due)
            report(
                meetings=rooms, load=used, load_after=measure_load(), heard=heard, delay_ms=median_and_max(delays),
                listeners=rooms * size, back=len(back), back_ms=median_and_max([round(ms) for ms in back]),
                events=[clients.request()["events"] for clients in (own, others)], warnings=servers.warnings(),
            )
    sys.exit(heard < 0.98)


def messages(server="flotilla", nodes=3, rooms=60, rates=((2, 1), (10, 0)), seconds=15):
    """Runs voice calls without data, and then with each of `rates`: messages and RPCs per participant and second.

    CPU is that of all nodes and of LiveKit's Redis. A message's cost is what it adds to the calls without data.
    """
    without_data = None
    for message_rate, rpc_rate in [(0, 0), *rates]:
        with Network() as network:
            servers = Servers(network, ["region"] * nodes, {}, server=server)
            options = {"rooms": rooms, "message-rate": message_rate, "rpc-rate": rpc_rate, "seconds": seconds}
            cores, result = measure_load(network, servers, "voice", options)
            without_data = without_data or cores
            rate = 2 * rooms * (message_rate + 3 * rpc_rate)
            report(
                server=server, nodes=nodes, messages_per_second=rate, outcome=result["outcome"]["name"], cores=cores,
                us_per_message=rate and (cores - without_data) * 1e6 / rate,
                **{name: result[name] for name in ("messages", "rpcs", "generator_cpu_percent")}, warnings=servers.warnings(),
            )


def calls(server="flotilla", nodes=3, rates=(10,), seconds=15, cores="0", commit_delay="40ms", regions=1, retention="7d"):
    """Runs the profile `calls` of the `flotilla-load` beside FLOTILLA_BIN, at each of `rates` calls a second.

    CPU per call is that of all nodes and of LiveKit's Redis. It includes the audio, and excludes the cost at rest.
    Each of the `regions` has `nodes` nodes, and all calls are in the first. `retention=0` turns the history off.
    """
    for rate in rates:
        with Network() as network:
            config = {"limit": {"commit_delay": commit_delay}, "history": {"retention": retention}}
            servers = Servers(network, [f"region{index // nodes}" for index in range(nodes * regions)], config, cores, server)

            def region_cpu():
                groups = ([*servers.nodes[first:first + nodes], servers.redis] for first in firsts)
                return [sum(cpu_seconds(process) for process in group if process) for group in groups]

            firsts = range(0, nodes * regions, nodes)
            # The unused links between new regions close after 10 s.
            time.sleep(3 if regions == 1 else 12)
            before = region_cpu()
            time.sleep(5)
            rest = [(new - old) / 5 for old, new in zip(before, region_cpu())]
            logs, before, begun = [servers.log_position(first) for first in firsts], region_cpu(), time.monotonic()
            start_generator(network, servers.urls[:nodes], "calls", {"call-rate": rate, "seconds": seconds}).wait()
            cpu = [new - old - idle * (time.monotonic() - begun) for old, new, idle in zip(before, region_cpu(), rest)]
            entries = [servers.log_growth(log, first)["entries"] for log, first in zip(logs, firsts)]
            result = json.loads((network.folder / "calls.json").read_text())
            completed = result["profile"]["rooms"] - sum(result["errors"].values())
            report(
                server=server, nodes=nodes, rate=rate, outcome=result["outcome"]["name"], completed=completed,
                cpu_ms_per_call=sum(cpu) * 1e3 / max(completed, 1), entries_per_call=entries[0] / max(completed, 1),
                cpu_against_first_region=[round(one / cpu[0], 2) for one in cpu[1:]],
                entries_against_first_region=[round(one / entries[0], 2) for one in entries[1:]],
                **{name: [round(value, 1) for value in result[name].values()]
                   for name in ("join_ms", "first_packet_ms", "change_ms", "latency_ms")},
                **{name: result[name] for name in ("delivered_percent", "generator_cpu_percent", "errors")},
                memory_mb=servers.memory_mb(), warnings=servers.warnings(),
            )


def history(sizes=(100_000, 1_000_000), lookups=200):
    """Finds a caller with three calls through the session API, among each number of sessions.

    The node's file gets copies of the rows of one real call, under other sids and identities.
    """
    with Network() as network:
        servers = Servers(network, ["region0"], {"history": {"max_disk_mb": 100_000}})
        start_generator(network, servers.urls, "calls", {"call-rate": 1, "seconds": 1}).wait()
        time.sleep(3)
        file = sqlite3.connect(network.folder / "data0/history/history.db", timeout=60)
        file.execute("CREATE TEMP TABLE one AS SELECT * FROM records WHERE session = (SELECT max(session) FROM records)")
        copy = """
            WITH RECURSIVE numbers(n) AS (SELECT ?1 UNION ALL SELECT n + 1 FROM numbers WHERE n + 1 < ?2)
            INSERT INTO records SELECT -64 * n - one.rowid, printf('RM_%012x', n * 2654435761 % (1 << 48)), kind, key, version, project,
                region, iif(kind = 2, printf('caller-%d-%d', one.rowid, n / 3), name), at - n, coalesce(ended_at, at) - n, bytes_in, bytes_out, body, detail
            FROM numbers, one"""
        (stay,) = file.execute("SELECT min(rowid) FROM one WHERE kind = 2").fetchone()
        for first, size in itertools.pairwise([0, *sizes]):
            with file:
                file.execute(copy, (first, size))
            file.execute("PRAGMA wal_checkpoint(TRUNCATE)")
            times = []
            for caller in random.sample(range(size // 3), lookups):
                begun = time.monotonic()
                assert len(servers.sessions(f"filter.participantIdentity=caller-{stay}-{caller}")) == 3
                times.append((time.monotonic() - begun) * 1e3)
            (rows,) = file.execute("SELECT count(*) FROM one").fetchone()
            report(sessions=size, rows_per_session=rows, lookup_ms=median_and_max(times), memory_mb=servers.memory_mb())


def check():
    """Fails if viewers beyond 500 write to the log, or a join at 2,000 takes over 1.5 times the CPU of one at 250.

    Each of the three nodes may write two commands, to record that it serves an audience.
    LiveKit is measured too if LIVEKIT_SERVER is set, but does not affect the result. Takes about three minutes.
    """
    rows = viewers(nodes=3)
    if 2000 not in rows or any(row["receiving"] < size for size, row in rows.items()):
        sys.exit("FAIL scale: not every viewer received media")
    entries, commands = (rows[2000]["log"][name] - rows[500]["log"][name] for name in ["entries", "commands"])
    small, large = (rows[size]["cpu_ms_per_join"] for size in (250, 2000))
    has_passed = max(entries, commands) <= 6 and large <= 1.5 * small
    summary = (
        f"{'PASS' if has_passed else 'FAIL'} scale: viewers 501 to 2000 wrote {entries} log entries "
        f"({commands} commands); CPU per join {small:.1f} ms at 250, {large:.1f} ms at 2000: "
        f"{large / small:.1f}x, at most 1.5x"
    )
    if os.environ.get("LIVEKIT_SERVER"):
        try:
            rows = viewers("livekit", sizes=(250, 1000), api=False)
            figures = (f"{row['cpu_ms_per_join']:.1f} ms at {size}" for size, row in rows.items())
            summary += f"; LiveKit {', '.join(figures)}"
        except (AssertionError, OSError):
            summary += "; LiveKit did not run"
    print(summary)
    sys.exit(not has_passed)


SCENARIOS = {scenario.__name__: scenario for scenario in [check, viewers, audience, meeting, kill, gateway, flash, chat, calls, history, messages, shards, idle, overload]}


def parse_value(text):
    try:
        return json.loads(text)
    except ValueError:
        return text


def main():
    name, *arguments = sys.argv[1:] or ["check"]
    if name not in SCENARIOS or not all("=" in argument for argument in arguments):
        sys.exit(f"{__doc__}\nScenarios: {', '.join(SCENARIOS)}")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    build_client()
    pairs = (argument.split("=", 1) for argument in arguments)
    SCENARIOS[name](**{key: parse_value(text) for key, text in pairs})


if __name__ == "__main__":
    main()
