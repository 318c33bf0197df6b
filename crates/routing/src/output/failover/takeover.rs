//! How the nodes of a cluster share the work (docs/decisions/008).
//!
//! Every node routes every message, but delivers it only to its own sessions: those that it owns at
//! this position of the log. It keeps the copies for the other sessions until their owners have
//! stored them. When it becomes the owner of a session, it first stores the copies that it has
//! kept. The queue ignores any copies that it already contains.
//!
//! Each shared group has a coordinator, the node that picks the member for each message. The other
//! nodes keep a QoS 1 or 2 message until its member has been picked, and take over if the
//! coordinator fails. Note that [`Members`] and the variables named `members` refer to the nodes of
//! the cluster, not to the members of a group.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use sluice_delivery::{HandleId, SessionHandle, SessionHandles};
use sluice_mqtt::ClientId;
use sluice_storage::cluster::{Members, hash_name};
use sluice_storage::{
    Batch, ClusterChange, DecisionKey, GroupId, Incarnation, LogBatch, LogOffset, Peers, Position,
    QueueAppend, QueueEntry, QueueKey, RunId,
};

use crate::addressed::decisions::Decisions;
use crate::moves::removals::Removal;
use crate::output::queue_write::QueueWrite;
use crate::ownership::Ownership;

/// Bytes of messages that this node keeps for sessions on other nodes, in case those nodes have not
/// stored them yet. Above this, the node writes the messages to the sessions' queues itself.
const REMOTE_MESSAGES_BYTES: usize = 256 << 20;

/// This node's cluster routing state.
#[derive(Debug)]
pub(crate) struct ClusterRouting {
    peers: Arc<Peers>,
    /// An earlier run of this node has picked members for all messages below this log offset.
    picked_below: LogOffset,
    state: Mutex<ClusterState>,
}

#[derive(Debug, Default)]
struct ClusterState {
    /// The nodes, as of the log position that the dispatcher has reached.
    members: Arc<Members>,
    /// The dispatcher has read the record with which this process joined the cluster. Until then,
    /// this node does not know which sessions it owns, so it appends all copies to their queues.
    /// The queues ignore most of them as duplicates.
    joined: bool,
    remote_copies: RemoteCopies,
    pending_picks: PendingPicks,
}

/// Copies for sessions of other nodes, by queue. Each copy is paired with the incarnation of its
/// queue.
#[derive(Debug, Default)]
struct RemoteCopies {
    by_queue: HashMap<QueueKey, Vec<(Incarnation, QueueEntry)>, ahash::RandomState>,
    /// Messages of shared groups that have moved from these queues to other ones, each with the log
    /// offset of its move. Only moves that follow the queue's oldest kept copy are recorded.
    ///
    /// If Redis has lost the append to the old queue, storing the kept copies puts the moved
    /// message back into that queue, so the message must then be removed again. This node cannot
    /// simply skip the message, because that would change the sequence numbers of later entries.
    removals: HashMap<QueueKey, Vec<(LogOffset, Removal)>, ahash::RandomState>,
    memory: CopyMemory,
}

/// Estimated memory of the [`RemoteCopies`]. A batch counts once, however many copies share it.
#[derive(Debug, Default)]
struct CopyMemory {
    bytes: usize,
    /// The number of copies, by the address of their batch. The copies keep the batch allocated.
    copies_by_batch: HashMap<usize, usize, ahash::RandomState>,
}

/// A message for which another node picks the group member.
#[derive(Debug)]
struct PendingPick {
    decision: DecisionKey,
    batch: Arc<Batch>,
    /// The name of the node that picks the member. Empty if no node was alive to do so.
    coordinator: Arc<str>,
    /// Identifies the coordinator's process. It changes when that node restarts.
    run: RunId,
    /// The log offset at which this coordinator took over from a failed one, or 0.
    took_over_at: LogOffset,
}

/// All [`PendingPick`]s. If they use too much memory, the node pauses publishers. The dispatcher
/// itself must keep reading the log, because that is how it learns that a coordinator has failed.
#[derive(Debug, Default)]
struct PendingPicks {
    in_log_order: Vec<PendingPick>,
    /// Estimated memory, including the batches.
    bytes: usize,
}

impl PendingPicks {
    fn push(&mut self, pick: PendingPick) {
        if self.in_log_order.last().is_none_or(|last| !Arc::ptr_eq(&last.batch, &pick.batch)) {
            self.bytes += pick.batch.memory();
        }
        self.bytes += size_of::<PendingPick>();
        self.in_log_order.push(pick);
    }

    /// Removes the messages for which the log already names a recipient, without waiting for the
    /// coordinator's commit, which is seconds behind.
    ///
    /// Messages that a new coordinator has taken over stay in the list. That coordinator may pick a
    /// second member for them, even if its commit is already past them. While a message is in the
    /// list, [`Decisions`] remembers the first pick, so the second one is ignored.
    fn remove_decided(&mut self, decisions: &Decisions) {
        for pick in std::mem::take(self).in_log_order {
            if pick.took_over_at != LogOffset::ZERO || !decisions.is_decided(&pick.decision) {
                self.push(pick);
            }
        }
    }
}

/// Work that this node has taken over from others.
#[derive(Default)]
pub(crate) struct TakenOver {
    /// Copies to store in queues of sessions that this node owns now.
    pub(crate) writes: Vec<QueueWrite>,
    /// Messages for which this node has to pick group members now.
    pub(crate) picks: Vec<(DecisionKey, Arc<Batch>)>,
    /// No node will pick a member for a message below this log offset any more, so the decisions
    /// about these messages can be forgotten. `None` if there is no update.
    pub(crate) decided_below: Option<LogOffset>,
}

impl CopyMemory {
    fn add(&mut self, entry: &QueueEntry) {
        let batch: &Batch = entry.message.batch();
        let copies = self.copies_by_batch.entry(std::ptr::from_ref(batch).addr()).or_default();
        if *copies == 0 {
            self.bytes += batch.memory();
        }
        *copies += 1;
        self.bytes += size_of::<(Incarnation, QueueEntry)>();
    }

    fn remove(&mut self, entry: &QueueEntry) {
        let batch: &Batch = entry.message.batch();
        let address = std::ptr::from_ref(batch).addr();
        let Some(copies) = self.copies_by_batch.get_mut(&address) else { return };
        *copies -= 1;
        if *copies == 0 {
            self.copies_by_batch.remove(&address);
            self.bytes -= batch.memory();
        }
        self.bytes -= size_of::<(Incarnation, QueueEntry)>();
    }
}

impl ClusterRouting {
    pub(crate) fn new(peers: Arc<Peers>) -> Self {
        Self { picked_below: peers.earlier_run_commit(), peers, state: Mutex::default() }
    }

    fn is_this_node(&self, node: &str) -> bool {
        node == &**self.peers.node()
    }

    /// Whether the dispatcher has read the record with which this process joined the cluster.
    pub(crate) fn has_joined(&self) -> bool {
        self.state.lock().joined
    }

    /// The memory of the messages that this node keeps in case their coordinators fail.
    pub(crate) fn pending_pick_bytes(&self) -> usize {
        self.state.lock().pending_picks.bytes
    }

    /// Keeps copies for a session of another node. If the copies for all such sessions reach the
    /// memory limit, returns all of them, and the caller must store them.
    pub(crate) fn keep(&self, append: QueueAppend) -> Vec<QueueWrite> {
        let mut state = self.state.lock();
        if append.queue.client().is_none() {
            return Vec::new();
        }
        let copies = &mut state.remote_copies;
        append.entries.iter().for_each(|entry| copies.memory.add(entry));
        let entries = append.entries.into_iter().map(|entry| (append.incarnation, entry));
        copies.by_queue.entry(append.queue).or_default().extend(entries);
        if copies.memory.bytes < REMOTE_MESSAGES_BYTES {
            return Vec::new();
        }
        let queues: Vec<QueueKey> = copies.by_queue.keys().cloned().collect();
        tracing::info!(
            sessions = queues.len(),
            "other nodes lag behind; this node now stores the messages for their sessions"
        );
        queues.into_iter().flat_map(|queue| copies.take(queue)).collect()
    }

    /// Records that the log record at `position` moves entries out of their queues, in case this
    /// node keeps copies of them.
    pub(crate) fn entries_moved(&self, removals: &[Removal], position: Position) {
        let mut state = self.state.lock();
        let copies = &mut state.remote_copies;
        for removal @ (from, _) in removals {
            if copies.by_queue.contains_key(&from.queue) {
                let moves = copies.removals.entry(from.queue.clone()).or_default();
                moves.push((position.offset, removal.clone()));
            }
        }
    }

    /// Discards a copy that the session's node has refused because of a rate limit.
    pub(crate) fn copy_refused(&self, client_id: &str, decision: &DecisionKey) {
        let client_id = ClientId::new(client_id);
        if !decision.is_for_client(&client_id) {
            // The refused copy was for a shared group, so this node has not kept it. A kept copy of
            // the same message belongs to another subscription, and must stay.
            return;
        }
        let mut state = self.state.lock();
        let RemoteCopies { by_queue, memory, .. } = &mut state.remote_copies;
        let Some(entries) = by_queue.get_mut(&QueueKey::Device(client_id)) else { return };
        // Entries are sorted by log position, and there can be many.
        let sort_key =
            |(_, entry): &(Incarnation, QueueEntry)| (entry.source.position, entry.source.index);
        let refused = (decision.position, decision.index);
        let start = entries.partition_point(|entry| sort_key(entry) < refused);
        let end = entries.partition_point(|entry| sort_key(entry) <= refused);
        entries.drain(start..end).for_each(|(_, entry)| memory.remove(&entry));
    }

    /// Applies the membership changes and session claims that precede this batch's messages.
    pub(crate) fn apply_changes(
        &self,
        batch: &LogBatch,
        session_handles: &SessionHandles,
        decisions: &Decisions,
    ) -> TakenOver {
        let mut taken_over = TakenOver::default();
        for (position, change) in &batch.changes {
            let mut state = self.state.lock();
            match change {
                ClusterChange::Nodes(members) => {
                    state.pending_picks.remove_decided(decisions);
                    self.members_changed(&mut state, members, session_handles, &mut taken_over);
                }
                ClusterChange::Claimed { client, claimant, .. } => {
                    let writes = self.session_claimed(
                        &mut state,
                        session_handles,
                        client,
                        claimant,
                        *position,
                    );
                    taken_over.writes.extend(writes);
                }
            }
        }
        taken_over
    }

    fn members_changed(
        &self,
        state: &mut ClusterState,
        members: &Arc<Members>,
        session_handles: &SessionHandles,
        taken_over: &mut TakenOver,
    ) {
        // This function also runs for heartbeats, which do not change the owner of any session.
        let membership_changed = state.members.last_change() != members.last_change();
        state.members = Arc::clone(members);
        state.joined |= members.is_active(self.peers.run());
        taken_over.decided_below = members.min_commit().or(taken_over.decided_below);
        self.update_pending_picks(state, membership_changed, taken_over);
        // Keep the decisions about messages that are still pending: without them, a new coordinator
        // would pick a member a second time.
        let oldest_pending = state.pending_picks.in_log_order.first().map(|pick| pick.decision);
        for decision in oldest_pending.into_iter().chain(taken_over.picks.iter().map(|pick| pick.0))
        {
            let offset = decision.position.offset;
            taken_over.decided_below = taken_over.decided_below.min(Some(offset));
        }
        if membership_changed {
            session_handles.each(|handle| {
                let Some((node, claimed_at)) = handle.claim() else { return };
                let client = hash_name(handle.client_id().as_str());
                let owner = members.owner(client, &node, claimed_at);
                let is_remote = owner.is_some_and(|owner| !self.is_this_node(owner));
                handle.set_remote(is_remote);
                if !is_remote {
                    taken_over.writes.extend(state.remote_copies.take_client(handle.client_id()));
                }
            });
        }
        state.remote_copies.remove_stored(members, session_handles);
    }

    /// Removes the messages for which the coordinators have picked members. If a coordinator has
    /// failed, chooses its successor, which may be this node.
    fn update_pending_picks(
        &self,
        state: &mut ClusterState,
        membership_changed: bool,
        taken_over: &mut TakenOver,
    ) {
        let ClusterState { members, pending_picks, joined, .. } = state;
        for mut pick in std::mem::take(pending_picks).in_log_order {
            // The coordinator makes the pick when it reads this offset: that of the message or, for
            // a successor, that of the take-over.
            let due_at = pick.decision.position.offset.max(pick.took_over_at);
            let coordinator =
                members.get(&pick.coordinator).filter(|member| member.run == pick.run);
            // An earlier run of this node may have picked the member without having reported it.
            let picked_by_us = self.is_this_node(&pick.coordinator) && due_at < self.picked_below;
            if picked_by_us || coordinator.is_some_and(|member| member.commit > due_at) {
                continue;
            }
            let is_alive = coordinator.is_some_and(|member| member.left_at.is_none());
            if !is_alive && (membership_changed || pick.coordinator.is_empty()) {
                let successor = members.coordinator(pick.decision.group()).unwrap_or_default();
                if self.is_this_node(successor) && *joined {
                    taken_over.picks.push((pick.decision, pick.batch));
                    continue;
                }
                pick.run = members.get(successor).map_or(RunId::NONE, |member| member.run);
                pick.coordinator = Arc::from(successor);
                pick.took_over_at = members.last_change();
            }
            pending_picks.push(pick);
        }
    }

    /// Records the session's new owner. If that is this node, returns the copies that it has kept
    /// for the session.
    fn session_claimed(
        &self,
        state: &mut ClusterState,
        session_handles: &SessionHandles,
        client: &ClientId,
        node: &Arc<str>,
        position: Position,
    ) -> Vec<QueueWrite> {
        let Some(handle) = session_handles.by_client(client.as_str()) else { return Vec::new() };
        handle.set_claim(node, position.offset);
        let is_remote = !self.is_this_node(node);
        handle.set_remote(is_remote);
        if is_remote { Vec::new() } else { state.remote_copies.take_client(client) }
    }
}

impl Ownership for ClusterRouting {
    fn is_remote(&self, handle: &SessionHandle) -> bool {
        handle.is_remote() && self.state.lock().joined
    }

    /// Returns `true` if another node coordinates the group, or this node has not joined the
    /// cluster yet. A QoS 1 or 2 message is then kept in case the coordinator fails.
    fn leave_to_coordinator(&self, decision: &DecisionKey, batch: &Arc<Batch>) -> bool {
        let mut state = self.state.lock();
        let coordinator = state.members.coordinator(decision.group()).unwrap_or_default();
        if state.joined && self.is_this_node(coordinator) {
            return false;
        }
        let run = state.members.get(coordinator).map_or(RunId::NONE, |member| member.run);
        let coordinator = Arc::from(coordinator);
        if batch.view(decision.index as usize).qos.is_acknowledged() {
            let decision = *decision;
            let batch = Arc::clone(batch);
            state.pending_picks.push(PendingPick {
                decision,
                batch,
                coordinator,
                run,
                took_over_at: LogOffset::ZERO,
            });
        }
        true
    }

    fn coordinates(&self, group: GroupId) -> bool {
        let state = self.state.lock();
        state.joined && state.members.coordinator(group).is_some_and(|node| self.is_this_node(node))
    }

    /// Whether this node updates the metrics for messages without subscribers. All nodes see these
    /// messages, but only one may count them: the one chosen by [`Members::table_writer`].
    fn counts_unmatched(&self) -> bool {
        let state = self.state.lock();
        state.members.table_writer().is_none_or(|node| self.is_this_node(node))
    }

    fn is_connected_remotely(&self, session_handles: &SessionHandles, id: HandleId) -> bool {
        session_handles.by_id(id).is_some_and(|handle| handle.is_connected_remotely())
    }
}

impl RemoteCopies {
    fn take_client(&mut self, client_id: &ClientId) -> Vec<QueueWrite> {
        let queues =
            [QueueKey::Device(client_id.clone()), QueueKey::Application(client_id.clone())];
        queues.into_iter().flat_map(|queue| self.take(queue)).collect()
    }

    fn take(&mut self, queue: QueueKey) -> Vec<QueueWrite> {
        let mut appends: Vec<QueueAppend> = Vec::new();
        for (incarnation, entry) in self.by_queue.remove(&queue).unwrap_or_default() {
            self.memory.remove(&entry);
            match appends.last_mut().filter(|last| last.incarnation == incarnation) {
                Some(last) => last.entries.push(entry),
                None => appends.push(QueueAppend {
                    queue: queue.clone(),
                    incarnation,
                    entries: vec![entry],
                }),
            }
        }
        let moves = self.removals.remove(&queue).unwrap_or_default();
        let write = |append: QueueAppend| {
            let removals = moves.iter().map(|(_, removal)| removal);
            let removals = removals.filter(|(from, _)| from.incarnation == append.incarnation);
            let removals = removals.cloned().collect();
            QueueWrite { append, handle: None, live: true, removals }
        };
        appends.into_iter().map(write).collect()
    }

    /// Removes the copies that their owners have stored, and those of sessions that have ended.
    fn remove_stored(&mut self, members: &Members, session_handles: &SessionHandles) {
        let memory = &mut self.memory;
        self.by_queue.retain(|queue, entries| {
            let client_id = queue.name();
            let claim = session_handles.by_client(client_id).and_then(|handle| handle.claim());
            let Some((node, claimed_at)) = claim else {
                // The session has ended.
                entries.iter().for_each(|(_, entry)| memory.remove(entry));
                return false;
            };
            let owner = members.owner(hash_name(client_id), &node, claimed_at);
            let stored_below =
                owner.map_or(LogOffset::ZERO, |owner| members.completed_below(owner));
            // Until the owner has read the claim, it does not store copies for this session.
            if stored_below > claimed_at {
                // Entries are sorted by log position.
                let count = entries
                    .partition_point(|(_, entry)| entry.source.position.offset < stored_below);
                entries.drain(..count).for_each(|(_, entry)| memory.remove(&entry));
            }
            !entries.is_empty()
        });
        self.removals.retain(|queue, moves| {
            let oldest = self.by_queue.get(queue).and_then(|entries| entries.first());
            let Some((_, oldest)) = oldest else { return false };
            moves.retain(|(offset, _)| *offset > oldest.source.position.offset);
            !moves.is_empty()
        });
    }
}

#[cfg(test)]
mod tests {
    use sluice_mqtt::{Delivery, QoS};
    use sluice_storage::cluster::MembershipRecord;
    use sluice_storage::{
        AddressedRecord, BoxFuture, CopyOrigin, DecisionSubject, Epoch, LogConsumer,
        LogIncarnation, LogItem, MessageRef, SourceId, SourceQueue, StorageError,
    };
    use sluice_storage_testing::{Memory, MemoryConfig};

    use super::*;
    use crate::addressed::append::backlog_copy;
    use crate::test_support::{FIRST, at, batch, cluster_node};

    /// Node `a` of a cluster in which node `b` coordinates `group`.
    struct TwoNodes {
        routing: ClusterRouting,
        members: Members,
        group: GroupId,
    }

    impl TwoNodes {
        fn new() -> Self {
            let peers = Peers::new("a", RunId::new(1), Members::default(), LogOffset::new(0), 1000);
            let routing = ClusterRouting::new(Arc::new(peers));
            let mut nodes =
                Self { routing, members: Members::default(), group: GroupId::default() };
            nodes.read(
                1,
                1,
                &MembershipRecord::Joined { node: "a".into(), commit: LogOffset::new(0) },
            );
            nodes.read(
                2,
                2,
                &MembershipRecord::Joined { node: "b".into(), commit: LogOffset::new(0) },
            );
            nodes.group =
                (0..).map(GroupId::new).find(|group| !nodes.routing.coordinates(*group)).unwrap();
            nodes
        }

        /// Reads a record that `run` has written at `offset`.
        fn read(&mut self, offset: u64, run: u64, record: &MembershipRecord) -> TakenOver {
            self.members.apply(LogOffset::new(offset), RunId::new(run), record);
            let end = at(offset);
            let changes = vec![(end, ClusterChange::Nodes(Arc::new(self.members.clone())))];
            let batch =
                LogBatch { incarnation: LogIncarnation::new(1), changes, items: Vec::new(), end };
            self.routing.apply_changes(&batch, &SessionHandles::default(), &Decisions::default())
        }

        fn route(&self, offset: u64, batch: &Arc<Batch>) {
            let position = at(offset);
            let decision = DecisionKey::for_group(position, 0, self.group);
            assert!(self.routing.leave_to_coordinator(&decision, batch));
        }
    }

    /// SHR-3
    #[test]
    fn all_messages_of_a_failed_coordinator_are_taken_over() {
        let (mut nodes, message) = (TwoNodes::new(), batch("m"));
        (10..200_010).for_each(|offset| nodes.route(offset, &message));
        let failed = MembershipRecord::Failed { node: "b".into(), run: RunId::new(2) };
        assert_eq!(nodes.read(300_000, 1, &failed).picks.len(), 200_000);
        assert_eq!(nodes.routing.pending_pick_bytes(), 0);
    }

    /// INV-2: node `a` committed a position past the message, but crashed before it could take over
    /// from `b`.
    #[test]
    fn a_restarted_successor_makes_the_picks_that_its_earlier_run_missed() {
        let (old_run, new_run, committed) = (1, 3, 15);
        let mut nodes = TwoNodes::new();
        let peers = Peers::new(
            "a",
            RunId::new(new_run),
            Members::default(),
            LogOffset::new(committed),
            1000,
        );
        nodes.routing = ClusterRouting::new(Arc::new(peers));
        let heartbeat = MembershipRecord::Heartbeat {
            node: "a".into(),
            commit: LogOffset::new(0),
            tables_written_below: LogOffset::new(0),
        };
        nodes.read(3, old_run, &heartbeat);
        nodes.route(10, &batch("m"));
        nodes.read(20, old_run, &MembershipRecord::Failed { node: "b".into(), run: RunId::new(2) });
        let joined = MembershipRecord::Joined { node: "a".into(), commit: LogOffset::new(0) };
        assert_eq!(nodes.read(30, new_run, &joined).picks.len(), 1);
    }

    #[test]
    fn a_message_uses_memory_until_its_coordinator_has_committed_it() {
        let (mut nodes, payload) = (TwoNodes::new(), "m".repeat(1 << 20));
        (10..13).for_each(|offset| nodes.route(offset, &batch(&payload)));
        assert_eq!(nodes.routing.pending_pick_bytes() >> 20, 3);
        let node = "b".into();
        nodes.read(
            20,
            2,
            &MembershipRecord::Heartbeat {
                node,
                commit: LogOffset::new(12),
                tables_written_below: LogOffset::new(0),
            },
        );
        assert_eq!(nodes.routing.pending_pick_bytes() >> 20, 1);
    }

    #[test]
    fn copies_for_other_nodes_count_their_batch_once() {
        let routing = TwoNodes::new().routing;
        let position = Position { partition: 0, offset: LogOffset::new(10) };
        let entry = QueueEntry {
            source: SourceId { incarnation: LogIncarnation::new(1), position, index: 0 },
            message: MessageRef::new(batch(&"m".repeat(6 << 20)), 0),
            delivery: Delivery { qos: QoS::AtLeastOnce, retain: false },
            subscription_ids: Arc::from([]),
            expires_at_ms: None,
            group: None,
        };
        let client = |number: u32| ClientId::new(&format!("c{number}"));
        // If each copy counted its batch, the total would exceed `REMOTE_MESSAGES_BYTES`.
        for number in 0..200 {
            let (queue, entries) = (QueueKey::Device(client(number)), vec![entry.clone()]);
            assert!(routing.keep(QueueAppend { queue, incarnation: FIRST, entries }).is_empty());
        }
        let subject = DecisionSubject::client(&client(0));
        routing.copy_refused("c0", &DecisionKey { position, index: 0, subject });
        let mut state = routing.state.lock();
        let copies = &mut state.remote_copies;
        assert_eq!(copies.take_client(&client(1)).len(), 1);
        assert!((6..12).contains(&(copies.memory.bytes >> 20)));
        copies.remove_stored(&Members::default(), &SessionHandles::default());
        assert_eq!(copies.memory.bytes, 0);
    }

    #[test]
    fn a_refusal_discards_only_the_refused_copy() {
        let (routing, client) = (TwoNodes::new().routing, ClientId::new("c"));
        let entry = |(offset, index)| QueueEntry {
            source: SourceId { incarnation: LogIncarnation::new(1), position: at(offset), index },
            message: MessageRef::new(batch("m"), 0),
            delivery: Delivery { qos: QoS::AtLeastOnce, retain: false },
            subscription_ids: Arc::from([]),
            expires_at_ms: None,
            group: None,
        };
        let entries = [(10, 0), (11, 0), (11, 1), (11, 3), (12, 1)].map(entry).into();
        let queue = QueueKey::Device(client.clone());
        routing.keep(QueueAppend { queue, incarnation: FIRST, entries });
        let (plain, shared) =
            (DecisionSubject::client(&client), DecisionSubject::group(GroupId::new(7)));
        // Only the first refusal has an effect. The second repeats it, the third names no kept
        // copy, and the fourth is for a shared group.
        for (index, subject) in [(1, plain), (1, plain), (2, plain), (3, shared)] {
            routing.copy_refused("c", &DecisionKey { position: at(11), index, subject });
        }
        let writes = routing.state.lock().remote_copies.take_client(&client);
        let sources = writes[0].append.entries.iter().map(|entry| entry.source);
        let kept: Vec<_> =
            sources.map(|source| (source.position.offset.get(), source.index)).collect();
        assert_eq!(kept, [(10, 0), (11, 0), (11, 3), (12, 1)]);
    }

    /// Without the removal, a Redis failover together with a node failure would undo the move, and
    /// two members would get the message (seed 1601 of the simulation).
    #[test]
    fn a_kept_copy_that_was_moved_is_removed_after_it_is_stored() {
        let routing = TwoNodes::new().routing;
        let entry = QueueEntry {
            source: SourceId { incarnation: LogIncarnation::new(1), position: at(10), index: 0 },
            message: MessageRef::new(batch("m"), 0),
            delivery: Delivery { qos: QoS::ExactlyOnce, retain: false },
            subscription_ids: Arc::from([]),
            expires_at_ms: None,
            group: Some(GroupId::new(7)),
        };
        let member = ClientId::new("member");
        let queue = QueueKey::Device(member.clone());
        routing.keep(QueueAppend {
            queue: queue.clone(),
            incarnation: FIRST,
            entries: vec![entry],
        });
        let from = Arc::new(SourceQueue { queue, incarnation: FIRST, epoch: Some(Epoch::new(5)) });
        let removals = vec![(from, vec![8])];
        routing.entries_moved(&removals, at(11));

        let writes = routing.state.lock().remote_copies.take_client(&member);
        assert_eq!((writes[0].append.entries.len(), &writes[0].removals), (1, &removals));
    }

    /// A log that consists of these batches. It records the offsets of all commits.
    struct FixedLog(std::vec::IntoIter<LogBatch>, Arc<Mutex<Vec<u64>>>);

    impl LogConsumer for FixedLog {
        fn next(&mut self) -> BoxFuture<'_, Result<LogBatch, StorageError>> {
            match self.0.next() {
                Some(batch) => Box::pin(std::future::ready(Ok(batch))),
                None => Box::pin(std::future::pending()),
            }
        }

        fn routed(&mut self, _position: Position) {}

        fn commit(&mut self, position: Position, _state: &mut dyn FnMut() -> Vec<u8>) {
            self.1.lock().push(position.offset.get());
        }
    }

    /// INV-2: a restarted coordinator picks no members until it has read its `Joined` record. If it
    /// committed earlier and crashed again, no node would pick members for the replayed messages.
    #[tokio::test(start_paused = true)]
    async fn a_restarted_node_commits_only_after_it_has_joined() {
        let (old_run, new_run) = (1, 2);
        let peers =
            Peers::new("a", RunId::new(new_run), Members::default(), LogOffset::new(0), 1000);
        let cluster = Arc::new(ClusterRouting::new(Arc::new(peers)));
        let memory = Memory::new(MemoryConfig::default());
        let node = cluster_node(&memory.stores(), cluster);
        let mut members = Members::default();
        let mut joined = |offset: u64, run: u64| {
            members.apply(
                LogOffset::new(offset),
                RunId::new(run),
                &MembershipRecord::Joined { node: "a".into(), commit: LogOffset::new(0) },
            );
            let changes = vec![(at(offset), ClusterChange::Nodes(Arc::new(members.clone())))];
            LogBatch {
                incarnation: LogIncarnation::new(1),
                changes,
                items: Vec::new(),
                end: at(offset + 1),
            }
        };
        let log = vec![joined(10, old_run), joined(20, new_run)];
        let commits = Arc::new(Mutex::new(Vec::new()));
        let log = FixedLog(log.into_iter(), Arc::clone(&commits));
        let progress = Arc::clone(&node.progress);
        let task = node.dispatcher().start(Box::new(log), Vec::new());
        progress.wait_routed(LogOffset::new(21)).await;
        task.abort();
        assert_eq!(*commits.lock(), [21]);
    }

    /// Waiting for the coordinator's commit would take too long: by default, the commit comes at
    /// least five seconds after the pick, and there are no commits while Redis is unavailable.
    #[tokio::test(start_paused = true)]
    async fn a_message_uses_no_memory_once_its_pick_is_in_the_log() {
        let (nodes, message) = (TwoNodes::new(), batch(&"m".repeat(1 << 20)));
        (10..12).for_each(|offset| nodes.route(offset, &message));
        let TwoNodes { routing, members, group } = nodes;
        let routing = Arc::new(routing);
        let memory = Memory::new(MemoryConfig::default());
        let cluster = Arc::clone(&routing);
        let node = cluster_node(&memory.stores(), cluster);
        let picked = |offset| {
            let origin = CopyOrigin::Decided(DecisionKey::for_group(at(offset), 0, group));
            let copy = backlog_copy(&MessageRef::new(batch("m"), 0), origin);
            let to = QueueKey::Device(ClientId::new("member"));
            LogItem::Addressed(AddressedRecord::new(to, FIRST, batch("m"), Arc::from([copy])))
        };
        let items = vec![(at(12), picked(10)), (at(13), picked(11))];
        let heartbeat = vec![(at(14), ClusterChange::Nodes(Arc::new(members)))];
        let log = vec![
            LogBatch {
                incarnation: LogIncarnation::new(1),
                changes: Vec::new(),
                items,
                end: at(14),
            },
            LogBatch {
                incarnation: LogIncarnation::new(1),
                changes: heartbeat,
                items: Vec::new(),
                end: at(15),
            },
        ];
        let progress = Arc::clone(&node.progress);
        let task = node
            .dispatcher()
            .start(Box::new(FixedLog(log.into_iter(), Arc::default())), Vec::new());
        progress.wait_routed(LogOffset::new(15)).await;
        task.abort();
        assert_eq!(routing.pending_pick_bytes(), 0);
    }
}
