//! The session task reads and handles the packets of one connection; the outbox does the writing.
//! A plain TCP connection *hibernates* while its client is idle or the log thread polls its socket:
//! its task ends, and the listener starts a new one when it is needed.
//!
//! ```text
//! handshake ──CONNACK──▶ connected ──DISCONNECT, or another reason──▶ ended
//! connected: read ▶ decode complete packets ▶ append the batch to the log ▶ pause if full ▶ read …
//! ```

use std::future::poll_fn;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use sluice_delivery::{ClientAck, WrongAck};
use sluice_limits::CONTROL_PACKET_BYTES;
use sluice_mqtt::ReasonCode;
use sluice_mqtt::codec::{
    self, AckKind, Auth, DecodeError, Disconnect, Packet, Peer, Subscribe, Unsubscribe,
};
use sluice_security::{ScramExchange, Security};
use sluice_telemetry::{CountGuard, fail_point, metrics};
use thin_vec::ThinVec;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::timeout;
use tokio_util::task::task_tracker::TaskTrackerToken;

use super::authentication::reauthenticate;
use super::handled_packets::HandledPackets;
use super::handshake::Handshakes;
use super::handshake_stream::{HandshakeStream, LAST_PACKET_TIMEOUT, linger};
use super::large_packets::{
    LargePackets, PacketMemory, log_too_large, must_reserve_memory, reason_string,
};
use super::look_ahead::{count_discarded, find_disconnect};
use crate::client::conn::{Conn, EndReason, start_writing};
use crate::client::incoming::IncomingConnection;
use crate::client::read_buffer::ReadBuffer;
use crate::dependencies::Dependencies;
use crate::lifecycle::panic::EndOnPanic;
use crate::lifecycle::transitions::Lifecycle;
use crate::publish::flow::FlowControl;
use crate::publish::inbound::{Inbound, PublishResult, Publishing};
use crate::state::events::Events;
use crate::state::quotas::checks::try_take_turn;
use crate::subscribe::change::Subscribing;
use crate::subscribe::handler::SubscribeHandler;
use crate::subscribe::pipelined::{SubscriptionChange, take_pipelined};

const WRONG_ACK: DecodeError =
    DecodeError::protocol("acknowledgement does not match the QoS of the message (MQTT-4.3)");
const EXPIRY_NOT_ALLOWED: DecodeError = DecodeError::protocol(
    "DISCONNECT sets a Session Expiry Interval, but CONNECT set none (MQTT 5 section 3.14.2.2.2)",
);
const UNEXPECTED_PACKET: DecodeError =
    DecodeError::protocol("client sent a packet that is not allowed in this state");

/// A client that pings at intervals shorter than this keeps its task, which is cheaper than waking
/// the connection from hibernation for each ping.
const RAPID_PING_MS: u64 = 500;
/// The log thread handles at most this many packets from one read, not counting acknowledgements,
/// which are cheap. A client that sends more gets a task.
const POLLED_PACKETS: usize = 16;

/// A client that was accepted, and the read side of its connection.
pub struct AcceptedClient<R> {
    session: Box<SessionTask>,
    pub read: R,
}

impl<R: AsyncRead + Unpin> AcceptedClient<R> {
    /// Serves the connection until it ends, and then drops `permits`, which count it towards the
    /// listener's connection limits.
    #[expect(clippy::manual_async_fn, reason = "an async fn would store its arguments twice")]
    pub fn serve<P>(mut self, permits: P) -> impl Future<Output = ()> {
        async move {
            if let Err(end) = self.session.run(&mut self.read, RunUntil::End).await {
                Box::pin(self.finish(end, permits)).await;
            }
        }
    }

    /// Serves the connection until it can hibernate. If it ends instead, call [`Self::finish`].
    pub fn serve_until_hibernation(
        &mut self,
        log_is_polling: &AtomicBool,
    ) -> impl Future<Output = Result<(), EndReason>> {
        self.session.run(&mut self.read, RunUntil::Hibernation { log_is_polling })
    }

    /// Whether the log thread may read the socket of this hibernating connection.
    pub fn allows_polled_read(&self) -> bool {
        let conn = &self.session.conn;
        // A subscriber with little credit would receive fewer messages per second if its
        // acknowledgements had to wait for polls.
        !conn.is_ended() && !conn.outbox.is_low_on_credit()
    }

    /// Buffers the bytes that the log thread has read, or ends the connection on EOF or an error.
    pub fn add_received(&mut self, received: io::Result<&[u8]>) {
        let SessionTask { conn, buffer, .. } = &mut *self.session;
        match received {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Ok([]) | Err(_) => conn.end(EndReason::Closed),
            Ok(received) => {
                let bytes = received.len();
                buffer.append(received);
                metrics::RECEIVED_BYTES.add(bytes as u64);
                tracing::trace!(step = 2, client = %conn.client_id, bytes, "read");
            }
        }
    }

    /// Handles the received packets that need no waiting. Returns `false` if a session task has to
    /// continue.
    pub fn serve_without_task(&mut self) -> bool {
        let session = &mut *self.session;
        if session.buffer.unread().is_empty() {
            return true;
        }
        fail_point::hit("socket.polled");
        session.deferred_stop = session.handle_buffered(POLLED_PACKETS);
        let is_done = session.deferred_stop.is_none() && session.buffer.unread().is_empty();
        if !is_done {
            self.prevent_polling();
        }
        is_done
    }

    /// Keeps the log thread from polling an active connection until the next keep-alive check.
    pub fn prevent_polling(&self) {
        self.session.conn.prevent_polling();
    }

    /// Closes the connection, and then drops `permits`.
    pub async fn finish<P>(self, end: EndReason, permits: P) {
        self.session.finish(self.read, end).await;
        metrics::CLIENT_DISCONNECTS.inc();
        drop(permits);
    }

    /// Shrinks the buffers, and returns whether the connection can hibernate. If so, `waker` is
    /// woken when the session task must run again, for example to end the connection.
    pub fn prepare_hibernation(&mut self, waker: &Waker, log_is_polling: bool) -> bool {
        self.session.buffer.shrink();
        self.session.acks.shrink_to_fit();
        self.session.conn.set_reader_waker(waker);
        self.session.can_hibernate(log_is_polling)
    }

    pub fn postpone_hibernation(&self) {
        self.session.conn.set_active();
        self.session.conn.prevent_polling();
    }
}

/// Whether a session task runs until its connection ends, or only until it can hibernate.
#[derive(Clone, Copy)]
enum RunUntil<'a> {
    End,
    Hibernation { log_is_polling: &'a AtomicBool },
}

/// The components to which session tasks pass their packets. Each connection holds one pointer to
/// this.
pub(crate) struct Connections {
    handshakes: Handshakes,
    publishing: Arc<Publishing>,
    flow: Arc<FlowControl>,
    subscribing: Arc<Subscribing>,
    lifecycle: Arc<Lifecycle>,
    events: Arc<Events>,
    security: Arc<Security>,
    large_packets: Arc<LargePackets>,
    /// Reading pauses while more bytes than this are unsent.
    outbox_limit: usize,
    read_ahead_bytes: usize,
    append_timeout: Duration,
}

impl Connections {
    pub(crate) fn new(
        dependencies: &Dependencies,
        handshakes: Handshakes,
        publishing: &Arc<Publishing>,
        flow: &Arc<FlowControl>,
        subscribing: &Arc<Subscribing>,
        lifecycle: &Arc<Lifecycle>,
        events: &Arc<Events>,
    ) -> Arc<Self> {
        Arc::new(Self {
            handshakes,
            publishing: Arc::clone(publishing),
            flow: Arc::clone(flow),
            subscribing: Arc::clone(subscribing),
            lifecycle: Arc::clone(lifecycle),
            events: Arc::clone(events),
            security: Arc::clone(&dependencies.security),
            large_packets: LargePackets::new(dependencies.config.inbound_budget_bytes),
            outbox_limit: dependencies.delivery.write_buffer_high_bytes + CONTROL_PACKET_BYTES,
            read_ahead_bytes: dependencies.config.read_ahead_bytes,
            append_timeout: dependencies.config.append_timeout,
        })
    }

    /// Accepts the client, and starts to write to it. Returns `None` if the client was rejected.
    pub(crate) async fn open<R, W>(
        self: Arc<Self>,
        read: R,
        write: W,
        mut incoming: Box<IncomingConnection>,
    ) -> Option<AcceptedClient<R>>
    where
        R: AsyncRead + Unpin + Send + 'static,
        W: AsyncWrite + Unpin + Send + 'static,
    {
        let socket = incoming.socket.take();
        let buffer = ReadBuffer::default();
        let max_packet_bytes = incoming.max_packet_bytes;
        let mut stream = HandshakeStream { read, write, buffer, max_packet_bytes, tap: None };
        let (conn, tracker_token) = self.handshakes.accept(&mut stream, *incoming).await?;
        let _end_on_panic = EndOnPanic::new(&self.lifecycle, &conn);
        metrics::CONNECTION_ACCEPTED.inc();
        self.events.record_connect(&conn);
        // CONNACK is not written yet, so the client sees it when its subscriptions are in effect.
        self.subscribing.handler(&conn).connected().await;
        let HandshakeStream { read, write, buffer, .. } = stream;
        start_writing(&conn, write, socket);
        update_gauges(&conn, 1);
        let session = SessionTask {
            inbound: None,
            shared: self,
            conn,
            max_packet_bytes,
            buffer,
            packet_len: 0,
            has_turn: false,
            packet_memory: None,
            deferred_stop: None,
            acks: ThinVec::new(),
            reauthentication: None,
            tracker_token: Some(tracker_token),
        };
        Some(AcceptedClient { session: Box::new(session), read })
    }
}

/// Adds `change` to the gauges of connected sessions.
fn update_gauges(conn: &Conn, change: i64) {
    metrics::CONNECTED_SESSIONS.add(change);
    if conn.peer.tls.is_some() {
        metrics::CONNECTED_SSL_SESSIONS.add(change);
    }
}

/// Why decoding has stopped, and what has to be done before it continues.
enum DecodeStop {
    /// The buffer contains no complete packet: read more.
    ReadMore,
    /// The batch is full, or too many messages await storage (`listener.read_ahead`): append the
    /// batch to the log.
    Flush,
    /// Wait until the throughput quota has tokens, then decode the same packet again.
    WaitForQuota,
    /// Wait until the Wills on this topic are appended, then decode the same packet again.
    WaitForWills(Box<str>),
    /// Wait for the answer of the topic service, then decode the same packet again.
    WaitForService,
    /// Wait until the rates of the client's tenant allow the next packet.
    WaitForTurn,
    /// Let other tasks run, then continue to decode.
    Yield,
    Subscribe(Subscribe),
    Unsubscribe(Unsubscribe),
    Auth(Box<Auth>),
    End(EndReason),
}

struct SessionTask {
    shared: Arc<Connections>,
    conn: Arc<Conn>,
    max_packet_bytes: u32,
    buffer: ReadBuffer,
    /// Length of the packet whose header was read last, or 0 if the next header is incomplete.
    packet_len: usize,
    /// That packet has been charged to the rates of the client's tenant.
    has_turn: bool,
    /// Created on first use, normally when the client sends PUBLISH or PUBREL.
    inbound: Option<Box<Inbound>>,
    /// The memory reserved for a packet that is larger than one read.
    packet_memory: Option<Box<PacketMemory>>,
    /// Work that [`AcceptedClient::serve_without_task`] has left to the next session task.
    deferred_stop: Option<Box<DecodeStop>>,
    /// Acknowledgements from the client that are decoded, but not yet passed to the outbox.
    acks: ThinVec<ClientAck>,
    /// An exchange of AUTH packets in progress.
    reauthentication: Option<Box<ScramExchange>>,
    /// The shutdown of the node waits until this is dropped. `None` once the connection has ended.
    tracker_token: Option<TaskTrackerToken>,
}

impl SessionTask {
    /// Reads and handles packets. Returns `Ok` only with [`RunUntil::Hibernation`]. Rarely used
    /// futures are boxed, so that a waiting task needs little memory.
    async fn run(
        &mut self,
        read: &mut (impl AsyncRead + Unpin),
        until: RunUntil<'_>,
    ) -> Result<(), EndReason> {
        // A connection that wakes from hibernation must read at least once, or it would be woken
        // again immediately.
        let mut has_read = false;
        // A woken connection must also read before it checks whether to pause. Otherwise, a full
        // outbox would keep it from reading a DISCONNECT that has just arrived.
        let mut read_first = self.buffer.unread().is_empty() && self.deferred_stop.is_none();
        loop {
            if !std::mem::take(&mut read_first)
                && let Some(stop) =
                    self.deferred_stop.take().or_else(|| self.handle_buffered(usize::MAX))
            {
                Box::pin(self.handle_decode_stop(*stop, read)).await?;
                continue;
            }
            // All earlier packets have been appended to the log, so their memory can be released.
            self.packet_memory = None;
            if must_reserve_memory(self.packet_len, &self.buffer) {
                Box::pin(self.read_large(read)).await?;
                continue;
            }
            if has_read && self.should_hibernate(until) {
                return Ok(());
            }
            let bytes = poll_fn(|cx| match self.poll_read(cx, read) {
                Poll::Pending if self.should_hibernate(until) => Poll::Ready(Ok(None)),
                polled => polled.map_ok(Some),
            })
            .await?;
            let Some(bytes) = bytes else { return Ok(()) };
            tracing::trace!(step = 2, client = %self.conn.client_id, bytes, "read");
            has_read = true;
        }
    }

    #[inline]
    fn should_hibernate(&self, until: RunUntil<'_>) -> bool {
        match until {
            RunUntil::End => false,
            RunUntil::Hibernation { log_is_polling } => {
                self.can_hibernate(log_is_polling.load(Ordering::Relaxed))
            }
        }
    }

    #[inline]
    fn can_hibernate(&self, log_is_polling: bool) -> bool {
        self.conn.can_hibernate(log_is_polling) && self.buffer.unread().is_empty()
    }

    fn poll_read(
        &mut self,
        cx: &mut Context<'_>,
        read: &mut (impl AsyncRead + Unpin),
    ) -> Poll<Result<usize, EndReason>> {
        self.conn.poll_read(cx, &mut self.buffer, read, self.packet_len)
    }

    async fn read_large(&mut self, read: &mut (impl AsyncRead + Unpin)) -> Result<(), EndReason> {
        let conn = &self.conn;
        let buffer = &mut self.buffer;
        let packet_len = self.packet_len;
        self.packet_memory =
            Some(Box::new(self.shared.large_packets.read(conn, buffer, read, packet_len).await?));
        Ok(())
    }

    /// Handles the buffered packets as far as possible without waiting. Returns `None` if the next
    /// read can follow at once.
    fn handle_buffered(&mut self, max_packets: usize) -> Option<Box<DecodeStop>> {
        // Check each PUBLISH, and add it to the batch.
        let decoded = self.decode(max_packets);
        // Remove the acknowledged messages from the client's queue.
        let acknowledged = self.handle_acks();
        match acknowledged.and(decoded) {
            // All packets are decoded: append the batch to the log.
            Ok(DecodeStop::ReadMore) => self.append_before_next_read(),
            Ok(stop) => Some(Box::new(stop)),
            Err(error) => Some(Box::new(DecodeStop::End(EndReason::ProtocolError(error)))),
        }
    }

    fn handle_acks(&mut self) -> Result<(), DecodeError> {
        if self.acks.is_empty() {
            return Ok(());
        }
        let acknowledged = self.conn.outbox.acknowledge(&self.acks);
        self.acks.clear();
        acknowledged.map_err(|WrongAck| WRONG_ACK)
    }

    /// Appends the batch, if there is one and it need not wait. Returns `None` if the next read
    /// can follow at once.
    fn append_before_next_read(&mut self) -> Option<Box<DecodeStop>> {
        let is_flushed = self.inbound.as_deref_mut().map_or(Ok(true), Inbound::try_flush);
        match is_flushed {
            Ok(true) if !self.must_pause() => None,
            Ok(_) => Some(Box::new(DecodeStop::ReadMore)),
            Err(end) => Some(Box::new(DecodeStop::End(end))),
        }
    }

    /// Appends the batch, and waits first if necessary.
    async fn flush(
        &mut self,
        stop: &DecodeStop,
        read: &mut (impl AsyncRead + Unpin),
    ) -> Result<(), EndReason> {
        let Self { inbound: Some(inbound), conn, buffer, shared, .. } = self else { return Ok(()) };
        let decoded_end = if let DecodeStop::End(end) = stop { Some(*end) } else { None };
        let (buffered, max_bytes) = (buffer.unread().len(), shared.read_ahead_bytes);
        let flushed = tokio::select! {
            biased;
            flushed = inbound.flush() => flushed,
            // A DISCONNECT cancels the Will even if the messages before it are discarded.
            end = conn.ended() => Err(decoded_end.unwrap_or(end)),
            never = find_disconnect(conn, buffer, read, max_bytes), if decoded_end.is_none() => {
                match never {}
            }
        };
        // Later packets must not keep the memory of a large one that is appended now.
        self.packet_memory.take_if(|_| buffer.unread().len() > buffered);
        flushed.inspect_err(|_| count_discarded(conn, buffer))
    }

    /// Appends the batch to the log, then does the work for which decoding has stopped. This may
    /// wait until the quota has tokens, until a table row is stored, or until reading may continue.
    async fn handle_decode_stop(
        &mut self,
        stop: DecodeStop,
        read: &mut (impl AsyncRead + Unpin),
    ) -> Result<(), EndReason> {
        self.buffer.shrink();
        self.flush(&stop, read).await?;
        match stop {
            DecodeStop::ReadMore | DecodeStop::Flush if self.must_pause() => {
                // A client that does not read can prolong the pause forever, so release the memory
                // for large packets, which other clients may be waiting for. The buffer of a large
                // packet contains nothing else, so `shrink` has already freed it if the packet is
                // decoded.
                if !must_reserve_memory(self.packet_len, &self.buffer) {
                    self.packet_memory = None;
                }
                self.pause_reading().await
            }
            DecodeStop::ReadMore | DecodeStop::Flush => Ok(()),
            DecodeStop::WaitForQuota => self.inbound().wait_for_quota().await,
            DecodeStop::WaitForWills(topic) => {
                Box::pin(self.inbound().wait_for_wills(&topic)).await
            }
            DecodeStop::WaitForService => Box::pin(self.wait_for_service(read)).await,
            DecodeStop::WaitForTurn => self.wait_for_turn(read).await,
            DecodeStop::Yield => {
                tokio::task::yield_now().await;
                Ok(())
            }
            DecodeStop::Subscribe(packet) => {
                let packets = self.take_pipelined(packet);
                self.subscribe_handler().subscribe(&packets).await
            }
            DecodeStop::Unsubscribe(packet) => {
                let packets = self.take_pipelined(packet);
                self.subscribe_handler().unsubscribe(&packets).await
            }
            DecodeStop::Auth(packet) => {
                let pending = &mut self.reauthentication;
                reauthenticate(&self.shared.security, &self.conn, pending, &packet)
            }
            DecodeStop::End(end) => Err(end),
        }
    }

    /// Handles no packet until the topic service has answered. The keep-alive timer is paused.
    async fn wait_for_service(
        &mut self,
        read: &mut (impl AsyncRead + Unpin),
    ) -> Result<(), EndReason> {
        let Self { inbound: Some(inbound), conn, buffer, shared, .. } = self else { return Ok(()) };
        let _pause = conn.mark_paused();
        let waited = tokio::select! {
            biased;
            end = conn.ended() => Err(end),
            () = inbound.ask_service() => Ok(()),
            never = find_disconnect(conn, buffer, read, shared.read_ahead_bytes) => match never {},
        };
        waited.inspect_err(|_| count_discarded(conn, buffer))
    }

    /// Reads nothing until the next packet has its turn. Meanwhile the keep-alive timer is paused.
    async fn wait_for_turn(
        &mut self,
        read: &mut (impl AsyncRead + Unpin),
    ) -> Result<(), EndReason> {
        self.packet_memory = None;
        let Self { conn, buffer, shared, packet_len, .. } = self;
        let _pause = conn.mark_paused();
        let turn = shared.publishing.quotas.wait_for_turn(conn, buffer.unread()[0], *packet_len);
        let waited = tokio::select! {
            biased;
            end = conn.ended() => Err(end),
            () = turn => Ok(()),
            never = find_disconnect(conn, buffer, read, shared.read_ahead_bytes) => match never {},
        };
        self.has_turn = true;
        waited.inspect_err(|_| count_discarded(conn, buffer))
    }

    /// Decodes and handles complete packets until there is a reason to stop. Acknowledgements do
    /// not count towards `max_packets`.
    fn decode(&mut self, max_packets: usize) -> Result<DecodeStop, DecodeError> {
        let mut received = false;
        let mut packets = 0;
        let mut handled = HandledPackets::default();
        // Whether a packet shows that the connection is too busy to hibernate.
        let mut is_active = false;
        if let Some(inbound) = &mut self.inbound {
            inbound.refresh_pending();
        }
        if let Some(tap) = self.conn.tap() {
            self.buffer.trace(|bytes| tap.received(bytes, self.max_packet_bytes));
        }
        let stop = loop {
            if let Some(inbound) = &self.inbound
                && (inbound.batch_fills_read_ahead() || inbound.batch_is_full())
            {
                break DecodeStop::Flush;
            }
            let unread = self.buffer.unread();
            let version = Some(self.conn.version);
            let frame = codec::frame_length(unread, version, Peer::Client, self.max_packet_bytes)?;
            self.packet_len = frame.map_or(0, |frame| frame.total);
            if frame.is_some()
                && !try_take_turn(&self.conn, &mut self.has_turn, unread[0], self.packet_len)
            {
                break DecodeStop::WaitForTurn;
            }
            if frame.is_none() || unread.len() < self.packet_len {
                break DecodeStop::ReadMore;
            }
            if packets == max_packets {
                break DecodeStop::Yield;
            }
            received = true;
            let packet = codec::decode(&unread[..self.packet_len], version, Peer::Client)?;
            let client = &self.conn.client_id;
            let bytes = self.packet_len;
            tracing::trace!(step = 3, %client, packet = packet.name(), bytes, "decoded");
            packets += usize::from(!matches!(packet, Packet::Ack(..)));
            is_active |= match packet {
                Packet::Publish(_) | Packet::Ack(..) => true,
                Packet::Pingreq => self.conn.silence_ms() < RAPID_PING_MS,
                _ => false,
            };
            let is_publish = matches!(packet, Packet::Publish(_));
            let payload_bytes =
                if let Packet::Publish(publish) = &packet { publish.payload.len() } else { 0 };
            let stop = Self::handle_packet(
                || Inbound::get_or_create(&mut self.inbound, &self.shared.publishing, &self.conn),
                &mut self.acks,
                &self.conn,
                packet,
            )?;
            if !matches!(
                stop,
                Some(
                    DecodeStop::WaitForQuota
                        | DecodeStop::WaitForWills(_)
                        | DecodeStop::WaitForService
                        | DecodeStop::Yield
                )
            ) {
                handled.count(payload_bytes);
                self.buffer.consume(self.packet_len);
                self.has_turn = false;
                self.conn.activity.count_packet(is_publish, bytes);
            }
            if let Some(stop) = stop {
                break stop;
            }
        };
        if received {
            self.conn.packet_received();
        }
        if is_active {
            self.conn.set_active();
        }
        Ok(stop)
    }

    /// Handles one packet. Returns the reason if decoding has to stop.
    fn handle_packet<'a>(
        inbound: impl FnOnce() -> &'a mut Inbound,
        acks: &mut ThinVec<ClientAck>,
        conn: &Conn,
        packet: Packet<'_>,
    ) -> Result<Option<DecodeStop>, DecodeError> {
        match packet {
            Packet::Publish(publish) => {
                return Ok(match inbound().publish(&publish)? {
                    PublishResult::Done => None,
                    PublishResult::WaitForQuota => Some(DecodeStop::WaitForQuota),
                    PublishResult::WaitForWills(topic) => Some(DecodeStop::WaitForWills(topic)),
                    PublishResult::WaitForService => Some(DecodeStop::WaitForService),
                    PublishResult::Yield => Some(DecodeStop::Yield),
                });
            }
            Packet::Ack(AckKind::Pubrel, ack) => inbound().release(ack.packet_id),
            // This refers to a message of an earlier connection, which will be sent again.
            Packet::Ack(..) if conn.is_opening_queue() => {}
            Packet::Ack(kind, ack) => {
                acks.push(ClientAck { kind, id: ack.packet_id, reason: ack.reason });
            }
            Packet::Pingreq => {
                // A client that receives PINGRESP can rely on its earlier acknowledgements having
                // been processed.
                let acknowledged = conn.outbox.acknowledge(acks);
                acks.clear();
                acknowledged.map_err(|WrongAck| WRONG_ACK)?;
                conn.outbox.control(&Packet::Pingresp);
            }
            Packet::Subscribe(packet) => return Ok(Some(DecodeStop::Subscribe(packet))),
            Packet::Unsubscribe(packet) => return Ok(Some(DecodeStop::Unsubscribe(packet))),
            Packet::Disconnect(packet) => {
                return Ok(Some(DecodeStop::End(conn.disconnect_received(&packet))));
            }
            Packet::Auth(packet) => return Ok(Some(DecodeStop::Auth(Box::new(packet)))),
            Packet::Connect(_)
            | Packet::Connack(_)
            | Packet::Suback(_)
            | Packet::Unsuback(_)
            | Packet::Pingresp => return Err(UNEXPECTED_PACKET),
        }
        Ok(None)
    }

    /// Whether reading from the socket has to pause.
    fn must_pause(&mut self) -> bool {
        let inbound = self.inbound.as_mut();
        inbound
            .is_some_and(|inbound| inbound.read_ahead_is_full() || inbound.must_wait_for_routing())
            || self.outbox_is_full()
    }

    /// Whether too much output is unsent. If so, reading pauses, because more packets would produce
    /// more acknowledgements (OUT-4).
    fn outbox_is_full(&self) -> bool {
        self.conn.outbox.exceeds(self.shared.outbox_limit)
    }

    /// Waits until reading may continue. Meanwhile the keep-alive timer is paused (IN-5).
    async fn pause_reading(&mut self) -> Result<(), EndReason> {
        let conn = Arc::clone(&self.conn);
        let _pause = conn.mark_paused();
        let _counted = CountGuard::new(&metrics::PAUSED_READERS);
        let append_timeout = self.shared.append_timeout;
        loop {
            // Evaluate each condition once, and use the result both to decide whether to wait and
            // to select the events to wait for. Otherwise a condition could clear in between, and
            // nothing would wake this task.
            let read_ahead_is_full = self.inbound().read_ahead_is_full();
            let waits_for_routing = self.inbound().must_wait_for_routing();
            let outbox_is_full = self.outbox_is_full();
            if !read_ahead_is_full && !waits_for_routing && !outbox_is_full {
                return Ok(());
            }
            let window = Arc::clone(self.inbound().window());
            let admission = Arc::clone(self.inbound().admission());
            let flow = &self.shared.flow;
            tokio::select! {
                biased;
                end = self.conn.ended() => return Err(end),
                () = window.progress(), if read_ahead_is_full => {}
                () = flow.wait_for_routing(&admission), if waits_for_routing => {}
                () = self.conn.outbox.drained_to(self.shared.outbox_limit), if outbox_is_full => {}
                () = tokio::time::sleep(append_timeout), if read_ahead_is_full => {
                    // IN-7: it is unknown whether the pending messages will be stored.
                    let oldest = window.oldest();
                    if oldest.is_some_and(|since| since.elapsed() >= append_timeout) {
                        return Err(EndReason::StorageFailed);
                    }
                }
            }
        }
    }

    fn inbound(&mut self) -> &mut Inbound {
        Inbound::get_or_create(&mut self.inbound, &self.shared.publishing, &self.conn)
    }

    fn take_pipelined<P: SubscriptionChange>(&mut self, first: P) -> Vec<P> {
        let unread = self.buffer.unread().len();
        let packets =
            take_pipelined(first, &mut self.buffer, self.conn.version, self.max_packet_bytes);
        self.conn.activity.count_packet(false, unread - self.buffer.unread().len());
        if let Some(tenant) = self.conn.tenant() {
            // The turn of the first packet has covered one filter.
            let further = packets.iter().flat_map(P::filters).skip(1).count();
            tenant.usage().requests.charge(&tenant.quotas(), further);
        }
        packets
    }

    fn subscribe_handler(&self) -> SubscribeHandler<'_> {
        self.shared.subscribing.handler(&self.conn)
    }

    /// Ends the connection, and updates the session. A v5 client gets a DISCONNECT if `end` has a
    /// reason code.
    async fn finish(mut self: Box<Self>, mut read: impl AsyncRead + Unpin, end: EndReason) {
        let end = self.check_expiry(end);
        if let Some(inbound) = &mut self.inbound {
            inbound.abandon();
        }
        self.shared.events.log_disconnect(&self.conn, end);
        if let EndReason::ProtocolError(error) = end
            && error.reason == ReasonCode::PacketTooLarge
        {
            log_too_large(&self.conn, self.buffer.unread(), self.max_packet_bytes);
        }
        if let Some(tap) = self.conn.tap() {
            self.buffer.trace(|bytes| tap.received_last(bytes, self.max_packet_bytes));
        }
        // The peer can delay closing the connection, so free the read buffer first.
        self.buffer = ReadBuffer::default();
        self.packet_memory = None;
        let last_packet = end.reason().filter(|_| self.conn.version.is_v5()).map(|reason| {
            let mut disconnect = Disconnect::new(reason);
            if let EndReason::ProtocolError(error) = end {
                disconnect.reason_string =
                    Some(reason_string(reason, error.detail, self.max_packet_bytes));
            }
            Packet::Disconnect(disconnect)
        });
        // Mark the connection as ended before closing it, so that other tasks stop using it. From
        // here on, pending appends send no acknowledgements.
        self.conn.end(end);
        self.conn.outbox.close(last_packet.as_ref());
        for replay in self.subscribe_handler().disconnected() {
            drop(replay.await);
        }
        self.shared.lifecycle.disconnected(&self.conn, end).await;
        // The writer gives up if the peer does not read.
        drop(timeout(LAST_PACKET_TIMEOUT, self.conn.outbox.closed()).await);
        if let Some(tap) = self.conn.tap() {
            let has_unsent = self.conn.outbox.status().buffered > 0;
            let unsent = if has_unsent { "; the last packets were not sent" } else { "" };
            tap.closed(&format!("{}{unsent}", self.conn.describe_end(end)));
        }
        self.tracker_token = None;
        if end.reason().is_some() {
            linger(&mut read).await;
        }
    }

    /// Rejects a DISCONNECT that sets a Session Expiry Interval if CONNECT set none.
    fn check_expiry(&self, end: EndReason) -> EndReason {
        match end {
            EndReason::Disconnect(Some(expiry_s))
            | EndReason::DisconnectWithWill(Some(expiry_s))
                if expiry_s > 0 && self.conn.expiry_s == 0 =>
            {
                EndReason::ProtocolError(EXPIRY_NOT_ALLOWED)
            }
            _ => end,
        }
    }
}

impl Drop for SessionTask {
    fn drop(&mut self) {
        update_gauges(&self.conn, -1);
        if std::thread::panicking()
            && let Some(tracker_token) = self.tracker_token.take()
        {
            self.shared.lifecycle.end_after_panic(&self.conn, self.inbound.take(), tracker_token);
            self.subscribe_handler().disconnected();
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};

    use super::*;
    use sluice_delivery as delivery;

    fn size_of_session<A, B, F: Future>(_: impl Fn(A, B) -> F) -> usize {
        size_of::<F>()
    }

    fn size_of_writer<A, B, C, F: Future>(_: impl Fn(A, B, C) -> F) -> usize {
        size_of::<F>()
    }

    /// Every idle TLS or WebSocket connection holds two futures: its session task and its writer
    /// task.
    #[test]
    fn the_futures_of_a_connection_stay_small() {
        let session = size_of_session(AcceptedClient::<OwnedReadHalf>::serve::<()>);
        let writer = size_of_writer(delivery::write::<OwnedWriteHalf>);
        let parts = (size_of::<SessionTask>(), size_of::<delivery::Outbox>());
        assert!(session <= 128 && writer <= 350, "{session} and {writer} bytes; {parts:?}");
    }
}
