//! The Prometheus metrics. Most are static variables that every crate can update.
//!
//! Call `metrics::NAME.inc()` to count an event; [`render`] returns the text for
//! `/actuator/prometheus`. Metrics that TBMQ (ThingsBoard's MQTT broker) also has use TBMQ's names.
//! No label has values that come from clients, so the number of series depends only on the number
//! of integrations, listeners and tenants (MEM-5 in `docs/requirements.md`).

mod authentications;
mod description;
mod export;
mod health;
mod integrations;
mod process;
mod tenants;
mod values;

pub use authentications::Authentications;
pub use export::{CONTENT_TYPE, render, render_public};
pub use health::{set_certificate_expiry, set_disk_free_bytes, set_problems};
pub use integrations::{IntegrationMetrics, observe_integrations};
pub use process::{cpu_seconds, resident_bytes};
pub use tenants::{TenantMetrics, update_tenants};
pub use values::{Counter, Gauge, Timer, UpDownCounter};

/// A time series: the name of a metric with one combination of label values.
struct Series {
    name: &'static str,
    labels: &'static [(&'static str, &'static str)],
    help: &'static str,
    source: MetricSource,
}

enum MetricSource {
    Counter(&'static Counter),
    Gauge(&'static Gauge),
    UpDownCounter(&'static UpDownCounter),
    Timer(&'static Timer),
    /// A counter whose value is read from the operating system.
    ReadCounter(fn() -> Option<f64>),
    /// A gauge whose value is read from the operating system.
    ReadGauge(fn() -> Option<f64>),
}

/// Defines a static variable for each series, and `CATALOGUE`, which lists them for export. An
/// entry has the form `"name", "help" => Type VARIABLE ["label" = "value"], …;`.
macro_rules! catalogue {
    ($($name:literal, $help:literal => $(
        $kind:ident $ident:ident $([$($label:literal = $value:literal),+])?
    ),+;)+) => {
        $($(#[doc = $help] pub static $ident: $kind = $kind::new();)+)+

        static CATALOGUE: &[Series] = &[$($(Series {
            name: $name,
            labels: &[$($(($label, $value)),+)?],
            help: $help,
            source: MetricSource::$kind(&$ident),
        }),+),+];
    };
}

catalogue! {
    "connectionAccepted_total", "Connections whose CONNECT was accepted." =>
        Counter CONNECTION_ACCEPTED;
    "connectionRefused_total",
    "Connections that were refused with a CONNACK, or that ended before they sent a complete \
     CONNECT. Also counts each failure of a listener to accept a connection." =>
        Counter CONNECTION_REFUSED;
    "connectionError_total",
    "Connections that ended because of a malformed packet or a protocol error after CONNECT." =>
        Counter CONNECTION_ERROR;
    "clientDisconnects_total", "MQTT connections that ended, for any reason." =>
        Counter CLIENT_DISCONNECTS;
    "connectedSessions", "Clients connected to this node." =>
        UpDownCounter CONNECTED_SESSIONS;
    "connectedSslSessions", "Clients connected to this node over TLS." =>
        UpDownCounter CONNECTED_SSL_SESSIONS;
    "allClientSessions", "Sessions of this node, connected or not." =>
        Gauge ALL_CLIENT_SESSIONS;
    "subscriptions",
    "Subscriptions of all sessions. In a cluster, each node reports the total of the cluster." =>
        Gauge SUBSCRIPTIONS;
    "retainedMessages",
    "Retained messages. In a cluster, each node reports the total of the cluster." =>
        Gauge RETAINED_MESSAGES;
    "retainedMessagesBytes",
    "Size of all retained messages: topics, payloads and properties." =>
        Gauge RETAINED_BYTES;
    "lastWillClients",
    "Sessions of this node that have a Will, including disconnected ones whose Will is not due \
     yet." =>
        UpDownCounter LAST_WILL_CLIENTS;
    "nonWritableClients",
    "Clients that read too slowly: their unsent data has reached the high-water mark, and \
     has not fallen below the low-water mark since." =>
        UpDownCounter NON_WRITABLE_CLIENTS;
    "subscriptionTopicTrieSize",
    "Subscriptions in the trie that is searched for the subscribers of a message." =>
        Gauge TRIE_SIZE;
    "subscriptionTrieNodes", "Nodes of the subscription trie." =>
        Gauge TRIE_NODES;
    "retainMsgTrieSize", "The same as retainedMessages, for TBMQ dashboards." =>
        Gauge RETAIN_TRIE_SIZE;

    // The authentication providers add more series: see `Authentications`.
    "authentications_total", "Authentications, by provider and result." =>
        Counter SCRAM_SUCCESS ["provider" = "SCRAM", "result" = "success"],
        Counter SCRAM_FAILURE ["provider" = "SCRAM", "result" = "failure"];
    "authenticationsBusy_total",
    "Clients that were refused because too many clients were waiting for authentication, or \
     because they waited for too long." =>
        Counter AUTHENTICATION_BUSY;
    "loginDatabaseFailing", "1 while the login database is unreachable or its queries fail." =>
        Gauge LOGIN_DATABASE_FAILING;
    "loginDatabaseRefusals_total",
    "Clients that were told to try again, because the login database failed." =>
        Counter LOGIN_DATABASE_REFUSALS;
    "loginDatabaseRechecks_total",
    "Clients that were looked up in the login database again: valid, revoked or failed." =>
        Counter RECHECKS_VALID ["result" = "valid"],
        Counter RECHECKS_REVOKED ["result" = "revoked"],
        Counter RECHECKS_FAILED ["result" = "failed"];
    "topicServiceQuestions_total",
    "Questions to the topic service that the cache could not answer: answered or failed." =>
        Counter TOPIC_SERVICE_ANSWERED ["result" = "answered"],
        Counter TOPIC_SERVICE_FAILED ["result" = "failed"];
    "passwordHashes_total",
    "Password hashes, such as Argon2id, that were computed to check or store a password. A fast \
     login needs none." =>
        Counter PASSWORD_HASHES;
    "blockedClients_refused_total",
    "Connections that were refused or closed because the client is blocked." =>
        Counter BLOCKED_REFUSED;
    "authorizationDenied_total",
    "Denied operations: publishing messages and Wills, subscribing, receiving messages, and using \
     the session of another user (connect)." =>
        Counter AUTHORIZATION_PUBLISH ["operation" = "publish"],
        Counter AUTHORIZATION_SUBSCRIBE ["operation" = "subscribe"],
        Counter AUTHORIZATION_DELIVER ["operation" = "deliver"],
        Counter AUTHORIZATION_CONNECT ["operation" = "connect"];
    "mqttClientCredentials", "Credentials for MQTT clients." =>
        Gauge CREDENTIALS;
    "unauthorizedClients", "Clients in this node's list of refused clients." =>
        Gauge UNAUTHORIZED_CLIENTS;
    "adminLoginsRefused_total", "Console and REST API logins refused after too many failures." =>
        Counter LOGINS_REFUSED;

    "incomingPublishMsg_published_total",
    "Messages from clients that were submitted to the publish log, by result." =>
        Counter PUBLISHED_TOTAL ["statsName" = "totalMsgs"],
        Counter PUBLISHED_SUCCESSFUL ["statsName" = "successfulMsgs"],
        Counter PUBLISHED_FAILED ["statsName" = "failedMsgs"];
    "incomingPublishMsg_consumed_total",
    "Messages that were read from the publish log and routed. totalMsgs and successfulMsgs are \
     always equal." =>
        Counter CONSUMED_TOTAL ["consumerId" = "0", "statsName" = "totalMsgs"],
        Counter CONSUMED_SUCCESSFUL ["consumerId" = "0", "statsName" = "successfulMsgs"];
    "incomingPublishMsg_consumed_pack_processing_time_seconds",
    "Time to route one batch of messages from the publish log." =>
        Timer CONSUMED_BATCH_TIME ["consumerId" = "0"];
    "deviceProcessor_total",
    "Messages for the durable queues of DEVICE clients and their shared groups: stored \
     (successfulMsgs), or not stored because the queue no longer exists (failedMsgs)." =>
        Counter DEVICE_TOTAL ["consumerId" = "0", "statsName" = "totalMsgs"],
        Counter DEVICE_SUCCESSFUL ["consumerId" = "0", "statsName" = "successfulMsgs"],
        Counter DEVICE_FAILED ["consumerId" = "0", "statsName" = "failedMsgs"];
    "deviceProcessor_pack_processing_time_seconds",
    "Time to write one batch of messages to durable queues, or one part of a large fan-out." =>
        Timer DEVICE_BATCH_TIME ["consumerId" = "0"];

    "activeAppProcessors", "Persistent APPLICATION clients connected to this node." =>
        UpDownCounter ACTIVE_APP_PROCESSORS;
    "activeSharedAppProcessors",
    "Shared group memberships of the persistent APPLICATION clients connected to this node." =>
        UpDownCounter ACTIVE_SHARED_APP_PROCESSORS;
    "appProcessor_total",
    "Acknowledgements from persistent APPLICATION clients: PUBACK and PUBREC \
     (successfulPublishMsgs), and PUBCOMP (successfulPubRelMsgs)." =>
        Counter APP_PUBLISH_ACKS ["statsName" = "successfulPublishMsgs"],
        Counter APP_PUBREL_ACKS ["statsName" = "successfulPubRelMsgs"];
    "appProcessor_latency_seconds",
    "Time until a persistent APPLICATION client acknowledges a packet. For each client, one packet \
     at a time is measured." =>
        Timer APP_PUBACK ["packetType" = "puback"],
        Timer APP_PUBREC ["packetType" = "pubrec"],
        Timer APP_PUBCOMP ["packetType" = "pubcomp"];

    "delivery_seconds",
    "Time from adding a packet to the empty write buffer of a client until the whole buffer is \
     written to the socket. One in eight writes is measured, and counted eight times." =>
        Timer DELIVERY;
    "notPersistentMessagesProcessing_seconds",
    "Time to add one batch of messages to the write buffers of clients, and to prepare the copies \
     for durable queues. For a large fan-out, this can include storing them." =>
        Timer BATCH_DELIVERY_TIME;
    "persistentMessagesProcessing_seconds", "Time to read one page of a durable queue." =>
        Timer QUEUE_PAGE_READ_TIME;
    "subscriptionLookup_seconds", "Time to find the subscribers for one batch of messages." =>
        Timer SUBSCRIPTION_LOOKUP;
    "retainedMsgLookup_seconds",
    "Time to find one page of retained messages for a subscription." =>
        Timer RETAINED_LOOKUP;
    "deliveredMsgs_total", "PUBLISH packets sent to clients, including resent ones, by QoS." =>
        Counter DELIVERED_QOS0 ["qos" = "0"],
        Counter DELIVERED_QOS1 ["qos" = "1"],
        Counter DELIVERED_QOS2 ["qos" = "2"];
    "sluiceReady", "1 if the node passes its health check, and 0 while it starts, drains or is down." =>
        Gauge READY;
    "problemsSilenced", "Current problems that an administrator has silenced." =>
        Gauge PROBLEMS_SILENCED;
    "problemChecks_seconds", "Time that one round of the checks for problems takes." =>
        Timer PROBLEM_CHECKS;
    "unmetNeeds",
    "Settings, permissions and features that Kafka or Redis lacked at this node's last check. The \
     list of problems says how to correct them." =>
        Gauge UNMET_NEEDS_DESTROYING_DATA ["destroysData" = "true"],
        Gauge UNMET_NEEDS_OTHER ["destroysData" = "false"];
    "redisMastersAway", "Redis masters that do not respond." =>
        Gauge REDIS_MASTERS_UNAVAILABLE;
    "redisMasterChanges_total", "New Redis masters that this node has seen since it started." =>
        Counter REDIS_MASTER_CHANGES;
    "redisReplicaLate_total", "Always 0, because Sluice does not wait for the replicas of Redis." =>
        Counter REDIS_REPLICA_LATE;
    "clusterPartitions", "Partitions that this node works on." =>
        Gauge CLUSTER_PARTITIONS;
    "clusterWorkerRestarts_total",
    "Number of times that this node resumed a partition from its checkpoint after an error." =>
        Counter CLUSTER_WORKER_RESTARTS;
    "clusterLostTails_total",
    "Number of times that this node learned that Kafka has lost stored records." =>
        Counter CLUSTER_LOST_TAILS;
    "receivedBytes_total", "Bytes read from MQTT connections." =>
        Counter RECEIVED_BYTES;
    "sentBytes_total", "Bytes written to MQTT connections." =>
        Counter SENT_BYTES;
    "receivedPayloadBytes_total", "Bytes in the payloads of received PUBLISH packets." =>
        Counter RECEIVED_PAYLOAD_BYTES;
    "sentPayloadBytes_total", "Bytes in the payloads of sent PUBLISH packets." =>
        Counter SENT_PAYLOAD_BYTES;
    "receivedPackets_total", "MQTT packets of all types that clients have sent." =>
        Counter RECEIVED_PACKETS;
    "sentControlPackets_total", "MQTT packets other than PUBLISH sent to accepted clients." =>
        Counter SENT_CONTROL_PACKETS;

    "flowControl_total",
    "Messages that were dropped because too many were waiting for a client at its Receive Maximum \
     (dropsOverflow) or because they had waited in memory for too long (dropsTtl), and \
     acknowledgements for unknown messages (unknownAcks)." =>
        Counter FLOW_DROPS_OVERFLOW ["statsName" = "dropsOverflow"],
        Counter FLOW_DROPS_TTL ["statsName" = "dropsTtl"],
        Counter FLOW_UNKNOWN_ACKS ["statsName" = "unknownAcks"];
    "flowControl_inflightCount",
    "QoS 1 and 2 messages that were sent to connected clients, but are not fully acknowledged \
     yet." =>
        UpDownCounter INFLIGHT;
    "flowControl_delayedQueueSize",
    "QoS 1 and 2 messages held in memory because a client without a persistent session reads \
     too slowly or has too many unacknowledged messages." =>
        UpDownCounter DELAYED;

    "sessionTakeovers_total",
    "Connections that were closed because of a new connection with the same client ID." =>
        Counter TAKEOVERS;
    "sessionsExpired_total",
    "Sessions that have expired, except those with an expiry interval of 0." =>
        Counter SESSIONS_EXPIRED;
    "publishedWills_total", "Published Wills." =>
        Counter WILLS_PUBLISHED;
    "integrationEventsOmitted_total",
    "Client events that integrations did not get, because too many clients were refused or denied \
     (limited), or because storage failed. Connects and disconnects are never omitted." =>
        Counter CLIENT_EVENTS_LIMITED ["reason" = "limited"],
        Counter CLIENT_EVENTS_NOT_STORED ["reason" = "storage"];
    "integrationLoops_total", "Messages that were not republished, because they were in a loop." =>
        Counter REPUBLISH_LOOPS;
    "heldReaders",
    "Connections on which the node has paused reading, because routing is behind, too many of \
     their messages wait for the publish log, or too much of their output is unsent." =>
        UpDownCounter PAUSED_READERS;
    "activeReplays", "Replays of past messages that are running." => UpDownCounter REPLAYS;
    "replaysOvertaken_total",
    "Clients that were disconnected because the history had deleted messages of their replay." =>
        Counter REPLAYS_OVERTAKEN;
    "inboundBudgetUsedBytes",
    "Size of the messages that were received, but are not in the publish log yet." =>
        Gauge INBOUND_BUDGET_USED;
    "publishLogAppendedBytes_total", "Bytes written to the publish log." =>
        Counter LOG_APPENDED_BYTES;
    "publishLogPolledReads_total",
    "Socket reads by the thread that writes the publish log. A single node reads TCP sockets on \
     that thread while messages arrive steadily, to save CPU time." =>
        Counter POLLED_READS;
    "publishLogSync_seconds",
    "Time to write one batch to the publish log, including the sync to disk if the batch needs \
     one. With Kafka: until Kafka confirms the batch." =>
        Timer LOG_SYNC;
    "kafkaThrottled_seconds",
    "Delays that Kafka has imposed on the readers and writers of the logs, because of a quota." =>
        Timer KAFKA_THROTTLED;
    "checkpoint_seconds",
    "Time to save the changes to tables and queues. Only with embedded storage." =>
        Timer CHECKPOINT;
    "queueBacklogBytes",
    "Memory used by messages that are not yet stored in their queues in Redis or Kafka. Routing \
     pauses at 4 MiB, or at 64 MiB while queues are unavailable." =>
        Gauge QUEUE_BACKLOG_BYTES;
    "publishLogLagBytes", "Size of the messages in the publish log that are not routed yet." =>
        Gauge LOG_LAG_BYTES;
    "publishLogLagMs",
    "Age in milliseconds of the oldest message that is not routed yet. While all queues are \
     available, this includes messages that are not yet stored in their queues." =>
        Gauge LOG_LAG_MS;
    "throughputQuotaDegraded_total",
    "Messages that could not be checked against the throughput quota because Redis was \
     unavailable. They are admitted during a grace period, and refused after it." =>
        Counter QUOTA_DEGRADED ["cause" = "redis"];
    "rateLimited_total", "Messages, connections and sessions that were refused, by limit." =>
        Counter LIMITED_INCOMING ["limit" = "incoming"],
        Counter LIMITED_OUTGOING ["limit" = "outgoing"],
        Counter LIMITED_DEVICE ["limit" = "device"],
        Counter LIMITED_BY_QUOTA ["limit" = "total"],
        Counter LIMITED_CONNECTIONS ["limit" = "connections"],
        Counter LIMITED_APPLICATIONS ["limit" = "applications"],
        Counter LIMITED_SESSIONS ["limit" = "sessions"];
    "taskPanics_total", "Tasks that panicked. Any value other than 0 is a bug in Sluice." =>
        Counter TASK_PANICS;
}

#[cfg(test)]
mod tests;
