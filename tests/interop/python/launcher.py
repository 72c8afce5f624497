"""Configures, enrols and starts the nodes of all Python and JavaScript harnesses. It needs only the standard library.

`launcher.py NUMBER DATA_DIR SETTINGS` prints the configuration of a node, for JSON `SETTINGS`."""

import json
import os
import pathlib
import subprocess
import sys

ROOT = pathlib.Path(__file__).resolve().parents[3]
KEY, SECRET = "devkey", "secret"
CLUSTER_SECRET = "interop cluster secret, long enough"
# These settings keep a busy machine from causing refused joins.
UNLIMITED = {"limit": {"shard_load_percent": 0, "commit_delay": "0s"}}


def binary():
    """Returns the path of the binary under test: FLOTILLA_BIN, or the development build."""
    target = pathlib.Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target"))
    return os.environ.get("FLOTILLA_BIN") or str(target / "debug" / "flotilla")


def merged(*layers):
    """Merges configurations. A later layer replaces keys within a section, and replaces `keys` as a whole."""
    config = {}
    for layer in layers:
        for name, value in layer.items():
            is_section = isinstance(value, dict) and name != "keys"
            config[name] = config.get(name, {}) | value if is_section else value
    return config


def node_config(number, data_dir, *layers):
    """Returns what a member of a cluster needs, with `layers` on top."""
    cluster = {"node_id": number, "data_dir": str(data_dir), "secret": CLUSTER_SECRET}
    return merged({"keys": {KEY: SECRET}, "cluster": cluster}, *layers)


def enrol(config, peer=None, prefix=(), program=None):
    """Creates a cluster for the node with the file `config`, or joins that of `peer`. `prefix` is a command such as `ip netns exec`."""
    words = ["join", "--peer", peer] if peer else ["init"]
    command = [*prefix, program or binary(), "cluster", *words, "--config", config]
    done = subprocess.run(command, capture_output=True, text=True, timeout=30, check=False)
    assert done.returncode == 0, f"{command}: {done.stdout}{done.stderr}"


def spawn(config, log, prefix=(), program=None, command="start", start=subprocess.Popen, **options):
    """Starts the node with the file `config` through `start`, and appends its output to the file `log`."""
    with log.open("a") as out:
        return start([*prefix, program or binary(), command, "--config", str(config)], stdout=out, stderr=out, **options)


if __name__ == "__main__":
    print(json.dumps(node_config(int(sys.argv[1]), sys.argv[2], json.loads(sys.argv[3]))))
