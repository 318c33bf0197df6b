# All Sluice settings, with their defaults. Your own file (`sluice --config FILE`) needs only the
# keys that you change.
#
# * `"${NAME:value}"` is the value of the environment variable NAME, or `value` if NAME is not set.
#   If your own file contains a value without `${…}`, the environment cannot change it.
# * The brackets contain the unit, the allowed values and the default. KB means 1024 bytes.
# * Settings that also exist in TBMQ, another MQTT broker, have the same keys and variables. A TBMQ
#   file works unchanged: a warning lists the keys that have no effect.
# * `sluice check-config --config FILE` shows all errors or, if there are none, the values that
#   differ from these defaults.

# The process.
service:
  # [text, default empty] Name of this node in the log output and in `/actuator/info`. It must be
  # unique in a cluster. If empty, Sluice uses the host name.
  id: "${TB_SERVICE_ID:}"
  # [threads, 0 to 1024, default 0] Threads that serve connections and route messages. 0 means one
  # per processor.
  worker-threads: "${SERVICE_WORKER_THREADS:0}"
  # [bytes, 4194304 to 1099511627776, or auto, default auto] The memory from which Sluice derives
  # its limits. `auto` means that of the machine or container. Set less if other programs share it.
  memory-bytes: "${SERVICE_MEMORY_BYTES:auto}"

# A plan limits the throughput and the number of sessions of a cluster (docs/limits.md).
license:
  # [text, default empty] License file with a plan: a signed token that limits the throughput and
  # the number of sessions until an expiry date. No other setting can raise or disable these limits.
  # An invalid or expired plan aborts startup. If empty, there is no plan, and
  # `mqtt.rate-limits.total` applies.
  file: "${TBMQ_LICENSE_FILE:}"

# The HTTP server: the web console, the REST API, and the endpoints under `/actuator`.
server:
  # [IP address, default 0.0.0.0] IP address of the HTTP server.
  address: "${HTTP_BIND_ADDRESS:0.0.0.0}"
  # [port, 0 to 65535, default 8083] Port of the HTTP server. 0 selects a free port, which appears
  # in the log.
  port: "${HTTP_BIND_PORT:8083}"
  # [sluice or tbmq, default sluice] Whose behaviour the REST API has where Sluice and TBMQ differ,
  # for example in the default payload encoding. docs/reference.md lists the differences.
  api-dialect: "${REST_API_DIALECT:sluice}"
  # [none, proxy-protocol or x-forwarded-for, default none] The header in which the proxies of
  # `listener.proxy_trusted_networks` report a client's address, for the limit on failed logins and
  # for the audit log. They must set it on every connection or request that they pass on.
  client-address-header: "${HTTP_CLIENT_ADDRESS_HEADER:none}"
  ssl:
    # [true or false, default false] Accept HTTPS, and refuse plain HTTP.
    enabled: "${SSL_ENABLED:false}"
    # [TLSv1.2 or TLSv1.3, default TLSv1.2] Lowest TLS version that clients can use.
    protocol: "${SSL_PROTOCOL:TLSv1.2}"
    credentials:
      # [PEM, default PEM] Format of the certificate and key files. docs/security.md explains how to
      # convert a Java key store.
      type: "${SSL_CREDENTIALS_TYPE:PEM}"
      pem:
        # [file, default server.pem] Certificate, followed by its chain. Sluice reloads the files
        # when they change.
        cert_file: "${SSL_PEM_CERT:server.pem}"
        # [file, default server_key.pem] Private key of the certificate.
        key_file: "${SSL_PEM_KEY:server_key.pem}"
        # [text, default empty] Password of the private key, if it is encrypted.
        key_password: "${SSL_PEM_KEY_PASSWORD:}"

# Health, information and metrics over HTTP.
management:
  endpoints:
    web:
      exposure:
        # [any of health, info, prometheus, or *, default health,info,prometheus] Enabled
        # endpoints under `/actuator`. The others return 404.
        include: "${METRICS_ENDPOINTS_EXPOSE:health,info,prometheus}"
  endpoint:
    health:
      # [never, when-authorized or always, default always] `always`: the health status includes each
      # component and its problems. `never`: it does not. `when-authorized` has the same effect as
      # `never`, because health checks need no login.
      show-details: "${HEALTH_SHOW_DETAILS:always}"
  health:
    diskspace:
      # [true or false, default true] Include the free space of the data folder in the health status
      # (see `storage.embedded.min-free-bytes`). Has no effect in a cluster.
      enabled: "${HEALTH_DISKSPACE_ENABLED:true}"

# Storage.
storage:
  # [embedded or cluster, default embedded] `embedded`: a single node, which stores everything in
  # one folder. `cluster`: any number of nodes, which store messages, sessions and queues in Kafka
  # (`queue.kafka`), with Redis as a cache (`redis`).
  type: "${STORAGE_TYPE:embedded}"
  # [ms, 100 to 86400000, default 15000] How often a cluster node checks the settings and
  # permissions of Kafka and Redis (docs/cluster.md).
  check-interval-ms: "${STORAGE_CHECK_INTERVAL_MS:15000}"
  embedded:
    # [folder, default ./data] Data folder. Sluice creates it if it does not exist. Only one process
    # can use it at a time.
    path: "${STORAGE_EMBEDDED_PATH:./data}"
    # [always or never, default always] `always`: acknowledged messages are synced to disk, and
    # survive a power failure. `never`: they survive a crash of Sluice, but not a crash of the
    # operating system or a power failure.
    sync: "${STORAGE_EMBEDDED_SYNC:always}"
    # [ms, 0 to 20, default 1] While messages arrive steadily, Sluice collects them for this long
    # and syncs them together, which saves CPU time and disk operations. Acknowledgements still wait
    # for the sync. 0 syncs as soon as possible. Has no effect with `sync: never`.
    group-commit-ms: "${STORAGE_EMBEDDED_GROUP_COMMIT_MS:1}"
    # [bytes, 1048576 to 4294967296, default 67108864] Maximum size of a segment file of the message
    # log. Disk space is allocated and freed one segment at a time. Segments start at 4 MiB and grow
    # under heavy traffic, but stay smaller on a small disk. A message larger than a segment gets a
    # larger file.
    segment-bytes: "${STORAGE_EMBEDDED_SEGMENT_BYTES:67108864}"
    # [true or false, default false] Before queued messages fill the volume, Sluice refuses the messages
    # for the largest queues of the largest tenant (docs/limits.md). If true, these queues drop their
    # oldest messages instead, although those were acknowledged.
    drop-when-full: "${STORAGE_EMBEDDED_DROP_WHEN_FULL:false}"
    # [ms, 10 to 600000, default 1000] Time between checkpoints, which save tables and queues. A
    # longer time means fewer writes, but slower crash recovery.
    checkpoint-interval-ms: "${STORAGE_EMBEDDED_CHECKPOINT_INTERVAL_MS:1000}"
    # [bytes, 0 to 1125899906842624, or auto, default auto] The health status is `DOWN` while the
    # data folder has less free space than this. 0 disables the check, as does
    # `management.health.diskspace.enabled: false`. `auto` means 5 % of the volume, up to 256 MiB.
    min-free-bytes: "${STORAGE_EMBEDDED_MIN_FREE_BYTES:auto}"

# The log that stores all published messages.
queue:
  # [ms, 1 to 3600000, default 30000] Time allowed for storing a published message. After that, the
  # publisher is disconnected without an acknowledgement, because the message may still be stored.
  # The same limit applies to storing changes to sessions and subscriptions.
  append-timeout-ms: "${QUEUE_APPEND_TIMEOUT_MS:30000}"
  dispatch-lag:
    # [bytes, 1 to 1125899906842624, or auto, default auto] Heavy publishers are paused while the
    # stored messages awaiting routing exceed this size, and all publishers at a quarter more. The
    # metrics, health status and log output report the pause. No message is dropped. `auto` means
    # 1 GiB, or a quarter of a single node's volume if that is less.
    max-bytes: "${QUEUE_DISPATCH_LAG_MAX_BYTES:auto}"
    # [s, 1 to 86400, default 5] While a message has waited longer than this to be routed, light
    # publishers take turns too. They do so after 0.1 s on a single node, and after 2 s in a cluster,
    # even if this is higher.
    max-seconds: "${QUEUE_DISPATCH_LAG_MAX_SECONDS:5}"
    # [s, 1 to 3600, default 1] Heavy publishers are slowed down once routing needs about this long
    # to catch up; 1 means as little lag as possible. With a higher value, the log absorbs bursts, but
    # the messages of other clients wait behind them. `max-bytes` still applies.
    allowed-seconds: "${QUEUE_DISPATCH_LAG_ALLOWED_SECONDS:1}"
  # Kafka, for `storage.type: cluster`.
  kafka:
    bootstrap:
      # [host:port,host:port,…, default localhost:9092] Addresses of all Kafka brokers.
      servers: "${TB_KAFKA_SERVERS:localhost:9092}"
    # [letters, digits, dot, _ and -, default empty] Prefix for the names of all topics, consumer
    # groups and transactional IDs, so that several clusters can share Kafka. The prefix and a topic
    # name can have 249 characters together, but only 99 for `app-persisted-msg` and 130 for
    # `app-persisted-msg-shared`, because Sluice appends to these names.
    kafka-prefix: "${TB_KAFKA_PREFIX:}"
    # [replicas, 1 to 100, or auto, default auto] Replication factor of new topics. The first start
    # waits for this many Kafka brokers, and nodes warn about topics with fewer replicas. `auto`
    # means the number of brokers, up to 3.
    replication-factor: "${TB_KAFKA_REPLICATION_FACTOR:auto}"
    # [bytes, 8000000 to 1000000000, or auto, default auto] Highest `max.message.bytes` that Kafka
    # allows for a topic. MQTT packets are limited to 512 KiB less. `auto` means no limit, or just
    # under 8 MiB if Kafka refused more at the cluster's first start.
    max-record-bytes: "${TB_KAFKA_MAX_RECORD_BYTES:auto}"
    # [partitions, 1 to 256, or auto, default auto] Number of partitions for published messages. One
    # node routes each, so choose at least the largest planned number of nodes. Publishers in
    # different partitions share no order. `auto` keeps the number that the cluster has: 12 for a
    # new cluster, and 1 for one that is converted from data format 1.
    # To change it later, see docs/upgrades.md.
    publish-partitions: "${TB_KAFKA_PUBLISH_PARTITIONS:auto}"
    # [partitions, 1 to 256, or auto, default auto] Number of partitions for queues. One node owns
    # each, so choose at least the largest planned number of nodes. `auto` keeps the number that the
    # cluster has, at first 12.
    # To change it later, see docs/upgrades.md.
    queue-partitions: "${TB_KAFKA_QUEUE_PARTITIONS:auto}"
    default:
      # [name:value;name:value;…, default empty] Settings for all Kafka clients, mainly for TLS and
      # SASL. The names are those of librdkafka; `sasl.jaas.config` and `ssl.truststore.location` (a
      # PEM file) also work. Write `\;` for a semicolon in a value. TLS needs a binary built with
      # `--features kafka-tls`, as in the Docker image.
      config: "${TB_KAFKA_DEFAULT_PRODUCER_CONSUMER_CONFIG:}"
      consumer:
        # [name:value;name:value;…, default empty] Additional settings for all consumers.
        config: "${TB_KAFKA_DEFAULT_CONSUMER_CONFIG:}"
      producer:
        # [name:value;name:value;…, default empty] Additional settings for all producers. Settings
        # that prevent message loss, such as `acks` and `enable.idempotence`, are fixed.
        config: "${TB_KAFKA_DEFAULT_PRODUCER_CONFIG:}"
    admin:
      # [name:value;name:value;…, default empty] Additional settings for the client that creates,
      # inspects and deletes topics.
      config: "${TB_KAFKA_ADMIN_CONFIG:}"
      # [s, 1 to 3600, default 30] How long startup, shutdown and administrative requests wait for
      # Kafka. A shutdown never waits beyond its own deadline.
      command-timeout: "${TB_KAFKA_ADMIN_COMMAND_TIMEOUT_SEC:30}"
    app-persisted-msg:
      # [letters, digits, dot, _ and -, default tbmq.msg.app] Prefix for the topics of persistent
      # APPLICATION clients and of integrations. Each session has its own topic, whose name adds the
      # client ID and a session number. A client ID is replaced by its SHA-256 hash if it is longer
      # than 128 characters, or contains anything but ASCII letters and digits.
      topic: "${TB_KAFKA_APP_PERSISTED_MSG_TOPIC:tbmq.msg.app}"
      # [name:value;name:value;…, default retention.ms:604800000;retention.bytes:1048576000]
      # Settings used to create these topics. They always have one partition. `retention.bytes` and
      # `retention.ms` limit the messages that wait for an APPLICATION client, even with embedded
      # storage. -1 means no limit.
      topic-properties: "${TB_KAFKA_APP_PERSISTED_MSG_TOPIC_PROPERTIES:retention.ms:604800000;retention.bytes:1048576000}"
      # [name:value;name:value;…, default empty] Additional settings for the consumers of these
      # topics and of the `app-persisted-msg-shared` topics. A node's queues share these consumers,
      # so beside idle queues, a busy one may get only 1 MB every 100 ms. `fetch.wait.max.ms:25`
      # gives it four times that, with four times the idle polling.
      additional-consumer-config: "${TB_KAFKA_APP_PERSISTED_MSG_ADDITIONAL_CONSUMER_CONFIG:}"
      # [name:value;name:value;…, default empty] Additional settings for the producer of these
      # topics and of the `app-persisted-msg-shared` topics. `linger.ms` has no effect, because
      # Sluice collects messages while the previous request is in flight.
      additional-producer-config: "${TB_KAFKA_APP_PERSISTED_MSG_ADDITIONAL_PRODUCER_CONFIG:}"
    app-persisted-msg-shared:
      # [letters, digits, dot, _ and -, default tbmq.msg.app.shared] Prefix for the topics in which
      # messages wait for a shared subscription of APPLICATION clients. The name of a topic also
      # contains up to 64 characters of the share name and topic filter (with `-` for special
      # characters), half of the filter's SHA-256 hash, and a number that identifies the group.
      topic: "${TB_KAFKA_APP_PERSISTED_MSG_SHARED_TOPIC:tbmq.msg.app.shared}"
      # [name:value;name:value;…, default retention.ms:604800000;retention.bytes:1048576000]
      # Settings used to create these topics. They always have one partition. `retention.bytes` and
      # `retention.ms` limit the messages that wait for the group, even with embedded storage. -1
      # means no limit.
      topic-properties: "${TB_KAFKA_APP_PERSISTED_MSG_SHARED_TOPIC_PROPERTIES:retention.ms:604800000;retention.bytes:1048576000}"
    msg-all:
      # [letters, digits, dot, _ and -, default tbmq.msg.all] Topic of the control log, which has
      # the cluster's membership and all changes to tables, in one partition. The topics of the
      # other logs add `.publish`, `.retained`, `.queue`, `.downlink`, `.checkpoint`, `.payload` and
      # `.history` to this name. Sluice deletes records when neither a node nor the message history
      # needs them any more.
      topic: "${TB_KAFKA_MSG_ALL_TOPIC:tbmq.msg.all}"
      # [name:value;name:value;…, default empty] Settings used to create these topics, including
      # `replication.factor` (by default, `queue.kafka.replication-factor`). `partitions`,
      # `cleanup.policy`, `retention.ms`, `retention.bytes` and `max.message.bytes` have no effect.
      topic-properties: "${TB_KAFKA_MSG_ALL_TOPIC_PROPERTIES:}"
      # [name:value;name:value;…, default empty] Additional settings for the consumers of these
      # topics.
      additional-consumer-config: "${TB_KAFKA_MSG_ALL_ADDITIONAL_CONSUMER_CONFIG:}"
      # [name:value;name:value;…, default empty] Additional settings for the producers of these
      # topics. `linger.ms` is the longest pause between two requests to a busy broker (10 by
      # default). A higher value saves Kafka's CPU time under load, and adds latency.
      # docs/cluster.md lists the other settings that have an effect.
      additional-producer-config: "${TB_KAFKA_MSG_ALL_ADDITIONAL_PRODUCER_CONFIG:}"
    retained-msg:
      # [letters, digits, dot, _ and -, default tbmq.msg.retained] Topic for retained messages
      # (compacted).
      topic: "${TB_KAFKA_RETAINED_MSG_TOPIC:tbmq.msg.retained}"
      # [name:value;name:value;…, default empty] Settings used to create the topic, including
      # `partitions` (by default, 1) and `replication.factor` (by default,
      # `queue.kafka.replication-factor`).
      topic-properties: "${TB_KAFKA_RETAINED_MSG_TOPIC_PROPERTIES:}"
      # [name:value;name:value;…, default empty] Additional settings for the consumers of this
      # topic.
      additional-consumer-config: "${TB_KAFKA_RETAINED_MSG_ADDITIONAL_CONSUMER_CONFIG:}"
      # [name:value;name:value;…, default empty] Ignored. Sluice writes this topic with the settings
      # in `queue.kafka.state.additional-producer-config`.
      additional-producer-config: "${TB_KAFKA_RETAINED_MSG_ADDITIONAL_PRODUCER_CONFIG:}"
    client-session:
      # [letters, digits, dot, _ and -, default tbmq.client.session] Topic for sessions (compacted).
      topic: "${TB_KAFKA_CLIENT_SESSION_TOPIC:tbmq.client.session}"
      # [name:value;name:value;…, default empty] Settings used to create the topic, including
      # `partitions` (by default, 1) and `replication.factor` (by default,
      # `queue.kafka.replication-factor`).
      topic-properties: "${TB_KAFKA_CLIENT_SESSION_TOPIC_PROPERTIES:}"
      # [name:value;name:value;…, default empty] Additional settings for the consumers of this
      # topic.
      additional-consumer-config: "${TB_KAFKA_CLIENT_SESSION_ADDITIONAL_CONSUMER_CONFIG:}"
      # [name:value;name:value;…, default empty] Ignored. Sluice writes this topic with the settings
      # in `queue.kafka.state.additional-producer-config`.
      additional-producer-config: "${TB_KAFKA_CLIENT_SESSION_ADDITIONAL_PRODUCER_CONFIG:}"
    client-subscriptions:
      # [letters, digits, dot, _ and -, default tbmq.client.subscriptions] Topic for subscriptions
      # (compacted).
      topic: "${TB_KAFKA_CLIENT_SUBSCRIPTIONS_TOPIC:tbmq.client.subscriptions}"
      # [name:value;name:value;…, default empty] Settings used to create the topic, including
      # `partitions` (by default, 1) and `replication.factor` (by default,
      # `queue.kafka.replication-factor`).
      topic-properties: "${TB_KAFKA_CLIENT_SUBSCRIPTIONS_TOPIC_PROPERTIES:}"
      # [name:value;name:value;…, default empty] Additional settings for the consumers of this
      # topic.
      additional-consumer-config: "${TB_KAFKA_CLIENT_SUBSCRIPTIONS_ADDITIONAL_CONSUMER_CONFIG:}"
      # [name:value;name:value;…, default empty] Ignored. Sluice writes this topic with the settings
      # in `queue.kafka.state.additional-producer-config`.
      additional-producer-config: "${TB_KAFKA_CLIENT_SUBSCRIPTIONS_ADDITIONAL_PRODUCER_CONFIG:}"
    client-credentials:
      # [letters, digits, dot, _ and -, default tbmq.client.credentials] Topic for credentials
      # (compacted).
      topic: "${TB_KAFKA_CLIENT_CREDENTIALS_TOPIC:tbmq.client.credentials}"
      # [name:value;name:value;…, default empty] Settings used to create the topic, including
      # `partitions` (by default, 1) and `replication.factor` (by default,
      # `queue.kafka.replication-factor`).
      topic-properties: "${TB_KAFKA_CLIENT_CREDENTIALS_TOPIC_PROPERTIES:}"
      # [name:value;name:value;…, default empty] Additional settings for the consumers of this
      # topic.
      additional-consumer-config: "${TB_KAFKA_CLIENT_CREDENTIALS_ADDITIONAL_CONSUMER_CONFIG:}"
      # [name:value;name:value;…, default empty] Ignored. Sluice writes this topic with the settings
      # in `queue.kafka.state.additional-producer-config`.
      additional-producer-config: "${TB_KAFKA_CLIENT_CREDENTIALS_ADDITIONAL_PRODUCER_CONFIG:}"
    blocked-client:
      # [letters, digits, dot, _ and -, default tbmq.client.blocked] Topic for blocked clients
      # (compacted).
      topic: "${TB_KAFKA_BLOCKED_CLIENT_TOPIC:tbmq.client.blocked}"
      # [name:value;name:value;…, default empty] Settings used to create the topic, including
      # `partitions` (by default, 1) and `replication.factor` (by default,
      # `queue.kafka.replication-factor`).
      topic-properties: "${TB_KAFKA_BLOCKED_CLIENT_TOPIC_PROPERTIES:}"
      # [name:value;name:value;…, default empty] Additional settings for the consumers of this
      # topic.
      additional-consumer-config: "${TB_KAFKA_BLOCKED_CLIENT_ADDITIONAL_CONSUMER_CONFIG:}"
      # [name:value;name:value;…, default empty] Ignored. Sluice writes this topic with the settings
      # in `queue.kafka.state.additional-producer-config`.
      additional-producer-config: "${TB_KAFKA_BLOCKED_CLIENT_ADDITIONAL_PRODUCER_CONFIG:}"
    settings:
      # [letters, digits, dot, _ and -, default tbmq.sys.settings] Topic for administrator accounts,
      # the key that signs their tokens, and settings that are changed at run time (compacted).
      topic: "${TB_KAFKA_SETTINGS_TOPIC:tbmq.sys.settings}"
      # [name:value;name:value;…, default empty] Settings used to create the topic, including
      # `partitions` (by default, 1) and `replication.factor` (by default,
      # `queue.kafka.replication-factor`).
      topic-properties: "${TB_KAFKA_SETTINGS_TOPIC_PROPERTIES:}"
      # [name:value;name:value;…, default empty] Additional settings for the consumers of this
      # topic.
      additional-consumer-config: "${TB_KAFKA_SETTINGS_ADDITIONAL_CONSUMER_CONFIG:}"
      # [name:value;name:value;…, default empty] Ignored. Sluice writes this topic with the settings
      # in `queue.kafka.state.additional-producer-config`.
      additional-producer-config: "${TB_KAFKA_SETTINGS_ADDITIONAL_PRODUCER_CONFIG:}"
    integrations:
      # [letters, digits, dot, _ and -, default tbmq.sys.integrations] Topic for integrations and
      # for messages that their targets have rejected (compacted).
      topic: "${TB_KAFKA_INTEGRATIONS_TOPIC:tbmq.sys.integrations}"
      # [name:value;name:value;…, default empty] Settings used to create the topic, including
      # `partitions` (by default, 1) and `replication.factor` (by default,
      # `queue.kafka.replication-factor`).
      topic-properties: "${TB_KAFKA_INTEGRATIONS_TOPIC_PROPERTIES:}"
      # [name:value;name:value;…, default empty] Additional settings for the consumers of this
      # topic.
      additional-consumer-config: "${TB_KAFKA_INTEGRATIONS_ADDITIONAL_CONSUMER_CONFIG:}"
      # [name:value;name:value;…, default empty] Ignored. Sluice writes this topic with the settings
      # in `queue.kafka.state.additional-producer-config`.
      additional-producer-config: "${TB_KAFKA_INTEGRATIONS_ADDITIONAL_PRODUCER_CONFIG:}"
    state:
      # [letters, digits, dot, _ and -, default tbmq.sys.state] Topic for the position up to which
      # the tables are saved, and for the number of partitions that each topic had at the first
      # start (compacted).
      topic: "${TB_KAFKA_STATE_TOPIC:tbmq.sys.state}"
      # [name:value;name:value;…, default empty] Settings used to create the topic, including
      # `partitions` (by default, 1) and `replication.factor` (by default,
      # `queue.kafka.replication-factor`).
      topic-properties: "${TB_KAFKA_STATE_TOPIC_PROPERTIES:}"
      # [name:value;name:value;…, default empty] Additional settings for the consumers of this
      # topic.
      additional-consumer-config: "${TB_KAFKA_STATE_ADDITIONAL_CONSUMER_CONFIG:}"
      # [name:value;name:value;…, default empty] Additional settings for the producers of this topic
      # and of all other compacted topics.
      additional-producer-config: "${TB_KAFKA_STATE_ADDITIONAL_PRODUCER_CONFIG:}"

# MQTT connections.
# To add a listener, give it a section with a new name, a `type` (tcp, ssl, ws, wss or unix), and the
# keys of the section for that type (docs/listeners.md).
listener:
  # [KB, 1 to 4194304, default 1280] A client becomes "not writable" when more data than this waits
  # to be sent to it. Its QoS 0 messages are then dropped and counted. QoS 1 and 2 messages wait in
  # the queue of a persistent session, or else in memory (`mqtt.flow-control`). For payloads above 1
  # KiB, Sluice counts the allocated memory, which can exceed the payload size.
  write_buffer_high_water_mark: "${NETTY_WRITE_BUFFER_HIGH_WATER_MARK:1280}"
  # [KB, 1 to 4194304, default 640] The client becomes writable again when less data than this is
  # pending. Must not exceed the high-water mark.
  write_buffer_low_water_mark: "${NETTY_WRITE_BUFFER_LOW_WATER_MARK:640}"
  # [KB, 0 to 1048576, default 0] Kernel receive buffer for each MQTT connection (`SO_RCVBUF`). 0
  # lets the system decide.
  so_receive_buffer: "${NETTY_SO_RECEIVE_BUFFER:0}"
  # [KB, 0 to 1048576, default 0] Kernel send buffer for each MQTT connection (`SO_SNDBUF`).
  # Data in this buffer does not count towards the high-water mark. 0 lets the system decide.
  so_send_buffer: "${NETTY_SO_SEND_BUFFER:0}"
  # [true or false, default true] Ignored; exists so that older configurations stay valid.
  io_uring: "${LISTENER_IO_URING:true}"
  # [messages, 1 to 1000000, default 1000] Maximum number of messages per connection that have been
  # received but not yet stored. At this limit, Sluice pauses reading from the connection. No
  # message is dropped.
  read_ahead: "${LISTENER_READ_AHEAD:1000}"
  # [bytes, 1024 to 1073741824, default 262144] Like `read_ahead`, but in bytes. A single larger
  # packet is always allowed.
  read_ahead_bytes: "${LISTENER_READ_AHEAD_BYTES:262144}"
  # [bytes, 1048576 to 1099511627776, or auto, default auto] Like `read_ahead_bytes`, but for all
  # connections together. Must not be less than `read_ahead_bytes`. At this limit, Sluice reads from
  # the connections in turn. Partially received packets above 64 KiB have a separate budget of the
  # same size. `auto` means a sixteenth of the memory, up to 256 MiB.
  inbound_budget_bytes: "${LISTENER_INBOUND_BUDGET_BYTES:auto}"
  # [connections, 0 to 10000000, default 0] Maximum number of MQTT connections to this node. Further
  # clients wait until another connection ends. 0 means as many as the open file limit allows
  # (`ulimit -Hn`). Sluice reserves 512 files for storage and HTTP, or half of that limit if this is
  # less. Values that the limit does not allow are capped, with a warning.
  max_connections: "${LISTENER_MAX_CONNECTIONS:0}"
  connection-rate:
    # [true or false, default false] Limit how many clients can connect per second. Connections
    # above a limit are closed before Sluice reads their CONNECT. The UNIX socket is exempt, unless
    # a PROXY header reports an IP address.
    enabled: "${LISTENER_CONNECTION_RATE_ENABLED:false}"
    # [connections:seconds,connections:seconds,… or empty, default 1000:1] Limits for new
    # connections to this node. All of them apply. If empty, there is no limit.
    config: "${LISTENER_CONNECTION_RATE_CONFIG:1000:1}"
    # [connections:seconds,connections:seconds,… or empty, default 100:1] Limits for new connections
    # from one IPv4 address, or from one IPv6 /64 network. All of them apply. If empty, there is no
    # limit.
    per-ip-config: "${LISTENER_CONNECTION_RATE_PER_IP_CONFIG:100:1}"
  # [connections, 0 to 10000000, default 0] Maximum number of MQTT connections from one IPv4 address
  # or IPv6 /64 network. Further connections are closed. Behind a proxy that sends the address of
  # the client, the limit applies to that address. 0 means no limit.
  max_connections_per_address: "${LISTENER_MAX_CONNECTIONS_PER_ADDRESS:0}"
  # [connections, 1 to 1000000, default 2048] Maximum number of connections that have not yet sent a
  # complete CONNECT, capped at half of `max_connections`. At this limit, a new connection replaces
  # one that is more than a second old (four seconds during a TLS handshake), or waits. The oldest
  # quarter is never replaced. The metric `listenerHandshakeFailures_total` counts the replaced ones
  # as `crowded`.
  max_handshakes: "${LISTENER_MAX_HANDSHAKES:2048}"
  # [true or false, default false] Expect a PROXY protocol header (version 1 or 2) at the start of
  # each connection. Connections without a header, or from outside `proxy_trusted_networks`, are
  # closed. Each listener can override this.
  proxy_enabled: "${MQTT_PROXY_PROTOCOL_ENABLED:false}"
  # [networks, default 127.0.0.0/8,::1] Addresses or networks of your load balancers and HTTP proxies.
  # Each of these hosts can claim any client address.
  proxy_trusted_networks: "${MQTT_PROXY_TRUSTED_NETWORKS:127.0.0.0/8,::1}"
  # [ms, 50 to 86400000, default 10000] How often Sluice checks whether certificates, keys or
  # revocation lists have changed. Connections stay open, unless their client certificate is
  # revoked or no longer trusted.
  certificates_reload_period_ms: "${LISTENER_CERTIFICATES_RELOAD_PERIOD_MS:10000}"
  tcp:
    # [true or false, default true] Accept MQTT over TCP.
    enabled: "${LISTENER_TCP_ENABLED:true}"
    # [IP address, default 0.0.0.0] IP address of the listener. `::` accepts both IPv4 and IPv6.
    bind_address: "${LISTENER_TCP_BIND_ADDRESS:0.0.0.0}"
    # [port, 0 to 65535, default 1883] Port of the listener. 0 selects a free port, which appears in
    # the log.
    bind_port: "${LISTENER_TCP_BIND_PORT:1883}"
    # [true or false, default false] Do not accept IPv4 at the address `::`.
    ipv6_only: "${LISTENER_TCP_IPV6_ONLY:false}"
    # [true, false or empty, default empty] Expect a PROXY protocol header on this listener. If
    # empty, `listener.proxy_enabled` applies.
    proxy_enabled: "${MQTT_TCP_PROXY_PROTOCOL_ENABLED:}"
    # [loopback, true, false or empty, default empty] Whether clients without credentials can
    # connect to this listener. If empty, `security.allow-anonymous` applies.
    allow_anonymous: "${LISTENER_TCP_ALLOW_ANONYMOUS:}"
    # [providers such as basic,x509,scram, or none, or empty, default empty] Which of the enabled
    # authentication providers this listener uses. If empty, it uses all.
    auth_providers: "${LISTENER_TCP_AUTH_PROVIDERS:}"
    # [text, default empty] The listener accepts only stored credentials with this realm. If empty,
    # it accepts those without a realm.
    realm: "${LISTENER_TCP_REALM:}"
    # [text, default empty] Name of a credential whose topic rules apply to anonymous clients. If
    # empty, they can use all topics.
    anonymous_credential: "${LISTENER_TCP_ANONYMOUS_CREDENTIAL:}"
    # [text, default empty] If anonymous clients are allowed, also accept clients with an unknown
    # user name, and apply the topic rules of the credential with this name.
    unverified_user_credential: "${LISTENER_TCP_UNVERIFIED_USER_CREDENTIAL:}"
    # [true or false, default false] Replace the client ID with the user name.
    use_username_as_client_id: "${LISTENER_TCP_USE_USERNAME_AS_CLIENT_ID:false}"
    # [text, default empty] Prefix for all topics of clients without a tenant, such as `site/`. It
    # can contain `$${username}/` and `$${clientid}/`.
    mount_point: "${LISTENER_TCP_MOUNT_POINT:}"
    # [text, default empty] All clients belong to this tenant.
    tenant: "${LISTENER_TCP_TENANT:}"
    # [text, default empty] The user name starts with the tenant and this text, as in `acme:alice`.
    tenant_separator: "${LISTENER_TCP_TENANT_SEPARATOR:}"
    # [connections, 0 to 10000000, default 0] Maximum number of connections to this listener.
    # Further clients wait until another connection ends. 0 means no limit for this listener.
    max_connections: "${LISTENER_TCP_MAX_CONNECTIONS:0}"
    netty:
      # [bytes, 128 to 268435460, default 10485760] Largest MQTT packet that a client can send. MQTT
      # 5 clients learn this limit from CONNACK. A larger packet ends the connection (MQTT 5: with
      # 0x95), and Sluice logs its topic and size.
      max_payload_size: "${TCP_NETTY_MAX_PAYLOAD_SIZE:10485760}"
      # [true or false, default true] Send TCP keep-alive probes on each connection.
      so_keep_alive: "${TCP_NETTY_SO_KEEPALIVE:true}"
      # [s, 0 to 600, default 5] Ignored; exists for compatibility with TBMQ. At shutdown, each
      # client always has up to 2 s to receive data already being sent.
      shutdown_timeout: "${TCP_NETTY_SHUTDOWN_TIMEOUT:5}"
  ssl:
    # [true or false, default false] Accept MQTT over TLS.
    enabled: "${LISTENER_SSL_ENABLED:false}"
    # [IP address, default 0.0.0.0] IP address of the listener. `::` accepts both IPv4 and IPv6.
    bind_address: "${LISTENER_SSL_BIND_ADDRESS:0.0.0.0}"
    # [port, 0 to 65535, default 8883] Port of the listener. 0 selects a free port, which appears in
    # the log.
    bind_port: "${LISTENER_SSL_BIND_PORT:8883}"
    # [true or false, default false] Do not accept IPv4 at the address `::`.
    ipv6_only: "${LISTENER_SSL_IPV6_ONLY:false}"
    # [true, false or empty, default empty] Expect a PROXY protocol header on this listener. If
    # empty, `listener.proxy_enabled` applies.
    proxy_enabled: "${MQTT_SSL_PROXY_PROTOCOL_ENABLED:}"
    # [loopback, true, false or empty, default empty] Whether clients without credentials can
    # connect to this listener. If empty, `security.allow-anonymous` applies.
    allow_anonymous: "${LISTENER_SSL_ALLOW_ANONYMOUS:}"
    # [providers such as basic,x509,scram, or none, or empty, default empty] Which of the enabled
    # authentication providers this listener uses. If empty, it uses all.
    auth_providers: "${LISTENER_SSL_AUTH_PROVIDERS:}"
    # [text, default empty] The listener accepts only stored credentials with this realm. If empty,
    # it accepts those without a realm.
    realm: "${LISTENER_SSL_REALM:}"
    # [text, default empty] Name of a credential whose topic rules apply to anonymous clients. If
    # empty, they can use all topics.
    anonymous_credential: "${LISTENER_SSL_ANONYMOUS_CREDENTIAL:}"
    # [text, default empty] If anonymous clients are allowed, also accept clients with an unknown
    # user name, and apply the topic rules of the credential with this name.
    unverified_user_credential: "${LISTENER_SSL_UNVERIFIED_USER_CREDENTIAL:}"
    # [true or false, default false] Replace the client ID with the user name.
    use_username_as_client_id: "${LISTENER_SSL_USE_USERNAME_AS_CLIENT_ID:false}"
    # [text, default empty] Prefix for all topics of clients without a tenant, such as `site/`. It
    # can contain `$${username}/` and `$${clientid}/`.
    mount_point: "${LISTENER_SSL_MOUNT_POINT:}"
    # [text, default empty] All clients belong to this tenant.
    tenant: "${LISTENER_SSL_TENANT:}"
    # [text, default empty] The user name starts with the tenant and this text, as in `acme:alice`.
    tenant_separator: "${LISTENER_SSL_TENANT_SEPARATOR:}"
    # [text, default empty] The host name that a client requests (SNI) is its tenant, a dot, and
    # this domain.
    tenant_domain: "${LISTENER_SSL_TENANT_DOMAIN:}"
    # [O, OU or empty, default empty] The field of the client certificate's subject that names the
    # tenant.
    tenant_certificate_field: "${LISTENER_SSL_TENANT_CERTIFICATE_FIELD:}"
    # [connections, 0 to 10000000, default 0] Maximum number of connections to this listener.
    # Further clients wait until another connection ends. 0 means no limit for this listener.
    max_connections: "${LISTENER_SSL_MAX_CONNECTIONS:0}"
    config:
      # [TLSv1.2 or TLSv1.3, default TLSv1.2] Lowest TLS version that clients can use.
      protocol: "${LISTENER_SSL_PROTOCOL:TLSv1.2}"
      # [names, default empty] Accepted cipher suites, separated by commas, for example
      # `TLS_AES_128_GCM_SHA256`. If empty, Sluice accepts all secure ones. If a name is unknown,
      # the error lists all valid names.
      enabled_cipher_suites: "${LISTENER_SSL_ENABLED_CIPHER_SUITES:}"
      # [off, requested or required, default off] `required`: each client needs a valid certificate.
      # `requested`: clients can connect without a certificate, but not with an invalid one. `off`:
      # Sluice does not request certificates.
      client_auth: "${LISTENER_SSL_CLIENT_AUTH:off}"
      credentials:
        # [PEM, default PEM] Format of the certificate and key files. docs/security.md explains how
        # to convert a Java key store (`KEYSTORE` in TBMQ).
        type: "${LISTENER_SSL_CREDENTIALS_TYPE:PEM}"
        pem:
          # [file, default mqttserver.pem] Certificate, followed by its chain. Sluice reloads the
          # certificate, key, CA and revocation list files when they change. If a new file is
          # invalid, Sluice logs a warning and keeps using the previous versions of all these files.
          cert_file: "${LISTENER_SSL_PEM_CERT:mqttserver.pem}"
          # [file, default mqttserver_key.pem] Private key of the certificate: PKCS#8 (optionally
          # encrypted), PKCS#1 or SEC1.
          key_file: "${LISTENER_SSL_PEM_KEY:mqttserver_key.pem}"
          # [text, default server_key_password] Password of the private keys, if they are encrypted.
          key_password: "${LISTENER_SSL_PEM_KEY_PASSWORD:server_key_password}"
          # [cert:key,cert:key,…, default empty] More certificates with their private keys, for
          # clients that request another host name (SNI).
          more_certs: "${LISTENER_SSL_PEM_MORE_CERTS:}"
          # [text, default empty] PEM file or folder with the CA certificates used to verify client
          # certificates. Required unless `client_auth` is `off`. If `cert_file` has no chain,
          # Sluice takes the intermediate certificates from here. In a folder, it reads the links of
          # `openssl rehash`, or else all `.pem` and `.crt` files.
          ca_file: "${LISTENER_SSL_PEM_CA:}"
          # [text, default empty] Revocation list file for the CAs in `ca_file`: PEM with one list
          # per CA, or DER with one list. If empty, no certificate is revoked. Neither are those of
          # a CA without a list.
          crl_file: "${LISTENER_SSL_PEM_CRL:}"
    netty:
      # [bytes, 128 to 268435460, default 10485760] Largest MQTT packet that a client can send. MQTT
      # 5 clients learn this limit from CONNACK. A larger packet ends the connection (MQTT 5: with
      # 0x95), and Sluice logs its topic and size.
      max_payload_size: "${SSL_NETTY_MAX_PAYLOAD_SIZE:10485760}"
      # [true or false, default true] Send TCP keep-alive probes on each connection.
      so_keep_alive: "${SSL_NETTY_SO_KEEPALIVE:true}"
      # [s, 0 to 600, default 5] Ignored; exists for compatibility with TBMQ. At shutdown, each
      # client always has up to 2 s to receive data already being sent.
      shutdown_timeout: "${SSL_NETTY_SHUTDOWN_TIMEOUT:5}"
  ws:
    # [true or false, default true] Accept MQTT over WebSocket, at the path `/mqtt`.
    enabled: "${LISTENER_WS_ENABLED:true}"
    # [IP address, default 0.0.0.0] IP address of the listener. `::` accepts both IPv4 and IPv6.
    bind_address: "${LISTENER_WS_BIND_ADDRESS:0.0.0.0}"
    # [port, 0 to 65535, default 8084] Port of the listener. 0 selects a free port, which appears in
    # the log.
    bind_port: "${LISTENER_WS_BIND_PORT:8084}"
    # [true or false, default false] Do not accept IPv4 at the address `::`.
    ipv6_only: "${LISTENER_WS_IPV6_ONLY:false}"
    # [true, false or empty, default empty] Expect a PROXY protocol header on this listener. If
    # empty, `listener.proxy_enabled` applies.
    proxy_enabled: "${MQTT_WS_PROXY_PROTOCOL_ENABLED:}"
    # [loopback, true, false or empty, default empty] Whether clients without credentials can
    # connect to this listener. If empty, `security.allow-anonymous` applies.
    allow_anonymous: "${LISTENER_WS_ALLOW_ANONYMOUS:}"
    # [providers such as basic,x509,scram, or none, or empty, default empty] Which of the enabled
    # authentication providers this listener uses. If empty, it uses all.
    auth_providers: "${LISTENER_WS_AUTH_PROVIDERS:}"
    # [text, default empty] The listener accepts only stored credentials with this realm. If empty,
    # it accepts those without a realm.
    realm: "${LISTENER_WS_REALM:}"
    # [text, default empty] Name of a credential whose topic rules apply to anonymous clients. If
    # empty, they can use all topics.
    anonymous_credential: "${LISTENER_WS_ANONYMOUS_CREDENTIAL:}"
    # [text, default empty] If anonymous clients are allowed, also accept clients with an unknown
    # user name, and apply the topic rules of the credential with this name.
    unverified_user_credential: "${LISTENER_WS_UNVERIFIED_USER_CREDENTIAL:}"
    # [true or false, default false] Replace the client ID with the user name.
    use_username_as_client_id: "${LISTENER_WS_USE_USERNAME_AS_CLIENT_ID:false}"
    # [text, default empty] Prefix for all topics of clients without a tenant, such as `site/`. It
    # can contain `$${username}/` and `$${clientid}/`.
    mount_point: "${LISTENER_WS_MOUNT_POINT:}"
    # [text, default empty] All clients belong to this tenant.
    tenant: "${LISTENER_WS_TENANT:}"
    # [text, default empty] The user name starts with the tenant and this text, as in `acme:alice`.
    tenant_separator: "${LISTENER_WS_TENANT_SEPARATOR:}"
    # [connections, 0 to 10000000, default 0] Maximum number of connections to this listener.
    # Further clients wait until another connection ends. 0 means no limit for this listener.
    max_connections: "${LISTENER_WS_MAX_CONNECTIONS:0}"
    # [true or false, default false] Read the client address from `X-Forwarded-For`, or else
    # `X-Real-IP`, in requests from `listener.proxy_trusted_networks`.
    forwarded_enabled: "${LISTENER_WS_FORWARDED_ENABLED:false}"
    # [https://name, https://name:port, … or *, default empty] The web pages that may connect, as
    # browsers name them in the `Origin` header. Other origins are refused with 403. Clients without
    # this header are not affected. If empty, all pages may connect, but those that were not loaded
    # from localhost need credentials, even with `allow_anonymous: true`. Such a page also counts as
    # remote, so `loopback` never admits it.
    allowed_origins: "${LISTENER_WS_ALLOWED_ORIGINS:}"
    # [true or false, default false] Accept clients at every path, not only at `/mqtt`.
    any_path: "${LISTENER_WS_ANY_PATH:false}"
    netty:
      # [any of mqtt, mqttv3.1, or *, default mqttv3.1,mqtt] Accepted WebSocket subprotocols.
      # Clients that offer both use `mqtt`. Clients that offer neither are refused with 400.
      sub_protocols: "${WS_NETTY_SUB_PROTOCOLS:mqttv3.1,mqtt}"
      # [bytes, 128 to 268435460, default 10485760] Largest MQTT packet that a client can send. MQTT
      # 5 clients learn this limit from CONNACK. A larger packet ends the connection (MQTT 5: with
      # 0x95), and Sluice logs its topic and size.
      max_payload_size: "${WS_NETTY_MAX_PAYLOAD_SIZE:10485760}"
      # [true or false, default true] Send TCP keep-alive probes on each connection.
      so_keep_alive: "${WS_NETTY_SO_KEEPALIVE:true}"
      # [s, 0 to 600, default 5] Ignored; exists for compatibility with TBMQ. At shutdown, each
      # client always has up to 2 s to receive data already being sent.
      shutdown_timeout: "${WS_NETTY_SHUTDOWN_TIMEOUT:5}"
  wss:
    # [true or false, default false] Accept MQTT over WebSocket and TLS, at the path `/mqtt`.
    enabled: "${LISTENER_WSS_ENABLED:false}"
    # [IP address, default 0.0.0.0] IP address of the listener. `::` accepts both IPv4 and IPv6.
    bind_address: "${LISTENER_WSS_BIND_ADDRESS:0.0.0.0}"
    # [port, 0 to 65535, default 8085] Port of the listener. 0 selects a free port, which appears in
    # the log.
    bind_port: "${LISTENER_WSS_BIND_PORT:8085}"
    # [true or false, default false] Do not accept IPv4 at the address `::`.
    ipv6_only: "${LISTENER_WSS_IPV6_ONLY:false}"
    # [true, false or empty, default empty] Expect a PROXY protocol header on this listener. If
    # empty, `listener.proxy_enabled` applies.
    proxy_enabled: "${MQTT_WSS_PROXY_PROTOCOL_ENABLED:}"
    # [loopback, true, false or empty, default empty] Whether clients without credentials can
    # connect to this listener. If empty, `security.allow-anonymous` applies.
    allow_anonymous: "${LISTENER_WSS_ALLOW_ANONYMOUS:}"
    # [providers such as basic,x509,scram, or none, or empty, default empty] Which of the enabled
    # authentication providers this listener uses. If empty, it uses all.
    auth_providers: "${LISTENER_WSS_AUTH_PROVIDERS:}"
    # [text, default empty] The listener accepts only stored credentials with this realm. If empty,
    # it accepts those without a realm.
    realm: "${LISTENER_WSS_REALM:}"
    # [text, default empty] Name of a credential whose topic rules apply to anonymous clients. If
    # empty, they can use all topics.
    anonymous_credential: "${LISTENER_WSS_ANONYMOUS_CREDENTIAL:}"
    # [text, default empty] If anonymous clients are allowed, also accept clients with an unknown
    # user name, and apply the topic rules of the credential with this name.
    unverified_user_credential: "${LISTENER_WSS_UNVERIFIED_USER_CREDENTIAL:}"
    # [true or false, default false] Replace the client ID with the user name.
    use_username_as_client_id: "${LISTENER_WSS_USE_USERNAME_AS_CLIENT_ID:false}"
    # [text, default empty] Prefix for all topics of clients without a tenant, such as `site/`. It
    # can contain `$${username}/` and `$${clientid}/`.
    mount_point: "${LISTENER_WSS_MOUNT_POINT:}"
    # [text, default empty] All clients belong to this tenant.
    tenant: "${LISTENER_WSS_TENANT:}"
    # [text, default empty] The user name starts with the tenant and this text, as in `acme:alice`.
    tenant_separator: "${LISTENER_WSS_TENANT_SEPARATOR:}"
    # [text, default empty] The host name that a client requests (SNI) is its tenant, a dot, and
    # this domain.
    tenant_domain: "${LISTENER_WSS_TENANT_DOMAIN:}"
    # [O, OU or empty, default empty] The field of the client certificate's subject that names the
    # tenant.
    tenant_certificate_field: "${LISTENER_WSS_TENANT_CERTIFICATE_FIELD:}"
    # [connections, 0 to 10000000, default 0] Maximum number of connections to this listener.
    # Further clients wait until another connection ends. 0 means no limit for this listener.
    max_connections: "${LISTENER_WSS_MAX_CONNECTIONS:0}"
    # [true or false, default false] Read the client address from `X-Forwarded-For`, or else
    # `X-Real-IP`, in requests from `listener.proxy_trusted_networks`.
    forwarded_enabled: "${LISTENER_WSS_FORWARDED_ENABLED:false}"
    # [https://name, https://name:port, … or *, default empty] The web pages that may connect, as
    # browsers name them in the `Origin` header. Other origins are refused with 403. Clients without
    # this header are not affected. If empty, all pages may connect, but those that were not loaded
    # from localhost need credentials, even with `allow_anonymous: true`. Such a page also counts as
    # remote, so `loopback` never admits it.
    allowed_origins: "${LISTENER_WSS_ALLOWED_ORIGINS:}"
    # [true or false, default false] Accept clients at every path, not only at `/mqtt`.
    any_path: "${LISTENER_WSS_ANY_PATH:false}"
    config:
      # [TLSv1.2 or TLSv1.3, default TLSv1.2] Lowest TLS version that clients can use.
      protocol: "${LISTENER_WSS_PROTOCOL:TLSv1.2}"
      # [names, default empty] Accepted cipher suites, separated by commas, for example
      # `TLS_AES_128_GCM_SHA256`. If empty, Sluice accepts all secure ones. If a name is unknown,
      # the error lists all valid names.
      enabled_cipher_suites: "${LISTENER_WSS_ENABLED_CIPHER_SUITES:}"
      # [off, requested or required, default off] `required`: each client needs a valid certificate.
      # `requested`: clients can connect without a certificate, but not with an invalid one. `off`:
      # Sluice does not request certificates.
      client_auth: "${LISTENER_WSS_CLIENT_AUTH:off}"
      credentials:
        # [PEM, default PEM] Format of the certificate and key files. docs/security.md explains how
        # to convert a Java key store (`KEYSTORE` in TBMQ).
        type: "${LISTENER_WSS_CREDENTIALS_TYPE:PEM}"
        pem:
          # [file, default ws_mqtt_server.pem] Certificate, followed by its chain. Sluice reloads
          # the certificate, key, CA and revocation list files when they change. If a new file is
          # invalid, Sluice logs a warning and keeps using the previous versions of all these files.
          cert_file: "${LISTENER_WSS_PEM_CERT:ws_mqtt_server.pem}"
          # [file, default ws_mqtt_server_key.pem] Private key of the certificate: PKCS#8
          # (optionally encrypted), PKCS#1 or SEC1.
          key_file: "${LISTENER_WSS_PEM_KEY:ws_mqtt_server_key.pem}"
          # [text, default server_key_password] Password of the private keys, if they are encrypted.
          key_password: "${LISTENER_WSS_PEM_KEY_PASSWORD:server_key_password}"
          # [cert:key,cert:key,…, default empty] More certificates with their private keys, for
          # clients that request another host name (SNI).
          more_certs: "${LISTENER_WSS_PEM_MORE_CERTS:}"
          # [text, default empty] PEM file or folder with the CA certificates used to verify client
          # certificates. Required unless `client_auth` is `off`. If `cert_file` has no chain,
          # Sluice takes the intermediate certificates from here. In a folder, it reads the links of
          # `openssl rehash`, or else all `.pem` and `.crt` files.
          ca_file: "${LISTENER_WSS_PEM_CA:}"
          # [text, default empty] Revocation list file for the CAs in `ca_file`: PEM with one list
          # per CA, or DER with one list. If empty, no certificate is revoked. Neither are those of
          # a CA without a list.
          crl_file: "${LISTENER_WSS_PEM_CRL:}"
    netty:
      # [any of mqtt, mqttv3.1, or *, default mqttv3.1,mqtt] Accepted WebSocket subprotocols.
      # Clients that offer both use `mqtt`. Clients that offer neither are refused with 400.
      sub_protocols: "${WSS_NETTY_SUB_PROTOCOLS:mqttv3.1,mqtt}"
      # [bytes, 128 to 268435460, default 10485760] Largest MQTT packet that a client can send. MQTT
      # 5 clients learn this limit from CONNACK. A larger packet ends the connection (MQTT 5: with
      # 0x95), and Sluice logs its topic and size.
      max_payload_size: "${WSS_NETTY_MAX_PAYLOAD_SIZE:10485760}"
      # [true or false, default true] Send TCP keep-alive probes on each connection.
      so_keep_alive: "${WSS_NETTY_SO_KEEPALIVE:true}"
      # [s, 0 to 600, default 5] Ignored; exists for compatibility with TBMQ. At shutdown, each
      # client always has up to 2 s to receive data already being sent.
      shutdown_timeout: "${WSS_NETTY_SHUTDOWN_TIMEOUT:5}"
  unix:
    # [true or false, default false] Accept MQTT over a UNIX socket, for clients on the same
    # machine.
    enabled: "${LISTENER_UNIX_ENABLED:false}"
    # [file, default mqtt.sock] Path of the socket file. If the file exists from an earlier run,
    # Sluice replaces it.
    path: "${LISTENER_UNIX_PATH:mqtt.sock}"
    # [permission bits, 000 to 777, default 660] Permissions of the socket file, which determine who
    # can connect.
    mode: "${LISTENER_UNIX_MODE:660}"
    # [true, false or empty, default empty] Expect a PROXY protocol header on this listener, and
    # trust it regardless of who sends it. If empty, `listener.proxy_enabled` applies.
    proxy_enabled: "${LISTENER_UNIX_PROXY_PROTOCOL_ENABLED:}"
    # [loopback, true, false or empty, default empty] Whether clients without credentials can
    # connect to this listener. If empty, `security.allow-anonymous` applies.
    allow_anonymous: "${LISTENER_UNIX_ALLOW_ANONYMOUS:}"
    # [providers such as basic,x509,scram, or none, or empty, default empty] Which of the enabled
    # authentication providers this listener uses. If empty, it uses all.
    auth_providers: "${LISTENER_UNIX_AUTH_PROVIDERS:}"
    # [text, default empty] The listener accepts only stored credentials with this realm. If empty,
    # it accepts those without a realm.
    realm: "${LISTENER_UNIX_REALM:}"
    # [text, default empty] Name of a credential whose topic rules apply to anonymous clients. If
    # empty, they can use all topics.
    anonymous_credential: "${LISTENER_UNIX_ANONYMOUS_CREDENTIAL:}"
    # [text, default empty] If anonymous clients are allowed, also accept clients with an unknown
    # user name, and apply the topic rules of the credential with this name.
    unverified_user_credential: "${LISTENER_UNIX_UNVERIFIED_USER_CREDENTIAL:}"
    # [true or false, default false] Replace the client ID with the user name.
    use_username_as_client_id: "${LISTENER_UNIX_USE_USERNAME_AS_CLIENT_ID:false}"
    # [text, default empty] Prefix for all topics of clients without a tenant, such as `site/`. It
    # can contain `$${username}/` and `$${clientid}/`.
    mount_point: "${LISTENER_UNIX_MOUNT_POINT:}"
    # [text, default empty] All clients belong to this tenant.
    tenant: "${LISTENER_UNIX_TENANT:}"
    # [text, default empty] The user name starts with the tenant and this text, as in `acme:alice`.
    tenant_separator: "${LISTENER_UNIX_TENANT_SEPARATOR:}"
    # [connections, 0 to 10000000, default 0] Maximum number of connections to this listener.
    # Further clients wait until another connection ends. 0 means no limit for this listener.
    max_connections: "${LISTENER_UNIX_MAX_CONNECTIONS:0}"
    # [bytes, 128 to 268435460, default 10485760] Largest MQTT packet that a client can send. MQTT 5
    # clients learn this limit from CONNACK. A larger packet ends the connection (MQTT 5: with
    # 0x95), and Sluice logs its topic and size.
    max_payload_size: "${LISTENER_UNIX_MAX_PAYLOAD_SIZE:10485760}"

# Shutdown.
actors:
  system:
    # [ms, 0 to 600000, default 15000] Time allowed for sessions to finish their work at shutdown. 0
    # ends them at once. Acknowledged messages are safe either way. A cluster node then waits for
    # its pending writes, first to APPLICATION queues and then to the logs, each for up to this time
    # or 15 seconds, whichever is longer. The deadline for the whole shutdown is this time plus 20
    # seconds, and can cut these waits short.
    disconnect-wait-timeout-ms: "${ACTORS_SYSTEM_DISCONNECT_WAIT_TIMEOUT_MS:15000}"
    # [clients per second, 0 to 1000000, default 500] At shutdown, a cluster node disconnects its
    # clients at this rate, so that they do not all reconnect to other nodes at once. It raises the
    # rate if needed to finish in 10 seconds. When an administrator drains a node, the same rate
    # applies, but is never raised. 0 disconnects all clients at once.
    disconnects-per-second: "${ACTORS_SYSTEM_DISCONNECTS_PER_SECOND:500}"

# The MQTT protocol. MQTT 3.x means 3.1 and 3.1.1.
mqtt:
  connect:
    # [ms, 100 to 600000, default 10000] Time allowed for a new connection to send a complete
    # CONNECT. Slower connections are closed.
    timeout-ms: "${MQTT_CONNECT_TIMEOUT_MS:10000}"
    # [ms, 1 to 600000, default 5000] Time allowed from a client's turn until its session is ready.
    # If it takes longer, the client is refused with 0x88 (MQTT 3.x: return code 3). In a reconnect
    # storm, the turn can come up to 30 seconds after authentication.
    claim-timeout-ms: "${MQTT_CONNECT_CLAIM_TIMEOUT_MS:5000}"
    # [ms, 0 to 60000, default 500] In a cluster, how long a CONNECT waits for a possible DISCONNECT
    # if the client is still connected to another node. Capped at half of `claim-timeout-ms`. While
    # that node is alive, the CONNECT also waits until it has handled the client's last packets, for
    # up to three quarters of `claim-timeout-ms`.
    disconnect-wait-ms: "${MQTT_CONNECT_DISCONNECT_WAIT_MS:500}"
  pre-connect-queue:
    # [packets, 0 to 65535, default 1000] Maximum number of packets that can arrive together with
    # the CONNECT. Clients that send more are refused with 0x97 (MQTT 3.x: return code 3), and their
    # packets are counted as dropped (`Quota exceeded`).
    max-size: "${MQTT_PRE_CONNECT_QUEUE_MAX_SIZE:1000}"
  # [messages, 1 to 65535, default 1000] Maximum number of QoS 1 and 2 messages that a client can
  # send before Sluice has acknowledged them (Receive Maximum). MQTT 5 clients that send more are
  # disconnected with 0x93.
  max-in-flight-msgs: "${MQTT_MAX_IN_FLIGHT_MSGS:1000}"
  # [sessions, 0 to 4294967295, default 0] Maximum number of sessions in the cluster, connected or
  # not. Further clients are refused with 0x97 (MQTT 3.x: return code 3). 0 means no limit.
  sessions-limit: "${MQTT_SESSIONS_LIMIT:0}"
  # [bytes, 0 to 1125899906842624, or auto, default auto] Limit on the estimated memory of all
  # sessions and subscriptions on this node. At this limit, new sessions are refused with 0x97 (MQTT
  # 3.x: return code 3), and new subscriptions with 0x97 (MQTT 3.x: 0x80). `auto` means a quarter of
  # the memory (docs/limits.md), and one client can then use at most half of the limit. 0 means no
  # limit. A session counts as 1 KiB and a subscription as 256 bytes, plus their IDs, filters and
  # Wills.
  sessions-max-bytes: "${MQTT_SESSIONS_MAX_BYTES:auto}"
  # [clients, 0 to 4294967295, default 0] Maximum number of persistent APPLICATION clients in the
  # cluster, connected or not. Further ones are refused with 0x97 (MQTT 3.x: return code 3). 0 means
  # no limit.
  application-clients-limit: "${MQTT_APPLICATION_CLIENTS_LIMIT:0}"
  sys-topics:
    # [s, 0 to 3600, default 10] How often the state of the broker is published under `$SYS/broker`
    # (docs/sys-topics.md). 0 means never.
    interval-seconds: "${MQTT_SYS_TOPICS_INTERVAL_SECONDS:10}"
  dropped-msg:
    # [true or false, default true] Count dropped messages by client, topic and reason for
    # `/api/dropped-messages`: up to 100,000 rows for 7 days, in memory. Metrics count them even if
    # this is `false`.
    enabled: "${MQTT_DROPPED_MSG_ENABLED:true}"
  # [text, default empty] Response Information for MQTT 5 clients that request it. If empty, Sluice
  # sends none.
  response-info: "${MQTT_RESPONSE_INFO:}"
  flow-control:
    # [true or false, default true] Exists only for compatibility with TBMQ. Sluice always respects
    # the Receive Maximum of a client; `false` only causes a warning.
    enabled: "${MQTT_FLOW_CONTROL_ENABLED:true}"
    # [s, 1 to 4294967295, default 600] How long QoS 1 and 2 messages of a non-persistent session
    # wait in memory while its client does not read, or has too many unacknowledged messages. When
    # the client can receive again, messages that have waited longer are dropped and counted as
    # `Inflight window exceeded`. Messages from the backlog of a shared group are never dropped in
    # this way, and messages of persistent sessions wait in their queues instead.
    ttl: "${MQTT_FLOW_CONTROL_TTL:600}"
    # [messages, 0 to 65535, default 10000] How many QoS 1 and 2 messages can wait in memory for one
    # non-persistent session. Further ones are dropped and counted as `Inflight window exceeded`, or
    # as `Channel not writable` if the client does not read. 0 means that none can wait.
    delayed-queue-max-size: "${MQTT_FLOW_CONTROL_DELAYED_QUEUE_MAX_SIZE:10000}"
    # [bytes, 1024 to 4294967295, default 16777216] Like `delayed-queue-max-size`, but in bytes. The
    # limit can be exceeded by one message.
    delayed-queue-max-bytes: "${MQTT_FLOW_CONTROL_DELAYED_QUEUE_MAX_BYTES:16777216}"
    # [bytes, 0 to 1099511627776, or auto, default auto] Like `delayed-queue-max-bytes`, but for all
    # sessions together. For each session, only the bytes above
    # `listener.write_buffer_high_water_mark` count. `auto` means an eighth of the memory, up to 256
    # MiB, and stalled clients then cannot use all of it.
    delayed-queue-total-bytes: "${MQTT_FLOW_CONTROL_DELAYED_QUEUE_TOTAL_BYTES:auto}"
    # [messages, 1 to 65535, default 65535] Maximum number of unacknowledged messages that Sluice
    # sends to an MQTT 3.x client. MQTT 5 clients choose this limit themselves (Receive Maximum).
    mqtt3x-receive-max: "${MQTT_FLOW_CONTROL_MQTT_3X_RECEIVE_MAX:65535}"
  keep-alive:
    # [s, 0 to 65535, default 600] Longest keep-alive interval of MQTT 5 clients. CONNACK assigns
    # this value to clients that request a longer one, or none. 0 means no limit.
    max-keep-alive: "${MQTT_KEEP_ALIVE_MAX_KEEP_ALIVE_SEC:600}"
  topic:
    # [levels, 0 to 65535, default 0] Maximum number of levels in a topic name or topic filter.
    # Topics with more levels are refused. 0 means no limit.
    max-segments-count: "${MQTT_TOPIC_MAX_SEGMENTS_COUNT:0}"
    # [aliases, 0 to 65535, default 10] Topic aliases per connection in each direction. 0 disables
    # them.
    alias-max: "${MQTT_TOPIC_ALIAS_MAX:10}"
    # [bytes, 0 to 65535, default 50] Minimum topic length at which Sluice uses an alias in outgoing
    # messages.
    min-length-for-alias-replacement: "${MQTT_TOPIC_MIN_LENGTH_FOR_ALIAS_REPLACEMENT:50}"
  subscription:
    # [true or false, default true] Allow clients to subscribe to `#`. If `false`, such
    # subscriptions are refused with 0x8F (MQTT 3.x: 0x80). Filters such as `a/#` and `+/#` remain
    # allowed.
    allow-root-multi-level-wildcard: "${MQTT_SUBSCRIPTION_ROOT_MULTI_LVL_WILDCARD:true}"
    # [a list of client IDs, which may end with *, default nodered*] If several subscriptions match
    # a message, these clients receive one copy for each Subscription Identifier, instead of one
    # copy with all of them. Node-RED with MQTT 5 needs this, so add its client ID if you have set
    # one.
    copy-per-identifier-clients: "${MQTT_SUBSCRIPTION_COPY_PER_IDENTIFIER_CLIENTS:nodered*}"
    # [subscriptions, 0 to 4294967295, default 0] Maximum number of subscriptions per client.
    # Further ones are refused with 0x97 (MQTT 3.x: 0x80). 0 means no limit.
    max-per-client: "${MQTT_SUBSCRIPTION_MAX_PER_CLIENT:0}"
    # [subscriptions, 0 to 4294967295, default 2000] Maximum number of subscriptions with a `+`
    # wildcard per client. Further ones are refused with 0x97 (MQTT 3.x: 0x80). Many such filters
    # can match the same message, which slows down routing for all clients. 0 means no limit.
    max-plus-filters: "${MQTT_SUBSCRIPTION_MAX_PLUS_FILTERS:2000}"
    # [subscriptions, 0 to 4294967295, default 256] Maximum number of shared subscriptions per
    # client. Further ones are refused with 0x97 (MQTT 3.x: 0x80). Each shared group gets its own
    # copy of a message, which needs memory during routing. 0 means no limit.
    max-shared-filters: "${MQTT_SUBSCRIPTION_MAX_SHARED_FILTERS:256}"
  replay:
    # [subscriptions, 0 to 4096, default 32] Maximum number of replays (`$stream/` and `$s/`
    # subscriptions) that run on one node. Further ones are refused with 0x97 (MQTT 3.x: 0x80). Each
    # replay reads the whole log, and needs a few MiB of memory. 0 turns replay off.
    max-per-node: "${MQTT_REPLAY_MAX_PER_NODE:32}"
    # [subscriptions, 0 to 4096, default 4] Maximum number of replays per client. Further ones are
    # refused with 0x97 (MQTT 3.x: 0x80).
    max-per-client: "${MQTT_REPLAY_MAX_PER_CLIENT:4}"
  shared-subscriptions:
    # [true or false, default true] Allow shared subscriptions. If `false`, MQTT 5 clients that try
    # to use them are disconnected with 0x9E, and MQTT 3.x clients receive 0x80. Existing ones
    # remain until their session ends.
    enabled: "${MQTT_SHARED_SUBSCRIPTIONS_ENABLED:true}"
    # [true or false, default true] Allow APPLICATION clients to use shared subscriptions that have
    # not been registered with `/api/app/shared/subs`. If `false`, as in TBMQ, such subscriptions
    # are refused with 0x8F (MQTT 3.x: 0x80).
    app-without-entity: "${MQTT_SHARED_SUBSCRIPTIONS_APP_WITHOUT_ENTITY:true}"
    # [true or false, default false] If `true`, an APPLICATION client receives no new messages of
    # its shared subscriptions while it is not writable, or while more than 1024 messages wait to be
    # sent to it. Other members receive them instead. If `false`, its share of the messages waits
    # for it. Members that are connected to other nodes are never skipped.
    app-leave-when-non-writable: "${MQTT_SHARED_SUBSCRIPTIONS_APP_LEAVE:false}"
    # [ROUND_ROBIN, STICKY, HASH_CLIENT, HASH_TOPIC, LEAST_INFLIGHT, default ROUND_ROBIN] Which
    # member of a shared subscription receives a message. `ROUND_ROBIN`: each in turn. `STICKY`:
    # always the same one, while it is connected and writable. `HASH_CLIENT` and `HASH_TOPIC`:
    # always the same one for each publisher or topic. `LEAST_INFLIGHT`: the one with the fewest
    # unacknowledged messages, as far as this node knows. Use `/api/app/shared/subs` to override
    # this for a group. Spellings such as `round-robin` are also accepted.
    processing-type: "${MQTT_SHARED_SUBSCRIPTIONS_PROCESSING_TYPE:ROUND_ROBIN}"
    # [true or false, default false] Skip members that are not writable (see
    # `listener.write_buffer_high_water_mark`). If `false`, QoS 1 and 2 messages wait for them, and
    # QoS 0 is dropped and counted. Applies only while at least one member is writable.
    skip-non-writable: "${MQTT_SHARED_SUBSCRIPTIONS_SKIP_NON_WRITABLE:false}"
  retain-msg:
    # [ms, 100 to 86400000, default 60000] How often Sluice deletes expired retained messages. They
    # are never sent, even before they are deleted.
    expiry-processing-period-ms: "${MQTT_RETAIN_MSG_EXPIRY_PROCESSING_PERIOD_MS:60000}"
    # [messages, 0 to 1125899906842624, or auto, default auto] Maximum number of retained messages.
    # At this limit, messages for new topics are refused with 0x97 (MQTT 3.x: the connection is
    # closed); QoS 0 is dropped and counted. `auto` means one per 4 KiB of memory (docs/limits.md),
    # and one client can then use at most half of the limit. 0 means no limit.
    max-count: "${MQTT_RETAIN_MSG_MAX_COUNT:auto}"
    # [bytes, 0 to 1125899906842624, or auto, default auto] Maximum total size of retained messages,
    # including topics and properties. A message that would exceed this limit is refused with 0x97
    # (MQTT 3.x: the connection is closed); QoS 0 is dropped and counted. `auto` means an eighth of
    # the memory (docs/limits.md), and one client can then use at most half of the limit. 0 means no
    # limit.
    max-bytes: "${MQTT_RETAIN_MSG_MAX_BYTES:auto}"
  delayed-publish:
    # [bytes, 0 to 1125899906842624, or auto, default auto] Maximum total size of the messages that
    # were published to `$delayed/<seconds>/<topic>` and are not due yet. Each counts about 450
    # bytes more than its size. Further ones are refused with 0x97 (MQTT 3.x: the connection is
    # closed); QoS 0 is dropped and counted. `auto` means 1/32 of the memory or the volume, up to
    # 128 MiB. 0 refuses all.
    max-bytes: "${MQTT_DELAYED_PUBLISH_MAX_BYTES:auto}"
    # [bytes, 0 to 1125899906842624, or auto, default auto] The part that one client, or one
    # tenant, may use. `auto` means a quarter.
    max-bytes-per-client: "${MQTT_DELAYED_PUBLISH_MAX_BYTES_PER_CLIENT:auto}"
  client-session-expiry:
    # [s, 0 to 4294967294, default 604800] Longest Session Expiry Interval of MQTT 5 clients.
    # CONNACK assigns this value to clients that request more. 0 means no limit.
    max-expiry-interval: "${MQTT_CLIENT_SESSION_EXPIRY_MAX_EXPIRY_INTERVAL:604800}"
    # [s, 0 to 4294967294, default 604800] How long Sluice keeps the persistent session of an
    # offline MQTT 3.x client. 0 means forever.
    ttl: "${MQTT_CLIENT_SESSION_EXPIRY_TTL:604800}"
  blocked-client:
    cleanup:
      # [min, 0 to 5256000, default 10080] How long an expired block stays in the list of blocked
      # clients.
      ttl: "${BLOCKED_CLIENT_CLEANUP_TTL_MINUTES:10080}"
  # [bytes, 37 to 65535, default 1024] Longest client ID. Longer ones are refused with 0x85 (MQTT
  # 3.x: return code 2). Raise this only for trusted clients, because the memory limits do not count
  # all copies of a client ID: 100,000 retained messages need 100 MB for IDs of 1024 bytes.
  max-client-id-bytes: "${MQTT_MAX_CLIENT_ID_BYTES:1024}"
  version-3-1:
    # [characters, 23 to 65535, default 1024] Longest client ID of an MQTT 3.1 client. Longer ones
    # are refused with return code 2. `mqtt.max-client-id-bytes` also applies to these clients.
    max-client-id-length: "${MQTT_3_1_MAX_CLIENT_ID_LENGTH:1024}"
  persistent-session:
    device:
      persisted-messages:
        # [messages, 1 to 100000000, default 10000] Maximum number of messages in the queue of a
        # persistent DEVICE client, excluding those in flight. When the queue is full, the oldest
        # messages are dropped and counted as `Queue limit exceeded`.
        limit: "${MQTT_PERSISTENT_SESSION_DEVICE_PERSISTED_MESSAGES_LIMIT:10000}"
        # [bytes, 1 to 1125899906842624, default 1073741824] In a cluster, a DEVICE queue above this
        # size also drops its oldest unsent messages.
        limit-bytes: "${MQTT_PERSISTENT_SESSION_DEVICE_PERSISTED_MESSAGES_LIMIT_BYTES:1073741824}"
        # [bytes, 0 to 1125899906842624, or auto, default auto] The queues of clients that keep
        # acknowledging messages can exceed `limit` by this many bytes in total (in a cluster, per
        # queue partition). `auto` is 0 if you have set `limit`. Otherwise it is 512 MiB, or less on
        # a single node with a small disk.
        burst-bytes: "${MQTT_PERSISTENT_SESSION_DEVICE_PERSISTED_MESSAGES_BURST_BYTES:auto}"
        # [s, 1 to 4294967295, default 604800] How long a message stays in the queue. The
        # publisher's Message Expiry Interval, if any, overrides this value.
        ttl: "${MQTT_PERSISTENT_SESSION_DEVICE_PERSISTED_MESSAGES_TTL:604800}"
  # Rate limits. These keys also work without the prefix `mqtt.`.
  rate-limits:
    incoming-publish:
      # [true or false, default false] Limit the rate of messages from each client. Above the limit,
      # messages are dropped and counted. MQTT 5 clients receive 0x97 for QoS 1 and 2, and MQTT 3.x
      # clients are disconnected.
      enabled: "${MQTT_INCOMING_RATE_LIMITS_ENABLED:false}"
      # [messages:seconds,bytes:N:seconds,…, default 10:1,300:60] Limits for the messages from one
      # client. `10:1` means 10 messages per second, and `bytes:5000:1` means 5000 bytes of topics,
      # properties and payloads per second. You can list up to four limits, and all of them apply.
      client-config: "${MQTT_INCOMING_RATE_LIMITS_CLIENT_CONFIG:10:1,300:60}"
    outgoing-publish:
      # [true or false, default false] Limit the rate of QoS 0 messages to each subscriber. Above
      # the limit, they are dropped and counted.
      enabled: "${MQTT_OUTGOING_RATE_LIMITS_ENABLED:false}"
      # [messages:seconds,bytes:N:seconds,…, default 10:1,300:60] Limits for the messages to one
      # subscriber. `10:1` means 10 messages per second, and `bytes:5000:1` means 5000 bytes of
      # topics, properties and payloads per second. You can list up to four limits, and all of them
      # apply.
      client-config: "${MQTT_OUTGOING_RATE_LIMITS_CLIENT_CONFIG:10:1,300:60}"
    device-persisted-messages:
      # [true or false, default false] Limit the total rate at which messages are added to the
      # queues of persistent DEVICE clients. Above the limit, they are dropped and counted. The
      # limit is not exact after a crash or the move of a partition.
      enabled: "${MQTT_DEVICE_PERSISTED_MSGS_RATE_LIMITS_ENABLED:false}"
      # [messages:seconds,messages:seconds,…, default 100:1,1000:60] Limits for the messages that
      # are added to these queues. All listed limits apply.
      config: "${MQTT_DEVICE_PERSISTED_MSGS_RATE_LIMITS_CONFIG:100:1,1000:60}"
    total:
      # [true or false, default false] Limit the total rate at which all nodes receive and deliver
      # messages (docs/limits.md). Above the limit, messages from clients are refused as with
      # `incoming-publish`, and messages to subscribers without a persistent session are dropped and
      # counted.
      enabled: "${MQTT_TOTAL_RATE_LIMITS_ENABLED:false}"
      # [messages:seconds,messages:seconds,…, default 1000:1,50000:60] Limits for the messages that
      # all nodes together receive and deliver. All listed limits apply.
      config: "${MQTT_TOTAL_RATE_LIMITS_CONFIG:1000:1,50000:60}"
      # [tokens, 0 to 4294967295, default 0] How many tokens (one per message) a node reserves from
      # the shared quota at a time. 0 means enough for a tenth of a second, but at least 1.
      block-size: "${MQTT_TOTAL_RATE_LIMITS_BLOCK_SIZE:0}"
      # [ms, 0 to 3600000, default 1000] How often a node returns its unused tokens to the shared
      # quota. 0 means never.
      lease-return-ms: "${MQTT_TOTAL_RATE_LIMITS_LEASE_RETURN_MS:1000}"

# Authentication and authorization (docs/security-credentials.md).
security:
  # [loopback, true or false, default loopback] Whether clients can connect without credentials.
  # `loopback`: only clients on the same machine, and only if no authentication provider is enabled.
  # `true`: all clients, except web pages of other machines that `allowed_origins` does not list.
  # Wrong credentials are still refused, but only if a provider is enabled. `false`: none.
  allow-anonymous: "${SECURITY_ALLOW_ANONYMOUS:loopback}"
  # [text, default empty] Optional YAML file with credentials, which Sluice applies at each start and
  # reload. All nodes of a cluster need the same file.
  credentials-file: "${SECURITY_CREDENTIALS_FILE:}"
  mqtt:
    # [a list of names, default basic,x509,jwt,http] Order in which Sluice asks the enabled
    # providers (`x509` is `security.mqtt.ssl`). The first to accept or refuse the client decides.
    # If none does, the client is refused, unless it has no credentials and `allow-anonymous` is
    # `true`. Administrators can change the providers and their order at run time. With the default
    # value, `database` comes last.
    auth-order: "${SECURITY_MQTT_AUTH_ORDER:basic,x509,jwt,http}"
    # [true or false, default false] Accept a client whose rules deny the topic of its Will, and
    # discard the Will. Otherwise, the client is refused.
    ignore-denied-will: "${SECURITY_MQTT_IGNORE_DENIED_WILL:false}"
    # [true or false, default false] If an MQTT 3.x client publishes to a denied or reserved topic,
    # acknowledge, discard and count the message. Otherwise, the client is disconnected.
    ignore-denied-publish: "${SECURITY_MQTT_IGNORE_DENIED_PUBLISH:false}"
    # [true or false, default true] A client needs permission for the topics before and after a
    # rewrite. If `false`, as in EMQX, its topic rules apply only to the topic that it has used.
    check-rewritten-topics: "${SECURITY_MQTT_CHECK_REWRITTEN_TOPICS:true}"
    basic:
      # [true or false, default false] Check user names, client IDs and passwords.
      enabled: "${SECURITY_MQTT_BASIC_ENABLED:false}"
      # [true or false, default false] Refuse the clients of a credential that has no password.
      # Otherwise, they can connect with any password.
      require-password: "${SECURITY_MQTT_BASIC_REQUIRE_PASSWORD:false}"
    ssl:
      # [true or false, default false] Authenticate clients by the common name in a certificate that
      # a TLS listener has verified.
      enabled: "${SECURITY_MQTT_SSL_ENABLED:false}"
    scram:
      # [true or false, default false] Allow MQTT 5 clients to authenticate with SCRAM-SHA-256 and
      # SCRAM-SHA-512.
      enabled: "${SECURITY_MQTT_SCRAM_ENABLED:false}"
    jwt:
      # [true or false, default false] Accept clients that send a valid JSON Web Token as their
      # password. Requires `secret`, `public-key-file` or `jwks-url`. The connection ends when the
      # token expires.
      enabled: "${SECURITY_MQTT_JWT_ENABLED:false}"
      # [secret, default empty] Shared secret for HS256, HS384 and HS512, at least 32 bytes. If
      # empty, such tokens are refused.
      secret: "${SECURITY_MQTT_JWT_SECRET:}"
      # [text, default empty] Optional PEM file with a public key to verify tokens (RSA, EC P-256 or
      # P-384, Ed25519).
      public-key-file: "${SECURITY_MQTT_JWT_PUBLIC_KEY_FILE:}"
      # [text, default empty] Optional HTTP or HTTPS URL of a JSON Web Key Set. Sluice loads it
      # periodically, and also when a token names an unknown key, but at most every 5 seconds.
      jwks-url: "${SECURITY_MQTT_JWT_JWKS_URL:}"
      # [text, default empty] PEM file with the CA certificates used to verify the server. If empty,
      # Sluice uses the system trust store.
      jwks-ca-file: "${SECURITY_MQTT_JWT_JWKS_CA_FILE:}"
      # [text, default empty] PEM file with the client certificate that Sluice presents to the
      # server, followed by its chain.
      jwks-cert-file: "${SECURITY_MQTT_JWT_JWKS_CERT_FILE:}"
      # [text, default empty] PEM file with the private key of the client certificate.
      jwks-key-file: "${SECURITY_MQTT_JWT_JWKS_KEY_FILE:}"
      # [text, default empty] User name for the server at `jwks-url`. If empty, Sluice sends none.
      jwks-username: "${SECURITY_MQTT_JWT_JWKS_USERNAME:}"
      # [secret, default empty] Password for the server at `jwks-url`.
      jwks-password: "${SECURITY_MQTT_JWT_JWKS_PASSWORD:}"
      # [name:value;name:value;…, default empty] Additional headers for each request.
      jwks-headers: "${SECURITY_MQTT_JWT_JWKS_HEADERS:}"
      # [ms, 1000 to 86400000, default 300000] How often Sluice loads the key set. If the server is
      # unavailable, Sluice keeps the previous keys. Removing a key disconnects its clients.
      jwks-refresh-ms: "${SECURITY_MQTT_JWT_JWKS_REFRESH_MS:300000}"
      # [text, default empty] Required value of the `iss` claim. If empty, any value is accepted.
      issuer: "${SECURITY_MQTT_JWT_ISSUER:}"
      # [text, default empty] Value that the `aud` claim must contain. If empty, a token with this
      # claim is refused. `*` accepts any audience.
      audience: "${SECURITY_MQTT_JWT_AUDIENCE:}"
      # [text, default empty] Claim that must be equal to the client ID. If empty, the client ID is
      # not checked.
      client-id-claim: "${SECURITY_MQTT_JWT_CLIENT_ID_CLAIM:}"
      # [text, default empty] Claim that must be equal to the user name. If empty, the user name is
      # not checked.
      username-claim: "${SECURITY_MQTT_JWT_USERNAME_CLAIM:}"
      # [text, default empty] Claim that names the client's tenant. If this is set, every token
      # needs the claim.
      tenant-claim: "${SECURITY_MQTT_JWT_TENANT_CLAIM:}"
      # [text, default empty] Claim that contains the type of the client, `DEVICE` or `APPLICATION`.
      # If empty, or if the token has no such claim, the client is a DEVICE client.
      client-type-claim: "${SECURITY_MQTT_JWT_CLIENT_TYPE_CLAIM:}"
      # [text, default empty] Claim that contains a list of regular expressions for the topics to
      # which the client can publish. If this or `sub-rules-claim` is set, Sluice denies everything
      # that the token does not allow. Name a nested claim with dots, as in `realm_access.roles`.
      pub-rules-claim: "${SECURITY_MQTT_JWT_PUB_RULES_CLAIM:}"
      # [text, default empty] Like `pub-rules-claim`, but for the topics to which the client can
      # subscribe.
      sub-rules-claim: "${SECURITY_MQTT_JWT_SUB_RULES_CLAIM:}"
      # [true or false, default false] Deny all topics if no claim for rules is configured.
      # Otherwise, such a token allows all topics.
      require-rules: "${SECURITY_MQTT_JWT_REQUIRE_RULES:false}"
      # [text, default empty] Claim with topic rules in EMQX's format, usually `acl`. If this is
      # set, the claim `is_superuser` allows all topics, and `rules-after` and `no-match` replace
      # the three settings above.
      acl-claim: "${SECURITY_MQTT_JWT_ACL_CLAIM:}"
      # [a JSON list of rules, default empty] Topic rules that follow those in `acl-claim`, in the
      # same format.
      rules-after: "${SECURITY_MQTT_JWT_RULES_AFTER:}"
      # [deny or allow, default deny] With `acl-claim`, the decision for a topic that no rule
      # matches.
      no-match: "${SECURITY_MQTT_JWT_NO_MATCH:deny}"
    http:
      # [true or false, default false] Ask an HTTP service whether a client can connect. Requires
      # `url`.
      enabled: "${SECURITY_MQTT_HTTP_ENABLED:false}"
      # [text, default empty] HTTP or HTTPS URL of the service. The part after the host can contain
      # `$${clientId}`, `$${username}`, `$${password}`, `$${commonName}` and `$${ipAddress}`. With a
      # single `$`, they would be environment variables. Sluice skips the service for a client if a
      # value inserted into the path is empty, is only slashes, or contains the segment `.` or `..`.
      url: "${SECURITY_MQTT_HTTP_URL:}"
      # [POST, GET or PUT, default POST] HTTP method. `GET` requests have no body, except in the
      # dialects of go-auth.
      method: "${SECURITY_MQTT_HTTP_METHOD:POST}"
      # [text, default empty] Request body, with the same placeholders as `url`. If empty, Sluice
      # sends a JSON object with all five values.
      body: "${SECURITY_MQTT_HTTP_BODY:}"
      # [text, default application/json] Content type of the body. Sluice escapes the values for
      # JSON and for forms, but not for other types.
      content-type: "${SECURITY_MQTT_HTTP_CONTENT_TYPE:application/json}"
      # [name:value;name:value;…, default empty] Additional headers for each request. Write `\;` for
      # a semicolon in a value.
      headers: "${SECURITY_MQTT_HTTP_HEADERS:}"
      # [text, default empty] User name for the service. If empty, Sluice sends none.
      username: "${SECURITY_MQTT_HTTP_USERNAME:}"
      # [secret, default empty] Password for the service.
      password: "${SECURITY_MQTT_HTTP_PASSWORD:}"
      # [text, default empty] PEM file with the CA certificates used to verify the server. If empty,
      # Sluice uses the system trust store.
      ca-file: "${SECURITY_MQTT_HTTP_CA_FILE:}"
      # [text, default empty] PEM file with the client certificate that Sluice presents to the
      # server, followed by its chain.
      cert-file: "${SECURITY_MQTT_HTTP_CERT_FILE:}"
      # [text, default empty] PEM file with the private key of the client certificate.
      key-file: "${SECURITY_MQTT_HTTP_KEY_FILE:}"
      # [ms, 10 to 60000, default 5000] Time limit for a request. If three requests in a row time
      # out or cannot connect, Sluice does not call the service for one second, and refuses clients
      # that depend on it with 0x88 (MQTT 3.x: return code 3).
      read-timeout-ms: "${SECURITY_MQTT_HTTP_READ_TIMEOUT_MS:5000}"
      # [requests, 1 to 10000, default 100] Maximum number of concurrent requests. Further clients
      # wait for up to 10 seconds. At most 4096 clients (2048 per address) can be waiting or have a
      # request in progress. Others are refused with 0x89 (MQTT 3.x: return code 3).
      max-parallel-requests: "${SECURITY_MQTT_HTTP_MAX_PARALLEL_REQUESTS:100}"
      # [KB, 1 to 1024, default 64] Maximum response size. Sluice ignores larger responses, as if
      # the service had not answered.
      max-response-size-kb: "${SECURITY_MQTT_HTTP_MAX_RESPONSE_SIZE_KB:64}"
      # [true or false, default false] Deny all topics if the response has no `authRules`.
      # Otherwise, such a response allows all topics.
      require-rules: "${SECURITY_MQTT_HTTP_REQUIRE_RULES:false}"
      # [text, default empty] Field of the response that names the client's tenant, such as
      # `client_attrs.tns`. If this is set, every response needs the field. In a request,
      # `$${tenant}` is the tenant that the client names.
      tenant-field: "${SECURITY_MQTT_HTTP_TENANT_FIELD:}"
      # [sluice, tbmq, emqx, go-auth-status, go-auth-text or go-auth-json, default sluice] `tbmq` is
      # like `sluice`, but accepts a client if the response is empty. With `emqx`, Sluice reads
      # responses as EMQX does, and `headers` can contain placeholders (docs/migration-emqx.md). The
      # last three are the response modes of mosquitto-go-auth. In the last four, `rules-after` and
      # `no-match` replace `require-rules`.
      dialect: "${SECURITY_MQTT_HTTP_DIALECT:sluice}"
      # [a JSON list of rules, default empty] In the dialects of EMQX and go-auth, topic rules in
      # EMQX's format that follow any `acl` of a response.
      rules-after: "${SECURITY_MQTT_HTTP_RULES_AFTER:}"
      # [deny or allow, default deny] In the dialects of EMQX and go-auth, the decision for a topic
      # that no rule matches.
      no-match: "${SECURITY_MQTT_HTTP_NO_MATCH:deny}"
      # [ms, 0 to 86400000, default 30000] How long a decision is reused for the same client ID,
      # credentials and IP address. The cache holds 10,000 clients. 0 disables the cache.
      cache-ttl-ms: "${SECURITY_MQTT_HTTP_CACHE_TTL_MS:30000}"
    topic-service:
      # [text, default empty] HTTP or HTTPS URL of a service that decides about the topics that none
      # of a client's own rules matches (docs/security-credentials.md). The part after the host can
      # contain `$${clientId}`, `$${username}`, `$${commonName}`, `$${ipAddress}`, `$${tenant}`,
      # `$${topic}`, `$${qos}`, `$${retain}`, `$${action}` (`publish` or `subscribe`) and
      # `$${access}` (the dialect's number for the action).
      url: "${SECURITY_MQTT_TOPIC_SERVICE_URL:}"
      # [names of listeners, default empty] The listeners for whose clients Sluice asks the service.
      # If empty, all.
      listeners: "${SECURITY_MQTT_TOPIC_SERVICE_LISTENERS:}"
      # [emqx, go-auth-status, go-auth-text or go-auth-json, default emqx] The broker or plugin for
      # which the service was written. The last three are the response modes of mosquitto-go-auth.
      dialect: "${SECURITY_MQTT_TOPIC_SERVICE_DIALECT:emqx}"
      # [POST, GET or PUT, default POST] HTTP method. `GET` requests have no body, except in the
      # dialects of go-auth.
      method: "${SECURITY_MQTT_TOPIC_SERVICE_METHOD:POST}"
      # [text, default empty] Request body, with the same placeholders as `url`. If empty, Sluice
      # sends a JSON object with all values except `access`.
      body: "${SECURITY_MQTT_TOPIC_SERVICE_BODY:}"
      # [text, default application/json] Content type of the body. Sluice escapes the values for
      # JSON and for forms, but not for other types.
      content-type: "${SECURITY_MQTT_TOPIC_SERVICE_CONTENT_TYPE:application/json}"
      # [name:value;name:value;…, default empty] Additional headers for each request. In the dialect
      # `emqx`, they can contain placeholders.
      headers: "${SECURITY_MQTT_TOPIC_SERVICE_HEADERS:}"
      # [text, default empty] In the dialects of go-auth, the path at which the service says whether
      # a user may use all topics. Sluice asks there after a denial.
      superuser-path: "${SECURITY_MQTT_TOPIC_SERVICE_SUPERUSER_PATH:}"
      # [text, default empty] PEM file with the CA certificates used to verify the server. If empty,
      # Sluice uses the system trust store.
      ca-file: "${SECURITY_MQTT_TOPIC_SERVICE_CA_FILE:}"
      # [text, default empty] PEM file with the client certificate that Sluice presents to the
      # server, followed by its chain.
      cert-file: "${SECURITY_MQTT_TOPIC_SERVICE_CERT_FILE:}"
      # [text, default empty] PEM file with the private key of the client certificate.
      key-file: "${SECURITY_MQTT_TOPIC_SERVICE_KEY_FILE:}"
      # [ms, 10 to 60000, default 5000] Time limit for a request, and for the wait before it. A node
      # has up to 128 requests in flight, and 32 for one tenant.
      read-timeout-ms: "${SECURITY_MQTT_TOPIC_SERVICE_READ_TIMEOUT_MS:5000}"
      # [ms, 0 to 86400000, default 60000] How long a node reuses the answer to an equal request.
      # The cache holds up to 100,000 answers. 0 disables it.
      cache-ttl-ms: "${SECURITY_MQTT_TOPIC_SERVICE_CACHE_TTL_MS:60000}"
      # [a JSON list of rules, default empty] Rules in EMQX's format for the topics that the service
      # ignores.
      rules-after: "${SECURITY_MQTT_TOPIC_SERVICE_RULES_AFTER:}"
      # [deny or allow, default deny] The decision for an ignored topic that none of these rules
      # matches.
      no-match: "${SECURITY_MQTT_TOPIC_SERVICE_NO_MATCH:deny}"
    database:
      # [true or false, default false] Read passwords and topic rules from PostgreSQL, MySQL or
      # Redis (docs/database-logins.md). Requires `url`.
      enabled: "${SECURITY_MQTT_DATABASE_ENABLED:false}"
      # [text, default empty] `postgres://HOST:PORT/DATABASE`, `mysql://HOST:PORT/DATABASE` or
      # `redis://HOST:PORT/NUMBER`, without a user name or a password.
      url: "${SECURITY_MQTT_DATABASE_URL:}"
      # [text, default empty] User name for the database. It needs only the right to read.
      username: "${SECURITY_MQTT_DATABASE_USERNAME:}"
      # [secret, default empty] Password for the database.
      password: "${SECURITY_MQTT_DATABASE_PASSWORD:}"
      # [off, verify, verify-ca or unverified, default off] `verify` checks the server's certificate
      # and its name, `verify-ca` only the certificate, and `unverified` only encrypts. Other
      # clients call `verify` `verify-full`, and `unverified` `require` or `skip-verify`.
      tls: "${SECURITY_MQTT_DATABASE_TLS:off}"
      # [text, default empty] Name in the server's certificate. If empty, it is the host in `url`.
      tls-server-name: "${SECURITY_MQTT_DATABASE_TLS_SERVER_NAME:}"
      # [text, default empty] PEM file with the CA certificates used to verify the server. If empty,
      # Sluice uses the system trust store.
      ca-file: "${SECURITY_MQTT_DATABASE_CA_FILE:}"
      # [text, default empty] PEM file with the client certificate that Sluice presents to the
      # server, followed by its chain.
      cert-file: "${SECURITY_MQTT_DATABASE_CERT_FILE:}"
      # [text, default empty] PEM file with the private key of the client certificate.
      key-file: "${SECURITY_MQTT_DATABASE_KEY_FILE:}"
      # [emqx, go-auth or vernemq, default emqx] The broker or plugin for which the tables and
      # queries were written.
      convention: "${SECURITY_MQTT_DATABASE_CONVENTION:emqx}"
      # [text, default empty] Query or Redis command that returns a client's password hash. For
      # `emqx`, it can contain `$${username}`, `$${clientid}`, `$${cert_common_name}`,
      # `$${peerhost}` and `$${password}`. Leave all queries empty for `vernemq`, and for `go-auth`
      # with Redis.
      login-query: "${SECURITY_MQTT_DATABASE_LOGIN_QUERY:}"
      # [text, default empty] Optional query that returns true or a positive number for a client
      # that can use all topics.
      superuser-query: "${SECURITY_MQTT_DATABASE_SUPERUSER_QUERY:}"
      # [text, default empty] Query or Redis command that returns a client's topic rules. Without
      # it and without other rules, `go-auth` allows all topics.
      rules-query: "${SECURITY_MQTT_DATABASE_RULES_QUERY:}"
      # [true or false, default true] Exempt superusers from topic rules.
      superusers: "${SECURITY_MQTT_DATABASE_SUPERUSERS:true}"
      # [auto, plain, md5, sha, sha256, sha512, bcrypt or pbkdf2, default auto] Format of the
      # password hashes. `auto` accepts those that name their format, such as bcrypt, and all those
      # of `go-auth` and `vernemq`. The other values are EMQX's.
      hash: "${SECURITY_MQTT_DATABASE_HASH:auto}"
      # [prefix, suffix or disable, default prefix] Where `plain`, `md5` and the SHA hashes add the
      # column `salt` to the password.
      salt-position: "${SECURITY_MQTT_DATABASE_SALT_POSITION:prefix}"
      # [base64 or utf-8, default base64] Encoding of the salt within the PBKDF2 hashes of
      # mosquitto-go-auth, as in its `hasher_salt_encoding`.
      salt-encoding: "${SECURITY_MQTT_DATABASE_SALT_ENCODING:base64}"
      # [md5, sha, sha224, sha256, sha384 or sha512, default sha256] Hash function if `hash` is
      # `pbkdf2`.
      pbkdf2-mac: "${SECURITY_MQTT_DATABASE_PBKDF2_MAC:sha256}"
      # [iterations, 1 to 1000000, default 4096] Iterations if `hash` is `pbkdf2`.
      pbkdf2-iterations: "${SECURITY_MQTT_DATABASE_PBKDF2_ITERATIONS:4096}"
      # [deny or allow, default deny] The decision for a topic that no rule matches.
      no-match: "${SECURITY_MQTT_DATABASE_NO_MATCH:deny}"
      # [a JSON array, default empty] Rules in EMQX's format that precede those of the database.
      rules-before: "${SECURITY_MQTT_DATABASE_RULES_BEFORE:}"
      # [a JSON array, default empty] Rules in EMQX's format that follow those of the database.
      rules-after: "${SECURITY_MQTT_DATABASE_RULES_AFTER:}"
      # [text, default empty] For `vernemq`: only rows with this mountpoint count.
      mountpoint: "${SECURITY_MQTT_DATABASE_MOUNTPOINT:}"
      # [text, default empty] For `emqx`: the column of the login query that names the client's
      # tenant. If this is set, every row needs a tenant. In a query or as the mountpoint,
      # `$${tenant}` is the tenant that the client names.
      tenant-column: "${SECURITY_MQTT_DATABASE_TENANT_COLUMN:}"
      # [ms, 10 to 60000, default 5000] Time limit for a query, including the wait for a connection.
      # After it, the client is refused with 0x88 (MQTT 3.x: return code 3).
      timeout-ms: "${SECURITY_MQTT_DATABASE_TIMEOUT_MS:5000}"
      # [connections, 1 to 256, default 8] Maximum number of connections from each node to the
      # database. Up to 16,384 queries can wait for them.
      pool-size: "${SECURITY_MQTT_DATABASE_POOL_SIZE:8}"
      # [ms, 0 to 86400000, default 0] How long logins reuse the answer to a rules query. The
      # password hash is always read again. The cache holds 16 MiB. 0 disables it.
      cache-ttl-ms: "${SECURITY_MQTT_DATABASE_CACHE_TTL_MS:0}"
      # [ms, 0 to 86400000, default 300000] How often Sluice reads the rows of a connected client
      # again. 0 means never.
      recheck-interval-ms: "${SECURITY_MQTT_DATABASE_RECHECK_INTERVAL_MS:300000}"
      # [clients per second, 1 to 100000, default 100] Maximum rate of these checks on each node.
      # With the default interval, raise it for more than 30,000 clients on a node.
      recheck-rate: "${SECURITY_MQTT_DATABASE_RECHECK_RATE:100}"
  # Password checks use Argon2id and separate threads, so that they do not delay connected clients.
  # Up to 4096 checks can wait, for up to 10 seconds, and client addresses are served round-robin.
  # When the queue is full, the newest check from the address with the most pending checks is
  # refused with 0x89 (MQTT 3.x: return code 3).
  password-hashing:
    # [threads, 0 to 64, default 0] Threads that check passwords and signatures. 0 means the number
    # of processors minus 1, but no more than fit into an eighth of the memory, and at least 1.
    threads: "${SECURITY_PASSWORD_HASHING_THREADS:0}"
    # [KiB, 8 to 1048576, default 19456] Memory used to hash one password. Does not affect existing
    # passwords.
    memory-kib: "${SECURITY_PASSWORD_HASHING_MEMORY_KIB:19456}"
    # [passes, 1 to 100, default 2] Number of passes that Argon2id makes over its memory. Does not
    # affect existing passwords.
    iterations: "${SECURITY_PASSWORD_HASHING_ITERATIONS:2}"
  # Fast logins let a whole fleet reconnect within seconds (docs/security.md).
  fast-login:
    # [true or false, default true] Store a keyed hash beside each client's password hash, so that
    # logins need no Argon2id after a restart. `false` deletes the stored keyed hashes.
    enabled: "${SECURITY_FAST_LOGIN_ENABLED:true}"
    # [secret, default empty] The key of the keyed hashes: at least 32 random characters, the same
    # on all nodes. If empty, Sluice uses `key-file`.
    secret: "${SECURITY_FAST_LOGIN_SECRET:}"
    # [text, default empty] File with the key, which Sluice creates if necessary. If empty, a single
    # node uses `login.key` in its data folder, and a cluster has no key.
    key-file: "${SECURITY_FAST_LOGIN_KEY_FILE:}"
  admin:
    # [text, default admin] User name of the first administrator.
    username: "${SECURITY_ADMIN_USERNAME:admin}"
    # [secret, default empty] Password of this administrator. Sluice applies it at each start, so it
    # can also reset a lost password. If empty, Sluice generates a password at the first start, and
    # prints it once on standard output.
    password: "${SECURITY_ADMIN_PASSWORD:}"
  oidc:
    # [URL, default empty] The OpenID Connect provider at which administrators can log in. If empty,
    # there is no single sign-on.
    issuer: "${SECURITY_OIDC_ISSUER:}"
    # [text, default empty] The ID under which Sluice is registered at the provider.
    client-id: "${SECURITY_OIDC_CLIENT_ID:}"
    # [secret, default empty] The secret of that client. Leave it empty for a public client.
    client-secret: "${SECURITY_OIDC_CLIENT_SECRET:}"
    # [auto, basic or post, default auto] How to send the secret: as `client_secret_basic` or
    # `client_secret_post`. `auto` prefers the first, if the provider offers it. Set it if the
    # provider answers `invalid_client` although the secret is right.
    client-authentication: "${SECURITY_OIDC_CLIENT_AUTHENTICATION:auto}"
    # [URL, default empty] The address at which browsers reach the console, exactly as registered at
    # the provider.
    redirect-uri: "${SECURITY_OIDC_REDIRECT_URI:}"
    # [text, default openid profile email] The scopes to request. Some providers send groups only
    # with the scope `groups`.
    scopes: "${SECURITY_OIDC_SCOPES:openid profile email}"
    # [text, default preferred_username] The claim that names the user in the audit log. If it is
    # missing, Sluice uses `email` or `sub`.
    username-claim: "${SECURITY_OIDC_USERNAME_CLAIM:preferred_username}"
    # [text, default groups] The claim with the groups or roles of the user. It can be a path, such
    # as `realm_access.roles`.
    roles-claim: "${SECURITY_OIDC_ROLES_CLAIM:groups}"
    # [names, default empty] The values of that claim that make a user an administrator.
    administrator-roles: "${SECURITY_OIDC_ADMINISTRATOR_ROLES:}"
    # [names, default empty] The values that make a user a viewer. Users with neither role cannot
    # log in.
    viewer-roles: "${SECURITY_OIDC_VIEWER_ROLES:}"
    # [text, default empty] PEM file with the CA certificates of the provider. If empty, Sluice uses
    # those of the system.
    ca-file: "${SECURITY_OIDC_CA_FILE:}"
  unauth-clients:
    # [true or false, default true] Record refused clients for administrators: up to 10,000 clients,
    # for three days.
    enabled: "${SECURITY_UNAUTH_CLIENTS_ENABLED:true}"
  jwt:
    # [s, 60 to 31536000, default 9000] How long the login of an administrator is valid.
    tokenExpirationTime: "${JWT_TOKEN_EXPIRATION_TIME:9000}"
    # [s, 60 to 31536000, default 604800] How long an administrator can renew the login without a
    # password.
    refreshTokenExpTime: "${JWT_REFRESH_TOKEN_EXPIRATION_TIME:604800}"
    # [secret, default empty] Key that signs the tokens of administrators: base64 of at least 64
    # bytes. If empty, Sluice generates a key, which backups leave out. TBMQ's
    # `tokenSigningKey` is ignored because its default is public.
    signing-key: "${SECURITY_JWT_SIGNING_KEY:}"

# Integrations, which send messages to other systems (docs/integrations.md).
integrations:
  # [true or false, default true] Allow integrations to connect to this machine and to private
  # networks. If `false`, they can reach only public addresses, and Kafka integrations are disabled.
  # The limit also applies to authentication providers and the webhook for problems, if they are
  # configured through the REST API.
  allow-local-network-hosts: "${INTEGRATIONS_ALLOW_LOCAL_NETWORK_HOSTS:true}"
  files:
    # [text, default empty] Folder under which integrations may write files. If empty, they cannot
    # write files.
    path: "${INTEGRATIONS_FILES_PATH:}"

# The list of problems, and notifications about them (docs/problems.md).
problems:
  # [s, 1 to 3600, default 300] How long an event, such as a dropped message or a refused login,
  # counts towards a problem.
  window-s: "${PROBLEMS_WINDOW_S:300}"
  # [bytes, 1 to 1125899906842624, or auto, default auto] Report a problem when the node uses this
  # much memory. `auto` means 90 % of the memory of the machine or container.
  memory-bytes: "${PROBLEMS_MEMORY_BYTES:auto}"
  # [bytes, 0 to 1125899906842624, or auto, default auto] Report a problem when the data folder has
  # less free space than this. `auto` means 10 % of the volume, up to 2 GiB.
  disk-free-bytes: "${PROBLEMS_DISK_FREE_BYTES:auto}"
  # [s, 1 to 86400, default 60] Report a problem when a starting node still waits for Kafka or Redis
  # after this time. Loading its data may take ten times as long.
  startup-wait-s: "${PROBLEMS_STARTUP_WAIT_S:60}"
  webhook:
    # [secret, default empty] Sluice posts to this URL when a problem begins, becomes critical or
    # clears. It overrides a webhook from the console. Use the same URL on all nodes.
    url: "${PROBLEMS_WEBHOOK_URL:}"
    # [auto, slack, teams, discord or google-chat, default auto] The format of the notifications.
    # `auto` chooses by the host of the URL, and means `slack` for any other host.
    format: "${PROBLEMS_WEBHOOK_FORMAT:auto}"
    # [text, default empty] PEM file with the certificate authorities to trust. If empty, Sluice
    # trusts those of the operating system.
    ca-file: "${PROBLEMS_WEBHOOK_CA_FILE:}"
    # [warning or critical, default warning] The lowest severity that is sent.
    min-severity: "${PROBLEMS_WEBHOOK_MIN_SEVERITY:warning}"

# The event history and audit log, which the console and the REST API show.
history:
  # [events, 1 to 100000000, or auto, default auto] Maximum number of client events to keep. The
  # same limit applies to audit log entries. 100,000 events need about 20 MB of memory on each node.
  # `auto` means one per 4 KiB of memory, up to 200,000.
  max-events: "${HISTORY_MAX_EVENTS:auto}"
  # [days, 1 to 365, default 7] How long events are kept. Older events are not shown.
  ttl-days: "${HISTORY_TTL_DAYS:7}"
  messages:
    # [auto, true or false, default auto] Whether Sluice keeps past messages, to browse, explain and
    # replay them (docs/history.md). With `auto`, history is on in a new installation and off in an
    # upgraded one, and administrators can change it and the following settings at run time. With
    # `true` or `false`, only the configuration counts.
    enabled: "${HISTORY_MESSAGES_ENABLED:auto}"
    # [s, 1 to 315360000, default 86400] How long past messages are kept.
    max-age-seconds: "${HISTORY_MESSAGES_MAX_AGE_SECONDS:86400}"
    # [bytes, 1048576 to 1099511627776, or auto, default auto] Maximum size of the history. `auto`
    # means 256 MiB, but at most 1/16 of a single node's volume.
    max-bytes: "${HISTORY_MESSAGES_MAX_BYTES:auto}"
    # [text, default empty] Comma-separated topic filters that the history hides. Their messages
    # stay on disk as long as all others, and count towards its size.
    excluded-topics: "${HISTORY_MESSAGES_EXCLUDED_TOPICS:}"

# Log output, on standard error.
logging:
  # [log filter, default empty] What is logged, for example `warn` or `info,sluice_session=debug`.
  # If empty, the variable `RUST_LOG` applies, or else `info`.
  level: "${LOGGING_LEVEL:}"
  # [text or json, default text] `text`: human-readable, with colours in a terminal unless
  # `NO_COLOR` is set. `json`: one object per line, with `timestamp`, `level`, `target`, `message`
  # and the fields of the event.
  format: "${LOGGING_FORMAT:text}"
  # [lines, 0 to 60000, default 600] Maximum number of disconnects logged per minute, each with its
  # reason. The next line logged reports how many were omitted. 0 disables these lines.
  disconnects-per-minute: "${LOGGING_DISCONNECTS_PER_MINUTE:600}"

# Totals in the log output.
stats:
  # [true or false, default true] Periodically log the total number of clients, subscriptions and
  # messages.
  enabled: "${STATS_ENABLED:true}"
  # [ms, 1000 to 86400000, default 60000] How often the totals are logged.
  print-interval-ms: "${STATS_PRINT_INTERVAL_MS:60000}"

# Redis, for `storage.type: cluster`. It caches queued messages, and stores the event history and
# the tokens of cluster-wide rate limits.
redis:
  connection:
    # [standalone, sentinel or cluster, default standalone] `standalone`: a single Redis server.
    # `sentinel`: the master that Redis Sentinel reports. `cluster`: a Redis Cluster.
    type: "${REDIS_CONNECTION_TYPE:standalone}"
  standalone:
    # [host name or IP address, default localhost] Host of a single Redis server.
    host: "${REDIS_HOST:localhost}"
    # [port, 1 to 65535, default 6379] Port of a single Redis server.
    port: "${REDIS_PORT:6379}"
    # [true or false, default true] If `true`, Sluice waits up to 2 seconds for a connection, and up
    # to 3 seconds for a response. If `false`, `clientName`, `connectTimeout` and `readTimeout`
    # apply, for every type of connection.
    useDefaultClientConfig: "${REDIS_USE_DEFAULT_CLIENT_CONFIG:true}"
    # [text, default standalone] Name of the connections in `CLIENT LIST`. Applies only if
    # `useDefaultClientConfig` is `false`.
    clientName: "${REDIS_CLIENT_NAME:standalone}"
    # [ms, 10 to 600000, default 30000] How long Sluice waits for a connection. Applies only if
    # `useDefaultClientConfig` is `false`.
    connectTimeout: "${REDIS_CLIENT_CONNECT_TIMEOUT:30000}"
    # [ms, 10 to 600000, default 60000] How long Sluice waits for a response. After that, it closes
    # the connection. A Redis server that hangs is noticed only after this time. Applies only if
    # `useDefaultClientConfig` is `false`.
    readTimeout: "${REDIS_CLIENT_READ_TIMEOUT:60000}"
  cluster:
    # [host:port,host:port,…, default empty] Addresses of some nodes of a Redis Cluster. Sluice
    # finds the others itself.
    nodes: "${REDIS_NODES:}"
    # [redirections, 1 to 100, default 12] How many redirections to other nodes a command follows
    # before it fails.
    maxRedirects: "${REDIS_MAX_REDIRECTS:12}"
  sentinel:
    # [text, default empty] Name of the master.
    master: "${REDIS_MASTER:}"
    # [host:port,host:port,…, default empty] Addresses of the Sentinels.
    sentinels: "${REDIS_SENTINELS:}"
    # [text, default empty] ACL user of the Sentinels. It needs `+sentinel|master
    # +sentinel|get-master-addr-by-name`. The user of the master is `redis.username`.
    username: "${REDIS_SENTINEL_USERNAME:}"
    # [text, default empty] Password of the Sentinels.
    password: "${REDIS_SENTINEL_PASSWORD:}"
  # [database, 0 to 65535, default 0] Number of the database. A Redis Cluster has only database 0.
  db: "${REDIS_DB:0}"
  # [text, default empty] ACL user. It needs `+@read +@write +@scripting +@connection +info +cluster
  # +time`, for keys that start with `cache.cache-prefix`.
  username: "${REDIS_USERNAME:}"
  # [text, default empty] Password of the ACL user, or of the default user if `username` is empty.
  password: "${REDIS_PASSWORD:}"
  ssl:
    # [true or false, default false] Use TLS for connections to Redis and its Sentinels.
    enabled: "${REDIS_SSL_ENABLED:false}"
    credentials:
      # [text, default empty] PEM file with the CA certificates used to verify Redis. If
      # empty, Sluice uses the system trust store.
      cert_file: "${REDIS_SSL_CERT_FILE:}"
      # [text, default empty] PEM file with Sluice's client certificate, for mutual TLS.
      user_cert_file: "${REDIS_SSL_USER_CERT_FILE:}"
      # [text, default empty] PEM file with the private key of this certificate.
      user_key_file: "${REDIS_SSL_USER_KEY_FILE:}"
  # [ms, 0 to 86400000, default 5000] Ignored, with a warning. A Redis failure loses no messages.
  replica-lag-ms: "${REDIS_REPLICA_LAG_MS:5000}"

cache:
  # [text without braces, at most 200 bytes, default empty] Prefix of all keys in Redis, so that
  # several clusters can share Redis.
  cache-prefix: "${CACHE_PREFIX:}"
