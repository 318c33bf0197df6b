//! The event history and audit log: what happened, when and why.
//!
//! Recording an event only adds it to a list in memory. Once a second, or sooner if many events are
//! waiting, a task stores the new events and loads the events that any node has stored. Every node
//! can therefore answer all queries from memory.

mod audit;
mod audit_shares;
mod client_event;
mod event_list;
mod restores;

use std::sync::Arc;

use tokio_util::sync::CancellationToken;

pub use audit::{AuditCursor, AuditEntry, AuditKind, AuditList, AuditLog, AuditStorage};
pub use audit_shares::EVENT_BYTES;
pub use client_event::{ClientEvent, ClientEventKind, EventConnection, EventSubscription, Traffic};
pub use event_list::{Event, EventList};
pub use restores::{Restore, Restores};

/// How many events are kept, and for how long. Applies to the event history and to the audit log
/// separately.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Config {
    pub max_events: usize,
    pub ttl_ms: u64,
}

/// The event history and the audit log.
#[derive(Debug, Default)]
pub struct History {
    pub clients: EventList<ClientEvent>,
    pub audit: AuditLog,
    pub restores: Arc<Restores>,
}

/// Where the events are stored.
#[derive(Clone)]
pub struct EventLogs {
    pub clients: Arc<dyn sluice_storage::EventLog>,
    pub audit: AuditStorage,
}

/// Stores and loads events until `stop` is cancelled. Calls `on_client_events` with the client
/// events from all nodes, each with its position in the event log: first with all stored ones, then
/// with new ones. A call without events ends each round of loading.
pub async fn run(
    history: Arc<History>,
    logs: EventLogs,
    config: Config,
    on_client_events: impl Fn(&[(u64, ClientEvent)]),
    stop: CancellationToken,
) {
    let clients = history.clients.run(&*logs.clients, config, on_client_events, &stop);
    let audit = history.audit.run(&logs.audit, config, &stop);
    tokio::join!(clients, audit);
}

/// Stores any pending events before the process exits. Call this after [`run`] has returned.
pub async fn flush(history: &History, logs: &EventLogs) {
    history.clients.store(&*logs.clients).await;
    history.audit.store(&logs.audit).await;
}
