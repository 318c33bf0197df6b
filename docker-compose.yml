# A cluster behind a load balancer: `docker compose up --build`. See docs/cluster.md.
# On a small machine, use docker-compose.small.yml, which extends the services of this file.
#
#   MQTT 1883, MQTT over WebSocket 8084, web console and REST API 8083, Prometheus 9090,
#   Grafana 3000 (admin / admin), load balancer statistics 8404
#
# Every client needs a credential. To create one:
#
#   docker compose exec sluice sluice ctl credentials create pump --username pump
#
# The ports are open only on this machine, unless you set PUBLISH_ADDRESS=0.0.0.0.

x-logging: &logging
  driver: json-file
  options: { max-size: 20m, max-file: "5" }

# By default, Docker forwards lookups of a dead container's name to the host's DNS servers, and a
# failover has to wait for their answer. With these settings, Docker forwards only names that
# contain a dot, so use fully qualified names for other machines.
x-dns: &dns
  dns_opt: ["ndots:1"]
  dns_search: .

x-kafka: &kafka
  <<: *dns
  image: apache/kafka:4.4.0
  restart: unless-stopped
  logging: *logging
  mem_limit: 1500m
  healthcheck:
    # Kafka's own tools start a JVM each time, which uses more CPU than an idle broker.
    test: ["CMD", "bash", "-c", ": </dev/tcp/localhost/9092"]
    interval: 5s
    timeout: 3s
    start_period: 5m

x-kafka-environment: &kafka-environment
  CLUSTER_ID: c2x1aWNlLWNvbXBvc2UtMQ
  KAFKA_HEAP_OPTS: -Xms512m -Xmx512m
  # On a small machine, the optimizing compilers of three JVMs take CPU time that Kafka needs. Remove
  # this line if each broker has cores of its own.
  KAFKA_JVM_PERFORMANCE_OPTS: -XX:TieredStopAtLevel=1
  KAFKA_PROCESS_ROLES: broker,controller
  KAFKA_CONTROLLER_QUORUM_VOTERS: 1@kafka-1:9093,2@kafka-2:9093,3@kafka-3:9093
  KAFKA_CONTROLLER_LISTENER_NAMES: CONTROLLER
  KAFKA_LISTENER_SECURITY_PROTOCOL_MAP: CONTROLLER:PLAINTEXT,PLAINTEXT:PLAINTEXT
  KAFKA_LISTENERS: PLAINTEXT://:9092,CONTROLLER://:9093
  KAFKA_DEFAULT_REPLICATION_FACTOR: 3
  KAFKA_MIN_INSYNC_REPLICAS: 2
  KAFKA_OFFSETS_TOPIC_REPLICATION_FACTOR: 3
  KAFKA_TRANSACTION_STATE_LOG_REPLICATION_FACTOR: 3
  KAFKA_TRANSACTION_STATE_LOG_MIN_ISR: 2
  KAFKA_UNCLEAN_LEADER_ELECTION_ENABLE: "false"
  # A power cut hits all replicas here, so each write must reach the disk. Sluice cannot see that
  # containers share a machine. Remove this line only if the brokers get machines of their own.
  KAFKA_LOG_FLUSH_INTERVAL_MESSAGES: 1
  # When a Kafka broker dies, no message is acknowledged until another one takes over. These
  # settings shorten the failover. They need a local network and enough CPU, because an overloaded
  # Kafka mistakes slow brokers for failed ones. Set the partition counts before the first start.
  KAFKA_BROKER_SESSION_TIMEOUT_MS: 1500
  KAFKA_BROKER_HEARTBEAT_INTERVAL_MS: 300
  KAFKA_CONTROLLER_QUORUM_FETCH_TIMEOUT_MS: 1000
  KAFKA_CONTROLLER_QUORUM_ELECTION_TIMEOUT_MS: 200
  KAFKA_CONTROLLER_QUORUM_ELECTION_BACKOFF_MAX_MS: 500
  KAFKA_REPLICA_FETCH_BACKOFF_MS: 100
  KAFKA_OFFSETS_TOPIC_NUM_PARTITIONS: 3
  KAFKA_TRANSACTION_STATE_LOG_NUM_PARTITIONS: 3
  # Sluice creates its topics itself, with the settings that they need.
  KAFKA_AUTO_CREATE_TOPICS_ENABLE: "false"
  KAFKA_LOG_DIRS: /var/lib/kafka/data

services:
  # `docker compose up --scale sluice=4` runs four nodes. Each is named after its container.
  sluice:
    <<: *dns
    build: .
    image: sluice
    scale: 3
    restart: unless-stopped
    read_only: true
    stop_grace_period: 40s
    logging: *logging
    mem_limit: 1g
    environment:
      STORAGE_TYPE: cluster
      TB_KAFKA_SERVERS: kafka-1:9092,kafka-2:9092,kafka-3:9092
      # By default, a consumer looks for a new partition leader only once a second.
      TB_KAFKA_MSG_ALL_ADDITIONAL_CONSUMER_CONFIG: topic.metadata.refresh.interval.ms:250;metadata.max.age.ms:180000
      # Kafka syncs each partition separately, so more of them cost CPU time and latency. Four suit
      # up to four nodes. A cluster that has other numbers needs `auto`.
      TB_KAFKA_PUBLISH_PARTITIONS: "${TB_KAFKA_PUBLISH_PARTITIONS:-4}"
      TB_KAFKA_QUEUE_PARTITIONS: "${TB_KAFKA_QUEUE_PARTITIONS:-4}"
      REDIS_HOST: redis
      # The balancer sends the address of each client in a PROXY header. No other host may do that.
      MQTT_PROXY_PROTOCOL_ENABLED: "true"
      HTTP_CLIENT_ADDRESS_HEADER: proxy-protocol
      MQTT_PROXY_TRUSTED_NETWORKS: &balancer "${SUBNET_PREFIX:-10.188.3}.2"
      SECURITY_MQTT_BASIC_ENABLED: "true"
      PROBLEMS_WEBHOOK_URL: "${PROBLEMS_WEBHOOK_URL:-}"
      SECURITY_ADMIN_PASSWORD: "${SECURITY_ADMIN_PASSWORD:-}"
      # The key for fast logins (docs/security.md). Without the secret, the first node generates one.
      SECURITY_FAST_LOGIN_ENABLED: "${SECURITY_FAST_LOGIN_ENABLED:-true}"
      SECURITY_FAST_LOGIN_SECRET: "${SECURITY_FAST_LOGIN_SECRET:-}"
      SECURITY_FAST_LOGIN_KEY_FILE: /data/login.key
    volumes: ["login-key:/data"]

  balancer:
    image: haproxy:3.5
    restart: unless-stopped
    logging: *logging
    mem_limit: 512m
    volumes: ["./config/compose/haproxy.cfg:/usr/local/etc/haproxy/haproxy.cfg:ro"]
    networks:
      default: { ipv4_address: *balancer }
    ports:
      - "${PUBLISH_ADDRESS:-127.0.0.1}:1883:1883"
      - "${PUBLISH_ADDRESS:-127.0.0.1}:8083:8083"
      - "${PUBLISH_ADDRESS:-127.0.0.1}:8084:8084"
      - "127.0.0.1:8404:8404"

  kafka-1:
    <<: *kafka
    environment:
      <<: *kafka-environment
      KAFKA_NODE_ID: 1
      KAFKA_ADVERTISED_LISTENERS: PLAINTEXT://kafka-1:9092
    volumes: ["kafka-1:/var/lib/kafka/data"]
  kafka-2:
    <<: *kafka
    environment:
      <<: *kafka-environment
      KAFKA_NODE_ID: 2
      KAFKA_ADVERTISED_LISTENERS: PLAINTEXT://kafka-2:9092
    volumes: ["kafka-2:/var/lib/kafka/data"]
  kafka-3:
    <<: *kafka
    environment:
      <<: *kafka-environment
      KAFKA_NODE_ID: 3
      KAFKA_ADVERTISED_LISTENERS: PLAINTEXT://kafka-3:9092
    volumes: ["kafka-3:/var/lib/kafka/data"]

  redis:
    image: redis:8.12
    restart: unless-stopped
    logging: *logging
    mem_limit: 2g
    # Redis caches queued messages. The append-only file keeps the event history and the audit log.
    command: redis-server --appendonly yes --appendfsync everysec --maxmemory 1gb --maxmemory-policy noeviction
    volumes: ["redis:/data"]
    healthcheck:
      test: ["CMD", "redis-cli", "ping"]
      interval: 5s
      timeout: 3s

  prometheus:
    image: prom/prometheus:v3.17.0
    restart: unless-stopped
    logging: *logging
    mem_limit: 512m
    volumes:
      - ./config/compose/prometheus.yml:/etc/prometheus/prometheus.yml:ro
      - ./config/helm/sluice/files/alerts.yml:/etc/prometheus/alerts.yml:ro
      - prometheus:/prometheus
    ports: ["127.0.0.1:9090:9090"]

  grafana:
    image: grafana/grafana:13.4.1
    restart: unless-stopped
    logging: *logging
    mem_limit: 1g
    environment:
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /var/lib/grafana/dashboards/sluice.json
    volumes:
      - ./config/compose/grafana/provisioning:/etc/grafana/provisioning:ro
      - ./config/compose/grafana/dashboards:/var/lib/grafana/dashboards:ro
    ports: ["127.0.0.1:3000:3000"]

# The balancer needs a fixed address, so that the nodes can trust it. If this subnet is in use, set
# SUBNET_PREFIX to the first three numbers of another one.
networks:
  default:
    ipam:
      config:
        - subnet: "${SUBNET_PREFIX:-10.188.3}.0/24"
          gateway: "${SUBNET_PREFIX:-10.188.3}.1"
          ip_range: "${SUBNET_PREFIX:-10.188.3}.128/25"

volumes:
  # Keep this volume out of the backups of the others.
  login-key:
  kafka-1:
  kafka-2:
  kafka-3:
  redis:
  prometheus:
