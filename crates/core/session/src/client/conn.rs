//! A connection as other tasks see it: its client, its state, and functions to end it.

use std::borrow::Cow;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;
use std::{fmt, io};

use parking_lot::Mutex;
use sluice_delivery::{Outbox, OutboxOwner, Socket};
use sluice_events::history::{ClientEvent, Traffic};
use sluice_mqtt::codec::{DecodeError, Disconnect};
use sluice_mqtt::mount::Mount;
use sluice_mqtt::{ClientId, ProtocolVersion, ReasonCode};
use sluice_security::{Evidence, Grant};
use sluice_storage::{Epoch, Incarnation};
use sluice_telemetry::{CountGuard, clock, metrics, task};
use sluice_tenants::Tenant;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::Notify;
use tokio::task::coop::has_budget_remaining;
use tokio::time::{Instant, timeout_at};

use super::activity::Activity;
use super::inbound_state::InboundState;
use super::incoming::PeerInfo;
use super::read_buffer::ReadBuffer;
use super::replays::Replays;
use super::request::ConnectRequest;
use crate::row::format::SessionRow;
use crate::trace::tap::Tap;

/// An active connection becomes idle when its client has sent nothing for this long.
const IDLE_AFTER_MS: u64 = 10_000;
/// See [`Conn::prevent_polling`].
const UNPOLLED_MS: u64 = 250;

/// How long the end of a connection waits for the checks of appends that are already stored.
const CHECK_WAIT: Duration = Duration::from_millis(500);

/// How much of the Reason String in a client's DISCONNECT is kept.
const REASON_STRING_BYTES: usize = 128;

/// Why a connection ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EndReason {
    /// The socket was closed or failed.
    Closed,
    /// The client sent DISCONNECT 0x00, which deletes the Will (MQTT-3.1.2-10). The value is the
    /// packet's Session Expiry Interval, if it has one.
    Disconnect(Option<u32>),
    /// The client sent DISCONNECT with another reason code, which keeps the Will. The value is as
    /// in `Disconnect`.
    DisconnectWithWill(Option<u32>),
    /// The client violated the protocol.
    ProtocolError(DecodeError),
    /// Another connection has taken over the session (MQTT-3.1.4-3).
    TakenOver,
    /// The client sent nothing for one and a half times the keep alive (MQTT-3.1.2-22).
    KeepAlive,
    /// An administrator or this node ended the connection, with this reason code.
    Server(ReasonCode),
    /// Storing a message or an MQTT 3.x UNSUBSCRIBE failed or is unconfirmed, or the session's
    /// queue could not be opened.
    StorageFailed,
}

impl EndReason {
    /// Converts the client's DISCONNECT packet into an `EndReason`.
    fn of_disconnect(packet: &Disconnect) -> EndReason {
        if packet.reason == ReasonCode::Success {
            EndReason::Disconnect(packet.session_expiry_s)
        } else {
            EndReason::DisconnectWithWill(packet.session_expiry_s)
        }
    }

    /// Returns the reason code that a v5 client receives (MQTT-4.13.1-1), or `None` if no
    /// DISCONNECT is sent.
    pub(crate) fn reason(self) -> Option<ReasonCode> {
        match self {
            EndReason::Closed | EndReason::Disconnect(_) | EndReason::DisconnectWithWill(_) => None,
            EndReason::ProtocolError(error) => Some(error.reason),
            EndReason::TakenOver => Some(ReasonCode::SessionTakenOver),
            EndReason::KeepAlive => Some(ReasonCode::KeepAliveTimeout),
            EndReason::Server(reason) => Some(reason),
            EndReason::StorageFailed => Some(ReasonCode::UnspecifiedError),
        }
    }
}

/// The text in log lines.
impl fmt::Display for EndReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            EndReason::Closed => f.write_str("connection closed without DISCONNECT"),
            EndReason::Disconnect(_) | EndReason::DisconnectWithWill(_) => {
                f.write_str(ClientEvent::CLIENT_DISCONNECT)
            }
            EndReason::ProtocolError(error) => error.fmt(f),
            EndReason::TakenOver => f.write_str("session taken over by another connection"),
            EndReason::KeepAlive => f.write_str("keep alive expired"),
            EndReason::Server(reason) => f.write_str(reason.text()),
            EndReason::StorageFailed => {
                f.write_str("packet could not be stored, or queue could not be opened")
            }
        }
    }
}

/// Exists only once a connection begins to end.
#[derive(Default)]
struct Ending {
    /// The first reason that was passed to [`Conn::end`].
    reason: Option<EndReason>,
    /// Details for administrators, which apply if the connection ends for this reason.
    cause: Option<(EndReason, Cow<'static, str>)>,
    /// The client's DISCONNECT. Earlier packets may still be waiting.
    disconnect: Option<EndReason>,
}

/// A connection that has claimed its session. It is shared by its session task, the registry and
/// the keep-alive check.
pub(crate) struct Conn {
    /// The [global](Mount) ID.
    pub(crate) client_id: ClientId,
    /// The incarnation of the connection's session.
    pub(crate) incarnation: Incarnation,
    /// The number of this connection. Later connections of a client have higher numbers.
    pub(crate) epoch: Epoch,
    pub(crate) version: ProtocolVersion,
    /// See [`sluice_mqtt::codec::Connect::is_bridge`].
    pub(crate) is_bridge: bool,
    /// The Session Expiry Interval that CONNECT has set, after the configured limit was applied.
    pub(crate) expiry_s: u32,
    /// Whether the session has a queue: the client has requested a persistent session, or has
    /// resumed an existing one.
    pub(crate) persistent: bool,
    pub(crate) clean_start: bool,
    pub(crate) activity: Activity,
    pub(crate) outbox: Arc<Outbox>,
    /// QoS 2 exchanges of the session.
    pub(crate) inbound_state: Arc<InboundState>,
    /// The replays of retained messages for new subscriptions.
    pub(crate) replays: Replays,
    pub(crate) peer: PeerInfo,
    /// The client's permissions. `None` for an anonymous client, which can use all topics except
    /// the client events under `$SYS`.
    pub(crate) grant: Option<Arc<Grant>>,
    /// The user name in CONNECT, unless `grant` has the same one. An anonymous client has no grant,
    /// and SCRAM has its own user name.
    pub(crate) unverified_username: Option<Box<str>>,
    pub(crate) evidence: Arc<Evidence>,
    /// The authentication method in CONNECT.
    pub(crate) method: Option<Box<str>>,
    /// The wall-clock time at which the client connected.
    pub(crate) connected_ms: u64,
    /// Present if the session belongs to an APPLICATION client.
    pub(crate) application: Option<Box<ApplicationGauges>>,
    /// 0 disables the keep alive.
    keep_alive_s: u16,
    started: Instant,
    /// When the last complete packet was received, in milliseconds since `started`.
    last_packet_ms: AtomicU64,
    /// The broker has paused reading. Meanwhile the keep alive does not expire (IN-5).
    read_paused: AtomicBool,
    /// The client has recently published or acknowledged a message, or has sent PINGREQs at short
    /// intervals. An active connection *hibernates* (waits for its socket without a session task)
    /// only while the log thread polls the sockets for new packets (docs/decisions/031).
    is_active: AtomicBool,
    /// Set by [`Self::prevent_polling`], in milliseconds since `started`.
    unpolled_until_ms: AtomicU64,
    /// When the oldest unconfirmed append began, in milliseconds since `started`, plus one. 0 means
    /// that there is none.
    oldest_append_ms: AtomicU64,
    /// Some append has no outcome yet, even if the log has confirmed it.
    has_appends: AtomicBool,
    /// Set by [`Self::settle_appends`].
    are_appends_awaited: AtomicBool,
    /// The outbox does not know yet which packet IDs earlier connections have used.
    is_opening_queue: AtomicBool,
    /// The session's queue and shared groups are attached to the outbox, or it has none.
    is_attached: AtomicBool,
    /// How many times newer connections from the same client have asked this one to process the
    /// packets that it has received.
    read_requests: AtomicU32,
    /// The number of the newest read request that is complete.
    completed_read_requests: AtomicU32,
    ending: Mutex<Option<Box<Ending>>>,
    /// Notified when something changes that [`Self::wait_for`] may be waiting for.
    changed: Notify,
    /// Wakes the session task while it waits for the socket. Waiting for `changed` instead would
    /// make every idle connection larger.
    reader_waker: Mutex<Option<Waker>>,
    /// Set once the client is traced.
    tap: OnceLock<Arc<Tap>>,
}

/// Counts a connected, persistent APPLICATION client and its shared groups in the metrics.
#[derive(Debug)]
pub(crate) struct ApplicationGauges {
    _connected: CountGuard,
    groups: Mutex<Vec<CountGuard>>,
}

impl ApplicationGauges {
    fn connected() -> Self {
        let _connected = CountGuard::new(&metrics::ACTIVE_APP_PROCESSORS);
        Self { _connected, groups: Mutex::default() }
    }

    /// Sets the number of shared groups that the client has joined.
    pub(crate) fn set_groups(&self, groups: usize) {
        let count_group = || CountGuard::new(&metrics::ACTIVE_SHARED_APP_PROCESSORS);
        self.groups.lock().resize_with(groups, count_group);
    }
}

impl OutboxOwner for Conn {
    /// Ends the session task after the outbox was closed. The task could otherwise keep waiting for
    /// a client that does not close its socket. This is not called if the socket fails while the
    /// outbox is open: the task then notices the failure after it has read the remaining packets,
    /// such as a DISCONNECT.
    fn write_side_ended(&self) {
        self.end(EndReason::Closed);
    }
}

impl Conn {
    pub(crate) fn new(
        request: &ConnectRequest,
        row: &SessionRow,
        persistent: bool,
        outbox: Arc<Outbox>,
        inbound_state: Arc<InboundState>,
    ) -> Self {
        let conn = Self {
            client_id: request.client_id.clone(),
            incarnation: row.incarnation,
            epoch: row.epoch,
            version: request.settings.version,
            is_bridge: request.is_bridge,
            expiry_s: request.expiry_s,
            persistent,
            clean_start: request.clean_start,
            activity: Activity::default(),
            outbox,
            inbound_state,
            replays: Replays::default(),
            peer: request.peer.clone(),
            grant: request.grant.clone(),
            evidence: Arc::clone(&request.evidence),
            unverified_username: request.unverified_username.clone(),
            method: request.method.as_deref().map(Box::from),
            connected_ms: clock::wall_ms(),
            application: row.is_application().then(|| Box::new(ApplicationGauges::connected())),
            keep_alive_s: request.keep_alive_s,
            started: Instant::now(),
            last_packet_ms: AtomicU64::new(0),
            read_paused: AtomicBool::new(false),
            is_active: AtomicBool::new(false),
            unpolled_until_ms: AtomicU64::new(0),
            oldest_append_ms: AtomicU64::new(0),
            has_appends: AtomicBool::new(false),
            are_appends_awaited: AtomicBool::new(false),
            is_opening_queue: AtomicBool::new(persistent),
            is_attached: AtomicBool::new(!persistent),
            read_requests: AtomicU32::new(0),
            completed_read_requests: AtomicU32::new(0),
            ending: Mutex::new(None),
            changed: Notify::new(),
            reader_waker: Mutex::new(None),
            tap: OnceLock::new(),
        };
        if let Some(tap) = &request.tap {
            conn.attach_tap(|| Arc::clone(tap));
        }
        conn
    }

    #[inline]
    pub(crate) fn tap(&self) -> Option<&Arc<Tap>> {
        self.tap.get()
    }

    /// Returns the connection's tap. Calls `create` if it has none.
    pub(crate) fn attach_tap(&self, create: impl FnOnce() -> Arc<Tap>) -> &Arc<Tap> {
        self.tap.get_or_init(|| {
            let tap = create();
            self.outbox.set_tap(Arc::<Tap>::clone(&tap));
            tap
        })
    }

    #[inline]
    pub(crate) fn mount(&self) -> &Mount {
        mount_of(self.grant.as_deref())
    }

    #[inline]
    pub(crate) fn tenant(&self) -> Option<&Arc<Tenant>> {
        self.grant.as_ref()?.tenant()
    }

    /// The ID that the client knows.
    pub(crate) fn own_id(&self) -> &str {
        self.mount().own_client_id(self.client_id.as_str()).unwrap_or_default()
    }

    /// The client as message rules see it.
    pub(crate) fn rule_client(&self) -> sluice_rules::Client<'_> {
        sluice_rules::Client {
            id: self.own_id(),
            username: self.grant.as_deref().and_then(Grant::verified_username),
            address: self.peer.address,
        }
    }

    /// The keep alive in seconds, or 0 if it is disabled.
    pub(crate) fn keep_alive_s(&self) -> u64 {
        self.keep_alive_s.into()
    }

    /// Tells the session task to end. Only the first reason counts.
    pub(crate) fn end(&self, end: EndReason) {
        self.ending.lock().get_or_insert_default().reason.get_or_insert(end);
        self.changed.notify_waiters();
        self.wake_reader();
    }

    /// Like [`Self::end`], with details that only administrators see.
    pub(crate) fn end_because(&self, end: EndReason, cause: impl Into<Cow<'static, str>>) {
        self.end(self.explained(end, cause));
    }

    /// Notes the details of `end`, unless the connection is already ending, and returns it.
    pub(crate) fn explained(
        &self,
        end: EndReason,
        cause: impl Into<Cow<'static, str>>,
    ) -> EndReason {
        let mut ending = self.ending.lock();
        ending.get_or_insert_with(|| {
            Box::new(Ending { cause: Some((end, cause.into())), ..Ending::default() })
        });
        end
    }

    /// Notes a DISCONNECT, and the reason that the client has given.
    pub(crate) fn disconnect_received(&self, packet: &Disconnect) -> EndReason {
        let (end, code) = (EndReason::of_disconnect(packet), packet.reason);
        let mut parts = Vec::new();
        if code != ReasonCode::Success {
            parts.push(format!("0x{:02X} ({})", code.byte(), code.text()));
        }
        if let Some(text) = &packet.reason_string {
            parts.push(format!("{:?}", &text[..text.floor_char_boundary(REASON_STRING_BYTES)]));
        }
        if !parts.is_empty() {
            self.explained(end, parts.join(", "));
        }
        self.ending.lock().get_or_insert_default().disconnect = Some(end);
        self.changed.notify_waiters();
        end
    }

    /// A DISCONNECT that was received, but has not ended the connection yet.
    pub(crate) fn pending_disconnect(&self) -> Option<EndReason> {
        self.ending.lock().as_ref().filter(|ending| ending.reason.is_none())?.disconnect
    }

    /// Waits until the client has sent DISCONNECT, and is connecting again. Cancel safe: yes.
    pub(crate) async fn leaving(&self) {
        self.takeover_requested().await;
        self.wait_for(|| self.pending_disconnect()).await;
    }

    /// The text for the log and the history.
    pub(crate) fn describe_end(&self, end: EndReason) -> String {
        match self.ending.lock().as_ref().and_then(|ending| ending.cause.as_ref()) {
            Some((explained, cause)) if *explained == end => format!("{end}: {cause}"),
            Some(_) | None => end.to_string(),
        }
    }

    pub(crate) fn traffic(&self) -> Traffic {
        let (messages_in, bytes_in) = (self.activity.messages(), self.activity.bytes());
        let (messages_out, bytes_out) = self.outbox.totals();
        Traffic { messages_in, bytes_in, messages_out, bytes_out }
    }

    /// Returns the number of earlier subscription events in the current minute.
    pub(crate) fn count_subscription_event(&self) -> u8 {
        self.activity.count_subscription_event((self.started.elapsed().as_secs() / 60) as u32)
    }

    #[inline]
    pub(crate) fn set_reader_waker(&self, waker: &Waker) {
        self.reader_waker.lock().get_or_insert_with(|| waker.clone()).clone_from(waker);
    }

    fn wake_reader(&self) {
        let waker = self.reader_waker.lock().take();
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    #[inline]
    pub(crate) fn is_ended(&self) -> bool {
        self.end_reason().is_some()
    }

    #[inline]
    pub(crate) fn end_reason(&self) -> Option<EndReason> {
        self.ending.lock().as_ref()?.reason
    }

    /// Waits until another task ends the connection. Cancel safe: yes.
    pub(crate) async fn ended(&self) -> EndReason {
        self.wait_for(|| self.end_reason()).await
    }

    /// Waits until `state` returns a value. Cancel safe: yes.
    async fn wait_for<T>(&self, state: impl Fn() -> Option<T>) -> T {
        loop {
            let changed = self.changed.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();
            if let Some(value) = state() {
                return value;
            }
            changed.await;
        }
    }

    /// Asks the session task to process all packets that its socket has already received, because
    /// they may include a DISCONNECT. Returns the number of the request, for `wait_for_read`. The
    /// caller must hold the session's lock. Otherwise, the connection could end and call
    /// [`Self::complete_all_read_requests`] just before this request, which would then never
    /// complete.
    pub(crate) fn request_read(&self) -> u32 {
        let request = self.read_requests.fetch_add(1, Ordering::SeqCst) + 1;
        self.changed.notify_waiters();
        self.wake_reader();
        request
    }

    /// Waits until a newer connection has called [`Self::request_read`]. Cancel safe: yes.
    pub(crate) async fn takeover_requested(&self) {
        self.wait_for(|| (self.read_requests.load(Ordering::SeqCst) > 0).then_some(())).await;
    }

    #[inline]
    fn has_pending_read_request(&self) -> bool {
        self.completed_read_requests.load(Ordering::SeqCst)
            < self.read_requests.load(Ordering::SeqCst)
    }

    /// Waits until the request is complete. Cancel safe: yes.
    pub(crate) async fn wait_for_read(&self, request: u32) {
        let is_completed = || self.completed_read_requests.load(Ordering::SeqCst) >= request;
        self.wait_for(|| is_completed().then_some(())).await;
    }

    /// Completes all read requests. Call this after the end of the connection has been applied
    /// to the session.
    pub(crate) fn complete_all_read_requests(&self) {
        self.complete_read_requests(self.read_requests.load(Ordering::SeqCst));
    }

    #[inline]
    fn complete_read_requests(&self, up_to: u32) {
        if self.completed_read_requests.fetch_max(up_to, Ordering::SeqCst) < up_to {
            self.changed.notify_waiters();
        }
    }

    /// Reads once, unless the connection has to end, and returns the number of bytes. `packet_len`
    /// is the length of the current packet, or 0 if it is not known yet.
    pub(crate) fn poll_read(
        &self,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuffer,
        read: &mut (impl AsyncRead + Unpin),
        packet_len: usize,
    ) -> Poll<Result<usize, EndReason>> {
        // Register the waker first, so that any change after the checks below wakes the task.
        self.set_reader_waker(cx.waker());
        if let Some(end) = self.end_reason() {
            return Poll::Ready(Err(end));
        }
        // Load the counter first, because a read can only complete requests that precede it.
        let read_requests = self.read_requests.load(Ordering::SeqCst);
        let filled = buffer.poll_fill(cx, read, packet_len);
        // `Pending` means that all received data has been read, unless the task has exhausted its
        // Tokio budget: then the socket was not read at all.
        if filled.is_pending() && has_budget_remaining() {
            self.complete_read_requests(read_requests);
        }
        let bytes = match ready!(filled) {
            Ok(bytes @ 1..) => bytes,
            // An error of TLS or WebSocket.
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                return Poll::Ready(Err(self.explained(EndReason::Closed, error.to_string())));
            }
            Ok(_) | Err(_) => return Poll::Ready(Err(EndReason::Closed)),
        };
        metrics::RECEIVED_BYTES.add(bytes as u64);
        Poll::Ready(Ok(bytes))
    }

    /// A complete packet has arrived. Partial packets do not reset the keep-alive timer (KAL-2).
    pub(crate) fn packet_received(&self) {
        self.last_packet_ms.store(self.started.elapsed().as_millis() as u64, Ordering::Relaxed);
    }

    /// Milliseconds since the last complete packet.
    pub(crate) fn silence_ms(&self) -> u64 {
        let now_ms = self.started.elapsed().as_millis() as u64;
        now_ms.saturating_sub(self.last_packet_ms.load(Ordering::Relaxed))
    }

    #[inline]
    pub(crate) fn set_active(&self) {
        self.is_active.store(true, Ordering::Relaxed);
    }

    /// Makes an active connection keep its session task for a moment, so that the log thread does
    /// not poll its socket.
    #[inline]
    pub(crate) fn prevent_polling(&self) {
        let until_ms = self.last_packet_ms.load(Ordering::Relaxed) + UNPOLLED_MS;
        self.unpolled_until_ms.store(until_ms, Ordering::Relaxed);
    }

    /// Makes the connection idle if its client has been silent for long enough.
    pub(crate) fn update_activity(&self) {
        if self.is_active.load(Ordering::Relaxed) && self.silence_ms() >= IDLE_AFTER_MS {
            self.is_active.store(false, Ordering::Relaxed);
            self.wake_reader();
        }
    }

    /// Whether neither the client nor another task needs the session task.
    #[inline]
    pub(crate) fn can_hibernate(&self, log_is_polling: bool) -> bool {
        let can_be_polled = log_is_polling
            && self.last_packet_ms.load(Ordering::Relaxed)
                >= self.unpolled_until_ms.load(Ordering::Relaxed);
        (can_be_polled || !self.is_active.load(Ordering::Relaxed))
            && !self.is_ended()
            && !self.has_pending_read_request()
    }

    /// Marks the connection as paused, which suspends its keep-alive timer (IN-5).
    pub(crate) fn mark_paused(&self) -> ReadPause<'_> {
        self.read_paused.store(true, Ordering::Relaxed);
        ReadPause(self)
    }

    /// Returns the number of QoS 1 and 2 messages that the client has not acknowledged, or `None`
    /// if they are in the session's queue.
    pub(crate) fn messages_in_memory(&self) -> Option<u64> {
        let status = self.outbox.status();
        (!self.persistent).then(|| status.delayed as u64 + u64::from(status.in_flight))
    }

    pub(crate) fn is_read_paused(&self) -> bool {
        self.read_paused.load(Ordering::Acquire)
    }

    /// Sets the time at which the oldest unconfirmed append began, and whether any append has no
    /// outcome yet.
    pub(crate) fn set_appends(&self, oldest: Option<Instant>, has_appends: bool) {
        let since_ms = |time: Instant| time.duration_since(self.started).as_millis() as u64 + 1;
        self.oldest_append_ms.store(oldest.map_or(0, since_ms), Ordering::Relaxed);
        self.has_appends.store(has_appends, Ordering::SeqCst);
        if self.are_appends_awaited.load(Ordering::SeqCst) {
            self.changed.notify_waiters();
        }
    }

    /// Waits until the log has confirmed all appends or `deadline` passes, and then briefly for
    /// their outcomes, which can depend on a dispatcher. Returns whether all have an outcome. The
    /// caller must hold the session's lock.
    pub(crate) async fn settle_appends(&self, deadline: Instant) -> bool {
        self.are_appends_awaited.store(true, Ordering::SeqCst);
        let are_complete = || !self.has_appends.load(Ordering::SeqCst);
        let are_confirmed = || are_complete() || self.oldest_append_ms.load(Ordering::Relaxed) == 0;
        drop(timeout_at(deadline, self.wait_for(|| are_confirmed().then_some(()))).await);
        let deadline = deadline.min(Instant::now() + CHECK_WAIT);
        drop(timeout_at(deadline, self.wait_for(|| are_complete().then_some(()))).await);
        self.are_appends_awaited.store(false, Ordering::SeqCst);
        are_complete()
    }

    #[inline]
    pub(crate) fn is_opening_queue(&self) -> bool {
        self.is_opening_queue.load(Ordering::Acquire)
    }

    pub(crate) fn set_queue_opened(&self) {
        self.is_opening_queue.store(false, Ordering::Release);
    }

    pub(crate) fn is_attached(&self) -> bool {
        self.is_attached.load(Ordering::Acquire)
    }

    pub(crate) fn set_attached(&self) {
        self.is_attached.store(true, Ordering::Release);
        self.changed.notify_waiters();
    }

    /// Waits until the session's queue and shared groups are attached. Cancel safe: yes.
    pub(crate) async fn attached(&self) -> Result<(), EndReason> {
        self.wait_for(|| match self.is_attached() {
            true => Some(Ok(())),
            false => self.end_reason().map(Err),
        })
        .await
    }

    /// Whether an append has been unconfirmed for at least `timeout` (IN-7).
    pub(crate) fn is_append_overdue(&self, timeout: Duration) -> bool {
        let since_ms = self.oldest_append_ms.load(Ordering::Relaxed);
        let now_ms = self.started.elapsed().as_millis() as u64 + 1;
        since_ms > 0 && u128::from(now_ms.saturating_sub(since_ms)) >= timeout.as_millis()
    }

    /// For this long, the keep alive cannot expire, no append can become overdue, and the connection
    /// cannot become idle.
    pub(crate) fn time_without_timeouts(&self, append_timeout: Duration) -> Duration {
        let silence_ms = if self.is_read_paused() { 0 } else { self.silence_ms() };
        let keep_alive_ms = Some(self.keep_alive_s() * 1500).filter(|ms| *ms > 0);
        let keep_alive_ms = keep_alive_ms.map_or(u64::MAX, |ms| ms.saturating_sub(silence_ms));
        let active_ms = if self.is_active.load(Ordering::Relaxed) { self.silence_ms() } else { 0 };
        let waited = match self.oldest_append_ms.load(Ordering::Relaxed) {
            0 => Duration::ZERO,
            since_ms => self.started.elapsed().saturating_sub(Duration::from_millis(since_ms - 1)),
        };
        Duration::from_millis(keep_alive_ms.min(IDLE_AFTER_MS.saturating_sub(active_ms)))
            .min(append_timeout.saturating_sub(waited))
    }

    /// Whether the client has been silent for more than 1.5 times its keep alive (MQTT-3.1.2-22).
    pub(crate) fn is_keep_alive_expired(&self) -> bool {
        self.keep_alive_s > 0
            && !self.is_read_paused()
            && self.silence_ms() > self.keep_alive_s() * 1500
    }
}

#[inline]
pub(crate) fn mount_of(grant: Option<&Grant>) -> &Mount {
    grant.and_then(Grant::mount).unwrap_or(Mount::root())
}

/// Ends the pause of a connection when it is dropped.
#[must_use]
pub(crate) struct ReadPause<'a>(&'a Conn);

impl Drop for ReadPause<'_> {
    fn drop(&mut self) {
        // No packet could arrive during the pause. Restart the keep-alive timer first, or a
        // concurrent check could find it expired.
        self.0.packet_received();
        self.0.read_paused.store(false, Ordering::Release);
    }
}

/// Starts to write the outbox to the client. If `socket` is given, the outbox writes to it
/// directly, and starts a writer task only when it needs one, for example because the socket is
/// full. Otherwise, a permanent writer task writes to `write`.
pub(crate) fn start_writing<W>(conn: &Arc<Conn>, write: W, socket: Option<Arc<dyn Socket>>)
where
    W: AsyncWrite + Unpin + Send + 'static,
{
    let outbox = Arc::clone(&conn.outbox);
    let owner = Arc::downgrade(conn);
    match socket {
        Some(socket) => outbox.attach_socket(socket, owner),
        None => drop(task::spawn("writer", sluice_delivery::write(outbox, write, owner))),
    }
}
