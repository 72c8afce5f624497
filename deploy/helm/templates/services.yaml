apiVersion: v1
kind: Service
metadata:
  name: {{ include "flotilla.name" . }}
  labels: {{- include "flotilla.labels" . | nindent 4 }}
  annotations: {{- toYaml .Values.service.annotations | nindent 4 }}
spec:
  type: {{ .Values.service.type }}
  {{- if eq .Values.service.type "LoadBalancer" }}
  # The cloud's balancer then checks each machine itself. Kubernetes needs 40 s or more to notice a dead one.
  externalTrafficPolicy: Local
  {{- end }}
  selector: {{- include "flotilla.selector" . | nindent 4 }}
  ports:
    - { name: http, port: {{ .Values.service.port }}, targetPort: http }
---
apiVersion: v1
kind: Service
metadata:
  name: {{ include "flotilla.name" . }}-peers
  labels: {{- include "flotilla.labels" . | nindent 4 }}
spec:
  clusterIP: None
  # Nodes must find each other before any of them is ready.
  publishNotReadyAddresses: true
  selector: {{- include "flotilla.selector" . | nindent 4 }}
  ports:
    - { name: cluster, port: 7890, targetPort: cluster }
