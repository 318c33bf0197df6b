//! Stores the [running time](sluice_telemetry::running_time) in the settings table. The next start
//! continues from that row, a backup carries it, and the nodes of a cluster hear each other's clocks
//! through it.

use std::sync::Arc;
use std::time::Duration;

use sluice_storage::{
    Durability, Position, Row, Table, TableObserver, TableStore, decode_row, encode_row,
    pending_append,
};
use sluice_telemetry::running_time::{self, Record};
use sluice_telemetry::{clock, task};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

const KEY: &[u8] = b"running-time";
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A run counts only up to its last row.
const STORE_INTERVAL: Duration = Duration::from_mins(1);
/// After the wall clock has changed by this much, the row is stored at once.
const MIN_JUMP_MS: u64 = 1000;

/// It must observe the settings table.
pub(super) struct RunningTimeObserver;

impl TableObserver for RunningTimeObserver {
    fn apply(&self, _: Position, row: &Row) {
        let Some(value) = row.value.as_ref().filter(|_| row.key == KEY) else { return };
        match decode_row(value, "running time") {
            Ok((wall_ms, stretches)) => running_time::observe(&Record { wall_ms, stretches }),
            Err(error) => tracing::error!(%error, "skipping a setting that cannot be decoded"),
        }
    }
}

/// Call this before clients can connect, so that the row precedes the times that it explains.
pub(super) fn keep_stored(tables: Arc<dyn TableStore>) -> JoinHandle<()> {
    let (mut stored_at, mut stored_offset_ms) = (Instant::now(), clock::wall_offset_ms());
    if let Some(record) = running_time::update() {
        store(&*tables, &record);
    }
    task::spawn("running time", async move {
        while let Some(record) = running_time::update() {
            let offset_ms = clock::wall_offset_ms();
            let has_jumped = offset_ms.abs_diff(stored_offset_ms) >= MIN_JUMP_MS;
            if has_jumped || stored_at.elapsed() >= STORE_INTERVAL {
                store(&*tables, &record);
                (stored_at, stored_offset_ms) = (Instant::now(), offset_ms);
            }
            sleep(CHECK_INTERVAL).await;
        }
    })
}

/// The next row makes up for one that is not stored.
fn store(tables: &dyn TableStore, record: &Record) {
    let value = Some(encode_row(&(record.wall_ms, &record.stretches)));
    let row = Row { table: Table::Settings, key: KEY.into(), value };
    tables.put(vec![row], Durability::Durable, pending_append().0, 0);
}
