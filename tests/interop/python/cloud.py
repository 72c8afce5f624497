"""A small cloud in network namespaces. It needs root.

Host N is `nN` at 10.77.0.N. A 1:1 NAT without hairpinning gives it the public address 198.18.1.N.
The name `all` resolves to every host. The clients and a STUN server are outside."""

import contextlib
import http.client
import json
import os
import shutil
import subprocess
import sys

from cluster import Cluster, admin_output, binary
from driver import PYTHON, Agent
from livekit import api
from networks import Networks

KEY, SECRET = "cloudkey", "an-api-secret-of-more-than-32-characters"
OUTSIDE = "198.18.2.1"
ENTER = 'hostname "$1"; mount --bind ../hosts /etc/hosts; mount --bind /dev/null /etc/resolv.conf; shift; exec "$@"'


def signed(identity="operator", key=KEY, secret=SECRET, **grants):
    return api.AccessToken(key, secret).with_identity(identity).with_grants(api.VideoGrants(**grants)).to_jwt()


class Endpoint:
    """The HTTP ports of the node in a network namespace."""

    def __init__(self, network, name):
        self.network, self.name = network, name

    def http(self, path, port=7880, body=None, headers=None):
        """Returns the status and body of the node's response. The status is 0 without a response."""

        def request():
            with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=10)) as connection:
                try:
                    connection.request("POST" if body else "GET", path, body, headers or {})
                    response = connection.getresponse()
                    return response.status, response.read().decode()
                except OSError as failure:
                    return 0, str(failure)

        return self.network.call(self.name, request)

    def room_service(self, method, key=KEY, secret=SECRET, **body):
        jwt = signed(key=key, secret=secret, room_create=True, room_list=True)
        headers = {"Authorization": f"Bearer {jwt}", "Content-Type": "application/json"}
        return self.http(f"/twirp/livekit.RoomService/{method}", body=json.dumps(body), headers=headers)


class Host(Endpoint):
    """A machine with its own network, host name and folder, on which one node runs."""

    def __init__(self, cloud, number):
        super().__init__(cloud.network, f"n{number}")
        self.cloud = cloud
        self.ip, self.public = None, f"198.18.1.{number}"
        self.folder = cloud.folder / self.name
        self.folder.mkdir()
        self.config, self.data, self.log = (self.folder / name for name in ("flotilla.yaml", "data", "log.txt"))
        self.process = None

    def move(self, last):
        """Gives the host the address 10.77.0.`last`."""
        self.ip = f"10.77.0.{last}"
        self.network.ip(self.name, "link set eth0 up", "address flush dev eth0")
        self.network.ip(self.name, f"address add {self.ip}/24 dev eth0", "route add default via 10.77.0.254")
        self.cloud.write_names()

    def disconnect(self):
        """Takes the host off the network and out of the name `all`, until its next move."""
        self.ip = None
        self.network.ip(self.name, "link set eth0 down")
        self.cloud.write_names()

    def configure(self, **settings):
        self.config.write_text(json.dumps({"keys": {KEY: SECRET}, **settings}))

    def command(self, words):
        enter = ["unshare", "--mount", "--uts", "env", "-u", "RUST_LOG", f"--chdir={self.folder}", "sh", "-ec", ENTER, "sh"]
        return [*self.network.within(self.name), *enter, self.name, self.cloud.binary, *words, "--config", self.config]

    def cli(self, *words, timeout=30):
        """Runs a command with the host's configuration. Returns its exit status and output."""
        done = subprocess.run(self.command(words), capture_output=True, text=True, timeout=timeout, check=False)
        return done.returncode, done.stdout + done.stderr

    def start(self, words=("start",)):
        with self.log.open("a") as log:
            self.process = subprocess.Popen(self.command(words), stdout=log, stderr=log)
        self.network.processes.append(self.process)

    def kill(self):
        self.process.kill()
        self.process.wait()

    def wipe(self):
        shutil.rmtree(self.data)

    def lines(self, *parts):
        """Returns the lines of the log that contain all parts."""
        return [line for line in self.log.read_text().splitlines() if all(part in line for part in parts)]

    def wait_for_line(self, *parts):
        Cluster.wait(lambda: self.lines(*parts), 40, f"{self.name} logs {parts}")
        return self.lines(*parts)[-1]

    def wait_for_http(self, path, status, text=""):
        def answers():
            if self.process.poll() is not None:
                raise RuntimeError(f"the node on {self.name} has ended")
            response = self.http(path)
            assert response[0] == status and text in response[1], response
            return True

        Cluster.wait(answers, 40, f"{self.name} answers {path} with {status} {text}")

    def wait_for_status(self, code, *parts):
        def answers():
            status, text = self.cli("cluster", "status")
            assert status == code and all(part in text.splitlines()[0] for part in parts), (status, text)
            status, text = self.cli("cluster", "status", "--json")
            assert status == code and json.loads(text)["health"] == {0: "healthy", 2: "degraded", 3: "unavailable"}[code], text
            return True

        Cluster.wait(answers, 40, f"`status` on {self.name} exits with {code} and starts with {parts}")

    def admin(self, *words):
        return admin_output(*self.cli("admin", "--json", *words))


class Cloud:
    def __init__(self, folder):
        self.folder, self.network, self.hosts = folder, Networks(folder), []
        self.binary = os.path.abspath(binary())

    @classmethod
    @contextlib.contextmanager
    def running(cls, folder):
        cloud = cls(folder)
        try:
            cloud.start()
            yield cloud
        finally:
            cloud.network.stop()
            for log in sorted(folder.glob("*/log.txt")):
                print(f"{log}:\n{log.read_text()}")
        for host in cloud.hosts:
            assert not host.log.exists() or not host.lines("panicked") + host.lines(" ERROR ")

    def start(self):
        self.network.add("router")
        self.network.run("router", "tee", "/proc/sys/net/ipv4/ip_forward", text="1")
        # A bridge without its own MAC address takes that of a port, which changes as hosts are added.
        bridge = "link add net1 address 02:00:00:00:00:01 up type bridge"
        self.network.ip("router", bridge, "address add 10.77.0.254/24 dev net1")

    def add_host(self):
        host = Host(self, len(self.hosts) + 1)
        self.hosts.append(host)
        self.network.add(host.name)
        peer = f"peer name eth0 netns {self.network.within(host.name)[-1]}"
        self.network.ip("router", f"link add {host.name} up master net1 type veth {peer}")
        host.move(len(self.hosts))
        return host

    def write_names(self):
        names = "".join(f"{host.ip} {host.name} all\n" for host in self.hosts if host.ip)
        (self.folder / "hosts").write_text(f"127.0.0.1 localhost\n{names}")

    def open_ports(self, tcp, udp):
        """Connects the hosts to the outside, from where only these ports are open."""
        self.network.ip("router", "link add net2 up type bridge", "address add 198.18.2.254/24 dev net2")
        self.network.ip("router", "address add 2001:db8:2::254/64 dev net2")
        self.network.attach("outside", 2, [1])
        inbound = ", ".join(f"{host.public} : {host.ip}" for host in self.hosts)
        outbound = ", ".join(f"{host.ip} : {host.public}" for host in self.hosts)
        self.network.run("router", "nft", "-f", "-", text=f"""
            table ip cloud {{
                chain arriving {{
                    type nat hook prerouting priority -100; iifname net2 dnat to ip daddr map {{ {inbound} }};
                }}
                chain leaving {{
                    type nat hook postrouting priority 100; oifname net2 snat to ip saddr map {{ {outbound} }};
                }}
                chain passing {{
                    type filter hook forward priority 0; policy drop;
                    iifname net1 accept; ct state established,related accept;
                    ct status dnat tcp dport {{ {tcp} }} accept; ct status dnat udp dport {{ {udp} }} accept;
                }}
            }}
        """)

    def start_stun_server(self):
        command = [*self.network.within("outside"), sys.executable, PYTHON / "stun_server.py", OUTSIDE]
        process = subprocess.Popen(command, stdout=subprocess.PIPE)
        self.network.processes.append(process)
        assert process.stdout.readline() == b"up\n"

    async def join(self, host, identity):
        """Returns an SDK client that has joined the room `call` at the host's public address."""
        client = Agent(identity, [*self.network.within("outside"), sys.executable, PYTHON / "agent.py"])
        await client.start()
        url, jwt = f"ws://{host.public}:7880", signed(identity, room_join=True, room="call")
        await client.event("joined", await client.send("join", url=url, token=jwt, hears=None, pause=50))
        return client
