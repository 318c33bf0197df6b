//! Serves connected clients, and keeps sessions that outlive their connections.
//!
//! The listener passes in a byte stream. The session task appends the client's messages to the log,
//! passes acknowledgements to the client's outbox, and stores its session and subscriptions. It
//! does not match messages with subscriptions. Only the handshake writes to the socket directly, to
//! send an AUTH challenge or to refuse the client. The broker starts and stops [`Sessions`].
//!
//! # Modules
//!
//! A *component* is a struct that owns some state, and holds only the other components that it
//! uses. A module imports only those listed before it:
//!
//! | module | contains |
//! |---|---|
//! | `config`, `dependencies` | the settings, and the parts of the broker that sessions use |
//! | `row` | the stored form of a session, and the rules of a claim |
//! | `trace` | the packets of single clients, for administrators |
//! | `client` | the state of one connected client |
//! | `state` | the sessions of this node, and their locks |
//! | `drain`, `readiness` | whether this node accepts clients |
//! | `directory` | in a cluster, the sessions of all nodes |
//! | `engine` | how a single node or a cluster stores, counts and owns sessions |
//! | `limits` | the limits on the number and the memory of sessions |
//! | `publish` | PUBLISH and PUBREL, and the flow control of publishers |
//! | `lifecycle` | Wills, expiry, and the return of messages to shared groups |
//! | `claim` | how a node and a connection become the owners of a session |
//! | `subscribe` | SUBSCRIBE, UNSUBSCRIBE, and the replay of retained and past messages |
//! | `connection` | the handshake and the session task |
//! | `admin`, `retained` | views and commands for administrators; the expiry of retained messages |
//! | `integrations` | the sessions of integrations |
//! | `orphan_topics` | the deletion of Kafka topics without an owner |
//! | `assembly`, `sessions` | the creation of all components, and the entry point |
//!
//! # Terms
//!
//! In addition to the terms in ARCHITECTURE.md, this crate uses these:
//!
//! * The *registry* contains the sessions of this node. In a cluster, the *directory* contains the
//!   rows of the sessions of all nodes. A single node has no directory.
//! * A session has three kinds of *owner*: the identity (such as a user) that may resume it, the
//!   node that manages it, and the connection that may append its messages to the log.
//! * A *share* is a record that an administrator creates to configure shared groups.
//! * A *grant* contains the permissions of an authenticated client.
//! * A session *handle* (`SessionHandle`) is the part of a session that the dispatcher uses.
//! * The *read-ahead* limits how many messages and bytes of one connection may wait for the log.
//!
//! Tags in comments, such as IN-4, refer to docs/requirements.md.
//!
//! # Steps of a CONNECT
//!
//! Comments in the code use these step numbers. Cluster nodes run the same functions, except for
//! those of the traits `Engine` and `ClaimStore`.
//!
//! A client that is refused in steps 5 to 9 receives a CONNACK with the reason code.
//!
//! | step | code | what happens | otherwise |
//! |---|---|---|---|
//! | 1 | `crates/core/listener/src/accept.rs` `accept_loop` | The listener accepts the connection and spawns a handshake task. | At the connection limit, the listener waits. |
//! | 2 | `crates/core/listener/src/pending/mod.rs` `serve_tcp`, `serve_other` | The task reads the PROXY header and performs the TLS and WebSocket handshakes. | The connection is closed. |
//! | 3 | `crates/core/session/src/sessions.rs` `open`, which wraps `crates/core/session/src/connection/task.rs` `open` | The task accepts the client in steps 4 to 12. | |
//! | 4 | `crates/core/session/src/connection/handshake.rs` `accept`, `read_connect` | It reads and decodes the first packet. | If the CONNECT does not arrive in time, the connection is closed. A malformed one gets a CONNACK, if its MQTT version has a suitable reason code. |
//! | 5 | `crates/core/session/src/connection/handshake.rs` `answer`, `check_limits` | It checks the node's limits. | The client is refused. |
//! | 6 | `crates/core/session/src/connection/authentication.rs` `authenticate` | It asks the `security` crate to authenticate the client. | The client is refused, for example with 0x87 (not authorized). |
//! | 7 | `crates/core/session/src/connection/handshake.rs` `connect_request`, `connack` | For MQTT 5, it caps the session expiry and keep-alive at the configured limits and reports them in the CONNACK. For 3.x, the clean session flag decides the expiry, and the keep-alive is unchanged. | |
//! | 8 | `crates/core/session/src/claim/connect.rs` `wait_for_turn`, `claim`, `claim_exclusively`, `lock`; `crates/core/session/src/limits.rs` `session_permit`, `application_permit` | It waits until the node can take another client, and for earlier CONNECTs with this client ID. It lets the older connection process packets that have already arrived, such as a DISCONNECT. It then locks the session and counts it towards the limits on sessions and APPLICATION clients. | The reason is 0x89 (server busy) if the turn does not come, 0x87 if another user or certificate created the session, or 0x97 (quota exceeded) at a limit. |
//! | 9 | `crates/core/session/src/claim/protocol.rs` `claim_session`, `store_claim`; `crates/core/session/src/claim/store.rs` `try_claim`; `crates/core/session/src/row/claim.rs` `evaluate`; `crates/storage/storage-embedded/src/tables.rs` `put` | It stops the older connection from appending to the log. If the existing session is not resumed (the client asks for a clean start, or the session's expiry interval is 0), it returns that session's unacknowledged shared-subscription messages to their shared groups. It then stores the claim with `TableStore::put`. | If storage is too slow, the reason is 0x88 (server unavailable), and the older connection normally stays open. The same applies if the client may have given up this CONNECT for a later one. |
//! | 10 | `crates/core/session/src/claim/connect.rs` `take_over`; `crates/core/session/src/lifecycle/transitions.rs` `displace`, `publish_wills_now` | It closes the older connection with 0x8E (session taken over), and publishes that connection's Will if it is due. | |
//! | 11 | `crates/core/session/src/claim/connect.rs` `start_delivery`; `crates/core/session/src/claim/queue.rs` `attach`; `crates/core/session/src/claim/store.rs` `attach_to_routing` | It puts the CONNACK into the new outbox, then attaches the outbox to the dispatcher and the session's queue. | The connection is closed if the queue cannot be opened, or if the client was blocked or lost its permissions during the handshake. |
//! | 12 | `crates/core/session/src/client/conn.rs` `start_writing`; `crates/core/session/src/connection/task.rs` `serve`, `run` | The auto-subscribe rules apply, and replays resume. The outbox gets the socket and sends the CONNACK. The session task reads packets until the connection ends. | |
//! | 13 | `crates/core/session/src/connection/task.rs` `finish`; `crates/core/session/src/lifecycle/transitions.rs` `disconnected`, `handle_offline_session` | Sluice marks the session as offline, publishes the Will after its delay, and deletes the session when it expires. | If a newer connection owns the session, nothing changes. |
//!
//! Some steps vary:
//!
//! * In step 9, a cluster node evaluates the claim later (docs/decisions/018), when it reads the
//!   claim from the log.
//! * In steps 10 and 13, a cluster node appends no Will. The session's row makes it due, and a
//!   dispatcher routes it.
//! * In step 11, a cluster node waits only briefly for the queue, and otherwise attaches it after
//!   the CONNACK.
//! * In step 12, a plain TCP connection that can hibernate (docs/decisions/029) uses
//!   `serve_until_hibernation` instead of `serve`. The session task exits when the connection is
//!   idle, and `crates/core/listener/src/hibernation.rs` spawns a new one when there is work.
//!
//! # Tasks
//!
//! | name | module | number | job |
//! |---|---|---|---|
//! | session | `connection::task` | 1 per connection, unless it hibernates | reads and handles packets |
//! | writer | `client::conn` | 1 per connection; on plain TCP, only while data remains unwritten | writes the outbox to the socket, and reads the durable queue when there is space |
//! | retained replay | `subscribe::retained_replay` | 1 per connection with new subscriptions | sends the matching retained messages |
//! | replay | `subscribe::streams` | 1 per `$stream/` or `$s/` subscription of a connected client | sends past messages, and then follows the log |
//! | keep-alive check | `connection::checks` | 1 | disconnects silent clients, and those whose appends are overdue or whose tokens have expired; disconnects all clients of a node that is isolated from Kafka |
//! | permission changes | `connection::checks` | 1 | disconnects the clients to which a new login would not give the same access |
//! | questions, answer | `admin` | 1, and 1 per question | answer administrators' questions about this node's clients |
//! | trace lease, trace end | `trace::traces`, `admin::trace_reader` | 1 each per packet trace | end the trace on this node if its reader is gone, and on all nodes when it stops |
//! | log monitor | `publish::flow` | 1 | pauses publishers while the dispatcher lags too far behind the log |
//! | session timers | `lifecycle::transitions` | 1 | publishes delayed Wills and ends expired sessions |
//! | will | `lifecycle::transitions` | 1 per Will, on a single node | waits until the Will is in the log, and retries if necessary |
//! | client events | `lifecycle::transitions` | 1 per disconnect that integrations ask for, on a single node | appends the event to the log |
//! | session end | `lifecycle::transitions` | 1 per expired session with messages to return to shared groups | waits until they are returned, then ends the session |
//! | session cleanup | `lifecycle::transitions` | 1 per session task that panicked | ends the connection |
//! | shared groups | `lifecycle::groups` | 1 | moves messages from the backlogs of shared groups to members that can take them |
//! | group return | `lifecycle::groups` | at most 1 per session, on a single node | returns unacknowledged messages to their shared groups before a session ends or is replaced, even if the replacing CONNECT times out |
//! | clock check | `lifecycle::wall_clock` | 1 | rewrites the expiry times of offline sessions after the system clock changes |
//! | tenant usage | `state::quotas` | 1 | collects and stores the usage of tenants |
//! | unstored sessions | `engine::unstored` | 1 | retries failed writes of session rows |
//! | late claim | `claim::single_node` | 1 per claim in doubt, on a single node | corrects the session's row if the claim is stored after its CONNECT was refused |
//! | retained expiry | `retained` | 1 on a single node | deletes expired retained messages |
//! | drain | `drain` | 1 | gradually disconnects clients while an administrator drains the node |
//! | session ownership | `claim::ownership` | 1 in a cluster | gives up sessions that other nodes have claimed, and takes over those of nodes that have left |
//! | session command | `claim::ownership` | 1 per command from another node for a locked session | disconnects the client or deletes the session |
//! | hand-over | `claim::ownership` | 1 per connection whose client connects to another node | handles the connection's last packets, and tells the other node |
//! | admission | `claim::connect` | 1 per connection whose queue is slow to open | counts the CONNECT as running, for up to a second |
//! | queue opening | `claim::queue` | 1 per connection whose queue is slow to open, in a cluster | attaches the queue after CONNACK |
//! | topics | `orphan_topics` | 1 in a cluster | deletes Kafka topics without an owner |

mod admin;
mod assembly;
mod claim;
mod client;
mod config;
mod connection;
mod dependencies;
mod directory;
mod drain;
mod engine;
mod integrations;
mod lifecycle;
mod limits;
mod orphan_topics;
mod publish;
mod readiness;
mod retained;
mod row;
mod sessions;
mod state;
mod subscribe;
mod trace;

pub use admin::answers::{ClientState, ConnectionState};
pub use admin::empty_queue::Emptied;
pub use admin::inspector::{ClientCount, ClientInspector, DeliverySnapshot};
pub use admin::rewrite_holders::Bindings;
pub use admin::rewrites::{RewriteEditor, RewriteError, RewriteReport};
pub use admin::shares::{GroupView, MemberView, ShareDraft, ShareError, Shares};
pub use admin::tenant_data::TenantData;
pub use admin::trace_reader::TraceReader;
pub use admin::unacknowledged::Unacknowledged;
pub use admin::views::{SessionView, SessionViews, SubscriptionView};
pub use client::conn::EndReason;
pub use client::incoming::{IncomingConnection, PeerInfo, TlsPeer};
pub use client::read_buffer::{return_to_pool, take_from_pool};
pub use config::{Config, TopicRestriction, TotalRate};
pub use connection::task::AcceptedClient;
pub use dependencies::Dependencies;
pub use drain::{Drain, DrainProgress};
pub use integrations::{
    INTEGRATION_SUBSCRIPTION, IntegrationQueue, IntegrationSessions, integration_client,
};
pub use lifecycle::commands::{SessionCommands, SessionError};
pub use orphan_topics::OrphanTopics;
pub use publish::delayed_access::delayed_access_check;
pub use publish::delayed_scheduler::DelayedScheduler;
pub use publish::gate::SlowedPublisher;
#[doc(hidden)]
pub use publish::limiter::{LimitDecision, PublishLimiter};
pub use publish::rules::Destination;
pub use publish::server::{
    AtLimit, Progress, PublishError, Rejection, ServerMessage, ServerPublisher,
};
pub use retained::RetainedMessages;
pub use row::offline::OfflineSession;
pub use row::route::{session_route, without_wills};
pub use row::subscriptions::resolve_subscription;
pub use row::updates::resolve_session;
pub use row::will::WillView;
pub use sessions::Sessions;
pub use state::quotas::checks::{CurrentUsage, TenantQuotas};
pub use state::reporter::WantedEvents;
pub use subscribe::edit::{EditError, SubscriptionEdit};
pub use subscribe::moves::impact::{Affected, AffectedKind, AffectedList};
pub use trace::record::{TraceEntry, TraceEntryKind};
pub use trace::traces::TooManyTraces;

#[cfg(any(test, feature = "test-util"))]
pub mod testing;
#[cfg(test)]
mod tests;
