//! Publishers and subscribers of the steady load. They behave as devices do: a client that loses
//! its connection waits for 100 ms to 1 s and connects to the next node, and a publisher first
//! resends its unacknowledged messages, in the same order.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::{Instant, MissedTickBehavior, interval, sleep, sleep_until};

use super::connection::{Connection, Failure, PUBACK, PUBLISH, SUBACK, parse_publish};
use super::oracle::Ticks;
use super::shared::{NODES, PAIRS, Shared};
use crate::support::{Connect, Level, Random, wire as packets};

/// The maximum number of unacknowledged messages per publisher. At this limit, a publisher skips
/// the messages that are due, like a device that cannot store its readings.
const MAX_IN_FLIGHT: usize = 200;
/// Interval of PINGREQ.
const PING_INTERVAL: Duration = Duration::from_secs(2);
/// A client closes the connection if it receives nothing for this time.
const IDLE_TIMEOUT: Duration = Duration::from_secs(6);
const PAYLOAD: usize = 256;
const READ_BUFFER: usize = 64 * 1024;

/// Connects one client, and chooses the next node after a failure.
pub struct Failover {
    shared: Arc<Shared>,
    connect: Vec<u8>,
    first_node: usize,
    node: usize,
    /// How many calls of [`Shared::reconnect_all`] this client has seen.
    reconnects: u32,
    random: Random,
}

impl Failover {
    pub fn new(shared: &Arc<Shared>, connect: &Connect, node: usize, seed: usize) -> Failover {
        let (shared, connect) = (Arc::clone(shared), connect.bytes());
        let (node, reconnects) = (node % NODES, shared.reconnects());
        let random = Random::seeded(seed as u64 + 1);
        Failover { shared, connect, first_node: node, node, reconnects, random }
    }

    /// Tries one node after another. Returns `None` if the test is over.
    pub async fn connect(&mut self, buffer: usize) -> Option<Connection> {
        while !self.shared.is_over() {
            if self.reconnects != self.shared.reconnects() {
                self.reconnects = self.shared.reconnects();
                self.node = (self.first_node + self.shared.node_offset()) % NODES;
            }
            match Connection::open(self.shared.addresses[self.node], &self.connect, buffer).await {
                Ok(connection) => return Some(connection),
                Err(failure) => self.shared.connect_failed(self.node, failure),
            }
            self.next_node().await;
        }
        None
    }

    /// Waits, like a device that lost its connection, and moves on to the next node.
    pub async fn next_node(&mut self) {
        sleep(Duration::from_millis(100 + self.random.below(900) as u64)).await;
        self.node = (self.node + 1) % NODES;
    }

    /// Whether this client has to reconnect, or the test is over.
    pub fn must_reconnect(&self) -> bool {
        self.reconnects != self.shared.reconnects() || self.shared.is_over()
    }
}

/// Sends PINGREQ, and detects a node that does not answer any more.
struct KeepAlive {
    received: Instant,
    pinged: Instant,
}

impl KeepAlive {
    fn new() -> KeepAlive {
        KeepAlive { received: Instant::now(), pinged: Instant::now() }
    }

    async fn check(&mut self, connection: &mut Connection) -> io::Result<()> {
        let now = Instant::now();
        if now - self.received > IDLE_TIMEOUT {
            return Err(io::ErrorKind::TimedOut.into());
        }
        if now - self.pinged > PING_INTERVAL {
            self.pinged = now;
            connection.write(&packets::PINGREQ).await?;
        }
        Ok(())
    }
}

/// The PUBLISH of one publisher. Only the packet ID and the message number change.
struct Template {
    bytes: Vec<u8>,
    id_at: usize,
}

impl Template {
    fn new(topic: &str) -> Template {
        let bytes = packets::publish(Level::V5, packets::QOS_1, topic, 1, &[], [b'.'; PAYLOAD]);
        let id_at = bytes.len() - PAYLOAD - 3;
        Template { bytes, id_at }
    }

    fn append(&mut self, out: &mut Vec<u8>, id: u16, publisher: usize, number: u32) {
        self.bytes[self.id_at..][..2].copy_from_slice(&id.to_be_bytes());
        let payload = &mut self.bytes[self.id_at + 3..];
        payload[..4].copy_from_slice(&(publisher as u32).to_be_bytes());
        payload[4..8].copy_from_slice(&number.to_be_bytes());
        out.extend_from_slice(&self.bytes);
    }
}

fn topic(pair: usize) -> String {
    format!("load/{pair}")
}

pub struct Publisher {
    shared: Arc<Shared>,
    /// The index of the publisher-subscriber pair that this client belongs to.
    pair: usize,
    template: Template,
    /// Packet ID and number of each unacknowledged message, oldest first.
    in_flight: VecDeque<(u16, u32)>,
    last_id: u16,
    out: Vec<u8>,
}

impl Publisher {
    pub fn new(shared: &Arc<Shared>, pair: usize) -> Publisher {
        Publisher {
            shared: Arc::clone(shared),
            pair,
            template: Template::new(&topic(pair)),
            in_flight: VecDeque::new(),
            last_id: 0,
            out: Vec::new(),
        }
    }

    pub async fn run(mut self) {
        let connect = Connect::v5(format!("publisher-{}", self.pair)).keep_alive(60);
        let mut failover = Failover::new(&self.shared, &connect, self.pair, self.pair);
        while let Some(mut connection) = failover.connect(READ_BUFFER).await {
            self.shared.connected();
            let result = self.serve(&mut connection, &failover).await;
            self.shared.disconnected();
            if result.is_err() {
                failover.next_node().await;
            }
        }
    }

    /// Publishes until the connection breaks, or until this client is told to reconnect.
    async fn serve(&mut self, connection: &mut Connection, failover: &Failover) -> io::Result<()> {
        self.resend(connection).await?;
        let (mut keep_alive, mut due) = (KeepAlive::new(), Instant::now());
        while !self.shared.is_over() && (!failover.must_reconnect() || !self.in_flight.is_empty()) {
            tokio::select! {
                read = connection.fill() => {
                    read?;
                    keep_alive.received = Instant::now();
                    connection.packets(|first, body| self.handle_ack(first, body));
                }
                () = sleep_until(due) => {
                    due = self.next_due(due);
                    if !failover.must_reconnect() {
                        self.publish(connection).await?;
                    }
                    keep_alive.check(connection).await?;
                }
            }
        }
        connection.write(&packets::DISCONNECT).await
    }

    fn next_due(&self, due: Instant) -> Instant {
        let rate = self.shared.rate();
        if rate == 0 {
            return Instant::now() + Duration::from_millis(50);
        }
        let period = Duration::from_secs(PAIRS as u64) / rate;
        // After a delay, a client sends at most 20 overdue messages to catch up.
        let earliest = Instant::now().checked_sub(20 * period);
        (due + period).max(earliest.unwrap_or(due))
    }

    async fn publish(&mut self, connection: &mut Connection) -> io::Result<()> {
        if self.shared.rate() == 0 {
            return Ok(());
        }
        if self.in_flight.len() >= MAX_IN_FLIGHT {
            self.shared.message_skipped();
            return Ok(());
        }
        let number = self.shared.histories[self.pair].lock().send(self.shared.now());
        self.out.clear();
        self.append(number);
        connection.write(&self.out).await
    }

    /// Sends all unacknowledged messages again, before any new one.
    async fn resend(&mut self, connection: &mut Connection) -> io::Result<()> {
        self.out.clear();
        for (_, number) in std::mem::take(&mut self.in_flight) {
            self.shared.histories[self.pair].lock().resend(number);
            self.append(number);
        }
        connection.write(&self.out).await
    }

    fn append(&mut self, number: u32) {
        self.last_id = self.last_id % u16::MAX + 1;
        self.template.append(&mut self.out, self.last_id, self.pair, number);
        self.in_flight.push_back((self.last_id, number));
    }

    fn handle_ack(&mut self, first: u8, body: &[u8]) {
        if first >> 4 != PUBACK {
            return;
        }
        let id = super::connection::read_u16(body);
        let Some(index) = self.in_flight.iter().position(|message| message.0 == id) else { return };
        let Some((_, number)) = self.in_flight.remove(index) else { return };
        // A reason of 0x80 or more: the node rejected the message, and need not deliver it.
        if body.get(2).is_none_or(|reason| *reason < 0x80) {
            self.shared.histories[self.pair].lock().ack(number);
        }
    }
}

pub struct Subscriber {
    shared: Arc<Shared>,
    /// The index of the publisher-subscriber pair that this client belongs to.
    pair: usize,
    filter: String,
    subscribed: bool,
    /// When this client last came back online. Latency is not recorded for messages sent before
    /// that, because they were waiting for the client, not for the broker.
    online_since: Ticks,
    acks: Vec<u8>,
    latencies: Vec<Ticks>,
}

impl Subscriber {
    pub fn new(shared: &Arc<Shared>, pair: usize, in_group: bool) -> Subscriber {
        let prefix = if in_group { "$share/group/" } else { "" };
        let filter = format!("{prefix}{}", topic(pair));
        let (acks, latencies) = (Vec::new(), Vec::new());
        let (subscribed, online_since) = (false, 0);
        Subscriber {
            shared: Arc::clone(shared),
            pair,
            filter,
            subscribed,
            online_since,
            acks,
            latencies,
        }
    }

    pub async fn run(mut self) {
        let connect = Connect::v5(format!("subscriber-{}", self.pair)).keep_alive(60);
        let connect = connect.resume().expiry(3600);
        // Connect to a different node than the publisher, so that each message passes from one node
        // to another.
        let mut failover = Failover::new(&self.shared, &connect, self.pair + 1, PAIRS + self.pair);
        while let Some(mut connection) = failover.connect(READ_BUFFER).await {
            let result = self.serve(&mut connection, &failover).await;
            if self.shared.subscriber_nodes[self.pair].swap(NODES, Ordering::Relaxed) < NODES {
                self.shared.disconnected();
            }
            while self.shared.is_offline(self.pair) && !self.shared.is_over() {
                sleep(Duration::from_millis(50)).await;
                self.online_since = self.shared.now();
            }
            if result.is_err() {
                failover.next_node().await;
            }
        }
    }

    async fn serve(&mut self, connection: &mut Connection, failover: &Failover) -> io::Result<()> {
        if !connection.session_present {
            if self.subscribed {
                self.shared.session_lost();
            }
            subscribe(connection, &self.filter).await?;
            self.subscribed = true;
        }
        self.shared.subscriber_nodes[self.pair].store(failover.node, Ordering::Relaxed);
        self.shared.connected();
        let mut keep_alive = KeepAlive::new();
        let mut timer = interval(Duration::from_millis(500));
        timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
        while !failover.must_reconnect() && !self.shared.is_offline(self.pair) {
            tokio::select! {
                read = connection.fill() => {
                    read?;
                    keep_alive.received = Instant::now();
                    self.handle_messages(connection);
                    connection.write(&self.acks).await?;
                }
                _ = timer.tick() => keep_alive.check(connection).await?,
            }
        }
        connection.write(&packets::DISCONNECT).await
    }

    fn handle_messages(&mut self, connection: &mut Connection) {
        self.acks.clear();
        self.latencies.clear();
        let now = self.shared.now();
        let mut history = self.shared.histories[self.pair].lock();
        connection.packets(|first, body| {
            if first >> 4 != PUBLISH {
                return;
            }
            let (id, payload) = parse_publish(first, body);
            let word =
                |offset: usize| u32::from_be_bytes(payload[offset..offset + 4].try_into().unwrap());
            assert_eq!(word(0) as usize, self.pair, "a message from another topic");
            let latency = history.receive(word(4), first & 8 != 0, now);
            self.latencies.extend(latency.filter(|latency| now - latency >= self.online_since));
            self.acks.extend_from_slice(&[PUBACK << 4, 2]);
            self.acks.extend_from_slice(&id.to_be_bytes());
        });
        drop(history);
        self.shared.record(now, self.pair, &self.latencies);
    }
}

pub async fn subscribe(connection: &mut Connection, filter: &str) -> io::Result<()> {
    connection.write(&packets::subscribe(Level::V5, 1, &[], &[(filter.as_bytes(), 1)])).await?;
    loop {
        let (first, _) = connection.next_packet().await?;
        if first >> 4 == SUBACK {
            return Ok(());
        }
    }
}

/// Resumes the same session on one node twice a second, and reports each result.
pub async fn probe(shared: Arc<Shared>, node: usize, report: impl Fn(Option<Failure>)) {
    let connect = Connect::v5(format!("probe-{node}")).resume().expiry(3600).bytes();
    while !shared.is_over() {
        match Connection::open(shared.addresses[node], &connect, 1024).await {
            Ok(mut connection) => {
                report(None);
                connection.write(&packets::DISCONNECT).await.ok();
            }
            Err(failure) => report(Some(failure)),
        }
        sleep(Duration::from_millis(500)).await;
    }
}
