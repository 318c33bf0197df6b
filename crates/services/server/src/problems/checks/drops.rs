//! Messages that should have arrived. The counters decide, so neither a long nor a cleared list of
//! dropped messages can hide a loss. That list only supplies the names.

use std::collections::BTreeMap;

use sluice_storage::is_integration;
use sluice_telemetry::problems::{Finding, ProblemKind};
use sluice_telemetry::{Direction, DropReason, clock, drop_stats, dropped_so_far};

use super::timing::{Growth, Pace};
use super::words::{Examples, count};

/// How often the names are updated, which reads the whole list.
const NAMES_INTERVAL_MS: u64 = 10_000;
/// A sender or an operator has asked for these drops, so a problem needs this many in the window.
const THRESHOLDS: [(DropReason, u64); 3] = [
    (DropReason::MessageExpired, 100),
    (DropReason::NotAuthorized, 20),
    (DropReason::RateLimits, 20),
];

#[derive(Default)]
pub(super) struct Drops {
    window_ms: u64,
    counters: BTreeMap<DropReason, (Growth, Pace)>,
    names: BTreeMap<DropReason, Examples>,
    named_at_ms: u64,
}

impl Drops {
    pub(super) fn new(window_ms: u64) -> Self {
        Self { window_ms, ..Self::default() }
    }

    pub(super) fn check(&mut self, now_ms: u64) -> Vec<Finding> {
        let mut lost = BTreeMap::new();
        for reason in DropReason::ALL {
            let directions = Direction::ALL.into_iter().filter(|way| is_loss(reason, *way));
            let total = directions.map(|direction| dropped_so_far(reason, direction)).sum();
            let (growth, pace) = self.counters.entry(reason).or_default();
            let messages = growth.update(total, now_ms, self.window_ms);
            let threshold = THRESHOLDS.iter().find(|(asked_for, _)| *asked_for == reason);
            if threshold.is_none_or(|(_, min)| pace.is_high(total, *min, now_ms, self.window_ms)) {
                lost.insert(reason, messages);
            }
        }
        lost.retain(|_, messages| *messages > 0);
        self.names.retain(|reason, _| lost.contains_key(reason));
        let are_names_old = !lost.is_empty() && self.named_at_ms + NAMES_INTERVAL_MS <= now_ms;
        if are_names_old || self.names.len() < lost.len() {
            self.names = lost.keys().map(|reason| (*reason, Examples::default())).collect();
            self.find_names();
            self.named_at_ms = now_ms;
        }
        let finding = |(reason, messages): (DropReason, u64)| {
            let (affected, advice) = explanation(reason)?;
            let summary = format!("{} dropped: {}", count(messages, "message"), reason.text());
            let finding = Finding::new(ProblemKind::MessagesLost, summary, affected, advice);
            let finding = finding.about(reason.text()).critical_if(is_critical(reason));
            Some(finding.with_clients(self.names.get(&reason)?.names()))
        };
        lost.into_iter().filter_map(finding).collect()
    }

    fn find_names(&mut self) {
        let from_ms = clock::wall_ms().saturating_sub(self.window_ms + NAMES_INTERVAL_MS);
        drop_stats::visit_clients_since(from_ms, &mut |client, reason, direction| {
            if let Some(names) = self.names.get_mut(&reason)
                && is_loss(reason, direction)
                && !is_integration(client)
            {
                names.add(client);
            }
        });
    }
}

/// A rule that withholds some topics of a wide subscription works as intended.
fn is_loss(reason: DropReason, direction: Direction) -> bool {
    explanation(reason).is_some()
        && (reason, direction) != (DropReason::NotAuthorized, Direction::Outbound)
}

fn is_critical(reason: DropReason) -> bool {
    matches!(
        reason,
        DropReason::QueueLimitExceeded
            | DropReason::InflightWindowExceeded
            | DropReason::InternalError
            | DropReason::StorageDamaged
    )
}

/// Who is affected, and what to do. `None` for the drops that every healthy fleet has.
fn explanation(reason: DropReason) -> Option<(&'static str, &'static str)> {
    Some(match reason {
        DropReason::NoSubscribers
        | DropReason::SessionEnded
        | DropReason::QueueEmptied
        | DropReason::Erased => {
            return None;
        }
        DropReason::RateLimits => (
            "clients above a rate limit or the throughput quota",
            "Reduce the message rate, or raise `mqtt.rate-limits`.",
        ),
        DropReason::PacketTooLarge => (
            "the subscribers of large messages",
            "Send smaller messages, or raise the subscriber's Maximum Packet Size or the \
             listener's `max_payload_size`. In a cluster, a size that no listener has allowed needs \
             larger Kafka records and a rolling restart.",
        ),
        DropReason::QuotaExceeded => (
            "publishers to a queue without room, of retained messages, or of many messages before \
             CONNACK",
            "The problem `queue-nearly-full` names a queue without room. Otherwise, delete retained \
             messages that nobody needs, or raise `mqtt.retain-msg.max-count` or \
             `mqtt.retain-msg.max-bytes`. For a tenant, see also its quotas.",
        ),
        DropReason::InflightWindowExceeded | DropReason::ChannelNotWritable => (
            "slow subscribers",
            "Check the subscriber's network and CPU. With QoS 1 and a persistent session, its \
             messages wait in a queue.",
        ),
        DropReason::QueueLimitExceeded => (
            "subscribers or integrations with a full queue",
            "Reconnect the subscriber, remove its session if it will not return, or raise the \
             limit that the log names. For an integration, which a problem of its own names, \
             repair the target or raise the retention.",
        ),
        DropReason::MessageExpired => (
            "subscribers that were offline or slow",
            "Find out why the subscriber was away, or publish with a longer expiry interval.",
        ),
        DropReason::DeliveryFailed => (
            "publishers, or integrations whose dead letters have reached a limit",
            "`sluice ctl drops` shows which. A topic must not be reserved or have too many levels, \
             topics and properties must have no control character, a topic service must answer, \
             and in a cluster Kafka must accept the message's size.",
        ),
        DropReason::InvalidBridgeTopic => (
            "the subscribers of messages from a bridge",
            "Correct the bridge's settings for received messages. Its status has the last error.",
        ),
        DropReason::InternalError => {
            ("the subscribers of these messages", "Check the storage, and read the node's log.")
        }
        DropReason::NotAuthorized => (
            "clients that publish to topics which their rules deny",
            "Correct the client or its rules. `sluice ctl access` shows which rule decides.",
        ),
        DropReason::StorageDamaged => (
            "the subscribers of messages that cannot be read",
            "The node's log names the damaged data. Check the disk, or Kafka in a cluster.",
        ),
    })
}
