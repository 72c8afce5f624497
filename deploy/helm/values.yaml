# Three nodes vote, and further ones are learners. A stopping voter hands its vote to a learner.
replicaCount: 3

image:
  # No image is published. Build deploy/Dockerfile, and push it to your registry.
  repository: flotilla
  # The default is the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# A Secret with the entries `keys.yaml`, `cluster.secret` and `admin.token`. Without it, the chart generates one.
# Set it for `helm template` and Argo CD. They cannot read the generated Secret, and would replace its values.
existingSecret: ""

# Clients send media directly to a pod. Turn this off only if they can reach pod addresses.
hostNetwork: true
clusterDomain: cluster.local

# Any keys of docs/config.md. The chart sets the seeds, addresses, data directory and secret files.
config:
  port: 7880
  rtc:
    tcp_port: 7881
    udp_port: 7882
    use_external_ip: true
  signal:
    # A Service routes to a dead machine for up to 55 s, and native SDKs try to resume only once. They must wait longer.
    # Media and data continue meanwhile. Behind a proxy that checks each pod itself, use 15.
    ping_timeout: 70

# The Service for signalling and the server API. Point your Ingress or Gateway at it.
service:
  type: ClusterIP
  port: 80
  annotations: {}

storage:
  size: 10Gi
  # The default is the cluster's default class. Each commit waits for this disk.
  className: ""

# `required` keeps pods on separate machines. `preferred` permits sharing one, without `hostNetwork`.
antiAffinity: required

# A stop takes up to `drain.timeout` (30 s) and 14 s more.
terminationGracePeriodSeconds: 45

# A CPU limit would throttle the media threads.
resources:
  requests: { cpu: 500m, memory: 512Mi }

# See docs/metrics.md. The PodMonitor and the alerts need the Prometheus Operator.
monitoring:
  # The labels by which your Prometheus selects PodMonitors and PrometheusRules.
  labels: {}
  podMonitor:
    # It needs `config.prometheus.port`.
    enabled: false
    # The PodMonitor's `basicAuth`, if the metrics port has a password.
    basicAuth: {}
  alerts:
    enabled: false
    # Where your operators read the runbook. The default is its path in the repository.
    runbookUrl: docs/runbook.md
  dashboard:
    enabled: false
    # Grafana's sidecar loads ConfigMaps with this label.
    labels: { grafana_dashboard: "1" }

# An existing service account, for example one with a cloud role for `recording.storage`. Pods get no token for the Kubernetes API.
serviceAccountName: ""

history:
  # An existing Secret with the URL of a PostgreSQL database. See docs/history.md.
  databaseSecret: { name: "", key: url }

podLabels: {}
podAnnotations: {}
nodeSelector: {}
tolerations: []
# For example, certificates for `tls` or `cluster.tls`.
extraVolumes: []
extraVolumeMounts: []
extraEnv: []
