{{- if get .Values.config "keys" }}
{{- fail "config.keys is not allowed: put the API keys into the entry keys.yaml of the Secret; see existingSecret" }}
{{- end }}
{{- $cluster := dict
  "seeds" (list (printf "%s:7890" (include "flotilla.peers" .)))
  "bootstrap_expect" (int .Values.replicaCount)
  "secret_file" "/etc/flotilla/secrets/cluster.secret"
  "data_dir" "/var/lib/flotilla/data"
}}
{{- $admin := dict "token_file" "/etc/flotilla/secrets/admin.token" }}
{{- $fixed := dict "key_file" "/etc/flotilla/secrets/keys.yaml" "cluster" $cluster "admin" $admin -}}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "flotilla.name" . }}
  labels: {{- include "flotilla.labels" . | nindent 4 }}
data:
  flotilla.yaml: |
    {{- mergeOverwrite (deepCopy .Values.config) $fixed | toYaml | nindent 4 }}
