# A single node that stores everything in one volume:
#
#   docker compose -f config/compose/single-node.yml up --build
#
# Every client needs a credential. To create one:
#
#   docker compose -f config/compose/single-node.yml exec sluice \
#       sluice ctl credentials create pump --username pump
#
# The ports are open only on this machine, unless you set PUBLISH_ADDRESS=0.0.0.0.

name: sluice-single-node

services:
  sluice:
    build: ../..
    image: sluice
    restart: unless-stopped
    read_only: true
    stop_grace_period: 40s
    logging:
      driver: json-file
      options: { max-size: 20m, max-file: "5" }
    mem_limit: 1g
    environment:
      SECURITY_MQTT_BASIC_ENABLED: "true"
      SECURITY_ADMIN_PASSWORD: "${SECURITY_ADMIN_PASSWORD:-}"
    volumes: ["data:/data"]
    ports:
      - "${PUBLISH_ADDRESS:-127.0.0.1}:1883:1883"
      - "${PUBLISH_ADDRESS:-127.0.0.1}:8083:8083"
      - "${PUBLISH_ADDRESS:-127.0.0.1}:8084:8084"

volumes:
  data:
