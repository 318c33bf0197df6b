//! A persistent subscriber that reconnects after each disconnection, and records its messages. In
//! a strict run, it also drops its connection now and then, and checks each message at once.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::sleep;

use super::connection::{Connection, ConnectionEnd, READ_BUFFER};
use super::failover::Failover;
use super::oracle::Ticks;
use super::series::Series;
use super::shared::{NODES, PAIRS, Phase, Shared};
use crate::support::{AckKind, Connect, Level, Packet, Publish, Random, prop, wire};

/// How long a subscriber that has all messages waits for duplicates.
const DUPLICATE_WAIT: Duration = Duration::from_millis(300);

pub struct Subscriber {
    shared: Arc<Shared>,
    index: usize,
    connect: Connect,
    filter: String,
    qos: u8,
    random: Random,
    subscribed: bool,
    /// When this client last came back online. Latency is not recorded for messages sent before
    /// that, because they were waiting for the client, not for the broker.
    online_since: Ticks,
    /// The payloads of QoS 2 messages that wait for PUBREL, by packet ID. They outlive the
    /// connection.
    unreleased: HashMap<u16, Vec<u8>>,
    acks: Vec<u8>,
    /// A PUBLISH with DUP=0 was received on this connection.
    first_delivery_seen: bool,
}

impl Subscriber {
    /// The subscriber of one pair in a steady run.
    pub fn new(shared: &Arc<Shared>, pair: usize, in_group: bool) -> Subscriber {
        let prefix = if in_group { "$share/group/" } else { "" };
        let connect = Connect::v5(format!("subscriber-{pair}")).keep_alive(60);
        Subscriber {
            shared: Arc::clone(shared),
            index: pair,
            connect: connect.resume().expiry(3600),
            filter: format!("{prefix}{}", Series { publisher: pair, qos: 1 }.topic()),
            qos: 1,
            random: Random::seeded(1),
            subscribed: false,
            online_since: 0,
            unreleased: HashMap::new(),
            acks: Vec::new(),
            first_delivery_seen: false,
        }
    }

    /// A subscriber to all messages of a strict run. Creates its session, and disconnects.
    pub(super) async fn strict(
        shared: &Arc<Shared>,
        index: usize,
        (level, qos): (Level, u8),
        seed: u64,
    ) -> Subscriber {
        let mut connect =
            Connect::new(level, format!("subscriber-{level:?}-qos{qos}")).persistent();
        if level.is_v5() {
            connect = connect.with(prop::receive_maximum(10 + 20 * u16::from(qos)));
        }
        let (filter, random) = ("load/#".to_owned(), Random::seeded(seed));
        let connection = Failover::new(shared, connect.clone(), index, 0).connect(1024).await;
        let mut connection = connection.unwrap_or_else(|| panic!("{:?}", shared.errors()));
        connection.subscribe(&filter, qos).await.expect("SUBACK");
        let steady = Subscriber::new(shared, index, false);
        Subscriber { connect, filter, qos, random, subscribed: true, ..steady }
    }

    /// Runs until the test is over, or until it has all messages in [`Phase::Finish`].
    pub async fn run(mut self) {
        // Connect to a different node than the publisher, so that each message passes from one node
        // to another.
        let (node, seed) = (self.index + 1, PAIRS + self.index);
        let mut failover = Failover::new(&self.shared, self.connect.clone(), node, seed);
        while let Some(mut connection) = failover.connect(READ_BUFFER).await {
            let result = self.serve(&mut connection, &failover).await;
            drop(connection);
            if self.shared.subscriber_nodes[self.index].swap(NODES, Ordering::Relaxed) < NODES {
                self.shared.disconnected();
            }
            while self.shared.is_offline(self.index) && !self.shared.is_over() {
                sleep(Duration::from_millis(50)).await;
                self.online_since = self.shared.now();
            }
            match result {
                Ok(()) if self.shared.phase() != Phase::Load => return,
                Ok(()) => {}
                Err(end) => failover.next_node(end).await,
            }
        }
    }

    async fn serve(
        &mut self,
        connection: &mut Connection,
        failover: &Failover,
    ) -> Result<(), ConnectionEnd> {
        if !connection.session_present {
            if self.subscribed {
                self.shared.session_lost(&self.connect.client_id());
            }
            connection.subscribe(&self.filter, self.qos).await?;
            self.subscribed = true;
        }
        self.shared.subscriber_nodes[self.index].store(failover.node, Ordering::Relaxed);
        self.shared.connected();
        self.first_delivery_seen = false;
        while !failover.must_reconnect() && !self.shared.is_offline(self.index) {
            self.acks.clear();
            if !self.shared.is_strict {
                connection.keep_alive().await?;
                let mut next = connection.recv_within(Duration::from_millis(500)).await?;
                while let Some(packet) = next {
                    self.handle(&packet)?;
                    next = connection.buffered()?;
                }
            } else if self.shared.phase() == Phase::Finish && self.has_all() {
                match connection.recv_within(DUPLICATE_WAIT).await? {
                    Some(packet) => self.handle(&packet)?,
                    None if self.has_all() => break,
                    None => {}
                }
            } else {
                self.read_irregularly(connection).await?;
            }
            connection.send(&self.acks).await?;
        }
        connection.send(&wire::DISCONNECT).await
    }

    /// Reads a random number of packets, or drops the connection.
    async fn read_irregularly(&mut self, connection: &mut Connection) -> Result<(), ConnectionEnd> {
        if self.shared.phase() == Phase::Load && self.random.below(400) == 0 {
            return Err(ConnectionEnd::Closed);
        }
        let (wait, mut received) = (Duration::from_millis(1 + self.random.below(10) as u64), 0);
        while let Some(packet) = connection.recv_within(wait).await? {
            self.handle(&packet)?;
            received += 1;
            if usize::is_multiple_of(received, 1 + self.random.below(20)) {
                break;
            }
        }
        Ok(())
    }

    fn has_all(&self) -> bool {
        self.unreleased.is_empty() && self.shared.missing(self.index).is_none()
    }

    fn handle(&mut self, packet: &Packet) -> Result<(), ConnectionEnd> {
        match packet {
            Packet::Publish(publish) => self.receive(publish).map_err(|error| {
                let Publish { dup, qos, id, payload, .. } = publish;
                let message = Series::read(payload);
                ConnectionEnd::Violation(format!(
                    "{error}: {message:?} (DUP {dup}, QoS {qos}, id {id})"
                ))
            }),
            Packet::Ack { kind: AckKind::Pubrel, id, .. } => {
                self.unreleased.remove(id);
                self.acks.extend(wire::ack(7, *id));
                Ok(())
            }
            Packet::Pingresp if !self.shared.is_strict => Ok(()),
            other => Err(ConnectionEnd::unexpected(other)),
        }
    }

    fn receive(&mut self, publish: &Publish) -> Result<(), String> {
        let (series, number) = Series::read(&publish.payload).ok_or("invalid payload")?;
        let history = self.shared.history(self.index, series);
        let history = history.filter(|_| publish.topic == series.topic().as_bytes());
        let history = history.ok_or_else(|| format!("wrong topic {}", publish.topic()))?;
        if publish.qos != self.qos.min(series.qos) {
            return Err("wrong QoS".to_owned());
        }
        // MQTT-4.4.0-1: retransmissions come first and in order, and only they have DUP=1.
        if self.shared.is_strict && publish.dup && self.first_delivery_seen {
            return Err("DUP=1 after a message with DUP=0".to_owned());
        }
        self.first_delivery_seen |= !publish.dup;
        self.acks.extend(wire::ack(3 + publish.qos, publish.id));
        if publish.qos == 2 {
            if let Some(payload) = self.unreleased.get(&publish.id) {
                let is_resent = *payload == publish.payload && publish.dup;
                return if is_resent { Ok(()) } else { Err("packet id in use".to_owned()) };
            }
            self.unreleased.insert(publish.id, publish.payload.clone());
        }
        if self.shared.is_strict {
            history.lock().check(number, series.qos, publish)?;
        }
        let now = self.shared.now();
        let latency = history.lock().receive(number, publish.dup, now);
        if let Some(latency) = latency.filter(|latency| now - latency >= self.online_since) {
            self.shared.record(now, self.index, latency);
        }
        Ok(())
    }
}
