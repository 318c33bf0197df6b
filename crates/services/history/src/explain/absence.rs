//! Finds out why a client had no matching subscription.
//!
//! The table rows decide what happened. The client's timeline only adds reasons: it omits events
//! under load, so the lack of one proves nothing.

use std::sync::Arc;

use sluice_events::history::{ClientEvent, ClientEventKind};
use sluice_mqtt::mount::Mount;
use sluice_mqtt::{TopicFilter, matches};
use sluice_routing::SessionRoute;
use sluice_storage::facts::{Gap, RowHistory};
use sluice_storage::{Position, is_integration};
use sluice_telemetry::DropReason;

use super::answer::{Absence, Cause, Change, Ending, Outcome, Recipient};
use super::away::{Away, SAME_MOMENT_MS, WhyAway};
use super::near_miss::NearMiss;
use super::tables::{Session, Subscription, may_replay};

/// What is known about one client.
pub(super) struct Client<'a> {
    pub(super) mount: &'a Mount,
    pub(super) subscriptions: Vec<&'a Subscription>,
    pub(super) gap: Option<Gap>,
    pub(super) session: &'a Session,
    pub(super) received_ms: u64,
    /// Newest first.
    pub(super) events: Arc<[ClientEvent]>,
}

impl Client<'_> {
    pub(super) fn absence(&self, topic: &str) -> Absence {
        let later = self.matching(topic).filter_map(|it| {
            let version = it.row.after.iter().find(|version| version.value.is_some())?;
            Some((version.position, Change { filter: it.filter.clone(), time_ms: version.time_ms }))
        });
        let subscribed_later = later.min_by_key(|(position, _)| *position).map(|(_, it)| it);
        let cause = self.cause(topic);
        Absence {
            away: self.away(&cause),
            cause,
            mount_point: self.mount_point(),
            subscribed_later,
        }
    }

    fn mount_point(&self) -> Option<Mount> {
        let mut present = self.subscriptions.iter().filter(|it| !it.was_absent(self.session));
        let first = &present.next()?.mount_point;
        first.clone().filter(|_| present.all(|it| it.mount_point == *first))
    }

    /// Adds what the timeline knows to one of the client's copies.
    pub(super) fn add_reasons(&self, copy: &mut Recipient) {
        let has_ended = copy.outcome == Outcome::Dropped(DropReason::SessionEnded);
        if copy.outcome == Outcome::Offline {
            copy.away = Away::at(&self.events, self.received_ms);
        } else if copy.outcome == Outcome::Waiting && copy.away.is_some() {
            copy.away = Away::at(&self.events, u64::MAX).or(copy.away.take());
        } else if (has_ended || copy.outcome == Outcome::Unacknowledged)
            && let Some((ending, time_ms)) = self.later_ending()
        {
            copy.ending = has_ended.then_some(ending);
            copy.away = self.away_at_end(ending, time_ms);
        }
    }

    fn away(&self, cause: &Cause) -> Option<Away> {
        let is_connected = self.session.value().is_some_and(|it| it.is_connected);
        let refused = Away::refused(&self.events, self.received_ms).filter(|_| !is_connected);
        if let Cause::Ended(change, ending) = cause {
            return refused.or_else(|| self.away_at_end(*ending, change.time_ms));
        }
        let earlier = Away::disconnected(&self.events, self.received_ms)
            .filter(|it| it.since_ms <= Some(self.received_ms));
        refused.or(earlier).filter(|_| *cause == Cause::NoSession)
    }

    /// `None` unless the session has ended for lack of a connection.
    fn away_at_end(&self, ending: Ending, time_ms: Option<u64>) -> Option<Away> {
        if !matches!(ending, Ending::Disconnected | Ending::SessionExpired | Ending::SessionEnded) {
            return None;
        }
        // Only the changes of a recovery have no time.
        let failure = Away { why: WhyAway::NodeFailed, since_ms: None };
        time_ms.map_or(Some(failure), |time_ms| Away::disconnected(&self.events, time_ms))
    }

    fn matching(&self, topic: &str) -> impl Iterator<Item = &Subscription> {
        self.subscriptions.iter().copied().filter(move |it| it.matches(topic))
    }

    fn cause(&self, topic: &str) -> Cause {
        if self.mount.own_topic(topic).is_none() {
            return Cause::OutsideTenant;
        }
        if let Some(gap) = self.gap {
            return Cause::Unknown(gap);
        }
        let mut replays = self.subscriptions.iter().filter(|it| !it.row.after.is_empty());
        if let Some(replay) = replays.find(|it| may_replay(&it.filter, topic)) {
            return Cause::Replay(replay.filter.clone());
        }
        if self.matching(topic).any(|it| self.was_imported_later(it)) {
            return Cause::Imported;
        }
        let ended = self.matching(topic).filter_map(|it| self.end_of(it)).max_by_key(|end| end.0);
        let ended_ms = ended.as_ref().and_then(|(_, change, _)| change.time_ms).unwrap_or(0);
        let began = self.events.iter().find(|it| it.time <= self.received_ms && is_new_session(it));
        let period = began.map_or(0, |event| event.time).max(ended_ms)..=self.received_ms;
        let mut since_end = self.events.iter().filter(|event| period.contains(&event.time));
        if let Some(denial) = since_end.find_map(|event| denial(event, topic)) {
            return denial;
        }
        let rewritten = self.subscriptions.iter().filter(|it| !it.was_absent(self.session));
        let mut rewritten = rewritten.filter_map(|it| Some((it.requested.as_ref()?, &it.filter)));
        if let Some((requested, stored)) = rewritten.find(|(it, _)| matches(it.plain(), topic)) {
            return Cause::Rewritten { requested: requested.clone(), stored: stored.clone() };
        }
        if let Some((_, change, ending)) = ended {
            if let Some(moved) = self.moved(&change) {
                return self.end_after_move(&change.filter).unwrap_or(moved);
            }
            return Cause::Ended(change, ending);
        }
        let present = || {
            let known = self.subscriptions.iter().filter(|it| it.row.then.is_ok());
            known.filter(|it| !it.was_absent(self.session)).map(|it| &it.filter)
        };
        // With the prefix, all filters would resemble the topic.
        let mount = self.mount_point().unwrap_or_else(|| self.mount.clone());
        let miss = |it: &TopicFilter| {
            NearMiss::between(mount.own_topic(it.plain())?, mount.own_topic(topic)?)
        };
        let near = present().filter_map(|it| Some((it, miss(it)?)));
        match near.min_by_key(|(_, miss)| *miss) {
            Some((filter, miss)) => Cause::NearMiss(filter.clone(), miss),
            None if matches!(self.session.then, Ok(None)) && present().next().is_none() => {
                Cause::NoSession
            }
            None => Cause::NoMatch,
        }
    }

    /// Whether it began in a later session, before any client had connected to that.
    fn was_imported_later(&self, subscription: &Subscription) -> bool {
        let mut rows = subscription.row.after.iter();
        let Some(start) = rows.find(|it| it.value.is_some()) else { return false };
        let earlier = self.session.after.iter().filter(|it| it.position <= start.position);
        let mut states = earlier.filter_map(|it| it.value.as_ref()).peekable();
        matches!(self.session.then, Ok(None))
            && !is_integration(subscription.client_id.as_str())
            && states.peek().is_some()
            && states.all(|it| !it.is_connected)
    }

    fn moved(&self, end: &Change) -> Option<Cause> {
        self.unsubscribe_event(&end.filter, end.time_ms?).and_then(rule_change)
    }

    /// How a subscription that was moved from this filter has ended since, if it has.
    fn end_after_move(&self, filter: &TopicFilter) -> Option<Cause> {
        let own = &self.subscriptions.iter().find(|it| it.filter == *filter)?.own;
        let forms = self.subscriptions.iter().filter(|it| it.own == *own);
        if !forms.clone().all(|it| it.was_absent(self.session)) {
            return None;
        }
        let (_, end, ending) = forms.filter_map(|it| self.end_of(it)).max_by_key(|end| end.0)?;
        let change = Change { filter: own.clone(), time_ms: end.time_ms };
        self.moved(&end).is_none().then_some(Cause::Ended(change, ending))
    }

    /// Returns `None` if no earlier form of the subscription is on record.
    fn end_of(&self, subscription: &Subscription) -> Option<(Position, Change, Ending)> {
        let Subscription { filter, row, .. } = subscription;
        let put = row.before.iter().rfind(|version| version.value.is_some());
        let is_after_put = |position| put.is_none_or(|put| put.position < position);
        let deletion = row.before.iter().find(|version| is_after_put(version.position));
        let last_value = row.value().or(put.and_then(|put| put.value.as_ref()));
        if deletion.is_none() && last_value.is_none() {
            return None;
        }
        let change = |time_ms| Change { filter: filter.clone(), time_ms };
        let changes = &self.session.before;
        let is_in_time = |position| deletion.is_none_or(|deletion| position <= deletion.position);
        let end = changes.iter().position(|version| {
            let has_ended = match (&version.value, last_value) {
                (None, _) => true,
                (Some(session), Some(row)) => session.incarnation != row.incarnation,
                // The subscription is older than the history, and so than any new session in it.
                (Some(_), None) => self.has_event(version.time_ms, is_new_session),
            };
            has_ended && is_after_put(version.position)
        });
        // A restart can delete a subscription before its session, so the order proves no UNSUBSCRIBE.
        let event = deletion.and_then(|deletion| self.unsubscribe_event(filter, deletion.time_ms?));
        if let Some(index) =
            end.filter(|index| event.is_none() || is_in_time(changes[*index].position))
        {
            let end = &changes[index];
            let previous = changes[..index].last().and_then(|it| it.value.as_ref());
            let ending = self.session_ending(previous, end.time_ms);
            return Some((end.position, change(end.time_ms), ending));
        }
        let deletion = deletion?;
        let session_went_on = match changes.iter().rfind(|version| is_in_time(version.position)) {
            None => changes.len() < RowHistory::MAX_CHANGES,
            Some(_) if last_value.is_some() => true,
            Some(last) => last.value.iter().any(|it| it.incarnation.first_epoch() != it.epoch),
        };
        let ending = match event {
            Some(event) if event.reason.is_some() => Ending::RemovedByAdministrator,
            Some(_) => Ending::Unsubscribed,
            // The subscriptions of a clean session end at a restart, which has no time.
            None if deletion.time_ms.is_none()
                && self.session.value().is_some_and(|it| !it.has_queue) =>
            {
                Ending::SessionEnded
            }
            None if session_went_on && deletion.time_ms.is_some() => Ending::Removed,
            None => Ending::Unknown,
        };
        Some((deletion.position, change(deletion.time_ms), ending))
    }

    fn unsubscribe_event(&self, filter: &TopicFilter, time_ms: u64) -> Option<&ClientEvent> {
        let events = self.events.iter().filter(|event| {
            event.kind == ClientEventKind::Unsubscribed
                && event.time.abs_diff(time_ms) < SAME_MOMENT_MS
                && event.subscription.iter().any(|it| *it.topic_filter == *filter.as_str())
        });
        events.min_by_key(|event| event.time.abs_diff(time_ms))
    }

    /// How and when the session of the message's time ended later.
    fn later_ending(&self) -> Option<(Ending, Option<u64>)> {
        let session = self.session.value()?;
        let end = self.session.after.iter().find(|version| {
            version.value.as_ref().is_none_or(|next| next.incarnation != session.incarnation)
        })?;
        Some((self.session_ending(Some(session), end.time_ms), end.time_ms))
    }

    fn session_ending(&self, previous: Option<&SessionRoute>, time_ms: Option<u64>) -> Ending {
        if self.has_event(time_ms, |event| event.kind == ClientEventKind::SessionRemoved) {
            Ending::SessionRemoved
        } else if previous.is_some_and(|session| !session.has_queue) {
            Ending::Disconnected
        } else if self.has_event(time_ms, |event| event.kind == ClientEventKind::SessionExpired) {
            Ending::SessionExpired
        } else if self.was_clean_start(time_ms) {
            Ending::CleanStart
        } else {
            Ending::SessionEnded
        }
    }

    fn was_clean_start(&self, time_ms: Option<u64>) -> bool {
        let Some(time_ms) = time_ms else { return false };
        let connects = self.events.iter().filter(|event| is_new_session(event));
        connects.min_by_key(|event| event.time.abs_diff(time_ms)).is_some_and(|event| {
            event.clean_start == Some(true) && event.time.abs_diff(time_ms) < SAME_MOMENT_MS
        })
    }

    fn has_event(&self, time_ms: Option<u64>, is_wanted: fn(&ClientEvent) -> bool) -> bool {
        let Some(time_ms) = time_ms else { return false };
        self.events.iter().any(|it| it.time.abs_diff(time_ms) < SAME_MOMENT_MS && is_wanted(it))
    }
}

fn is_new_session(event: &ClientEvent) -> bool {
    event.session_present == Some(false)
}

fn denial(event: &ClientEvent, topic: &str) -> Option<Cause> {
    let subscription = event.subscription.as_ref().filter(|it| !it.truncated)?;
    let filter = TopicFilter::new(&subscription.topic_filter).ok()?;
    let is_relevant = event.kind == ClientEventKind::SubscribeDenied
        && (matches(filter.plain(), topic) || may_replay(&filter, topic));
    let denied = || Cause::Denied {
        subscribe: Change { filter, time_ms: Some(event.time) },
        reason: event.reason.clone().unwrap_or_default(),
    };
    is_relevant.then(|| rule_change(event).unwrap_or_else(denied))
}

fn rule_change(event: &ClientEvent) -> Option<Cause> {
    let reason = event.reason.as_deref()?;
    reason
        .trim_start_matches("not ")
        .starts_with("moved ")
        .then(|| Cause::RuleChange(reason.into()))
}
