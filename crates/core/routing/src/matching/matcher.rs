//! Finds the recipients of each message: all clients with a matching non-shared ("plain")
//! subscription, and one member of each matching shared group.

use std::ops::Range;
use std::sync::Arc;

use sluice_delivery::{HandleId, SessionHandles};
use sluice_mqtt::{ClientId, QoS};
use sluice_storage::{
    Batch, DecisionKey, LogBatch, LogIncarnation, LogItem, LogOffset, MessageKind, MessageView,
    Position, is_integration,
};
use sluice_telemetry::{Direction, DropReason};

use super::copies::{BackloggedMessage, MatchedCopies, MessageCopy, publishes_at};
use super::group_picker::{GroupPicker, GroupRecipient, LatePick};
use crate::addressed::decisions::Decisions;
use crate::dedup::filter::DuplicateFilter;
use crate::live_messages::LiveMessages;
use crate::replay::Replay;
use crate::subscriptions::samples::FEW_RECIPIENTS;
use crate::subscriptions::table::{SubscriptionEntry, SubscriptionState, Subscriptions};

/// Turns messages into [`MatchedCopies`].
pub(crate) struct Matcher {
    session_handles: Arc<SessionHandles>,
    subscriptions: Arc<Subscriptions>,
    duplicates: DuplicateFilter,
    groups: GroupPicker,
    live_messages: Arc<LiveMessages>,
    replay: Replay,
}

impl Matcher {
    pub(crate) fn new(
        session_handles: Arc<SessionHandles>,
        subscriptions: Arc<Subscriptions>,
        duplicates: DuplicateFilter,
        groups: GroupPicker,
        live_messages: Arc<LiveMessages>,
        replay: Replay,
    ) -> Self {
        Self { session_handles, subscriptions, duplicates, groups, live_messages, replay }
    }

    /// Prepares `matches` for the next messages.
    pub(super) fn reset(&self, matches: &mut MatchedCopies) {
        matches.clear(self.session_handles.id_upper_bound());
    }

    /// The duplicates since the last call, by offset and index.
    pub(crate) fn take_skipped(&self) -> Vec<(LogOffset, u32)> {
        self.duplicates.take_skipped()
    }

    /// Whether administrators are watching the messages.
    pub(crate) fn is_observed(&self) -> bool {
        self.live_messages.observers().is_some()
    }

    /// Finds the recipients of all messages in a range of the batch. Returns the number of
    /// messages, not counting PUBRELs.
    pub(crate) fn match_messages(
        &self,
        batch: &LogBatch,
        range: Range<usize>,
        matches: &mut MatchedCopies,
        decisions: &Decisions,
    ) -> u64 {
        self.reset(matches);
        self.add_matches(batch, range, matches, decisions)
    }

    /// Like [`Self::match_messages`], but keeps the copies of earlier messages.
    pub(crate) fn add_matches(
        &self,
        batch: &LogBatch,
        range: Range<usize>,
        matches: &mut MatchedCopies,
        decisions: &Decisions,
    ) -> u64 {
        let mut messages = 0;
        let observers = self.live_messages.observers();
        let mut subscriptions = self.subscriptions.read();
        for item in range {
            let (position, log_item) = &batch.items[item];
            let LogItem::Publishes(publishes) = log_item else { continue };
            if subscriptions.is_behind(position.offset) {
                drop(subscriptions);
                self.subscriptions.apply_changes_before(position.offset);
                subscriptions = self.subscriptions.read();
            }
            for index in 0..publishes.len() {
                messages += u64::from(publishes.kind(index) != MessageKind::Release);
                if self.duplicates.is_new_message(position.offset, publishes, index) {
                    for observer in observers.iter().flat_map(|observers| observers.iter()) {
                        observer.offer(publishes, index);
                    }
                    let message_index = (item, index);
                    self.route(
                        &subscriptions,
                        matches,
                        publishes,
                        *position,
                        message_index,
                        decisions,
                    );
                }
            }
        }
        messages
    }

    /// Matches one part, and returns the number of its messages. Returns `None` and matches nothing
    /// if the result depends on earlier parts of the batch.
    pub(super) fn match_part(
        &self,
        batch: &LogBatch,
        part: Range<usize>,
        matches: &mut MatchedCopies,
    ) -> Option<u64> {
        let subscriptions = self.subscriptions.read();
        for (position, item) in &batch.items[part.clone()] {
            let LogItem::Publishes(publishes) = item else { return None };
            if subscriptions.is_behind(position.offset)
                || publishes.views().any(|message| depends_on_order(&message, &subscriptions))
            {
                return None;
            }
        }
        matches.clear(0);
        let no_decisions = Decisions::default();
        let mut messages = 0;
        for item in part {
            let (position, publishes) = publishes_at(batch, item);
            for index in 0..publishes.len() {
                let at = (item, index);
                self.route(&subscriptions, matches, publishes, position, at, &no_decisions);
                messages += 1;
            }
        }
        Some(messages)
    }

    /// Adds a copy for each recipient of a message. `at` consists of two indexes: that of `batch`
    /// in [`LogBatch::items`], and that of the message in `batch`.
    fn route(
        &self,
        subscriptions: &SubscriptionState,
        matches: &mut MatchedCopies,
        batch: &Arc<Batch>,
        position: Position,
        at: (usize, usize),
        decisions: &Decisions,
    ) {
        let (item, index) = at;
        let view = batch.view(index);
        let copies_before = matches.copies();
        let mut has_group = false;
        // Take the buffers, so that the closures can fill them while `pick_recipient` reads
        // `matches`.
        let mut plain = std::mem::take(&mut matches.plain);
        let mut picked = std::mem::take(&mut matches.picked);
        let mut backlogged = std::mem::take(&mut matches.backlogged);
        let is_repeated = matches.plain_of.is_some_and(|(last_item, last_index)| {
            last_item == item && batch.view(last_index).topic == view.topic
        });
        if !is_repeated {
            plain.clear();
            subscriptions.index().matches(
                view.topic,
                &mut |subscriber| {
                    if subscriber.entry.since < position.offset {
                        plain.push((subscriber.key, subscriber.entry));
                    }
                },
                &mut |group| {
                    has_group = true;
                    let decision =
                        DecisionKey::for_group(position, index as u32, group.filter_hash());
                    if self.groups.try_defer(decision, batch, view.qos, decisions) {
                        return;
                    }
                    match self.groups.pick_recipient(group, &decision, batch, matches, None) {
                        GroupRecipient::Member(handle_id, entry) => {
                            picked.push((handle_id, entry, decision.group()))
                        }
                        GroupRecipient::Backlog(backlog) => {
                            let group = decision.group();
                            backlogged.push(BackloggedMessage { backlog, group, item, index });
                        }
                        GroupRecipient::Nobody => {}
                    }
                },
            );
        }
        matches.plain_of = (!has_group).then_some(at);
        let is_sampled = plain.len() <= FEW_RECIPIENTS && !view.retain;
        for &(handle_id, entry) in &plain {
            let is_own = || self.belongs_to(handle_id, &entry, &batch.publisher().client_id);
            if entry.options.excludes(is_own) {
                continue;
            }
            let mut copy = MessageCopy::new(at, &view, &entry.options);
            copy.is_sampled = is_sampled;
            matches.add_plain(
                handle_id,
                &entry,
                if entry.queues_qos_0 { copy.queued() } else { copy },
            );
        }
        for (handle_id, entry, group) in picked.drain(..) {
            matches.add(handle_id, MessageCopy::new(at, &view, &entry.options).for_group(group));
        }
        (matches.plain, matches.picked, matches.backlogged) = (plain, picked, backlogged);
        let client = &batch.publisher().client_id;
        let copies = matches.copies() - copies_before;
        tracing::trace!(step = 8, %client, topic = view.topic, position = position.offset.get(),
            copies, "matched");
        // If no member of a group can take the message, `pick_recipient` counts the drop.
        // A retained message is not lost: it is stored for later subscribers.
        let is_lost = copies == 0 && !has_group && !view.retain;
        if is_lost && !self.replay.contains(position) {
            let reason = DropReason::NoSubscribers;
            let client = client.as_str();
            sluice_telemetry::record_dropped(reason, Direction::Inbound, client, view.topic, 1);
        }
    }

    /// See [`GroupPicker::release_held`]. Pass the result to [`Self::pick_late`].
    pub(crate) fn release_held(&self) -> Vec<(DecisionKey, Arc<Batch>)> {
        self.groups.release_held()
    }

    /// Like [`Self::match_messages`], but only picks group members for messages that were routed
    /// earlier. Returns the messages as a batch, to be delivered.
    pub(crate) fn pick_late(
        &self,
        messages: Vec<(DecisionKey, Arc<Batch>)>,
        reason: LatePick,
        matches: &mut MatchedCopies,
        decisions: &Decisions,
    ) -> LogBatch {
        self.reset(matches);
        let subscriptions = self.subscriptions.read();
        let mut items: Vec<(Position, LogItem)> = Vec::new();
        for (decision, batch) in messages {
            if decisions.is_decided(&decision) {
                continue;
            }
            let index = decision.index as usize;
            let view = batch.view(index);
            let Some(group) = subscriptions.index().groups().by_filter_hash(decision.group())
            else {
                if !self.replay.contains(decision.position) {
                    let (ended, direction) = (DropReason::SessionEnded, Direction::Outbound);
                    let publisher = batch.publisher().client_id.as_str();
                    sluice_telemetry::record_dropped(ended, direction, publisher, view.topic, 1);
                }
                continue;
            };
            // Put messages from the same log record into one item, so that their copies can be
            // appended to the log together.
            if items.last().is_none_or(|(position, _)| *position != decision.position) {
                items.push((decision.position, LogItem::Publishes(Arc::clone(&batch))));
            }
            let item = items.len() - 1;
            let recipient =
                self.groups.pick_recipient(group, &decision, &batch, matches, Some(reason));
            let group = decision.group();
            match recipient {
                GroupRecipient::Member(handle_id, entry) => {
                    let copy = MessageCopy::new((item, index), &view, &entry.options);
                    matches.add(handle_id, copy.for_group(group));
                }
                GroupRecipient::Backlog(backlog) => {
                    matches.backlogged.push(BackloggedMessage { backlog, group, item, index });
                }
                GroupRecipient::Nobody => {}
            }
        }
        // All fields except `items` are placeholders. They are not needed, because a group's copies
        // are appended to the log again before they are queued.
        LogBatch { incarnation: LogIncarnation::NONE, items, end: Position::default() }
    }

    /// Whether this subscription belongs to `client_id`.
    fn belongs_to(
        &self,
        handle_id: HandleId,
        entry: &SubscriptionEntry,
        client_id: &ClientId,
    ) -> bool {
        // A subscription with `queues_qos_0` belongs to an integration, so it cannot be that of an
        // ordinary client. This shortcut avoids a lookup in `session_handles`, which takes a lock.
        // Integrations always use No Local, so each of their copies would need that lookup.
        if entry.queues_qos_0 && !is_integration(client_id.as_str()) {
            return false;
        }
        self.session_handles.by_id(handle_id).is_some_and(|handle| handle.client_id() == client_id)
    }
}

/// Whether routing this message depends on earlier messages. QoS 2 messages and Wills may be
/// duplicates, and the members of a shared group take turns.
fn depends_on_order(message: &MessageView<'_>, subscriptions: &SubscriptionState) -> bool {
    if message.kind != MessageKind::Publish || message.qos == QoS::ExactlyOnce {
        return true;
    }
    let mut has_group = false;
    subscriptions.index().matches_groups(message.topic, &mut |_| has_group = true);
    has_group
}
