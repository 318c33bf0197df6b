//! How long a CONNECT may wait for each step of a take-over.

use std::time::Duration;

use tokio::time::Instant;

use crate::config::Config;

/// How long a CONNECT may normally wait for this node to process what the client sent on its
/// previous connection. Only a client that keeps sending, or an overloaded node, needs that long.
const READ_WAIT: Duration = Duration::from_secs(1);

/// A CONNECT can use up [`READ_WAIT`] while it waits behind earlier CONNECTs. It then still waits
/// this long for the packets of the previous connection to be processed (see
/// [`Deadlines::extended_read`]).
const MIN_READ_WAIT: Duration = Duration::from_millis(250);

/// The deadlines for a CONNECT that takes over a session.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Deadlines {
    /// For processing the packets that the client sent on its previous connection to this node.
    pub(super) read: Instant,
    /// For the end of a previous connection to another node.
    pub(crate) disconnect: Instant,
    /// In a cluster: for the last messages of the previous connection to be stored, on any node.
    pub(crate) hand_over: Instant,
    /// For the claim as a whole.
    pub(crate) claim: Instant,
}

impl Deadlines {
    pub(crate) fn from_now(config: &Config) -> Self {
        let now = Instant::now();
        let claim_timeout = config.claim_timeout;
        // Leave time for storing the claim.
        let read = now + READ_WAIT.min(claim_timeout / 2);
        let disconnect = now + config.disconnect_wait.min(claim_timeout / 2);
        let hand_over = now + claim_timeout * 3 / 4;
        Self { read, disconnect, hand_over, claim: now + claim_timeout }
    }

    /// A DISCONNECT has had the time that the CONNECT has waited for its turn.
    pub(crate) fn after_waiting(self, waited: Duration) -> Self {
        let left = self.disconnect.saturating_duration_since(Instant::now());
        Self { disconnect: self.disconnect - waited.min(left), ..self }
    }

    /// The deadlines of the node that a client is leaving.
    pub(crate) fn for_hand_over(config: &Config) -> Self {
        Self { read: Instant::now() + config.claim_timeout / 2, ..Self::from_now(config) }
    }

    /// Returns the `read` deadline, extended if less than [`MIN_READ_WAIT`] is left. The extension
    /// takes at most half of the time that is left for the claim.
    pub(super) fn extended_read(self) -> Instant {
        let now = Instant::now();
        let remaining = self.claim.saturating_duration_since(now);
        self.read.max(now + MIN_READ_WAIT.min(remaining / 2))
    }
}
