//! Writes the tables of a cluster into a backup.

use sluice_cluster_queues::ExportedSessions;
use sluice_mqtt::ClientId;
use sluice_routing::SubscriptionRow;
use sluice_security::InstallationKey;
use sluice_session::{OfflineSession, without_wills};
use sluice_storage::{QueueKey, StorageError, Table, TableStore};
use sluice_storage_embedded::{BackupError, ClusterBackupWriter};

use super::cluster_format::NON_SESSION_TABLES;

/// Leaves out the sessions that are not persistent, and returns the others.
pub(super) fn write_tables(
    tables: &dyn TableStore,
    out: &mut ClusterBackupWriter<'_>,
) -> Result<ExportedSessions, BackupError> {
    let mut sessions = ExportedSessions::new();
    write_table(tables, out, Table::Sessions, |key, value| {
        let session = OfflineSession::from_row(value)?;
        let is_persistent = session.expiry_s != Some(0);
        if is_persistent {
            let client_id = ClientId::new(&String::from_utf8_lossy(key));
            let queue = QueueKey::of(&client_id, session.application);
            sessions.insert(client_id, (queue, session.incarnation));
        }
        Ok(is_persistent)
    })?;
    write_table(tables, out, Table::Subscriptions, |key, value| {
        let (client_id, _) = SubscriptionRow::parse_key(key)?;
        let Some((_, incarnation)) = sessions.get(&client_id) else { return Ok(false) };
        Ok(SubscriptionRow::decode(value)?.incarnation == *incarnation)
    })?;
    for table in NON_SESSION_TABLES {
        write_table(tables, out, table, |_, _| Ok(true))?;
    }
    Ok(sessions)
}

fn write_table(
    tables: &dyn TableStore,
    out: &mut ClusterBackupWriter<'_>,
    table: Table,
    mut include: impl FnMut(&[u8], &[u8]) -> Result<bool, StorageError>,
) -> Result<(), BackupError> {
    out.table(table)?;
    let mut write = |key: &[u8], value: &[u8]| match include(key, value)? {
        true => {
            let replacement = InstallationKey::for_backup(table, key, value)?;
            out.row(key, replacement.as_deref().unwrap_or(value))
        }
        false => Ok(()),
    };
    let mut written = Ok(());
    tables.load(table, &mut |_, key, value| {
        if written.is_ok() && table == Table::Sessions {
            // A restore ignores Wills, and a row can still have one that was published.
            let value = without_wills(value, |_| true).map_err(BackupError::from);
            written = value.and_then(|value| write(key, &value));
        } else if written.is_ok() {
            written = write(key, value);
        }
    })?;
    written
}
