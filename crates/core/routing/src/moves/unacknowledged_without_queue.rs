//! Tracks the unacknowledged messages of shared group members that have no durable queue.
//!
//! When such a member disconnects, its messages are *returned*: they go back to their groups. So
//! that they can also be returned after a crash, a broker in single-node mode stores them in the
//! dispatcher's state, which is committed together with a log position. After a crash, messages
//! beyond this position are routed again anyway.

use std::collections::{BTreeMap, HashSet};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::Mutex;
use sluice_delivery::{Outbox, ReturnedMessage};
use sluice_storage::{Batch, Committed, DecisionKey, Incarnation, MessageRef, StorageError};

use crate::addressed::decisions::Decisions;

const MAX_STORED_BYTES: usize = 4 << 20;

#[derive(Debug, Default)]
pub(crate) struct UnacknowledgedWithoutQueue(Mutex<Inner>);

#[derive(Debug, Default)]
struct Inner {
    /// Connections that may have unacknowledged messages, by the incarnation of their sessions.
    /// Bounded by the number of connections.
    outboxes: BTreeMap<Incarnation, Weak<Outbox>>,
    /// Messages restored from the previous run, held until they are back in their groups.
    recovered: Vec<ReturnedMessage>,
    /// The maximum total size of the messages in the stored state, not counting those restored from
    /// the previous run. Messages beyond this limit are lost in a crash. `None`: the default.
    max_stored_bytes: Option<usize>,
}

impl UnacknowledgedWithoutQueue {
    pub(crate) fn lower_limit(&self, bytes: usize) {
        self.0.lock().max_stored_bytes = Some(bytes.min(MAX_STORED_BYTES));
    }

    /// Starts tracking a member's connection. Call this every time before the member gets messages,
    /// because [`Self::encode`] stops tracking members that have no unacknowledged messages.
    pub(crate) fn add_member(&self, incarnation: Incarnation, outbox: &Arc<Outbox>) {
        self.0.lock().outboxes.entry(incarnation).or_insert_with(|| Arc::downgrade(outbox));
    }

    /// Whether an acknowledgement may have changed the state since the last commit. This type is
    /// not told about acknowledgements, so the result is `true` as long as any member is tracked.
    pub(crate) fn needs_commit(&self) -> bool {
        !self.0.lock().outboxes.is_empty()
    }

    /// Encodes the unacknowledged messages, up to the size limit. Each comes with its
    /// *source*, which identifies its group and its position in the log. Stops tracking connections
    /// that have no such messages.
    pub(crate) fn encode(&self, decisions: &Decisions) -> Vec<(DecisionKey, Bytes)> {
        let mut inner = self.0.lock();
        let mut messages = inner.recovered.clone();
        let mut byte_budget = inner.max_stored_bytes.unwrap_or(MAX_STORED_BYTES);
        inner.outboxes.retain(|_, outbox| {
            let Some(outbox) = outbox.upgrade() else { return false };
            let found = outbox.group_messages(&mut byte_budget);
            messages.extend_from_slice(&found);
            // Once the budget is used up, an outbox may have messages that it did not list.
            !found.is_empty() || byte_budget == 0
        });
        drop(inner);
        // Skip messages that are already back in their groups. A closed outbox still lists them
        // until all of its messages have been returned.
        messages.retain(|(_, source)| !decisions.was_returned(source));
        let encoded = messages.into_iter().map(|(message, source)| {
            // Store each message as a batch of its own.
            let is_alone = message.batch().len() == 1;
            let message = if is_alone { message } else { message.detached() };
            (source, message.batch().body().clone())
        });
        encoded.collect()
    }

    /// Restores the messages that the previous run stored in the dispatcher's state, except those
    /// that were returned after the commit.
    pub(crate) fn decode(
        &self,
        mut encoded: Vec<(DecisionKey, &[u8])>,
        committed: &Committed,
    ) -> Result<(), StorageError> {
        let decided: HashSet<DecisionKey> =
            committed.decided.iter().map(|(_, decision)| *decision).collect();
        encoded.retain(|(source, _)| !decided.contains(source));
        let decode = |(source, body): (DecisionKey, &[u8])| {
            let batch = Batch::parse(Bytes::copy_from_slice(body))?;
            Ok((MessageRef::new(Arc::new(batch), 0), source))
        };
        self.0.lock().recovered = encoded.into_iter().map(decode).collect::<Result<_, _>>()?;
        Ok(())
    }

    pub(crate) fn recovered(&self) -> Vec<ReturnedMessage> {
        self.0.lock().recovered.clone()
    }

    /// Call this once the recovered messages have been returned to their groups through the log.
    pub(crate) fn forget_recovered(&self) {
        self.0.lock().recovered = Vec::new();
    }
}
