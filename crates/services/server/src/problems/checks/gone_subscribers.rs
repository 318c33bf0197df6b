//! Topics that lose their messages, because the session of their last subscriber has ended.
//!
//! Most topics without subscribers never had any. So this check remembers the filters of ended
//! sessions, and compares the dropped topics with them. Times are by the wall clock.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use sluice_events::history::{ClientEvent, ClientEventKind, History};
use sluice_mqtt::{ClientId, QoS, TopicFilter};
use sluice_routing::{SubscriptionIndex, Subscriptions};
use sluice_telemetry::problems::{Finding, ProblemKind};
use sluice_telemetry::{Direction, DropReason, drop_stats, dropped_so_far};

use super::timing::{DAY_MS, EVENT_DELAY_MS, HOUR_MS, Lasting, RESTART_GRACE_MS};
use super::words::count;

/// A subscriber has this long to return while it misses [`MANY_MESSAGES`], and the whole window
/// while it misses [`MIN_MESSAGES`].
const GRACE_MS: u64 = 30_000;
const MANY_MESSAGES: u64 = 100;
const MIN_MESSAGES: u64 = 10;
/// A problem also ends when nothing has been lost for this long.
const QUIET_MS: u64 = 300_000;
/// Beyond these numbers, the narrowest filters give way.
const MAX_TRACKED: usize = 2048;
pub(super) const MAX_SAVED: usize = 64;
const MAX_REPORTED: usize = 10;
/// Each search can read all client events.
const MAX_SEARCHES_PER_CHECK: usize = 4;

/// By filter, without a share name.
pub(super) type Vacancies = BTreeMap<String, Vacancy>;

/// A filter whose last subscriber is gone.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Vacancy {
    client_id: String,
    /// The subscription had QoS 1 or 2.
    is_reliable: bool,
    since_ms: u64,
    lost: u64,
    last_loss_ms: u64,
    /// The subscriber is overdue, and has not left on purpose.
    is_missed: bool,
    #[serde(skip)]
    filled: Lasting,
}

pub(super) struct GoneSubscribers {
    window_ms: u64,
    subscriptions: Arc<Subscriptions>,
    vacancies: Vacancies,
    started_ms: u64,
    total_drops: u64,
}

impl GoneSubscribers {
    pub(super) fn new(window_ms: u64, subscriptions: Arc<Subscriptions>) -> Self {
        let vacancies = Vacancies::new();
        Self { window_ms, subscriptions, vacancies, started_ms: 0, total_drops: 0 }
    }

    pub(super) fn missed(&self) -> usize {
        self.vacancies.values().filter(|vacancy| vacancy.is_missed && vacancy.lost > 0).count()
    }

    pub(super) fn save(&mut self, now_ms: u64) -> Vacancies {
        self.update(now_ms);
        let mut saved = self.vacancies.clone();
        for quiet in saved.values_mut().filter(|one| one.last_loss_ms + QUIET_MS <= now_ms) {
            quiet.lost = 0;
        }
        shorten(&mut saved, MAX_SAVED);
        saved
    }

    /// A crash has ended the subscriptions in `crashed`.
    pub(super) fn restore(&mut self, saved: Vacancies, crashed: Vacancies, now_ms: u64) {
        self.vacancies = crashed;
        self.vacancies.values_mut().for_each(|vacancy| vacancy.since_ms = now_ms);
        self.vacancies.extend(saved);
        // Nothing can be published while the broker is down, so that time does not count as quiet.
        self.vacancies.values_mut().for_each(|vacancy| vacancy.last_loss_ms = now_ms);
        self.started_ms = now_ms;
    }

    pub(super) fn check(&mut self, history: &History, now_ms: u64) -> Vec<Finding> {
        // In this order, the end of a subscription is known before the drops that follow it.
        let drops = self.new_drops();
        self.update(now_ms);
        self.count_losses(&drops, now_ms);
        let (mut found, mut searches) = (Vec::new(), 0);
        self.vacancies.retain(|filter, vacancy| {
            if !vacancy.is_overdue(self.window_ms, now_ms) {
                return true;
            }
            let has_restarted = vacancy.since_ms <= self.started_ms + EVENT_DELAY_MS
                && now_ms < self.started_ms + RESTART_GRACE_MS.min(self.window_ms);
            if !vacancy.is_missed && !has_restarted && searches < MAX_SEARCHES_PER_CHECK {
                searches += 1;
                if vacancy.is_intended(history) {
                    return false;
                }
                vacancy.is_missed = true;
            }
            if vacancy.is_missed {
                found.push(((fixed_levels(filter), vacancy.since_ms), vacancy.finding(filter)));
            }
            true
        });
        found.sort_by_key(|(rank, _)| *rank);
        found.into_iter().take(MAX_REPORTED).map(|(_, finding)| finding).collect()
    }

    fn new_drops(&mut self) -> Vec<(Box<str>, u64)> {
        let total = dropped_so_far(DropReason::NoSubscribers, Direction::Inbound);
        match std::mem::replace(&mut self.total_drops, total) == total {
            true => Vec::new(),
            false => drop_stats::take_new_topics(DropReason::NoSubscribers),
        }
    }

    /// Adds the subscriptions that have ended, and removes those that have a successor.
    fn update(&mut self, now_ms: u64) {
        for ended in self.subscriptions.take_ended() {
            let vacancy = self.vacancies.entry(ended.filter.plain().to_owned()).or_default();
            if !vacancy.is_missed {
                *vacancy = Vacancy::new(&ended.client_id, ended.qos, now_ms);
            }
        }
        self.vacancies.retain(|filter, vacancy| {
            let is_filled = self.subscriptions.count_matching(&unlikely_topic(filter)) > 0;
            if is_filled {
                (vacancy.lost, vacancy.since_ms) = (0, now_ms);
            }
            // During an outage, the new subscriber may be an operator who only takes a look.
            let probation_ms = if vacancy.is_missed { self.window_ms } else { 0 };
            !vacancy.filled.update(is_filled, now_ms, probation_ms)
                && now_ms < vacancy.since_ms + DAY_MS
        });
        shorten(&mut self.vacancies, MAX_TRACKED);
    }

    fn count_losses(&mut self, drops: &[(Box<str>, u64)], now_ms: u64) {
        if drops.is_empty() {
            return;
        }
        let (mut index, mut vacancies) = (SubscriptionIndex::default(), Vec::new());
        for (filter, vacancy) in &mut self.vacancies {
            if let Ok(filter) = TopicFilter::new(filter) {
                index.subscribe(&filter, vacancies.len(), ());
                vacancies.push(vacancy);
            }
        }
        for (topic, messages) in drops {
            let mut add_to = |vacancy: usize| {
                vacancies[vacancy].lost += messages;
                vacancies[vacancy].last_loss_ms = now_ms;
            };
            index.matches(topic, &mut |found| add_to(found.key), &mut |_| {});
        }
    }
}

impl Vacancy {
    pub(super) fn new(client_id: &ClientId, qos: QoS, since_ms: u64) -> Self {
        let (client_id, is_reliable) = (client_id.as_str().to_owned(), qos.is_acknowledged());
        Self { client_id, is_reliable, since_ms, ..Self::default() }
    }

    fn is_overdue(&self, window_ms: u64, now_ms: u64) -> bool {
        let grace_ms = if self.lost >= MANY_MESSAGES { GRACE_MS.min(window_ms) } else { window_ms };
        self.lost >= MIN_MESSAGES
            && (self.since_ms + grace_ms..self.last_loss_ms + QUIET_MS).contains(&now_ms)
    }

    /// Whether an administrator has removed the session, or a short visit has ended properly.
    fn is_intended(&self, history: &History) -> bool {
        use ClientEventKind::{Connected, Disconnected, SessionRemoved};
        let is_relevant = |event: &ClientEvent| {
            event.is_about(&self.client_id)
                && [Connected, Disconnected, SessionRemoved].contains(&event.kind)
        };
        let events = history.clients.find(None, 2, is_relevant);
        let is_visit = matches!(&events[..], [(_, end), (_, start)]
            if end.is_client_disconnect() && end.time < start.time + HOUR_MS);
        is_visit || events.iter().any(|(_, event)| event.kind == SessionRemoved)
    }

    fn finding(&self, filter: &str) -> Finding {
        let lost = count(self.lost, "message");
        Finding::new(
            ProblemKind::SubscriberGone,
            format!("the last subscriber of {filter} is gone: {lost} dropped"),
            "the former subscriber",
            "Start the subscriber again. With QoS 1 and a persistent session, its messages would \
             wait for it. If it is no longer needed, silence this problem.",
        )
        .about(filter)
        .critical_if(self.is_reliable)
        .with_clients(vec![self.client_id.clone()])
    }
}

pub(super) fn merge(vacancies: &mut Vacancies, newer: Vacancies) {
    for (filter, vacancy) in newer {
        if vacancies.get(&filter).is_none_or(|known| known.lost <= vacancy.lost) {
            vacancies.insert(filter, vacancy);
        }
    }
}

/// A topic that, in practice, only this filter and wider ones match.
fn unlikely_topic(filter: &str) -> String {
    filter.replace('#', "+/+/+/+/+/+/+/+").replace('+', "\0")
}

/// A backend's filter usually has fewer than a device's.
pub(super) fn fixed_levels(filter: &str) -> usize {
    filter.split('/').filter(|level| !["+", "#"].contains(level)).count()
}

fn shorten(vacancies: &mut Vacancies, max: usize) {
    if vacancies.len() > max {
        let mut ranked = Vec::from_iter(std::mem::take(vacancies));
        ranked.sort_by_cached_key(|(filter, one)| {
            (!one.is_missed, fixed_levels(filter), Reverse(one.since_ms))
        });
        vacancies.extend(ranked.into_iter().take(max));
    }
}
