//! Removes from a backup what must not be in it (docs/decisions/050):
//!
//! * Erased messages become blanks, and so do those of excluded topics that no queue has yet to
//!   deliver.
//! * The log loses the rows that the tables no longer have, because retained and delayed messages,
//!   Wills and dead letters are rows.
//! * The history's copies of sessions lose their Wills.

use std::sync::Arc;

use bytes::Bytes;
use sluice_storage::{
    Batch, HistoryPolicy, LogOffset, MessageKind, Row, StorageError, Table, encode_row, with_blanks,
};
use sluice_storage_io::Space;

use super::needs::Needs;
use crate::database::relocated::{decode_relocated, encode_relocated, relocated_offset};
use crate::format::{read_rows, rows_frame};
use crate::history::notes::{self, Change, Kind, RowNote};
use crate::links::Link;
use crate::wal::FrameKind;

/// Removes the Wills from the value of a session's row.
pub type RemoveWills = fn(&[u8]) -> Result<Bytes, StorageError>;

/// The methods return `None` for data that stays as it is.
pub(super) struct Filter {
    /// Its erasures must all be in the backup.
    pub(super) policy: HistoryPolicy,
    pub(super) needs: Needs,
    /// The restored broker routes the messages and applies the rows from this offset on.
    pub(super) replay_from: LogOffset,
    pub(super) remove_wills: Option<RemoveWills>,
}

impl Filter {
    /// The new body of a frame has the size of the old one.
    pub(super) fn frame(
        &self,
        offset: LogOffset,
        kind: FrameKind,
        body: &Bytes,
    ) -> Result<Option<Bytes>, StorageError> {
        match kind {
            FrameKind::Addressed if Link::is_link(body) => Ok(None),
            FrameKind::Publishes | FrameKind::Addressed => {
                let blanked = self.messages(offset, 0.., &Batch::parse(body.clone())?);
                Ok(blanked.map(|batch| batch.body().clone()))
            }
            FrameKind::Rows if offset < self.replay_from => self.rows(offset, body),
            FrameKind::Rows
            | FrameKind::Pubrec
            | FrameKind::PacketIdRange
            | FrameKind::QueueOpen
            | FrameKind::QueueRemove => Ok(None),
        }
    }

    /// Filters a record of the database.
    pub(super) fn record(
        &self,
        space: Space,
        key: &[u8],
        record: &[u8],
    ) -> Result<Option<Vec<u8>>, StorageError> {
        let is_note = |kind| space == notes::SPACE && notes::has_kind(key, kind);
        if space == Space::Relocated {
            let (indices, batch) = decode_relocated(record)?;
            let blanked = self.messages(relocated_offset(key)?, indices.iter().copied(), &batch);
            Ok(blanked.map(|batch| encode_relocated(&indices, &batch)))
        } else if is_note(Kind::SparedMessages) {
            each_note(record, |record| self.spared_frame(record))
        } else if is_note(Kind::SessionBase) {
            each_note(record, |record| self.session(notes::take(record)?, |it| encode_row(&it)))
        } else if is_note(Kind::SessionChange) {
            each_note(record, |record| match notes::take(record)? {
                Change::Row(note) => self.session(note, |it| encode_row(&Change::Row(it))),
                restart @ Change::Restart(_) => Ok(encode_row(&restart)),
            })
        } else {
            Ok(None)
        }
    }

    /// `indices` are those that the messages of the batch have in the frame at `offset`.
    fn messages(
        &self,
        offset: LogOffset,
        indices: impl Iterator<Item = u32>,
        batch: &Batch,
    ) -> Option<Arc<Batch>> {
        let is_waiting =
            |index| offset >= self.replay_from || self.needs.has_message((offset, index));
        let omitted = batch.views().zip(indices).enumerate().filter(|(_, (message, index))| {
            message.kind != MessageKind::Release
                && (self.policy.erasures.covers(batch, message)
                    || (self.policy.lists(message.topic) && !is_waiting(*index)))
        });
        let omitted = Vec::from_iter(omitted.map(|(at, _)| at));
        (!omitted.is_empty()).then(|| with_blanks(batch, &omitted))
    }

    /// An old row becomes the deletion of a key that no table has, because a repair applies it.
    fn rows(&self, offset: LogOffset, body: &Bytes) -> Result<Option<Bytes>, StorageError> {
        let (mut rows, mut is_changed) = (read_rows(body)?, false);
        for row in &mut rows {
            if let Some(old) = row.value.take_if(|value| !self.needs.has_row(offset, value)) {
                // The key also takes the place of the value's length.
                let key = vec![0; row.key.len() + size_of::<u32>() + old.len()].into();
                (*row, is_changed) = (Row { table: Table::Settings, key, value: None }, true);
            }
        }
        Ok(is_changed.then(|| rows_frame(&rows, false).1))
    }

    fn spared_frame(&self, record: &mut &[u8]) -> Result<Bytes, StorageError> {
        let (offset, indices, body): (LogOffset, Vec<u32>, &[u8]) = notes::take(record)?;
        let batch = Batch::parse(Bytes::copy_from_slice(body))?;
        let blanked = self.messages(offset, indices.iter().copied(), &batch);
        let body = blanked.as_ref().map_or(body, |batch| &batch.body()[..]);
        Ok(encode_row(&(offset, indices, body)))
    }

    fn session(
        &self,
        note: RowNote<'_>,
        encode: impl FnOnce(RowNote<'_>) -> Bytes,
    ) -> Result<Bytes, StorageError> {
        let edited = self.remove_wills.zip(note.value).map(|(remove, value)| remove(value));
        let edited = edited.transpose()?;
        Ok(encode(RowNote { value: edited.as_deref().or(note.value), ..note }))
    }
}

/// `edit` takes the first note from a record, and returns its replacement.
fn each_note(
    mut record: &[u8],
    edit: impl Fn(&mut &[u8]) -> Result<Bytes, StorageError>,
) -> Result<Option<Vec<u8>>, StorageError> {
    let mut edited = Vec::with_capacity(record.len());
    while !record.is_empty() {
        edited.extend_from_slice(&edit(&mut record)?);
    }
    Ok(Some(edited))
}
