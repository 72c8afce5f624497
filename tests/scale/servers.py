"""Starts Flotilla's nodes (FLOTILLA_BIN) or LiveKit's server (LIVEKIT_SERVER), and reads their state."""

import base64
import collections
import hmac
import http.server
import json
import os
import pathlib
import re
import secrets
import socket
import subprocess
import sys
import threading
import time
import urllib.request

from network import SERVER_ADDRESS, wait_until

sys.path.append(str(pathlib.Path(__file__).resolve().parents[1] / "interop/python"))
from launcher import UNLIMITED, enrol, node_config, spawn

KEY, SECRET = "devkey", secrets.token_hex(20)
# The ports of node 0. Each further node adds one.
SIGNAL_PORT, MEDIA_PORT, CLUSTER_PORT, ADMIN_PORT, METRICS_PORT = 12000, 12100, 12300, 12400, 12500
HTTP = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def access_token(identity, **grants):
    def encode(data):
        return base64.urlsafe_b64encode(data).rstrip(b"=")

    claims = {"iss": KEY, "sub": identity, "exp": int(time.time()) + 3600, "video": grants}
    signed = encode(b'{"alg":"HS256","typ":"JWT"}') + b"." + encode(json.dumps(claims).encode())
    return (signed + b"." + encode(hmac.digest(SECRET.encode(), signed, "sha256"))).decode()


class Servers:
    """One node for each name in `regions`, on the CPUs in `cores`. Node `index` has the id `index + 1`.

    `config` adds sections to each node's configuration. `server` is "flotilla" or "livekit". `program` replaces FLOTILLA_BIN.
    """

    def __init__(self, network, regions, config, cores="0", server="flotilla", program=None):
        self._program = program
        self._network, self._config, self._cores = network, config, str(cores)
        self._is_flotilla = {"flotilla": True, "livekit": False}[server]
        self.nodes, self.urls, self.redis = [], [], None
        if not self._is_flotilla and len(regions) > 1:
            command = ["taskset", "-c", self._cores, "redis-server", "--bind", "127.0.0.1", "--save", ""]
            self.redis = network.start(command, stdout=subprocess.DEVNULL)
            assert wait_until(lambda: socket.create_connection(("127.0.0.1", 6379)), 10), "Redis does not start"
        for index, region in enumerate(regions):
            self._start(index, region)
        for region, size in collections.Counter(regions).items():
            if size >= 3 and self._is_flotilla:
                self._wait_for_voters(regions.index(region))

    def _node_config(self, index, region):
        config = {
            "port": SIGNAL_PORT + index,
            "bind_addresses": [SERVER_ADDRESS],
            "keys": {KEY: SECRET},
            "logging": {"level": "info"},
            "rtc": {"udp_port": MEDIA_PORT + index, "tcp_port": 0, "node_ip": SERVER_ADDRESS},
        }
        if not self._is_flotilla:
            config["rtc"] |= {"stun_servers": ["127.0.0.1:9"], "use_external_ip": False}
            return config | ({"redis": {"address": "127.0.0.1:6379"}} if self.redis else {})
        address = f"127.0.0.1:{CLUSTER_PORT + index}"
        config["admin"] = {"bind": f"127.0.0.1:{ADMIN_PORT + index}"}
        config["prometheus"] = {"port": METRICS_PORT + index}
        config["cluster"] = {"region": region, "bind": address, "advertise": address}
        # The scenes saturate nodes on purpose, unless they set limits of their own.
        limits = {} if "limit" in self._config else UNLIMITED
        return node_config(index + 1, self._network.folder / f"data{index}", config, limits, self._config)

    def _start(self, index, region):
        path, log_path = self._network.folder / f"{index}.yaml", self._network.folder / f"node{index}.log"
        path.write_text(json.dumps(self._node_config(index, region)))
        pinned = ["taskset", "-c", self._cores]
        if self._is_flotilla:
            enrol(path, f"127.0.0.1:{CLUSTER_PORT}" if index else None, program=self._program)
            self.nodes.append(spawn(path, log_path, pinned, self._program, start=self._network.start))
        else:
            with log_path.open("w") as log:
                self.nodes.append(self._network.start([*pinned, os.environ["LIVEKIT_SERVER"], "--config", path], stdout=log, stderr=log))
        address = f"{SERVER_ADDRESS}:{SIGNAL_PORT + index}"
        self.urls.append(f"ws://{address}")
        assert wait_until(lambda: HTTP.open(f"http://{address}/", timeout=5), 30), log_path.read_text()[-1000:]

    def _wait_for_voters(self, index):
        def has_three_voters():
            return len(re.findall(r'"role":\s*"voter"', self._status(index))) >= 3

        assert wait_until(has_three_voters, 30, 0.2), self._status(index)

    def _command(self, *arguments):
        return subprocess.run([os.environ["FLOTILLA_BIN"], *arguments, "--json"], capture_output=True, text=True).stdout

    def _status(self, index):
        return self._command("cluster", "status", "--config", self._network.folder / f"{index}.yaml")

    def log_position(self, index=0):
        """Returns the number of Raft log entries, and of commands. One entry holds a batch of commands."""
        if not self._is_flotilla:
            return {"entries": 0, "commands": 0}
        status = self._status(index)
        keys = {"entries": "last_log", "commands": "revision"}
        return {name: int(re.search(rf'"{key}":\s*(\d+)', status)[1]) for name, key in keys.items()}

    def log_growth(self, before, index=0):
        return {name: value - before[name] for name, value in self.log_position(index).items()}

    def gateway(self, room):
        """Returns the index of the node that receives the room's track from another region, or None."""
        routes = json.loads(self._command("admin", "routes", room, "--address", f"127.0.0.1:{ADMIN_PORT}"))
        for route in routes["routes"]:
            if route["from_region"] != route["to_region"]:
                return int(route["to"]) - 1
        return None

    def home(self, room, identity):
        """Returns the index of a participant's node."""
        listed = json.loads(self._command("admin", "participants", room, "--address", f"127.0.0.1:{ADMIN_PORT}"))
        return next(int(one["home"]) - 1 for one in listed["participants"] if one["identity"] == identity)

    def memory_mb(self):
        """Returns the resident memory of each node."""
        statuses = (pathlib.Path(f"/proc/{node.pid}/status").read_text() for node in self.nodes)
        return [int(re.search(r"VmRSS:\s*(\d+)", status)[1]) // 1024 for status in statuses]

    def metrics(self, pattern, index=0):
        """Returns the node's Prometheus series whose names match `pattern` and whose values are not 0."""
        text = HTTP.open(f"http://{SERVER_ADDRESS}:{METRICS_PORT + index}/metrics", timeout=10).read().decode()
        series = (line.rsplit(" ", 1) for line in text.splitlines() if re.match(pattern, line))
        return {name.replace('"', ""): float(value) for name, value in series if float(value)}

    def warnings(self):
        """Returns the four most frequent warnings in the nodes' logs, without numbers and fields, and their counts."""
        counts = collections.Counter()
        for log in self._network.folder.glob("node*.log"):
            for warning in re.findall(r"(?:WARN|ERROR).*|node is lost", log.read_text()):
                counts[re.sub(r"\d+|\{.*?\}| \w+=.*", "", warning)[:110]] += 1
        return dict(counts.most_common(4))

    def sessions(self, query):
        """Lists sessions through the session API of the first node."""
        url = f"http://{SERVER_ADDRESS}:{SIGNAL_PORT}/v0/projects/default/sessions?{query}"
        request = urllib.request.Request(url, headers={"Authorization": f"Bearer {access_token('', roomList=True)}"})
        return json.load(HTTP.open(request, timeout=30))["items"]

    def room_service(self, method, **body):
        """Calls LiveKit's RoomService on the first node."""
        token = access_token("", roomAdmin=True, roomList=True, room=body.get("room", ""))
        request = urllib.request.Request(
            f"http://{SERVER_ADDRESS}:{SIGNAL_PORT}/twirp/livekit.RoomService/{method}",
            json.dumps(body).encode(),
            {"Authorization": f"Bearer {token}", "Content-Type": "application/json"},
        )
        return json.load(HTTP.open(request, timeout=30))


class WebhookReceiver(http.server.ThreadingHTTPServer):
    """Collects webhook events on loopback. `config` is the nodes' `webhook` section."""

    request_queue_size = 1024

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_POST(self):
            self.server.deliveries.append(json.loads(self.rfile.read(int(self.headers["Content-Length"]))))
            self.send_response_only(204)
            self.end_headers()

    def __init__(self):
        super().__init__(("127.0.0.1", 0), self.Handler)
        self.deliveries = []
        self.config = {"urls": [f"http://127.0.0.1:{self.server_port}/"], "api_key": KEY}
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def events(self):
        """Returns the first delivery of each event id."""
        events = {}
        for event in list(self.deliveries):
            events.setdefault(event["id"], event)
        return list(events.values())

    def viewer_events(self):
        """Returns the names of each viewer's participant events in order of arrival, by sid."""
        names = collections.defaultdict(list)
        for event in self.events():
            if event["event"].startswith("participant_") and not event["participant"]["identity"].startswith("host"):
                names[event["participant"]["sid"]].append(event["event"])
        return names
