apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ include "flotilla.name" . }}
  labels: {{- include "flotilla.labels" . | nindent 4 }}
spec:
  replicas: {{ .Values.replicaCount }}
  serviceName: {{ include "flotilla.name" . }}-peers
  # No pod is ready without a quorum, so they must start together.
  podManagementPolicy: Parallel
  minReadySeconds: 5
  selector:
    matchLabels: {{- include "flotilla.selector" . | nindent 6 }}
  template:
    metadata:
      # The chart's own labels win, because its selectors need them.
      labels: {{- merge (include "flotilla.labels" . | fromYaml) (.Values.podLabels | default dict) | toYaml | nindent 8 }}
      annotations:
        # A changed configuration restarts the pods one by one. Scaling restarts none.
        checksum/config: {{ toYaml .Values.config | sha256sum | quote }}
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      {{- if .Values.hostNetwork }}
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      {{- end }}
      {{- with .Values.serviceAccountName }}
      serviceAccountName: {{ . | quote }}
      {{- end }}
      automountServiceAccountToken: false
      # Service links would set variables that start with FLOTILLA_.
      enableServiceLinks: false
      terminationGracePeriodSeconds: {{ .Values.terminationGracePeriodSeconds }}
      imagePullSecrets: {{- toYaml .Values.imagePullSecrets | nindent 8 }}
      nodeSelector: {{- toYaml .Values.nodeSelector | nindent 8 }}
      tolerations: {{- toYaml .Values.tolerations | nindent 8 }}
      affinity:
        podAntiAffinity:
          {{- if eq .Values.antiAffinity "required" }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {{- include "flotilla.selector" . | nindent 18 }}
          {{- else if ne .Values.antiAffinity "preferred" }}
          {{- fail "antiAffinity must be `required` or `preferred`" }}
          {{- end }}
          preferredDuringSchedulingIgnoredDuringExecution:
            {{- range list "kubernetes.io/hostname" "topology.kubernetes.io/zone" }}
            - weight: 100
              podAffinityTerm:
                topologyKey: {{ . }}
                labelSelector:
                  matchLabels: {{- include "flotilla.selector" $ | nindent 20 }}
            {{- end }}
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      containers:
        - name: flotilla
          image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command: [flotilla, start, --config, /etc/flotilla/config/flotilla.yaml]
          env:
            - name: POD_NAME
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            # The node's id is derived from this name, which stays the same on any machine.
            - name: FLOTILLA_CLUSTER_ADVERTISE
              value: $(POD_NAME).{{ include "flotilla.peers" . }}:7890
            # DNS may still hold the pod's previous address at its start.
            - name: FLOTILLA_CLUSTER_RELAY_IP
              valueFrom: { fieldRef: { fieldPath: status.podIP } }
            {{- with (.Values.history).databaseSecret }}
            {{- if .name }}
            - name: FLOTILLA_HISTORY_DATABASE_URL
              valueFrom: { secretKeyRef: { name: {{ .name | quote }}, key: {{ .key | default "url" | quote }} } }
            {{- end }}
            {{- end }}
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - { name: http, containerPort: {{ .Values.config.port }} }
            - { name: cluster, containerPort: 7890 }
            {{- with dig "prometheus" "port" 0 .Values.config }}
            - { name: metrics, containerPort: {{ . }} }
            {{- end }}
          # /livez needs no quorum, so a node that still carries calls is not restarted.
          startupProbe:
            httpGet: { path: /livez, port: http }
            periodSeconds: 1
            failureThreshold: 120
          livenessProbe:
            httpGet: { path: /livez, port: http }
            periodSeconds: 10
            timeoutSeconds: 5
          readinessProbe:
            httpGet: { path: /readyz, port: http }
            periodSeconds: 1
            timeoutSeconds: 2
            failureThreshold: 2
          resources: {{- toYaml .Values.resources | nindent 12 }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: config, mountPath: /etc/flotilla/config, readOnly: true }
            - { name: secrets, mountPath: /etc/flotilla/secrets, readOnly: true }
            - { name: data, mountPath: /var/lib/flotilla }
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - name: config
          configMap: { name: {{ include "flotilla.name" . }} }
        - name: secrets
          # 288 is the mode 0440.
          secret: { secretName: {{ include "flotilla.secret" . }}, defaultMode: 288 }
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  volumeClaimTemplates:
    - metadata: { name: data }
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests: { storage: {{ .Values.storage.size }} }
