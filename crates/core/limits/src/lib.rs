//! Fixed limits that several crates share or that bound the memory of a connection, and
//! compile-time checks of the relations between them. Other fixed limits are defined beside the
//! code that enforces them. Limits that an operator sets are in `config/sluice.yml`; a test compares
//! their defaults with the `DEFAULT_` constants here, so that the memory table below stays correct.
//!
//! Hexadecimal numbers are MQTT 5 reason codes. "(v3: 3)" is the CONNACK return code that MQTT 3
//! clients get instead. IDs such as IN-4 refer to `docs/requirements.md`. The glossary in
//! `ARCHITECTURE.md` explains terms such as *claim* and *DEVICE client*.
//!
//! # Memory of one connection (default settings)
//!
//! | what | bytes | constant |
//! |---|---|---|
//! | inbound packets that are not stored yet | 262 144 | [`DEFAULT_READ_AHEAD_BYTES`] |
//! | one inbound packet that is larger than that | 10 485 760 | [`DEFAULT_MAX_PACKET_BYTES`] |
//! | packets before CONNACK (included in the first row) | 0 | [`DEFAULT_PRE_CONNECT_PACKETS`] |
//! | outbound bytes, including delayed messages | 1 310 720 | [`DEFAULT_WRITE_BUFFER_HIGH_BYTES`] |
//! | the packet that crossed the high-water mark | 10 485 760 | [`DEFAULT_MAX_PACKET_BYTES`] |
//! | acknowledgements, PINGRESP, DISCONNECT | 65 536 | [`CONTROL_PACKET_BYTES`] |
//! | one page of its durable queue | 524 288 | [`QUEUE_PAGE_BYTES`] |
//! | topic aliases, 10 topics of 65 535 bytes per direction | 1 310 700 | [`TOPIC_ALIAS_BYTES`] |
//! | the table of outbound packet IDs in flight | 1 572 864 | [`PACKET_ID_TABLE_BYTES`] |
//! | **worst case** | **26 017 772** | [`CONNECTION_WORST_CASE_BYTES`] |
//!
//! TLS adds up to 64 KiB of outbound and 34 KiB of inbound records.
//!
//! An idle connection releases its buffers (docs/performance.md has its size). All connections
//! together hold at most `listener.inbound_budget_bytes` of inbound messages, plus the same amount
//! for incomplete packets that are larger than one read.
//!
//! *Delayed messages* are QoS 1 and 2 messages that wait in memory for a client without a durable
//! queue. They may exceed the high-water mark, by up to [`DEFAULT_DELAYED_BYTES`] per client and
//! [`DEFAULT_DELAYED_TOTAL_BYTES`] in total. The worst case above does not include this excess.
//!
//! # Tenants
//!
//! [`SharedResource`] lists the limits that tenants share, and [`Shares`] keeps a reserve in them.
//!
//! # Rates
//!
//! [`RateWindows`] holds the parsed rate limits from the configuration; [`RateTable`] applies them
//! to each client or address separately. They only report whether a limit is exceeded. The caller
//! decides how to refuse a message or a connection.

mod adjustable;
pub mod quota;
mod rate_table;
mod shares;
mod tally;
mod windows;

pub use adjustable::Adjustable;
pub use rate_table::{RateKey, RateTable, source_of};
pub use shares::{Growth, PendingShare, SharedResource, Shares, Sharing, guaranteed_share};
pub use tally::{Reservation, Tally};
pub use windows::{RateWindow, RateWindows, Unit, WINDOWS_MAX};

/// A limit on data that the broker stores for its clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DataLimit {
    pub total: u64,
    /// The part that one client may use.
    pub per_client: u64,
}

/// Bytes in a KB, as in the settings of TBMQ, the broker whose configuration files Sluice accepts.
pub const KB: usize = 1024;

// === default settings that other limits depend on ===

/// The *read-ahead* of a connection: messages that were read from it, but are not stored yet
/// (IN-4). Above this, its socket is not read.
pub const DEFAULT_READ_AHEAD_MESSAGES: usize = 1000;
/// Bytes that were read from one connection, but are not stored yet (IN-4). Above this, its socket
/// is not read.
pub const DEFAULT_READ_AHEAD_BYTES: usize = 262_144;
/// Bytes that were read from all connections together, but are not stored yet (IN-4). Above this,
/// connections stop reading until memory is available.
pub const DEFAULT_INBOUND_BUDGET_BYTES: usize = 256 * KB * KB;
/// Above this number of buffered bytes, a connection is non-writable (OUT-1): QoS 0 messages are
/// dropped, and messages in its durable queue stay there.
pub const DEFAULT_WRITE_BUFFER_HIGH_BYTES: usize = 1280 * KB;
/// Below this number of buffered bytes, a connection is writable again (OUT-1).
pub const DEFAULT_WRITE_BUFFER_LOW_BYTES: usize = 640 * KB;
/// Largest packet that a client may send. For a larger one, the connection is closed (v5:
/// DISCONNECT 0x95).
pub const DEFAULT_MAX_PACKET_BYTES: usize = 10 * KB * KB;
/// Delayed messages of one session without a queue (RM-2). Further ones are dropped and counted.
pub const DEFAULT_DELAYED_MESSAGES: usize = 10_000;
/// The same limit in bytes.
pub const DEFAULT_DELAYED_BYTES: usize = 16 * KB * KB;
/// Memory for delayed messages in excess of the high-water marks, summed over all sessions.
pub const DEFAULT_DELAYED_TOTAL_BYTES: usize = 256 * KB * KB;
/// Packets that may follow a CONNECT in the same read, without waiting for CONNACK. With more, the
/// client is refused (MET-3).
pub const DEFAULT_PRE_CONNECT_PACKETS: usize = 1000;
/// The broker's Receive Maximum (RM-1). A client that exceeds it gets DISCONNECT 0x93.
pub const DEFAULT_RECEIVE_MAXIMUM: usize = 1000;
/// How long a client may take to send its CONNECT (KAL-4). Then the connection is closed.
pub const DEFAULT_CONNECT_TIMEOUT_MS: u64 = 10_000;
/// How long a CONNECT waits for its session claim to be stored. Then it is refused with 0x88
/// (v3: 3).
pub const DEFAULT_CLAIM_TIMEOUT_MS: u64 = 5_000;
/// How long a publisher waits for the log (IN-7). Then the publisher gets an error, or is
/// disconnected if the message may have been stored.
pub const DEFAULT_APPEND_TIMEOUT_MS: u64 = 30_000;
/// Messages in a DEVICE client's queue (DEV-5). Above this, the oldest are dropped and counted.
pub const DEFAULT_QUEUE_MESSAGES: usize = 10_000;
/// Topic aliases per connection and direction. A client that uses a higher alias is disconnected
/// (0x94).
pub const DEFAULT_TOPIC_ALIASES: usize = 10;

// === limits without a setting ===

/// Bytes in one batch (one log record). A full batch is appended, and a new one starts.
pub const BATCH_BYTES: usize = 256 * KB;
/// Messages in one batch (one log record). See [`BATCH_BYTES`].
pub const BATCH_MESSAGES: usize = 1024;
/// Room above the high-water mark for a connection's unsent acknowledgements, PINGRESPs and
/// DISCONNECTs (OUT-4). When it is used up, nothing is read from the client, so that it cannot
/// trigger more responses.
pub const CONTROL_PACKET_BYTES: usize = 64 * KB;
/// Bytes in one *page*: the part of a durable queue that is read at once. A larger message has a
/// page of its own.
pub const QUEUE_PAGE_BYTES: usize = 512 * KB;
/// Maximum memory for the topic aliases of one connection, both directions.
pub const TOPIC_ALIAS_BYTES: usize = 2 * DEFAULT_TOPIC_ALIASES * 65_535;
/// Maximum memory for the table of one connection's outbound packet IDs. The table reaches this
/// size if a client leaves one message unacknowledged while it acknowledges 32 768 later ones. It
/// then has an entry of 24 bytes for every possible ID.
pub const PACKET_ID_TABLE_BYTES: usize = 65_536 * 24;
/// Memory used by a subscription, excluding its filter.
pub const SUBSCRIPTION_BYTES: u64 = 256;
/// Concurrent connections to the HTTP listener. At the limit, a new connection replaces one from
/// the address that has the most connections without an authenticated request. Connections with an
/// authenticated request are replaced last.
pub const ADMIN_CONNECTIONS: usize = 128;
/// Concurrent HTTP connections from one IPv4 address or IPv6 /64 network. Enforced like
/// [`ADMIN_CONNECTIONS`].
pub const ADMIN_CONNECTIONS_PER_ADDRESS: usize = 32;
/// After a restart of a node, its clients have this long to reconnect before their Wills are
/// published.
pub const WILL_GRACE_MS: u64 = 10_000;
/// Timeout for each wait during authentication. A client is refused with 0x89 (v3: 3) if it waits
/// longer for its password check, or for its turn to call the HTTP authentication service. The same
/// timeout applies to a client's SCRAM response, and to the wait for a reloaded JSON Web Key Set.
pub const AUTHENTICATION_TIMEOUT_MS: u64 = 10_000;
/// Shortest interval between two requests for a JSON Web Key Set.
pub const JWKS_REFRESH_MIN_MS: u64 = 5000;

/// The total of the memory table in the crate's documentation.
pub const CONNECTION_WORST_CASE_BYTES: usize = DEFAULT_READ_AHEAD_BYTES
    + DEFAULT_MAX_PACKET_BYTES
    + DEFAULT_WRITE_BUFFER_HIGH_BYTES
    + DEFAULT_MAX_PACKET_BYTES
    + CONTROL_PACKET_BYTES
    + QUEUE_PAGE_BYTES
    + TOPIC_ALIAS_BYTES
    + PACKET_ID_TABLE_BYTES;

// === relations between the limits ===

// A connection must become writable again before its buffer is empty, or sending would stall.
const _: () = assert!(0 < DEFAULT_WRITE_BUFFER_LOW_BYTES);
const _: () = assert!(DEFAULT_WRITE_BUFFER_LOW_BYTES < DEFAULT_WRITE_BUFFER_HIGH_BYTES);
// The whole read-ahead fits into one batch.
const _: () = assert!(DEFAULT_READ_AHEAD_BYTES <= BATCH_BYTES);
const _: () = assert!(DEFAULT_READ_AHEAD_MESSAGES <= BATCH_MESSAGES);
// A client may use the whole Receive Maximum without exceeding the read-ahead.
const _: () = assert!(DEFAULT_RECEIVE_MAXIMUM <= DEFAULT_READ_AHEAD_MESSAGES);
const _: () = assert!(DEFAULT_RECEIVE_MAXIMUM <= 65_535);
// Many connections may use their whole read-ahead before the node's budget is used up.
const _: () = assert!(DEFAULT_INBOUND_BUDGET_BYTES >= 64 * DEFAULT_READ_AHEAD_BYTES);
// The buffer for control packets holds a 4-byte acknowledgement for each message in flight.
const _: () = assert!(4 * DEFAULT_RECEIVE_MAXIMUM < CONTROL_PACKET_BYTES);
// A page fits into the buffer of a connection.
const _: () = assert!(QUEUE_PAGE_BYTES < DEFAULT_WRITE_BUFFER_LOW_BYTES);
// If storage is slow, the claim timeout refuses a CONNECT before the connect timeout or the append
// timeout expires.
const _: () = assert!(DEFAULT_CLAIM_TIMEOUT_MS < DEFAULT_CONNECT_TIMEOUT_MS);
const _: () = assert!(DEFAULT_CLAIM_TIMEOUT_MS < DEFAULT_APPEND_TIMEOUT_MS);
// One address cannot occupy more than a quarter of the HTTP connections.
const _: () = assert!(4 * ADMIN_CONNECTIONS_PER_ADDRESS <= ADMIN_CONNECTIONS);
// The total in the crate's documentation is up to date.
const _: () = assert!(CONNECTION_WORST_CASE_BYTES == 26_017_772);
