//! A publisher. It retransmits messages when it resumes a session, and checks the order of
//! acknowledgements.

use std::collections::VecDeque;
use std::sync::Arc;

use sluice_harness::support::{AckKind, Connect, Level, Packet, wire};
use tokio::time::{Duration, Instant, sleep_until};

use crate::connection::{Connection, ConnectionEnd, open};
use crate::history::Outcome;
use crate::rewrites;
use crate::rng::Rng;
use crate::run::{Phase, Simulation};

/// A message that is not completely acknowledged.
struct PendingPublish {
    number: u32,
    id: u16,
    topic: String,
    flags: u8,
    payload: Vec<u8>,
    /// PUBREC was received, so PUBREL must be sent.
    has_pubrec: bool,
    /// If PUBREL was sent more than once, PUBCOMP may report an unknown packet ID.
    pubrels_sent: u32,
}

pub(crate) struct Publisher {
    sim: Arc<Simulation>,
    number: u32,
    name: String,
    level: Level,
    persistent: bool,
    rng: Rng,
    sent: u32,
    next_id: u16,
    pending: VecDeque<PendingPublish>,
    had_session: bool,
    window: usize,
    /// The acknowledgements that are expected on this connection, in order.
    expected_acks: VecDeque<(AckKind, u16)>,
}

/// How the client ends a connection.
enum DisconnectMode {
    /// The publisher has finished. It sends DISCONNECT and does not reconnect.
    Done,
    Drop,
    /// Leaves the connection open and unused for a while, so that the next connection may take over
    /// the session.
    KeepOpen,
    Disconnect,
    Lost(ConnectionEnd),
}

impl Publisher {
    pub(crate) fn new(sim: &Arc<Simulation>, number: u32, mut rng: Rng) -> Self {
        let level = *rng.pick(&[Level::V311, Level::V5]);
        // The first publisher sends retained messages. The final checks must know their outcome, so
        // its session is persistent.
        let persistent = number == 0 || rng.chance_per_mille(700);
        if !persistent {
            sim.non_persistent.lock().insert(format!("p{number}"));
        }
        let window = rng.between(1, 12) as usize;
        Publisher {
            sim: Arc::clone(sim),
            number,
            name: format!("p{number}"),
            level,
            persistent,
            rng,
            sent: 0,
            next_id: 0,
            pending: VecDeque::new(),
            had_session: false,
            window,
            expected_acks: VecDeque::new(),
        }
    }

    fn report_violation(&self, message: impl std::fmt::Display) {
        self.sim.trace.report_violation(&self.name, message);
    }

    pub(crate) async fn run(mut self) {
        self.sim.subscribed().await;
        loop {
            let connect = Connect::new(self.level, &self.name);
            let connect = if self.persistent { connect.persistent() } else { connect };
            let sim = Arc::clone(&self.sim);
            let (mut connection, present, receive_maximum) =
                open(&sim, &self.name, &connect, &mut self.rng).await;
            self.begin(&mut connection, present);
            let mode = self.serve(&mut connection, receive_maximum).await;
            match mode {
                DisconnectMode::Done => {
                    connection.disconnect(&sim, &self.name).await;
                    sim.publisher_done();
                    return;
                }
                DisconnectMode::Disconnect => drop(connection.disconnect(&sim, &self.name).await),
                DisconnectMode::Drop => drop(connection),
                DisconnectMode::KeepOpen => sim.keep_open(connection, self.rng.ms(10, 3000)),
                DisconnectMode::Lost(end) => {
                    if !sim.may_fail() {
                        self.report_violation(format_args!(
                            "the connection ended unexpectedly ({end:?}), DISCONNECT code {:?}",
                            connection.disconnect_code
                        ));
                    }
                }
            }
            self.sim.trace.note(&self.name, "disconnected");
            if sim.phase() == Phase::Run {
                tokio::time::sleep(self.rng.ms(0, 1500)).await;
            }
        }
    }

    /// Checks the Session Present flag, and resends the pending messages if the session was
    /// resumed.
    fn begin(&mut self, connection: &mut Connection, present: bool) {
        if present != (self.had_session && self.persistent) {
            // An attempt to connect may have created the session although its CONNACK was lost.
            if !(present && self.persistent) {
                self.report_violation(format_args!("wrong Session Present flag: {present}"));
            }
        }
        self.had_session = true;
        self.sim.history.lock().connected(self.number);
        self.expected_acks.clear();
        if !present {
            for lost in std::mem::take(&mut self.pending) {
                let key = (self.number, lost.number);
                self.sim.history.lock().finish(key, Outcome::Unknown);
            }
        }
        for index in 0..self.pending.len() {
            self.send(connection, index, true);
        }
    }

    fn send(&mut self, connection: &mut Connection, index: usize, is_resend: bool) {
        let pending = &mut self.pending[index];
        let (id, qos) = (pending.id, pending.flags >> 1 & 3);
        if pending.has_pubrec {
            pending.pubrels_sent += 1;
            connection.send(&wire::ack(6, id));
            self.expected_acks.push_back((AckKind::Pubcomp, id));
            self.sim.trace.note(&self.name, format_args!("PUBREL {id}"));
            return;
        }
        let flags = pending.flags | if is_resend && qos > 0 { 8 } else { 0 };
        let bytes = wire::publish(self.level, flags, &pending.topic, id, &[], &pending.payload);
        connection.send(&bytes);
        self.sim.history.lock().attempt((self.number, pending.number));
        let (number, topic) = (pending.number, &pending.topic);
        let length = bytes.len();
        self.sim.trace.note(
            &self.name,
            format_args!("PUBLISH {number} id {id} to {topic}, flags {flags:#x}, {length} bytes"),
        );
        match qos {
            0 => {}
            1 => self.expected_acks.push_back((AckKind::Puback, id)),
            _ => self.expected_acks.push_back((AckKind::Pubrec, id)),
        }
    }

    async fn serve(
        &mut self,
        connection: &mut Connection,
        receive_maximum: usize,
    ) -> DisconnectMode {
        let window = self.window.min(receive_maximum);
        let mut next_at = Instant::now() + self.rng.ms(0, 50);
        let sim = Arc::clone(&self.sim);
        loop {
            let running = sim.phase() == Phase::Run;
            let has_more = running && self.sent < sim.scenario.messages;
            if !has_more && self.pending.is_empty() {
                return DisconnectMode::Done;
            }
            let may_send = has_more && self.pending.len() < window && !connection.is_full();
            tokio::select! {
                biased;
                packet = connection.recv(&sim, &self.name) => match packet {
                    Ok(packet) => self.handle(connection, &packet),
                    Err(end) => return DisconnectMode::Lost(end),
                },
                () = sleep_until(next_at), if may_send => {
                    if sim.scenario.faults.unreliable_clients && self.rng.chance_per_mille(60) {
                        return match self.rng.below(3) {
                            0 => DisconnectMode::Drop,
                            1 => DisconnectMode::KeepOpen,
                            _ => DisconnectMode::Disconnect,
                        };
                    }
                    for _ in 0..self.rng.between(1, 4) {
                        if self.sent < sim.scenario.messages && self.pending.len() < window {
                            self.publish(connection);
                        }
                    }
                    next_at = Instant::now() + self.rng.ms(0, sim.scenario.max_publish_pause_ms);
                    if sim.scenario.faults.unreliable_clients && self.rng.chance_per_mille(20) {
                        // The client neither reads nor writes for a while.
                        tokio::time::sleep(self.rng.ms(100, 3000)).await;
                    }
                }
                () = tokio::time::sleep(Duration::from_millis(200)) => {}
            }
        }
    }

    fn publish(&mut self, connection: &mut Connection) {
        let number = self.sent;
        self.sent += 1;
        let is_retained = self.number == 0 && self.rng.chance_per_mille(300);
        let qos = if is_retained { self.rng.between(1, 2) } else { self.rng.below(3) } as u8;
        // `r/` is for retained messages, `c/` for the subscribers' `CHANGING_FILTER`, and
        // `s/` for their other filters, including the shared subscription.
        let topic = match self.rng.below(5) {
            _ if is_retained => format!("r/{}", self.rng.below(3)),
            0 | 1 => format!("c/{}", self.rng.below(2)),
            _ => format!("s/{}", self.rng.below(3)),
        };
        let filler = if self.rng.chance_per_mille(100) { 3000 } else { self.rng.below(200) };
        let mut payload = format!("{}/{number}/", self.number).into_bytes();
        payload.resize(payload.len() + filler as usize, b'.');
        let id = if qos == 0 { 0 } else { self.fresh_id() };
        let key = (self.number, number);
        self.sim.history.lock().publish(key, &topic, qos, is_retained);
        let topic = rewrites::original(&self.sim, &topic);
        let flags = qos << 1 | u8::from(is_retained);
        let (has_pubrec, pubrels_sent) = (false, 0);
        let pending =
            PendingPublish { number, id, topic, flags, payload, has_pubrec, pubrels_sent };
        self.pending.push_back(pending);
        self.send(connection, self.pending.len() - 1, false);
        if qos == 0 {
            self.pending.pop_back();
        }
    }

    /// Returns a free packet ID. IDs are reused soon, to test that the broker frees them correctly.
    fn fresh_id(&mut self) -> u16 {
        loop {
            self.next_id = self.next_id % 40 + 1;
            if self.pending.iter().all(|pending| pending.id != self.next_id) {
                return self.next_id;
            }
        }
    }

    fn handle(&mut self, connection: &mut Connection, packet: &Packet) {
        let (kind, id, code) = match packet {
            Packet::Ack { kind, id, code, .. } => (*kind, *id, *code),
            Packet::Disconnect { code, .. } => {
                self.sim.trace.note(&self.name, format_args!("DISCONNECT {code:#x}"));
                return;
            }
            other => return self.report_violation(format_args!("a publisher was sent {other:?}")),
        };
        self.sim.trace.note(&self.name, format_args!("{kind:?} {id} {code:#x}"));
        self.sim.record_activity();
        // INV-3: acknowledgements are in order.
        if self.expected_acks.pop_front() != Some((kind, id)) {
            return self.report_violation(format_args!(
                "{kind:?} {id} out of order; expected: {:?}",
                self.expected_acks
            ));
        }
        let Some(index) = self.pending.iter().position(|pending| pending.id == id) else {
            return self.report_violation(format_args!("{kind:?} for {id}, which is not pending"));
        };
        let key = (self.number, self.pending[index].number);
        match (kind, code) {
            (AckKind::Pubrec, 0 | 0x10) => {
                self.pending[index].has_pubrec = true;
                self.sim.history.lock().finish(key, Outcome::Acknowledged);
                self.send(connection, index, false);
            }
            (AckKind::Puback, 0 | 0x10) => {
                self.sim.history.lock().finish(key, Outcome::Acknowledged);
                self.pending.remove(index);
            }
            (AckKind::Puback | AckKind::Pubrec, 0x80..)
                if self.sim.scenario.faults.storage_errors =>
            {
                self.sim.history.lock().finish(key, Outcome::Refused);
                self.pending.remove(index);
            }
            (AckKind::Pubcomp, 0) => drop(self.pending.remove(index)),
            (AckKind::Pubcomp, 0x92) if self.pending[index].pubrels_sent > 1 => {
                self.pending.remove(index);
            }
            _ => self.report_violation(format_args!("{kind:?} {id} with code {code:#x}")),
        }
    }
}
