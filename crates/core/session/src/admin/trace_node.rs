//! This node's part in a packet trace.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use sluice_mqtt::ClientId;
use sluice_mqtt::mount::Mount;
use tokio::time::timeout;

use crate::state::registry::Registry;
use crate::trace::buffer::TraceBuffer;
use crate::trace::record::{Record, TraceEntry};
use crate::trace::traces::{Subject, TooManyTraces, Traces};

/// A page ends when its entries have this size as JSON.
const PAGE_BYTES: usize = 128 << 10;
/// If a session is locked for longer, the next read looks for its connection again.
const LOCK_TIMEOUT: Duration = Duration::from_secs(1);

/// Starts or renews a trace, and asks for its entries.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct TraceRead {
    pub(super) id: u64,
    pub(super) subject: Subject,
    pub(super) with_payloads: bool,
    /// For each node, [`TracePage::next`] of its last answer.
    pub(super) positions: BTreeMap<String, u64>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct TracePage {
    pub(super) entries: Vec<TraceEntry>,
    pub(super) next: u64,
    /// The entries that did not fit into this page.
    pub(super) waiting: u64,
    /// The node did not know the trace before.
    pub(super) is_new: bool,
}

pub(super) async fn read(
    traces: &Arc<Traces>,
    registry: &Registry,
    read: TraceRead,
) -> Result<TracePage, TooManyTraces> {
    let position = read.positions.get(traces.node()).copied().unwrap_or(0);
    let (buffer, is_new) = traces.renew(read.id, &read.subject, position)?;
    // Every read does this, because a handshake may have been in progress when the trace began.
    let client_id = ClientId::new(&read.subject.client_id);
    drop(timeout(LOCK_TIMEOUT, join_connection(traces, registry, &client_id, &buffer)).await);
    let (first, records) = buffer.read_from(position);
    let entries = describe(&records, &read);
    let waiting = records[entries.len()..].iter().map(|record| record.weight()).sum();
    Ok(TracePage { next: first + entries.len() as u64, entries, waiting, is_new })
}

async fn join_connection(
    traces: &Traces,
    registry: &Registry,
    client_id: &ClientId,
    buffer: &Arc<TraceBuffer>,
) {
    let mut locked = registry.lock(client_id).await;
    if let Some(conn) = locked.session().as_ref().and_then(|session| session.conn.as_ref()) {
        conn.attach_tap(|| traces.tap(&conn.peer, Some(conn.version))).join(buffer);
    }
}

fn describe(records: &[Arc<Record>], read: &TraceRead) -> Vec<TraceEntry> {
    let global_id = &read.subject.client_id;
    let own_id = Mount::of_client(global_id).own_client_id(global_id).unwrap_or_default();
    let mut bytes = 0;
    let fits = |entry: &TraceEntry| {
        let has_space = bytes < PAGE_BYTES;
        bytes += serde_json::to_vec(entry).map_or(0, |json| json.len());
        has_space
    };
    let entries = records.iter().map(|record| record.describe(own_id, read.with_payloads));
    entries.take_while(fits).collect()
}
