//! Switches a stopped cluster to more partitions, in one transaction (docs/decisions/043).
//!
//! No node may serve clients with the old layout after the switch. So the command becomes the table
//! writer, and then looks for nodes that have joined. A node joins, and then becomes the table
//! writer. Whichever is second notices the other, or makes its transaction fail.

use std::collections::BTreeMap;

use sluice_cluster_services::{Layout, LogId, Read, ReadFrom, SavedRow};
use sluice_storage::{LogOffset, Row, StorageError};
use sluice_telemetry::fail_point;

use crate::checkpoint::{self, Checkpoint};
use crate::reader::decode_record;
use crate::record::Body;
use crate::run::Run;
use crate::startup::in_time;
use crate::table_writer::next_save;
use crate::tables::{SavedState, changes};

/// What a cluster needs to continue with more partitions.
pub struct Growth {
    pub layout: Layout,
    /// A control position at which all messages were routed, and no other node ran.
    pub alone_at: LogOffset,
    /// One for every log that has records or a state.
    pub checkpoints: BTreeMap<LogId, Checkpoint>,
    /// The rows that describe partitions.
    pub rows: Vec<Row>,
}

impl Growth {
    /// The name under which the command must join.
    pub const NODE: &str = "sluice-add-partitions";
}

/// See [`Control::grow`](crate::Control::grow).
pub(crate) async fn grow(run: &Run, growth: Growth) -> Result<(), StorageError> {
    let Growth { layout, alone_at, checkpoints, rows } = growth;
    let (logs, position) = (&*run.services.logs, run.position());
    let mut stored = BTreeMap::new();
    for (log, checkpoint) in checkpoints {
        // The table topics will be at this position. No session has changed since the checkpoints.
        let checkpoint = Checkpoint { control_position: position, ..checkpoint };
        stored.insert(log, checkpoint::store(logs, layout, log, checkpoint).await?);
    }
    let cluster = run.state.lock().grown(layout, stored);
    let changes = run.rows.changes_up_to(position);
    changes::append(logs, changes).await?;
    fail_point::hit("growth.prepared");

    let (mut writer, saved) = run.services.tables.take_over().await?;
    let saved = saved.as_ref().map(SavedState::decode).transpose()?;
    if saved.as_ref().is_some_and(|saved| saved.cluster.layout() != run.layout)
        || in_time(run.settings.start_timeout, has_node_joined(run, alone_at)).await?
    {
        let text = "a node has started; stop all nodes, and run the command again";
        return Err(StorageError::Unavailable(text.into()));
    }
    fail_point::hit("growth.checked");
    // With this as the saved position, the save takes all rows, whatever their size.
    let saved = match saved {
        Some(saved) => SavedState { cluster, ..saved },
        None => SavedState::new(cluster),
    };
    let (mut unsaved, state) = next_save(run, Some(&saved), position);
    unsaved.extend(rows.into_iter().map(|row| SavedRow { position, row }));
    writer.save(unsaved, SavedState { cluster: saved.cluster, ..state }.encode()).await
}

async fn has_node_joined(run: &Run, after: LogOffset) -> Result<bool, StorageError> {
    let end = run.services.logs.bounds(LogId::CONTROL).await?.end;
    let mut reader = run.services.logs.reader(LogId::CONTROL, ReadFrom::After(after));
    while reader.next_number() < end {
        let Read::Records(records) = reader.next().await? else { return Ok(true) };
        for record in &records {
            if matches!(decode_record(record)?.record.body, Body::Join { .. }) {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

/// Keeps a command that has just left the cluster from switching its layout, or fails if it has.
pub(crate) async fn keep_layout(run: &Run) -> Result<(), StorageError> {
    let has_left = run.peers.members().get(Growth::NODE).is_some_and(|it| it.left_at.is_some());
    // A repair serves no clients, and cannot write the tables.
    if !has_left || run.settings.is_repair {
        return Ok(());
    }
    let (_, saved) = run.services.tables.take_over().await?;
    let saved = saved.as_ref().map(SavedState::decode).transpose()?;
    if saved.is_some_and(|saved| saved.cluster.layout() != run.layout) {
        let text = "partitions were added while this node was starting";
        return Err(StorageError::Unavailable(text.into()));
    }
    Ok(())
}
