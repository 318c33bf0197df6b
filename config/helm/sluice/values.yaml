image:
  repository: sluice
  # Defaults to the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# A single node stores everything in a volume. Several nodes need `cluster.enabled`.
replicas: 1
storage:
  size: 10Gi
  # If null, the Kubernetes cluster's default storage class is used.
  storageClass: null

# Nodes that share Apache Kafka and Redis, and have no volumes. The chart does not install Kafka or
# Redis.
cluster:
  enabled: false
  kafka: kafka:9092
  redis:
    host: redis
    port: 6379

# Environment variables, as listed in docs/configuration.md.
settings:
  SECURITY_MQTT_BASIC_ENABLED: "true"
# The name of a Secret whose keys are such variables, for example REDIS_PASSWORD.
secretSettings: ""

# The name of a Secret with the key `password`. By default, the chart creates one with a random password.
# With Argo CD or `helm template`, set this and `loginKeySecret`: each run would generate new ones.
adminPasswordSecret: ""
# The name of a Secret with the key `key`: at least 32 random characters, for fast logins. By default,
# the chart creates one for a cluster, and a single node keeps its key in its volume.
loginKeySecret: ""
# The name of a Secret with the key `credentials.yml`: the clients that can connect.
credentialsSecret: ""
# The name of a Secret of the type kubernetes.io/tls. It enables MQTT over TLS on port 8883.
tlsSecret: ""
# Further files, such as the CA of Kafka, Redis or a database. docs/kubernetes.md has an example.
extraVolumes: []
extraVolumeMounts: []

# The service for MQTT clients. The REST API has a service of its own, which is never public.
service:
  type: ClusterIP
  annotations: {}
  # `false` closes a port. `mqtts` needs `tlsSecret`.
  ports: {mqtt: 1883, websocket: 8084, mqtts: 8883}
  # For other listeners, for example {name: wss, port: 443, targetPort: 8085}.
  extraPorts: []
  # With `Local`, Sluice sees the real addresses of clients behind a LoadBalancer or NodePort.
  externalTrafficPolicy: ""
  loadBalancerSourceRanges: []

resources:
  requests: {cpu: 500m, memory: 1Gi}
  limits: {memory: 1Gi}

# For the Prometheus Operator.
serviceMonitor:
  enabled: false
  interval: 15s
  # Also creates a PrometheusRule with the alerts in files/alerts.yml, and the same labels.
  alerts: true
  labels: {}

# On OpenShift, set `fsGroup` to null: OpenShift selects one.
podSecurityContext:
  runAsNonRoot: true
  fsGroup: 10001
  seccompProfile: {type: RuntimeDefault}
nodeSelector: {}
tolerations: []
affinity: {}
