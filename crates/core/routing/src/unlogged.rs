//! Sends the messages that the broker itself publishes under `$SYS`. They are not in the log.

use std::sync::Arc;

use sluice_delivery::{HandleId, SessionHandles};
use sluice_limits::quota::TokenReservation;
use sluice_storage::{Batch, LogBatch, LogIncarnation, LogItem, LogOffset, Position};
use sluice_topic_index::Subscriber;

use crate::matching::copies::{MatchedCopies, MessageCopy};
use crate::output::direct::DirectSender;
use crate::subscriptions::table::{SubscriptionEntry, Subscriptions};

/// `send` puts all messages into one item of a [`LogBatch`]. This is that item's index.
const ONLY_ITEM: usize = 0;

/// Matches and sends messages in the task of its caller, without the log and the dispatcher.
pub struct UnloggedSender {
    session_handles: Arc<SessionHandles>,
    subscriptions: Arc<Subscriptions>,
    sender: Arc<DirectSender>,
}

impl UnloggedSender {
    pub(crate) fn new(
        session_handles: Arc<SessionHandles>,
        subscriptions: Arc<Subscriptions>,
        sender: Arc<DirectSender>,
    ) -> Self {
        Self { session_handles, subscriptions, sender }
    }

    /// Sends QoS 0 messages to the subscribers that are connected to this node. Shared
    /// subscriptions are skipped. The throughput quota does not apply.
    pub fn send(&self, messages: Arc<Batch>) {
        let matches = self.match_unlogged(&messages);
        // These messages have no log position. Use the highest offset, so that the dispatcher never
        // mistakes them for messages that it is replaying from the log after a restart.
        let end = Position { partition: 0, offset: LogOffset::MAX };
        let items = vec![(end, LogItem::Publishes(messages))];
        let batch = LogBatch { incarnation: LogIncarnation::NONE, items, end };
        let mut tokens = TokenReservation::UNLIMITED;
        for recipient in matches.iter() {
            if let Some(handle) = self.session_handles.by_id(recipient.handle_id) {
                let session = handle.snapshot_as_of(matches.last_session_number);
                self.sender.offer_unqueued(
                    &batch,
                    &handle,
                    session,
                    recipient.copies.iter(),
                    &mut tokens,
                );
            }
        }
    }

    fn match_unlogged(&self, messages: &Batch) -> MatchedCopies {
        let mut matches = MatchedCopies::default();
        matches.clear(self.session_handles.id_upper_bound());
        let subscriptions = self.subscriptions.read();
        for (index, message) in messages.views().enumerate() {
            let mut add = |subscriber: &Subscriber<HandleId, SubscriptionEntry>| {
                let outbox = self
                    .session_handles
                    .by_id(subscriber.key)
                    .and_then(|handle| handle.snapshot().outbox);
                // Check permissions before offering the message. The outbox's own check would count
                // forbidden messages as dropped. It would also let anonymous clients receive
                // connect and disconnect events, which they must not see.
                if outbox.is_some_and(|outbox| outbox.may_receive(message.topic)) {
                    let options = &subscriber.entry.options;
                    let copy = MessageCopy::new((ONLY_ITEM, index), &message, options);
                    matches.add_plain(subscriber.key, &subscriber.entry, copy);
                }
            };
            subscriptions.index().matches(message.topic, &mut add, &mut |_| {});
        }
        matches
    }
}
