{{/* The prefix of all object names. A StatefulSet's name must leave room for its revision hash. */}}
{{- define "flotilla.name" -}}
{{- ternary .Release.Name (printf "%s-flotilla" .Release.Name) (contains "flotilla" .Release.Name) | trunc 52 | trimSuffix "-" -}}
{{- end }}

{{/* The DNS name that resolves to all pods. */}}
{{- define "flotilla.peers" -}}
{{ include "flotilla.name" . }}-peers.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{- define "flotilla.secret" -}}
{{ .Values.existingSecret | default (include "flotilla.name" .) }}
{{- end }}

{{- define "flotilla.selector" -}}
app.kubernetes.io/name: flotilla
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "flotilla.labels" -}}
{{ include "flotilla.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end }}
