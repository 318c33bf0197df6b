//! Finds the message that a question means, and the PUBLISH packets that never became a message.

use std::ops::RangeInclusive;
use std::sync::Arc;

use parking_lot::Mutex;
use sluice_mqtt::matches;
use sluice_storage::facts::{CopyKey, Facts, JournalPage, Refusal};
use sluice_storage::{History, HistoryError, MessageRef, PastMessage, Seek, Selector};
use sluice_telemetry::clock;

/// How far a message may be from its place in the order of time, and a note from its page.
const DISORDER_MS: u64 = 10_000;
/// If there is a message, only the refusals from this long before it are of interest.
const RECENT_REFUSALS_MS: u64 = 600_000;
const MAX_REFUSALS: usize = 20;

/// Describes a message by what its sender knows.
#[derive(Clone, Debug)]
pub struct Wanted {
    /// A topic or a topic filter.
    pub topic: String,
    pub publisher: Option<String>,
    /// Unix times in milliseconds.
    pub period: RangeInclusive<u64>,
}

#[derive(Debug, Default)]
pub struct Found {
    /// The newest message that fits.
    pub message: Option<PastMessage>,
    /// Newest first.
    pub refusals: Vec<Refusal>,
    /// There were more refusals than are recorded or listed.
    pub omits_refusals: bool,
}

impl Wanted {
    pub fn fits(&self, publisher: &str, topic: &str, time_ms: u64) -> bool {
        self.period.contains(&time_ms)
            && self.publisher.as_ref().is_none_or(|wanted| wanted == publisher)
            && matches(without_delay(&self.topic), without_delay(topic))
    }

    pub(super) async fn find(
        &self,
        history: &dyn History,
        facts: &dyn Facts,
    ) -> Result<Found, HistoryError> {
        let message = self.newest(history).await?;
        let received_ms = message.as_ref().map_or(0, |it| it.message.batch().received_at_ms());
        let since_ms = received_ms.saturating_sub(RECENT_REFUSALS_MS).max(*self.period.start());
        let found = Arc::new(Mutex::new(Found { message, ..Found::default() }));
        let (shared, wanted, policy) = (Arc::clone(&found), self.clone(), history.policy());
        let visit = move |bytes: &[u8]| {
            let Ok(page) = JournalPage::decode(bytes) else { return };
            let mut found = shared.lock();
            found.omits_refusals |= page.omits_refusals;
            for it in page.refusals {
                if wanted.fits(&it.client_id, &it.topic, it.time_ms) && !policy.excludes(&it.topic)
                {
                    found.add(it);
                }
            }
        };
        let until_ms = clock::wall_ms().min(*self.period.end()) + DISORDER_MS;
        facts.pages(since_ms..=until_ms, Arc::new(visit)).await?;
        Ok(std::mem::take(&mut *found.lock()))
    }

    async fn newest(&self, history: &dyn History) -> Result<Option<PastMessage>, HistoryError> {
        let wanted = self.clone();
        let select: Selector = Arc::new(move |batch, message| {
            wanted.fits(batch.publisher().client_id.as_str(), message.topic, batch.received_at_ms())
        });
        let received_ms = |it: &PastMessage| it.message.batch().received_at_ms();
        let start = history.seek(Seek::Time(*self.period.start())).await?;
        let mut cursor = history.seek(after(*self.period.end())).await?;
        loop {
            let step = history.read_back(&cursor, Some(&start), &select).await?;
            if step.is_last || !step.messages.is_empty() {
                return Ok(step.messages.into_iter().rev().max_by_key(received_ms));
            }
            cursor = step.next;
        }
    }
}

impl Found {
    fn add(&mut self, new: Refusal) {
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

/// Counts the messages that have the same [`CopyKey`] as this one, including itself.
pub(super) async fn count_twins(
    history: &dyn History,
    message: &MessageRef,
) -> Result<usize, HistoryError> {
    let key_of = |message: &MessageRef| CopyKey::of(message.batch(), message.index(), false);
    let key = key_of(message);
    let select: Selector = Arc::new(move |batch, _| batch.received_at_ms() == key.received_ms());
    let mut cursor = history.seek(Seek::Time(key.received_ms())).await?;
    let end = history.seek(after(key.received_ms())).await?;
    let mut twins = 0;
    loop {
        let step = history.read(&cursor, Some(&end), &select).await?;
        twins += step.messages.iter().filter(|it| key_of(&it.message) == key).count();
        if step.is_last {
            return Ok(twins.max(1));
        }
        cursor = step.next;
    }
}

/// A delayed message is published without its prefix, but may be refused or asked for with it.
fn without_delay(topic: &str) -> &str {
    let parts = topic.strip_prefix("$delayed/").and_then(|rest| rest.split_once('/'));
    parts.map_or(topic, |(_, topic)| topic)
}

/// A place after the messages of this time.
fn after(time_ms: u64) -> Seek {
    let later_ms = time_ms.saturating_add(DISORDER_MS);
    if later_ms < clock::wall_ms() { Seek::Time(later_ms) } else { Seek::End }
}
