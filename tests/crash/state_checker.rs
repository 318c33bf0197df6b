//! A client that changes retained messages and subscriptions. After each crash, it checks that all
//! acknowledged changes are still there.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use sluice_harness::load::connection::{Connection, ConnectionEnd, READ_BUFFER};
use sluice_harness::load::failover::Failover;
use sluice_harness::load::shared::{Phase, Shared};
use sluice_harness::support::wire::QOS_1;
use sluice_harness::support::{AckKind, Connect, Level, Packet, Publish, Random, wire};

const TOPICS: usize = 6;
const TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone, Debug)]
enum StateChange {
    Retain { topic: usize, value: usize },
    Clear { topic: usize },
    Subscribe { filter: usize },
    Unsubscribe { filter: usize },
}

pub(crate) struct StateChecker {
    shared: Arc<Shared>,
    random: Random,
    next_id: u16,
    next_value: usize,
    /// The acknowledged state.
    retained: BTreeMap<usize, usize>,
    filters: BTreeSet<usize>,
    /// Whether the subscription to the topic `end` was acknowledged. A crash can interrupt the
    /// first attempt. `check_filters` publishes to this topic to mark the end of its messages.
    has_end_filter: bool,
    /// The last change, if it was not acknowledged. It may or may not have been made.
    pending: Option<StateChange>,
    received: Vec<Publish>,
    /// The number of crashes after which the state was checked.
    checks: usize,
}

impl StateChecker {
    pub(crate) fn new(shared: &Arc<Shared>, seed: u64) -> StateChecker {
        StateChecker {
            shared: Arc::clone(shared),
            random: Random::seeded(seed),
            next_id: 0,
            next_value: 0,
            retained: BTreeMap::new(),
            filters: BTreeSet::new(),
            has_end_filter: false,
            pending: None,
            received: Vec::new(),
            checks: 0,
        }
    }

    pub(crate) async fn run(mut self) {
        let mut failover = Failover::new(&self.shared, Connect::v5("checker").persistent(), 0, 0);
        let mut has_session = false;
        while let Some(connection) = failover.connect(READ_BUFFER).await {
            if has_session && !connection.session_present {
                return self.shared.session_lost("checker");
            }
            let Err(end) = self.serve(connection, has_session).await else { break };
            failover.next_node(end).await;
            has_session = true;
        }
        eprintln!("{} checks", self.checks);
    }

    async fn serve(
        &mut self,
        mut connection: Connection,
        has_session: bool,
    ) -> Result<(), ConnectionEnd> {
        if !self.has_end_filter {
            self.request(&mut connection, |id| wire::subscribe(Level::V5, id, &[], &[(b"end", 1)]))
                .await?;
            self.has_end_filter = true;
        }
        if has_session {
            self.check_retained(&mut connection).await?;
            self.check_filters(&mut connection).await?;
            self.checks += 1;
        }
        while self.shared.phase() == Phase::Load {
            let change = self.pending.clone().unwrap_or_else(|| self.choose_change());
            self.apply(&mut connection, change).await?;
        }
        Ok(())
    }

    fn choose_change(&mut self) -> StateChange {
        let index = self.random.below(TOPICS);
        match self.random.below(5) {
            0 | 1 => {
                self.next_value += 1;
                StateChange::Retain { topic: index, value: self.next_value }
            }
            2 => StateChange::Clear { topic: index },
            3 => StateChange::Subscribe { filter: index },
            _ => StateChange::Unsubscribe { filter: index },
        }
    }

    async fn apply(
        &mut self,
        connection: &mut Connection,
        change: StateChange,
    ) -> Result<(), ConnectionEnd> {
        self.pending = Some(change.clone());
        match &change {
            StateChange::Retain { topic, value } => {
                self.publish(connection, 1, &format!("kept/{topic}"), &value.to_string()).await?;
                self.retained.insert(*topic, *value);
            }
            StateChange::Clear { topic } => {
                self.publish(connection, 1, &format!("kept/{topic}"), "").await?;
                self.retained.remove(topic);
            }
            StateChange::Subscribe { filter } => {
                let name = format!("churn/{filter}");
                self.request(connection, |id| {
                    wire::subscribe(Level::V5, id, &[], &[(name.as_bytes(), 1)])
                })
                .await?;
                self.filters.insert(*filter);
            }
            StateChange::Unsubscribe { filter } => {
                let name = format!("churn/{filter}");
                self.request(connection, |id| wire::unsubscribe(Level::V5, id, &[name.as_bytes()]))
                    .await?;
                self.filters.remove(filter);
            }
        }
        self.pending = None;
        Ok(())
    }

    async fn publish(
        &mut self,
        connection: &mut Connection,
        retain: u8,
        topic: &str,
        text: &str,
    ) -> Result<(), ConnectionEnd> {
        self.request(connection, |id| {
            wire::publish(Level::V5, QOS_1 | retain, topic, id, &[], text)
        })
        .await
    }

    /// Sends a packet and waits for its acknowledgement.
    async fn request(
        &mut self,
        connection: &mut Connection,
        packet: impl Fn(u16) -> Vec<u8>,
    ) -> Result<(), ConnectionEnd> {
        self.next_id = self.next_id % u16::MAX + 1;
        connection.send(&packet(self.next_id)).await?;
        match self.recv(connection, TIMEOUT).await? {
            Some(
                Packet::Ack { kind: AckKind::Puback, id, code: 0 | 0x10, .. }
                | Packet::Suback { id, .. }
                | Packet::Unsuback { id, .. },
            ) if id == self.next_id => Ok(()),
            Some(other) => Err(ConnectionEnd::unexpected(&other)),
            None => Err(ConnectionEnd::Violation("no response".to_owned())),
        }
    }

    /// Returns the next packet that is not a PUBLISH, and collects any PUBLISH packets before it.
    async fn recv(
        &mut self,
        connection: &mut Connection,
        time: Duration,
    ) -> Result<Option<Packet>, ConnectionEnd> {
        loop {
            match connection.recv_within(time).await? {
                Some(Packet::Publish(publish)) => {
                    if publish.qos == 1 {
                        connection.send(&wire::ack(4, publish.id)).await?;
                    }
                    self.received.push(publish);
                }
                other => return Ok(other),
            }
        }
    }

    /// The values that the retained message of a topic may have. `None` stands for no message.
    fn allowed(&self, topic: usize) -> Vec<Option<String>> {
        let mut allowed = vec![self.retained.get(&topic).copied()];
        match self.pending {
            Some(StateChange::Retain { topic: pending, value }) if pending == topic => {
                allowed.push(Some(value))
            }
            Some(StateChange::Clear { topic: pending }) if pending == topic => allowed.push(None),
            Some(_) | None => {}
        }
        allowed.into_iter().map(|value| value.map(|value| value.to_string())).collect()
    }

    async fn check_retained(&mut self, connection: &mut Connection) -> Result<(), ConnectionEnd> {
        self.received.clear();
        self.request(connection, |id| wire::subscribe(Level::V5, id, &[], &[(b"kept/#", 0)]))
            .await?;
        let expected = (0..TOPICS).filter(|topic| !self.allowed(*topic).contains(&None)).count();
        let deadline = Instant::now() + TIMEOUT;
        let quiet = Duration::from_millis(20);
        loop {
            let before = self.received.len();
            let packet = self.recv(connection, quiet).await?;
            let retained = self.received.iter().filter(|publish| publish.retain).count();
            let is_complete = self.received.len() == before && retained >= expected;
            if packet.is_none() && (is_complete || Instant::now() > deadline) {
                break;
            }
        }
        for topic in 0..TOPICS {
            let name = format!("kept/{topic}");
            let mut found = self.received.iter().filter(|publish| publish.topic() == name);
            let value = found.next().map(Publish::payload);
            let allowed = self.allowed(topic);
            if !allowed.contains(&value) || found.next().is_some() {
                let message = format!("retained {name} is {value:?}, expected one of {allowed:?}");
                return Err(ConnectionEnd::Violation(message));
            }
        }
        self.request(connection, |id| wire::unsubscribe(Level::V5, id, &[b"kept/#"])).await
    }

    async fn check_filters(&mut self, connection: &mut Connection) -> Result<(), ConnectionEnd> {
        self.next_value += 1;
        let nonce = self.next_value.to_string();
        self.received.clear();
        for filter in 0..TOPICS {
            self.publish(connection, 0, &format!("churn/{filter}"), &nonce).await?;
        }
        self.publish(connection, 0, "end", &nonce).await?;
        let deadline = Instant::now() + TIMEOUT;
        let is_end = |publish: &Publish| publish.topic() == "end" && publish.payload() == nonce;
        while !self.received.iter().any(is_end) {
            if Instant::now() >= deadline {
                return Err(ConnectionEnd::Violation("end: no copy received".to_owned()));
            }
            self.recv(connection, Duration::from_millis(20)).await?;
        }
        for filter in 0..TOPICS {
            let name = format!("churn/{filter}");
            let is_current =
                |publish: &&Publish| publish.topic() == name && publish.payload() == nonce;
            let received = self.received.iter().filter(is_current).count();
            let mut allowed = vec![usize::from(self.filters.contains(&filter))];
            match self.pending {
                Some(StateChange::Subscribe { filter: pending }) if pending == filter => {
                    allowed.push(1)
                }
                Some(StateChange::Unsubscribe { filter: pending }) if pending == filter => {
                    allowed.push(0)
                }
                Some(_) | None => {}
            }
            if !allowed.contains(&received) {
                let message =
                    format!("{name}: {received} copies received, expected one of {allowed:?}");
                return Err(ConnectionEnd::Violation(message));
            }
        }
        Ok(())
    }
}
