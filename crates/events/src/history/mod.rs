//! The event history and audit log: what happened, when and why.
//!
//! Recording an event only adds it to a list in memory. Once a second, or sooner if many events are
//! waiting, a task stores the new events and loads the events that any node has stored. Every node
//! can therefore answer all queries from memory.

mod client_event;
mod event_list;

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use sluice_telemetry::clock;
use tokio_util::sync::CancellationToken;

pub use client_event::{ClientEvent, ClientEventKind};
pub use event_list::{Event, EventList};

/// How many events are kept, and for how long. Applies to the event history and to the audit log
/// separately.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Config {
    pub max_events: usize,
    pub ttl_ms: u64,
}

/// An entry in the audit log: a change that an administrator has made.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct AuditEntry {
    /// Milliseconds since 1970-01-01 UTC.
    pub time: u64,
    pub username: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    /// For example `credential saved`.
    pub action: String,
    /// For example the name of the credential.
    pub target: String,
}

impl Event for AuditEntry {
    fn time_ms(&self) -> u64 {
        self.time
    }
}

/// The event history and the audit log.
#[derive(Debug, Default)]
pub struct History {
    pub clients: EventList<ClientEvent>,
    pub changes: EventList<AuditEntry>,
}

impl History {
    /// Records a change by an administrator.
    pub fn record_change(
        &self,
        username: &str,
        address: Option<String>,
        action: &str,
        target: &str,
    ) {
        self.changes.record(AuditEntry {
            time: clock::wall_ms(),
            username: username.to_owned(),
            address,
            action: action.to_owned(),
            target: target.to_owned(),
        });
    }
}

/// Where the events are stored.
#[derive(Clone)]
pub struct EventLogs {
    pub clients: Arc<dyn sluice_storage::EventLog>,
    pub changes: Arc<dyn sluice_storage::EventLog>,
}

/// Stores and loads events until `stop` is cancelled. Calls `on_client_events` with the client
/// events from all nodes, each with its position in the event log: first with all stored ones, then
/// with new ones.
pub async fn run(
    history: Arc<History>,
    logs: EventLogs,
    config: Config,
    on_client_events: impl Fn(&[(u64, ClientEvent)]),
    stop: CancellationToken,
) {
    let clients = history.clients.run(&*logs.clients, config, on_client_events, &stop);
    let changes = history.changes.run(&*logs.changes, config, |_| {}, &stop);
    tokio::join!(clients, changes);
}

/// Stores any pending events before the process exits. Call this after [`run`] has returned.
pub async fn flush(history: &History, logs: &EventLogs) {
    history.clients.store(&*logs.clients).await;
    history.changes.store(&*logs.changes).await;
}
