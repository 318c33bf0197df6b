//! The tables, as of one position of the control log.

use bytes::Bytes;
use sluice_storage::{BoxFuture, LogOffset, Row, StorageError};

/// Compacted topics with the newest row of each key, and one *state*: bytes that say up to where
/// the logs are copied, and what else held there.
pub trait TableTopics: Send + Sync {
    /// Returns the result of a whole number of [`TableWriter::save`]s, even while a node saves.
    fn load(&self) -> BoxFuture<'_, Result<SavedTables, StorageError>>;

    /// Makes this node the only writer: from now on, earlier writers store nothing. Also returns
    /// the state that they saved last.
    fn take_over(&self) -> BoxFuture<'_, Result<TakenOver, StorageError>>;
}

type TakenOver = (Box<dyn TableWriter>, Option<Bytes>);

pub trait TableWriter: Send {
    /// Stores the rows, in order, and the state: all or nothing. After an error, the outcome is
    /// unknown, and the writer is of no more use.
    fn save(
        &mut self,
        rows: Vec<SavedRow>,
        state: Bytes,
    ) -> BoxFuture<'_, Result<(), StorageError>>;
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SavedRow {
    pub position: LogOffset,
    pub row: Row,
}

#[derive(Clone, Debug, Default)]
pub struct SavedTables {
    /// `None` in a new cluster.
    pub state: Option<Bytes>,
    /// One for each key that has a value, sorted by table and key.
    pub rows: Vec<SavedRow>,
    /// Kafka has lost part of the last saves, so some rows are older or newer than the state.
    pub is_torn: bool,
}
