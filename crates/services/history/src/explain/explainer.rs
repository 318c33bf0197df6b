//! The questions that can be asked about past messages.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use sluice_events::history::History as Timeline;
use sluice_mqtt::ClientId;
use sluice_routing::DecodeSession;
use sluice_storage::facts::{Gap, Journal};
use sluice_storage::{History, HistoryError, PastMessage, Selector, Stores};
use sluice_telemetry::clock;
use tokio::task::coop::consume_budget;
use tokio::time::{Instant, sleep, timeout_at};

use super::answer::{Explanation, Outcome};
use super::cases::{Scope, Sources, explain};
use super::deliveries::Deliveries;
use super::missing;
use super::period::{Parts, Period};
use super::search::{Found, Wanted, newest};
use super::tables::Subscriptions;

/// How long a question about a very recent message waits for its records.
const RECORDING_TIME: Duration = Duration::from_secs(2);
/// After this time, a question about a period looks for no further messages.
const SEARCH_TIME: Duration = Duration::from_secs(5);

/// Explains past messages. All futures are cancel safe, and the caller limits their number.
pub struct Explainer(Sources);

impl Explainer {
    pub fn new(stores: &Stores, timeline: Arc<Timeline>, decode: DecodeSession) -> Self {
        let (history, facts) = (Arc::clone(&stores.history), Arc::clone(&stores.facts));
        Self(Sources { history, facts, timeline, decode, is_cluster: stores.peers.is_some() })
    }

    pub fn history(&self) -> &dyn History {
        &*self.0.history
    }

    pub async fn find(&self, wanted: &Wanted) -> Result<Found, HistoryError> {
        let mut found = wanted.find(self.history(), &*self.0.facts).await?;
        let message = found.message.as_ref();
        found.failed_publisher = missing::failed_publisher(&self.0.timeline, wanted, message);
        if message.is_none() {
            found.similar = missing::similar(self.history(), wanted).await?;
        }
        Ok(found)
    }

    /// The answer covers `client` even if it had no subscription, or the list is truncated.
    pub async fn message(
        &self,
        message: &PastMessage,
        client: Option<&ClientId>,
    ) -> Result<Explanation, HistoryError> {
        Ok(self.when_recorded(&[message.clone()].into(), Scope::All(client)).await?.remove(0))
    }

    /// The filters that a client has had at any time in the history, without replays and the names
    /// of groups, each with the time from which it counts. `None` if they are not known.
    pub async fn filters(
        &self,
        client: &ClientId,
    ) -> Result<Option<BTreeMap<String, u64>>, HistoryError> {
        let any: Selector = Arc::new(|_, _| true);
        let Some(message) = newest(self.history(), &(0..=u64::MAX), &any).await? else {
            return Ok(None);
        };
        let inquiry = self.0.facts.inquire([message].into()).await?;
        let moment = inquiry.matched_at(0);
        let mut own = Subscriptions::read(&*inquiry, &[moment], Some(client), |_| false).await?;
        let Subscriptions { all, gap, .. } = own.at(moment)?;
        let mut filters = BTreeMap::<String, u64>::new();
        for it in all.iter().filter(|it| !it.filter.is_replay()) {
            let both = [(&it.own, 0), (&it.filter, it.moved_at_ms(all).unwrap_or(0))];
            for (filter, since_ms) in both {
                let earliest_ms = filters.entry(filter.plain().to_owned()).or_insert(since_ms);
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
        let since_ms = history.kept().await?.since_ms.max(*period.times.start()).min(until_ms);
        let mut deliveries = Deliveries::new(since_ms, until_ms);
        let mut parts = Parts::open(history, period).await?;
        while !deliveries.is_finished && Instant::now() < search_end {
            let explained = async {
                let part = parts.next(history, search_end).await?;
                let explanations = self.when_recorded(&part.messages, Scope::Only(client)).await?;
                Ok::<_, HistoryError>((part, explanations))
            };
            let (part, explanations) = match timeout_at(deadline, explained).await {
                Err(_) | Ok(Err(HistoryError::Gone)) => break,
                Ok(explained) => explained?,
            };
            for (past, explanation) in part.messages.iter().zip(explanations) {
                consume_budget().await;
                deliveries.add(client, past, explanation);
            }
            // A read ends without an error where the history has shrunk meanwhile.
            let reached_ms = match part.reached_ms {
                Some(reached_ms) => reached_ms,
                None => history.kept().await?.since_ms,
            };
            deliveries.since_ms = reached_ms.clamp(since_ms, until_ms);
            deliveries.is_finished = part.reached_ms.is_none();
        }
        Ok(deliveries)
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
                return Ok(all);
            }
            sleep(Journal::PAGE_INTERVAL / 2).await;
            let again: Arc<[_]> = early.iter().map(|at| messages[*at].clone()).collect();
            let answers = explain(&self.0, &again, scope).await?;
            early.iter().zip(answers).for_each(|(at, answer)| all[*at] = answer);
        }
    }
}
