//! Restores the backup of a cluster. The file is first read to check it and to load its tables,
//! and then again to store its messages.

use std::collections::{HashMap, HashSet};
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use sluice_cluster::Cluster;
use sluice_encryption::Decryption;
use sluice_events::history::Restore;
use sluice_mqtt::ClientId;
use sluice_routing::{Note, SubscriptionRow};
use sluice_session::OfflineSession;
use sluice_storage::{
    BatchBuilder, GroupId, Incarnation, MessageRef, NodeId, QueueKey, Row, StorageError, Stores,
    Table, is_integration, retained_message, retained_row,
};
use sluice_storage_cluster::kafka::obstacles_to_storing;
use sluice_storage_embedded::{ClusterItem, Contents};
use sluice_tenants::is_tenant_row;

use super::queues::RestoredQueues;
use super::seekable::SeekableBackup;
use crate::broker::{IncompleteCommand, IncompleteMarker, kafka_settings};
use crate::config::Config;
use crate::config::record_limit::max_record_bytes;
use crate::error::BoxError;
use crate::transfer::backup_file::{self, ProgressIndicator, other_error};
use crate::transfer::cluster_format::{NON_SESSION_TABLES, decode_message, decode_queue};
use crate::transfer::offline::{
    CHUNK_SIZE, NODE_NAME, check_queue_bytes, check_queue_length, stored_keys, with_stores,
};
use crate::transfer::writer::{
    ImportWriter, ROW_OVERHEAD, incarnations_from, sessionless_publisher,
};

/// The contents of a backup, except for its messages.
#[derive(Default)]
struct BackupTables {
    /// The rows of [`NON_SESSION_TABLES`].
    rows: Vec<Row>,
    sessions: Vec<(ClientId, OfflineSession)>,
    /// The subscriptions of each client, with the keys of their rows.
    subscriptions: HashMap<ClientId, Vec<(Bytes, SubscriptionRow, Note)>>,
    /// The messages to which the limit of a DEVICE queue applies.
    queue_lengths: HashMap<QueueKey, usize>,
    queue_bytes: HashMap<QueueKey, u64>,
    /// The size of each APPLICATION client's queue.
    application_bytes: HashMap<QueueKey, u64>,
    /// The queues that must belong to a session.
    session_queues: HashSet<QueueKey>,
    /// The groups that have a backlog.
    backlogs: HashSet<QueueKey>,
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
                let (queued, packet_id) = decode_message(message)?;
                self.largest_record = self.largest_record.max(message.len());
                let queue = decode_queue(queue)?;
                let bytes = queued.message.batch().message_bytes(0) as u64;
                if queue.client().is_some() && queued.group.is_none() {
                    self.session_queues.insert(queue.clone());
                }
                if queue.client().is_none() {
                    self.backlogs.insert(queue);
                } else if !queue.is_application() && queued.group.zip(packet_id).is_none() {
                    *self.queue_bytes.entry(queue.clone()).or_default() += bytes;
                    *self.queue_lengths.entry(queue).or_default() += 1;
                } else if queue.is_application() && !queue.is_integration() {
                    *self.application_bytes.entry(queue).or_default() += bytes;
                }
            }
            ClusterItem::Row { table: Table::Sessions, key, value } => {
                self.sessions.push((client_id_of(key), OfflineSession::from_row(value)?));
            }
            ClusterItem::Row { table: Table::Subscriptions, key, value } => {
                let (client_id, _) = SubscriptionRow::parse_key(key)?;
                let mut note = SubscriptionRow::note(value).unwrap_or_default();
                // The new cluster has another history.
                note.bookmark = None;
                let row = (Bytes::copy_from_slice(key), SubscriptionRow::decode(value)?, note);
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

    /// Fails if a cluster with this configuration could not store all of it.
    fn check(&self, config: &Config) -> Result<(), BoxError> {
        if let Some((queue, length)) = self.queue_lengths.iter().max_by_key(|(_, length)| **length)
        {
            check_queue_length(config, queue, *length)?;
        }
        if let Some((queue, bytes)) = self.queue_bytes.iter().max_by_key(|(_, bytes)| **bytes) {
            check_queue_bytes(config, queue, *bytes)?;
        }
        if let Some(limit) = config.storage.application.bytes
            && let Some((queue, bytes)) =
                self.application_bytes.iter().find(|(_, bytes)| **bytes > limit)
        {
            return Err(format!(
                "{bytes} bytes are waiting for {queue}, but retention.bytes in \
                 queue.kafka.app-persisted-msg.topic-properties is {limit}: increase it, so that no \
                 message is lost"
            )
            .into());
        }
        check_record_size(config, self.largest_record)?;
        let owned: HashSet<QueueKey> = self
            .sessions
            .iter()
            .map(|(id, session)| QueueKey::of(id, session.application))
            .collect();
        match self.session_queues.difference(&owned).next() {
            Some(queue) => {
                Err(format!("the backup has messages for {queue}, but no session").into())
            }
            None => Ok(()),
        }
    }

    /// The queue of each group. Any APPLICATION member makes it an APPLICATION group.
    fn groups(&self) -> Result<HashMap<GroupId, QueueKey>, StorageError> {
        let mut queues = Vec::from_iter(self.backlogs.iter().cloned());
        for (client_id, session) in &self.sessions {
            let of_kind = if session.application {
                QueueKey::ApplicationGroup
            } else {
                QueueKey::DeviceGroup
            };
            for (key, ..) in self.subscriptions.get(client_id).into_iter().flatten() {
                let (_, filter) = SubscriptionRow::parse_key(key)?;
                queues.extend(filter.is_shared().then(|| of_kind(filter.as_str().into())));
            }
        }
        queues.sort_by_key(QueueKey::is_application);
        Ok(queues.into_iter().map(|queue| (GroupId::of(queue.name()), queue)).collect())
    }
}

fn client_id_of(key: &[u8]) -> ClientId {
    ClientId::new(&String::from_utf8_lossy(key))
}

/// Resets the publisher's epoch in the row of a retained message from another cluster. Epochs start
/// from the beginning in the new cluster. If the row kept its higher epoch, later messages from the
/// same client would look older, and could not replace it.
fn retained_without_epoch(row: &Row) -> Result<Row, StorageError> {
    let Some(value) = &row.value else { return Ok(row.clone()) };
    let message = retained_message(value)?;
    let batch = message.batch();
    let publisher = sessionless_publisher(&batch.publisher().client_id);
    let mut builder = BatchBuilder::new(publisher, batch.received_at_ms());
    builder.push(&message.view());
    Ok(retained_row(&MessageRef::new(builder.finish(), 0)))
}

/// Returns the name of the target for the success message, and the contents of the backup.
pub(super) fn restore(
    backup: &Path,
    decryption: Option<Decryption>,
    overwrite: bool,
    config: Config,
) -> backup_file::Result<(String, Contents)> {
    let file = Arc::new(SeekableBackup::open(backup, decryption)?);
    let mut progress = ProgressIndicator::new(file.bytes()?);
    let contents = restore_cluster(config, &file, overwrite, &mut |bytes| progress.show(bytes));
    progress.end();
    Ok(("the cluster".into(), contents.map_err(other_error)?))
}

/// Replaces the data of a cluster. Everything that can be checked is checked before the first
/// change. `progress` receives the number of bytes that were checked.
fn restore_cluster(
    config: Config,
    file: &Arc<SeekableBackup>,
    overwrite: bool,
    progress: &mut dyn FnMut(u64),
) -> Result<Contents, BoxError> {
    let backup = file.read()?;
    let has_sessions = backup.has_cluster_sessions();
    let backup_ms = backup.info().created_at_ms;
    let mut loaded = BackupTables::default();
    let contents = backup.read_cluster(&mut |item| loaded.add(item), progress)?;
    loaded.check(&config)?;
    let groups = loaded.groups()?;
    with_stores(config, async |config, stores, engine| {
        let cluster = engine.cluster().ok_or("this is the backup of a cluster")?;
        // Kafka may have lowered the limit.
        check_record_size(config, loaded.largest_record)?;
        if has_data(&stores)? {
            if !overwrite {
                return Err(
                    "the cluster already contains data; add --overwrite to replace it".into()
                );
            }
            check_kafka(config).await?;
        }
        let mut writer = ImportWriter::new(config, stores.clone());
        loaded.rows.push(Restore::of_backup(backup_ms).row());
        // Cluster backups of earlier builds contain no sessions and no queues.
        if !has_sessions {
            return replace_tables(&mut writer, &stores, &NON_SESSION_TABLES, loaded.rows).await;
        }
        let restored = replace_all(&mut writer, &stores, &cluster, loaded, groups, file).await;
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

fn has_data(stores: &Stores) -> Result<bool, StorageError> {
    for table in Table::ALL {
        if !stored_keys(stores, table)?.is_empty() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Fails unless Kafka will take and keep whatever a restore may write.
async fn check_kafka(config: &Config) -> Result<(), BoxError> {
    let settings = kafka_settings(config);
    let needs = tokio::task::spawn_blocking(move || obstacles_to_storing(settings)).await??;
    if needs.is_empty() {
        return Ok(());
    }
    let needs = Vec::from_iter(needs.iter().map(ToString::to_string)).join("\n  ");
    Err(format!("Kafka might not store the backup, so nothing was changed:\n  {needs}").into())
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
        // An older row of a tenant cannot replace a newer one, so that is deleted first.
        let removed = existing
            .filter(|key| is_tenant_row(table, key) || !restored.contains(&(table, key.clone())));
        changes.extend(removed.map(|key| Row { table, key, value: None }));
    }
    changes.extend(rows);
    // Retained messages have a log of their own.
    let (retained, others) = changes.into_iter().partition(|row| row.table == Table::Retained);
    writer.put(retained).await?;
    writer.put(others).await
}

/// Replaces all tables, sessions and queues with those of the backup.
async fn replace_all(
    writer: &mut ImportWriter,
    stores: &Stores,
    cluster: &Cluster,
    mut loaded: BackupTables,
    groups: HashMap<GroupId, QueueKey>,
    file: &Arc<SeekableBackup>,
) -> Result<(), BoxError> {
    writer.append_rows(vec![IncompleteMarker::row(IncompleteCommand::Restore)]).await?;
    // The marker keeps nodes from starting until the restore is complete, so `replace_tables` must
    // not delete it.
    loaded.rows.push(IncompleteMarker::row(IncompleteCommand::Restore));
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
    cluster.queues().clear_groups();

    let mut queues = RestoredQueues::new(cluster.queues().clone(), groups);
    for sessions in loaded.sessions.chunks(CHUNK_SIZE) {
        queues.create(&store_sessions(writer, sessions, &loaded).await?).await?;
    }
    queues.fill(file).await?;
    cluster.queues().flush().await;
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
    let mut first_incarnation = writer.next_incarnation().await?;
    while incarnations_from(first_incarnation).zip(sessions).any(reuses_incarnation) {
        first_incarnation = writer.next_incarnation().await?;
    }
    let node = NodeId(NODE_NAME.into());
    let mut rows = Vec::new();
    let mut queues = Vec::new();
    for (incarnation, (id, session)) in incarnations_from(first_incarnation).zip(sessions) {
        queues.push((QueueKey::of(id, session.application), incarnation));
        rows.push(OfflineSession { incarnation, ..session.clone() }.replacement(id, &node));
        for (key, old, note) in loaded.subscriptions.get(id).into_iter().flatten() {
            let value = SubscriptionRow { options: old.options, incarnation, since: None }
                .encode_with(note);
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

    /// Returns the error of a restore. The storage path is deliberately invalid, so any other error
    /// shows that the backup is checked before the storage is opened.
    fn refusal(
        write: impl FnOnce(&mut ClusterBackupWriter<'_>) -> Result<(), BackupError>,
    ) -> String {
        let mut file = NamedTempFile::new().unwrap();
        let mut backup = ClusterBackupWriter::start(&mut file).unwrap();
        let written = write(&mut backup);
        backup.finish(written).unwrap();
        let loaded = config::load(None, &Env::new()).unwrap_or_else(|errors| panic!("{errors}"));
        let mut config = loaded.config;
        config.storage.embedded.path = file.path().join("data");
        config.storage.application.bytes = Some(2 * TOO_LARGE as u64);
        let backup = Arc::new(SeekableBackup::open(file.path(), None).unwrap());
        restore_cluster(config, &backup, true, &mut |_| {}).unwrap_err().to_string()
    }

    /// The error for a backup with only these messages for one client.
    fn refusal_of_messages(is_application: bool, count: usize, bytes: usize) -> String {
        let batch = batch_of("publisher", &["x".repeat(bytes).as_str()], None);
        let body: &[u8] = batch.body();
        // The fields of a QoS 1 message, as `cluster_format` encodes them.
        let none = None::<u64>;
        let message = encode_row(&(1_u8, false, Vec::<u32>::new(), none, none, 0_u16, false, body));
        let queue = encode_row(&(true, is_application, "client"));
        refusal(|backup| (0..count).try_for_each(|_| backup.message(&queue, &message)))
    }

    /// STO-13
    #[test]
    fn a_row_above_the_record_limit_is_refused_before_anything_is_deleted() {
        for (bytes, expected) in [(10 << 20, false), (TOO_LARGE, true)] {
            let error = refusal(|backup| {
                backup.table(Table::Integrations)?;
                backup.row(b"id/1", &vec![0; bytes])
            });
            assert_eq!(error.contains("max_payload_size"), expected, "{bytes} bytes");
        }
    }

    /// STO-13
    #[test]
    fn a_message_above_the_record_limit_is_refused() {
        for is_application in [false, true] {
            assert!(refusal_of_messages(is_application, 1, TOO_LARGE).contains("max_payload_size"));
        }
    }

    /// STO-13
    #[test]
    fn messages_that_no_queue_would_keep_are_refused() {
        assert!(refusal_of_messages(true, 23, 1 << 20).contains("retention.bytes"));
        assert!(refusal_of_messages(false, 1, 1).contains("but no session"));
    }
}
