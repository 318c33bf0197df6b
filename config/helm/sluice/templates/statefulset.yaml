{{- if and (gt (int .Values.replicas) 1) (not .Values.cluster.enabled) }}
{{- fail "several replicas need cluster.enabled=true, and Kafka and Redis" }}
{{- end }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ include "sluice.name" . }}
  labels: {{- include "sluice.labels" . | nindent 4 }}
spec:
  replicas: {{ .Values.replicas }}
  serviceName: {{ include "sluice.name" . }}-nodes
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "sluice.selector" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "sluice.labels" . | nindent 8 }}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      # 5 s before SIGTERM, and up to 35 s for the shutdown.
      terminationGracePeriodSeconds: 60
      securityContext: {{- toYaml .Values.podSecurityContext | nindent 8 }}
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets: {{- toYaml . | nindent 8 }}
      {{- end }}
      containers:
        - name: sluice
          image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          env:
            - name: SECURITY_ADMIN_PASSWORD
              valueFrom:
                secretKeyRef:
                  name: {{ .Values.adminPasswordSecret | default (printf "%s-admin" (include "sluice.name" .)) }}
                  key: password
            {{- if or .Values.cluster.enabled .Values.loginKeySecret }}
            - name: SECURITY_FAST_LOGIN_SECRET
              valueFrom:
                secretKeyRef:
                  name: {{ .Values.loginKeySecret | default (printf "%s-login-key" (include "sluice.name" .)) }}
                  key: key
            {{- end }}
            {{- if .Values.cluster.enabled }}
            - {name: STORAGE_TYPE, value: cluster}
            - {name: TB_KAFKA_SERVERS, value: {{ .Values.cluster.kafka | quote }}}
            - {name: REDIS_HOST, value: {{ .Values.cluster.redis.host | quote }}}
            - {name: REDIS_PORT, value: {{ .Values.cluster.redis.port | quote }}}
            {{- end }}
            {{- if .Values.tlsSecret }}
            - {name: LISTENER_SSL_ENABLED, value: "true"}
            - {name: LISTENER_SSL_PEM_CERT, value: /etc/sluice/tls/tls.crt}
            - {name: LISTENER_SSL_PEM_KEY, value: /etc/sluice/tls/tls.key}
            {{- end }}
            {{- if .Values.credentialsSecret }}
            - {name: SECURITY_CREDENTIALS_FILE, value: /etc/sluice/credentials/credentials.yml}
            {{- end }}
            # toJson, because Helm would write large numbers as 1e+06. Kubernetes turns $$ into $, so
            # each $ is doubled, except in a reference to another variable.
            {{- range $name, $value := .Values.settings }}
            - {name: {{ $name }}, value: {{ kindIs "float64" $value | ternary ($value | toJson) $value | quote | replace "$" "$$" | replace "$$(" "$(" }}}
            {{- end }}
          {{- with .Values.secretSettings }}
          envFrom:
            - secretRef: {name: {{ . }}}
          {{- end }}
          ports:
            - {name: mqtt, containerPort: 1883}
            - {name: mqtts, containerPort: 8883}
            - {name: websocket, containerPort: 8084}
            - {name: http, containerPort: 8083}
          # A node gets no new clients while its storage is unavailable. The liveness probe does not
          # check storage, because a restart would not help.
          readinessProbe:
            httpGet: {path: /actuator/health, port: http, scheme: {{ include "sluice.httpScheme" . | upper }}}
            periodSeconds: 2
            failureThreshold: 2
          livenessProbe:
            tcpSocket: {port: http}
            periodSeconds: 10
            failureThreshold: 6
          lifecycle:
            preStop:
              # Kubernetes needs a few seconds to stop routing new connections to this pod.
              sleep: {seconds: 5}
          resources: {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            {{- if not .Values.cluster.enabled }}
            - {name: data, mountPath: /data}
            {{- end }}
            {{- if .Values.tlsSecret }}
            - {name: tls, mountPath: /etc/sluice/tls, readOnly: true}
            {{- end }}
            {{- if .Values.credentialsSecret }}
            - {name: credentials, mountPath: /etc/sluice/credentials, readOnly: true}
            {{- end }}
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
        {{- with .Values.tlsSecret }}
        - {name: tls, secret: {secretName: {{ . }}}}
        {{- end }}
        {{- with .Values.credentialsSecret }}
        - {name: credentials, secret: {secretName: {{ . }}}}
        {{- end }}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {{- include "sluice.selector" . | nindent 14 }}
      {{- with .Values.nodeSelector }}
      nodeSelector: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.tolerations }}
      tolerations: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.affinity }}
      affinity: {{- toYaml . | nindent 8 }}
      {{- end }}
  {{- if not .Values.cluster.enabled }}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.storageClass }}
        storageClassName: {{ . }}
        {{- end }}
        resources: {requests: {storage: {{ .Values.storage.size }}}}
  {{- end }}
