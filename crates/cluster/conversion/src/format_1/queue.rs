//! The state of a queue in Redis, without its version byte. Only the epoch is big endian.
//!
//! ```text
//! incarnation u64 · epoch u64 · (topic | list)
//!
//! topic: identity length u16 · identity · delivery state
//! list:  final term u64 · next u48 · base u48 · sent below u48 · depth u32 · spilled u32
//!        · count u16 of each list below · identity length u16 · identity
//!        · last sources (log incarnation u64, partition u32, position u64, index u32)
//!        · reserved packet IDs (first sequence number u48, first ID u16, count u16)
//!        · early PUBRECs u48 · entries that were trimmed in flight u48
//! ```

use std::collections::BTreeSet;
use std::ops::Range;

use sluice_mqtt::PacketId;
use sluice_storage::{
    Epoch, FieldReader, Incarnation, LogIncarnation, LogOffset, PacketIdRange, QueueState,
    StorageError,
};

use super::entry::read_u48;

#[derive(Default)]
pub(crate) struct OldState {
    pub(crate) queue: QueueState,
    /// Redis has this incarnation of the queue.
    pub(crate) is_stored: bool,
    pub(crate) epoch: Epoch,
    /// The connection has ended, and has reported how far it had sent the queue.
    pub(crate) is_final: bool,
    /// The sequence numbers in the list. An empty element is an acknowledged entry.
    pub(crate) listed: Range<u64>,
    /// The number of earlier entries, which are in the hash.
    pub(crate) spilled: u32,
    /// The position and index of the last message that was appended.
    pub(crate) last_source: (LogOffset, u32),
    /// Entries whose PUBREC arrived after Redis had lost them.
    pub(crate) early_pubrecs: BTreeSet<u64>,
    /// The number of entries that were dropped, and not counted yet.
    pub(crate) trimmed: u16,
    /// Only for a queue whose messages are in a topic.
    pub(crate) delivery: Vec<u8>,
}

impl OldState {
    pub(crate) fn empty(incarnation: Incarnation) -> Self {
        let queue = QueueState { incarnation, next_seq: 1, ..QueueState::default() };
        Self { queue, ..Self::default() }
    }

    pub(crate) fn of_topic(value: &[u8], identity: &[u8]) -> Result<Self, StorageError> {
        let (state, mut input) = Self::begin(value)?;
        check_identity(&mut input, identity)?;
        Ok(Self { delivery: input.rest().to_vec(), ..state })
    }

    pub(crate) fn of_list(
        value: &[u8],
        identity: &[u8],
        log: LogIncarnation,
    ) -> Result<Self, StorageError> {
        let (mut state, mut input) = Self::begin(value)?;
        state.is_final = input.u64()? != 0;
        state.queue.next_seq = read_u48(&mut input)?;
        state.listed = read_u48(&mut input)?..state.queue.next_seq;
        state.queue.sent_below = read_u48(&mut input)?;
        let _depth = input.u32()?;
        state.spilled = input.u32()?;
        let (sources, ranges, pubrecs) = (input.u16()?, input.u16()?, input.u16()?);
        state.trimmed = input.u16()?;
        check_identity(&mut input, identity)?;
        for _ in 0..sources {
            let origin = (LogIncarnation::new(input.u64()?), input.u32()?);
            let source = (LogOffset::new(input.u64()?), input.u32()?);
            if origin == (log, 0) {
                state.last_source = source;
            }
        }
        for _ in 0..ranges {
            let (first_seq, id, count) = (read_u48(&mut input)?, input.u16()?, input.u16()?);
            let first_id = PacketId::new(id).ok_or_else(|| input.damaged("a packet ID is zero"))?;
            state.queue.id_ranges.push(PacketIdRange { first_seq, first_id, count });
        }
        for _ in 0..pubrecs {
            state.early_pubrecs.insert(read_u48(&mut input)?);
        }
        Ok(state)
    }

    fn begin(value: &[u8]) -> Result<(Self, FieldReader<'_>), StorageError> {
        let mut input = FieldReader::new("the state of a queue in Redis", value);
        let state = Self::empty(Incarnation::new(input.u64()?));
        let epoch = Epoch::new(u64::from_be_bytes(input.array()?));
        Ok((Self { is_stored: true, epoch, ..state }, input))
    }
}

fn check_identity(input: &mut FieldReader<'_>, identity: &[u8]) -> Result<(), StorageError> {
    let length = input.u16()?;
    if input.take(length.into())? != identity {
        return Err(input.damaged("it belongs to another queue"));
    }
    Ok(())
}
