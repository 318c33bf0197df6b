//! The groups as one node sees them: writes the requests of its connections to the queue log,
//! passes the replies on, and repeats requests whose replies were lost with an owner.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use parking_lot::Mutex;
use sluice_mqtt::PacketId;
use sluice_storage::{
    AppendCallback, BoxFuture, Epoch, GroupLink, GroupNotice, GroupRoster, Lease, LeaseHolder,
    Leases, MemberId, MemberRequest, MessageRef, StorageError,
};
use tokio::time::timeout;

use super::protocol::{Filter, Found, GroupOp, GroupReply, Notice, Op, PagedLease, Query};
use crate::requests::Requests;

/// How long an administrator waits for the statistics of a partition.
const STATISTICS_TIMEOUT: Duration = Duration::from_secs(3);

type ConnectionId = (MemberId, Epoch);

/// A connection waits for at most one reply of each kind from a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Awaited {
    Joined,
    Page,
}

struct Connection {
    link_number: u64,
    holder: Weak<dyn LeaseHolder>,
    unanswered: BTreeMap<(Filter, Awaited), MemberRequest>,
}

#[derive(Default)]
struct State {
    connections: BTreeMap<ConnectionId, Connection>,
    /// Numbers the links.
    last_number: u64,
}

/// Clones refer to the same client.
#[derive(Clone)]
pub(crate) struct GroupClient {
    requests: Requests,
    state: Arc<Mutex<State>>,
    roster: Arc<OnceLock<Weak<dyn GroupRoster>>>,
}

impl GroupClient {
    pub(crate) fn new(requests: Requests) -> Self {
        Self { requests, state: Arc::default(), roster: Arc::default() }
    }

    /// `None` until the tables are loaded.
    pub(crate) fn roster(&self) -> Option<Arc<dyn GroupRoster>> {
        self.roster.get()?.upgrade()
    }

    /// Handles a reply. `messages` are its payloads.
    pub(crate) fn receive(&self, reply: GroupReply, messages: Vec<MessageRef>) {
        let GroupReply { group, member, epoch, notice } = reply;
        let notice = with_messages(notice, messages);
        let mut state = self.state.lock();
        let Some(connection) = state.connections.get_mut(&(member, epoch)) else { return };
        connection.answered(&group, &notice);
        let holder = Weak::clone(&connection.holder);
        drop(state);
        if let Some(holder) = holder.upgrade() {
            holder.notify(&group, notice);
        }
    }

    /// Repeats the unanswered requests to a partition, because replies may have been lost.
    pub(crate) fn owner_announced(&self, partition: u32) {
        // The lock keeps a repeat from following a newer request.
        for (id, connection) in &self.state.lock().connections {
            for ((group, _), request) in &connection.unanswered {
                if self.requests.partition_of(group) == partition {
                    self.requests.send(partition, &op(id, group, request.clone()));
                }
            }
        }
    }

    fn ask_all(
        &self,
        query: Query,
    ) -> Vec<impl Future<Output = Result<Found, StorageError>> + use<>> {
        let op = GroupOp(Op::Query(query));
        let partitions = 0..self.requests.partitions();
        let answers = partitions.map(|partition| self.requests.ask::<Found>(partition, &op));
        answers.map(|answer| async { Ok(answer.await?.0) }).collect()
    }
}

fn op(id: &ConnectionId, group: &Filter, request: MemberRequest) -> GroupOp {
    let (member, epoch) = id.clone();
    GroupOp(Op::Request { group: Arc::clone(group), member, epoch, request })
}

impl Connection {
    fn requested(&mut self, group: &Filter, request: &MemberRequest) {
        let awaited = match request {
            MemberRequest::Join { .. } => Awaited::Joined,
            MemberRequest::Read { .. } => Awaited::Page,
            MemberRequest::Close { .. } => return self.unanswered.clear(),
            _ => return,
        };
        self.unanswered.insert((Arc::clone(group), awaited), request.clone());
    }

    fn answered(&mut self, group: &Filter, notice: &GroupNotice) {
        for awaited in [Awaited::Joined, Awaited::Page] {
            let key = (Arc::clone(group), awaited);
            if self.unanswered.get(&key).is_some_and(|known| answers(notice, known)) {
                self.unanswered.remove(&key);
            }
        }
    }
}

fn answers(notice: &GroupNotice, request: &MemberRequest) -> bool {
    match (notice, request) {
        (GroupNotice::Joined { serial, .. }, MemberRequest::Join { serial: asked, .. }) => {
            serial == asked
        }
        (GroupNotice::Joined { numbers, .. }, MemberRequest::Read { from, .. }) => {
            *from < numbers.start
        }
        (GroupNotice::Page { numbers, .. }, MemberRequest::Read { from, .. }) => {
            numbers.contains(from)
        }
        _ => false,
    }
}

fn with_messages(notice: Notice, messages: Vec<MessageRef>) -> GroupNotice {
    match notice {
        Notice::Joined { serial, numbers, packet_ids } => {
            let packet_ids = packet_ids.into_iter().filter_map(PacketId::new).collect();
            GroupNotice::Joined { serial, numbers, packet_ids }
        }
        Notice::Page { numbers, end, resumed_below, leases } => {
            let lease = |(PagedLease { number, exchange, expires_at_ms }, message)| Lease {
                number,
                message,
                delivery: exchange.delivery.get(),
                packet_id: exchange.packet_id.and_then(PacketId::new),
                subscription_id: exchange.subscription_id,
                expires_at_ms,
                is_resumed: number < resumed_below,
                has_pubrec: exchange.has_pubrec,
            };
            let leases = leases.into_iter().zip(messages).map(lease).collect();
            GroupNotice::Page { numbers, end, leases }
        }
    }
}

impl Leases for GroupClient {
    fn link(
        &self,
        member: MemberId,
        epoch: Epoch,
        holder: Weak<dyn LeaseHolder>,
    ) -> Arc<dyn GroupLink> {
        let mut state = self.state.lock();
        state.last_number += 1;
        let (id, number) = ((member, epoch), state.last_number);
        let connection = Connection { link_number: number, holder, unanswered: BTreeMap::new() };
        state.connections.insert(id.clone(), connection);
        Arc::new(Link { client: self.clone(), id, number })
    }

    fn backlogs(&self) -> BoxFuture<'_, BTreeMap<Arc<str>, u64>> {
        let answers = self.ask_all(Query::Backlogs).into_iter();
        let answers = join_all(
            answers.map(|answer| async { timeout(STATISTICS_TIMEOUT, answer).await.ok()?.ok() }),
        );
        Box::pin(async { answers.await.into_iter().flatten().flatten().collect() })
    }

    fn busy_groups(&self) -> BoxFuture<'_, Result<BTreeMap<Arc<str>, u64>, StorageError>> {
        let answers = try_join_all(self.ask_all(Query::Backlogs));
        Box::pin(async { Ok(answers.await?.into_iter().flatten().collect()) })
    }

    fn set_roster(&self, roster: Weak<dyn GroupRoster>) {
        self.roster.get_or_init(|| roster);
    }
}

struct Link {
    client: GroupClient,
    id: ConnectionId,
    number: u64,
}

impl GroupLink for Link {
    fn send(&self, group: &Arc<str>, request: MemberRequest) {
        if let Some(connection) = self.client.state.lock().connections.get_mut(&self.id) {
            connection.requested(group, &request);
        }
        let requests = &self.client.requests;
        requests.send(requests.partition_of(group), &op(&self.id, group, request));
    }

    fn store(
        &self,
        group: &Arc<str>,
        request: MemberRequest,
        callback: Arc<dyn AppendCallback>,
        append_id: u64,
    ) {
        let requests = &self.client.requests;
        let stored = Box::new(move |outcome| callback.on_complete(append_id, outcome));
        requests.store(requests.partition_of(group), &op(&self.id, group, request), stored);
    }

    fn find_groups(&self) -> BoxFuture<'_, Result<Vec<Arc<str>>, StorageError>> {
        let answers = try_join_all(self.client.ask_all(Query::GroupsOf(self.id.0.clone())));
        Box::pin(async {
            Ok(answers.await?.into_iter().flatten().map(|(group, _)| group).collect())
        })
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        let connections = &mut self.client.state.lock().connections;
        if connections.get(&self.id).is_some_and(|known| known.link_number == self.number) {
            connections.remove(&self.id);
        }
    }
}
