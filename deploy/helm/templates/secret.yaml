{{- if not .Values.existingSecret }}
{{- $old := (lookup "v1" "Secret" .Release.Namespace (include "flotilla.secret" .)).data | default dict -}}
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "flotilla.secret" . }}
  labels: {{- include "flotilla.labels" . | nindent 4 }}
  annotations:
    # The volumes outlive the release, so their secrets do too.
    helm.sh/resource-policy: keep
data:
  keys.yaml: {{ get $old "keys.yaml" | default (printf "API%s: %s\n" (randAlphaNum 12) (randAlphaNum 44) | b64enc) }}
  cluster.secret: {{ get $old "cluster.secret" | default (randAlphaNum 44 | b64enc) }}
  admin.token: {{ get $old "admin.token" | default (randAlphaNum 44 | b64enc) }}
{{- end }}
