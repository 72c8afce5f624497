"""The dashboard and the alerts against a real Prometheus, and the metric families against LiveKit's server."""

import asyncio
import collections
import contextlib
import json
import math
import re
import subprocess
import urllib.parse
import urllib.request

import pytest
from backend import server_api
from cluster import ROOT, Cluster, free_port
from differential import servers
from livekit import api
from media import Client, together, until, without_sdk_logs

MONITORING = ROOT / "deploy/helm/monitoring"
ALERTS = (MONITORING / "alerts.yml").read_text()
VARIABLES = {"$job": "flotilla", "$node": ".+", "$__rate_interval": "1m"}
# docs/metrics.md explains the absent families and label values.
ABSENT = {"psrpc_bytes_total", "psrpc_error_total", "psrpc_request_time_ms", "psrpc_stream_count", "psrpc_stream_receive_total", "psrpc_stream_send_time_ms"}
ABSENT_VALUES = {("pubsubtime_ms", "direction", "subscribe-stream-start")}
# LiveKit exports these families only once they are above 0.
HIDDEN_AT_ZERO = {"connection_total", "fir_total", "nack_total", "packet_loss_total", "packet_out_of_order_total", "pli_total", "rtt_ms"}
# Flotilla exports a cancellation only once there is one. A message fails only if its client has just left.
OCCASIONAL_VALUES = {("track_subscribe_counter", "state", "cancel"), ("node_messages", "status", "failure")}


def get(port, path):
    with urllib.request.urlopen(f"http://127.0.0.1:{port}{path}", timeout=10) as response:
        return response.read().decode()


@contextlib.contextmanager
def prometheus(folder, cluster):
    """Scrapes the cluster. Yields a function that returns the finite values of a query."""
    port, targets = free_port(), [f"127.0.0.1:{node.metrics_port}" for node in cluster.nodes]
    job = {"job_name": "flotilla", "scrape_interval": "500ms", "static_configs": [{"targets": targets}]}
    (folder / "prometheus.yml").write_text(json.dumps({"scrape_configs": [job]}))

    def query(expression):
        expression = re.sub(r"\$\w+", lambda name: VARIABLES[name[0]], expression)
        try:
            result = json.loads(get(port, f"/api/v1/query?query={urllib.parse.quote(expression)}"))["data"]["result"]
        except OSError as failure:
            raise AssertionError(f"{expression}: {failure}") from None
        return [value for one in result if math.isfinite(value := float(one["value"][1]))]

    options = "--config.file=prometheus.yml", "--storage.tsdb.path=data", f"--web.listen-address=127.0.0.1:{port}", "--log.level=warn"
    with subprocess.Popen(["prometheus", *options], cwd=folder) as process:
        try:
            yield query
        finally:
            process.kill()


@contextlib.asynccontextmanager
async def call(urls, room):
    with without_sdk_logs():
        async with together(Client(urls[0], room, "anna"), Client(urls[-1], room, "ben")) as (anna, ben):
            await asyncio.gather(anna.publish_tone(440), anna.publish_counter(), ben.publish_tone(660))
            await until(lambda: ben.sees_motion("anna") and anna.hears("ben", 660), 30, "the call has media")
            yield anna


@pytest.mark.alone("keeps a core busy")
def test_every_query_of_the_dashboard_and_the_alerts_has_data(tmp_path, room):
    dashboard = json.loads((MONITORING / "dashboard.json").read_text())
    panels = {panel["title"]: [one["expr"] for one in panel.get("targets", [])] for panel in dashboard["panels"]}
    queries = {expression for expressions in panels.values() for expression in expressions}
    assert not [one for one in queries if re.search(r"\b(or|vector|absent)\b", one)]
    for variable in dashboard["templating"]["list"][1:]:
        queries.add(re.fullmatch(r"label_values\((.*), (job|instance)\)", variable["query"])[1])
    queries.update(re.findall(r"\b(?:(?:flotilla|livekit)_\w+|up(?=\{))(?:\{.*?\})?", ALERTS))

    async def scenario(query):
        urls = [cluster.url(1), cluster.url(2)]

        def has_all_data():
            queries.difference_update([one for one in queries if query(one)])
            assert not queries, "\n".join(queries)
            for title, value in (("Nodes with a lease", 2), ("Participants", 2), ("Relay links down", 0)):
                assert query(*panels[title]) == [value], title
            return all(min(query(one)) > 0 for one in panels["Media"] + panels["Tracks"])

        async with call(urls, room):
            await asyncio.to_thread(Cluster.wait, lambda: query("livekit_session_start_time_ms_count"), 60, "the first scrape")
            # The join times need a join between two scrapes.
            async with together(*(Client(url, f"{room}-later", url) for url in urls)) as clients:
                await asyncio.gather(*(client.publish_tone(440) for client in clients))
            await asyncio.to_thread(Cluster.wait, has_all_data, 60, "each query has data")

    # A single region has no metrics of regions.
    cluster = Cluster(regions=["fra", "nyc"], metrics=True, settings={"recording": {"directory": str(tmp_path)}})
    # Prometheus starts first, because it waits 5 s before it scrapes.
    with prometheus(tmp_path, cluster) as query:
        try:
            cluster.start()
            asyncio.run(scenario(query))
        finally:
            for node in cluster.nodes:
                if node.process:
                    node.kill()
    cluster.check_logs()


def test_each_alert_has_a_passing_test_and_a_runbook_section():
    tests = ROOT / "tests/alerts.yml"
    subprocess.run(["promtool", "test", "rules", tests], check=True, timeout=60)
    names = re.findall(r"- alert: (\w+)", ALERTS)
    assert names == re.findall(r'alertname="(\w+)"', tests.read_text())
    headings = re.findall(r"^##+ (.*)", (ROOT / "docs/runbook.md").read_text(), re.MULTILINE)
    links = re.findall(r"runbook_url: docs/runbook.md#(.*)", ALERTS)
    assert len(links) == len(names)
    assert set(links) <= {re.sub(r"[^\w -]", "", heading).lower().replace(" ", "-") for heading in headings}


def families(text):
    """Returns the type of each `livekit_*` family, and the values of each of its labels."""
    types, labels = {}, collections.defaultdict(dict)
    for name, kind, samples in re.findall(r"^# TYPE livekit_(\w+) (\w+)\n([^#]*)", text, re.MULTILINE):
        types[name] = kind
        for label, value in re.findall(r'(\w+)="(.*?)"', samples):
            values = labels[name].setdefault(label, set())
            if label != "node_id":
                values.add(round(float(value), 3) if label == "le" else value)
    return types, labels


async def families_after_a_call(start, room, **options):
    port = free_port()

    async def wait_for(pattern):
        await asyncio.to_thread(Cluster.wait, lambda: re.search(pattern, get(port, "/metrics")), 90, pattern)

    async with start({"prometheus": {"port": port}}, **options) as server, server_api(server.urls[0]) as backend:
        async with call(server.urls, room) as anna:
            await anna.room.local_participant.send_text("hello", topic="chat")
            with pytest.raises(api.TwirpError):
                await backend.room.get_participant(api.RoomParticipantIdentity(room=room, identity="carl"))
            for source in ("CAMERA", "MICROPHONE"):
                await wait_for(f"livekit_packet_loss_percent_count.*outgoing.*{source}")
            await wait_for("livekit_jitter_us_count.*outgoing")
            await wait_for(r"livekit_quality_score_count\S+ [1-9]")
        await backend.room.delete_room(api.DeleteRoomRequest(room=room))
        await wait_for(r"livekit_room_duration_seconds_count\S+ 1")
        await wait_for("livekit_session_duration_ms_count")
        return families(get(port, "/metrics"))


@pytest.mark.long
def test_families_have_the_types_and_labels_of_livekit(room):
    servers.OUTPUT.mkdir(parents=True, exist_ok=True)
    their_types, theirs = asyncio.run(families_after_a_call(servers.livekit, room))
    our_types, ours = asyncio.run(families_after_a_call(servers.flotilla, room, nodes=1))
    shared = sorted(theirs.keys() & ours.keys())
    print(f"LiveKit has {len(theirs)} families, Flotilla {len(ours)}, and both {len(shared)}")
    assert theirs.keys() - ours.keys() <= ABSENT
    assert ours.keys() - theirs.keys() <= HIDDEN_AT_ZERO
    for name in shared:
        assert (our_types[name], ours[name].keys(), ours[name].get("le")) == (their_types[name], theirs[name].keys(), theirs[name].get("le")), name
    missing = {(name, label, value) for name in shared for label in theirs[name] for value in theirs[name][label] - ours[name][label]}
    assert missing - OCCASIONAL_VALUES == ABSENT_VALUES
