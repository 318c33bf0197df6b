//! How long messages wait for the connected clients of this node.
//!
//! No message is timed. Each scan notes how many messages wait for a client. Its *delay* is the age
//! of the oldest scan whose messages it has not all acknowledged yet.

use std::cmp::Reverse;
use std::collections::VecDeque;

use ahash::HashMap;
use sluice_mqtt::ClientId;
use sluice_session::Unacknowledged;
use sluice_telemetry::problems::{Finding, ProblemKind};

use super::words::{Examples, count};
use crate::monitoring::SlowSubscriber;
use crate::problems::problem::{MAX_NAME_BYTES, shortened};

const SCAN_INTERVAL_MS: u64 = 5000;
/// A client may fail to catch up for this long.
const GRACE_MS: u64 = 45_000;
/// With fewer messages, the client may be a device that has lost its network. It is not reported
/// before its keep alive would have expired.
const MANY_MESSAGES: u64 = 100;
/// Beyond this number, the smallest backlogs are not measured.
const MAX_TRACKED: usize = 10_000;
const MAX_LISTED: usize = 100;
/// A longer delay is measured in coarser steps.
const MAX_MARKS: usize = 32;

struct Backlog {
    client: Unacknowledged,
    /// The time of a scan, and how many of its messages still wait. The oldest is first.
    marks: VecDeque<(u64, u64)>,
    /// When the client last reduced its backlog.
    gained_at_ms: u64,
}

impl Backlog {
    fn new(client: Unacknowledged, now_ms: u64) -> Self {
        Self { marks: [(now_ms, client.messages)].into(), client, gained_at_ms: now_ms }
    }

    fn updated(mut self, client: Unacknowledged, now_ms: u64) -> Self {
        let earlier = if client.epoch == self.client.epoch { self.client.acknowledged } else { 0 };
        let acknowledged = u64::from(client.acknowledged.wrapping_sub(earlier));
        if acknowledged > 0 && client.messages < self.client.messages {
            self.gained_at_ms = now_ms;
        }
        self.marks.retain_mut(|(_, waiting)| {
            *waiting = waiting.saturating_sub(acknowledged).min(client.messages);
            *waiting > 0
        });
        if self.marks.len() == MAX_MARKS {
            let gap = |index: &usize| self.marks[index + 1].0 - self.marks[index - 1].0;
            let closest = (1..MAX_MARKS - 1).min_by_key(gap);
            self.marks.remove(closest.unwrap_or(1));
        }
        self.marks.push_back((now_ms, client.messages));
        Self { client, ..self }
    }

    fn delay_ms(&self, now_ms: u64) -> u64 {
        self.marks.front().map_or(0, |(at_ms, _)| now_ms - at_ms)
    }

    fn is_stuck(&self, window_ms: u64, now_ms: u64) -> bool {
        let silence_ms = match self.client.keep_alive_s {
            _ if self.client.messages >= MANY_MESSAGES => 0,
            0 => window_ms,
            seconds => seconds * 1500,
        };
        let stuck_ms = self.delay_ms(now_ms).min(now_ms - self.gained_at_ms);
        stuck_ms >= GRACE_MS.min(window_ms) + silence_ms
    }
}

#[derive(Default)]
pub(super) struct SlowSubscribers {
    window_ms: u64,
    scanned_at_ms: u64,
    backlogs: HashMap<ClientId, Backlog>,
}

impl SlowSubscribers {
    pub(super) fn new(window_ms: u64) -> Self {
        Self { window_ms, ..Self::default() }
    }

    pub(super) fn check(
        &mut self,
        scan: impl FnOnce() -> Vec<Unacknowledged>,
        now_ms: u64,
    ) -> Option<Finding> {
        if self.scanned_at_ms + SCAN_INTERVAL_MS.min(self.window_ms / 2) <= now_ms {
            self.update(scan(), now_ms);
        }
        let at_ms = self.scanned_at_ms;
        let stuck = self.backlogs.values().filter(|one| one.is_stuck(self.window_ms, at_ms));
        let seconds = stuck.clone().map(|one| one.delay_ms(at_ms)).max()? / 1000;
        let messages = count(stuck.clone().map(|one| one.client.messages).sum(), "message");
        let finding = Finding::new(
            ProblemKind::SlowSubscriber,
            format!("subscribers do not keep up: {messages} unacknowledged for up to {seconds} s"),
            count(stuck.clone().count() as u64, "connected client"),
            "Check whether the subscriber hangs, or waits for another system. If it is only too \
             slow, spread its messages over several clients with a shared subscription.",
        );
        Some(finding.with_clients(Examples::of(stuck.map(|one| one.client.client_id.as_str()))))
    }

    /// The longest delay first.
    pub(super) fn list(&self) -> Vec<SlowSubscriber> {
        let delays = self.backlogs.values().map(|b| (b.delay_ms(self.scanned_at_ms), &b.client));
        let mut delayed: Vec<_> = delays.filter(|(delay_ms, _)| *delay_ms > 0).collect();
        delayed.sort_unstable_by_key(|(delay_ms, client)| Reverse((*delay_ms, client.messages)));
        let entry = |(delay_ms, client): (u64, &Unacknowledged)| SlowSubscriber {
            client_id: shortened(client.client_id.as_str().to_owned(), MAX_NAME_BYTES),
            delay_ms,
            messages: client.messages,
            in_flight: client.in_flight,
        };
        delayed.into_iter().take(MAX_LISTED).map(entry).collect()
    }

    fn update(&mut self, mut clients: Vec<Unacknowledged>, now_ms: u64) {
        clients.sort_by_key(|client| Reverse(client.messages));
        let mut earlier = std::mem::take(&mut self.backlogs);
        for client in clients.into_iter().take(MAX_TRACKED) {
            let known = earlier.remove(&client.client_id);
            let backlog = match known.filter(|old| old.client.incarnation == client.incarnation) {
                Some(known) => known.updated(client, now_ms),
                None => Backlog::new(client, now_ms),
            };
            self.backlogs.insert(backlog.client.client_id.clone(), backlog);
        }
        self.scanned_at_ms = now_ms;
    }
}

#[cfg(test)]
mod tests {
    use sluice_storage::{Epoch, Incarnation};

    use super::*;

    /// `state` gives the waiting and the acknowledged messages at each second. Returns the second
    /// of the first problem, and the delay after 100 s.
    fn run(state: impl Fn(u64) -> (u64, u64)) -> (Option<u64>, Option<u64>) {
        let (mut check, mut first) = (SlowSubscribers::new(300_000), None);
        for second in 0..=100 {
            let client = Unacknowledged {
                client_id: ClientId::new("c"),
                incarnation: Incarnation::new(1),
                epoch: Epoch::new(1),
                keep_alive_s: 30,
                messages: state(second).0,
                in_flight: 1,
                acknowledged: state(second).1 as u32,
            };
            first = first.or(check.check(|| vec![client], (1000 + second) * 1000).map(|_| second));
        }
        (first, check.list().first().map(|slow| slow.delay_ms / 1000))
    }

    #[test]
    fn only_a_client_that_does_not_catch_up_is_a_problem() {
        assert_eq!(run(|_| (500, 0)), (Some(45), Some(100)), "hangs");
        assert_eq!(run(|_| (3, 0)), (Some(90), Some(100)), "outlives its keep alive");
        assert_eq!(run(|s| (1 + 10 * s, 10 * s)), (Some(90), Some(50)), "takes half");
        assert_eq!(run(|s| (5000 - 10 * s, 10 * s)), (None, Some(100)), "works off a burst");
        assert_eq!(run(|s| (500, 1000 * s)), (None, None), "is always busy");
    }
}
