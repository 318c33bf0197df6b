//! Everything that the counts of a period leave out. An answer is complete only without any.

use sluice_events::history::Restore;
use sluice_history::explain::{Denial, Denials, Found};
use sluice_mqtt::{TopicFilter, covers};
use sluice_storage::facts::Cancellation;
use sluice_telemetry::clock;

use super::lookups::Lookups;
use super::sentences::{self, messages};

/// How many denials, and how many refusals, get a note of their own.
const MAX_NAMED: usize = 5;

pub(super) struct Omission {
    /// A sentence for the summary.
    pub(super) headline: String,
    pub(super) notes: Vec<String>,
}

impl Omission {
    pub(super) fn new(headline: impl Into<String>, note: impl Into<String>) -> Self {
        Self { headline: headline.into(), notes: vec![note.into()] }
    }

    pub(super) fn topics(note: String) -> Self {
        Self::new("Some topics are not counted.", note)
    }

    pub(super) fn restore(restore: &Restore) -> Self {
        Self::new("A restore has discarded a part of the period.", sentences::restore(restore))
    }

    /// Skips a denial whose messages are counted anyway, as missed.
    pub(super) fn denials(
        Denials { mut all, is_partial }: Denials,
        counted: &[String],
    ) -> Vec<Self> {
        all.retain(|denial| {
            let filter = denial.filter.as_deref().and_then(|it| TopicFilter::new(it).ok());
            filter.is_none_or(|filter| !counted.iter().any(|it| covers(it, filter.plain())))
        });
        let name = |it: &Denial| it.filter.clone().unwrap_or_else(|| "an invalid filter".into());
        let note = |it: &Denial| {
            let age = sentences::duration(clock::wall_ms().saturating_sub(it.time_ms));
            format!("Its subscription to {} was denied {age} ago ({}).", name(it), it.reason)
        };
        let headline = match &all[..] {
            [] => None,
            [only] => Some(format!("Its subscription to {} was denied.", name(only))),
            all => Some(format!("{} of its subscriptions were denied.", all.len())),
        };
        let notes = all.iter().take(MAX_NAMED).map(note);
        let advice = "Ask about a denied topic to count its messages.".to_owned();
        let denied =
            headline.map(|headline| Self { headline, notes: notes.chain([advice]).collect() });
        let partial = is_partial.then(|| {
            let note = "It has subscribed too often to record each attempt, or newer events have \
                        replaced its own, so some may have been denied. Ask about a topic.";
            Self::new("Denied subscriptions may be missing.", note)
        });
        denied.into_iter().chain(partial).collect()
    }

    pub(super) fn refusals(lookups: Lookups<'_>, found: &Found) -> Vec<Self> {
        let named = found.refusals.iter().filter(|it| Cancellation::of(it).is_none());
        let notes = named.take(MAX_NAMED).map(|it| {
            let sentence = sentences::refusal(it, &lookups.name(&it.client_id));
            format!("{sentence} That affected {}.", messages(it.count))
        });
        let refused = (found.refused > 0).then(|| Self {
            headline: format!("Sluice refused {} from publishers.", messages(found.refused)),
            notes: notes.collect(),
        });
        let partial = found
            .omits_refusals
            .then(|| Self::new("Refused messages may be missing.", sentences::MORE_REFUSALS));
        refused.into_iter().chain(partial).collect()
    }
}
