"""Runs the Helm chart on three machines with containerd and a kubelet.

The control plane, kube-proxy, CoreDNS and the clients run outside the machines."""

import json
import os
import subprocess
import threading
import time
from pathlib import Path

from machines import CACHE, DEPLOY, ENVIRONMENT, FOLDER, IMAGE, KEY, ROOT_ID, ROUTER, SECRET, WAIT
from machines import Call, Machine, api, prepare_host, require, shell, step, until

CHART = DEPLOY / "helm"
DEATHS = int(os.environ.get("DEATHS") or 5)
KUBECONFIG = f"{FOLDER}/share/kubeconfig"
KUBE_ENVIRONMENT = {"PATH": f"{CACHE}/kube/bin:{ENVIRONMENT['PATH']}", "KUBECONFIG": KUBECONFIG, "HOME": FOLDER}
CONTAINERD = """version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "docker.io/library/pause:latest"
disable_cgroup = true
disable_apparmor = true
restrict_oom_score_adj = true
"""
COREFILE = f"""cluster.local {{
  kubernetes {{
    kubeconfig {KUBECONFIG} lab
    ttl 30
  }}
  cache 30
}}
. {{
  hosts
}}
"""
KUBELET = {
    "apiVersion": "kubelet.config.k8s.io/v1beta1",
    "kind": "KubeletConfiguration",
    "featureGates": {"KubeletInUserNamespace": True},
    "cgroupsPerQOS": False,
    "enforceNodeAllocatable": [],
    "failSwapOn": False,
    "localStorageCapacityIsolation": False,
    "evictionHard": {"nodefs.available": "0%"},
    "imageGCHighThresholdPercent": 100,
    "clusterDNS": [ROUTER],
    "clusterDomain": "cluster.local",
    "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
    "authorization": {"mode": "AlwaysAllow"},
}
machines = [Machine(number) for number in (1, 2, 3)]


def kube(command, check=True, **options):
    return shell(command, check, env=KUBE_ENVIRONMENT, **options)


def get(objects, path):
    return kube(f"kubectl get {objects} -o 'jsonpath={{{path}}}'")


def create(version, kind, name, spec):
    manifest = {"apiVersion": version, "kind": kind, "metadata": {"name": name}, "spec": spec}
    kube("kubectl create -f -", input=json.dumps(manifest))


def status():
    command = "flotilla cluster status --config /etc/flotilla/config/flotilla.yaml"
    return kube(f"kubectl exec flotilla-0 -- {command}", check=False)


def pods():
    return kube("kubectl get pods --no-headers")


def service_address():
    return get("service flotilla", ".spec.clusterIP")


def keys():
    return tuple(kube(r"kubectl get secret flotilla -o 'jsonpath={.data.keys\.yaml}' | base64 -d").split(": "))


def start_daemon(command):
    """Starts a program for which the host's kernel settings are read-only."""
    script = f"""mount --bind -o ro /proc/sys /proc/sys
        mount --bind -o ro /sys /sys
        exec {command} >{command.split()[0]}.log 2>&1"""
    subprocess.Popen(["unshare", "-m", "sh", "-ec", script], env=KUBE_ENVIRONMENT, cwd=FOLDER)


def start_api_server():
    token = os.urandom(16).hex()
    kube(f"""set -e
        cd {FOLDER}
        echo {token},admin,1,system:masters >tokens
        openssl genrsa -out accounts.key 2048
        kubectl config set-cluster lab --server https://{ROUTER}:6443 --insecure-skip-tls-verify
        kubectl config set-credentials admin --token {token}
        kubectl config set-context lab --cluster lab --user admin --namespace rtc
        kubectl config use-context lab
        chown {ROOT_ID} $KUBECONFIG""")
    start_daemon("etcd --data-dir /run/etcd")
    start_daemon(
        "kube-apiserver --etcd-servers http://127.0.0.1:2379 --cert-dir . --token-auth-file tokens "
        f"--advertise-address {ROUTER} --service-cluster-ip-range 10.96.0.0/16 --service-account-issuer https://lab "
        "--service-account-key-file accounts.key --service-account-signing-key-file accounts.key"
    )


def start_cluster_services():
    is_ready = until(lambda: kube("kubectl get --raw /readyz", check=False) == "ok", 6 * WAIT, 2)
    require(is_ready, "set-up: no API server")
    for program in ("kube-controller-manager", "kube-scheduler"):
        start_daemon(f"{program} --kubeconfig $KUBECONFIG --leader-elect=false --secure-port 0")
    start_daemon(
        "kube-proxy --kubeconfig $KUBECONFIG --conntrack-max-per-core 0 --conntrack-tcp-timeout-established 0 "
        "--conntrack-tcp-timeout-close-wait 0 --oom-score-adj 0 --proxy-mode nftables"
    )
    shell("ip route add 10.96.0.0/16 dev br0")
    Path(FOLDER, "Corefile").write_text(COREFILE)
    start_daemon("coredns")


def start_kubelet(machine):
    kubelet = f"/opt/kube/kubelet --config /etc/kubelet.json --kubeconfig $KUBECONFIG --node-ip {machine.ip}"
    machine.run(f"ln -sf null /dev/kmsg; systemctl restart containerd; systemd-run -u kubelet {kubelet}")


def join(machine):
    """Adds the machine to Kubernetes, with the images and a local volume."""
    machine.run("mkdir -p /etc/cni/net.d /disk; echo '127.0.0.1 localhost' >/etc/hosts")
    machine.write("/etc/containerd/config.toml", CONTAINERD)
    machine.write("/etc/kubelet.json", KUBELET)
    machine.write("/etc/cni/net.d/none.conf", {"cniVersion": "0.4.0", "name": "none", "type": "loopback"})
    start_kubelet(machine)
    machine.run("ctr -n k8s.io images import /share/images.tar")
    on_machine = {"key": "kubernetes.io/hostname", "operator": "In", "values": [machine.name]}
    volume = {
        "capacity": {"storage": "10Gi"},
        "accessModes": ["ReadWriteOnce"],
        "local": {"path": "/disk"},
        "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [on_machine]}]}},
    }
    create("v1", "PersistentVolume", machine.name, volume)


def start_kubernetes():
    prepare_host()
    start_api_server()
    for machine in machines:
        machine.create()
    builder = machines[0]
    builder.build_image()
    builder.import_image("pause", "busybox", "/sleep", "9999")
    builder.run(f"""docker save {IMAGE} pause >/share/images.tar
        systemctl stop docker docker.socket
        ip link del docker0
        iptables -P FORWARD ACCEPT""")
    start_cluster_services()
    for machine in machines:
        join(machine)
    are_ready = until(lambda: kube("kubectl get nodes").count(" Ready") == 3, 4 * WAIT, 3)
    require(are_ready, lambda: "set-up: " + machines[-1].run("journalctl -u kubelet -o cat -n 2"))


def wait_until_healthy():
    is_healthy = until(lambda: pods().count("1/1") == 3 and status().startswith("healthy"), 5 * WAIT, 2)
    require(is_healthy, lambda: pods() + status())


def install():
    kube(f"helm install flotilla {CHART} --namespace rtc --create-namespace")
    wait_until_healthy()
    return pods()


def during_a_call(action, api_may_fail=False):
    """Passes a running call to `action`. Meanwhile, a backend creates two rooms a second through the Service."""
    address = service_address()
    api_keys = keys()
    answers = []
    done = threading.Event()
    call = Call(f"ws://{address}", api_keys)

    def backend():
        while not done.wait(0.5):
            answers.append(api(address, "RoomService/CreateRoom", api_keys, name=f"r{len(answers)}", empty_timeout=5))

    threading.Thread(target=backend, daemon=True).start()
    try:
        action(call)
        wait_until_healthy()
    finally:
        done.set()
    summary = call.end()
    failed = [answer for answer in answers if answer[0] != 200]
    summary += f"; {len(failed)} of {len(answers)} API calls failed"
    require(api_may_fail or not failed, f"{summary}: {set(failed)}")
    return summary


def rolling_update(_call):
    kube(f"helm upgrade flotilla {CHART} --set config.prometheus.port=6789")
    kube("kubectl rollout status sts/flotilla --timeout 250s")


def drain_each_machine(_call):
    for machine in machines:
        kube(f"kubectl drain {machine.name} --timeout 100s && kubectl uncordon {machine.name}")


def machine_dies(call):
    """The machine with the call's media is off for a minute."""
    victim = next(machine for machine in machines if machine.ip in call.path)
    victim.power_off()
    time.sleep(60)
    victim.boot()
    start_kubelet(victim)


def save_logs(name):
    kube(f"kubectl logs -l app.kubernetes.io/name=flotilla --prefix --tail -1 >{FOLDER}/{name}.log", check=False)


def reinstall():
    api(service_address(), "RoomService/CreateRoom", keys(), name="kept", empty_timeout=900)
    kube("helm uninstall flotilla; kubectl wait --for delete pods --all --timeout 120s")
    install()
    address = service_address()
    require(until(lambda: "kept" in api(address, "RoomService/ListRooms", keys())[1], 10), "the room is lost")


def new_key():
    address = service_address()
    patch = json.dumps({"stringData": {"keys.yaml": f"{KEY}: {SECRET}"}})
    kube(["kubectl", "patch", "secret", "flotilla", "-p", patch])
    is_mounted = until(lambda: KEY in kube("kubectl exec flotilla-0 -- cat /etc/flotilla/secrets/keys.yaml"), 150, 5)
    require(is_mounted, "set-up: the kubelet did not update the file")
    is_accepted = until(lambda: api(address, "RoomService/ListRooms")[0] == 200, 15)
    require(is_accepted, "the pod has the Secret's new key in its file, but refuses it")


def restricted_pod_security():
    """Without `hostNetwork`, the pods meet the restricted Pod Security Standard."""
    kube("kubectl create namespace strict")
    kube("kubectl label namespace strict pod-security.kubernetes.io/warn=restricted")
    values = "hostNetwork=false,antiAffinity=preferred,existingSecret=mine,config.prometheus.port=6789"
    created = kube(f"""helm template other {CHART} --namespace strict --set {values} |
        kubectl create --namespace strict --dry-run=server --warnings-as-errors -f -""")
    require("secret/" not in created, "the chart creates a Secret despite `existingSecret`")


def refuses_inline_keys():
    """A node refuses `keys` beside the chart's `key_file`, so the chart must fail before it restarts a pod."""
    output = kube(f"helm template other {CHART} --set config.keys.key=secret", check=False)
    require("config.keys is not allowed" in output, "the chart accepts `config.keys`")


def monitoring():
    """The chart installs the dashboard, the alerts and a PodMonitor for the metrics port."""
    # These definitions replace those of the Prometheus Operator, and accept any field.
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    for kind in ("PodMonitor", "PrometheusRule"):
        plural = f"{kind.lower()}s"
        spec = {
            "group": "monitoring.coreos.com",
            "scope": "Namespaced",
            "names": {"kind": kind, "plural": plural},
            "versions": [{"name": "v1", "served": True, "storage": True, "schema": schema}],
        }
        create("apiextensions.k8s.io/v1", "CustomResourceDefinition", f"{plural}.monitoring.coreos.com", spec)
    kube("kubectl wait --for condition=established crd --all")
    runbook = "https://wiki.example.org/runbook"
    enabled = ",".join(f"monitoring.{name}.enabled=true" for name in ("podMonitor", "alerts", "dashboard"))
    values = f"config.prometheus.port=6789,monitoring.labels.release=mine,monitoring.alerts.runbookUrl={runbook}"
    kube(f"helm upgrade flotilla {CHART} --set {enabled},{values}")

    dashboard = get("configmap -l grafana_dashboard=1", r".items[0].data.flotilla\.json")
    require(dashboard.split() == (CHART / "monitoring/dashboard.json").read_text().split(), "the dashboard differs")
    alerts = get("prometheusrule -l release=mine", ".items[0].spec")
    shell("promtool check rules /dev/stdin", input=alerts)
    require(f"{runbook}#a-node-has-died" in alerts, "the alerts do not link to the runbook")
    port = get("statefulset flotilla", "..ports[?(@.containerPort==6789)].name")
    require(port and get("podmonitor -l release=mine", "..port") == port, "the PodMonitor names another port")


def main():
    step("chart_lint", lambda: kube(f"helm lint --strict --quiet {CHART}"))
    step("chart_refuses_inline_keys", refuses_inline_keys)
    step("chart_kubernetes", start_kubernetes, always=True)
    step("chart_install", install, always=True)
    secrets = get("secret flotilla", ".data")
    step("chart_rolling_update", lambda: during_a_call(rolling_update))
    step("chart_drain_each_machine", lambda: during_a_call(drain_each_machine))
    save_logs("chart")
    for number in range(1, DEATHS + 1):
        step(f"chart_machine_dies_{number}", lambda: during_a_call(machine_dies, api_may_fail=True))
        save_logs(f"chart_machine_dies_{number}")
    step("chart_reinstall", reinstall)
    step("chart_keeps_its_secrets", lambda: require(get("secret flotilla", ".data") == secrets, "they changed"))
    step("chart_new_key_in_the_secret", new_key)
    step("chart_restricted_pod_security", restricted_pod_security)
    step("chart_monitoring", monitoring)


if __name__ == "__main__":
    main()
