#!/usr/bin/env bash
# Checks the chart, the Debian package, the Compose file and the Dockerfile. CI does not run it.
#
#   FLOTILLA_BIN=target/release/flotilla deploy/check.sh
#
# It needs root, `make setup`, and the programs listed below. It runs in its own namespaces, and installs nothing.
set -euo pipefail
cd "$(dirname "$0")/.."
for program in helm kubectl kube-apiserver etcd docker-compose caddy systemd-analyze dpkg-deb shellcheck promtool; do
  command -v $program >/dev/null || { echo "error: $program is required" >&2 && exit 1; }
done
# Every process that this script starts ends with the PID namespace.
if (($$ != 1)); then exec unshare --net --pid --fork --kill-child --mount-proc deploy/check.sh; fi
ip link set lo up
folder=$(mktemp -d)
export KUBECONFIG=$folder/kubeconfig KUBECACHEDIR=$folder/cache HELM_CACHE_HOME=$folder/cache
echo "Logs are in $folder until all checks pass."

start_kubernetes() {
  local token
  token=$(openssl rand -hex 16)
  echo "$token,admin,1,system:masters" >"$folder/tokens"
  openssl genrsa -out "$folder/accounts.key" 2048
  etcd --data-dir "$folder/etcd" &>"$folder/etcd.log" &
  kube-apiserver --etcd-servers http://127.0.0.1:2379 --cert-dir "$folder" --token-auth-file "$folder/tokens" \
    --bind-address 127.0.0.1 --advertise-address 192.0.2.1 --service-cluster-ip-range 10.96.0.0/16 \
    --service-account-issuer https://kubernetes.default.svc --service-account-key-file "$folder/accounts.key" \
    --service-account-signing-key-file "$folder/accounts.key" &>"$folder/apiserver.log" &
  {
    kubectl config set-cluster check --server https://127.0.0.1:6443 --insecure-skip-tls-verify
    kubectl config set-credentials admin --token "$token"
    kubectl config set-context check --cluster check --user admin --namespace rtc
    kubectl config use-context check
  } >/dev/null
  timeout 120 sh -c 'until kubectl get --raw /readyz >/dev/null 2>&1; do sleep 1; done'
}

secrets() { kubectl get secret flotilla --output 'jsonpath={.data}'; }

check_chart() {
  helm lint --strict deploy/helm
  helm install flotilla deploy/helm --namespace rtc --create-namespace
  local first
  first=$(secrets)
  # The test machines reach no STUN server.
  helm upgrade flotilla deploy/helm --set config.rtc.use_external_ip=false >/dev/null
  [[ $(secrets) == "$first" ]]
  kubectl get statefulset/flotilla service/flotilla-peers configmap/flotilla secret/flotilla poddisruptionbudget/flotilla \
    --output json >"$folder/chart.json"
  helm uninstall flotilla
  helm install flotilla deploy/helm >/dev/null
  [[ $(secrets) == "$first" ]]
  echo "passed: the chart installs, and its secrets survive an upgrade and a reinstallation"

  kubectl label namespace rtc pod-security.kubernetes.io/warn=restricted
  helm template other deploy/helm --set hostNetwork=false,antiAffinity=preferred,existingSecret=mine,config.prometheus.port=6789 |
    kubectl create --warnings-as-errors --filename -
  [[ -z $(kubectl get secret other-flotilla --ignore-not-found) ]]
  echo "passed: without hostNetwork, the pods meet the restricted Pod Security Standard"
}

check_monitoring() {
  local kind runbook=https://wiki.example.org/runbook
  # These definitions replace those of the Prometheus Operator, and accept any field.
  for kind in PodMonitor PrometheusRule; do
    kubectl create --filename - <<END
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: { name: ${kind,,}s.monitoring.coreos.com }
spec:
  group: monitoring.coreos.com
  scope: Namespaced
  names: { kind: $kind, plural: ${kind,,}s }
  versions:
    - { name: v1, served: true, storage: true, schema: { openAPIV3Schema: { type: object, x-kubernetes-preserve-unknown-fields: true } } }
END
  done
  kubectl wait --for condition=established crd --all
  helm upgrade flotilla deploy/helm --set=monitoring.{podMonitor,alerts,dashboard}.enabled=true \
    --set "config.prometheus.port=6789,monitoring.labels.release=mine,monitoring.alerts.runbookUrl=$runbook" >/dev/null
  kubectl get configmap --selector grafana_dashboard=1 --output 'jsonpath={.items[0].data.flotilla\.json}' |
    diff --ignore-trailing-space - deploy/helm/monitoring/dashboard.json
  kubectl get prometheusrule --selector release=mine --output 'jsonpath={.items[0].spec}' >"$folder/alerts.json"
  promtool check rules "$folder/alerts.json"
  grep -qF "$runbook#a-node-has-died" "$folder/alerts.json"
  [[ $(kubectl get podmonitor --selector release=mine --output 'jsonpath={..port}') == \
    "$(kubectl get statefulset flotilla --output 'jsonpath={..ports[?(@.containerPort==6789)].name}')" ]]
  echo "passed: the chart installs the dashboard, the alerts and a PodMonitor for the metrics port"
}

check_compose() {
  API_KEY=check API_SECRET=$(openssl rand -hex 24) CLUSTER_SECRET=$(openssl rand -hex 24) HOST_IP=203.0.113.1 \
    docker-compose --file deploy/compose.yaml --profile workers config --format json >"$folder/compose.json"
  # Without a container runtime, only the Dockerfile's sources and its Rust version can be checked.
  sed -n 's/^COPY \([^-][^ ]*\) .*/\1/p' deploy/Dockerfile | xargs ls -d >/dev/null
  grep -q "^FROM rust:$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)-" deploy/Dockerfile
  echo "passed: Compose accepts its file, and the Dockerfile's sources exist"
}

shellcheck deploy/check.sh deploy/debian/{build.sh,postinst,prerm,postrm} tests/interop/python/stand-ins/*
check_compose
start_kubernetes
check_chart
check_monitoring
jobs -p | xargs kill -KILL
wait 2>/dev/null
RENDERED=$folder tests/interop/.venv/bin/python -m pytest -v -p no:cacheprovider --basetemp "$folder/nodes" \
  tests/interop/python/deployments.py
rm -rf "$folder"
