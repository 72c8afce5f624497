"""Runs Pebble, the ACME authority that Let's Encrypt publishes for tests. It needs root for its own /etc/hosts."""

import json
import os
import subprocess
import sys

from cluster import ROOT, Cluster

PROGRAM = os.path.join(sys.prefix, "pebble/pebble")


class Pebble:
    """An authority at `ports` of `address`, which validates the names of `hosts` at `tls_port`.

    `within` is the prefix that enters its network namespace. `ca_file` is the root of its own HTTPS."""

    def __init__(self, folder, hosts, address="127.0.0.1", ports=(14000, 15000), tls_port=443, seconds=90 * 86_400, within=()):
        self.folder, self.within, self.process = folder / "pebble", within, None
        self.folder.mkdir()
        self.ca_file, self.log = self.folder / "ca.pem", self.folder / "log.txt"
        self.url, self.roots_url = f"https://{address}:{ports[0]}/dir", f"https://{address}:{ports[1]}/roots/0"
        (self.folder / "hosts").write_text(hosts)
        subprocess.run([ROOT / "tests/certificate.sh", self.folder, f"IP:{address}"], check=True, capture_output=True)
        settings = {
            "listenAddress": f"{address}:{ports[0]}",
            "managementListenAddress": f"{address}:{ports[1]}",
            "certificate": str(self.folder / "cert.pem"),
            "privateKey": str(self.folder / "key.pem"),
            "tlsPort": tls_port,
            "retryAfter": {"authz": 1, "order": 1},
            "keyAlgorithm": "ecdsa",
            "profiles": {"default": {"description": "the only one", "validityPeriod": seconds}},
        }
        (self.folder / "config.json").write_text(json.dumps({"pebble": settings}))

    def start(self):
        """Starts it, and returns the root that signs its certificates. Each start makes another."""
        # Each order then validates anew, and none fails by chance.
        environment = dict(os.environ, PEBBLE_VA_NOSLEEP="1", PEBBLE_AUTHZREUSE="0", PEBBLE_WFE_NONCEREJECT="0")
        command = [*self.within, ROOT / "tests/as-client.sh", self.folder, PROGRAM, "-config", self.folder / "config.json"]
        with self.log.open("a") as log:
            self.process = subprocess.Popen(command, stdout=log, stderr=log, env=environment)
        root = self.folder / "root.pem"
        fetch = [*self.within, "curl", "-sf", "--noproxy", "*", "--cacert", self.ca_file, "--output", root, self.roots_url]
        Cluster.wait(lambda: subprocess.run(fetch, check=False).returncode == 0, 20, "Pebble starts")
        return root

    def stop(self):
        if self.process:
            self.process.kill()
            self.process.wait()

    def issued(self):
        """Returns the number of certificates that it has issued."""
        return self.log.read_text().count("Issued certificate serial")
