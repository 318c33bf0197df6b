//! Sends retained messages to new subscribers (OUT-2, docs/decisions/022).
//!
//! A connection has at most one task for this. It handles SUBSCRIBE packets in order, and sends as
//! fast as the client reads. Messages for the queue of a persistent session go through the log. A
//! replay fills the queue only up to a limit, so that it never displaces *live* (newly published)
//! messages.
//!
//! The copies for a tenant's client count towards that tenant's rates, and wait for them. Those that
//! go through the log also pass the gate.
//!
//! A long replay is split into short steps, and only a few such steps run at the same time, so that
//! replays do not delay other connections.

use std::sync::Arc;

use sluice_delivery::{HandleId, Outgoing, RetainedSender};
use sluice_events::system_topics::SystemTopics;
use sluice_mqtt::{Delivery, QoS, SubscriptionOptions, TopicFilter};
use sluice_routing::{RateLimits, RetainedTable, Router, Subscriptions};
use sluice_storage::{LogOffset, MessageRef, Position};
use sluice_telemetry::task;
use tokio::sync::{Semaphore, SemaphorePermit};

use super::replay_queue::{QueueFiller, QueueTarget, RetainedCopy, size};
use crate::client::conn::Conn;
use crate::client::replays::ReplayRequest;
use crate::dependencies::Dependencies;
use crate::publish::flow::FlowControl;
use crate::state::quotas::checks::TenantQuotas;

/// A replay counts as short until it has found this many messages. After that, each of its steps
/// needs a permit, which limits how many steps run at the same time.
const SHORT_REPLAY: usize = 1024;
/// Each search for a page counts as this many messages towards [`SHORT_REPLAY`], even if it finds
/// none.
const SEARCH_COST: usize = 16;

/// Starts the replay tasks, and contains the state that they share.
pub(super) struct Replayer {
    replay_permits: Semaphore,
    retained: Arc<RetainedTable>,
    system_topics: Arc<SystemTopics>,
    subscriptions: Arc<Subscriptions>,
    router: Router,
    target: Arc<QueueTarget>,
    limits: Arc<RateLimits>,
    quotas: Arc<TenantQuotas>,
}

impl Replayer {
    pub(super) fn new(
        dependencies: &Dependencies,
        quotas: &Arc<TenantQuotas>,
        flow: &Arc<FlowControl>,
    ) -> Arc<Self> {
        Arc::new(Self {
            replay_permits: replay_permits(),
            retained: Arc::clone(&dependencies.retained),
            system_topics: Arc::clone(&dependencies.system_topics),
            subscriptions: Arc::clone(&dependencies.subscriptions),
            router: dependencies.router.clone(),
            target: QueueTarget::new(dependencies, flow, &quotas.storage),
            limits: Arc::clone(&dependencies.limits),
            quotas: Arc::clone(quotas),
        })
    }

    /// Sends the retained messages for these filters, once the replays for earlier SUBSCRIBEs are
    /// done. `sender` was created before the subscriptions took effect, so that the outbox knows
    /// which topics the client has already received live. `stored` is the position of their rows.
    pub(super) fn replay(
        self: &Arc<Self>,
        conn: &Arc<Conn>,
        handle_id: HandleId,
        filters: Vec<TopicFilter>,
        sender: RetainedSender,
        stored: Position,
    ) {
        let since = self.router.local().map_or(stored, |local| local.log.end(0)).offset;
        let sender = Arc::new(sender);
        let request = |filter: TopicFilter| {
            let entry = self.subscriptions.get(handle_id, &filter);
            let subscription_id = entry.and_then(|entry| entry.options.subscription_id);
            ReplayRequest { filter, subscription_id, sender: Arc::clone(&sender), since }
        };
        let requests: Vec<_> = filters.into_iter().map(request).collect();
        if conn.replays.add(requests.into_iter()) {
            // A replay task is already running, and will also handle these filters.
            return;
        }
        let replay =
            ReplayTask { shared: Arc::clone(self), conn: Arc::clone(conn), handle_id, work: 0 };
        task::spawn("retained replay", replay.run());
    }
}

/// Creates a semaphore that limits how many long replays use a CPU at the same time (see
/// [`SHORT_REPLAY`]). Half of the processors stay free for everything else.
fn replay_permits() -> Semaphore {
    let processors = std::thread::available_parallelism().map_or(1, usize::from);
    Semaphore::new((processors / 2).max(1))
}

/// The replay task of one connection.
struct ReplayTask {
    shared: Arc<Replayer>,
    conn: Arc<Conn>,
    handle_id: HandleId,
    /// The cost of the replay so far; see [`SHORT_REPLAY`].
    work: usize,
}

impl ReplayTask {
    async fn run(mut self) {
        let conn = Arc::clone(&self.conn);
        tokio::select! {
            biased;
            _ = conn.ended() => conn.replays.clear(),
            () = self.send_all() => {}
        }
    }

    async fn send_all(&mut self) {
        let mut filler = QueueFiller::new(&self.shared.target, &self.conn, self.handle_id);
        loop {
            if self.conn.replays.len() == 0 {
                // Finish pending appends before this task ends: the next task would not count them
                // when it checks the queue for space.
                filler.store_all().await;
            }
            let Some(request) = self.conn.replays.next() else { return };
            self.send_matching(&request, &mut filler).await;
        }
    }

    async fn send_matching(&mut self, request: &ReplayRequest, filler: &mut QueueFiller) {
        let before = match &self.shared.router {
            Router::Local(local) => {
                local.progress.wait_routed(request.since).await;
                LogOffset::MAX
            }
            Router::Cluster(cluster) => {
                cluster.wait_for_retained(request.since).await;
                // The table can be ahead of the live messages, which bring the newer values.
                request.since
            }
        };
        self.send_broker_state(request).await;
        let filter = &request.filter;
        let mut from = None;
        loop {
            let permit = self.work_permit().await;
            let (page, next) =
                self.shared.retained.page_before(Some(filter.plain()), from.as_ref(), before);
            drop(permit);
            self.work += SEARCH_COST + page.len();
            let Some(options) = self.subscription(filter) else { return };
            if !self.send_page(request, options, page, filler).await {
                return;
            }
            let Some(next) = next else { return };
            from = Some(next);
        }
    }

    /// Sends the latest message of each matching `$SYS/broker` topic. The throughput quota does not
    /// apply to these messages.
    async fn send_broker_state(&self, request: &ReplayRequest) {
        let filter = &request.filter;
        let state = self.shared.system_topics.state(filter.plain());
        if state.is_empty() || self.subscription(filter).is_none() {
            return;
        }
        let delivery = Delivery { qos: QoS::AtMostOnce, retain: true };
        let copies: Vec<RetainedCopy> =
            state.into_iter().map(|message| (message, delivery)).collect();
        let subscription_ids: Vec<u32> = request.subscription_id.into_iter().collect();
        self.send(request, &copies, &subscription_ids).await;
    }

    /// Returns the current subscription, which the client may have replaced. Returns `None` if it
    /// was deleted, after which nothing more is sent (MQTT-3.10.4-2).
    fn subscription(&self, filter: &TopicFilter) -> Option<SubscriptionOptions> {
        self.shared.subscriptions.get(self.handle_id, filter).map(|entry| entry.options)
    }

    /// Waits for a permit for one step of work. The caller must not wait for anything else while it
    /// holds the permit. Short replays need no permit, so that clients that connect at the same
    /// time do not wait for each other.
    async fn work_permit(&self) -> Option<SemaphorePermit<'_>> {
        if self.work < SHORT_REPLAY {
            return None;
        }
        tokio::task::yield_now().await;
        // The semaphore is never closed.
        self.shared.replay_permits.acquire().await.ok()
    }

    /// Sends one page. Returns `false` if the replay of this filter has to end.
    async fn send_page(
        &self,
        request: &ReplayRequest,
        options: SubscriptionOptions,
        page: Vec<MessageRef>,
        filler: &mut QueueFiller,
    ) -> bool {
        // No Local (MQTT-3.8.3-3) also applies to the client's own retained messages.
        let is_own =
            |message: &MessageRef| message.batch().publisher().client_id == self.conn.client_id;
        let copy = |message: MessageRef| {
            let delivery = options.delivery(message.view().qos, true);
            // RETAIN is set regardless of Retain As Published (MQTT-3.3.1-8, RET-2).
            (message, Delivery { retain: true, ..delivery })
        };
        let mut copies: Vec<RetainedCopy> = page
            .into_iter()
            .filter(|message| !options.excludes(|| is_own(message)))
            .map(copy)
            .collect();
        let allowed = self.reserve_quota(copies.len()).await;
        let is_quota_exhausted = allowed < copies.len();
        copies.truncate(allowed);
        let is_queued =
            |(_, delivery): &RetainedCopy| self.conn.persistent && delivery.qos.is_acknowledged();
        let subscription_ids: Arc<[u32]> = request.subscription_id.into_iter().collect();
        while !copies.is_empty() {
            let count = self.shared.quotas.admit_copies(&self.conn, copies.iter().map(size)).await;
            let (queued, unqueued): (Vec<RetainedCopy>, Vec<RetainedCopy>) =
                copies.drain(..count).partition(is_queued);
            if !self.send(request, &unqueued, &subscription_ids).await
                || !self.enqueue(request, &queued, &subscription_ids, filler).await
            {
                return false;
            }
        }
        !is_quota_exhausted
    }

    /// Returns how many of the copies the throughput quota allows. Retained messages count towards
    /// it when they are sent to a new subscription (QUO-4). If the quota is exhausted, the replay
    /// ends early, and nothing is counted as dropped (QUO-5).
    async fn reserve_quota(&self, copies: usize) -> usize {
        match self.shared.limits.throughput.enabled() {
            None => copies,
            Some(quota) => quota.reserve_up_to(copies as u64).await.available() as usize,
        }
    }

    /// Sends messages as fast as the client reads them. Returns `false` if the replay of this
    /// filter has to end.
    async fn send(
        &self,
        request: &ReplayRequest,
        mut copies: &[RetainedCopy],
        subscription_ids: &[u32],
    ) -> bool {
        while let Some((_, next)) = copies.first() {
            if !self.conn.outbox.ready(next.qos.is_acknowledged()).await {
                // The connection is about to end, which also ends this task.
                std::future::pending::<()>().await;
            }
            let _permit = self.work_permit().await;
            if self.subscription(&request.filter).is_none() {
                return false;
            }
            let outgoing = copies.iter().map(|(message, delivery)| Outgoing {
                batch: message.batch(),
                index: message.index(),
                delivery: *delivery,
                subscription_ids,
                quota_charged: true,
                group: None,
            });
            let sent = request.sender.offer(outgoing);
            copies = &copies[sent..];
        }
        true
    }

    /// Appends messages to the session's queue as space becomes available. Returns `false` if the
    /// replay of this filter has to end.
    async fn enqueue(
        &self,
        request: &ReplayRequest,
        mut copies: &[RetainedCopy],
        subscription_ids: &Arc<[u32]>,
        filler: &mut QueueFiller,
    ) -> bool {
        while !copies.is_empty() {
            let (count, ticket) = filler.admit(copies).await;
            let permit = self.work_permit().await;
            if self.subscription(&request.filter).is_none() {
                return false;
            }
            let appended = filler.append(request, &copies[..count], subscription_ids);
            copies = &copies[appended..];
            drop(permit);
            filler.return_when_queued(ticket).await;
        }
        true
    }
}
