//! The task that serves one replay on one connection. It holds one step of the history in memory.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use sluice_delivery::{HandleId, Outgoing};
use sluice_mqtt::codec::{ForwardedProperty, forwarded_properties, put_forwarded_property};
use sluice_mqtt::mount::Mount;
use sluice_mqtt::{
    PacketId, QoS, ReasonCode, ReplayOffset, SubscriptionOptions, TopicFilter, matches,
};
use sluice_routing::{RateLimits, SubscriptionRow, Subscriptions};
use sluice_storage::{
    BatchBuilder, Cursor, HistoryError, MessageRef, MessageView, PastMessage, Selector,
};
use sluice_telemetry::{CountGuard, Throttle, metrics};
use tokio::time::{Instant, sleep, timeout};

use super::bookmark::{Bookmark, first_ms};
use super::catalog::{Catalog, ReplayPermit, requested_offset};
use super::pace::next_burst;
use super::progress::Progress;
use crate::client::conn::{Conn, EndReason};
use crate::dependencies::Dependencies;
use crate::row::subscriptions::subscription_row;
use crate::state::events::Events;
use crate::state::registry::Registry;
use crate::state::tables::TableWriter;
use crate::subscribe::denial::Denial;

/// At the end of the history, new messages accumulate for this long, so that one read gets many.
const FOLLOW_PAUSE: Duration = Duration::from_millis(5);
/// While it catches up, a replay rests for as long as each step took, which leaves CPU time to live
/// messages. A longer step than this has mostly waited for the client or for storage.
const MAX_REST: Duration = Duration::from_millis(5);
/// How often a waiting replay checks whether it may, or must not, continue.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// How often the position of a persistent session is stored while it acknowledges messages.
const SAVE_INTERVAL: Duration = Duration::from_secs(2);
/// The same without messages. The position must still keep ahead of the deletion of old history.
const IDLE_SAVE_INTERVAL: Duration = Duration::from_mins(1);
/// How long the end of a connection waits for the position to be stored.
const LAST_SAVE_TIMEOUT: Duration = Duration::from_secs(1);

static READ_ERROR_LOG: Throttle = Throttle::per_minute();
static OVERTAKEN_LOG: Throttle = Throttle::per_minute();

/// The components that all replay tasks use.
pub(super) struct Shared {
    catalog: Arc<Catalog>,
    subscriptions: Arc<Subscriptions>,
    registry: Arc<Registry>,
    events: Arc<Events>,
    limits: Arc<RateLimits>,
    tables: TableWriter,
}

impl Shared {
    pub(super) fn new(
        dependencies: &Dependencies,
        catalog: &Arc<Catalog>,
        registry: &Arc<Registry>,
        events: &Arc<Events>,
    ) -> Arc<Self> {
        Arc::new(Self {
            catalog: Arc::clone(catalog),
            subscriptions: Arc::clone(&dependencies.subscriptions),
            registry: Arc::clone(registry),
            events: Arc::clone(events),
            limits: Arc::clone(&dependencies.limits),
            tables: TableWriter::new(dependencies),
        })
    }

    /// Serves the subscription until the connection ends. Without a permit, it waits for one.
    /// Cancel safe: yes.
    pub(super) async fn serve(
        self: Arc<Self>,
        conn: Arc<Conn>,
        handle: HandleId,
        filter: TopicFilter,
        permit: Option<ReplayPermit>,
    ) {
        // The packet IDs of the session's queue are unknown until it is attached.
        let Ok(()) = conn.attached().await else { return };
        let Bookmark { offset, cursor } = tokio::select! {
            biased;
            _ = conn.ended() => return,
            bookmark = self.bookmark(conn.mount(), handle, &filter) => bookmark,
        };
        let progress = Mutex::new(Progress::new(cursor));
        let replay = Replay { shared: &self, conn: &conn, handle, filter, offset, progress };
        tokio::select! {
            biased;
            _ = conn.ended() => {}
            () = replay.save_periodically(), if conn.persistent => {}
            () = replay.run(permit) => {}
        }
        if conn.persistent {
            drop(timeout(LAST_SAVE_TIMEOUT, replay.save(replay.acknowledged().0)).await);
        }
    }

    async fn bookmark(&self, mount: &Mount, handle: HandleId, filter: &TopicFilter) -> Bookmark {
        if let Some(stored) = Bookmark::load(&self.subscriptions, handle, filter) {
            return stored;
        }
        // The subscription is older than this history, so even `latest` needs all of it.
        let offset = requested_offset(filter, None).ok().flatten().unwrap_or(ReplayOffset::Latest);
        loop {
            match self.catalog.seek(mount, filter, ReplayOffset::Earliest).await {
                Ok(cursor) => return Bookmark { offset, cursor },
                Err(_) => sleep(CHECK_INTERVAL).await,
            }
        }
    }
}

/// Why a replay has stopped following the history.
enum Interruption {
    /// The operator has changed the stream or the history, or the subscription is gone.
    Changed,
    Denied(Denial),
    /// The history has deleted messages that the replay had not read. It now begins here.
    Overtaken(Cursor),
}

impl From<Denial> for Interruption {
    fn from(denial: Denial) -> Self {
        Self::Denied(denial)
    }
}

struct Replay<'a> {
    shared: &'a Shared,
    conn: &'a Arc<Conn>,
    handle: HandleId,
    filter: TopicFilter,
    offset: ReplayOffset,
    progress: Mutex<Progress>,
}

impl Replay<'_> {
    async fn run(&self, mut permit: Option<ReplayPermit>) {
        let mut reported = None;
        while self.options().is_some() {
            let Err(interruption) = self.follow(permit.take()).await;
            match interruption {
                Interruption::Changed => reported = None,
                Interruption::Overtaken(oldest) => return self.end_as_overtaken(oldest),
                Interruption::Denied(denial) => {
                    if reported.replace(denial) != Some(denial) {
                        let text = format!("the replay is paused: {}", denial.text());
                        let events = &self.shared.events;
                        events.record_denial(self.conn, Some(&self.filter), denial.code(), &text);
                    }
                    sleep(CHECK_INTERVAL).await;
                }
            }
        }
    }

    async fn follow(&self, permit: Option<ReplayPermit>) -> Result<Infallible, Interruption> {
        let Shared { catalog, limits, .. } = self.shared;
        let topics = self.topics()?;
        let history = catalog.history(self.conn.mount(), &self.filter);
        let _permit = permit.map_or_else(|| catalog.permit(&self.conn.client_id), Ok)?;
        let _counted = CountGuard::new(&metrics::REPLAYS);
        let mut next_id = PacketId::MIN;
        loop {
            // A step may come from a cache, without any wait.
            tokio::task::yield_now().await;
            let started = Instant::now();
            let selector = self.selector(&topics, self.check(&topics)?);
            let from = self.progress.lock().sent().clone();
            let mut step = match history.read(&from, None, &selector).await {
                Ok(step) => step,
                Err(error) => return Err(self.read_failed(error).await),
            };
            while !step.messages.is_empty() {
                let count = next_burst(limits, &self.conn.client_id, &step.messages).await;
                let next = step.messages.drain(..count);
                let has_properties = self.conn.version.is_v5();
                let with_origin = |past| with_origin(past, self.conn.mount());
                let burst: Vec<_> =
                    if has_properties { next.map(with_origin).collect() } else { next.collect() };
                self.send(&burst, &topics, &mut next_id).await?;
                tokio::task::yield_now().await;
            }
            self.progress.lock().advance_to(step.next.clone());
            if step.is_last {
                sleep(FOLLOW_PAUSE).await;
                let mut has_more = history.wait(&step.next);
                while timeout(CHECK_INTERVAL, &mut has_more).await.is_err() {
                    self.check(&topics)?;
                }
            } else {
                sleep(started.elapsed().min(MAX_REST)).await;
            }
        }
    }

    /// The filter for the replay's messages, without the mount.
    fn topics(&self) -> Result<TopicFilter, Denial> {
        let mount = self.conn.mount();
        let own = mount.own_filter(&self.filter).ok_or(Denial::OutsideMount)?;
        self.shared.catalog.topics(mount, &own)
    }

    fn options(&self) -> Option<SubscriptionOptions> {
        Some(self.shared.subscriptions.get(self.handle, &self.filter)?.options)
    }

    /// Returns the subscription's current options, if it may still replay `topics`.
    fn check(&self, topics: &TopicFilter) -> Result<SubscriptionOptions, Interruption> {
        let is_unchanged = self.topics().as_ref() == Ok(topics);
        self.options().filter(|_| is_unchanged).ok_or(Interruption::Changed)
    }

    /// The outbox checks the client's topic rules again when it sends a message.
    fn selector(&self, topics: &TopicFilter, options: SubscriptionOptions) -> Selector {
        let (topics, conn) = (topics.clone(), Arc::clone(self.conn));
        // Older messages on a tenant's topics belong to someone else.
        let tenant = conn.grant.as_ref().and_then(|grant| grant.tenant());
        let first_ms = first_ms(self.offset).max(tenant.map_or(0, |tenant| tenant.created_ms()));
        Arc::new(move |batch, message| {
            let own_topic = conn.mount().own_topic(message.topic);
            batch.received_at_ms() >= first_ms
                && own_topic.is_some_and(|topic| matches(topics.as_str(), topic))
                && !options.excludes(|| batch.publisher().client_id == conn.client_id)
                && conn.outbox.may_receive(message.topic)
        })
    }

    async fn read_failed(&self, error: HistoryError) -> Interruption {
        match error {
            // Without a new position, the client would be disconnected again for the same messages.
            HistoryError::Gone => match self
                .shared
                .catalog
                .seek(self.conn.mount(), &self.filter, ReplayOffset::Earliest)
                .await
            {
                Ok(oldest) => Interruption::Overtaken(oldest),
                Err(denial) => denial.into(),
            },
            HistoryError::Off => Denial::NoHistory.into(),
            HistoryError::Storage(error) => {
                if let Some(suppressed) = READ_ERROR_LOG.ready() {
                    let client_id = self.conn.client_id.as_str();
                    tracing::warn!(client_id, %error, suppressed, "cannot read a replay; will retry");
                }
                Denial::HistoryUnavailable.into()
            }
        }
    }

    /// Sends messages as fast as the client takes them.
    async fn send(
        &self,
        mut messages: &[PastMessage],
        topics: &TopicFilter,
        next_id: &mut PacketId,
    ) -> Result<(), Interruption> {
        let outbox = &self.conn.outbox;
        loop {
            let (sent, awaited) = self.offer(messages, self.check(topics)?, next_id);
            messages = &messages[sent..];
            if messages.is_empty() {
                return Ok(());
            }
            drop(match awaited {
                Some(id) => timeout(CHECK_INTERVAL, outbox.acknowledged(id)).await,
                None => timeout(CHECK_INTERVAL, outbox.ready_for_replay(*next_id)).await,
            });
        }
    }

    /// Returns how many messages the outbox has taken and, if the window is full, the ID to wait for.
    fn offer(
        &self,
        messages: &[PastMessage],
        options: SubscriptionOptions,
        next_id: &mut PacketId,
    ) -> (usize, Option<PacketId>) {
        let outbox = &self.conn.outbox;
        let mut progress = self.progress.lock();
        let oldest = progress.settle(|id| outbox.is_in_flight(id));
        let mut copies = messages.iter().take(progress.free_window()).map(|past| {
            let view = past.message.view();
            Outgoing {
                batch: past.message.batch(),
                index: past.message.index(),
                delivery: options.delivery(view.qos.min(QoS::AtLeastOnce), view.retain),
                subscription_ids: options.subscription_id.as_slice(),
                quota_charged: true,
                group: None,
            }
        });
        let requested = self.shared.subscriptions.requested(self.handle, &self.filter);
        let packet_ids = outbox.offer_replayed(&mut copies, requested.as_ref(), next_id);
        for (past, packet_id) in messages.iter().zip(&packet_ids) {
            progress.add_message(past.id, *packet_id);
        }
        (packet_ids.len(), oldest.filter(|_| progress.free_window() == 0))
    }

    /// Closing the connection is the only way to tell any MQTT client that it has missed messages.
    fn end_as_overtaken(&self, oldest: Cursor) {
        self.progress.lock().skip_deleted(oldest);
        metrics::REPLAYS_OVERTAKEN.inc();
        let cause = "the history has deleted messages that its replay had not reached";
        if let Some(suppressed) = OVERTAKEN_LOG.ready() {
            let (client_id, filter) = (self.conn.client_id.as_str(), self.filter.as_str());
            tracing::warn!(client_id, filter, suppressed, "disconnecting client: {cause}");
        }
        self.conn.end_because(EndReason::Server(ReasonCode::ImplementationSpecificError), cause);
    }

    fn acknowledged(&self) -> (Cursor, u64) {
        let mut progress = self.progress.lock();
        progress.settle(|id| self.conn.outbox.is_in_flight(id));
        progress.acknowledged()
    }

    async fn save_periodically(&self) {
        let (mut saved_messages, mut saved_at) = (0, Instant::now());
        loop {
            sleep(SAVE_INTERVAL).await;
            let (cursor, messages) = self.acknowledged();
            let is_due = messages != saved_messages || saved_at.elapsed() >= IDLE_SAVE_INTERVAL;
            if is_due && self.save(cursor).await {
                (saved_messages, saved_at) = (messages, Instant::now());
            }
        }
    }

    /// Returns whether the position is stored. The session's lock keeps the row from restoring a
    /// subscription that has just been deleted.
    async fn save(&self, cursor: Cursor) -> bool {
        let Conn { client_id, incarnation, epoch, .. } = &**self.conn;
        let locked = self.shared.registry.lock(client_id).await;
        let entry = self.shared.subscriptions.get(self.handle, &self.filter);
        let Some(entry) = entry.filter(|_| locked.is_current(self.conn)) else { return false };
        let (options, since) = (entry.options, Some(entry.since));
        let fields = SubscriptionRow { options, incarnation: *incarnation, since };
        let mut note = self.shared.subscriptions.note(self.handle, &self.filter);
        note.bookmark = Some(Bookmark { offset: self.offset, cursor }.encode());
        let row = subscription_row(client_id, &self.filter, &fields, &note);
        self.shared.tables.put_durably(SubscriptionRow::with_epoch(row, *epoch)).await.is_some()
    }
}

/// Sets the User Properties `key` and `ts`: the publisher's client ID, and the time of receipt in
/// microseconds. They replace those of the publisher, which could otherwise forge them. A
/// publisher outside the tenant has an empty `key`.
fn with_origin(PastMessage { id, message }: PastMessage, mount: &Mount) -> PastMessage {
    let (batch, view) = (message.batch(), message.view());
    let (publisher, received_at_ms) = (batch.publisher(), batch.received_at_ms());
    let time = received_at_ms.saturating_mul(1000).to_string();
    let own_id = mount.own_client_id(publisher.client_id.as_str());
    let key = ForwardedProperty::User("key", own_id.unwrap_or_default());
    let mut properties = Vec::with_capacity(view.properties.len() + 64);
    forwarded_properties(view.properties)
        .filter(|property| !matches!(property, ForwardedProperty::User("key" | "ts", _)))
        .chain([key, ForwardedProperty::User("ts", &time)])
        .try_for_each(|property| put_forwarded_property(&mut properties, property))
        .expect("a batch has no field that is too long for MQTT");
    let view = MessageView { properties: &properties, ..view };
    let mut copy = BatchBuilder::with_capacity(Arc::clone(publisher), received_at_ms, view.bytes());
    copy.push(&view);
    PastMessage { id, message: MessageRef::new(copy.finish(), 0) }
}
