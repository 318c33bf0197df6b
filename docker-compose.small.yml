# The cluster of docker-compose.yml for a small machine, with one Kafka broker:
#
#   docker compose -f docker-compose.small.yml up --build
#
# The ports and variables are the same. The data has no replica: see docs/cluster.md.

name: sluice-small

services:
  sluice:
    extends: { file: docker-compose.yml, service: sluice }
    environment:
      TB_KAFKA_SERVERS: kafka:9092
      # Partition leaders never change, so the nodes need not poll for new ones.
      TB_KAFKA_MSG_ALL_ADDITIONAL_CONSUMER_CONFIG: ""
      MQTT_PROXY_TRUSTED_NETWORKS: &balancer "${SUBNET_PREFIX:-10.188.4}.2"
    volumes: ["small-login-key:/data"]

  balancer:
    extends: { file: docker-compose.yml, service: balancer }
    networks:
      default: { ipv4_address: *balancer }

  kafka:
    extends: { file: docker-compose.yml, service: kafka-1 }
    environment:
      # Kafka refuses to open the data of a cluster with another ID.
      CLUSTER_ID: c2x1aWNlLWNvbXBvc2UtMg
      KAFKA_ADVERTISED_LISTENERS: PLAINTEXT://kafka:9092
      KAFKA_CONTROLLER_QUORUM_VOTERS: 1@kafka:9093
      KAFKA_DEFAULT_REPLICATION_FACTOR: 1
      KAFKA_MIN_INSYNC_REPLICAS: 1
      KAFKA_OFFSETS_TOPIC_REPLICATION_FACTOR: 1
      KAFKA_TRANSACTION_STATE_LOG_REPLICATION_FACTOR: 1
      KAFKA_TRANSACTION_STATE_LOG_MIN_ISR: 1
      # Kafka's default. No other broker can take over, so a busy one must not count as failed.
      KAFKA_BROKER_SESSION_TIMEOUT_MS: 9000
    volumes: ["small-kafka:/var/lib/kafka/data"]

  redis:
    extends: { file: docker-compose.yml, service: redis }
    volumes: ["small-redis:/data"]

  prometheus:
    extends: { file: docker-compose.yml, service: prometheus }
    volumes: ["small-prometheus:/prometheus"]

  grafana:
    extends: { file: docker-compose.yml, service: grafana }

# Another subnet than in docker-compose.yml, because a stopped cluster keeps its network.
networks:
  default:
    ipam:
      config:
        - subnet: "${SUBNET_PREFIX:-10.188.4}.0/24"
          gateway: "${SUBNET_PREFIX:-10.188.4}.1"
          ip_range: "${SUBNET_PREFIX:-10.188.4}.128/25"

# The names differ from those in docker-compose.yml, so that the two clusters never share a volume,
# even if COMPOSE_PROJECT_NAME or `-p` gives them the same project name.
volumes:
  # Keep this volume out of the backups of the others.
  small-login-key:
  small-kafka:
  small-redis:
  small-prometheus:
