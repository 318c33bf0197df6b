//! Makes the retained messages of both brokers equal after the bridge has connected.
//!
//! Forwarding changes is not enough: a message can be older than the bridge, the other broker can
//! lose its state, and it queues no QoS 0 messages while the bridge is away.

use std::collections::BTreeSet;
use std::sync::Arc;

use sluice_mqtt::{TopicFilter, matches};

use super::conversion::{Converter, Publication, local_retained};
use super::error::BridgeError;
use super::lookup::{Disconnects, Lookup};
use super::remote::RemoteBroker;
use super::replay::Replay;
use super::sender::{LockedSender, Sender};
use super::topics::Topics;
use crate::{Inbox, Message, Outcome, RetainedMessage};

/// Queued messages can be sent after each group of this many topics.
const TOPICS_PER_STEP: usize = 100;

/// What to do with a message that Sluice retains.
enum Action {
    Keep,
    Send,
    Delete,
}

/// What it means that a replay lacks a message that the bridge has received earlier.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Absence {
    /// The replay may be incomplete.
    Unknown,
    /// The other broker has kept the session, and the replay is certain to be complete.
    Confirmed,
    /// The other broker has kept the session, but has sent no retained message.
    Total,
    /// The other broker has lost the session.
    MaybeLost,
}

pub(super) struct RetainedSync {
    topics: Arc<Topics>,
    converter: Arc<Converter>,
    sender: Arc<Sender>,
    may_delete: bool,
    lookup: Lookup,
    /// The connections that have ended while they carried retained messages.
    disconnects: Disconnects,
}

impl RetainedSync {
    pub(super) fn new(
        broker: &Arc<RemoteBroker>,
        topics: &Arc<Topics>,
        converter: &Arc<Converter>,
        sender: &Arc<Sender>,
        may_delete: bool,
    ) -> Self {
        Self {
            topics: Arc::clone(topics),
            converter: Arc::clone(converter),
            sender: Arc::clone(sender),
            may_delete,
            lookup: Lookup::new(broker, topics),
            disconnects: Disconnects::default(),
        }
    }

    /// Sends the retained messages from before `before_ms` whose topics are only sent, unless the
    /// other broker has them. Returns a notice if that fails.
    pub(super) async fn send_all(&self, inbox: &dyn Inbox, before_ms: u64) -> Option<String> {
        let decide = |RetainedMessage { message, is_received }: &RetainedMessage| {
            let mut properties = message.user_properties.iter();
            let has_crossed = *is_received || properties.any(|p| self.converter.is_own_mark(p));
            let is_one_way = self.topics.destination(&message.topic).is_some()
                && !self.topics.is_two_way(&message.topic);
            if is_one_way && !has_crossed { Action::Send } else { Action::Keep }
        };
        self.apply(inbox, &self.topics.sent_filters(), before_ms, &decide).await
    }

    /// The other broker's topics that a replay lacks, although Sluice retains a message for them.
    /// Returns `None` if there are more than `max`.
    pub(super) async fn missing(
        &self,
        inbox: &dyn Inbox,
        replay: &Replay,
        max: usize,
    ) -> Option<BTreeSet<String>> {
        let mut missing = BTreeSet::new();
        for filter in self.topics.mirrored_filters() {
            for page in inbox.retained_topics(filter.as_str()) {
                let sources = page.iter().filter_map(|topic| self.topics.source(topic));
                missing.extend(sources.filter(|source| !replay.contains(source)));
                if missing.len() > max {
                    return None;
                }
                tokio::task::yield_now().await;
            }
        }
        Some(missing)
    }

    /// Whether [`Absence::Confirmed`] could make [`Self::settle_missing`] delete or send a message.
    pub(super) async fn needs_witness(&self, inbox: &dyn Inbox, replay: &Replay) -> bool {
        let may_send = self.topics.received().iter().any(|route| self.topics.matches_sent(route));
        (self.may_delete || may_send) && self.missing(inbox, replay, 0).await.is_none()
    }

    /// Sends or deletes the retained messages from before `before_ms` that a replay lacks, or has
    /// in an outdated version. Returns a notice if that fails.
    pub(super) async fn settle_missing(
        &self,
        inbox: &dyn Inbox,
        before_ms: u64,
        replay: &Replay,
        absence: Absence,
    ) -> Option<String> {
        let decide = |RetainedMessage { message, is_received }: &RetainedMessage| {
            let Some(source) = self.topics.source(&message.topic) else { return Action::Keep };
            let is_two_way = self.topics.is_two_way(&message.topic);
            if replay.contains(&source) {
                let is_newer = is_two_way && replay.is_outdated(&source);
                return if is_newer { Action::Send } else { Action::Keep };
            }
            match (is_received, absence, is_two_way) {
                (true, Absence::Confirmed, _) if self.may_delete => Action::Delete,
                (true, Absence::Total, _) if self.may_delete => Action::Keep,
                (true, Absence::Unknown, _) | (_, _, false) => Action::Keep,
                (_, _, true) => Action::Send,
            }
        };
        let notice = self.apply(inbox, &self.topics.mirrored_filters(), before_ms, &decide).await;
        let failure = self.delete_revived(inbox, replay).await;
        notice.or(failure.unwrap_or_else(|error| Some(error.to_string())).map(notice_of))
    }

    /// Repeats the deletions that the other broker has forgotten. Returns the reason for a refusal.
    async fn delete_revived(
        &self,
        inbox: &dyn Inbox,
        replay: &Replay,
    ) -> Result<Option<String>, BridgeError> {
        let (revived, mut refusal) = (replay.take_revived(), None);
        for topics in revived.chunks(TOPICS_PER_STEP) {
            let mut sender = self.sender.lock().await;
            inbox.wait_for_retained().await;
            let mut deletions = Vec::new();
            for topic in topics {
                let is_outdated =
                    self.topics.source(topic).is_some_and(|it| replay.is_outdated(&it));
                let deletion =
                    Message { topic: topic.clone(), qos: 1, retain: true, ..Message::default() };
                if is_outdated
                    && inbox.retained(topic).is_none()
                    && let Ok(Some(publication)) = self.converter.outgoing_retained(&deletion)
                    && publication.payload.is_empty()
                {
                    deletions.push(publication);
                }
            }
            refusal = refusal.or(self.send(&mut sender, deletions, &mut 0).await?);
        }
        Ok(refusal)
    }

    async fn apply(
        &self,
        inbox: &dyn Inbox,
        filters: &[TopicFilter],
        before_ms: u64,
        decide: &(dyn Fn(&RetainedMessage) -> Action + Sync),
    ) -> Option<String> {
        let decide = |retained: &RetainedMessage| {
            if retained.message.received_ms < before_ms { decide(retained) } else { Action::Keep }
        };
        let (mut failure, mut timeouts) = (None, 0);
        inbox.wait_for_retained().await;
        'filters: for (index, filter) in filters.iter().enumerate() {
            for mut page in inbox.retained_topics(filter.as_str()) {
                page.retain(|topic| {
                    let is_done = filters[..index].iter().any(|f| matches(f.as_str(), topic));
                    !is_done && self.topics.state() != Some(topic)
                });
                for topics in page.chunks(TOPICS_PER_STEP) {
                    match self.step(inbox, topics, &decide, &mut timeouts).await {
                        Ok(refusal) => failure = failure.or(refusal),
                        Err(error) => {
                            failure = Some(error.to_string());
                            break 'filters;
                        }
                    }
                }
                tokio::task::yield_now().await;
            }
        }
        failure.map(notice_of)
    }

    /// Returns the reason if one of the messages was refused.
    async fn step(
        &self,
        inbox: &dyn Inbox,
        topics: &[String],
        decide: &(dyn Fn(&RetainedMessage) -> Action + Sync),
        timeouts: &mut u8,
    ) -> Result<Option<String>, BridgeError> {
        // Read the messages under the lock. Otherwise, a newer one could be sent before them.
        let mut sender = self.sender.lock().await;
        inbox.wait_for_retained().await;
        let mut refusal = None;
        let mut publications = Vec::new();
        let mut deletions = Vec::new();
        for topic in topics {
            let Some(retained) = inbox.retained(topic) else { continue };
            match decide(&retained) {
                Action::Keep => {}
                Action::Send => match self.prepare(&retained) {
                    Ok(publication) => publications.extend(publication),
                    Err(reason) => refusal = Some(reason),
                },
                // Each is appended at once. In a list, it could wait, and delete a newer message.
                Action::Delete => deletions.push(inbox.publish(vec![local_retained(topic, b"")])),
            }
        }
        for deletion in deletions {
            deletion.await.error.map(BridgeError::NotStored).map_or(Ok(()), Err)?;
        }
        Ok(self.send(&mut sender, publications, timeouts).await?.or(refusal))
    }

    /// Sends those of the publications that differ. Returns the reason if one was refused.
    async fn send(
        &self,
        sender: &mut LockedSender<'_>,
        mut publications: Vec<Publication>,
        timeouts: &mut u8,
    ) -> Result<Option<String>, BridgeError> {
        if publications.is_empty() {
            return Ok(None);
        }
        if self.disconnects.are_too_many() {
            return Ok(Some("the other broker closes the connection when they are sent".into()));
        }
        // This ends, because the lookup gives up after a few disconnects.
        let connection = loop {
            let (connection, _) = sender.connection().await?;
            if self.lookup.remove_equal(&connection, &mut publications, timeouts).await {
                break connection;
            }
        };
        let (outcomes, error) = sender.send(&Vec::from_iter(&publications), &|| false).await;
        if !connection.is_open() {
            self.disconnects.record();
        }
        let mut refusal = None;
        for outcome in outcomes {
            match (outcome, &error) {
                (Some(Outcome::Rejected(reason)), _) => refusal = Some(reason),
                (None, Some(error)) if error.keeps_connection() => {
                    refusal = Some(error.to_string())
                }
                (None, Some(error)) => return Err(error.clone()),
                (Some(_), _) | (None, None) => {}
            }
        }
        Ok(refusal)
    }

    /// Refuses a message that may end the connection, because each new connection would repeat it.
    fn prepare(&self, retained: &RetainedMessage) -> Result<Option<Publication>, String> {
        let publication = self.converter.outgoing_retained(&retained.message)?;
        match publication.as_ref().and_then(Publication::suspected_fault) {
            Some(reason) => Err(reason.into()),
            None => Ok(publication),
        }
    }
}

fn notice_of(reason: String) -> String {
    format!("some retained messages differ between the brokers: {reason}")
}
