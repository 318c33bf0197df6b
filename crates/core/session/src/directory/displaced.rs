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
            let has_read_claim = node.is_some_and(|node| node.read_to >= connection.claim_offset);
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
    use sluice_storage::{Epoch, Incarnation, RunId};

    use super::*;

    /// ADM-1: a connection is lost if its node fails before it has read the claim.
    #[test]
    fn a_connection_is_lost_if_its_node_fails_before_reading_the_claim() {
        const OLD: RunId = RunId::new(2);
        const LATER: LogOffset = LogOffset::new(30);
        type Change = fn(&mut Members);
        // The client connects to node "old" at position 10, and the claim is at position 20.
        let cases: [(Change, bool, bool); 5] = [
            (|members| _ = members.end(LATER, OLD, true), true, false),
            (|members| _ = members.end(LATER, OLD, false), false, false),
            (|members| members.join(LATER, "old", RunId::new(3)), true, false),
            (|members| _ = members.set_read_to(OLD, LogOffset::new(19)), false, true),
            (|members| _ = members.set_read_to(OLD, LogOffset::new(20)), false, false),
        ];
        for (case, (change, is_lost, can_still_be_lost)) in cases.into_iter().enumerate() {
            let mut members = Members::default();
            members.join(LogOffset::new(1), "new", RunId::new(1));
            members.join(LogOffset::new(2), "old", OLD);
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
            change(&mut members);
            assert_eq!(displaced.take_lost(&members).len(), usize::from(is_lost), "case {case}");
            members.end(LATER.next(), OLD, true);
            let lost_later = displaced.take_lost(&members).len();
            assert_eq!(lost_later, usize::from(can_still_be_lost), "case {case}");
        }
    }
}
