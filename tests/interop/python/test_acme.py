"""A cluster orders and renews its certificate at Pebble, and survives an authority that fails."""

import asyncio
import contextlib
import http.server
import json
import shutil
import signal
import socket
import ssl
import subprocess
import threading
import time
import urllib.request

import pytest
from cluster import ADMIN_TOKEN, ROOT, Cluster, free_port
from driver import JS, Agent, assert_undisturbed, wait_for_media
from media import KEY, SECRET
from pebble import Pebble

DOMAIN = "rtc.example.org"
HOSTS = f"127.0.0.1 localhost {DOMAIN} turn.example.org\n"
ORDERS = "this node orders the certificate"


class Site:
    """A cluster whose nodes each have a TLS port, and an authority whose validations go to the port that `route` returns."""

    def __init__(self, folder, seconds, regions):
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.pebble = Pebble(folder, HOSTS, ports=(free_port(), free_port()), tls_port=self.listener.getsockname()[1], seconds=seconds)
        self.acme = {"domains": [DOMAIN], "directory_url": self.pebble.url, "ca_file": str(self.pebble.ca_file)}
        self.cluster = Cluster(regions=regions, metrics=True)
        self.ports = {node.number: free_port() for node in self.cluster.nodes}
        self.route = lambda: next(port for number, port in self.ports.items() if number not in self.orderers())
        self.root, self.files = None, {}
        threading.Thread(target=self.forward_validations, daemon=True).start()

    def forward_validations(self):
        def copy(source, sink):
            with contextlib.suppress(OSError), sink:
                while data := source.recv(65536):
                    sink.sendall(data)

        with contextlib.suppress(OSError):
            while True:
                inbound, _ = self.listener.accept()
                try:
                    outbound = socket.create_connection(("127.0.0.1", self.route()))
                except ConnectionRefusedError:
                    inbound.close()
                    continue
                for ends in (inbound, outbound), (outbound, inbound):
                    threading.Thread(target=copy, args=ends, daemon=True).start()

    def restart(self, **acme):
        """Restarts the nodes one by one with `tls.acme`."""
        for node in self.cluster.nodes:
            node.stop()
            node.change_config(tls={"port": self.ports[node.number], "acme": self.acme | acme})
            node.start()
            self.cluster.wait(node.healthy, 30, f"node {node.number} is healthy")

    def start(self, **acme):
        for node in self.cluster.nodes:
            tls, write = {"port": self.ports[node.number], "acme": self.acme | acme} | self.files, node.write_config
            node.write_config = lambda seeds, settings, tls=tls, write=write: write(seeds, settings | {"tls": tls})
        self.cluster.start()

    def orderers(self):
        return [node.number for node in self.cluster.nodes for _ in range(node.log.read_text().count(ORDERS) if node.log.exists() else 0)]

    def serial(self, number, name=DOMAIN):
        """Returns the serial number of the valid certificate that a node serves, or None."""
        context = ssl.create_default_context(cafile=self.root)
        with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", self.ports[number]), 5) as plain:
            return context.wrap_socket(plain, server_hostname=name).getpeercert()["serialNumber"]

    def agreed(self, seconds, other_than=None, name=DOMAIN):
        """Waits until all running nodes serve the same certificate, and returns its serial number."""
        serials = set()

        def agree():
            serials.clear()
            serials.update(self.serial(node.number, name) for node in self.cluster.nodes if node.process.poll() is None)
            return len(serials) == 1 and not serials & {None, other_than}

        self.cluster.wait(agree, seconds, "the nodes serve one certificate")
        return serials.pop()

    def failure(self, number=1):
        self.cluster.wait(lambda: self.cluster.status(number)["certificate"]["failure"], 30, "the status has a failure")
        return self.cluster.status(number)["certificate"]["failure"]

    def metric(self, series, number=1):
        text = urllib.request.urlopen(f"http://127.0.0.1:{self.cluster.node(number).metrics_port}/metrics").read().decode()
        name, _, label = series.partition("{")
        return sum(float(line.split()[-1]) for line in text.splitlines() if line.startswith(name) and label.rstrip("}") in line)

    def doctor(self):
        node = self.cluster.node(1)
        access = ["--api-key", KEY, "--api-secret", SECRET, "--address", node.admin_address, "--token", ADMIN_TOKEN]
        output = self.cluster.cli("doctor", f"ws://127.0.0.1:{node.port}", *access, check=False).stdout
        return next(line for line in output.splitlines() if " acme " in line)


@pytest.fixture
def site(tmp_path):
    sites = []

    def make(seconds=90 * 86_400, regions=("local",) * 3):
        sites.append(Site(tmp_path, seconds, list(regions)))
        return sites[-1]

    yield make
    for one in sites:
        one.pebble.stop()
        one.listener.close()
        one.cluster.stop()
        one.cluster.check_logs()


def test_nodes_share_one_certificate_and_renew_it_during_a_browsers_call(site, tmp_path, room):
    one = site(seconds=27)
    one.root = one.pebble.start()
    one.start()
    first = one.agreed(30)
    assert (len(one.orderers()), one.pebble.issued()) == (1, 1)
    status = one.cluster.status(2)
    assert (status["problems"], status["certificate"]["domains"]) == ([], [DOMAIN])
    assert 0 < int(status["certificate"]["expires_at_ms"]) / 1000 - time.time() <= 27
    files = [path for node in one.cluster.nodes for path in (node.folder / "data/raft").rglob("*") if path.is_file()]
    assert files and not [path for path in files if b"key_pkcs8" in path.read_bytes() or b"BEGIN CERTIFICATE" in path.read_bytes()]

    (tmp_path / "hosts").write_text(HOSTS)
    (tmp_path / ".pki/nssdb").mkdir(parents=True)
    shutil.copy(one.root, tmp_path / "ca.pem")
    for arguments in ["-N", "--empty-password"], ["-A", "-n", "pebble", "-t", "C,,", "-i", one.root]:
        subprocess.run(["certutil", "-d", f"sql:{tmp_path}/.pki/nssdb", *arguments], check=True)

    async def call():
        browsers = [Agent(name, [ROOT / "tests/as-client.sh", tmp_path, "node", JS / "agent_chromium.mjs"]) for name in ("anna", "ben")]
        await asyncio.gather(*(browser.start() for browser in browsers))
        for browser, number in zip(browsers, (2, 3), strict=True):
            await browser.join(f"wss://{DOMAIN}:{one.ports[number]}", room)
        await wait_for_media(browsers, "the call")
        since, before = time.monotonic() * 1000, await asyncio.to_thread(one.agreed, 10)
        assert await asyncio.to_thread(one.agreed, 40, before) != first
        await wait_for_media(browsers, "the call after the renewal")
        assert_undisturbed(browsers, since)
        assert not [browser for browser in browsers if browser.named("reconnecting", since) or browser.named("signal_reconnecting", since)]
        await asyncio.gather(*(browser.end() for browser in browsers))

    asyncio.run(call())
    assert 0 < one.metric("flotilla_acme_certificate_expiry_timestamp_seconds") - time.time() <= 27


@pytest.mark.long
def test_another_node_finishes_when_the_ordering_one_is_killed_during_the_validation(site):
    one = site()
    usual = one.route

    def kill_first():
        one.route = usual
        one.cluster.node(one.orderers()[0]).kill()
        return usual()

    one.route = kill_first
    one.start()
    one.root = one.pebble.start()
    one.agreed(100)
    assert len(set(one.orderers())) == 2 and one.pebble.issued() == 1


@pytest.mark.long
def test_one_region_orders_for_all_and_a_new_name_is_added_node_by_node(site):
    one = site(regions=("fra", "nyc", "sin"))
    one.root = one.pebble.start()
    one.route = lambda: one.ports[3]
    one.start()
    first = one.agreed(60)
    assert (set(one.orderers()), one.pebble.issued()) == ({1}, 1)

    one.restart()
    assert (one.agreed(10), one.pebble.issued()) == (first, 1)
    one.restart(directory_url=f"https://127.0.0.1:{free_port()}/")
    assert "yet, and the former one is valid until" in one.cluster.status(1)["problems"][0]
    assert one.metric("flotilla_acme_certificate_expiry_timestamp_seconds") > time.time()
    one.restart(domains=[DOMAIN, "turn.example.org"])
    assert all(one.serial(number) for number in one.ports)
    assert one.agreed(90, name="turn.example.org") == one.agreed(5) != first


@pytest.mark.long
def test_failures_show_their_cause_and_the_former_certificate_stays(site):
    one = site(seconds=45)
    one.start()
    assert "Connection refused" in one.failure(3)
    status = one.cluster.status(2)
    assert status["health"] == "healthy" and "there is no certificate for rtc.example.org yet" in status["problems"][0]
    assert one.doctor().startswith("FAILED") and "Connection refused" in one.doctor()
    assert one.metric('flotilla_acme_failed_orders{cause="unreachable"}') >= 1

    one.root = one.pebble.start()
    serial = one.agreed(90)
    one.cluster.wait(lambda: one.doctor().startswith("ok"), 10, "the doctor is content")
    one.route = free_port
    one.cluster.wait(lambda: one.cluster.status(1)["certificate"]["failure"], 45, "the renewal fails")
    assert "must lead to port 443" in one.failure()
    assert one.agreed(1) == serial
    assert one.doctor().startswith("WARNING") and "is valid until" in one.doctor()
    assert one.metric('flotilla_acme_failed_orders{cause="challenge"}') >= 1


@pytest.mark.long
def test_ordered_certificate_replaces_a_file_for_the_same_name(site, tmp_path):
    one = site(regions=("local",))
    one.route = lambda: one.ports[1]
    subprocess.run([ROOT / "tests/certificate.sh", tmp_path, f"DNS:{DOMAIN}"], check=True, capture_output=True)
    one.files = {"cert_file": str(tmp_path / "cert.pem"), "key_file": str(tmp_path / "key.pem")}
    one.root = tmp_path / "ca.pem"
    one.start()
    of_file = one.agreed(10)
    one.root = one.pebble.start()
    one.agreed(90, other_than=of_file)


@pytest.mark.long
def test_retry_after_of_a_rate_limit_outlasts_a_thawed_orderer_and_a_restart(site):
    one = site()
    posts, frozen, is_started = [], [], threading.Event()

    class Authority(http.server.BaseHTTPRequestHandler):
        def reply(self, status, body, *headers):
            text = json.dumps(body).encode()
            self.send_response(status)
            for name, value in (("Replay-Nonce", "n"), ("Content-Length", len(text)), *headers):
                self.send_header(name, value)
            self.end_headers()
            self.wfile.write(b"" if self.command == "HEAD" else text)

        def do_GET(self):
            self.reply(200, dict.fromkeys(("newNonce", "newAccount", "newOrder"), url))

        do_HEAD = do_GET

        def do_POST(self):
            posts.append(self.rfile.read(int(self.headers["Content-Length"])))
            if len(posts) == 1:
                is_started.wait()
                frozen.extend(one.orderers())
                one.cluster.node(frozen[0]).process.send_signal(signal.SIGSTOP)
                return self.reply(500, {})
            self.reply(429, {"type": "urn:ietf:params:acme:error:rateLimited", "detail": "too\nmany"}, ("Retry-After", 7200))

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(one.pebble.folder / "cert.pem", one.pebble.folder / "key.pem")
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Authority) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        url = f"https://127.0.0.1:{server.server_port}/"
        threading.Thread(target=server.serve_forever, daemon=True).start()
        one.start(directory_url=url)
        is_started.set()
        one.cluster.wait(lambda: len(posts) == 2, 90, "another node orders")
        (successor,) = set(one.orderers()) - set(frozen)
        assert "too many" in one.failure(successor)
        thawed = one.cluster.node(frozen[0])
        thawed.process.send_signal(signal.SIGCONT)
        one.cluster.wait(lambda: "the order of the certificate has failed" in thawed.log.read_text(), 40, "its order ends")
        time.sleep(3)
        one.restart(directory_url=url)
        time.sleep(20)
        server.shutdown()
    assert len(posts) == 2
    assert 7_100 < int(one.cluster.status(1)["certificate"]["next_order_at_ms"]) / 1000 - time.time() <= 7_200
    assert one.metric('flotilla_acme_failed_orders{cause="rate_limited"}') == 2
