//! Finds the message that a question means, and the PUBLISH packets that never became a message.

use std::collections::HashMap;
use std::ops::RangeInclusive;
use std::sync::Arc;

use parking_lot::Mutex;
use sluice_mqtt::matches;
use sluice_rules::RewrittenTopics;
use sluice_storage::facts::{Cancellation, CopyKey, Facts, JournalPage, Refusal, WillNote};
use sluice_storage::{
    Batch, Epoch, History, HistoryError, MessageKind, MessageView, PastMessage, Seek, Selector,
    is_integration,
};
use sluice_telemetry::clock;

use super::away::Away;
use super::journals::key_of;
use super::near_miss::NearMiss;
use crate::view::View;

/// How far a message may be from its place in the order of time, and a note from its page.
const DISORDER_MS: u64 = 10_000;
/// If there is a message, only the refusals from this long before it are of interest.
const RECENT_REFUSALS_MS: u64 = 600_000;
/// A list of rules stays in force after its recorded end, until each node has read the next one.
const RULE_CHANGE_MS: u64 = 2000;
const MAX_REFUSALS: usize = 20;
/// Seeking is slow, so a search for twins reads at most this many parts of the history.
const TWIN_SEARCHES: u64 = 8;

/// Describes a message by what its sender knows.
#[derive(Clone, Debug)]
pub struct Wanted {
    /// A topic or a topic filter.
    pub topic: String,
    pub rewritten: RewrittenTopics,
    pub publisher: Option<String>,
    /// Unix times in milliseconds.
    pub period: RangeInclusive<u64>,
}

#[derive(Debug, Default)]
pub struct Found {
    /// The newest message that fits. Only this field has global names.
    pub message: Option<PastMessage>,
    /// Newest first.
    pub refusals: Vec<Refusal>,
    /// There were more refusals than are recorded or listed.
    pub omits_refusals: bool,
    /// The sum of the recorded ones, without cancelled delayed messages.
    pub refused: u64,
    /// The last note about a Will that fits, unless the message is newer.
    pub will: Option<WillNote>,
    /// A client that could not publish anything.
    pub failed_publisher: Option<(Box<str>, Away)>,
    /// If there is no message: one with nearly this topic.
    pub similar: Option<(PastMessage, NearMiss)>,
}

impl Wanted {
    pub fn fits(&self, publisher: &str, topic: &str, time_ms: u64) -> bool {
        self.fits_since(publisher, topic, time_ms, time_ms)
    }

    /// A Will or a delayed message got its topic at an earlier time, which the log does not have.
    pub(super) fn selects(&self, view: &View, batch: &Batch, message: &MessageView<'_>) -> bool {
        let Some((publisher, topic)) = view.own_names(batch, message.topic) else { return false };
        let (from, time_ms) = (batch.publisher(), batch.received_at_ms());
        // A message from the REST API looks the same.
        let was_delayed = from.epoch == Epoch::NONE && !is_integration(from.client_id.as_str());
        let since_ms = if was_delayed || message.kind == MessageKind::Will { 0 } else { time_ms };
        self.fits_since(publisher, topic, since_ms, time_ms)
    }

    /// Tries all rules that were in force from `since_ms` to `time_ms`.
    fn fits_since(&self, publisher: &str, topic: &str, since_ms: u64, time_ms: u64) -> bool {
        let times = since_ms.saturating_sub(RULE_CHANGE_MS)..=time_ms;
        self.covers(publisher, time_ms)
            && (matches(without_delay(&self.topic), without_delay(topic))
                || self.rewritten.rule(publisher, topic, times).is_some())
    }

    pub(super) fn covers(&self, publisher: &str, time_ms: u64) -> bool {
        self.period.contains(&time_ms)
            && self.publisher.as_ref().is_none_or(|wanted| wanted == publisher)
    }

    pub(super) async fn find(
        &self,
        history: &dyn History,
        facts: &dyn Facts,
        view: View,
    ) -> Result<Found, HistoryError> {
        let message = self.newest(history, view.clone()).await?;
        let received_ms = message.as_ref().map_or(0, |it| it.message.batch().received_at_ms());
        let since_ms = received_ms.saturating_sub(RECENT_REFUSALS_MS).max(*self.period.start());
        let (wanted, period) = (vec![self.clone()], since_ms..=*self.period.end());
        let mut found = unpublished(history, facts, view, wanted, period).await?;
        found.will.take_if(|it| it.time_ms < received_ms);
        Ok(Found { message, ..found })
    }

    async fn newest(
        &self,
        history: &dyn History,
        view: View,
    ) -> Result<Option<PastMessage>, HistoryError> {
        let wanted = self.clone();
        let select: Selector =
            Arc::new(move |batch, message| wanted.selects(&view, batch, message));
        newest(history, &self.period, &select).await
    }
}

/// Reads the journals of a period for the refusals and the last Will that fit any of `wanted`.
pub(super) async fn unpublished(
    history: &dyn History,
    facts: &dyn Facts,
    view: View,
    wanted: Vec<Wanted>,
    period: RangeInclusive<u64>,
) -> Result<Found, HistoryError> {
    let (since_ms, until_ms) = (*period.start(), clock::wall_ms().min(*period.end()));
    let found = Arc::new(Mutex::new(Found::default()));
    let (shared, policy) = (Arc::clone(&found), history.policy());
    let visit = move |bytes: &[u8]| {
        let Ok(page) = JournalPage::decode(bytes) else { return };
        let mut found = shared.lock();
        found.omits_refusals |=
            page.omits_refusals && page.time_ms >= since_ms && page.since_ms <= until_ms;
        // Returns the own names of a note that fits.
        let fit = |client_id: &str, topic: &str, time_ms| {
            let is_hidden = policy.excludes(topic)
                || policy.erasures.covers_names(client_id, without_delay(topic), time_ms);
            let client_id = view.own_client_at(client_id, time_ms)?;
            let own = view.own_topic(topic).unwrap_or(topic);
            (wanted.iter().any(|it| it.fits(client_id, own, time_ms)) && !is_hidden)
                .then(|| (Box::<str>::from(client_id), Box::<str>::from(own)))
        };
        for it in page.refusals {
            let topic = Cancellation::of(&it).map_or(&*it.topic, |(_, topic)| topic);
            if let Some((client_id, own)) = fit(&it.client_id, topic, it.time_ms) {
                let cause = it.topic.strip_suffix(topic).unwrap_or_default();
                found.add(Refusal { client_id, topic: [cause, &own].concat().into(), ..it });
            }
        }
        let wills = page.wills.into_iter().filter_map(|it| {
            let (client_id, topic) = fit(&it.client_id, &it.topic, it.time_ms)?;
            Some(WillNote { client_id, topic, ..it })
        });
        found.will = found.will.take().into_iter().chain(wills).max_by_key(|it| it.time_ms);
    };
    facts.pages(since_ms..=until_ms + DISORDER_MS, Arc::new(visit)).await?;
    Ok(std::mem::take(&mut *found.lock()))
}

pub(super) async fn newest(
    history: &dyn History,
    period: &RangeInclusive<u64>,
    select: &Selector,
) -> Result<Option<PastMessage>, HistoryError> {
    let received_ms = |it: &PastMessage| it.message.batch().received_at_ms();
    let start = history.seek(Seek::Time(*period.start())).await?;
    let mut cursor = history.seek(after(*period.end())).await?;
    loop {
        let step = history.read_back(&cursor, Some(&start), select).await?;
        if step.is_last || !step.messages.is_empty() {
            return Ok(step.messages.into_iter().rev().max_by_key(received_ms));
        }
        cursor = step.next;
    }
}

impl Found {
    fn add(&mut self, new: Refusal) {
        self.refused += if Cancellation::of(&new).is_none() { new.count } else { 0 };
        let same = self.refusals.iter_mut().find(|old| {
            old.client_id == new.client_id && old.topic == new.topic && old.reason == new.reason
        });
        match same {
            Some(old) => {
                old.count += new.count;
                old.time_ms = old.time_ms.max(new.time_ms);
            }
            None => self.refusals.push(new),
        }
        self.refusals.sort_by_key(|refusal| std::cmp::Reverse(refusal.time_ms));
        self.omits_refusals |= self.refusals.len() > MAX_REFUSALS;
        self.refusals.truncate(MAX_REFUSALS);
    }
}

/// Counts the messages that have each of these keys.
pub(super) async fn count_twins(
    history: &dyn History,
    keys: Vec<CopyKey>,
) -> Result<HashMap<CopyKey, usize>, HistoryError> {
    let mut times = Vec::from_iter(keys.iter().map(|key| key.received_ms()));
    times.sort_unstable();
    let span_ms = times.last().zip(times.first()).map_or(0, |(last, first)| last - first);
    let is_near = |a: &u64, b: &u64| b - a <= DISORDER_MS.max(span_ms / TWIN_SEARCHES);
    let parts = Vec::from_iter(times.chunk_by(is_near).map(<[u64]>::to_vec));
    let mut twins: HashMap<_, _> = keys.into_iter().map(|key| (key, 0)).collect();
    for times in parts {
        let mut cursor = history.seek(Seek::Time(times[0])).await?;
        let end = history.seek(after(times[times.len() - 1])).await?;
        let select: Selector =
            Arc::new(move |batch, _| times.binary_search(&batch.received_at_ms()).is_ok());
        loop {
            let step = history.read(&cursor, Some(&end), &select).await?;
            for past in &step.messages {
                twins.entry(key_of(&past.message)).and_modify(|count| *count += 1);
            }
            if step.is_last {
                break;
            }
            cursor = step.next;
        }
    }
    Ok(twins)
}

/// A delayed message is published without its prefix, but may be refused or asked for with it.
fn without_delay(topic: &str) -> &str {
    let parts = topic.strip_prefix("$delayed/").and_then(|rest| rest.split_once('/'));
    parts.map_or(topic, |(_, topic)| topic)
}

/// A place after the messages of this time.
pub(super) fn after(time_ms: u64) -> Seek {
    let later_ms = time_ms.saturating_add(DISORDER_MS);
    if later_ms < clock::wall_ms() { Seek::Time(later_ms) } else { Seek::End }
}
