"""Real Redis servers on loopback: a single one, one with TLS, a pair behind Sentinel, or a Redis Cluster."""

import subprocess

from cluster import ROOT, Cluster, free_port

# Both passwords begin with the marker that no log or data file may contain.
PASSWORD, USER_PASSWORD = "hushhush-bus-password", "hushhush-user-password"
USER = f"user nodes on >{USER_PASSWORD} ~* &* +@all"
LOGIN = {"username": "nodes", "password": USER_PASSWORD}


class Server:
    """A `redis-server` process."""

    def __init__(self, folder, lines, flags):
        self.port, self.flags = free_port(), flags
        self.address = f"127.0.0.1:{self.port}"
        self.folder = folder / str(self.port)
        self.folder.mkdir()
        common = ["bind 127.0.0.1", f"port {self.port}", f"requirepass {PASSWORD}", "logfile log.txt"]
        (self.folder / "redis.conf").write_text("\n".join([*common, *lines, ""]))
        self.process = None

    def start(self):
        self.process = subprocess.Popen(["redis-server", "redis.conf", *self.flags], cwd=self.folder)
        self.wait_for("PONG", "ping")

    def kill(self):
        if self.process:
            self.process.kill()
            self.process.wait()

    def cli(self, *words):
        command = ["redis-cli", "-p", str(self.port), "-a", PASSWORD, *words]
        return subprocess.run(command, capture_output=True, text=True, timeout=30, check=False).stdout

    def wait_for(self, text, *words):
        Cluster.wait(lambda: text in self.cli(*words), 30, f"Redis answers {words} with {text!r}")


class Redis:
    """The servers of one test. Each method that starts a deployment returns the nodes' `redis` section."""

    def __init__(self, folder):
        self.folder, self.servers = folder, []

    def add(self, *lines, flags=("--save", "")):
        server = Server(self.folder, lines, flags)
        self.servers.append(server)
        server.start()
        return server

    def close(self):
        for server in self.servers:
            server.kill()

    def single(self):
        return {"address": self.add().address, "password": PASSWORD}

    def tls(self):
        folder, port = self.folder, free_port()
        subprocess.run([ROOT / "tests/certificate.sh", folder, "DNS:redis.test"], check=True, capture_output=True)
        issue = """openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=client -CA ca.pem -CAkey ca.key
            -keyout client.key -out client.pem -addext basicConstraints=CA:FALSE -addext extendedKeyUsage=clientAuth"""
        subprocess.run(issue.split(), cwd=folder, check=True, capture_output=True)
        files = ["tls-cert-file ../cert.pem", "tls-key-file ../key.pem", "tls-ca-cert-file ../ca.pem"]
        self.add(USER, f"tls-port {port}", "tls-auth-clients yes", *files)
        tls = {
            "enabled": True,
            "server_name": "redis.test",
            "ca_cert_file": f"{folder}/ca.pem",
            "client_cert_file": f"{folder}/client.pem",
            "client_key_file": f"{folder}/client.key",
        }
        return {"address": f"127.0.0.1:{port}", "tls": tls, **LOGIN}

    def sentinel(self):
        common = [USER, f"masterauth {PASSWORD}", "repl-diskless-sync-delay 0"]
        master = self.add(*common)
        self.add(*common, f"replicaof 127.0.0.1 {master.port}").wait_for("master_link_status:up", "info")
        sentinel = self.add(
            "user watcher on >hushhush-sentinel &* +@all",
            f"sentinel monitor bus 127.0.0.1 {master.port} 1",
            f"sentinel auth-pass bus {PASSWORD}",
            "sentinel down-after-milliseconds bus 2000",
            flags=["--sentinel"],
        )
        sentinel.wait_for("master-link-status\nok", "sentinel", "replicas", "bus")
        return {
            "sentinel_master_name": "bus",
            # Nothing listens on the first address.
            "sentinel_addresses": [f"127.0.0.1:{free_port()}", sentinel.address],
            "sentinel_username": "watcher",
            "sentinel_password": "hushhush-sentinel",
            **LOGIN,
        }

    def sharded(self):
        addresses = [self.add("cluster-enabled yes", f"cluster-port {free_port()}").address for _ in range(3)]
        self.servers[0].cli("--cluster", "create", *addresses, "--cluster-yes")
        for server in self.servers:
            server.wait_for("cluster_state:ok", "cluster", "info")
        return {"cluster_addresses": addresses, "password": PASSWORD}
