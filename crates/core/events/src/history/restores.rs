//! The restores that the stored data has gone through.
//!
//! `sluice restore` adds a row to the settings table, so later backups carry the record too. The
//! first node that starts afterwards announces the restore.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use sluice_storage::{Durability, Position, Row, Table, TableObserver, TableStore, WarnOnFailure};
use sluice_telemetry::clock;
use time::UtcDateTime;

use super::audit::{AuditEntry, AuditKind, AuditLog};

const KEY_PREFIX: &str = "restore/";

/// It has discarded everything between its two times, which are Unix times in milliseconds.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Restore {
    pub backup_ms: u64,
    pub restored_ms: u64,
    /// When a node first started with the restored data.
    pub started_ms: Option<u64>,
}

impl Restore {
    /// A restore that happens now. Another machine's clock may have dated the backup.
    pub fn of_backup(backup_ms: u64) -> Self {
        let restored_ms = clock::wall_ms();
        Self { backup_ms: backup_ms.min(restored_ms), restored_ms, started_ms: None }
    }

    pub fn row(&self) -> Row {
        let key = format!("{KEY_PREFIX}{}", self.restored_ms).into();
        Row { table: Table::Settings, key, value: serde_json::to_vec(self).ok().map(Into::into) }
    }
}

impl fmt::Display for Restore {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [backup, restored] = [self.backup_ms, self.restored_ms].map(|ms| {
            let time = UtcDateTime::from_unix_timestamp((ms / 1000).cast_signed());
            let time = time.unwrap_or(UtcDateTime::MAX);
            let (hours, minutes, seconds) = time.as_hms();
            format!("{} {hours:02}:{minutes:02}:{seconds:02} UTC", time.date())
        });
        write!(out, "the backup of {backup} was restored at {restored}")
    }
}

/// It must observe the settings table.
#[derive(Debug, Default)]
pub struct Restores(Mutex<BTreeMap<Vec<u8>, Restore>>);

impl Restores {
    /// Oldest first.
    pub fn all(&self) -> Vec<Restore> {
        self.0.lock().values().copied().collect()
    }

    /// Whether no node has started since the last restore.
    pub fn is_fresh(&self) -> bool {
        self.0.lock().values().any(|it| it.started_ms.is_none())
    }

    /// Call this once the node has loaded its sessions.
    pub fn announce(&self, audit: &AuditLog, tables: &dyn TableStore) {
        for restore in self.all().into_iter().filter(|it| it.started_ms.is_none()) {
            tracing::info!(%restore, "starting with restored data");
            let target = restore.to_string();
            let entry = AuditEntry::new("(sluice restore)", None, "backup restored", &target);
            audit.record(AuditKind::Change, entry);
            let started = Restore { started_ms: Some(clock::wall_ms()), ..restore };
            let callback = Arc::new(WarnOnFailure("the first start after a restore"));
            tables.put(vec![started.row()], Durability::Durable, callback, 0);
        }
    }
}

impl TableObserver for Restores {
    fn apply(&self, _: Position, row: &Row) {
        if !row.key.starts_with(KEY_PREFIX.as_bytes()) {
            return;
        }
        match row.value.as_deref().and_then(|value| serde_json::from_slice(value).ok()) {
            Some(restore) => self.0.lock().insert(row.key.to_vec(), restore),
            None => self.0.lock().remove(&row.key[..]),
        };
    }
}
