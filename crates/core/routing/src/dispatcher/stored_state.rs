//! Encodes and decodes the state that the dispatcher stores with each commit: the state of the
//! deduplicator (which detects duplicate QoS 2 messages and Wills), the recent moves,
//! the backlogs, and the parts of [`MoveState`] that
//! must survive a restart.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use sluice_storage::{
    Committed, DecisionKey, GroupId, Incarnation, LogOffset, Position, QueueKey, StorageError,
    decode_leading_row, decode_row, encode_row,
};

use crate::addressed::decisions::{Decisions, StoredDecisions};
use crate::dedup::deduplicator::Deduplicator;
use crate::groups::backlogs::GroupBacklogs;
use crate::moves::state::MoveState;

/// The first byte of a [`StoredDispatcherState`]. Earlier builds stored only the state of the
/// deduplicator, which begins with a different byte.
const STATE: u8 = 0x80;
/// The first byte of a [`StateWithMessages`] without [`Sources`]. Only earlier builds store this.
const STATE_WITH_MESSAGES: u8 = 0x81;
/// The first byte of a [`StateWithMessages`] that is followed by [`Sources`].
const STATE_WITH_SOURCES: u8 = 0x82;

/// The state that the dispatcher stores with each commit.
#[derive(Serialize, Deserialize)]
struct StoredDispatcherState<'a> {
    #[serde(borrow)]
    dedup: &'a [u8],
    /// The filter and incarnation of each shared group's backlog, and whether it is an APPLICATION
    /// queue.
    #[serde(borrow)]
    backlogs: Vec<(&'a str, Incarnation, bool)>,
}

/// The form of the stored state that is used while shared group members without a durable queue
/// have unacknowledged messages.
#[derive(Serialize, Deserialize)]
struct StateWithMessages<'a> {
    #[serde(borrow)]
    state: StoredDispatcherState<'a>,
    /// Each message with the hash of its group's filter.
    #[serde(borrow)]
    unacknowledged: Vec<(GroupId, &'a [u8])>,
}

/// For each message of a [`StateWithMessages`]: the offset of the log record from which the member
/// got it, and the message's index in that record.
type Sources = Vec<(LogOffset, u32)>;

/// The state that lets a node recognize duplicate log records after a restart. It is
/// the last part of the encoded state, and is stored only if
/// the log may still contain a duplicate of a record that moves a message between queues.
#[derive(Serialize, Deserialize)]
struct ReplayState {
    /// Always 0, but part of the stored format.
    reserved: u8,
    decisions: StoredDecisions,
}

impl<'a> StoredDispatcherState<'a> {
    fn new(dedup: &'a [u8], backlogs: &'a [(QueueKey, Incarnation)]) -> Self {
        let backlogs = backlogs
            .iter()
            .map(|(key, incarnation)| (key.name(), *incarnation, key.is_application()));
        Self { dedup, backlogs: backlogs.collect() }
    }
}

/// The shared state that each commit stores, together with the dispatcher's own [`Decisions`].
#[derive(Clone, Default)]
pub(crate) struct DurableState {
    pub(crate) dedup: Arc<Deduplicator>,
    pub(crate) backlogs: Arc<GroupBacklogs>,
    pub(crate) moves: Arc<MoveState>,
}

impl DurableState {
    /// Encodes the state that the dispatcher stores with a commit.
    pub(crate) fn encode(&self, decisions: &Decisions) -> Vec<u8> {
        let dedup = self.dedup.encode();
        let backlogs = self.backlogs.queues();
        let state = StoredDispatcherState::new(&dedup, &backlogs);
        let unacknowledged = self.moves.unacknowledged_without_queue.encode(decisions);
        let mut encoded = if unacknowledged.is_empty() {
            [&[STATE], &encode_row(&state)[..]].concat()
        } else {
            let sources: Sources = unacknowledged
                .iter()
                .map(|(source, _)| (source.position.offset, source.index))
                .collect();
            let unacknowledged =
                unacknowledged.iter().map(|(source, body)| (source.group(), &**body)).collect();
            let state = StateWithMessages { state, unacknowledged };
            [&[STATE_WITH_SOURCES], &encode_row(&state)[..], &encode_row(&sources)[..]].concat()
        };
        if self.moves.move_appends.may_repeat_from(decisions.routed_offset()) {
            let replay = ReplayState { reserved: 0, decisions: decisions.to_stored() };
            encoded.extend_from_slice(&encode_row(&replay));
        }
        encoded
    }

    /// Decodes the state that an earlier run has committed. `log_end` is the log's end offset.
    pub(crate) fn decode(
        committed: &Committed,
        log_end: LogOffset,
    ) -> Result<(Self, StoredDecisions), StorageError> {
        const ROW_KIND: &str = "dispatcher state";
        let moves = MoveState::new(log_end);
        let (state, rest) = match committed.state.split_first() {
            Some((&STATE, state)) => {
                decode_leading_row::<StoredDispatcherState<'_>>(state, ROW_KIND)?
            }
            Some((&(STATE_WITH_MESSAGES | STATE_WITH_SOURCES), state)) => {
                let (stored, rest) = decode_leading_row::<StateWithMessages<'_>>(state, ROW_KIND)?;
                let (sources, rest) = if committed.state[0] == STATE_WITH_SOURCES {
                    decode_leading_row::<Sources>(rest, ROW_KIND)?
                } else {
                    // This format has no sources, so invent some. A source identifies its message,
                    // so each must be unique. The messages from the committed position onwards are
                    // routed again, so use an earlier offset.
                    let offset = committed.position.offset.saturating_sub(1);
                    let indexes = 0..stored.unacknowledged.len() as u32;
                    (indexes.map(|index| (offset, index)).collect::<Sources>(), rest)
                };
                let messages = stored.unacknowledged.into_iter().zip(sources);
                let messages = messages.map(|((group, body), (offset, index))| {
                    let position = Position { partition: 0, offset };
                    (DecisionKey::for_group(position, index, group), body)
                });
                moves.unacknowledged_without_queue.decode(messages.collect(), committed)?;
                (stored.state, rest)
            }
            _ => (StoredDispatcherState::new(&committed.state, &[]), &[][..]),
        };
        let mut decisions = StoredDecisions::default();
        if !rest.is_empty() {
            let replay: ReplayState = decode_row(rest, ROW_KIND)?;
            decisions = replay.decisions;
        }
        let dedup = Arc::new(Deduplicator::decode(state.dedup)?);
        let backlogs = Arc::new(GroupBacklogs::default());
        for (filter, incarnation, application) in state.backlogs {
            backlogs.restore(filter, incarnation, application, log_end);
        }
        Ok((Self { dedup, backlogs, moves: Arc::new(moves) }, decisions))
    }
}

#[cfg(test)]
mod tests {
    use sluice_mqtt::{ClientId, PacketId};
    use sluice_storage::{BatchBuilder, Epoch, Publisher};

    use super::*;
    use crate::test_support::{FIRST, at, batch};

    /// SHR-5.
    #[test]
    fn unacknowledged_messages_are_part_of_the_state() {
        let publisher =
            Publisher { client_id: ClientId::new("p"), incarnation: FIRST, epoch: Epoch::new(2) };
        let mut builder = BatchBuilder::new(Arc::new(publisher), 3);
        builder.push_release(PacketId::new(4).expect("not 0"));
        let message = builder.finish();
        let durable = DurableState::default();
        let source = DecisionKey::for_group(at(5), 6, GroupId::new(7));
        let encoded = vec![(source, &**message.body()); 2];
        let unacknowledged = &durable.moves.unacknowledged_without_queue;
        unacknowledged.decode(encoded, &Committed::default()).expect("decodes");
        let state = durable.encode(&Decisions::default());
        let committed = Committed { state, ..Committed::default() };
        let (restored, _) = DurableState::decode(&committed, LogOffset::new(30)).expect("decodes");
        let recovered = restored.moves.unacknowledged_without_queue.recovered();
        let bodies = recovered.iter().map(|(message, source)| (message.batch().body(), *source));
        assert!(bodies.eq([(message.body(), source); 2]));
        restored.moves.unacknowledged_without_queue.forget_recovered();
        let state = restored.encode(&Decisions::default());
        assert_eq!(state[0], STATE);
    }

    #[test]
    fn unacknowledged_messages_in_the_old_format_get_distinct_sources() {
        let message = batch("old");
        let dedup = Deduplicator::default().encode();
        let state = StoredDispatcherState { dedup: &dedup, backlogs: Vec::new() };
        let old = StateWithMessages {
            state,
            unacknowledged: vec![(GroupId::new(7), &**message.body()); 2],
        };
        let state = [&[STATE_WITH_MESSAGES], &encode_row(&old)[..]].concat();
        let committed = Committed { position: at(20), state, decided: Vec::new() };
        let (restored, _) = DurableState::decode(&committed, LogOffset::new(30)).expect("decodes");
        let recovered = restored.moves.unacknowledged_without_queue.recovered();
        let expected = [0, 1].map(|index| DecisionKey::for_group(at(19), index, GroupId::new(7)));
        assert!(recovered.iter().map(|(_, source)| *source).eq(expected));
    }
}
