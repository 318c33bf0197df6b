//! Collects the facts about a message, in the order in which they depend on each other.

use std::collections::BTreeSet;
use std::sync::Arc;

use sluice_events::history::History as Timeline;
use sluice_mqtt::ClientId;
use sluice_routing::DecodeSession;
use sluice_storage::facts::{Facts, Gap, GroupFate, QueueFate, Routed, Rows};
use sluice_storage::{History, HistoryError, PastMessage, Stores};
use sluice_telemetry::{DropReason, clock};

use super::absence::{Client, SAME_MOMENT_MS};
use super::answer::{Doubt, Explanation, Outcome, Recipient};
use super::copies::{Copies, Fates};
use super::fate::Evidence;
use super::records::Records;
use super::search::{Found, Wanted, count_twins};
use super::tables::{Sessions, Subscriptions, may_replay};

/// The journals are read from this long before the message, because clocks differ.
const CLOCK_SKEW_MS: u64 = 5000;
/// Most copies are settled within this time, so later pages are read only if necessary.
const SETTLING_MS: u64 = 30_000;
/// How many of a client's events are searched for reasons.
const EVENTS: usize = 1000;

/// Explains past messages. All futures are cancel safe, and the caller limits their number.
pub struct Explainer {
    history: Arc<dyn History>,
    facts: Arc<dyn Facts>,
    timeline: Arc<Timeline>,
    decode: DecodeSession,
    is_cluster: bool,
}

impl Explainer {
    pub fn new(stores: &Stores, timeline: Arc<Timeline>, decode: DecodeSession) -> Self {
        let (history, facts) = (Arc::clone(&stores.history), Arc::clone(&stores.facts));
        Self { history, facts, timeline, decode, is_cluster: stores.peers.is_some() }
    }

    pub fn history(&self) -> &dyn History {
        &*self.history
    }

    pub async fn find(&self, wanted: &Wanted) -> Result<Found, HistoryError> {
        wanted.find(&*self.history, &*self.facts).await
    }

    /// The answer covers `client` even if it had no subscription, or the list is truncated.
    pub async fn message(
        &self,
        message: &PastMessage,
        client: Option<&ClientId>,
    ) -> Result<Explanation, HistoryError> {
        let (facts, topic) = (&*self.facts, message.message.view().topic);
        let routed = facts.routed(message).await?;
        let subscriptions = Subscriptions::read(facts, message, client).await?;
        let mut matching: Vec<_> = subscriptions.all.iter().collect();
        matching.retain(|it| it.matches(topic) && it.row.then != Ok(None));

        let mut fates = Fates::default();
        let shared = matching.iter().filter(|it| it.filter.is_shared());
        let groups = Vec::from_iter(BTreeSet::from_iter(shared.map(|it| it.filter.to_arc_str())));
        if !groups.is_empty() && matches!(routed, Routed::From(_)) {
            let answers = facts.shared(message, &groups).await?;
            fates.groups.extend(groups.into_iter().zip(answers));
        }
        let subscribers = matching.iter().map(|it| it.client_id.clone()).collect();
        let others = members(&fates).map(|(member, _)| member).chain(client).cloned().collect();
        let sessions = Sessions::read(facts, message, self.decode, &subscribers, &others).await?;

        let copies = Copies::new(&message.message, &matching, &sessions);
        let mut recipients = match routed {
            _ if matching.is_empty() => Vec::new(),
            Routed::NotYet => copies.all_with(&Outcome::NotRouted),
            Routed::Dropped(reason) => copies.all_with(&Outcome::Dropped(reason)),
            Routed::Unknown(gap) => copies.all_with(&gap.into()),
            Routed::From(position) => {
                let mut records = Records::new(&message.message, position);
                for it in &matching {
                    records.track(it.client_id.as_str(), it.row.value().map(|row| row.incarnation));
                }
                others.iter().for_each(|client_id| records.track(client_id.as_str(), None));
                fates.groups.keys().for_each(|group| records.track(group, None));
                self.outcomes(message, &copies, fates, &records).await?
            }
        };
        recipients.extend(replays(&subscriptions, &sessions, topic));
        recipients.sort_by_cached_key(|it| (it.client_id.clone(), it.filter.to_arc_str()));
        let mut absence = None;
        if let Some(client_id) = client {
            let client = self.client(message, client_id, &subscriptions, &sessions);
            let mut own = recipients.iter_mut().filter(|it| it.client_id == *client_id).peekable();
            absence = own.peek().is_none().then(|| client.absence(topic));
            for copy in own.filter(|it| it.outcome == Outcome::Dropped(DropReason::SessionEnded)) {
                copy.ending = client.later_ending();
            }
        }
        let Subscriptions { is_truncated, gap, .. } = subscriptions;
        Ok(Explanation { recipients, is_truncated, gap, absence })
    }

    /// Asks the queues before the journals, because a drop is noted before the copy is removed.
    async fn outcomes(
        &self,
        message: &PastMessage,
        copies: &Copies<'_>,
        mut fates: Fates,
        blank: &Records,
    ) -> Result<Vec<Recipient>, HistoryError> {
        let queues = copies.queues();
        if !queues.is_empty() {
            let answers = self.facts.queued(message, &queues).await?;
            fates.queues.extend(queues.into_iter().map(|(queue, _)| queue).zip(answers));
        }
        let (received_ms, now_ms) = (blank.received_ms(), clock::wall_ms());
        let since_ms = received_ms.saturating_sub(CLOCK_SKEW_MS);
        let mut until_ms = last_removal_ms(&fates, now_ms).max(received_ms);
        let mut twins = None;
        loop {
            let period = since_ms..=until_ms.saturating_add(SETTLING_MS);
            let is_all = *period.end() >= now_ms + CLOCK_SKEW_MS;
            let records = blank.read(&*self.facts, period).await?;
            if twins.is_none() && records.all().any(|(_, noted)| noted.count(None) > 0) {
                twins = Some(count_twins(&*self.history, &message.message).await?);
            }
            let (twins, is_cluster) = (twins.unwrap_or(1), self.is_cluster);
            let evidence = Evidence { records: &records, twins, is_cluster, now_ms };
            let recipients = copies.outcomes(&fates, &evidence);
            let is_open = |it: &Recipient| {
                matches!(it.outcome, Outcome::Unknown(_) | Outcome::Unacknowledged)
                    || (it.outcome == Outcome::Waiting
                        && !records.about(it.client_id.as_str()).is_empty())
            };
            if is_all || !recipients.iter().any(is_open) {
                return Ok(recipients);
            }
            until_ms = now_ms;
        }
    }

    fn client<'a>(
        &self,
        message: &PastMessage,
        client_id: &ClientId,
        subscriptions: &'a Subscriptions,
        sessions: &'a Sessions,
    ) -> Client<'a> {
        let received_ms = message.message.batch().received_at_ms();
        let session = sessions.of(client_id);
        let last_ms = session.after.last().and_then(|it| it.time_ms).unwrap_or(received_ms);
        let events = self.timeline.clients.find(None, EVENTS, |event| {
            event.time <= last_ms + SAME_MOMENT_MS && event.is_about(client_id.as_str())
        });
        let own: Vec<_> =
            subscriptions.all.iter().filter(|it| it.client_id == *client_id).collect();
        Client {
            gap: subscriptions.gap.or((own.len() >= Rows::MAX).then_some(Gap::Overflow)),
            subscriptions: own,
            session,
            received_ms,
            events: events.into_iter().map(|(_, event)| event).collect(),
        }
    }
}

fn replays(subscriptions: &Subscriptions, sessions: &Sessions, topic: &str) -> Vec<Recipient> {
    let replays = subscriptions.all.iter().filter(|it| may_replay(&it.filter, topic));
    let present = replays.filter(|it| !it.was_absent(sessions.of(&it.client_id)));
    Vec::from_iter(present.map(|it| Recipient {
        client_id: it.client_id.clone(),
        filter: it.filter.clone(),
        qos: None,
        outcome: Outcome::Unknown(Doubt::Replay),
        ending: None,
    }))
}

fn members(fates: &Fates) -> impl Iterator<Item = (&ClientId, &QueueFate)> {
    fates.groups.values().filter_map(|fate| match fate {
        GroupFate::Member(member, fate) => Some((member, fate)),
        GroupFate::Unassigned(_) | GroupFate::Unqueued => None,
    })
}

/// The latest time at which a reader may have removed one of the copies from a queue.
fn last_removal_ms(fates: &Fates, now_ms: u64) -> u64 {
    let all = fates.queues.values().chain(members(fates).map(|(_, fate)| fate));
    let times = all.map(|fate| match fate {
        QueueFate::Consumed { during } => during.as_ref().map_or(now_ms, |during| *during.end()),
        QueueFate::Waiting | QueueFate::Dropped { .. } | QueueFate::Unknown(_) => 0,
    });
    times.max().unwrap_or(0)
}
