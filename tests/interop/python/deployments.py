"""Starts real nodes from the chart, the Compose file and the Debian package.

Only deploy/check.sh runs this file. It puts the rendered objects into the folder that RENDERED names."""

import base64
import json
import os
import pathlib
import re
import shlex

import pytest
from cluster import Cluster
from machines import ADDRESSES, DOMAIN, Machines, build_package, join_tokens

# The user and the working directory of deploy/Dockerfile.
USER, VOLUME = 10001, "/var/lib/flotilla"


@pytest.fixture
def machines(tmp_path):
    with Machines.running(tmp_path) as running:
        yield running


def rendered(name):
    return json.loads((pathlib.Path(os.environ["RENDERED"]) / name).read_text())


def in_container(command, environment):
    """Returns a script that runs `command` as the image would."""
    variables = [f"{name}={value}" for name, value in environment.items()]
    user = ["setpriv", f"--reuid={USER}", f"--regid={USER}", "--clear-groups", "--no-new-privs"]
    return f"install -d -o {USER} {VOLUME}; cd {VOLUME}; exec " + shlex.join([*user, "env", *variables, *command])


def wait_for(machines, name, script):
    Cluster.wait(lambda: machines.run(name, script) is not None, 20, script)


def probe(port, path):
    request = rf"printf 'GET {path} HTTP/1.0\r\n\r\n' >&3"
    return f'exec 3<>/dev/tcp/127.0.0.1/{port}; {request}; read -r _ status _ <&3; [ "$status" = 200 ]'


def pod_environment(container, fields):
    environment = {}
    for variable in container["env"]:
        value = variable.get("value") or fields[variable["valueFrom"]["fieldRef"]["fieldPath"]]
        environment[variable["name"]] = re.sub(r"\$\((\w+)\)", lambda match: environment[match[1]], value)
    return environment


def test_chart_starts_three_nodes_that_carry_a_call(machines):
    objects = {item["kind"]: item for item in rendered("chart.json")["items"]}
    (container,) = objects["StatefulSet"]["spec"]["template"]["spec"]["containers"]
    mounts = {mount["name"]: mount["mountPath"] for mount in container["volumeMounts"]}
    ports = {port["name"]: port["containerPort"] for port in container["ports"]}
    secrets = {name: base64.b64decode(text).decode() for name, text in objects["Secret"]["data"].items()}
    peers = "{name}.{namespace}.svc.cluster.local".format(**objects["Service"]["metadata"])
    machines.install_binary()
    # A headless Service resolves to all pods, and gives each pod a name.
    for ordinal, (name, address) in enumerate(ADDRESSES.items()):
        machines.resolve(address, peers)
        machines.resolve(address, f"flotilla-{ordinal}.{peers}")
        machines.run(name, "echo multi on >/etc/host.conf")
    for ordinal, (name, address) in enumerate(ADDRESSES.items()):
        for volume, files in (("config", objects["ConfigMap"]["data"]), ("secrets", secrets)):
            for file, text in files.items():
                machines.run(name, f"install -D -m 440 -g {USER} <(cat) {mounts[volume]}/{file}", text)
        environment = pod_environment(container, {"metadata.name": f"flotilla-{ordinal}", "status.podIP": address})
        machines.spawn(name, in_container(container["command"], environment))
        # The first two pods must pass these probes without a cluster.
        for kind in ("startupProbe", "livenessProbe"):
            wait_for(machines, name, probe(ports["http"], container[kind]["httpGet"]["path"]))

    for name in ADDRESSES:
        wait_for(machines, name, probe(ports["http"], container["readinessProbe"]["httpGet"]["path"]))
    wait_for(machines, "n3", in_container(["flotilla", "cluster", "status", *container["command"][2:]], environment))
    machines.call(f"ws://{DOMAIN}:{ports['http']}", join_tokens(*secrets["keys.yaml"].strip().split(": ")))


def test_compose_settings_form_a_cluster_behind_its_balancer(machines):
    compose = rendered("compose.json")
    services = {name: compose["services"][name] for name in ADDRESSES}
    machines.install_binary()
    for name, service in services.items():
        machines.spawn(name, in_container(["flotilla", *service["command"]], service["environment"]))
    for name, service in services.items():
        wait_for(machines, name, in_container(["flotilla", "cluster", "status"], service["environment"]))
        health_check = service["healthcheck"]["test"][1].replace("$$", "$")
        machines.run(name, in_container(["sh", "-c", health_check], service["environment"]))
    # The balancer shares n1 with a node here, so it needs another port.
    (machines.home("n1") / "Caddyfile").write_text(compose["configs"]["balancer"]["content"].replace(":7880", ":80", 1))
    machines.run("n1", "caddy start >caddy.log 2>&1")
    wait_for(machines, "n1", probe(80, "/readyz"))


def test_package_installs_runs_reloads_and_keeps_data_after_a_purge(machines, tmp_path):
    package = build_package(tmp_path)
    status = "flotilla cluster status --config /etc/flotilla/flotilla.yaml"
    machines.run("n1", f"dpkg --install {package}")
    assert machines.run("n1", "systemd-analyze verify flotilla.service 2>&1") == ""
    machines.run("n1", "systemd-analyze security --offline=true --threshold=20 /lib/systemd/system/flotilla.service")
    assert machines.run("n1", "cd /etc/flotilla; stat -c '%U:%G %a' keys.yaml cluster.secret admin.token") == "root:flotilla 640\n" * 3

    machines.run("n1", "systemctl enable --now flotilla")
    wait_for(machines, "n1", status)
    secret = os.urandom(24).hex()
    machines.run("n1", f"echo 'added: {secret}' >>/etc/flotilla/keys.yaml; systemctl reload flotilla")
    wait_for(machines, "n1", probe(7880, "/rtc/validate?access_token=" + join_tokens("added", secret)["anna"]))

    settings = machines.run("n1", "echo '# edited' >>/etc/flotilla/flotilla.yaml; cat /etc/flotilla/*")
    machines.run("n1", f"dpkg --install {package}")
    assert machines.run("n1", "cat /etc/flotilla/*") == settings

    machines.run("n1", "kill $(cat /run/flotilla.pid)")
    wait_for(machines, "n1", "! grep -qs flotilla /proc/$(cat /run/flotilla.pid)/cmdline")
    files = machines.run("n1", f"find {VOLUME} -type f")
    machines.run("n1", "dpkg --purge flotilla; test ! -e /etc/flotilla; test ! -e /usr/bin/flotilla")
    assert files and machines.run("n1", f"find {VOLUME} -type f") == files
