//! The part of the control log that is not in the table topics yet.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use sluice_cluster_services::SavedRow;
use sluice_storage::{LogOffset, StorageError};

use crate::record::{Body, ControlRecord, SavedUpTo, decode, encode};
use crate::state::ClusterState;

/// Limits on one save, so that it completes within the timeout of a Kafka transaction.
const ROWS_PER_SAVE: usize = 16_384;
const BYTES_PER_SAVE: usize = 16 << 20;
/// Precedes the state of a cluster that has got more partitions. A release that would misread its
/// split queues takes this for an unknown version, and refuses to start.
const GROWN: u8 = 3;
/// The same for a cluster that has spread a shared group.
const SPREAD: u8 = 4;

/// The state that is saved together with the rows.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct SavedState {
    pub(crate) cluster: ClusterState,
    pub(crate) retained_position: LogOffset,
    pub(crate) retained_state: Bytes,
}

impl SavedState {
    pub(crate) fn new(cluster: ClusterState) -> Self {
        Self { cluster, retained_position: LogOffset::ZERO, retained_state: Bytes::new() }
    }

    pub(crate) fn decode(bytes: &Bytes) -> Result<Self, StorageError> {
        let kind = "the saved state of the cluster";
        let Some(&kind_of_state @ (GROWN | SPREAD)) = bytes.first() else {
            return Ok(decode(bytes, kind)?.0);
        };
        let ((mut state, past_layouts), rest): ((Self, _), _) = decode(&bytes.slice(1..), kind)?;
        state.cluster.past_layouts = past_layouts;
        if kind_of_state == SPREAD {
            state.cluster.spreads = Arc::new(decode(&rest, kind)?.0);
        }
        Ok(state)
    }

    pub(crate) fn encode(&self) -> Bytes {
        let spreads = &*self.cluster.spreads;
        match &self.cluster.past_layouts[..] {
            past_layouts if !spreads.is_empty() => {
                [vec![SPREAD], encode(&(self, past_layouts)), encode(spreads)].concat().into()
            }
            [] => encode(self).into(),
            past_layouts => [vec![GROWN], encode(&(self, past_layouts))].concat().into(),
        }
    }

    pub(crate) fn up_to(&self) -> SavedUpTo {
        SavedUpTo { control: self.cluster.position(), retained: self.retained_position }
    }
}

/// The records have no limit: a node that dropped one could not become the table writer. They pile
/// up only while a dispatcher or the table writer fails, which the health check reports.
pub(crate) struct Unsaved {
    /// Rows that Kafka has lost from the table topics, and that were recovered at startup.
    recovered: Vec<SavedRow>,
    /// The state before the first record.
    base: ClusterState,
    /// Their rows are resolved.
    records: VecDeque<(LogOffset, ControlRecord)>,
}

impl Unsaved {
    pub(crate) fn new(base: ClusterState, recovered: Vec<SavedRow>) -> Self {
        Self { recovered, base, records: VecDeque::new() }
    }

    pub(crate) fn push(&mut self, position: LogOffset, record: ControlRecord) {
        self.records.push_back((position, record));
    }

    pub(crate) fn forget_up_to(&mut self, saved: LogOffset) {
        while let Some((position, record)) = self.records.pop_front_if(|(at, _)| *at <= saved) {
            self.base.apply(position, &record);
            self.recovered = Vec::new();
        }
    }

    /// The rows and the state of a save that advances the table topics from `saved` towards
    /// `limit`. This node must have read up to `saved`.
    pub(crate) fn next_save(
        &self,
        saved: LogOffset,
        limit: LogOffset,
    ) -> (Vec<SavedRow>, ClusterState) {
        let (mut state, mut newest, mut bytes) = (self.base.clone(), BTreeMap::new(), 0);
        for &(position, ref record) in &self.records {
            let is_full = newest.len() >= ROWS_PER_SAVE || bytes >= BYTES_PER_SAVE;
            if position > saved && (position > limit || is_full) {
                break;
            }
            state.apply(position, record);
            let Body::Rows(rows) = &record.body else { continue };
            for row in rows {
                bytes += row.key.len() + row.value.as_ref().map_or(0, Bytes::len);
                newest.insert((row.table, &row.key), SavedRow { position, row: row.clone() });
            }
        }
        (self.recovered.iter().cloned().chain(newest.into_values()).collect(), state)
    }
}
