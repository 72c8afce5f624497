"""Drives the light clients of client/ and the browser of browser.mjs, in the clients' network namespace."""

import collections
import json
import os
import pathlib
import subprocess

from network import SERVER_ADDRESS
from servers import KEY, SECRET, access_token

FOLDER = pathlib.Path(__file__).resolve().parent
PROGRAM = FOLDER.parents[1] / os.environ.get("CARGO_TARGET_DIR", "target") / "scale-client"


def build_client():
    """Builds PROGRAM. Call it before creating a Network, in which Go cannot download modules."""
    subprocess.run(["go", "build", "-buildvcs=false", "-o", PROGRAM], cwd=FOLDER / "client", check=True)


class Driver:
    """A process that answers each line of JSON with a line of JSON."""

    def __init__(self, network, command, **environment):
        self.process = network.start(
            [*network.client_prefix, *command],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            env=os.environ | environment,
        )

    def send(self, **request):
        print(json.dumps(request), file=self.process.stdin, flush=True)

    def receive(self):
        line = self.process.stdout.readline()
        assert line, f"{self.process.args} has ended"
        return json.loads(line)


class Clients:
    """Light clients in `processes` processes, each with its own source address and limit of open files.

    client/main.go describes the requests and responses. The methods return the sum of all processes' responses.
    """

    def __init__(self, network, processes=1, cores="1", niceness=0):
        command = ["nice", "-n", str(niceness), "taskset", "-c", cores, PROGRAM]
        credentials = {"LIVEKIT_API_KEY": KEY, "LIVEKIT_API_SECRET": SECRET}
        self.drivers = [
            Driver(network, [*command, network.add_client_address(), SERVER_ADDRESS], **credentials)
            for _ in range(processes)
        ]

    def join(self, group, count, urls, first=0, concurrency=32, **options):
        """Joins `count` clients, divided among the processes. Returns when each has connected or failed."""
        parts = len(self.drivers)
        for index, driver in enumerate(self.drivers):
            start, end = count * index // parts, count * (index + 1) // parts
            share = {"first": first + start, "count": end - start, "concurrency": max(1, concurrency // parts)}
            driver.send(action="join", group=group, urls=urls, **share, **options)
        return self._sum_responses()

    def request(self, action="", **fields):
        for driver in self.drivers:
            driver.send(action=action, **fields)
        return self._sum_responses()

    def details(self, group):
        return self.request("details", group=group)["details"]

    def _sum_responses(self):
        responses = [driver.receive() for driver in self.drivers]
        for response in responses:
            response["events"] = collections.Counter(response["events"])
        first, *others = responses
        return {name: sum((other[name] for other in others), value) for name, value in first.items()}


class Browser(Driver):
    """Chromium with livekit-client. Each call opens a page, which stays in the room."""

    def __init__(self, network):
        super().__init__(network, ["node", FOLDER / "browser.mjs"], TMPDIR=str(network.folder))

    def publish(self, url, room, frame_rate):
        """Publishes a small VP8 video with `frame_rate` frames per second."""
        token = access_token("host", room=room, roomJoin=True, canPublish=True)
        self.send(action="publish", url=url, token=token, frameRate=frame_rate)
        return self.receive()

    def watch(self, url, room, seconds):
        """Joins without permission to publish, and counts decoded frames for `seconds` after the first."""
        token = access_token("browser", room=room, roomJoin=True, canPublish=False, canSubscribe=True)
        self.send(action="watch", url=url, token=token, seconds=seconds)
        return self.receive()
