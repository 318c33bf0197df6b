//! The records of the log.
//!
//! ```text
//! header: version u8 · kind u8 · writer u64 · number u64, little endian
//! ```

use std::sync::Arc;

use bytes::Bytes;
use sluice_storage::{
    AddressedRecord, Batch, FieldReader, MessageRef, Row, RunId, StorageError, Table, decode_row,
};

use super::addressed::decode_addressed;
use super::fields::{damaged, decode};
use super::members::Membership;

const VERSION: u8 = 1;

const PUBLISHES: u8 = 1;
const ADDRESSED: u8 = 2;
const ROWS: u8 = 3;
const UNSYNCED_ROWS: u8 = 6;
const MEMBERSHIP: u8 = 7;
/// `count u32 · index u32 of each retained message · the batch`
const PUBLISHES_WITH_RETAINED: u8 = 8;
const MOVED: u8 = 9;

#[derive(Debug)]
pub(crate) struct OldRecord {
    pub(crate) writer: RunId,
    pub(crate) content: Content,
}

#[derive(Debug)]
pub(crate) enum Content {
    Publishes {
        batch: Arc<Batch>,
        /// The messages that set or delete a retained message.
        retained: Vec<MessageRef>,
    },
    Addressed(AddressedRecord),
    Rows(Vec<Row>),
    Membership(Membership),
}

impl Content {
    pub(crate) fn batch(&self) -> Option<&Arc<Batch>> {
        match self {
            Self::Publishes { batch, .. } => Some(batch),
            Self::Addressed(record) => Some(record.batch()),
            Self::Rows(_) | Self::Membership(_) => None,
        }
    }
}

impl OldRecord {
    pub(crate) fn decode(header: &[u8], payload: &[u8]) -> Result<Self, StorageError> {
        let mut header = FieldReader::open("a record header", header, VERSION)?;
        let content = match header.u8()? {
            PUBLISHES => decode_publishes(payload, false)?,
            PUBLISHES_WITH_RETAINED => decode_publishes(payload, true)?,
            ADDRESSED => Content::Addressed(decode_addressed(payload, false)?),
            MOVED => Content::Addressed(decode_addressed(payload, true)?),
            ROWS => Content::Rows(decode_rows(payload)?),
            // These rows never outlasted a restart.
            UNSYNCED_ROWS => Content::Rows(Vec::new()),
            MEMBERSHIP => Content::Membership(decode_row(payload, "membership")?),
            other => return Err(damaged(&format!("a record has unknown kind {other}"))),
        };
        Ok(Self { writer: RunId::new(header.u64()?), content })
    }
}

fn decode_publishes(payload: &[u8], has_retained: bool) -> Result<Content, StorageError> {
    let mut input = FieldReader::new("a record of messages", payload);
    let count = if has_retained { input.u32()? } else { 0 };
    let indices: Vec<u32> = (0..count).map(|_| input.u32()).collect::<Result<_, _>>()?;
    let batch = Arc::new(Batch::parse(Bytes::copy_from_slice(input.rest()))?);
    if indices.iter().any(|index| *index as usize >= batch.len()) {
        return Err(damaged("a retained message is not in its batch"));
    }
    let message = |index| MessageRef::new(Arc::clone(&batch), index as usize);
    Ok(Content::Publishes { retained: indices.into_iter().map(message).collect(), batch })
}

fn decode_rows(payload: &[u8]) -> Result<Vec<Row>, StorageError> {
    type Fields<'a> = (u8, &'a [u8], Option<&'a [u8]>);
    let row = |(table, key, value): Fields<'_>| {
        let table = Table::from_number(table);
        let table = table.ok_or_else(|| damaged("a row belongs to an unknown table"))?;
        let key = Bytes::copy_from_slice(key);
        Ok(Row { table, key, value: value.map(Bytes::copy_from_slice) })
    };
    decode::<Vec<Fields<'_>>>(payload, "a record of rows")?.into_iter().map(row).collect()
}
