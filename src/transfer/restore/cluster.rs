//! Restores the backup of a cluster. The file is read twice: first to check it and to load its
//! tables, and then to store its messages.

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::io::{BufReader, Seek};

use bytes::Bytes;
use sluice_mqtt::ClientId;
use sluice_routing::SubscriptionRow;
use sluice_session::OfflineSession;
use sluice_storage::{
    Incarnation, NodeId, QueueKey, Row, StorageError, Stores, Table, is_integration,
};
use sluice_storage_embedded::{BackupReader, ClusterItem, Contents};

use super::queues::RestoredQueues;
use crate::broker::{IncompleteCommand, IncompleteMarker};
use crate::config::Config;
use crate::config::record_limit::max_record_bytes;
use crate::error::BoxError;
use crate::transfer::cluster_format::{NON_SESSION_TABLES, decode_message, decode_queue};
use crate::transfer::offline::{
    CHUNK_SIZE, NODE_NAME, check_queue_length, stored_keys, with_stores,
};
use crate::transfer::writer::{
    ImportWriter, ROW_OVERHEAD, incarnations_from, retained_without_epoch,
};

/// The contents of a backup, except for its messages.
#[derive(Default)]
struct BackupTables {
    /// The rows of [`NON_SESSION_TABLES`].
    rows: Vec<Row>,
    sessions: Vec<(ClientId, OfflineSession)>,
    /// The subscriptions of each client, with the keys of their rows.
    subscriptions: HashMap<ClientId, Vec<(Bytes, SubscriptionRow)>>,
    queue_lengths: HashMap<QueueKey, usize>,
    /// The size of the largest row or message that must fit into a Kafka record.
    largest_record: usize,
}

impl BackupTables {
    fn add(&mut self, item: ClusterItem<'_>) -> Result<(), StorageError> {
        if let ClusterItem::Row { key, value, .. } = item {
            self.largest_record = self.largest_record.max(key.len() + value.len() + ROW_OVERHEAD);
        }
        match item {
            ClusterItem::Message { queue, message } => {
                // Find damaged messages now, before anything is changed.
                decode_message(message)?;
                let queue = decode_queue(queue)?;
                // Only APPLICATION queues are in Kafka, which limits the size of a record.
                if queue.is_application() {
                    self.largest_record = self.largest_record.max(message.len());
                }
                *self.queue_lengths.entry(queue).or_default() += 1;
            }
            ClusterItem::Row { table: Table::Sessions, key, value } => {
                self.sessions.push((client_id_of(key), OfflineSession::from_row(value)?));
            }
            ClusterItem::Row { table: Table::Subscriptions, key, value } => {
                let (client_id, _) = SubscriptionRow::parse_key(key)?;
                let row = (Bytes::copy_from_slice(key), SubscriptionRow::decode(value)?);
                self.subscriptions.entry(client_id).or_default().push(row);
            }
            ClusterItem::Row { table, key, value } => {
                let value = Some(Bytes::copy_from_slice(value));
                let row = Row { table, key: Bytes::copy_from_slice(key), value };
                let is_retained = table == Table::Retained;
                self.rows.push(if is_retained { retained_without_epoch(&row)? } else { row });
            }
        }
        Ok(())
    }
}

fn client_id_of(key: &[u8]) -> ClientId {
    ClientId::new(&String::from_utf8_lossy(key))
}

/// Replaces the data of a cluster. A damaged backup changes nothing. `progress` receives the number
/// of bytes that were checked.
pub(super) fn restore_cluster(
    config: Config,
    mut file: File,
    overwrite: bool,
    progress: &mut dyn FnMut(u64),
) -> Result<Contents, BoxError> {
    let backup = BackupReader::open(BufReader::new(&file))?;
    let has_sessions = backup.has_cluster_sessions();
    let mut loaded = BackupTables::default();
    let contents = backup.read_cluster(&mut |item| loaded.add(item), progress)?;
    let device_queues = loaded.queue_lengths.iter().filter(|(queue, _)| !queue.is_application());
    if let Some((queue, length)) = device_queues.max_by_key(|(_, length)| **length) {
        check_queue_length(&config, queue, *length)?;
    }
    check_record_size(&config, loaded.largest_record)?;
    file.rewind()?;
    with_stores(config, async |config, stores| {
        // Kafka may have lowered the limit.
        check_record_size(config, loaded.largest_record)?;
        if !overwrite {
            ensure_empty(&stores)?;
        }
        let mut writer = ImportWriter::new(config, stores.clone());
        // Cluster backups of earlier builds contain no sessions and no queues.
        if !has_sessions {
            writer.process_log().await?;
            return replace_tables(&mut writer, &stores, &NON_SESSION_TABLES, loaded.rows).await;
        }
        let restored = replace_all(&mut writer, &stores, loaded, file).await;
        let advice = "the restore is incomplete, repeat it with --overwrite";
        restored.map_err(|error| format!("{error}; {advice}").into())
    })?;
    Ok(contents)
}

/// Fails if a record of this size cannot be stored. The restore would otherwise find that out only
/// after it has deleted the existing data.
fn check_record_size(config: &Config, bytes: usize) -> Result<(), BoxError> {
    if bytes <= max_record_bytes(&config.listener) {
        return Ok(());
    }
    Err(format!(
        "the backup contains a message or row of {bytes} bytes, which exceeds the packet size \
         limit of every listener: increase a limit such as listener.tcp.netty.max_payload_size, \
         and also max.message.bytes and segment.bytes of any existing Kafka topics; nothing was \
         changed"
    )
    .into())
}

fn ensure_empty(stores: &Stores) -> Result<(), BoxError> {
    for table in Table::ALL {
        if !stored_keys(stores, table)?.is_empty() {
            return Err("the cluster already contains data; add --overwrite to replace it".into());
        }
    }
    Ok(())
}

/// Stores `rows`, and deletes all other rows of `tables`.
async fn replace_tables(
    writer: &mut ImportWriter,
    stores: &Stores,
    tables: &[Table],
    rows: Vec<Row>,
) -> Result<(), BoxError> {
    let restored: HashSet<(Table, Bytes)> =
        rows.iter().map(|row| (row.table, row.key.clone())).collect();
    let mut changes = Vec::new();
    for &table in tables {
        let existing = stored_keys(stores, table)?.into_iter().map(Bytes::from);
        let removed = existing.filter(|key| !restored.contains(&(table, key.clone())));
        changes.extend(removed.map(|key| Row { table, key, value: None }));
    }
    changes.extend(rows);
    writer.put(changes).await
}

/// Replaces all tables, sessions and queues with those of the backup.
async fn replace_all(
    writer: &mut ImportWriter,
    stores: &Stores,
    mut loaded: BackupTables,
    file: File,
) -> Result<(), BoxError> {
    writer.append_rows(vec![IncompleteMarker::row(IncompleteCommand::Restore)]).await?;
    // The marker keeps nodes from starting until the restore is complete, so `replace_tables` must
    // not delete it.
    loaded.rows.push(IncompleteMarker::row(IncompleteCommand::Restore));
    writer.discard_log().await?;
    // Delete the queues of the existing sessions.
    stores.tables.load(Table::Sessions, &mut |_, key, value| {
        if let Ok(old) = OfflineSession::from_row(value) {
            stores
                .queues
                .session
                .remove(&QueueKey::of(&client_id_of(key), old.application), old.incarnation);
        }
    })?;
    replace_tables(writer, stores, &Table::ALL, std::mem::take(&mut loaded.rows)).await?;

    let mut queues = RestoredQueues::new(stores.queues.clone());
    let groups = loaded.queue_lengths.keys().filter(|queue| queue.client().is_none());
    let backlogs: Vec<_> = groups.map(|key| (key.clone(), writer.next_incarnation())).collect();
    writer.replace_backlogs(&backlogs)?;
    queues.create(&backlogs).await?;
    // Incarnations are log offsets. Advance the log, so that the sessions get higher incarnations
    // than the backlogs.
    writer.advance_log().await?;
    for sessions in loaded.sessions.chunks(CHUNK_SIZE) {
        queues.create(&store_sessions(writer, sessions, &loaded).await?).await?;
    }
    queues.fill(file).await?;
    writer.wait_until_durable().await?;
    queues.check().await?;
    writer.put(vec![IncompleteMarker::deletion()]).await
}

/// Stores sessions and their subscriptions. Returns their queues with the new incarnations.
async fn store_sessions(
    writer: &mut ImportWriter,
    sessions: &[(ClientId, OfflineSession)],
    loaded: &BackupTables,
) -> Result<Vec<(QueueKey, Incarnation)>, BoxError> {
    // The ID of an integration's message contains the incarnation. If the old incarnation were
    // reused, the integration's target could discard new messages as duplicates.
    let reuses_incarnation =
        |(incarnation, (id, old)): (Incarnation, &(ClientId, OfflineSession))| {
            is_integration(id.as_str()) && incarnation == old.incarnation
        };
    let mut first_incarnation = writer.next_incarnation();
    while incarnations_from(first_incarnation).zip(sessions).any(reuses_incarnation) {
        writer.advance_log().await?;
        first_incarnation = writer.next_incarnation();
    }
    let node = NodeId(NODE_NAME.into());
    let mut rows = Vec::new();
    let mut queues = Vec::new();
    for (incarnation, (id, session)) in incarnations_from(first_incarnation).zip(sessions) {
        queues.push((QueueKey::of(id, session.application), incarnation));
        rows.push(OfflineSession { incarnation, ..session.clone() }.row(id, &node));
        for (key, old) in loaded.subscriptions.get(id).into_iter().flatten() {
            let value = SubscriptionRow { options: old.options, incarnation, since: None }.encode();
            rows.push(Row { table: Table::Subscriptions, key: key.clone(), value: Some(value) });
        }
    }
    writer.put_sessions(rows).await?;
    Ok(queues)
}

#[cfg(test)]
mod tests {
    use sluice_storage::encode_row;
    use sluice_storage_embedded::{BackupError, ClusterBackupWriter};
    use sluice_storage_testing::contract::batch_of;
    use tempfile::NamedTempFile;

    use super::*;
    use crate::config::{self, Env};

    /// More than the default packet size limit of 10 MiB allows.
    const TOO_LARGE: usize = 11 << 20;

    /// Returns whether the restore asks for a higher packet size limit. The storage path is
    /// deliberately invalid, which proves that the size is checked before the storage is opened.
    fn is_too_large(
        write: impl FnOnce(&mut ClusterBackupWriter<'_>) -> Result<(), BackupError>,
    ) -> bool {
        let mut file = NamedTempFile::new().unwrap();
        let mut backup = ClusterBackupWriter::start(&mut file).unwrap();
        let written = write(&mut backup);
        backup.finish(written).unwrap();
        let loaded = config::load(None, &Env::new()).unwrap_or_else(|errors| panic!("{errors}"));
        let mut config = loaded.config;
        config.storage.embedded.path = file.path().join("data");
        let restored = restore_cluster(config, file.reopen().unwrap(), true, &mut |_| {});
        restored.is_err_and(|error| error.to_string().contains("max_payload_size"))
    }

    /// STO-13
    #[test]
    fn a_row_above_the_record_limit_is_refused_before_anything_is_deleted() {
        for (bytes, expected) in [(10 << 20, false), (TOO_LARGE, true)] {
            let is_refused = is_too_large(|backup| {
                backup.table(Table::Integrations)?;
                backup.row(b"id/1", &vec![0; bytes])
            });
            assert_eq!(is_refused, expected, "{bytes} bytes");
        }
    }

    /// STO-13: the queues of DEVICE clients are in Redis, where the limit does not apply.
    #[test]
    fn a_message_above_the_record_limit_is_refused_if_its_queue_is_in_kafka() {
        let batch = batch_of("publisher", &["x".repeat(TOO_LARGE).as_str()], None);
        let body: &[u8] = batch.body();
        // The fields of a QoS 1 message, as `cluster_format` encodes them.
        let none = None::<u64>;
        let message = encode_row(&(1_u8, false, Vec::<u32>::new(), none, none, 0_u16, false, body));
        for is_application in [false, true] {
            let queue = encode_row(&(true, is_application, "client"));
            assert_eq!(is_too_large(|backup| backup.message(&queue, &message)), is_application);
        }
    }
}
