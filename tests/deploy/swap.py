"""Runs Compose files for livekit/livekit-server in which only `image` changes. Each must carry a call."""

import json
import os
import re
import time

from machines import BINARY, IMAGE, KEY, ROUTER, SECRET, Call, Machine, api, http, prepare_host, require, step, until

host = Machine(1)
IS_LIVEKIT = bool(os.environ.get("DEPLOY_IS_LIVEKIT"))
ADDRESS = f"{host.ip}:7880"
URL = f"ws://{ADDRESS}"
KEYS = f"{KEY}: {SECRET}"
DEV_KEYS = ("devkey", "secret")
ONE_PORT = ["7880:7880", "7881:7881", "7882:7882/udp"]
PORT_RANGE = ["7880:7880", "7881:7881", "50000-50020:50000-50020/udp"]
SERVER = {"image": IMAGE, "command": "--config /etc/livekit.yaml", "volumes": ["./livekit.yaml:/etc/livekit.yaml:ro"]}
REDIS = {"redis": {"image": "redis"}}
WAITS_FOR_HEALTH = {"app": {"image": "redis", "depends_on": {"livekit": {"condition": "service_healthy"}}}}


def config(rtc=None, **settings):
    rtc = {"stun_servers": [f"{ROUTER}:3478"], "tcp_port": 7881} | (rtc or {"udp_port": 7882, "use_external_ip": True})
    return {"port": 7880, "keys": {KEY: SECRET}, **settings, "rtc": rtc}


def ports_up_to(last):
    return {"port_range_start": 50000, "port_range_end": last, "use_external_ip": True}


# Arguments that several cases share.
HOST_NETWORK = {"ports": None, "network_mode": "host"}
ON_A_LAPTOP = {"keys": DEV_KEYS, "local": True}
WITH_REDIS = {"file": config(redis={"address": "redis:6379"}), "others": REDIS}
DEV_WITH_OWN_KEYS = {"command": f"--dev --node-ip {host.ip}", "environment": {"LIVEKIT_KEYS": KEYS}}
PRIVATE_KEY_FILE = {
    "file": config(keys={}, key_file="/app/keys"),
    "command": "--config /app/livekit.yaml",
    "volumes": [".:/app:ro"],
    "before": f"echo '{KEYS}' >keys; chmod 600 keys",
}


def compose(arguments):
    return host.run(f"cd app; docker-compose --progress quiet {arguments}")


def inspect(template, service="livekit"):
    return host.run(f"docker inspect -f '{template}' app-{service}-1")


def wait_until_ready():
    process = f"/proc/{host.pid}/root/proc/" + inspect("{{.State.Pid}}")

    def outcome():
        if http(f"http://{ADDRESS}/")[0] == 200:
            return "ready"
        return None if os.path.exists(process) else "it exits"

    state = until(outcome) or "no answer on port 7880"
    require(state == "ready", lambda: f"{state}: {host.run('docker logs --tail 3 app-livekit-1')}")


def case(name, file=None, keys=(KEY, SECRET), local=False, path="udp", others=None, before="", then=None, **service):
    """Starts a server with `file` as livekit.yaml, and makes a call whose media path starts with `path`.

    `service` changes the server's Compose keys, and None removes one. `others` are further services.
    `local` runs the clients on the Docker host. The script `before` runs first, and `then` gets the running call."""
    others = others or {}
    server = SERVER | {"ports": ONE_PORT, "depends_on": ["redis"] if "redis" in others else None} | service
    server["volumes"] = ["/opt/images:/lab:ro", *server["volumes"]]
    services = {"livekit": {key: value for key, value in server.items() if value}, **others}

    def run():
        host.run("rm -rf app; mkdir app")
        host.write("/srv/app/livekit.yaml", file or config())
        host.write("/srv/app/compose.yaml", {"services": services})
        call = None
        try:
            host.run(f"cd app; {before}")
            compose("up -d")
            wait_until_ready()
            call = Call("ws://127.0.0.1:7880", keys, on=host) if local else Call(URL, keys)
            require(call.path.startswith(path), f"media goes by {call.path}")
            return then(call) if then else call.path
        finally:
            if call:
                call.abort()
            host.run(f"docker logs app-livekit-1 &>/share/{name}.log", check=False)
            host.run("docker rm -fv $(docker ps -aq)", check=False)

    step(name, run)


def second_room(call):
    """A second room gets another media thread, which must be reachable too."""
    second = Call(URL)
    second.abort()
    require(second.path.startswith("udp"), f"the first room has {call.path}, the second {second.path}")
    pid = inspect("{{.State.Pid}}")
    return f"{call.path}, {second.path}; " + host.run(f"grep -E 'VmRSS|Threads' /proc/{pid}/status")


def change_address(_call):
    """Another container takes the stopped server's address."""
    address = "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}"
    old = inspect(address)
    start = time.monotonic()
    compose("stop")
    summary = f"stop {time.monotonic() - start:.0f} s with status " + inspect("{{.State.ExitCode}}")
    compose("up -d other")
    compose("up -d --force-recreate livekit")
    wait_until_ready()
    require(inspect(address) != old, "set-up: the address stayed")
    Call(URL).abort()
    return summary


def restart(call):
    """The SDK tries its one resume while no process has the port. So it joins again, and the sound must return."""
    compose("restart")
    wait_until_ready()
    return call.path if IS_LIVEKIT else call.end(gap=20, may_rejoin=True)


def edit_file(call):
    """After a restart, the edited file overrides the stored state."""
    call.end(gap=20)
    host.write("/srv/app/livekit.yaml", config(keys={"other": SECRET[::-1]}, room={"empty_timeout": 77}, region="eu"))
    compose("up -d --force-recreate")
    wait_until_ready()
    answer = api(ADDRESS, "RoomService/CreateRoom", ("other", SECRET[::-1]), name="new")
    require(re.search(r'imeout": ?77', answer[1]), answer)


def uses_redis(_call):
    list_clients = "exec redis sh -c '(echo client list; sleep 1) | nc 127.0.0.1 6379'"
    is_subscribed = until(lambda: re.search(r"sub=[1-9]", compose(list_clients)), 5)
    require(is_subscribed, "the server did not subscribe at Redis, so no worker is heard")


def has_no_root(_call):
    """No thread has 0 as its real, effective or saved user or group."""
    pid = inspect("{{.State.Pid}}")
    ids = host.run(f"grep -shE '^[UG]id:' /proc/{pid}/task/*/status | sort -u")
    require(ids and "0" not in ids.split(), f"the server has {ids}")
    return ids


def second_node_stops(call):
    compose("up -d second")
    has_exited = until(lambda: inspect("{{.State.Status}}", "second") == "exited")
    log = host.run("docker logs app-second-1 2>&1 | tee /share/second_node.log")
    require(has_exited, f"the second node still runs: {log[-400:]}")
    require(inspect("{{.State.ExitCode}}", "second") != "0", "the second node exits with status 0")
    require("cluster.seeds" in log, f"the log does not name cluster.seeds: {log[-400:]}")
    return call.end()


def recreate_with_new_volume(call):
    """The previous container does not count as a second node, after a stop or after a kill."""
    call.end()
    delays = []
    for ending in ("stop", "kill"):
        compose(f"{ending} livekit")
        compose("up -d --force-recreate --renew-anon-volumes --no-deps livekit")
        start = time.monotonic()
        wait_until_ready()
        seconds = time.monotonic() - start
        delays.append(f"ready in {seconds:.1f} s after a {ending}")
        require(seconds < 10, delays[-1])
        Call(URL).end()
    return ", ".join(delays)


def is_private(_call):
    """The requests come from outside the Docker host."""
    for page in ("", "console", "api/cluster", "api/session?room=demo&identity=guest"):
        status, body = http(f"http://{ADDRESS}/demo/{page}")
        require(status in (401, 403, 404) or body == "OK", f"/demo/{page} answers {status} {body}")
    status, _ = api(ADDRESS, "RoomService/ListRooms", DEV_KEYS)
    require(status == 401, f"devkey gets status {status}")
    status, _ = http(f"http://{host.ip}:7891/")
    require(status == 0, f"the admin port answers {status}")


def build_images():
    prepare_host()
    host.create()
    host.run("systemctl start docker")
    host.import_image("redis", "redis-server", "/redis-server", "--protected-mode", "no")
    return host.import_image(IMAGE, BINARY, "/livekit-server") if IS_LIVEKIT else host.build_image()


def common_cases():
    dev = "--dev --bind 0.0.0.0"
    case("file_and_one_port")
    case("file_and_port_range", config(ports_up_to(50020)), ports=PORT_RANGE)
    case("host_network", config(ports_up_to(60000)), **HOST_NETWORK)
    case("dev", command=dev, **ON_A_LAPTOP)
    case("dev_with_loopback_node_ip", command=f"{dev} --node-ip 127.0.0.1", path="", **ON_A_LAPTOP)
    case("dev_with_own_keys", **DEV_WITH_OWN_KEYS)
    case("dev_with_file", command="--dev --config /etc/livekit.yaml")
    variables = {"LIVEKIT_KEYS": KEYS, "LIVEKIT_CONFIG": json.dumps(config(keys={}))}
    case("variables_without_command", command=None, environment=variables)
    case("keys_variable_replaces_file", config(keys={"placeholder": "x"}), environment={"LIVEKIT_KEYS": KEYS})
    case("short_secret_on_a_laptop", config({"udp_port": 7882}, keys=dict([DEV_KEYS])), **ON_A_LAPTOP)
    case("redis_service", then=uses_redis, **WITH_REDIS)
    case("redis_variable", environment={"REDIS_HOST": "redis:6379"}, others=REDIS, then=uses_redis)
    wget = {"test": "wget -q -O- http://localhost:7880/", "interval": "2s", "retries": 8}
    case("wget_health_check", healthcheck=wget, others=WAITS_FOR_HEALTH)
    by_path = ["/bin/sh", "-c", "exec /livekit-server --config /etc/livekit.yaml"]
    case("entrypoint_by_path", entrypoint=by_path, command=None)
    case("relative_config_path", command="--config livekit.yaml", volumes=["./livekit.yaml:/livekit.yaml"])
    case("private_key_file", **PRIVATE_KEY_FILE)
    case("host_network_with_turn_on_443", config(turn={"enabled": True, "udp_port": 443}), **HOST_NETWORK)
    case("other_user", user="1000:1000")
    case("read_only", read_only=True, cap_drop=["ALL"])
    case("read_only_dev", read_only=True, command=dev, **ON_A_LAPTOP)
    case("new_address", others={"other": {"image": "redis", "profiles": ["later"]}}, then=change_address)
    case("restart_during_a_call", then=restart)
    case("edited_file", then=edit_file)


def public_cases():
    """Each case has the shape of a public project's files."""
    # LiveKit's chart, with TURN and `storeKeysInSecret`. It passes its own values to the server as unknown keys.
    turn = {"enabled": True, "domain": "rtc.example.org", "tls_port": 5349, "udp_port": 3478}
    chart_turn = turn | {"secretName": "turn", "loadBalancerAnnotations": {}}
    values = config(ports_up_to(60000), log_level="info", redis={}, keys={}, key_file="keys.yaml", turn=chart_turn)
    case(
        "public_helm_chart",
        command="--disable-strict-config",
        environment={
            "LIVEKIT_CONFIG": json.dumps(values),
            "LIVEKIT_TURN_CERT": "/etc/lkcert/tls.crt",
            "LIVEKIT_TURN_KEY": "/etc/lkcert/tls.key",
        },
        volumes=["./keys:/keys.yaml:ro", "./tls:/etc/lkcert:ro"],
        before=rf"""echo '{KEYS}' >keys; chmod 600 keys; mkdir tls
            openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=rtc -addext subjectAltName=DNS:rtc.example.org \
                -keyout tls/tls.key -out tls/tls.crt
            chmod 644 tls/*""",
        **HOST_NETWORK,
    )
    render = 'sed "s/@SECRET@/$$LIVEKIT_API_SECRET/" /etc/livekit.yaml >/tmp/server.yaml'
    case(
        "public_sed_template",
        config(keys={KEY: "@SECRET@"}),
        entrypoint=["/bin/sh", "-euc", f"{render}; exec /livekit-server --config /tmp/server.yaml"],
        command=None,
        environment={"LIVEKIT_API_KEY": KEY, "LIVEKIT_API_SECRET": SECRET},
    )
    json_keys = json.dumps(dict([DEV_KEYS]))
    command = ["--dev", "--keys", json_keys]
    case("public_json_keys_flag", command=command, environment={"LIVEKIT_KEYS": json_keys}, **ON_A_LAPTOP)
    redis = {"address": "redis:6379", "username": "", "password": "", "db": 0}
    # Only the start of the configured range is published.
    file = config(ports_up_to(60000) | {"enable_loopback_candidate": True}, bind_addresses=[""], redis=redis)
    case("public_empty_values", file, ports=PORT_RANGE, others=REDIS, path="" if IS_LIVEKIT else "udp")
    netstat = {"test": ["CMD", "sh", "-c", "netstat -ln | grep -q :7880"], "interval": "2s", "retries": 8}
    case("public_netstat_health_check", healthcheck=netstat, others=WAITS_FOR_HEALTH, **HOST_NETWORK)
    placeholder = ("chat", "chat_local_secret_CHANGE_ME_BEFORE_USE")
    case(
        "public_placeholder_secret",
        config({"udp_port": 7882, "use_ice_lite": True}, keys={}, redis={"address": "redis:6379"}),
        keys=placeholder,
        command=f"--config /etc/livekit.yaml --node-ip {host.ip}",
        environment={"LIVEKIT_KEYS": ": ".join(placeholder)},
        others=REDIS,
    )
    private_range = ports_up_to(50020) | {"use_external_ip": False}
    case(
        "public_turn_with_external_tls",
        config(private_range | {"node_ip": host.ip}, keys={}, turn=turn | {"external_tls": True}),
        environment={"LIVEKIT_KEYS": KEYS},
        ports=[*PORT_RANGE, "3478:3478/udp", "5349:5349"],
    )
    webhook = {"api_key": "team", "urls": ["http://host.docker.internal:4000/events"]}
    case(
        "public_unresolved_webhook",
        config(private_range, keys={"team": "short"}, webhook=webhook, room={"max_participants": 8}),
        keys=("team", "short"),
        command="--config /etc/livekit.yaml --dev",
        local=True,
    )


def safety_cases():
    """These check Flotilla's own guarantees."""
    case("server_runs_without_root", then=has_no_root)
    case("server_runs_without_root_with_private_key_file", then=has_no_root, **PRIVATE_KEY_FILE)
    second = {"second": SERVER | {"profiles": ["later"]}}
    case("second_node_on_one_redis", WITH_REDIS["file"], others=REDIS | second, then=second_node_stops)
    case("recreated_on_one_redis", then=recreate_with_new_volume, **WITH_REDIS)
    case("dev_with_own_keys_is_private", ports=[*ONE_PORT, "7891:7891"], then=is_private, **DEV_WITH_OWN_KEYS)


def many_core_cases():
    cores = {"environment": {"LD_PRELOAD": "/lab/cores.so"}, "then": second_room}
    case("32_cores_and_one_port", **cores)
    case("32_cores_and_21_ports", config(ports_up_to(50020)), ports=PORT_RANGE, **cores)
    # This rule stays, so its case must be the last of the run.
    firewall = "iptables -A INPUT -i eth0 -p udp -m conntrack --ctstate NEW ! --dport 50000:60000 -j DROP"
    case("32_cores_and_default_ports", config({"use_external_ip": True}), before=firewall, **cores, **HOST_NETWORK)


if __name__ == "__main__":
    step("swap_image", build_images, always=True)
    common_cases()
    public_cases()
    if not IS_LIVEKIT:
        safety_cases()
    many_core_cases()
