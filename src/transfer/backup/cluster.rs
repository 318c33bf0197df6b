//! Backups of a running cluster: its tables, and the messages in its queues. The order of the steps
//! makes sure that no message is missed (docs/decisions/028).

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use sluice_admin::{BackupSource, WriteBackup};
use sluice_mqtt::{ClientId, Delivery};
use sluice_routing::{GroupBacklogs, SubscriptionRow};
use sluice_session::OfflineSession;
use sluice_storage::{
    ClusterExport, GroupId, Incarnation, LogOffset, Peers, QueueKey, QueuedMessage,
    ReturnedMessages, StorageError, Table, TableStore,
};
use sluice_storage_embedded::{BackupError, ClusterBackupWriter};
use tokio::time::Instant;

use crate::broker::ClusterData;
use crate::transfer::cluster_format::{NON_SESSION_TABLES, encode_message, encode_queue};

/// How long a backup waits for a node that is behind.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How many queues are read at the same time.
const PARALLEL_QUEUES: usize = 32;

/// The queue and the incarnation of each session.
type SessionQueues = HashMap<ClientId, (QueueKey, Incarnation)>;
/// The backlog of each shared group.
type GroupQueues = HashMap<GroupId, QueueKey>;

/// Makes backups of a cluster.
#[derive(Clone)]
pub(super) struct ClusterBackups {
    export: Arc<dyn ClusterExport>,
    tables: Arc<dyn TableStore>,
    peers: Arc<Peers>,
    backlogs: Arc<GroupBacklogs>,
    /// Every commit of a node's log position waits this long for the Redis replicas.
    replica_lag: Duration,
}

impl BackupSource for ClusterBackups {
    fn start(&self) -> Result<Option<WriteBackup>, StorageError> {
        // Collects the messages that members of shared groups return to their groups from now on.
        let Some(returned) = self.export.start_collecting_returns() else { return Ok(None) };
        let redis_master_changes = self.export.redis_master_changes();
        let this = self.clone();
        Ok(Some(Box::new(move |out| {
            let mut out = ClusterBackupWriter::start(out)?;
            let written = this
                .write(&mut out, &returned)
                .and_then(|()| this.check_redis_masters_unchanged(redis_master_changes));
            drop(returned);
            Ok(out.finish(written)?)
        })))
    }
}

impl ClusterBackups {
    pub(super) fn new(data: ClusterData, backlogs: Arc<GroupBacklogs>) -> Self {
        let ClusterData { export, tables, peers, replica_lag } = data;
        Self { export, tables, peers, backlogs, replica_lag }
    }

    fn write(
        &self,
        out: &mut ClusterBackupWriter<'_>,
        returned: &ReturnedMessages,
    ) -> Result<(), BackupError> {
        self.wait_until_queued()?;
        // Wait again: a message for a shared group is written to the log a second time when a
        // member is picked for it.
        let mut queued_below = self.wait_until_queued()?;
        let backlogs = self.backlogs.queues();
        if !backlogs.is_empty() {
            backlogs.chunks(PARALLEL_QUEUES).try_for_each(|chunk| self.write_queues(out, chunk))?;
            // Wait until the messages that have left a backlog are in the members' queues.
            queued_below = self.wait_until_queued()?;
        }
        let sessions = self.write_sessions(out, queued_below)?;
        let mut groups = self.write_subscriptions(out, &sessions)?;
        groups.extend(backlogs.into_iter().map(|(queue, _)| (GroupId::of(queue.name()), queue)));
        for table in NON_SESSION_TABLES {
            self.write_table(out, table, |_, _| Ok(true))?;
        }
        for chunk in Vec::from_iter(sessions.into_values()).chunks(PARALLEL_QUEUES) {
            self.write_queues(out, chunk)?;
            write_returned(out, returned, &groups)?;
        }
        // This node must read to the end of the log to see all messages that members have returned
        // to their groups.
        let end = self.export.log_end()?;
        self.wait_for(|| (self.export.read_to() < end).then(|| self.peers.node().to_string()))?;
        write_returned(out, returned, &groups)
    }

    /// A new Redis master may have lost queues, and a lost queue looks like an empty one.
    fn check_redis_masters_unchanged(&self, changes_at_start: usize) -> Result<(), BackupError> {
        if self.export.redis_master_changes() == changes_at_start {
            return Ok(());
        }
        let text = "Redis has restarted or failed over during the backup; try again";
        Err(StorageError::Unavailable(text.into()).into())
    }

    /// Waits until all nodes have committed the current end of the log, which means that the
    /// messages before it are in their queues. Returns that offset. Also waits for failed nodes,
    /// until other nodes have taken over their work.
    fn wait_until_queued(&self) -> Result<LogOffset, StorageError> {
        let end = self.export.log_end()?;
        self.wait_for(|| {
            let members = self.peers.members();
            let is_behind =
                |node: &&str| members.get(node).is_some_and(|member| member.commit < end);
            members.names().find(is_behind).map(str::to_owned)
        })?;
        Ok(end)
    }

    /// Polls `node_behind`, which returns the name of a node that is still behind, until it returns
    /// `None`. Fails after a timeout.
    fn wait_for(&self, node_behind: impl Fn() -> Option<String>) -> Result<(), StorageError> {
        let deadline = Instant::now() + CATCH_UP_TIMEOUT + self.replica_lag;
        while let Some(node) = node_behind() {
            if Instant::now() > deadline {
                let text = format!("node {node} is still processing the log; try again later");
                return Err(StorageError::Unavailable(text));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    fn write_table(
        &self,
        out: &mut ClusterBackupWriter<'_>,
        table: Table,
        mut include: impl FnMut(&[u8], &[u8]) -> Result<bool, StorageError>,
    ) -> Result<(), BackupError> {
        out.table(table)?;
        let mut write = |key: &[u8], value: &[u8]| match include(key, value)? {
            true => out.row(key, value),
            false => Ok(()),
        };
        let mut written = Ok(());
        self.tables.load(table, &mut |_, key, value| {
            if written.is_ok() {
                written = write(key, value);
            }
        })?;
        written
    }

    /// Writes the persistent sessions that began before the committed offset `queued_below`. The
    /// subscriptions of later sessions may not be in their table yet.
    fn write_sessions(
        &self,
        out: &mut ClusterBackupWriter<'_>,
        queued_below: LogOffset,
    ) -> Result<SessionQueues, BackupError> {
        let mut sessions = SessionQueues::new();
        self.write_table(out, Table::Sessions, |key, value| {
            let session = OfflineSession::from_row(value)?;
            // A session's incarnation is normally the log offset at which it began. But earlier
            // versions of `sluice import` assigned incarnations beyond the end of the log. The
            // upper bound of the range keeps such sessions from counting as new.
            let began_at = session.incarnation.first_epoch().claim_offset();
            let is_new = (queued_below..self.export.read_to()).contains(&began_at);
            let is_persistent = session.expiry_s != Some(0);
            if is_new || !is_persistent {
                return Ok(false);
            }
            let client_id = ClientId::new(&String::from_utf8_lossy(key));
            let queue = QueueKey::of(&client_id, session.application);
            sessions.insert(client_id, (queue, session.incarnation));
            Ok(true)
        })?;
        Ok(sessions)
    }

    /// Writes the subscriptions of `sessions`, and returns the shared groups among them. A group
    /// with any APPLICATION member gets an APPLICATION backlog.
    fn write_subscriptions(
        &self,
        out: &mut ClusterBackupWriter<'_>,
        sessions: &SessionQueues,
    ) -> Result<GroupQueues, BackupError> {
        let mut groups = GroupQueues::new();
        self.write_table(out, Table::Subscriptions, |key, value| {
            let (client_id, filter) = SubscriptionRow::parse_key(key)?;
            let Some((queue, incarnation)) = sessions.get(&client_id) else { return Ok(false) };
            let is_current = SubscriptionRow::decode(value)?.incarnation == *incarnation;
            if is_current && filter.is_shared() {
                let group = GroupId::of(filter.as_str());
                let name = filter.as_str().into();
                if queue.is_application() {
                    groups.insert(group, QueueKey::ApplicationGroup(name));
                } else {
                    groups.entry(group).or_insert(QueueKey::DeviceGroup(name));
                }
            }
            Ok(is_current)
        })?;
        Ok(groups)
    }

    /// Writes the messages of the queues, each of which is given by its key and incarnation.
    fn write_queues(
        &self,
        out: &mut ClusterBackupWriter<'_>,
        queues: &[(QueueKey, Incarnation)],
    ) -> Result<(), BackupError> {
        let mut written = Ok(());
        let read = self.export.read_queues(queues, &mut |queue, message, packet_id| {
            written = out.message(&encode_queue(queue), &encode_message(message, packet_id));
            // This error only stops the reading. The caller gets the original one in `written`.
            written.as_ref().copied().map_err(|error| StorageError::Unavailable(error.to_string()))
        });
        written.and(read.map_err(BackupError::from))
    }
}

/// Members can return messages to their groups during the backup. Writes these messages as part of
/// the groups' backlogs.
fn write_returned(
    out: &mut ClusterBackupWriter<'_>,
    returned: &ReturnedMessages,
    groups: &GroupQueues,
) -> Result<(), BackupError> {
    for (group, message) in returned.take()? {
        // Skip the message if the backup has no member of its group: a restored node would delete
        // the group's backlog anyway.
        let Some(backlog) = groups.get(&group) else { continue };
        let view = message.view();
        let queued = QueuedMessage {
            seq: 0,
            delivery: Delivery { qos: view.qos, retain: view.retain },
            subscription_ids: Arc::from([]),
            expires_at_ms: message.expires_at_ms(),
            group: Some(group),
            has_pubrec: false,
            message,
        };
        out.message(&encode_queue(backlog), &encode_message(&queued, None))?;
    }
    Ok(())
}
