# Changes docker-compose.small.yml for kafka_tls.rs: one node reaches Kafka over TLS, and no setting
# names a CA.

services:
  sluice:
    scale: 1
    environment:
      TB_KAFKA_SERVERS: kafka:9094
      TB_KAFKA_DEFAULT_PRODUCER_CONSUMER_CONFIG: security.protocol:SSL
      SECURITY_ADMIN_PASSWORD: tls-password
    volumes: ["${CERTIFICATES}/bundle.crt:/etc/ssl/certs/ca-certificates.crt:ro"]

  kafka:
    environment:
      # Only the broker itself and the tools in its container can connect without TLS.
      KAFKA_LISTENERS: PLAINTEXT://localhost:9092,CONTROLLER://:9093,SSL://:9094
      KAFKA_ADVERTISED_LISTENERS: PLAINTEXT://localhost:9092,SSL://kafka:9094
      KAFKA_LISTENER_SECURITY_PROTOCOL_MAP: CONTROLLER:PLAINTEXT,PLAINTEXT:PLAINTEXT,SSL:SSL
      KAFKA_SSL_KEYSTORE_TYPE: PEM
      KAFKA_SSL_KEYSTORE_LOCATION: /etc/kafka/kafka.pem
    volumes: ["${CERTIFICATES}/kafka.pem:/etc/kafka/kafka.pem:ro"]
