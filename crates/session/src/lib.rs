//! Serves connected clients, and keeps sessions that outlive their connections.
//!
//! The listener passes in a byte stream. The session task appends the client's messages to the log,
//! passes acknowledgements to the client's outbox, and stores its session and subscriptions. It
//! does not match messages with subscriptions. Only the handshake writes to the socket directly, to
//! send an AUTH challenge or to refuse the client. The broker starts and stops this module.
//!
//! To follow a client through the code, read ARCHITECTURE.md, starting at "Life of a CONNECT". The
//! table below lists only the main modules. A module imports only modules on its own line or below
//! it, and there are no import cycles:
//!
//! ```text
//! sessions, drain, overview, shares, orphan_topics,  the interface for other modules
//! integrations
//! session_task, handshake, claim                     one connection, from its CONNECT to its end
//! inbound, subscribe, authentication                 how packets of a client are handled
//! ownership, claim_store, cluster                    how a node becomes the owner of a session
//! lifecycle, wills, groups                           the life of a session beyond its connections
//! context, registry, directory                       state that all sessions share
//! conn, request, rows, inbound_state                 data types
//! ```
//!
//! In addition to the terms in ARCHITECTURE.md, this module uses these:
//!
//! * The *registry* contains the sessions of this node. In a cluster, the *directory* contains the
//!   rows of the sessions of all nodes. A single node has no directory.
//! * A session has three kinds of *owner*: the identity (such as a user) that may resume it, the
//!   node that manages it, and the connection that may append its messages to the log.
//! * A *share* is a record that an administrator creates to configure shared groups.
//! * A *grant* contains the permissions of an authenticated client.
//! * A session *handle* (`SessionHandle`) is the part of a session that the dispatcher uses.
//! * The *read-ahead* limits how many messages and bytes of one connection may wait for the log.

mod administration_publish;
mod authentication;
mod background;
mod budget;
mod claim;
mod claim_order;
mod claim_store;
mod cluster;
mod config;
mod conn;
mod context;
mod delivery_state;
mod directory;
mod disconnect;
mod displaced_connections;
mod drain;
mod groups;
mod handshake;
mod handshake_stream;
mod inbound;
mod inbound_state;
mod incoming;
mod integrations;
mod large_packets;
mod lifecycle;
mod loading;
mod offline_session;
mod orphan_topics;
mod overload;
mod overview;
mod ownership;
mod pipelined;
mod read_buffer;
mod readiness;
mod registry;
mod replays;
mod request;
mod retained_replay;
mod rows;
mod session_counter;
mod session_index;
mod session_task;
mod sessions;
mod shares;
mod subscribe;
mod table_observer;
mod timers;
mod unstored_sessions;
mod will_in_progress;
mod wills;

pub use administration_publish::{PublishError, ServerMessage};
pub use config::{Config, TopicRestriction, TotalRate};
pub use conn::EndReason;
pub use context::Dependencies;
pub use delivery_state::{ConnectionState, DeliverySnapshot};
#[doc(hidden)]
pub use inbound::{LimitDecision, PublishLimiter};
pub use incoming::{IncomingConnection, PeerInfo, TlsPeer};
pub use integrations::IntegrationQueue;
pub use integrations::integration_client;
pub use offline_session::OfflineSession;
pub use overview::{SessionError, SessionView, SubscriptionView};
pub use read_buffer::{return_to_pool, take_from_pool};
pub use session_task::AcceptedClient;
pub use sessions::Sessions;
pub use shares::{GroupView, MemberView, ShareDraft, ShareError};

#[cfg(test)]
mod batch_tests;
#[cfg(test)]
mod claim_tests;
#[cfg(test)]
mod cluster_tests;
#[cfg(test)]
mod group_tests;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod will_tests;
