//! Detects take-overs that are missing from a client's history because its old node has failed.
//!
//! When a client moves to another node, its old node ends the old connection and records why. If
//! the old node has failed, the node that has claimed the session records the event instead.

use parking_lot::Mutex;
use sluice_mqtt::ClientId;
use sluice_storage::LogOffset;
use sluice_storage::cluster::Members;
use sluice_telemetry::clock;

use crate::row::format::SessionRow;

#[derive(Clone, Debug)]
pub(crate) struct DisplacedConnection {
    pub(crate) client_id: ClientId,
    /// The session's row before the claim.
    pub(crate) row: SessionRow,
    /// The wall-clock time of the take-over.
    pub(crate) displaced_ms: u64,
    /// The position of the claim in the log.
    claim_offset: LogOffset,
}

/// Client connections on other nodes whose sessions this node has claimed. Each is kept until its
/// node has read the claim, or has left, failed or restarted. That normally happens within seconds.
#[derive(Debug, Default)]
pub(crate) struct DisplacedConnections(Mutex<Vec<DisplacedConnection>>);

impl DisplacedConnections {
    /// `before` was the session's row before the claim at position `claim_offset`.
    pub(crate) fn add(&self, client_id: &ClientId, before: &SessionRow, claim_offset: LogOffset) {
        let client_id = client_id.clone();
        let row = before.clone();
        let displaced_ms = clock::wall_ms();
        self.0.lock().push(DisplacedConnection { client_id, row, displaced_ms, claim_offset });
    }

    /// Removes and returns the connections whose nodes have failed or restarted. Connections whose
    /// nodes record the disconnect themselves are removed, but not returned.
    pub(crate) fn take_lost(&self, members: &Members) -> Vec<DisplacedConnection> {
        let mut lost = Vec::new();
        self.0.lock().retain(|connection| {
            let node = members.get(&connection.row.node);
            let has_read_claim = node.is_some_and(|node| node.commit > connection.claim_offset);
            let is_lost = node.is_none_or(|node| {
                let was_restarted = node.joined > connection.row.epoch.claim_offset();
                was_restarted || (node.failed && !has_read_claim)
            });
            if is_lost {
                lost.push(connection.clone());
            }
            // A node that shuts down ends its connections itself.
            !is_lost && !has_read_claim && node.is_some_and(|node| node.left_at.is_none())
        });
        lost
    }
}

#[cfg(test)]
mod tests {
    use sluice_mqtt::ProtocolVersion;
    use sluice_storage::cluster::MembershipRecord;
    use sluice_storage::{Epoch, Incarnation, RunId};

    use super::*;

    /// ADM-1: a connection is lost if its node fails before it has read the claim.
    #[test]
    fn a_connection_is_lost_if_its_node_fails_before_reading_the_claim() {
        let joined =
            |node: &str| MembershipRecord::Joined { node: node.into(), commit: LogOffset::ZERO };
        let heartbeat = |commit| MembershipRecord::Heartbeat {
            node: "old".into(),
            commit: LogOffset::new(commit),
            tables_written_below: LogOffset::ZERO,
        };
        let failed = MembershipRecord::Failed { node: "old".into(), run: RunId::new(2) };
        let left = MembershipRecord::Left { node: "old".into() };
        // Node "new" joins at position 1, node "old" at 2, and the client connects to "old" at 10.
        // The claim is at position 20. `run` identifies the process that writes `record`.
        for (run, record, is_lost) in [
            (1, failed.clone(), true),
            (2, left, false),
            (3, joined("old"), true),
            (2, heartbeat(20), false),
            (2, heartbeat(21), false),
        ] {
            let mut members = Members::default();
            members.apply(LogOffset::new(1), RunId::new(1), &joined("new"));
            members.apply(LogOffset::new(2), RunId::new(2), &joined("old"));
            let displaced = DisplacedConnections::default();
            let row = SessionRow::new(
                Incarnation::new(10),
                Epoch::new(10),
                "old",
                ProtocolVersion::V5,
                0,
                None,
                None,
            );
            displaced.add(&ClientId::new("client"), &row, LogOffset::new(20));
            assert!(displaced.take_lost(&members).is_empty());
            members.apply(LogOffset::new(30), RunId::new(run), &record);
            assert_eq!(displaced.take_lost(&members).len(), usize::from(is_lost), "{record:?}");
            let can_still_be_lost = record == heartbeat(20);
            members.apply(LogOffset::new(31), RunId::new(1), &failed);
            let lost_later = displaced.take_lost(&members).len();
            assert_eq!(lost_later, usize::from(can_still_be_lost), "{record:?}");
        }
    }
}
