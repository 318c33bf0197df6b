//! The questions that can be asked about past messages.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use sluice_events::history::{History as Timeline, Restore};
use sluice_mqtt::ClientId;
use sluice_routing::DecodeSession;
use sluice_storage::facts::{Gap, Journal};
use sluice_storage::{History, HistoryError, PastMessage, Selector, SourceId, Stores};
use sluice_telemetry::clock;
use tokio::task::coop::consume_budget;
use tokio::time::{Instant, sleep, timeout_at};

use super::answer::{Explanation, Outcome};
use super::cases::{Scope, Sources, explain};
use super::deliveries::Deliveries;
use super::denials::{self, Denials};
use super::period::{Parts, Period};
use super::search::{Found, Wanted, newest, unpublished};
use super::tables::Subscriptions;
use super::{missing, own_names};
use crate::view::View;

/// How long a question about a very recent message waits for its records.
const RECORDING_TIME: Duration = Duration::from_secs(2);
/// After this time, a question about a period looks for no further messages.
const SEARCH_TIME: Duration = Duration::from_secs(5);

/// Explains past messages. All futures are cancel safe, and the caller limits their number.
pub struct Explainer(Sources);

impl Explainer {
    pub fn new(stores: &Stores, timeline: Arc<Timeline>, decode: DecodeSession) -> Self {
        let (history, facts) = (Arc::clone(&stores.history), Arc::clone(&stores.facts));
        let (view, is_cluster) = (View::default(), stores.peers.is_some());
        Self(Sources { view, history, facts, timeline, decode, is_cluster })
    }

    /// Reads only the records of a view. Questions and answers have its names, except for the
    /// message that is to be explained.
    pub fn within(&self, view: &View) -> Self {
        Self(Sources { view: view.clone(), ..self.0.clone() })
    }

    pub fn history(&self) -> &dyn History {
        &*self.0.history
    }

    pub async fn kept_since_ms(&self) -> Result<u64, HistoryError> {
        Ok(self.history().kept().await?.since_ms.max(self.0.view.since_ms()))
    }

    /// Saves reading the history from before the view.
    fn narrowed(&self, period: &RangeInclusive<u64>) -> RangeInclusive<u64> {
        self.0.view.since_ms().min(*period.end()).max(*period.start())..=*period.end()
    }

    pub async fn find_by_id(&self, id: SourceId) -> Result<Found, HistoryError> {
        let is_visible = |PastMessage { message, .. }: &PastMessage| {
            self.0.view.own_names(message.batch(), message.view().topic).is_some()
        };
        let message = self.history().message(id).await?.filter(is_visible);
        Ok(Found { message, ..Found::default() })
    }

    pub async fn find(&self, wanted: &Wanted) -> Result<Found, HistoryError> {
        let Sources { view, facts, timeline, .. } = &self.0;
        let wanted = &Wanted { period: self.narrowed(&wanted.period), ..wanted.clone() };
        let mut found = wanted.find(self.history(), &**facts, view.clone()).await?;
        let message = found.message.as_ref();
        found.failed_publisher = missing::failed_publisher(timeline, view, wanted, message);
        if message.is_none() {
            found.similar = missing::similar(self.history(), view, wanted).await?;
        }
        Ok(found)
    }

    /// The answer covers `client` even if it had no subscription, or the list is truncated.
    pub async fn message(
        &self,
        message: &PastMessage,
        client: Option<&ClientId>,
    ) -> Result<Explanation, HistoryError> {
        let client = client.map(|own| self.0.view.mount().client_id(own.as_str()));
        let scope = Scope::All(client.as_ref());
        Ok(self.when_recorded(&[message.clone()].into(), scope).await?.remove(0))
    }

    /// The filters that a client has had at any time in the history, without replays and the names
    /// of groups, each with the time from which it counts. `None` if they are not known.
    pub async fn filters(
        &self,
        client: &ClientId,
    ) -> Result<Option<BTreeMap<String, u64>>, HistoryError> {
        let view = &self.0.view;
        let (client, since_ms) = (&view.mount().client_id(client.as_str()), view.since_ms());
        let any: Selector = Arc::new(move |batch, _| batch.received_at_ms() >= since_ms);
        let Some(message) = newest(self.history(), &(since_ms..=u64::MAX), &any).await? else {
            return Ok(None);
        };
        let inquiry = self.0.facts.inquire([message].into()).await?;
        let moment = inquiry.matched_at(0);
        let mut own =
            Subscriptions::read(&*inquiry, &[moment], view, Some(client), |_| false).await?;
        let Subscriptions { all, gap, .. } = own.at(moment)?;
        let mut filters = BTreeMap::<String, u64>::new();
        for it in all.iter().filter(|it| !it.filter.is_replay()) {
            let both = [(&it.own, 0), (&it.filter, it.moved_at_ms(all).unwrap_or(0))];
            for (filter, since_ms) in both {
                let filter = view.shown_topic(filter.plain()).to_owned();
                let earliest_ms = filters.entry(filter).or_insert(since_ms);
                *earliest_ms = since_ms.min(*earliest_ms);
            }
        }
        Ok(gap.is_none().then_some(filters))
    }

    /// Explains the messages of a period for one client, newest first. If that takes too long, or
    /// passes `deadline`, the answer covers only the end of the period.
    pub async fn deliveries(
        &self,
        client: &ClientId,
        period: Period,
        deadline: Instant,
    ) -> Result<Deliveries, HistoryError> {
        let (history, search_end) = (self.history(), Instant::now() + SEARCH_TIME);
        let until_ms = clock::wall_ms().min(*period.times.end());
        let since_ms = self.kept_since_ms().await?.max(*period.times.start()).min(until_ms);
        let mut deliveries = Deliveries::new(since_ms, until_ms);
        let (view, period) =
            (&self.0.view, Period { times: self.narrowed(&period.times), ..period });
        let global = &view.mount().client_id(client.as_str());
        let mut parts = Parts::open(history, view.clone(), period).await?;
        while !deliveries.is_finished && Instant::now() < search_end {
            let explained = async {
                let part = parts.next(history, search_end).await?;
                let explanations = self.when_recorded(&part.messages, Scope::Only(global)).await?;
                Ok::<_, HistoryError>((part, explanations))
            };
            let (part, explanations) = match timeout_at(deadline, explained).await {
                Err(_) | Ok(Err(HistoryError::Gone)) => break,
                Ok(explained) => explained?,
            };
            for (past, explanation) in part.messages.iter().zip(explanations) {
                consume_budget().await;
                let past = PastMessage { id: past.id, message: view.shown_message(&past.message) };
                deliveries.add(client, &past, explanation);
            }
            // A read ends without an error where the history has shrunk meanwhile.
            let reached_ms = match part.reached_ms {
                Some(reached_ms) => reached_ms,
                None => self.kept_since_ms().await?,
            };
            deliveries.since_ms = reached_ms.clamp(since_ms, until_ms);
            deliveries.is_finished = part.reached_ms.is_none();
        }
        Ok(deliveries)
    }

    /// The PUBLISH packets of a period that were refused. The result has no message.
    pub async fn refusals(&self, Period { times, wanted }: Period) -> Result<Found, HistoryError> {
        let Sources { view, facts, .. } = &self.0;
        unpublished(self.history(), &**facts, view.clone(), wanted, self.narrowed(&times)).await
    }

    pub fn denials(&self, client: &ClientId, period: &RangeInclusive<u64>) -> Denials {
        denials::find(&self.0.timeline, &self.0.view, client.as_str(), period)
    }

    /// The restores that have discarded a part of the period, oldest first.
    pub fn restores(&self, period: &RangeInclusive<u64>) -> Vec<Restore> {
        let (period, mut all) = (self.narrowed(period), self.0.timeline.restores.all());
        all.retain(|it| it.backup_ms <= *period.end() && it.restored_ms >= *period.start());
        all
    }

    /// Asks again about the messages whose records are not written yet.
    async fn when_recorded(
        &self,
        messages: &Arc<[PastMessage]>,
        scope: Scope<'_>,
    ) -> Result<Vec<Explanation>, HistoryError> {
        if messages.is_empty() {
            return Ok(Vec::new());
        }
        let (started, outcomes) = (Instant::now(), [Outcome::NotRouted, Gap::NotYet.into()]);
        let mut all = explain(&self.0, messages, scope).await?;
        let mut early = Vec::from_iter(0..all.len());
        loop {
            early.retain(|at| all[*at].recipients.iter().any(|it| outcomes.contains(&it.outcome)));
            if early.is_empty() || started.elapsed() >= RECORDING_TIME {
                all.iter_mut().for_each(|it| own_names::translate(&self.0.view, it));
                return Ok(all);
            }
            sleep(Journal::PAGE_INTERVAL / 2).await;
            let again: Arc<[_]> = early.iter().map(|at| messages[*at].clone()).collect();
            let answers = explain(&self.0, &again, scope).await?;
            early.iter().zip(answers).for_each(|(at, answer)| all[*at] = answer);
        }
    }
}
