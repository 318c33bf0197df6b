//! Topics that lose their messages, because the session of their last subscriber has ended, or is
//! offline and does not queue them.
//!
//! Most topics without subscribers never had any. So this check remembers the filters of ended
//! sessions, and compares the dropped topics with them. Times are by the wall clock.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};
use sluice_events::history::{ClientEvent, ClientEventKind, History};
use sluice_mqtt::{ClientId, QoS, TopicFilter, matches};
use sluice_routing::{EndedSubscription, SubscriptionIndex, Subscriptions};
use sluice_rules::{Client, Rewrites};
use sluice_telemetry::problems::{Finding, ProblemKind};
use sluice_telemetry::{Direction, DropReason, drop_stats, dropped_so_far};

use super::sources::Sources;
use super::timing::{DAY_MS, EVENT_DELAY_MS, HOUR_MS, Lasting, RESTART_GRACE_MS};
use super::words::count;

/// A subscriber has this long to return while it misses [`MANY_MESSAGES`], and the whole window
/// while it misses [`MIN_MESSAGES`].
pub(super) const GRACE_MS: u64 = 30_000;
const MANY_MESSAGES: u64 = 100;
pub(super) const MIN_MESSAGES: u64 = 10;
/// A problem also ends when nothing has been lost for this long.
pub(super) const QUIET_MS: u64 = 300_000;
/// Beyond these numbers, the narrowest filters give way.
const MAX_TRACKED: usize = 2048;
pub(super) const MAX_SAVED: usize = 64;
pub(super) const MAX_REPORTED: usize = 10;
pub(super) const MAX_LOST_TOPICS: usize = 8;
/// Each search can read all client events.
const MAX_SEARCHES_PER_CHECK: usize = 4;
/// Each lookup reads all subscriptions of a client.
const MAX_LOOKUPS_PER_CHECK: usize = 16;

/// By filter, without a share name.
pub(super) type Vacancies = BTreeMap<String, Vacancy>;

/// A filter whose last subscriber is gone.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Vacancy {
    client_id: String,
    /// The filter that the client had asked for, if a rule had rewritten it.
    requested: Option<String>,
    /// The subscription had QoS 1 or 2.
    is_reliable: bool,
    /// The subscription still exists, and its client has been offline since this time.
    offline_since_ms: Option<u64>,
    since_ms: u64,
    lost: u64,
    last_loss_ms: u64,
    /// The subscriber is overdue, and has not left on purpose.
    is_missed: bool,
    #[serde(skip)]
    filled: Lasting,
    /// The filter that the client would get under the current rules.
    #[serde(skip)]
    target: String,
    /// The topics of the latest losses.
    #[serde(skip)]
    lost_topics: VecDeque<Box<str>>,
}

pub(super) struct GoneSubscribers {
    window_ms: u64,
    vacancies: Vacancies,
    started_ms: u64,
    total_drops: u64,
}

impl GoneSubscribers {
    pub(super) fn new(window_ms: u64) -> Self {
        Self { window_ms, vacancies: Vacancies::new(), started_ms: 0, total_drops: 0 }
    }

    pub(super) fn missed(&self) -> usize {
        let open = self.vacancies.values().filter(|vacancy| !vacancy.filled.holds());
        open.filter(|vacancy| vacancy.is_missed && vacancy.lost > 0).count()
    }

    pub(super) fn save(&mut self, sources: &Sources, now_ms: u64) -> Vacancies {
        self.update(sources, &[], now_ms);
        let mut saved = self.vacancies.clone();
        for vacancy in saved.values_mut() {
            if vacancy.filled.holds() || vacancy.last_loss_ms + QUIET_MS <= now_ms {
                vacancy.lost = 0;
            }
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

    pub(super) fn check(&mut self, sources: &Sources, now_ms: u64) -> Vec<Finding> {
        // In this order, the end of a subscription is known before the drops that follow it.
        let drops = [self.new_drops(), unqueued(&sources.subscriptions)].concat();
        self.update(sources, &drops, now_ms);
        self.findings(&sources.history, now_ms)
    }

    fn findings(&mut self, history: &History, now_ms: u64) -> Vec<Finding> {
        self.judge(history, now_ms);
        let missed = self.vacancies.iter().filter(|(_, vacancy)| vacancy.is_missed);
        let mut found =
            Vec::from_iter(missed.filter(|(_, it)| it.is_overdue(self.window_ms, now_ms)));
        found.sort_by_key(|(filter, vacancy)| (fixed_levels(filter), vacancy.since_ms));
        found.into_iter().take(MAX_REPORTED).map(|(filter, it)| it.finding(filter)).collect()
    }

    /// Decides which overdue subscribers are missed. The largest losses come first, so that a
    /// backend does not wait behind a sleeping fleet.
    fn judge(&mut self, history: &History, now_ms: u64) {
        let mut due = Vec::from_iter(self.vacancies.iter_mut().filter(|(_, vacancy)| {
            let has_restarted = vacancy.left_ms() <= self.started_ms + EVENT_DELAY_MS
                && now_ms < self.started_ms + RESTART_GRACE_MS.min(self.window_ms);
            !vacancy.is_missed && !has_restarted && vacancy.is_overdue(self.window_ms, now_ms)
        }));
        due.sort_by_key(|(_, vacancy)| Reverse(vacancy.lost));
        let mut intended = Vec::new();
        for (filter, vacancy) in due.into_iter().take(MAX_SEARCHES_PER_CHECK) {
            vacancy.is_missed = !vacancy.is_intended(history);
            intended.extend((!vacancy.is_missed).then(|| filter.clone()));
        }
        self.vacancies.retain(|filter, _| !intended.contains(filter));
    }

    fn new_drops(&mut self) -> Vec<(Box<str>, u64)> {
        let total = dropped_so_far(DropReason::NoSubscribers, Direction::Inbound);
        match std::mem::replace(&mut self.total_drops, total) == total {
            true => Vec::new(),
            false => drop_stats::take_new_topics(DropReason::NoSubscribers),
        }
    }

    fn update(&mut self, sources: &Sources, drops: &[(Box<str>, u64)], now_ms: u64) {
        for ended in sources.subscriptions.take_ended() {
            self.add(ended, now_ms);
        }
        self.follow(sources.rules.current().rewrites());
        let unclaimed = self.count_losses(drops, now_ms);
        self.add_offline(sources, unclaimed, now_ms);
        self.remove_filled(
            |vacancy, topic| vacancy.is_served(&sources.subscriptions, topic),
            now_ms,
        );
    }

    /// Devices go offline all the time, so such a vacancy begins only with its first loss.
    fn add_offline(&mut self, sources: &Sources, mut losses: Vec<(&str, u64)>, now_ms: u64) {
        let Sources { sessions, subscriptions, .. } = sources;
        let left_recently = |client_id: ClientId| {
            let left_ms = sessions.disconnected_ms(&client_id)?;
            (now_ms < left_ms + DAY_MS).then_some((client_id, left_ms))
        };
        losses.sort_by_key(|(_, messages)| Reverse(*messages));
        let found = losses.into_iter().flat_map(|loss| {
            let clients = subscriptions.offline_subscribers(loss.0).into_iter().flatten();
            clients.filter_map(left_recently).map(move |client| (loss, client))
        });
        let mut found = Vec::from_iter(found.take(MAX_LOOKUPS_PER_CHECK).filter_map(
            |(loss, (id, left_ms))| {
                let mut all = sessions.subscriptions(id.as_str()).into_iter();
                Some((loss, all.find(|it| matches(it.filter.plain(), loss.0))?, left_ms))
            },
        ));
        // Another subscriber of the topic, with a higher QoS, may have queued the messages.
        found.sort_by_key(|(loss, own, left_ms)| (loss.0, own.options.qos, Reverse(*left_ms)));
        found.dedup_by_key(|(loss, ..)| loss.0);
        for ((topic, messages), own, left_ms) in found {
            let new = Vacancy {
                requested: own.requested.map(|it| it.filter().plain().to_owned()),
                offline_since_ms: Some(left_ms),
                target: own.filter.plain().to_owned(),
                ..Vacancy::new(&own.client_id, QoS::AtMostOnce, now_ms)
            };
            self.vacancies.entry(new.target.clone()).or_insert(new).lose(topic, messages, now_ms);
        }
    }

    fn add(&mut self, ended: EndedSubscription, now_ms: u64) {
        let vacancy = self.vacancies.entry(ended.filter.plain().to_owned()).or_default();
        if !vacancy.is_missed && !vacancy.outlasts_return(now_ms) {
            *vacancy = Vacancy::new(&ended.client_id, ended.qos, now_ms);
            vacancy.requested = ended.requested.map(|filter| filter.plain().to_owned());
        }
    }

    /// A vacancy keeps its name when the rules change, so that its problem goes on.
    fn follow(&mut self, rewrites: &Rewrites) {
        for (filter, vacancy) in &mut self.vacancies {
            let target = vacancy.target_under(rewrites, filter);
            let target = target.as_ref().map_or(filter.as_str(), |target| target.plain());
            if vacancy.target != target {
                vacancy.target = target.to_owned();
                vacancy.lost_topics.clear();
            }
        }
    }

    fn remove_filled(&mut self, is_served: impl Fn(&Vacancy, &str) -> bool, now_ms: u64) {
        self.vacancies.retain(|_, vacancy| {
            let topics = &vacancy.lost_topics;
            let is_filled = is_served(vacancy, &unlikely_topic(&vacancy.target))
                || (!topics.is_empty() && topics.iter().all(|topic| is_served(vacancy, topic)));
            let has_recovered = is_filled && !vacancy.outlasts_return(now_ms);
            if has_recovered {
                (vacancy.lost, vacancy.since_ms) = (0, now_ms);
            }
            // During an outage, the new subscriber may be an operator who only takes a look.
            let probation_ms = if vacancy.is_missed { self.window_ms } else { 0 };
            let is_over = vacancy.filled.update(is_filled, now_ms, probation_ms) && has_recovered;
            !is_over && now_ms < vacancy.since_ms + DAY_MS
        });
        shorten(&mut self.vacancies, MAX_TRACKED);
    }

    /// Returns the drops that belong to no vacancy.
    fn count_losses<'a>(
        &mut self,
        drops: &'a [(Box<str>, u64)],
        now_ms: u64,
    ) -> Vec<(&'a str, u64)> {
        let mut unclaimed = Vec::new();
        if drops.is_empty() {
            return unclaimed;
        }
        let mut index = SubscriptionIndex::default();
        let mut vacancies: Vec<&mut Vacancy> = Vec::new();
        for vacancy in self.vacancies.values_mut() {
            if let Ok(filter) = TopicFilter::new(&vacancy.target) {
                index.subscribe(&filter, vacancies.len(), ());
                vacancies.push(vacancy);
            }
        }
        for (topic, messages) in drops {
            let mut found = Vec::new();
            index.matches(topic, &mut |vacancy| found.push(vacancy.key), &mut |_| {});
            unclaimed.extend(found.is_empty().then_some((&**topic, *messages)));
            found.into_iter().for_each(|at| vacancies[at].lose(topic, *messages, now_ms));
        }
        unclaimed
    }
}

impl Vacancy {
    pub(super) fn new(client_id: &ClientId, qos: QoS, since_ms: u64) -> Self {
        let (client_id, is_reliable) = (client_id.as_str().to_owned(), qos.is_acknowledged());
        Self { client_id, is_reliable, since_ms, ..Self::default() }
    }

    /// `None` if that is unknown, for example because the rule needs the client's user name.
    fn target_under(&self, rewrites: &Rewrites, filter: &str) -> Option<TopicFilter> {
        let own = TopicFilter::new(self.requested.as_deref().unwrap_or(filter)).ok()?;
        let client = Client { id: &self.client_id, username: None, address: None };
        let rewritten = rewrites.filter(&own, &client).ok()?;
        Some(rewritten.map_or(own, |(target, _)| target))
    }

    fn left_ms(&self) -> u64 {
        self.offline_since_ms.unwrap_or(self.since_ms)
    }

    /// An offline session counts only if it is the client's return. If it loses messages too, it
    /// gets a vacancy of its own.
    fn is_served(&self, subscriptions: &Subscriptions, topic: &str) -> bool {
        subscriptions.offline_subscribers(topic).is_none_or(|clients| {
            self.offline_since_ms.is_none()
                && clients.iter().any(|id| id.as_str() == self.client_id)
        })
    }

    fn lose(&mut self, topic: &str, messages: u64, now_ms: u64) {
        self.lost += messages;
        self.last_loss_ms = now_ms;
        if self.lost_topics.iter().all(|known| **known != *topic) {
            self.lost_topics.truncate(MAX_LOST_TOPICS - 1);
            self.lost_topics.push_front(topic.into());
        }
    }

    /// A subscriber that returns may be in a crash loop. So its losses count until they have paused
    /// for as long as they went on, or for [`GRACE_MS`].
    fn outlasts_return(&self, now_ms: u64) -> bool {
        let pause_ms = self.last_loss_ms.saturating_sub(self.since_ms).min(GRACE_MS);
        self.lost >= MIN_MESSAGES && now_ms < self.last_loss_ms + pause_ms
    }

    fn is_overdue(&self, window_ms: u64, now_ms: u64) -> bool {
        let grace_ms = if self.lost >= MANY_MESSAGES { GRACE_MS.min(window_ms) } else { window_ms };
        self.lost >= MIN_MESSAGES
            && !self.filled.holds()
            && (self.since_ms + grace_ms..self.last_loss_ms + QUIET_MS).contains(&now_ms)
    }

    /// Whether an administrator has removed the session, a short visit has ended properly, or a
    /// device sleeps: it keeps its session, does not stay long, and misses little.
    fn is_intended(&self, history: &History) -> bool {
        use ClientEventKind::{Connected, Disconnected, SessionRemoved};
        let is_relevant = |event: &ClientEvent| {
            event.is_about(&self.client_id)
                && [Connected, Disconnected, SessionRemoved].contains(&event.kind)
        };
        let events = history.clients.find(None, 2, is_relevant);
        let is_visit = matches!(&events[..], [(_, end), (_, start)]
            if end.is_client_disconnect() && end.time < start.time + HOUR_MS);
        let has_stayed = match &events[..] {
            [(_, end), (_, start)] => start.kind == Connected && start.time + HOUR_MS <= end.time,
            // The connection is older than all events.
            [(_, end)] => {
                let is_earlier = |event: &ClientEvent| event.time + HOUR_MS <= end.time;
                end.kind == Disconnected && !history.clients.find(None, 1, is_earlier).is_empty()
            }
            _ => false,
        };
        let is_asleep = self.offline_since_ms.is_some() && !has_stayed && self.lost < MANY_MESSAGES;
        is_visit || is_asleep || events.iter().any(|(_, event)| event.kind == SessionRemoved)
    }

    fn finding(&self, filter: &str) -> Finding {
        let lost = count(self.lost, "message");
        let (state, affected, condition) = match self.offline_since_ms {
            Some(_) => (
                "offline: at least",
                "the offline subscriber",
                "for both messages and subscription",
            ),
            None => ("gone:", "the former subscriber", "and a persistent session"),
        };
        Finding::new(
            ProblemKind::SubscriberGone,
            format!("the last subscriber of {filter} is {state} {lost} dropped"),
            affected,
            format!(
                "Start the subscriber again. With QoS 1 {condition}, its messages would wait for \
                 it. If it is no longer needed, silence this problem."
            ),
        )
        .about(filter)
        .critical_if(self.is_reliable)
        .with_clients(vec![self.client_id.clone()])
    }
}

/// The messages that only offline sessions have matched, without queueing them.
fn unqueued(subscriptions: &Subscriptions) -> Vec<(Box<str>, u64)> {
    let losses =
        subscriptions.samples().offline.take().into_iter().filter_map(|([topic], copies)| {
            let sessions = subscriptions.offline_subscribers(&topic)?.len() as u64;
            Some((topic, copies.div_ceil(sessions.max(1))))
        });
    losses.collect()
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

#[cfg(test)]
mod tests {
    use serde_json::json;
    use sluice_rules::{Kind, Rules};

    use super::*;

    /// Runs the check once a second.
    struct Site {
        check: GoneSubscribers,
        rules: Rules,
        history: History,
        now_ms: u64,
    }

    impl Site {
        fn new() -> Self {
            let check = GoneSubscribers::new(300_000);
            Self { check, rules: Rules::default(), history: History::default(), now_ms: DAY_MS }
        }

        fn end(&mut self, filter: &str, requested: Option<&str>) {
            let ended = EndedSubscription {
                client_id: ClientId::new("backend"),
                filter: TopicFilter::new(filter).unwrap(),
                requested: requested.map(|own| TopicFilter::new(own).unwrap()),
                qos: QoS::AtLeastOnce,
            };
            self.check.add(ended, self.now_ms);
        }

        /// Each topic in `lost` loses four messages a second, and those that start with one of
        /// `heard` have a subscriber. Returns the number of seconds with a problem.
        fn run(&mut self, seconds: usize, lost: &[&str], heard: &[&str]) -> usize {
            let drops: Vec<(Box<str>, u64)> = lost.iter().map(|&topic| (topic.into(), 4)).collect();
            let is_heard =
                |_: &Vacancy, topic: &str| heard.iter().any(|&start| topic.starts_with(start));
            let mut found = 0;
            for _ in 0..seconds {
                self.now_ms += 1000;
                self.check.follow(self.rules.rewrites());
                self.check.count_losses(&drops, self.now_ms);
                self.check.remove_filled(is_heard, self.now_ms);
                found += self.check.findings(&self.history, self.now_ms).len();
            }
            found
        }

        fn reconnect(&mut self, away_s: usize, up_s: usize) -> usize {
            self.end("jobs/#", None);
            self.run(away_s, &["jobs/1"], &[]) + self.run(up_s, &[], &["jobs/"])
        }
    }

    #[test]
    fn a_crash_loop_is_a_problem_until_the_subscriber_stays() {
        // A return can also fall between two checks.
        for (up_s, second_round) in [(0, 11), (1, 12)] {
            let mut site = Site::new();
            for expected in [0, second_round, 20, 20] {
                assert_eq!(site.reconnect(20, up_s), expected);
            }
            assert_eq!(site.run(40, &[], &["jobs/"]), 0);
            assert_eq!(site.reconnect(10, 1), 0);
        }
    }

    #[test]
    fn short_absences_do_not_add_up() {
        let mut site = Site::new();
        for _ in 0..50 {
            assert_eq!(site.reconnect(5, 15), 0);
        }
    }

    #[test]
    fn the_few_losses_of_a_sleeping_device_do_not_add_up() {
        let mut site = Site::new();
        for _ in 0..50 {
            site.end("commands/7", None);
            assert_eq!(site.run(60, &[], &[]), 0);
            assert_eq!(site.run(1, &["commands/7"], &[]), 0);
            assert_eq!(site.run(1, &[], &["commands/7"]), 0);
        }
    }

    #[test]
    fn a_vacancy_follows_a_new_rule() {
        let mut site = Site::new();
        site.end("old/#", None);
        assert_eq!(site.run(30, &["old/1"], &[]), 1);
        let rule = json!({
            "action": "all", "source_topic": "old/#", "re": "^old/(.+)$", "dest_topic": "plant/$1",
        });
        site.rules = site.rules.with(Kind::Rewrite, vec![rule]).unwrap();
        assert_eq!(site.run(400, &["plant/1"], &[]), 400);
        assert_eq!(site.run(1, &[], &["plant/"]), 0);
    }

    #[test]
    fn a_vacancy_returns_to_the_requested_filter_without_its_rule() {
        let mut site = Site::new();
        site.end("plant/#", Some("old/#"));
        assert_eq!(site.run(30, &["old/1"], &[]), 1);
        assert_eq!(site.run(1, &[], &["old/"]), 0);
    }

    #[test]
    fn narrower_filters_end_the_problem_once_they_cover_the_lost_topics() {
        let mut site = Site::new();
        site.end("orders/#", None);
        assert_eq!(site.run(30, &["orders/1", "orders/2"], &[]), 1);
        assert_eq!(site.run(5, &["orders/2"], &["orders/1"]), 5);
        assert_eq!(site.run(60, &[], &["orders/1", "orders/2"]), 0);
    }
}
