{{- with .Values.monitoring }}
{{- if .podMonitor.enabled }}
{{- if not (dig "prometheus" "port" 0 $.Values.config) }}
{{- fail "monitoring.podMonitor needs config.prometheus.port" }}
{{- end }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ include "flotilla.name" $ }}
  labels: {{- merge (include "flotilla.labels" $ | fromYaml) .labels | toYaml | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "flotilla.selector" $ | nindent 6 }}
  podMetricsEndpoints:
    - port: metrics
      # A pod keeps its name on another machine, but not its address.
      relabelings:
        - { action: replace, sourceLabels: [__meta_kubernetes_pod_name], targetLabel: instance }
      {{- with .podMonitor.basicAuth }}
      basicAuth: {{- toYaml . | nindent 8 }}
      {{- end }}
{{- end }}
{{- if .alerts.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ include "flotilla.name" $ }}
  labels: {{- merge (include "flotilla.labels" $ | fromYaml) .labels | toYaml | nindent 4 }}
spec: {{- $.Files.Get "monitoring/alerts.yml" | replace "docs/runbook.md" .alerts.runbookUrl | nindent 2 }}
{{- end }}
{{- if .dashboard.enabled }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "flotilla.name" $ }}-dashboard
  labels: {{- merge (include "flotilla.labels" $ | fromYaml) .dashboard.labels | toYaml | nindent 4 }}
data:
  flotilla.json: | {{- $.Files.Get "monitoring/dashboard.json" | nindent 4 }}
{{- end }}
{{- end }}
