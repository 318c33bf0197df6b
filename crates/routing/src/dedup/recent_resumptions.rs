//! Lets a node of a cluster recognize a late QoS 2 PUBLISH after a restart (docs/decisions/015).
//!
//! A PUBLISH is *late* if it reaches the log after a later connection of the same client has
//! finished a QoS 2 exchange. To recognize it, a running node keeps the epoch of that connection in
//! [`sluice_delivery::SessionHandle::finished_epoch`]. Storing that epoch for every session would
//! make each commit too large, so a commit stores it only for the sessions that were resumed
//! recently.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use sluice_storage::{Epoch, Incarnation, Publisher};
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_64;

/// How many resumptions to remember. Above this limit, the oldest are forgotten.
const MAX_RESUMPTIONS: usize = 4096;
/// How long to remember a resumption. The time starts again when the node restarts.
const RETENTION: Duration = Duration::from_secs(600);

/// Identifies a session by its incarnation and a hash of its client ID, which can be long.
type SessionKey = (Incarnation, u64);

fn session_of(publisher: &Publisher) -> SessionKey {
    (publisher.incarnation, xxh3_64(publisher.client_id.as_str().as_bytes()))
}

/// The stored form of [`RecentResumptions`]: sessions with their epochs, oldest first.
pub(super) type StoredResumptions = Vec<(SessionKey, Epoch)>;

/// The connections that have recently resumed a session and then finished a QoS 2 exchange.
#[derive(Debug, Default)]
pub(super) struct RecentResumptions {
    /// The session and epoch of each such connection, and when it was recorded. Oldest first.
    connections: VecDeque<(SessionKey, Epoch, Instant)>,
    /// The highest epoch of each session in `connections`.
    epochs: HashMap<SessionKey, Epoch, ahash::RandomState>,
}

impl RecentResumptions {
    /// Call this for each PUBREL record. The first connection of a session is ignored, because it
    /// is not a resumption. Its epoch equals the session's incarnation.
    pub(super) fn record(&mut self, publisher: &Publisher) {
        if publisher.epoch > publisher.incarnation.first_epoch() {
            self.insert(session_of(publisher), publisher.epoch);
        }
    }

    /// Whether a later connection of the publisher's session has finished an exchange.
    pub(super) fn has_later_connection(&self, publisher: &Publisher) -> bool {
        self.epochs.get(&session_of(publisher)).is_some_and(|&epoch| epoch > publisher.epoch)
    }

    pub(super) fn remove_expired(&mut self) {
        while self.connections.front().is_some_and(|(.., since)| since.elapsed() >= RETENTION) {
            self.remove_oldest();
        }
    }

    pub(super) fn to_stored(&self) -> StoredResumptions {
        self.connections.iter().map(|&(session, epoch, _)| (session, epoch)).collect()
    }

    pub(super) fn restore(&mut self, stored: StoredResumptions) {
        for (session, epoch) in stored {
            self.insert(session, epoch);
        }
    }

    fn insert(&mut self, session: SessionKey, epoch: Epoch) {
        if self.epochs.get(&session).is_some_and(|&known| known >= epoch) {
            return;
        }
        self.epochs.insert(session, epoch);
        self.connections.push_back((session, epoch, Instant::now()));
        if self.connections.len() > MAX_RESUMPTIONS {
            self.remove_oldest();
        }
    }

    fn remove_oldest(&mut self) {
        if let Some((session, epoch, _)) = self.connections.pop_front()
            && self.epochs.get(&session) == Some(&epoch)
        {
            self.epochs.remove(&session);
        }
    }
}

#[cfg(test)]
mod tests {
    use sluice_mqtt::ClientId;

    use super::*;

    fn publisher(incarnation: u64, epoch: u64) -> Publisher {
        Publisher {
            client_id: ClientId::new("p"),
            incarnation: Incarnation::new(incarnation),
            epoch: Epoch::new(epoch),
        }
    }

    #[test]
    fn only_earlier_connections_of_the_same_session_count_as_late() {
        let mut recent = RecentResumptions::default();
        recent.record(&publisher(1, 3));
        recent.record(&publisher(1, 2));
        assert!(recent.has_later_connection(&publisher(1, 2)));
        assert!(!recent.has_later_connection(&publisher(1, 3)));
        assert!(!recent.has_later_connection(&publisher(2, 2)));
        let other_client = Publisher { client_id: ClientId::new("q"), ..publisher(1, 1) };
        assert!(!recent.has_later_connection(&other_client));
    }

    /// INV-5.
    #[test]
    fn the_oldest_resumption_is_forgotten_at_the_limit() {
        let mut recent = RecentResumptions::default();
        for incarnation in 0..=MAX_RESUMPTIONS as u64 {
            recent.record(&publisher(incarnation, 10_000 + incarnation));
        }
        assert!(!recent.has_later_connection(&publisher(0, 0)));
        assert!(recent.has_later_connection(&publisher(1, 1)));
    }

    /// QOS-13.
    #[tokio::test(start_paused = true)]
    async fn a_session_is_forgotten_when_its_last_resumption_expires() {
        let mut recent = RecentResumptions::default();
        for epoch in [2, 3] {
            recent.record(&publisher(1, epoch));
            tokio::time::advance(RETENTION / 2).await;
        }
        recent.remove_expired();
        assert!(recent.has_later_connection(&publisher(1, 1)));
        tokio::time::advance(RETENTION / 2).await;
        recent.remove_expired();
        assert!(!recent.has_later_connection(&publisher(1, 1)));
        assert!(recent.to_stored().is_empty());
    }
}
