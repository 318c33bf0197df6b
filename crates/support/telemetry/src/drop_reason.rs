//! The reasons for dropped messages. Each dropped message is counted under exactly one of them
//! (INV-7).

use std::sync::atomic::{AtomicU64, Ordering};

use super::named_values::named_values;

named_values! {
    /// Why a message was dropped, either entirely or for one of its subscribers.
    /// `docs/metrics.md` explains each reason.
    pub enum DropReason {
        NoSubscribers = "No subscribers",
        RateLimits = "Rate limits",
        PacketTooLarge = "Packet too large",
        QuotaExceeded = "Quota exceeded",
        InflightWindowExceeded = "Inflight window exceeded",
        ChannelNotWritable = "Channel not writable",
        QueueLimitExceeded = "Queue limit exceeded",
        MessageExpired = "Message expired",
        SessionEnded = "Session ended",
        DeliveryFailed = "Delivery failed",
        /// An MQTT integration (a bridge to another broker) could not map a received message to a
        /// valid topic. The label is misleading, but cannot change because dashboards depend on it.
        InvalidBridgeTopic = "Processing give up",
        InternalError = "Internal error",
        /// The publisher or the subscriber is not authorized.
        NotAuthorized = "Not authorized",
        /// The stored message cannot be read.
        StorageDamaged = "Storage damaged",
        /// An administrator has emptied the client's queue.
        QueueEmptied = "Queue emptied",
        /// The message's tenant was deleted.
        Erased = "Erased",
    }
}

named_values! {
    /// Whether a message was dropped on its way from the publisher (inbound), or to a recipient
    /// (outbound).
    pub enum Direction {
        Inbound = "inbound",
        Outbound = "outbound",
    }
}

static COUNTS: [[AtomicU64; Direction::ALL.len()]; DropReason::ALL.len()] =
    [const { [const { AtomicU64::new(0) }; Direction::ALL.len()] }; DropReason::ALL.len()];

/// Counts `n` dropped messages. All code that drops messages must call this function, directly or
/// through `record_dropped` or `ConnectionDrops::count`.
pub fn dropped(reason: DropReason, direction: Direction, n: u64) {
    COUNTS[reason as usize][direction as usize].fetch_add(n, Ordering::Relaxed);
}

/// The number of dropped messages since the process started.
pub fn dropped_so_far(reason: DropReason, direction: Direction) -> u64 {
    COUNTS[reason as usize][direction as usize].load(Ordering::Relaxed)
}

/// All combinations of reason and direction.
pub(super) fn drop_kinds() -> impl Iterator<Item = (DropReason, Direction)> {
    let kinds = |reason| Direction::ALL.map(|direction| (reason, direction));
    DropReason::ALL.into_iter().flat_map(kinds)
}

#[cfg(test)]
mod tests {
    use super::DropReason;

    /// Why a drop keeps the promise of an acknowledgement. Each text begins a row in the manual.
    const NOT_QUEUED: &str = "It is in no durable queue";
    const EXPIRY: &str = "It or its session expires";
    const OWN_LIMIT: &str = "Its queue reaches a limit of its own";
    const OPERATOR: &str = "An operator removes it";
    const UNDELIVERABLE: &str = "It cannot be delivered";

    /// A lack of shared room is no ground. Refuse the message before its acknowledgement instead.
    fn ground(reason: DropReason) -> &'static str {
        match reason {
            DropReason::NoSubscribers
            | DropReason::RateLimits
            | DropReason::QuotaExceeded
            | DropReason::InflightWindowExceeded
            | DropReason::ChannelNotWritable
            | DropReason::InvalidBridgeTopic
            | DropReason::InternalError => NOT_QUEUED,
            DropReason::MessageExpired | DropReason::SessionEnded => EXPIRY,
            DropReason::QueueLimitExceeded => OWN_LIMIT,
            DropReason::QueueEmptied | DropReason::Erased | DropReason::NotAuthorized => OPERATOR,
            DropReason::PacketTooLarge
            | DropReason::DeliveryFailed
            | DropReason::StorageDamaged => UNDELIVERABLE,
        }
    }

    /// INV-2
    #[test]
    fn every_reason_has_one_of_the_grounds_that_the_manual_allows() {
        let manual = include_str!("../../../../docs/limits.md");
        for reason in DropReason::ALL {
            let name = format!("`{}`", reason.text());
            let rows = manual.lines().filter(|line| line.starts_with("| ") && line.contains(&name));
            let rows: Vec<&str> = rows.collect();
            let start = format!("| {}", ground(reason));
            assert!(rows.len() == 1 && rows[0].starts_with(&start), "{name} is in {rows:?}");
        }
    }
}
