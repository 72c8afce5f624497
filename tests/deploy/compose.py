"""Runs deploy/compose.yaml under Docker, as docs/deployment.md describes it."""

import os
import re
import resource
import time

from machines import DEPLOY, KEY, ROOT, SECRET, WAIT, Call, Machine, api, prepare_host, require, step, until

host = Machine(1)
ADDRESS = f"{host.ip}:7880"
URL = f"ws://{ADDRESS}"


def compose(arguments, check=True):
    return host.run(f"cd /share/deploy; docker compose --progress quiet {arguments}", check)


def status():
    return compose("exec n1 flotilla cluster status", check=False)


def wait_until_healthy():
    require(until(lambda: status().startswith("healthy"), 2 * WAIT, 2), status)


def up():
    prepare_host()
    host.create()
    host.build_image()
    host.import_image("caddy:2", "caddy", "/caddy", "run", "--config", "/etc/caddy/Caddyfile")
    # No container can have more open files than this process may.
    open_files = min(65536, resource.getrlimit(resource.RLIMIT_NOFILE)[1])
    host.run(f"sed -i 's/nofile: 65536/nofile: {open_files}/' /share/deploy/compose.yaml")
    variables = f"HOST_IP={host.ip}\nAPI_KEY={KEY}\nAPI_SECRET={SECRET}\nCLUSTER_SECRET={os.urandom(24).hex()}\n"
    host.write("/share/deploy/.env", variables)
    start = time.monotonic()
    compose("up --detach")
    wait_until_healthy()
    return f"healthy {time.monotonic() - start:.0f} s after `up`"


def kill_during_a_call():
    call = Call(URL)
    # The nodes have UDP ports 7882, 7898 and 7914.
    node = f"n{1 + (int(call.path.split(':')[1]) - 7882) // 16}"
    compose(f"kill {node}")
    time.sleep(8)
    try:
        return call.end()
    finally:
        compose(f"start {node}")
        wait_until_healthy()


def recreate(*groups, **limits):
    call = Call(URL)
    for nodes in groups:
        compose(f"up -d --force-recreate {nodes}")
        wait_until_healthy()
    return call.end(**limits)


def down_and_up():
    api(ADDRESS, "RoomService/CreateRoom", name="kept")
    compose("down")
    # This order changes the addresses.
    for name in ("balancer", "n3", "n1", "n2"):
        compose(f"up -d {name}")
    wait_until_healthy()
    time.sleep(3)
    require("kept" in api(ADDRESS, "RoomService/ListRooms")[1], "the room is lost")
    return Call(URL).end()


def power_cut():
    host.run("systemctl enable docker")
    host.power_off()
    host.boot()
    wait_until_healthy()
    time.sleep(3)
    return Call(URL).end()


def console():
    ports = set(re.findall(r":(\d+)->\d+/tcp", host.run("docker ps --format {{.Ports}}")))
    pages = (host.run(f"curl -sm 2 http://127.0.0.1:{port}/", check=False) for port in ports)
    require(any("<html" in page for page in pages), f"none of the published ports {sorted(ports)} has the console")


def static_checks():
    """Validates what does not run: the workers' services and the Dockerfile's build stages."""
    compose("--profile workers config --quiet")
    dockerfile = (DEPLOY / "Dockerfile").read_text()
    for source in re.findall(r"^COPY ([^-]\S*) ", dockerfile, re.MULTILINE):
        require((ROOT / source).exists(), f"the Dockerfile copies {source}, which is missing")
    version = re.search(r'rust-version = "(.*)"', (ROOT / "Cargo.toml").read_text())[1]
    require(f" rust:{version}-" in dockerfile, f"the Dockerfile does not use Rust {version}")


if __name__ == "__main__":
    step("compose_up", up, always=True)
    step("compose_health_check", lambda: compose("up -d --wait"))
    step("compose_call", lambda: Call(URL).end())
    step("compose_kill_during_a_call", kill_during_a_call)
    step("compose_recreate_one_by_one", lambda: recreate("n1", "n2", "n3"))
    # No node is left to resume on.
    step("compose_recreate_all", lambda: recreate("n1 n2 n3", gap=20, may_rejoin=True))
    compose("logs >/share/compose.log")
    step("compose_down_and_up", down_and_up)
    step("compose_power_cut", power_cut)
    step("compose_console", console)
    step("compose_static_checks", static_checks)
    compose("logs >>/share/compose.log")
