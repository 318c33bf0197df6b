//! The records of the control log, and the encoding of everything that this crate stores: a
//! version byte, and then the fields in postcard's format. Add new variants only at the end.

use std::fmt::Display;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use sluice_cluster_services::{Layout, LogId, RecordNumber, damaged};
use sluice_storage::{LogIncarnation, LogOffset, Row, RunId, StorageError};

const VERSION: u8 = 2;

/// Beside a node whose heartbeats lack this, a node of release 0.3.0 spreads no shared groups, and
/// refuses some integrations. Later releases do not read it.
pub(crate) const LEVEL: u8 = 1;

/// The writer's time in milliseconds may follow it, and then [`LEVEL`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ControlRecord {
    pub(crate) run: RunId,
    /// Counts the records of the run, from 1.
    pub(crate) sequence: u64,
    pub(crate) body: Body,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Body {
    /// Begins a new cluster, if this is the first record of the log.
    Found {
        incarnation: LogIncarnation,
        layout: Layout,
    },
    /// Replaces an earlier run of the node, unless that has joined after `read_to`. The late record
    /// of a crashed run thus cannot replace its successor.
    Join {
        node: String,
        layout: Layout,
        read_to: LogOffset,
    },
    Leave,
    /// The other run has been silent for so long that its sessions move.
    Fail(RunId),
    /// The writer offers to work on partitions.
    Ready,
    /// The partitions of a run move, because it is silent, or has found itself cut off.
    Relieve(RunId),
    /// `progress` omits the workers that have nothing to report.
    Heartbeat {
        read_to: LogOffset,
        progress: Vec<(LogId, Progress)>,
        unreachable: Option<LogId>,
    },
    /// Exists only to be read back.
    Probe,
    Rows(#[serde(with = "rows")] Vec<Row>),
    Checkpoint(LogId, StoredCheckpoint),
    /// The table topics have advanced.
    Saved(SavedUpTo),
    /// The `Settle` record at `previous`, and all before it, are old enough to be on Kafka's disks.
    Settle {
        previous: LogOffset,
    },
    Lost(Loss),
    /// See [`messages_record`].
    Messages(Bytes),
    /// The writer's workers have read these records, so their successors must find them too.
    Seen(Vec<(LogId, LogOffset)>),
    Spread(Spread),
}

/// Spreads shared groups over queue partitions, until the row of their definition is deleted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Spread {
    /// The key of that row in the settings table.
    pub share: Bytes,
    /// That of one group, or the one that follows the names of several.
    pub filter: String,
    /// 1 ends the spread.
    pub parts: u32,
}

impl Body {
    /// Whether the record leaves no trace in the saved state.
    pub(crate) fn is_transient(&self) -> bool {
        matches!(self, Self::Heartbeat { .. } | Self::Probe | Self::Messages(_))
    }
}

/// What a worker reports to all nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    pub lag_records: u64,
    pub lag_bytes: u64,
    pub lag_ms: u64,
    /// Only for a queue partition, as is the next field.
    pub stored_bytes: u64,
    pub largest_queue_bytes: u64,
}

/// Where a checkpoint is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredCheckpoint {
    pub(crate) position: LogOffset,
    pub(crate) control_position: LogOffset,
    pub(crate) state: StoredState,
}

impl StoredCheckpoint {
    pub fn position(&self) -> LogOffset {
        self.position
    }

    pub fn control_position(&self) -> LogOffset {
        self.control_position
    }

    /// The first record that it needs of the checkpoint log.
    pub fn first_chunk(&self) -> Option<RecordNumber> {
        match self.state {
            StoredState::Chunks { first, .. } => Some(first),
            StoredState::Inline(_) => None,
        }
    }

    pub(crate) fn is_behind(&self, other: &Self) -> bool {
        (self.position, self.control_position) < (other.position, other.control_position)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum StoredState {
    Inline(Bytes),
    /// Among these records of the checkpoint log.
    Chunks {
        first: RecordNumber,
        last: RecordNumber,
        checksum: u64,
    },
}

/// The last records of the control log and the retained log whose rows are in the table topics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SavedUpTo {
    pub(crate) control: LogOffset,
    pub(crate) retained: LogOffset,
}

/// Kafka has lost records that it had confirmed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Loss {
    pub(crate) log: LogId,
    /// The position of a lost record. For a lost checkpoint, it is that of its control record.
    pub(crate) position: LogOffset,
    /// The runs that had joined by this position may have seen lost records, and must exit.
    pub(crate) seen_by: LogOffset,
    pub(crate) found_at_ms: u64,
}

/// A control record with the body of a batch, which the dispatchers route. It stands for messages
/// that a suspended node of data format 1 has appended late. With an empty body, it has no effect.
pub fn messages_record(batch_body: Bytes) -> Bytes {
    encode(&ControlRecord { run: RunId::NONE, sequence: 0, body: Body::Messages(batch_body) })
        .into()
}

/// A control record as text, for debugging. `None` for a heartbeat, and for other records that
/// leave no trace.
pub fn describe_record(value: &Bytes) -> Option<String> {
    match decode(value, "the record") {
        Ok((ControlRecord { run, body, .. }, _)) => {
            (!body.is_transient()).then(|| format!("{body:?} by run {run}"))
        }
        Err(error) => Some(error.to_string()),
    }
}

pub(crate) fn encode(fields: &impl Serialize) -> Vec<u8> {
    let mut bytes = vec![VERSION];
    postcard::to_extend(fields, &mut bytes).expect("these types can be serialized to memory");
    bytes
}

/// Returns the fields, and the bytes that follow them. `kind` names the record in errors.
pub(crate) fn decode<T: for<'a> Deserialize<'a>>(
    bytes: &Bytes,
    kind: impl Display,
) -> Result<(T, Bytes), StorageError> {
    let problem = match bytes.split_first() {
        Some((&VERSION, fields)) => match postcard::take_from_bytes(fields) {
            Ok((fields, rest)) => return Ok((fields, bytes.slice_ref(rest))),
            Err(error) => format!("{error:?}"),
        },
        Some((version, _)) => format!("unknown version {version}"),
        None => "it is empty".to_owned(),
    };
    Err(damaged(format!("cannot decode {kind}: {problem}")))
}

mod rows {
    use bytes::Bytes;
    use serde::de::Error;
    use serde::{Deserialize, Deserializer, Serializer};
    use sluice_storage::{Row, Table};

    pub(super) fn serialize<S: Serializer>(rows: &[Row], to: S) -> Result<S::Ok, S::Error> {
        to.collect_seq(rows.iter().map(|row| (row.table as u8, &row.key, &row.value)))
    }

    pub(super) fn deserialize<'a, D: Deserializer<'a>>(from: D) -> Result<Vec<Row>, D::Error> {
        let row = |(table, key, value)| {
            let table = Table::from_number(table).ok_or_else(|| Error::custom("unknown table"))?;
            Ok(Row { table, key, value })
        };
        Vec::<(u8, Bytes, Option<Bytes>)>::deserialize(from)?.into_iter().map(row).collect()
    }
}
