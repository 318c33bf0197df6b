//! A thread of the load generator: an event loop for its connections. In each turn (iteration) of
//! the loop, a connection reads once and publishes one buffer of messages at most, so that the load
//! is distributed evenly.

use std::io;

use super::args::Pattern;
use super::churn::Churn;
use super::conn::{ConnStage, LoadClient, LoadConnection, SocketRead};
use super::handshake;
use super::packet::{self, RawPacket};
use super::pair::SharedPair;
use super::plan::{ClientRole, Version};
use super::poller::Poller;
use super::publisher::{FillResult, LoadPublisher, Pace};
use super::run_state::RunState;
use super::schedule::{Pacer, Schedule};
use super::subscriber::LoadSubscriber;
use super::tally::{Latencies, Tally, Timeline};

/// Minimum size of the read buffer.
const READ_BYTES: usize = 256 * 1024;
/// Space in the read buffer for the topic of a PUBLISH, and for properties that the broker adds.
const PACKET_OVERHEAD: usize = 128 * 1024;
const KEEP_ALIVE_CHECK_INTERVAL_NS: u64 = 500_000_000;
/// A client sends PINGREQ at the first check after it has been silent for 70% of its Keep Alive.
const PING_AFTER_NS_PER_KEEP_ALIVE_SEC: u64 = 700_000_000;

/// Buffers and results that all connections of the thread share.
#[derive(Debug)]
struct WorkerState {
    read_buffer: Vec<u8>,
    /// The packets to write to the connection that is being served.
    out: Vec<u8>,
    tally: Tally,
    latencies: Latencies,
}

pub(super) struct LoadWorker<'a> {
    run: &'a RunState,
    index: u32,
    poller: Poller,
    conns: Vec<LoadConnection>,
    state: WorkerState,
    /// Connections that have something to do in the next turn.
    queue: Vec<u32>,
    /// Connections that are still to be served in the current turn.
    serving: Vec<u32>,
    /// The index of the next connection to open.
    next_open: usize,
    /// The number of connections that are open, but not `Ready`. Those of the churn pattern never
    /// become `Ready`, so they count until they are closed.
    opening: usize,
    /// This thread's share of `--connecting`.
    opening_max: usize,
    /// This thread's publishers, as indices of `conns`.
    publishers: Vec<u32>,
    /// The timeline and the schedule of the load. `None` until the warm-up starts.
    pace: Option<Pace>,
    /// With a fixed rate: tells which of this thread's publishers sends next, and when.
    pacer: Option<Pacer>,
    /// For the churn pattern, in which clients repeatedly connect and disconnect.
    churn: Option<Churn>,
    next_keep_alive_ns: u64,
}

impl<'a> LoadWorker<'a> {
    /// `pairs` is empty, except with `sluice verify`.
    pub(super) fn new(
        run: &'a RunState,
        index: u32,
        pairs: &[SharedPair],
    ) -> io::Result<LoadWorker<'a>> {
        let plan = &run.plan;
        let client = |role| match role {
            ClientRole::Publisher(n) => {
                let mut client = LoadPublisher::new(n, plan.run_tag, handshake::template(plan, n));
                client.pair = pairs.get(n as usize).cloned();
                LoadClient::Publisher(Box::new(client))
            }
            ClientRole::Subscriber(n) => {
                let mut client = LoadSubscriber::new(plan.run_tag, plan.version, plan.sources(n));
                client.pair = pairs.get(n as usize).cloned();
                LoadClient::Subscriber(Box::new(client))
            }
            ClientRole::Idle(_) | ClientRole::Churn(_) => LoadClient::Passive,
        };
        let roles = plan.roles(index);
        let conns: Vec<LoadConnection> =
            roles.iter().map(|role| LoadConnection::new(*role, client(*role))).collect();
        let publishes = |id: &u32| matches!(roles[*id as usize], ClientRole::Publisher(_));
        let publishers = (0..roles.len() as u32).filter(publishes).collect();
        let churning = plan.args.pattern == Pattern::Churn;
        let threads = usize::from(plan.args.threads);
        let packet_max = plan.args.payload as usize + PACKET_OVERHEAD;
        Ok(LoadWorker {
            run,
            index,
            poller: Poller::new()?,
            churn: churning.then(|| Churn::new(conns.len() as u32)),
            // With the churn pattern, `churn` decides when connections are opened.
            next_open: if churning { conns.len() } else { 0 },
            conns,
            state: WorkerState {
                read_buffer: vec![0; packet_max.max(READ_BYTES)],
                out: Vec::with_capacity(READ_BYTES),
                tally: Tally::default(),
                latencies: Latencies::new(),
            },
            queue: Vec::new(),
            serving: Vec::new(),
            opening: 0,
            opening_max: usize::from(plan.args.connection.connecting).div_ceil(threads),
            publishers,
            pace: None,
            pacer: None,
            next_keep_alive_ns: 0,
        })
    }

    /// Runs the event loop until the benchmark ends.
    pub(super) fn run(mut self) -> Latencies {
        while !self.run.stopped() {
            if let Err(error) = self.turn() {
                self.run.report_error(|| format!("event loop: {error}"));
                self.run.stop();
            }
            self.run.tallies[self.index as usize].store(&self.state.tally);
        }
        self.disconnect_all();
        self.state.latencies
    }

    pub(super) fn tally(&self) -> &Tally {
        &self.state.tally
    }

    pub(super) fn stop_publishing(&mut self) {
        self.pace = Some(Pace { timeline: Timeline::default(), schedule: None, publishers: 0 });
        self.pacer = None;
    }

    /// Moves each client whose node is gone or silent on to the next node. Returns the time since
    /// which every client has received a packet, or 0 if one is not connected. Skips those that are
    /// offline on purpose.
    pub(super) fn keep_connected(
        &mut self,
        ping_after_ns: u64,
        timeout_ns: u64,
    ) -> io::Result<u64> {
        let (now_ns, mut heard_ns) = (self.run.now_ns(), u64::MAX);
        for id in 0..self.next_open as u32 {
            let conn = &mut self.conns[id as usize];
            if conn.is_away {
                continue;
            }
            let (is_ready, silent_ns) =
                (conn.stage == ConnStage::Ready, now_ns - conn.last_read_ns);
            heard_ns = heard_ns.min(if is_ready { conn.last_read_ns } else { 0 });
            if conn.stage == ConnStage::Closed {
                conn.moves += 1;
                self.open(id, now_ns)?;
            } else if silent_ns > timeout_ns {
                self.close(id, "the broker does not answer", now_ns);
            } else if is_ready && silent_ns > ping_after_ns && !conn.is_probed {
                conn.is_probed = true;
                if let Err(error) = conn.write(&packet::PINGREQ, now_ns) {
                    self.close(id, &error.to_string(), now_ns);
                }
            }
        }
        Ok(heard_ns)
    }

    /// How many clients are connected, and how many should be.
    pub(super) fn connected(&self) -> (usize, usize) {
        let wanted = self.conns.iter().filter(|conn| !conn.is_away);
        (wanted.clone().filter(|conn| conn.stage == ConnStage::Ready).count(), wanted.count())
    }

    /// Disconnects a connected subscriber until [`Self::bring_back`]. With one thread, its number
    /// is that of its connection.
    pub(super) fn send_away(&mut self, subscriber: usize) {
        let conn = &mut self.conns[subscriber];
        // An error does not matter, because the connection is closed anyway.
        conn.write(&packet::DISCONNECT, self.run.now_ns()).ok();
        conn.close();
        conn.is_away = true;
    }

    pub(super) fn bring_back(&mut self, subscriber: usize) -> io::Result<()> {
        self.conns[subscriber].is_away = false;
        // Its publisher may have paused.
        enqueue(&mut self.conns, &mut self.queue, self.publishers[subscriber]);
        self.open(subscriber as u32, self.run.now_ns())
    }

    pub(super) fn turn(&mut self) -> io::Result<()> {
        let before_ns = self.run.now_ns();
        let may_open = self.next_open < self.conns.len() && self.opening < self.opening_max;
        let may_reconnect = self.churn.as_ref().is_some_and(|churn| churn.is_ready(before_ns));
        let busy = may_open || may_reconnect || !self.queue.is_empty();
        self.poller.wait(busy, self.wake_ns(), before_ns)?;
        let now_ns = self.run.now_ns();
        self.collect_events();
        if self.pace.is_none() {
            self.start_load(now_ns);
        }
        self.schedule_messages(now_ns);
        self.open_connections(now_ns)?;
        std::mem::swap(&mut self.queue, &mut self.serving);
        while let Some(id) = self.serving.pop() {
            self.conns[id as usize].queued = false;
            if self.serve(id, now_ns) {
                enqueue(&mut self.conns, &mut self.queue, id);
            }
        }
        if now_ns >= self.next_keep_alive_ns {
            self.send_pings(now_ns);
        }
        Ok(())
    }

    /// When the event loop must wake up without an event.
    fn wake_ns(&self) -> Option<u64> {
        let Some(pace) = &self.pace else {
            return self.run.timeline.get().map(|timeline| timeline.start_ns);
        };
        let due_ns = self.pacer.as_ref().and_then(Pacer::next_due_ns);
        let due_ns = due_ns.or_else(|| self.churn.as_ref().and_then(Churn::next_due_ns));
        due_ns.filter(|due_ns| *due_ns < pace.timeline.window_to_ns)
    }

    fn collect_events(&mut self) {
        for events in self.poller.events() {
            let conn = &mut self.conns[events.token as usize];
            conn.readable |= events.readable;
            conn.writable |= events.writable;
            conn.ended |= events.ended;
            enqueue(&mut self.conns, &mut self.queue, events.token);
        }
    }

    /// Starts publishing once the start time has come. With the churn pattern, starts connecting.
    fn start_load(&mut self, now_ns: u64) {
        let Some(&timeline) = self.run.timeline.get() else { return };
        if now_ns < timeline.start_ns {
            return;
        }
        let plan = &self.run.plan;
        let schedule =
            (plan.args.rate > 0).then(|| Schedule::new(timeline.start_ns, plan.args.rate));
        self.pace = Some(Pace { timeline, schedule, publishers: plan.pubs });
        if let Some(churn) = &mut self.churn {
            churn.begin(timeline, schedule, self.index, u32::from(plan.args.threads));
            return;
        }
        let number = |id: &u32| match self.conns[*id as usize].role {
            ClientRole::Publisher(number) => Some(number),
            ClientRole::Subscriber(_) | ClientRole::Idle(_) | ClientRole::Churn(_) => None,
        };
        let numbers = self.publishers.iter().filter_map(number).collect();
        self.pacer = schedule.map(|schedule| Pacer::new(schedule, numbers, plan.pubs));
        for &id in &self.publishers {
            enqueue(&mut self.conns, &mut self.queue, id);
        }
    }

    /// Tells the publishers how many messages are due.
    fn schedule_messages(&mut self, now_ns: u64) {
        let (Some(pacer), Some(pace)) = (&mut self.pacer, &self.pace) else { return };
        let until_ns = now_ns.min(pace.timeline.window_to_ns.saturating_sub(1));
        while let Some(index) = pacer.take(until_ns) {
            let id = self.publishers[index];
            if let LoadClient::Publisher(publisher) = &mut self.conns[id as usize].client {
                publisher.due += 1;
                self.state.tally.due += 1;
            }
            enqueue(&mut self.conns, &mut self.queue, id);
        }
    }

    fn open_connections(&mut self, now_ns: u64) -> io::Result<()> {
        while self.next_open < self.conns.len() && self.opening < self.opening_max {
            let id = self.next_open;
            self.next_open += 1;
            self.open(id as u32, now_ns)?;
        }
        while let Some((id, due_ns)) = self.churn.as_mut().and_then(|churn| churn.next(now_ns)) {
            // The connect latency starts when the connection was due, so it includes any delay.
            self.open(id, due_ns)?;
        }
        Ok(())
    }

    fn open(&mut self, id: u32, now_ns: u64) -> io::Result<()> {
        let plan = &self.run.plan;
        let conn = &mut self.conns[id as usize];
        let target = plan.target(conn.role, conn.moves);
        match conn.open(target.address, &target.transport, now_ns) {
            Ok(socket) => {
                self.opening += 1;
                self.poller.add(socket, id)
            }
            Err(error) => {
                self.state.tally.failed += 1;
                self.run.report_error(|| format!("{}: connect: {error}", target.address));
                if let Some(churn) = &mut self.churn {
                    churn.failed(id, now_ns);
                }
                Ok(())
            }
        }
    }

    /// Gives a connection its turn. Returns whether it needs another turn without a new event.
    fn serve(&mut self, id: u32, now_ns: u64) -> bool {
        let result = self.read_and_write(id, now_ns);
        let conn = &self.conns[id as usize];
        match result {
            Ok(has_more) => {
                (has_more && conn.writable && !conn.has_unsent()) || conn.can_continue()
            }
            Err(reason) => {
                self.close(id, &reason, now_ns);
                false
            }
        }
    }

    /// Reads and answers packets, and then publishes. Returns whether more messages are ready to
    /// send. After an error, the caller closes the connection.
    fn read_and_write(&mut self, id: u32, now_ns: u64) -> Result<bool, String> {
        let conn = &mut self.conns[id as usize];
        self.state.out.clear();
        match conn.stage {
            ConnStage::Closed => return Ok(false),
            ConnStage::Connecting if !conn.writable && !conn.ended => return Ok(false),
            ConnStage::Connecting => {
                if let Some(error) = conn.connect_error() {
                    return Err(format!("connect: {error}"));
                }
                conn.start_handshake().map_err(|error| error.to_string())?;
            }
            ConnStage::Handshaking
            | ConnStage::AwaitConnack
            | ConnStage::AwaitSuback
            | ConnStage::Ready
            | ConnStage::Disconnecting => {}
        }
        match conn.read(&mut self.state.read_buffer).map_err(|error| error.to_string())? {
            SocketRead::Nothing => {}
            SocketRead::Bytes(count) => self.process_packets(id, count)?,
            SocketRead::End => return Err("the broker closed the connection".to_owned()),
        }
        let conn = &mut self.conns[id as usize];
        if conn.stage == ConnStage::Handshaking && conn.is_handshake_complete() {
            self.send_connect(id).map_err(|error| error.to_string())?;
        }
        let conn = &mut self.conns[id as usize];
        if conn.has_unsent() {
            // An empty write sends the bytes that are left from earlier writes.
            conn.write(&[], now_ns).map_err(|error| error.to_string())?;
        }
        let can_send = conn.writable && !conn.has_unsent();
        let mut fill = FillResult::Idle;
        if let (LoadClient::Publisher(publisher), ConnStage::Ready, Some(pace), true) =
            (&mut conn.client, conn.stage, &self.pace, can_send)
        {
            let sending_ns = self.run.now_ns();
            let WorkerState { out, tally, .. } = &mut self.state;
            fill = publisher.fill(pace, sending_ns, out, tally);
        }
        if !self.state.out.is_empty() {
            conn.write(&self.state.out, now_ns).map_err(|error| error.to_string())?;
        }
        Ok(fill == FillResult::More)
    }

    /// Runs after the TLS and WebSocket handshakes: counts the TLS handshake, and adds CONNECT to
    /// `out`. With `--no-mqtt`, records the connect latency and disconnects instead.
    fn send_connect(&mut self, id: u32) -> io::Result<()> {
        let plan = &self.run.plan;
        let conn = &mut self.conns[id as usize];
        self.state.tally.tls_resumed += u64::from(conn.resumed() == Some(true));
        self.state.tally.tls_full += u64::from(conn.resumed() == Some(false));
        if !plan.args.no_mqtt {
            let connect = handshake::connect(plan, conn.role, !plan.keeps_session(conn.role));
            self.state.out.extend_from_slice(&connect);
            conn.stage = ConnStage::AwaitConnack;
            return Ok(());
        }
        let now_ns = self.run.now_ns();
        if self.pace.is_none_or(|pace| pace.timeline.in_window(conn.opened_ns)) {
            let took_ns = now_ns.saturating_sub(conn.opened_ns);
            self.state.latencies.connect.saturating_record(took_ns);
        }
        conn.disconnect()
    }

    /// Processes all complete packets in the read buffer, which contains `count` bytes.
    fn process_packets(&mut self, id: u32, count: usize) -> Result<(), String> {
        let now_ns = self.run.now_ns();
        let timeline = self.pace.map(|pace| pace.timeline).unwrap_or_default();
        let read_buffer = std::mem::take(&mut self.state.read_buffer);
        let is_buffer_full = read_buffer.len() == count;
        let mut taken = 0;
        let result = loop {
            match RawPacket::next(&read_buffer[taken..count]) {
                Ok(Some(packet)) => {
                    taken += packet.frame.len();
                    if let Err(reason) = self.process_packet(id, &packet, now_ns, &timeline) {
                        break Err(reason);
                    }
                }
                Ok(None) if taken == 0 && is_buffer_full => {
                    break Err("the broker sent a packet that is too large".to_owned());
                }
                Ok(None) => break Ok(()),
                Err(malformed) => break Err(malformed.to_string()),
            }
        };
        let conn = &mut self.conns[id as usize];
        conn.keep(&read_buffer[taken..count]);
        (conn.last_read_ns, conn.is_probed) = (now_ns, false);
        self.state.read_buffer = read_buffer;
        result
    }

    #[inline]
    fn process_packet(
        &mut self,
        id: u32,
        packet: &RawPacket<'_>,
        now_ns: u64,
        timeline: &Timeline,
    ) -> Result<(), String> {
        let conn = &mut self.conns[id as usize];
        let WorkerState { out, tally, latencies, .. } = &mut self.state;
        let result = match (&mut conn.client, packet.kind()) {
            (LoadClient::Subscriber(subscriber), packet::PUBLISH) => {
                subscriber.on_publish(packet, now_ns, timeline, out, (tally, latencies))
            }
            (
                LoadClient::Publisher(publisher),
                packet::PUBACK | packet::PUBREC | packet::PUBCOMP,
            ) => publisher.on_ack(packet, now_ns, timeline, out, (tally, latencies)),
            (LoadClient::Subscriber(subscriber), packet::PUBREL) => {
                subscriber.on_pubrel(packet, out)
            }
            (_, packet::PINGRESP) => Ok(()),
            _ => return self.process_rare_packet(id, packet, now_ns),
        };
        result.map_err(|malformed| malformed.to_string())
    }

    /// Processes CONNACK, SUBACK and DISCONNECT. Any other packet is an error.
    #[cold]
    fn process_rare_packet(
        &mut self,
        id: u32,
        packet: &RawPacket<'_>,
        now_ns: u64,
    ) -> Result<(), String> {
        let plan = &self.run.plan;
        let conn = &mut self.conns[id as usize];
        match (conn.stage, packet.kind()) {
            (ConnStage::AwaitConnack, packet::CONNACK) => {
                let limits = handshake::connack(plan.version, packet.frame)?;
                let keep_alive =
                    u64::from(limits.keep_alive.unwrap_or(plan.args.connection.keep_alive));
                conn.ping_after_ns = keep_alive * PING_AFTER_NS_PER_KEEP_ALIVE_SEC;
                // Measure all connections that are established before the warm-up. The churn
                // pattern connects later, and is measured only during the measurement window.
                let is_measured =
                    self.pace.is_none_or(|pace| pace.timeline.in_window(conn.opened_ns));
                if is_measured {
                    let took_ns = now_ns.saturating_sub(conn.opened_ns);
                    self.state.latencies.connect.saturating_record(took_ns);
                }
                if conn.has_session && !packet.is_session_present() {
                    conn.has_session = false;
                    self.state.tally.sessions_lost += 1;
                }
                match &mut conn.client {
                    LoadClient::Publisher(publisher) if conn.has_session => {
                        publisher.resend(&mut self.state.out);
                    }
                    LoadClient::Publisher(publisher) if plan.args.qos > 0 => {
                        publisher.set_max_in_flight(plan.args.window.min(limits.receive_maximum));
                    }
                    LoadClient::Subscriber(subscriber) if !packet.is_session_present() => {
                        subscriber.discard_session();
                    }
                    LoadClient::Publisher(_) | LoadClient::Subscriber(_) | LoadClient::Passive => {}
                }
                if matches!(conn.role, ClientRole::Churn(_)) {
                    self.state.out.extend_from_slice(&packet::DISCONNECT);
                    conn.stage = ConnStage::Disconnecting;
                } else if let Some(filter) = plan.subscription(conn.role)
                    && !conn.has_session
                {
                    let subscribe = handshake::subscribe(plan, &filter);
                    self.state.out.extend_from_slice(&subscribe);
                    conn.stage = ConnStage::AwaitSuback;
                } else {
                    self.set_ready(id);
                }
                Ok(())
            }
            (ConnStage::AwaitSuback, packet::SUBACK) => {
                let granted = handshake::suback(plan.version, packet.frame)?;
                let tally = &mut self.state.tally;
                let downgrade = u64::from(plan.args.qos.saturating_sub(granted));
                tally.downgrade = tally.downgrade.max(downgrade);
                self.set_ready(id);
                Ok(())
            }
            (_, packet::SERVER_DISCONNECT) if plan.version == Version::V5 => {
                let reason = packet.body.first().copied().unwrap_or(0);
                Err(format!("the broker sent DISCONNECT 0x{reason:02x}"))
            }
            (stage, kind) => Err(format!("unexpected packet type {kind} in state {stage:?}")),
        }
    }

    fn set_ready(&mut self, id: u32) {
        let conn = &mut self.conns[id as usize];
        (conn.stage, conn.has_session) = (ConnStage::Ready, true);
        self.state.tally.ready += 1;
        self.opening -= 1;
    }

    fn close(&mut self, id: u32, reason: &str, now_ns: u64) {
        let conn = &mut self.conns[id as usize];
        let (stage, address) = (conn.stage, self.run.plan.target(conn.role, conn.moves).address);
        conn.close();
        let tally = &mut self.state.tally;
        match stage {
            ConnStage::Closed => return,
            ConnStage::Ready => {
                tally.closed += 1;
                self.run.report_error(|| format!("{address}: {reason}"));
            }
            ConnStage::Connecting
            | ConnStage::Handshaking
            | ConnStage::AwaitConnack
            | ConnStage::AwaitSuback => {
                tally.failed += 1;
                self.opening -= 1;
                self.run.report_error(|| format!("{address}: {reason}"));
            }
            // The client is disconnecting, so neither a close nor a reset by the broker is an
            // error.
            ConnStage::Disconnecting => {
                self.opening -= 1;
                let in_window = self.pace.is_some_and(|pace| pace.timeline.in_window(now_ns));
                tally.cycles_window += u64::from(in_window);
            }
        }
        if let Some(churn) = &mut self.churn {
            if stage == ConnStage::Disconnecting {
                churn.disconnected(id);
            } else {
                churn.failed(id, now_ns);
            }
        }
    }

    /// Sends PINGREQ on connections that have not sent anything for some time.
    fn send_pings(&mut self, now_ns: u64) {
        self.next_keep_alive_ns = now_ns + KEEP_ALIVE_CHECK_INTERVAL_NS;
        for id in 0..self.conns.len() {
            let conn = &mut self.conns[id];
            let silent_ns = now_ns.saturating_sub(conn.last_write_ns);
            let due = conn.ping_after_ns > 0 && silent_ns >= conn.ping_after_ns;
            if !due || conn.stage != ConnStage::Ready || conn.has_unsent() {
                continue;
            }
            if let Err(error) = conn.write(&packet::PINGREQ, now_ns) {
                self.close(id as u32, &error.to_string(), now_ns);
            }
        }
    }

    pub(super) fn disconnect_all(&mut self) {
        let now_ns = self.run.now_ns();
        for conn in &mut self.conns {
            if conn.stage == ConnStage::Ready {
                // An error does not matter, because the connection is closed anyway.
                conn.write(&packet::DISCONNECT, now_ns).ok();
            }
            conn.close();
        }
    }
}

fn enqueue(conns: &mut [LoadConnection], queue: &mut Vec<u32>, id: u32) {
    let conn = &mut conns[id as usize];
    if !conn.queued {
        conn.queued = true;
        queue.push(id);
    }
}
