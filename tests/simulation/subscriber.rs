//! A subscriber. It acknowledges messages with a delay, and reconnects.

use std::collections::VecDeque;
use std::sync::Arc;

use sluice_harness::support::{AckKind, Connect, Level, Packet, Publish, prop, wire};
use tokio::time::{Duration, Instant, sleep, sleep_until, timeout_at};

use crate::connection::{Connection, ConnectionEnd, open};
use crate::exchanges::{Arrival, Exchanges};
use crate::history::{Key, Receipt, SessionNo};
use crate::rng::Rng;
use crate::run::{Phase, Simulation};

/// The filter that all members of the shared group subscribe to.
pub(crate) const SHARED: &str = "$share/g/s/+";

/// The filter that clients repeatedly subscribe to and unsubscribe from. No other filter matches
/// the same topics.
const CHANGING_FILTER: &str = "c/+";
/// DISCONNECT with a Session Expiry Interval of 0.
const DISCONNECT_AND_EXPIRE: [u8; 9] = [0xE0, 7, 0, 5, 0x11, 0, 0, 0, 0];

pub(crate) struct Subscriber {
    sim: Arc<Simulation>,
    name: String,
    level: Level,
    persistent: bool,
    is_unreliable: bool,
    rng: Rng,
    receive_maximum: usize,
    filters: Vec<(&'static str, u8)>,
    session: SessionNo,
    exchanges: Exchanges,
    had_session: bool,
    ready: bool,
    /// The maximum delay of an acknowledgement.
    ack_delay_ms: u64,
    /// Unsent acknowledgements: when each is due, its packet type, packet ID and reason code.
    acks: VecDeque<(Instant, u8, u16, u8)>,
    /// A pending SUBSCRIBE or UNSUBSCRIBE.
    request: Option<Request>,
    /// All of `filters` are granted in this session.
    subscribed: bool,
    /// The client has unsubscribed from the group, and no SUBACK has confirmed that it is back.
    is_outside_group: bool,
    /// `is_outside_group` was set at some time during the current connection.
    was_outside_group: bool,
    /// When to retry a rejected SUBSCRIBE.
    retry_at: Instant,
    /// The next connection starts a new session.
    clean_start: bool,
    /// The next connection subscribes to [`CHANGING_FILTER`] at once.
    subscribes_next: bool,
}

struct Request {
    id: u16,
    filters: Vec<(&'static str, u8)>,
    unsubscribes: bool,
}

/// How the client ends a connection.
enum DisconnectMode {
    Drop,
    /// Leaves the connection open and unused for a while, so that the next connection may take over
    /// the session.
    KeepOpen,
    /// Like `KeepOpen`, but the client reconnects at once.
    TakeOver,
    Disconnect,
    Lost(ConnectionEnd),
    /// The run is over. The client leaves the connection open.
    End,
}

impl Subscriber {
    pub(crate) fn new(sim: &Arc<Simulation>, name: String, persistent: bool, mut rng: Rng) -> Self {
        let level = *rng.pick(&[Level::V311, Level::V5]);
        let filter_sets: [&[&'static str]; 5] =
            [&["s/#"], &["s/+", "r/+"], &["s/0", "s/1"], &["s/#", "s/1", "r/#"], &["r/1", "s/2"]];
        let filters = *rng.pick(&filter_sets);
        let filters = filters.iter().map(|filter| (*filter, rng.below(3) as u8)).collect();
        let is_unreliable = sim.scenario.faults.unreliable_clients;
        let ack_delay_ms = *rng.pick(&[0, 20, 200, 800]);
        let v3 = usize::from(sim.scenario.config.delivery.v3_receive_maximum);
        let receive_maximum = if level.is_v5() { rng.between(1, 12) as usize } else { v3 };
        Subscriber {
            sim: Arc::clone(sim),
            name,
            level,
            persistent,
            is_unreliable,
            rng,
            receive_maximum,
            filters,
            session: 0,
            exchanges: Exchanges::default(),
            had_session: false,
            ready: false,
            ack_delay_ms,
            acks: VecDeque::new(),
            request: None,
            subscribed: false,
            is_outside_group: false,
            was_outside_group: false,
            retry_at: Instant::now(),
            clean_start: false,
            subscribes_next: false,
        }
    }

    /// A subscriber that receives all Wills.
    pub(crate) fn for_wills(sim: &Arc<Simulation>, rng: Rng) -> Self {
        let mut collector = Self::new(sim, "wills".into(), true, rng);
        collector.filters = vec![("w/#", 2)];
        collector.is_unreliable = false;
        collector.ack_delay_ms = 0;
        collector
    }

    /// A member of the shared subscription. It also has a subscription of its own.
    pub(crate) fn member(
        sim: &Arc<Simulation>,
        number: u32,
        persistent: bool,
        mut rng: Rng,
    ) -> Self {
        let qos = rng.between(1, 2) as u8;
        let plain_qos = rng.below(3) as u8;
        let name = if persistent { format!("g{number}") } else { format!("h{number}") };
        let mut member = Self::new(sim, name, persistent, rng);
        member.filters = vec![(SHARED, qos), ("r/+", plain_qos)];
        member
    }

    /// Whether this group member may replace its persistent session with a new one. The first
    /// member keeps its session: without members, the group and its messages would be deleted.
    fn may_restart_session(&self) -> bool {
        self.name != "g0"
            && self.persistent
            && self.level.is_v5()
            && self.filters.iter().any(|(f, _)| *f == SHARED)
    }

    /// Whether this client may unsubscribe from the group now. The first member always stays.
    fn may_leave_group(&self) -> bool {
        self.name != "g0"
            && self.subscribed
            && self.request.is_none()
            && self.filters.iter().any(|(f, _)| *f == SHARED)
    }

    fn report_violation(&self, message: impl std::fmt::Display) {
        self.sim.trace.report_violation(&self.name, message);
    }

    pub(crate) async fn run(mut self) {
        let sim = Arc::clone(&self.sim);
        loop {
            let mut connect = Connect::new(self.level, &self.name);
            if self.clean_start {
                sim.history.lock().end_session(self.session);
                sim.trace.note(&self.name, "starts a new session");
                connect = connect.expiry(300);
            } else if self.persistent {
                connect = connect.persistent();
            }
            if self.level.is_v5() {
                connect = connect.with(prop::receive_maximum(self.receive_maximum as u16));
            }
            let (mut connection, present, _) =
                open(&sim, &self.name, &connect, &mut self.rng).await;
            self.begin(present);
            let mode = self.serve(&mut connection).await;
            if !self.persistent && !matches!(mode, DisconnectMode::End) {
                sim.history.lock().end_session(self.session);
            }
            match mode {
                DisconnectMode::Disconnect => drop(connection.disconnect(&sim, &self.name).await),
                DisconnectMode::Drop => drop(connection),
                DisconnectMode::KeepOpen => sim.keep_open(connection, self.rng.ms(10, 5000)),
                DisconnectMode::TakeOver => {
                    sim.keep_open(connection, self.rng.ms(10, 5000));
                    continue;
                }
                DisconnectMode::Lost(end) => {
                    if !sim.may_fail() {
                        self.report_violation(format_args!(
                            "the connection ended unexpectedly ({end:?}), DISCONNECT code {:?}",
                            connection.disconnect_code
                        ));
                    }
                }
                DisconnectMode::End => {
                    if self.persistent && !self.exchanges.is_idle() {
                        self.report_violation(format_args!("open exchanges: {:?}", self.exchanges));
                    }
                    // Stay connected, or messages could still move to the other members.
                    return sim.keep_open(connection, Duration::from_mins(1));
                }
            }
            sim.trace.note(&self.name, "disconnected");
            let max_offline_ms = if sim.phase() == Phase::Run {
                sim.scenario.max_client_pause_ms * 3 / 2
            } else {
                1
            };
            sleep(self.rng.ms(1, max_offline_ms)).await;
        }
    }

    fn begin(&mut self, present: bool) {
        let cleaned = std::mem::take(&mut self.clean_start);
        let expected = self.had_session && self.persistent && !cleaned;
        if cleaned && present {
            self.report_violation("a session is present after a clean start");
        }
        if present != expected && !(present && self.persistent) {
            self.report_violation(format_args!("wrong Session Present flag: {present}"));
        }
        if !present || !self.had_session {
            self.session = self.sim.history.lock().open_session(&self.name, self.persistent);
            self.exchanges = Exchanges::default();
            self.subscribed = false;
            (self.is_outside_group, self.was_outside_group) = (false, false);
            // An earlier attempt to connect may have created the session although its CONNACK was
            // lost.
            self.exchanges.connections = u32::from(present);
        }
        self.had_session = true;
        self.exchanges.start_connection();
        // If the client was unsubscribed from the group during its previous connection, the broker
        // may have returned its unacknowledged messages to the group, and then won't resend them.
        if std::mem::replace(&mut self.was_outside_group, self.is_outside_group) {
            self.sim.history.lock().sessions[self.session].reconnects_after_exit += 1;
            self.exchanges.forget_returnable();
        }
        self.acks.clear();
        self.request = None;
    }

    async fn serve(&mut self, connection: &mut Connection) -> DisconnectMode {
        let sim = Arc::clone(&self.sim);
        let mut next_action_at = Instant::now() + self.random_pause();
        if !self.subscribed {
            self.subscribe(connection, self.filters.clone());
        } else if std::mem::take(&mut self.subscribes_next) {
            self.subscribe(connection, vec![(CHANGING_FILTER, 1)]);
        }
        loop {
            if sim.phase() == Phase::End && self.acks.is_empty() {
                return DisconnectMode::End;
            }
            let is_finishing = sim.phase() != Phase::Run;
            let due =
                self.acks.front().map(|(due, ..)| if is_finishing { Instant::now() } else { *due });
            let (ack_at, has_ack) = (due.unwrap_or_else(Instant::now), due.is_some());
            tokio::select! {
                biased;
                packet = connection.recv(&sim, &self.name) => match packet {
                    Ok(packet) => self.handle(packet),
                    Err(end) => return DisconnectMode::Lost(end),
                },
                () = sleep_until(ack_at), if has_ack => self.acknowledge(connection),
                () = sleep_until(next_action_at), if !is_finishing => {
                    if let Some(leave) = self.random_action(connection).await {
                        return leave;
                    }
                    next_action_at = Instant::now() + self.random_pause();
                }
                () = sleep(Duration::from_millis(200)) => {}
            }
            if !self.subscribed && self.request.is_none() && Instant::now() >= self.retry_at {
                self.subscribe(connection, self.filters.clone());
            }
        }
    }

    fn random_pause(&mut self) -> Duration {
        self.rng.ms(50, self.sim.scenario.max_client_pause_ms)
    }

    /// Sends the queued bytes, and handles incoming packets for the given time.
    async fn handle_packets_for(&mut self, connection: &mut Connection, time: Duration) {
        let (sim, until) = (Arc::clone(&self.sim), Instant::now() + time);
        while let Ok(Ok(packet)) = timeout_at(until, connection.recv(&sim, &self.name)).await {
            self.handle(packet);
        }
    }

    /// Takes a random action, such as stalling, disconnecting or changing a subscription.
    async fn random_action(&mut self, connection: &mut Connection) -> Option<DisconnectMode> {
        let stall = self.random_pause() * 2;
        match self.rng.below(10) {
            // Stops reading for a while.
            0 | 1 => sleep(stall).await,
            2 if self.is_unreliable => return Some(DisconnectMode::Drop),
            3 if self.is_unreliable => return Some(DisconnectMode::KeepOpen),
            4 if self.is_unreliable => return Some(DisconnectMode::Disconnect),
            5 | 6 if self.is_unreliable && self.request.is_none() && self.subscribed => {
                let is_stalled = self.rng.chance_per_mille(150) && self.sim.stall(&connection.node);
                self.change_subscription(connection);
                // The client reconnects without waiting for the stalled node, which may store the
                // request late.
                if is_stalled {
                    self.subscribes_next = true;
                    self.handle_packets_for(connection, Duration::from_millis(50)).await;
                    return Some(DisconnectMode::TakeOver);
                }
            }
            // Ends the session, and starts a new one on the next connection.
            8 if self.is_unreliable
                && self.may_restart_session()
                && self.rng.chance_per_mille(500) =>
            {
                self.clean_start = true;
                if self.rng.chance_per_mille(300) {
                    self.sim.trace.note(&self.name, "ends its session");
                    connection.send(&DISCONNECT_AND_EXPIRE);
                    return Some(DisconnectMode::Disconnect);
                }
                // With a take-over, the session ends while the group is still assigning messages to
                // it.
                if self.sim.scenario.nodes == 1 && self.rng.chance_per_mille(500) {
                    return Some(DisconnectMode::TakeOver);
                }
                return Some(DisconnectMode::Drop);
            }
            9 if self.is_unreliable && self.may_leave_group() && self.rng.chance_per_mille(500) => {
                self.sim.history.lock().sessions[self.session].group_exits += 1;
                (self.is_outside_group, self.was_outside_group) = (true, true);
                self.unsubscribe(connection, SHARED);
            }
            // Subscribes again, and so receives the retained messages again. A former member
            // rejoins its group.
            7 if self.is_unreliable && self.request.is_none() => {
                self.subscribe(connection, self.filters.clone())
            }
            _ => {}
        }
        None
    }

    fn subscribe(&mut self, connection: &mut Connection, filters: Vec<(&'static str, u8)>) {
        let id = self.rng.between(1, 65_535) as u16;
        let list: Vec<(&[u8], u8)> = filters.iter().map(|(f, q)| (f.as_bytes(), *q)).collect();
        connection.send(&wire::subscribe(self.level, id, &[], &list));
        self.sim.trace.note(&self.name, format_args!("SUBSCRIBE {filters:?}"));
        self.request = Some(Request { id, filters, unsubscribes: false });
    }

    /// Subscribes to [`CHANGING_FILTER`] with a random QoS, or unsubscribes.
    fn change_subscription(&mut self, connection: &mut Connection) {
        self.sim.history.lock().end_subscription(self.session, CHANGING_FILTER);
        if self.rng.chance_per_mille(300) {
            self.sim.crash_soon.notify_one();
        }
        if self.rng.chance_per_mille(500) {
            let qos = self.rng.below(3) as u8;
            return self.subscribe(connection, vec![(CHANGING_FILTER, qos)]);
        }
        self.unsubscribe(connection, CHANGING_FILTER);
    }

    fn unsubscribe(&mut self, connection: &mut Connection, filter: &str) {
        let id = self.rng.between(1, 65_535) as u16;
        connection.send(&wire::unsubscribe(self.level, id, &[filter.as_bytes()]));
        self.sim.trace.note(&self.name, format_args!("UNSUBSCRIBE {filter}"));
        self.request = Some(Request { id, filters: vec![], unsubscribes: true });
    }

    fn handle(&mut self, packet: Packet) {
        match packet {
            Packet::Publish(publish) => self.receive(&publish),
            Packet::Ack { kind: AckKind::Pubrel, id, code, .. } => {
                self.sim.trace.note(&self.name, format_args!("PUBREL {id} {code:#x}"));
                self.sim.record_activity();
                self.exchanges.pubrel(id);
                self.queue_ack(7, id, 0);
            }
            Packet::Suback { id, codes, .. } => self.handle_suback(id, &codes, false),
            Packet::Unsuback { id, codes, .. } => self.handle_suback(id, &codes, true),
            Packet::Disconnect { code, .. } => {
                self.sim.trace.note(&self.name, format_args!("DISCONNECT {code:#x}"));
                if code == 0x8E && self.persistent {
                    self.report_violation("an earlier CONNECT has displaced the newest connection");
                }
            }
            other => self.report_violation(format_args!("a subscriber was sent {other:?}")),
        }
    }

    fn handle_suback(&mut self, id: u16, codes: &[u8], unsubscribes: bool) {
        let request = self
            .request
            .take()
            .filter(|request| request.id == id && request.unsubscribes == unsubscribes);
        let Some(request) = request else {
            return self.report_violation(format_args!("unexpected SUBACK or UNSUBACK, id {id}"));
        };
        self.sim.trace.note(&self.name, format_args!("acknowledged: {codes:02x?}"));
        if codes.iter().any(|code| *code >= 0x80) {
            if !self.sim.scenario.faults.storage_errors {
                self.report_violation("a subscription was refused");
            }
            self.retry_at = Instant::now() + self.rng.ms(10, 500);
            return;
        }
        for (filter, qos) in &request.filters {
            self.sim.history.lock().start_subscription(self.session, filter, *qos);
        }
        if request.filters == self.filters {
            self.subscribed = true;
            self.is_outside_group = false;
        }
        if self.subscribed && !self.ready {
            self.ready = true;
            self.sim.subscriber_ready();
        }
    }

    fn receive(&mut self, publish: &Publish) {
        let Some(key) = key_of(&publish.payload) else {
            return self
                .report_violation(format_args!("an unknown payload on {}", publish.topic()));
        };
        let Publish { id, qos, dup, retain, .. } = *publish;
        self.sim.record_activity();
        self.sim.trace.note(
            &self.name,
            format_args!("got {key:?} id {id} QoS {qos} dup {dup} retain {retain}"),
        );
        if qos > 0 {
            let code = self.reason_code(key, qos);
            if !retain {
                self.sim.history.lock().sessions[self.session].answers.insert((key, code));
            }
            self.queue_ack(if qos == 1 { 4 } else { 5 }, id, code);
            match self.exchanges.publish(key, publish, self.receive_maximum) {
                Ok(Arrival::New) => {}
                Ok(Arrival::Resent) => return,
                Err(error) => return self.report_violation(error),
            }
        }
        let receipt = Receipt { key, topic: publish.topic(), qos, dup, retain };
        let result = self.sim.history.lock().received(self.session, &receipt);
        if let Err(error) = result {
            self.report_violation(error);
        }
    }

    /// A persistent session accepts all QoS 2 messages: if its rejection were lost, it could not
    /// tell the retransmission from a duplicate.
    fn reason_code(&self, key: Key, qos: u8) -> u8 {
        let may_reject = self.sim.scenario.has_rewrites_and_rejections
            && self.level.is_v5()
            && (qos == 1 || !self.persistent);
        if may_reject { [0, 0x80, 0, 0x99][key.1 as usize % 4] } else { 0 }
    }

    /// Acknowledgements must be in the order of the messages (MQTT-4.6.0-2).
    fn queue_ack(&mut self, kind: u8, id: u16, code: u8) {
        let due = Instant::now() + self.rng.ms(0, self.ack_delay_ms);
        self.acks.push_back((due, kind, id, code));
    }

    fn acknowledge(&mut self, connection: &mut Connection) {
        let Some((_, kind, id, code)) = self.acks.pop_front() else { return };
        let [high, low] = id.to_be_bytes();
        connection.send(&match code {
            0 => wire::ack(kind, id),
            _ => wire::frame(kind << 4, &[high, low, code]),
        });
        self.sim.trace.note(&self.name, format_args!("sent packet type {kind} for id {id}"));
        match kind {
            4 => self.exchanges.puback(id),
            // A rejection ends the exchange, like a PUBACK.
            5 if code != 0 => self.exchanges.puback(id),
            5 => self.exchanges.pubrec(id),
            _ => self.exchanges.pubcomp(id),
        }
    }
}

/// Reads the publisher's number and the message's sequence number from a payload.
pub(crate) fn key_of(payload: &[u8]) -> Option<Key> {
    let text = std::str::from_utf8(payload).ok()?;
    let mut parts = text.split('/');
    Some((parts.next()?.parse().ok()?, parts.next()?.parse().ok()?))
}
