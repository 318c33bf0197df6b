//! A persistent subscriber that reconnects after each disconnection. It checks that messages are
//! complete, in order and not duplicated, and that DUP is correct.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::connection::{Connection, ConnectionEnd};
use super::shared_state::{Phase, Series, SharedState, read_payload};
use crate::support::{AckKind, Connect, Level, Packet, Publish, Random, prop, wire};

/// The received messages of one series: those of one publisher with one QoS.
#[derive(Default)]
struct Received {
    /// For each message number: how often it was delivered in total, and how often with DUP=0.
    counts: Vec<(u32, u32)>,
}

pub struct Subscriber {
    state: Arc<SharedState>,
    name: String,
    connect: Connect,
    random: Random,
    qos: u8,
    received: BTreeMap<Series, Received>,
    /// The payloads of QoS 2 messages that wait for PUBREL, by packet ID. They outlive the
    /// connection.
    unreleased: HashMap<u16, Vec<u8>>,
    unsent_acks: Vec<u8>,
    /// A PUBLISH with DUP=0 was received on this connection.
    first_delivery_seen: bool,
}

impl Subscriber {
    pub fn new(state: Arc<SharedState>, level: Level, qos: u8, seed: u64) -> Subscriber {
        let name = format!("subscriber-{level:?}-qos{qos}");
        let mut connect = Connect::new(level, &name).persistent();
        if level.is_v5() {
            connect = connect.with(prop::receive_maximum(10 + 20 * u16::from(qos)));
        }
        Subscriber {
            state,
            name,
            connect,
            random: Random::seeded(seed),
            qos,
            received: BTreeMap::new(),
            unreleased: HashMap::new(),
            unsent_acks: Vec::new(),
            first_delivery_seen: false,
        }
    }

    /// Subscribes, and returns whether SUBACK was received.
    pub fn subscribe(&mut self) -> bool {
        let Some(mut connection) = self.state.connect(&self.name, &self.connect) else {
            return false;
        };
        let subscribe = wire::subscribe(connection.level, 1, &[], &[(b"load/#", self.qos)]);
        let packet =
            connection.send(&subscribe).and_then(|()| connection.recv(Duration::from_secs(10)));
        matches!(packet, Ok(Some(Packet::Suback { .. })))
    }

    /// Runs until the end of the test.
    pub fn run(mut self) -> Self {
        while let Some(connection) = self.state.connect(&self.name, &self.connect) {
            if !connection.session_present {
                self.report_error("its session was lost");
                break;
            }
            match self.serve(connection) {
                Ok(()) => break,
                Err(end) if self.state.can_retry(&self.name, end.clone()) => {}
                Err(_) => break,
            }
        }
        self
    }

    fn report_error(&self, message: &str) {
        self.state.report_error(format!("{}: {message}", self.name));
    }

    fn serve(&mut self, mut connection: Connection) -> Result<(), ConnectionEnd> {
        self.first_delivery_seen = false;
        self.unsent_acks.clear();
        loop {
            match self.state.phase() {
                // Drop the connection now and then.
                Phase::Load if self.random.below(400) == 0 => return Err(ConnectionEnd::Closed),
                Phase::Load => {}
                Phase::Finish => {
                    if self.missing().is_none() && self.unreleased.is_empty() {
                        // Wait for duplicates.
                        if let Some(packet) = connection.recv(Duration::from_millis(300))? {
                            self.handle(&packet)?;
                            continue;
                        }
                        return connection.send(&std::mem::take(&mut self.unsent_acks));
                    }
                }
                Phase::End => return Ok(()),
            }
            let timeout = Duration::from_millis(1 + self.random.below(10) as u64);
            let mut received = 0;
            while let Some(packet) = connection.recv(timeout)? {
                self.handle(&packet)?;
                received += 1;
                if received % (1 + self.random.below(20)) == 0 {
                    break;
                }
            }
            connection.send(&std::mem::take(&mut self.unsent_acks))?;
        }
    }

    fn handle(&mut self, packet: &Packet) -> Result<(), ConnectionEnd> {
        match packet {
            Packet::Publish(publish) => self.receive(publish).map_err(|error| {
                let start = String::from_utf8_lossy(&publish.payload);
                let start: String = start.chars().take(20).collect();
                let (dup, qos, id) = (publish.dup, publish.qos, publish.id);
                ConnectionEnd::Violation(format!(
                    "{error}: {start} (DUP {dup}, QoS {qos}, id {id})"
                ))
            }),
            Packet::Ack { kind: AckKind::Pubrel, id, .. } => {
                self.unreleased.remove(id);
                self.unsent_acks.extend(wire::ack(7, *id));
                Ok(())
            }
            other => Err(ConnectionEnd::Violation(format!("unexpected {other:?}"))),
        }
    }

    fn receive(&mut self, publish: &Publish) -> Result<(), String> {
        let (series, number) = read_payload(&publish.payload).ok_or("invalid payload")?;
        if publish.topic() != series.topic() {
            return Err(format!("wrong topic {}", publish.topic()));
        }
        if publish.qos != self.qos.min(series.qos) {
            return Err("wrong QoS".to_owned());
        }
        // MQTT-4.4.0-1: retransmissions come first and in order, and only they have DUP=1.
        if publish.dup && self.first_delivery_seen {
            return Err("DUP=1 after a message with DUP=0".to_owned());
        }
        self.first_delivery_seen |= !publish.dup;
        if publish.qos == 2 {
            self.unsent_acks.extend(wire::ack(5, publish.id));
            if let Some(payload) = self.unreleased.get(&publish.id) {
                let is_resent = *payload == publish.payload && publish.dup;
                return if is_resent { Ok(()) } else { Err("packet id in use".to_owned()) };
            }
            self.unreleased.insert(publish.id, publish.payload.clone());
        } else {
            self.unsent_acks.extend(wire::ack(4, publish.id));
        }
        self.count(series, number, publish)
    }

    fn count(&mut self, series: Series, number: usize, publish: &Publish) -> Result<(), String> {
        let counts = &mut self.received.entry(series).or_default().counts;
        // MQTT-4.6.0-5: first deliveries are in order and complete.
        if number > counts.len() {
            return Err(format!("message {} is missing", counts.len()));
        }
        if number == counts.len() {
            counts.push((0, 0));
            self.state.received.fetch_add(1, Ordering::Relaxed);
        } else if publish.qos == 2 {
            return Err("delivered twice at QoS 2".to_owned());
        }
        counts[number].0 += 1;
        counts[number].1 += u32::from(!publish.dup);
        // Further copies with DUP=0 are allowed only if the publisher has sent the message again.
        let send_count = self.state.send_count(series, number);
        let expected = if series.qos == 2 { send_count.min(1) } else { send_count };
        if counts[number].1 > expected {
            return Err(format!("{} copies with DUP=0, {expected} allowed", counts[number].1));
        }
        Ok(())
    }

    /// Describes the first series of which some messages were sent but not received.
    fn missing(&self) -> Option<String> {
        self.state.all_sent().into_iter().find_map(|(series, sent)| {
            let received = self.received.get(&series).map_or(0, |received| received.counts.len());
            (received < sent.len()).then(|| format!("{series:?}: {received} of {}", sent.len()))
        })
    }

    /// At the end of the test, all sent messages are acknowledged, so all must have been received.
    pub fn check(&self) -> Result<usize, String> {
        match self.missing() {
            Some(missing) => {
                Err(format!("{}: acknowledged messages are missing: {missing}", self.name))
            }
            None => Ok(self.received.values().map(|received| received.counts.len()).sum()),
        }
    }

    /// The number of repeated deliveries.
    pub fn repeats(&self) -> u32 {
        let counts = self.received.values().flat_map(|received| &received.counts);
        counts.map(|(total, _)| total.saturating_sub(1)).sum()
    }
}
