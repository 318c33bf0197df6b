//! Settings of sessions.
//!
//! Hexadecimal numbers are MQTT 5 reason codes. "v3: 3" gives the code that an MQTT 3.x client gets
//! instead. Labels such as IN-4 refer to docs/requirements.md.

use std::sync::Arc;
use std::time::Duration;

use sluice_limits::{Adjustable, DataLimit, RateWindows};
use sluice_mqtt::TopicFilter;
use sluice_mqtt::disallowed::is_disallowed;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// The maximum time to claim the session after the client has been authenticated. After that,
    /// the client gets CONNACK 0x88 (v3: 3).
    pub claim_timeout: Duration,
    /// The maximum time that a CONNECT waits for the client's connection to another node to end.
    pub disconnect_wait: Duration,
    /// Maximum number of packets that may arrive together with the CONNECT. A client that sends
    /// more is refused with 0x97 (v3: 3), and the packets are counted as `Quota exceeded` (MET-3).
    pub pre_connect_packets: usize,
    /// Maximum number of messages of one connection that may await storage (IN-4). While the limit
    /// is reached, the socket is not read.
    pub read_ahead_messages: usize,
    /// The same limit in bytes. The last packet that is read may exceed it (IN-4).
    pub read_ahead_bytes: usize,
    /// Maximum number of bytes that may await storage, across all connections (IN-4). While the
    /// limit is reached, connections are read in turn. Buffers for large packets have a separate
    /// budget of this size.
    pub inbound_budget_bytes: usize,
    /// How many bytes of messages an integration may read ahead from its queue.
    pub integration_buffer_bytes: usize,
    /// A publisher is disconnected if the log has not confirmed one of its appends within this time
    /// (IN-7). In a cluster, the time that this node needs to read a stored append back from the
    /// log does not count. The timeout also limits other waits for the log, such as those of
    /// administrative requests.
    pub append_timeout: Duration,
    /// Publishers are paused while more bytes than this wait to be routed (IN-8).
    pub dispatch_lag_max_bytes: u64,
    /// Publishers are paused while the oldest record that waits to be routed is older than this
    /// (IN-8).
    pub dispatch_lag_max_age: Duration,
    /// In a cluster, heavy publishers may get about this far ahead of routing (IN-8).
    pub dispatch_lag_allowed: Duration,
    /// The broker's Receive Maximum (RM-1). A v5 client that exceeds it is disconnected with 0x93.
    pub receive_maximum: u16,
    /// Server Keep Alive for v5 clients that request a longer keep alive, or none. `None` means no
    /// limit.
    pub max_keep_alive_secs: Option<u16>,
    /// Maximum number of levels in a topic name or filter, or `None` for no limit.
    pub max_topic_segments: Option<u16>,
    /// Topic Alias Maximum in CONNACK. If it is 0, clients cannot use topic aliases.
    pub topic_alias_max: u16,
    /// Whether clients may subscribe to `#`.
    pub allow_root_wildcard: bool,
    /// Whether shared subscriptions are available. If not, CONNACK reports them as unavailable, and
    /// a v5 client that subscribes to one is disconnected with 0x9E (v3: 0x80 in SUBACK).
    pub shared_subscriptions: bool,
    /// Whether APPLICATION clients may use shared subscriptions that were not created with the REST
    /// API. If not, such a subscription is refused with 0x8F (v3: 0x80).
    pub allow_unregistered_app_shares: bool,
    /// Maximum number of subscriptions of one client, if limited. Further subscriptions are refused
    /// with 0x97 (v3: 0x80).
    pub max_subscriptions_per_client: Adjustable<Option<usize>>,
    /// The same for subscriptions whose filter contains `+`.
    pub max_plus_filters: Adjustable<Option<usize>>,
    /// The same for shared subscriptions.
    pub max_shared_filters: Adjustable<Option<usize>>,
    /// The same for replays of past messages.
    pub max_replays_per_client: usize,
    /// Maximum number of replays that run on this node.
    pub max_replays: usize,
    /// Maximum number of sessions, connected or not, if limited. Further clients get CONNACK 0x97
    /// (v3: 3).
    pub sessions_limit: Adjustable<Option<u64>>,
    /// Maximum memory of sessions and subscriptions, if limited. At the limit, CONNECT and
    /// SUBSCRIBE are refused with 0x97 (v3: 3 and 0x80).
    pub sessions_max_bytes: Adjustable<Option<DataLimit>>,
    /// Maximum number of persistent APPLICATION clients, if limited. Further ones get CONNACK 0x97
    /// (v3: 3).
    pub application_clients_limit: Adjustable<Option<u64>>,
    /// Maximum Session Expiry Interval of v5 clients, or `None` for no limit.
    pub max_session_expiry_secs: Option<u32>,
    /// Time after which the persistent session of an offline v3 client expires. With `None`, it
    /// never expires.
    pub v3_session_ttl_secs: Option<u32>,
    /// Maximum size of a client ID in any protocol version. A longer ID is refused with 0x85 (v3:
    /// 2).
    pub max_client_id_bytes: usize,
    /// Maximum length of the client ID of an MQTT 3.1 client, in characters. A longer ID is refused
    /// with return code 2.
    pub v31_max_client_id_chars: usize,
    /// Response Information for v5 clients that request it. With `None`, the property is not sent.
    pub response_info: Option<Arc<str>>,
    /// Rate limit for the messages of one client (LIM-1), or `None` for no limit.
    pub incoming_rate: Option<RateWindows>,
    /// Throughput quota of the whole cluster (QUO-1).
    pub total_rate: TotalRate,
    /// Wall-clock time in milliseconds after which new sessions are refused with 0x97 (v3: 3),
    /// because the signed license file (`src/plan`) has expired. `None` if there is no expiry.
    pub new_sessions_until_ms: Option<u64>,
    /// Maximum number of log lines per minute about disconnected clients. With `None`, these events
    /// are not logged.
    pub disconnects_logged_per_minute: Option<u32>,
}

impl Config {
    /// Applies the limit to the requested Session Expiry Interval.
    pub(crate) fn capped_expiry_s(&self, requested: u32) -> u32 {
        self.max_session_expiry_secs.map_or(requested, |max| requested.min(max))
    }

    pub fn has_too_many_levels(&self, topic: &str) -> bool {
        self.max_topic_segments.is_some_and(|max| topic.split('/').count() > usize::from(max))
    }

    /// Returns why the configuration forbids subscriptions to this filter, if it does.
    pub fn restriction_of(&self, filter: &TopicFilter) -> Option<TopicRestriction> {
        if self.has_too_many_levels(filter.plain()) {
            Some(TopicRestriction::TooManyLevels)
        } else if is_disallowed(filter.as_str()) {
            Some(TopicRestriction::DisallowedText)
        } else if filter.plain() == "#" && !self.allow_root_wildcard {
            Some(TopicRestriction::RootWildcard)
        } else if filter.is_shared() && !self.shared_subscriptions {
            Some(TopicRestriction::SharedSubscription)
        } else {
            None
        }
    }
}

/// Why the configuration forbids a topic or filter, regardless of the client's permissions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TopicRestriction {
    TooManyLevels,
    /// See [`sluice_mqtt::disallowed`].
    DisallowedText,
    /// The filter `#` is disabled.
    RootWildcard,
    /// Shared subscriptions are disabled (SHR-14).
    SharedSubscription,
}

/// The throughput quota.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TotalRate {
    /// The allowed rates, or `None` for no limit.
    pub windows: Option<RateWindows>,
    /// Number of tokens that a node leases at once. The default is a tenth of the sustained rate,
    /// but at least 1 (QUO-6).
    pub block_size: Option<u64>,
    /// How often unused tokens are returned (QUO-7). With `None`, they are never returned.
    pub lease_return: Option<Duration>,
}
