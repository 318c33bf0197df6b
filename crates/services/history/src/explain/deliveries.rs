//! Sums up what became of many messages for one client. Times are Unix times in milliseconds.

use std::ops::Index;
use std::sync::Arc;

use sluice_mqtt::ClientId;
use sluice_storage::{BatchBuilder, MessageRef, MessageView, PastMessage};

use super::answer::{Absence, Cause, Explanation, Outcome, Recipient};

const INTERVALS: u64 = 60;
/// For each status, so that many doubts cannot hide a loss.
const MAX_GAPS: usize = 50;
/// Deliveries do not divide a gap if its messages are this close to each other.
const NEAR_MS: u64 = 60_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Status {
    Acknowledged,
    /// At QoS 0, which does not show whether the message has arrived.
    Sent,
    Missed,
    Rejected,
    Waiting,
    Unknown,
    /// The message was not meant for the client, although a subscription matched.
    Skipped,
}

#[derive(Clone, Copy, Debug, Default)]
pub struct Counts([u64; Status::Skipped as usize + 1]);

impl Counts {
    pub fn total(&self) -> u64 {
        self.0.iter().sum()
    }
}

impl Index<Status> for Counts {
    type Output = u64;

    fn index(&self, status: Status) -> &u64 {
        &self.0[status as usize]
    }
}

/// The part of an explanation that speaks for the client.
#[derive(Clone, Debug)]
pub enum Finding {
    Copy(Recipient),
    Absence(Absence),
}

impl Finding {
    pub fn of(client: &ClientId, explanation: Explanation) -> Option<Self> {
        let copy = explanation.closest(client).cloned();
        copy.map(Self::Copy).or(explanation.absence.map(Self::Absence))
    }

    pub fn status(&self) -> Status {
        match self {
            Self::Copy(copy) => match copy.outcome {
                Outcome::Acknowledged => Status::Acknowledged,
                Outcome::Sent => Status::Sent,
                Outcome::Dropped(_) | Outcome::Offline => Status::Missed,
                Outcome::Rejected(_) => Status::Rejected,
                Outcome::Waiting | Outcome::Backlogged | Outcome::NotRouted => Status::Waiting,
                Outcome::Unacknowledged | Outcome::Unknown(_) => Status::Unknown,
                Outcome::GivenTo(_) | Outcome::NoLocal | Outcome::Filtered => Status::Skipped,
            },
            Self::Absence(absence) => match absence.cause {
                Cause::Replay(_) | Cause::Retained | Cause::Imported | Cause::Unknown(_) => {
                    Status::Unknown
                }
                Cause::OutsideTenant => Status::Skipped,
                Cause::Ended(..)
                | Cause::Denied { .. }
                | Cause::Rewritten { .. }
                | Cause::RuleChange(_)
                | Cause::NearMiss(..)
                | Cause::NoMatch
                | Cause::NoSession => Status::Missed,
            },
        }
    }

    fn has_same_cause(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Copy(a), Self::Copy(b)) => {
                a.outcome == b.outcome && a.ending == b.ending && a.away == b.away
            }
            (Self::Absence(a), Self::Absence(b)) => a == b,
            (Self::Copy(_), Self::Absence(_)) | (Self::Absence(_), Self::Copy(_)) => false,
        }
    }
}

/// Messages that were not delivered, or may not have been, for the same reason.
#[derive(Clone, Debug)]
pub struct DeliveryGap {
    /// Without its payload.
    pub first: PastMessage,
    /// About the first message.
    pub finding: Finding,
    pub until_ms: u64,
    pub count: u64,
    /// How many of the messages after the first one were delivered.
    delivered: u64,
}

impl DeliveryGap {
    pub fn since_ms(&self) -> u64 {
        self.first.message.batch().received_at_ms()
    }
}

/// A summary whose size does not depend on the number of messages.
#[derive(Clone, Debug)]
pub struct Deliveries {
    /// The part of the period that is covered.
    pub since_ms: u64,
    pub until_ms: u64,
    /// The history has no earlier messages of the period.
    pub is_finished: bool,
    pub counts: Counts,
    /// Newest first.
    pub gaps: Vec<DeliveryGap>,
    /// The number of messages in the gaps that are not listed.
    pub unlisted: u64,
    /// Backwards from `until_ms`.
    intervals: Vec<Counts>,
    interval_ms: u64,
}

impl Deliveries {
    /// It covers nothing yet.
    pub(super) fn new(since_ms: u64, until_ms: u64) -> Self {
        Self {
            since_ms: until_ms,
            until_ms,
            is_finished: false,
            counts: Counts::default(),
            gaps: Vec::new(),
            unlisted: 0,
            intervals: vec![Counts::default(); INTERVALS as usize],
            interval_ms: (until_ms - since_ms) / INTERVALS + 1,
        }
    }

    /// The start and the counts of equal parts of the covered period, oldest first.
    pub fn intervals(&self) -> impl Iterator<Item = (u64, &Counts)> {
        self.intervals.iter().enumerate().rev().filter_map(|(index, counts)| {
            let end_ms = self.until_ms.checked_sub(index as u64 * self.interval_ms)?;
            let start_ms = (end_ms + 1).saturating_sub(self.interval_ms);
            (end_ms >= self.since_ms || counts.total() > 0).then_some((start_ms, counts))
        })
    }

    /// Add the newest message first.
    pub(super) fn add(&mut self, client: &ClientId, past: &PastMessage, explanation: Explanation) {
        let finding = Finding::of(client, explanation).expect("an explanation covers its client");
        let (status, time_ms) = (finding.status(), past.message.batch().received_at_ms());
        let interval =
            (self.until_ms.saturating_sub(time_ms) / self.interval_ms).min(INTERVALS - 1);
        self.intervals[interval as usize].0[status as usize] += 1;
        self.counts.0[status as usize] += 1;
        if matches!(status, Status::Acknowledged | Status::Sent | Status::Skipped) {
            return;
        }
        let delivered = self.counts[Status::Acknowledged] + self.counts[Status::Sent];
        let new =
            DeliveryGap { first: outline(past), finding, until_ms: time_ms, count: 1, delivered };
        if let Some(gap) = self.gaps.iter_mut().rfind(|it| it.finding.has_same_cause(&new.finding))
            && (gap.delivered == delivered || gap.since_ms().abs_diff(time_ms) <= NEAR_MS)
        {
            *gap = DeliveryGap { until_ms: gap.until_ms.max(time_ms), count: gap.count + 1, ..new };
        } else if self.gaps.iter().filter(|it| it.finding.status() == status).count() < MAX_GAPS {
            self.gaps.push(new);
        } else {
            self.unlisted += 1;
        }
    }
}

fn outline(PastMessage { id, message }: &PastMessage) -> PastMessage {
    let view = MessageView { payload: &[], properties: &[], ..message.view() };
    let (publisher, received_ms) =
        (Arc::clone(message.batch().publisher()), message.batch().received_at_ms());
    let mut batch = BatchBuilder::with_capacity(publisher, received_ms, view.bytes());
    batch.push(&view);
    PastMessage { id: *id, message: MessageRef::new(batch.finish(), 0) }
}
