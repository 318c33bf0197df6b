//! The groups as one node sees them: writes the requests of its connections to the queue log,
//! passes the replies on, and repeats requests whose replies were lost with an owner.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use parking_lot::Mutex;
use sluice_mqtt::{PacketId, TopicFilter};
use sluice_storage::{
    AppendCallback, BoxFuture, Epoch, GroupLink, GroupNotice, GroupRoster, Lease, LeaseHolder,
    Leases, LogOffset, MemberId, MemberRequest, MessageRef, StorageError, split_part, without_part,
};
use tokio::sync::Notify;
use tokio::time::timeout;

use super::protocol::{Filter, Found, GroupOp, GroupReply, Notice, Op, PagedLease, Query};
use crate::requests::Requests;

/// How long an administrator waits for the statistics of a partition.
const STATISTICS_TIMEOUT: Duration = Duration::from_secs(3);
/// How often a group is asked whether it still has messages that precede those of its parts.
const RELEASE_INTERVAL: Duration = Duration::from_millis(100);
/// Limits the size of that question.
const MAX_ASKED_BYTES: usize = 64 << 10;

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
    /// For each group, the connections that have joined its parts and may not read them yet.
    held: BTreeMap<Filter, BTreeSet<ConnectionId>>,
    /// The connections know the spreads up to this control position.
    announced: LogOffset,
}

/// Clones refer to the same client.
#[derive(Clone)]
pub(crate) struct GroupClient {
    requests: Requests,
    state: Arc<Mutex<State>>,
    roster: Arc<OnceLock<Weak<dyn GroupRoster>>>,
    part_joined: Arc<Notify>,
}

impl GroupClient {
    pub(crate) fn new(requests: Requests) -> Self {
        Self {
            requests,
            state: Arc::default(),
            roster: Arc::default(),
            part_joined: Arc::default(),
        }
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

    /// Tells the connections of new parts, and lets them read those whose groups have no earlier
    /// messages for them. All messages that were matched below `routed` must be in the queue logs.
    /// Returns when it should be called again.
    pub(crate) async fn serve_parts(&self, routed: LogOffset) {
        let spreads = self.requests.control().spreads();
        if std::mem::replace(&mut self.state.lock().announced, spreads.since(None))
            != spreads.since(None)
        {
            let connections = Vec::from_iter(self.state.lock().connections.keys().cloned());
            for id in connections {
                self.notify(&id, &Filter::default(), GroupNotice::Spread);
                tokio::task::coop::consume_budget().await;
            }
        }
        let held = std::mem::take(&mut self.state.lock().held);
        let release = |(group, connections): (Filter, BTreeSet<ConnectionId>)| async move {
            let since = TopicFilter::new(&group).map(|group| self.spread_since(&group));
            let held = match since.is_ok_and(|since| since <= routed) {
                true => self.release(&group, connections).await,
                false => connections,
            };
            let state = &mut *self.state.lock();
            for id in held.into_iter().filter(|id| state.connections.contains_key(id)) {
                state.held.entry(Arc::clone(&group)).or_default().insert(id);
            }
        };
        join_all(held.into_iter().map(release)).await;
        timeout(RELEASE_INTERVAL, self.part_joined.notified()).await.ok();
    }

    fn spread_since(&self, group: &TopicFilter) -> LogOffset {
        self.requests.control().spreads().since(Some(group))
    }

    /// Returns the connections that must wait longer.
    async fn release(
        &self,
        group: &Filter,
        mut held: BTreeSet<ConnectionId>,
    ) -> BTreeSet<ConnectionId> {
        let longest = held.iter().map(|(member, _)| member.client_id.len()).max().unwrap_or(0);
        let all = Vec::from_iter(held.iter().cloned());
        for asked in all.chunks((MAX_ASKED_BYTES / (longest + size_of::<MemberId>())).max(1)) {
            let members = asked.iter().map(|(member, _)| member.clone()).collect();
            let op = GroupOp(Op::Earlier { group: Arc::clone(group), members });
            let answer =
                self.requests.ask::<Vec<Option<u64>>>(self.requests.partition_of(group), &op);
            let Ok(Ok((ends, _))) = timeout(STATISTICS_TIMEOUT, answer).await else { break };
            for (id, end) in asked.iter().zip(ends).filter_map(|(id, end)| Some((id, end?))) {
                held.remove(id);
                self.notify(id, group, GroupNotice::Drained { end });
            }
        }
        held
    }

    fn notify(&self, id: &ConnectionId, group: &Filter, notice: GroupNotice) {
        let holder = self.state.lock().connections.get(id).and_then(|it| it.holder.upgrade());
        if let Some(holder) = holder {
            holder.notify(group, notice);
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

/// Adds up the backlogs of each group's parts.
fn by_group(answers: impl IntoIterator<Item = Found>) -> BTreeMap<Filter, u64> {
    let mut sums = BTreeMap::new();
    for (name, backlog) in answers.into_iter().flatten() {
        *sums.entry(without_part(&name).into()).or_default() += backlog;
    }
    sums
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

    fn parts(&self, group: &str) -> Vec<Arc<str>> {
        let spreads = self.requests.control().spreads();
        if spreads.is_empty() {
            return Vec::new();
        }
        TopicFilter::new(group).map_or(Vec::new(), |group| spreads.parts(&group))
    }

    fn backlogs(&self) -> BoxFuture<'_, BTreeMap<Arc<str>, u64>> {
        let answers = self.ask_all(Query::Backlogs).into_iter();
        let answers = join_all(
            answers.map(|answer| async { timeout(STATISTICS_TIMEOUT, answer).await.ok()?.ok() }),
        );
        Box::pin(async { by_group(answers.await.into_iter().flatten()) })
    }

    fn busy_groups(&self) -> BoxFuture<'_, Result<BTreeMap<Arc<str>, u64>, StorageError>> {
        let answers = try_join_all(self.ask_all(Query::Backlogs));
        Box::pin(async { Ok(by_group(answers.await?)) })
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
        let joins = matches!(request, MemberRequest::Join { membership: Some(_), .. });
        let requests = &self.client.requests;
        requests.send(requests.partition_of(group), &op(&self.id, group, request));
        if joins && let Some((whole, _)) = split_part(group) {
            self.client.state.lock().held.entry(whole.into()).or_default().insert(self.id.clone());
            self.client.part_joined.notify_one();
        }
    }

    fn parts(&self, group: &str) -> Vec<Arc<str>> {
        self.client.parts(group)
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
