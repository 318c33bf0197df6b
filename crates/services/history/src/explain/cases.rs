//! Collects the facts about some messages, in the order in which they depend on each other. Each
//! kind of record is read once for all of them.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use sluice_events::history::{ClientEvent, History as Timeline};
use sluice_mqtt::mount::Mount;
use sluice_mqtt::{ClientId, TopicFilter, matches};
use sluice_routing::{DecodeSession, SubscriptionRow};
use sluice_storage::facts::{CopyKey, Facts, Gap, GroupFate, Inquiry, QueueFate, Routed, Rows};
use sluice_storage::{History, HistoryError, PastMessage, Position};
use sluice_telemetry::clock;
use tokio::task::coop::consume_budget;

use super::absence::Client;
use super::answer::{Doubt, Explanation, Outcome, Recipient};
use super::copies::{Copies, Fates};
use super::fate::Evidence;
use super::journals::{CLOCK_SKEW_MS, Journals, key_of};
use super::moments::{Moment, Moments};
use super::retained;
use super::search::count_twins;
use super::tables::{Sessions, Subscriptions, may_replay};
use crate::view::View;

/// Most copies are settled within this time, so later pages are read only if necessary.
const SETTLING_MS: u64 = 30_000;
/// How many of a client's events are searched for reasons, up to the last message and after it.
const EVENTS: usize = 5000;

#[derive(Clone)]
pub(super) struct Sources {
    pub(super) view: View,
    pub(super) history: Arc<dyn History>,
    pub(super) facts: Arc<dyn Facts>,
    pub(super) timeline: Arc<Timeline>,
    pub(super) decode: DecodeSession,
    pub(super) is_cluster: bool,
}

/// Whom an explanation covers.
#[derive(Clone, Copy)]
pub(super) enum Scope<'a> {
    /// All subscribers, and this client even if it was none.
    All(Option<&'a ClientId>),
    Only(&'a ClientId),
}

impl<'a> Scope<'a> {
    fn client(self) -> Option<&'a ClientId> {
        match self {
            Self::All(client) => client,
            Self::Only(client) => Some(client),
        }
    }

    async fn subscriptions(
        self,
        inquiry: &dyn Inquiry,
        messages: &Arc<[PastMessage]>,
        moments: &[Moment],
        view: &View,
    ) -> Result<Moments<Subscriptions>, HistoryError> {
        if let Self::All(client) = self {
            let topics =
                Vec::from_iter(messages.iter().map(|it| it.message.view().topic.to_owned()));
            let is_wanted = move |filter: &TopicFilter| {
                topics.iter().any(|it| matches(filter.plain(), it) || may_replay(filter, it))
            };
            return Subscriptions::read(inquiry, moments, view, client, is_wanted).await;
        }
        let own = Subscriptions::read(inquiry, moments, view, self.client(), |_| false).await?;
        let groups: BTreeSet<_> = own
            .keys()
            .filter_map(|key| Some(SubscriptionRow::parse_key(key).ok()?.1))
            .filter(TopicFilter::is_shared)
            .collect();
        if groups.is_empty() {
            return Ok(own);
        }
        // A client can get the messages that a group has kept for its earlier members.
        Subscriptions::read(inquiry, moments, view, self.client(), move |it| groups.contains(it))
            .await
    }
}

/// Explains one or more different messages. It is fastest if they are in the order of time.
pub(super) async fn explain(
    sources: &Sources,
    messages: &Arc<[PastMessage]>,
    scope: Scope<'_>,
) -> Result<Vec<Explanation>, HistoryError> {
    let mut cases = Cases::open(sources, messages, scope).await?;
    // The queues come before the journals, because a drop is noted before the copy is removed.
    let blank = cases.ask_queues().await?;
    let mut explanations = cases.ask_journals(&blank).await?;
    if let Some(client) = scope.client() {
        cases.add_reasons(client, &mut explanations).await?;
    }
    cases.doubt_retained(&mut explanations).await?;
    Ok(explanations)
}

/// The lists have one entry for each message.
struct Cases<'a> {
    sources: &'a Sources,
    scope: Scope<'a>,
    inquiry: Box<dyn Inquiry>,
    messages: &'a [PastMessage],
    moments: Vec<Moment>,
    fates: Vec<Fates>,
    subscriptions: Moments<Subscriptions>,
    sessions: Moments<Sessions>,
    twins: HashMap<CopyKey, usize>,
}

impl<'a> Cases<'a> {
    /// Reads the subscriptions, then the fates in their groups, and then all their sessions.
    async fn open(
        sources: &'a Sources,
        messages: &'a Arc<[PastMessage]>,
        scope: Scope<'a>,
    ) -> Result<Self, HistoryError> {
        let inquiry = sources.facts.inquire(Arc::clone(messages)).await?;
        let moments = Vec::from_iter((0..messages.len()).map(|index| inquiry.matched_at(index)));
        let mut subscriptions =
            scope.subscriptions(&*inquiry, messages, &moments, &sources.view).await?;
        let (mut subscribers, mut groups) = (BTreeSet::new(), BTreeSet::new());
        for (index, past) in messages.iter().enumerate() {
            consume_budget().await;
            for it in subscriptions.at(moments[index])?.matching(past.message.view().topic) {
                subscribers.insert(it.client_id.clone());
                if it.filter.is_shared() && matches!(inquiry.routed(index), Routed::From(_)) {
                    groups.insert((index, it.filter.to_arc_str()));
                }
            }
        }
        let mut fates = Vec::from_iter(messages.iter().map(|_| Fates::default()));
        if !groups.is_empty() {
            let groups = Vec::from_iter(groups);
            let answers = inquiry.shared(groups.clone()).await?;
            for ((index, group), fate) in groups.into_iter().zip(answers) {
                fates[index].groups.insert(group, fate);
            }
        }
        let mut others = BTreeSet::from_iter(scope.client().cloned());
        others.extend(fates.iter().flat_map(members).map(|(member, _)| member.clone()));
        let sessions = Sessions::read(
            &*inquiry,
            &moments,
            &sources.view,
            sources.decode,
            &subscribers,
            &others,
        )
        .await?;
        let twins = HashMap::new();
        Ok(Self {
            sources,
            scope,
            inquiry,
            messages,
            moments,
            fates,
            subscriptions,
            sessions,
            twins,
        })
    }

    /// Returns what to look for in the journals.
    async fn ask_queues(&mut self) -> Result<Journals, HistoryError> {
        let (mut blank, mut queued) = (Journals::default(), Vec::new());
        for (index, PastMessage { message, .. }) in self.messages.iter().enumerate() {
            consume_budget().await;
            let (moment, fates) = (self.moments[index], &self.fates[index]);
            let matching = self.subscriptions.at(moment)?.matching(message.view().topic);
            let Routed::From(position) = self.inquiry.routed(index) else { continue };
            if matching.is_empty() {
                continue;
            }
            let queues = Copies::new(message, &matching, self.sessions.at(moment)?).queues();
            queued.extend(queues.into_iter().map(|(queue, session)| (index, queue, session)));
            blank.track_message(message, position);
            for it in matching {
                blank.track(it.client_id.as_str(), it.row.value().map(|row| row.incarnation));
            }
            members(fates).for_each(|(member, _)| blank.track(member.as_str(), None));
            fates.groups.keys().for_each(|group| blank.track_group(group));
        }
        if let Some(client) = self.scope.client() {
            blank.track(client.as_str(), None);
        }
        if !queued.is_empty() {
            let answers = self.inquiry.queued(queued.clone()).await?;
            for ((index, queue, _), fate) in queued.into_iter().zip(answers) {
                self.fates[index].queues.insert(queue, fate);
            }
        }
        Ok(blank)
    }

    async fn ask_journals(&mut self, blank: &Journals) -> Result<Vec<Explanation>, HistoryError> {
        let now_ms = clock::wall_ms();
        let Some(received) = blank.period() else {
            return Ok(self.judge_all(blank, now_ms).await?.0);
        };
        let since_ms = received.start().saturating_sub(CLOCK_SKEW_MS);
        let mut until_ms =
            self.fates.iter().map(|it| last_removal_ms(it, now_ms)).fold(*received.end(), u64::max);
        loop {
            let period = since_ms..=until_ms.saturating_add(SETTLING_MS);
            let is_all = *period.end() >= now_ms + CLOCK_SKEW_MS;
            let journals = blank.clone().read(&*self.sources.facts, period).await?;
            let uncounted = journals.named().filter(|key| !self.twins.contains_key(key)).collect();
            self.twins.extend(count_twins(&*self.sources.history, uncounted).await?);
            let (explanations, is_open) = self.judge_all(&journals, now_ms).await?;
            if is_all || !is_open {
                return Ok(explanations);
            }
            until_ms = now_ms;
        }
    }

    /// Also returns whether later pages may change an outcome.
    async fn judge_all(
        &mut self,
        journals: &Journals,
        now_ms: u64,
    ) -> Result<(Vec<Explanation>, bool), HistoryError> {
        let (mut explanations, mut is_open) = (Vec::new(), false);
        for (index, PastMessage { message, .. }) in self.messages.iter().enumerate() {
            consume_budget().await;
            let (moment, topic) = (self.moments[index], message.view().topic);
            let (subscriptions, sessions) =
                (self.subscriptions.at(moment)?, self.sessions.at(moment)?);
            let matching = subscriptions.matching(topic);
            let copies = Copies::new(message, &matching, sessions);
            let mut recipients = match self.inquiry.routed(index) {
                _ if matching.is_empty() => Vec::new(),
                Routed::NotYet => copies.all_with(&Outcome::NotRouted),
                Routed::Dropped(reason) => copies.all_with(&Outcome::Dropped(reason)),
                Routed::Unknown(gap) => copies.all_with(&gap.into()),
                Routed::From(position) => {
                    let (key, is_cluster) = (key_of(message), self.sources.is_cluster);
                    let subscribed =
                        matching.iter().filter_map(|it| Some(it.row.value()?.incarnation));
                    let records = &journals.records(key, position, &Vec::from_iter(subscribed));
                    let twins = self.twins.get(&key).map_or(1, |twins| (*twins).max(1));
                    let evidence = Evidence { records, twins, is_cluster, now_ms };
                    let recipients = copies.outcomes(&self.fates[index], &evidence);
                    is_open |= recipients.iter().any(|it| {
                        matches!(it.outcome, Outcome::Unknown(_) | Outcome::Unacknowledged)
                            || (it.outcome == Outcome::Waiting
                                && !records.about(it.client_id.as_str()).is_empty())
                    });
                    recipients
                }
            };
            recipients.extend(replays(subscriptions, sessions, topic));
            let Subscriptions { is_truncated, mut gap, .. } = *subscriptions;
            if let Scope::Only(client) = self.scope {
                recipients.retain(|it| it.client_id == *client);
                recipients.shrink_to_fit();
                // The missing rows may be those by which one of its groups got the message.
                gap = gap.or(is_truncated.then_some(Gap::Overflow));
            }
            recipients.sort_by_cached_key(|it| (it.client_id.clone(), it.filter.to_arc_str()));
            explanations.push(Explanation { recipients, is_truncated, gap, absence: None });
        }
        Ok((explanations, is_open))
    }

    async fn add_reasons(
        &mut self,
        client_id: &ClientId,
        explanations: &mut [Explanation],
    ) -> Result<(), HistoryError> {
        let (events, mount) = (self.events(client_id), &Mount::of_client(client_id.as_str()));
        for (index, Explanation { recipients, gap, absence, .. }) in
            explanations.iter_mut().enumerate()
        {
            consume_budget().await;
            let (moment, message) = (self.moments[index], &self.messages[index].message);
            let all = self.subscriptions.at(moment)?.all.iter();
            let own = Vec::from_iter(all.filter(|it| it.client_id == *client_id));
            let client = Client {
                mount,
                gap: gap.or((own.len() >= Rows::MAX).then_some(Gap::Overflow)),
                subscriptions: own,
                session: self.sessions.at(moment)?.of(client_id),
                received_ms: message.batch().received_at_ms(),
                events: Arc::clone(&events),
            };
            let mut own = recipients.iter_mut().filter(|it| it.client_id == *client_id).peekable();
            *absence = own.peek().is_none().then(|| client.absence(message.view().topic));
            own.for_each(|copy| client.add_reasons(copy));
        }
        Ok(())
    }

    /// Newest first. The later events must not displace those around the messages.
    fn events(&self, client_id: &ClientId) -> Arc<[ClientEvent]> {
        let times = self.messages.iter().map(|it| it.message.batch().received_at_ms());
        let last_ms = times.max().unwrap_or(0) + SETTLING_MS;
        let events = [true, false].into_iter().flat_map(|is_later| {
            self.sources.timeline.clients.find(None, EVENTS, |event| {
                is_later == (event.time > last_ms)
                    && event.is_about(client_id.as_str())
                    && self.sources.view.has_event(event)
            })
        });
        events.map(|(_, event)| event).collect()
    }

    async fn doubt_retained(
        &mut self,
        explanations: &mut [Explanation],
    ) -> Result<(), HistoryError> {
        let mut doubted = Vec::new();
        for (index, past) in self.messages.iter().enumerate() {
            consume_budget().await;
            let view = past.message.view();
            if view.retain
                && !view.payload.is_empty()
                && self.add_doubts(index, None, &mut explanations[index].clone())?
            {
                doubted.push((index, past));
            }
        }
        let successors = retained::successors(&*self.sources.history, &doubted).await?;
        let (replaced, successors): (Vec<_>, Vec<_>) = successors.into_iter().unzip();
        let mut replaced_at = vec![None; explanations.len()];
        if !successors.is_empty() {
            let inquiry = self.sources.facts.inquire(successors.into()).await?;
            for (successor, index) in replaced.into_iter().enumerate() {
                let offset = inquiry.matched_at(successor).ok();
                replaced_at[index] = offset.map(|it| Position { partition: 0, offset: it.next() });
            }
        }
        for (index, _) in doubted {
            consume_budget().await;
            self.add_doubts(index, replaced_at[index], &mut explanations[index])?;
        }
        Ok(())
    }

    fn add_doubts(
        &mut self,
        index: usize,
        replaced_at: Option<Position>,
        it: &mut Explanation,
    ) -> Result<bool, HistoryError> {
        let all = &self.subscriptions.at(self.moments[index])?.all;
        let topic = self.messages[index].message.view().topic;
        let absence = self.scope.client().zip(it.absence.as_mut());
        Ok(retained::add_doubts(all, topic, replaced_at, &mut it.recipients, absence))
    }
}

fn replays(subscriptions: &Subscriptions, sessions: &Sessions, topic: &str) -> Vec<Recipient> {
    let replays =
        subscriptions.all.iter().filter(|it| may_replay(&it.filter, topic) && it.can_see(topic));
    let present = replays.filter(|it| !it.was_absent(sessions.of(&it.client_id)));
    Vec::from_iter(present.map(|it| Recipient {
        client_id: it.client_id.clone(),
        filter: it.filter.clone(),
        qos: None,
        outcome: Outcome::Unknown(Doubt::Replay),
        ending: None,
        away: None,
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
