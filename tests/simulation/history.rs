//! Records what clients have published and received, and checks it.
//!
//! Most checks run as soon as an event is recorded. `final_checks` runs the others at the end.

use std::collections::{BTreeMap, BTreeSet};

use crate::scenario::Scenario;

/// Identifies a message: the number of its publisher, and its sequence number.
pub(crate) type Key = (u32, u32);
/// Publisher numbers from this one up belong to clients with a Will. Their only messages are their
/// Wills.
pub(crate) const FIRST_WILL_PUBLISHER: u32 = 1000;
/// The topics of the shared subscription. Its members have no other subscription that matches them.
pub(crate) const SHARED_TOPICS: &str = "s/+";
/// Identifies a session of a subscriber.
pub(crate) type SessionNo = usize;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// The publisher has received no response so far.
    Open,
    Acknowledged,
    /// The broker reported an error, and the message was sent only once.
    Refused,
    /// The message may have been stored: the publisher's session ended before the response, or the
    /// broker rejected a retransmission but may have stored an earlier transmission.
    Unknown,
}

#[derive(Clone, Debug)]
pub(crate) struct Message {
    pub(crate) topic: String,
    pub(crate) qos: u8,
    pub(crate) retain: bool,
    /// The logical time of each transmission.
    pub(crate) attempts: Vec<u64>,
    /// The number of the publisher's connection that carried the last transmission.
    connection: u32,
    /// The logical time of the acknowledgement.
    pub(crate) acknowledged: Option<u64>,
    pub(crate) outcome: Outcome,
}

impl Message {
    /// Whether a subscriber must receive this message before `later`. Any order is allowed if this
    /// message was resent after `later` was first sent. In a cluster, any order is also allowed if
    /// the publisher reconnected and this message was unacknowledged when `later` was first sent,
    /// because the previous node may store it late.
    pub(crate) fn must_precede(&self, later: &Message, has_several_nodes: bool) -> bool {
        let is_stored = !has_several_nodes
            || self.connection == later.connection
            || self.acknowledged.is_some_and(|time| Some(&time) < later.attempts.first());
        is_stored && self.attempts.last() < later.attempts.first()
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Subscription {
    pub(crate) filter: String,
    pub(crate) qos: u8,
    /// When SUBACK was received.
    pub(crate) from: u64,
    /// When UNSUBSCRIBE, or SUBSCRIBE with another QoS, was sent.
    pub(crate) until: Option<u64>,
}

#[derive(Clone, Debug)]
pub(crate) struct Session {
    pub(crate) name: String,
    pub(crate) persistent: bool,
    pub(crate) ended: bool,
    /// How many times the client has unsubscribed from the shared subscription.
    pub(crate) group_exits: u32,
    /// How many times the client has reconnected after it may have left the shared group. Only then
    /// may the broker take back messages that it has already sent to this client, and return them
    /// to the group.
    pub(crate) reconnects_after_exit: u32,
    pub(crate) subscriptions: Vec<Subscription>,
    pub(crate) counts: BTreeMap<Key, Count>,
    /// The messages that a SUBSCRIBE has brought.
    pub(crate) retained: BTreeSet<Key>,
    /// The reason codes with which the client answers the other messages.
    pub(crate) answers: BTreeSet<(Key, u8)>,
    /// The sequence numbers of the received messages by publisher, topic and QoS, in order of their
    /// first receipt.
    first_receipts: BTreeMap<(u32, String, u8), Vec<u32>>,
}

impl Session {
    /// Whether the client is a member of the shared subscription. The names of members begin with
    /// `g` if their sessions are persistent, and otherwise with `h`.
    pub(crate) fn is_member(&self) -> bool {
        self.name.starts_with(['g', 'h'])
    }
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Count {
    /// Deliveries, except retransmissions that the subscriber recognised by their packet ID.
    pub(crate) total: u32,
    /// Deliveries with DUP=0.
    pub(crate) without_dup: u32,
    /// [`Session::reconnects_after_exit`] at the first delivery.
    earlier_reconnects: u32,
}

/// A received PUBLISH, unless the subscriber recognised it as a retransmission by its packet ID.
#[derive(Clone, Debug)]
pub(crate) struct Receipt {
    pub(crate) key: Key,
    pub(crate) topic: String,
    pub(crate) qos: u8,
    pub(crate) dup: bool,
    pub(crate) retain: bool,
}

#[derive(Default)]
pub(crate) struct History {
    has_several_nodes: bool,
    clock: u64,
    pub(crate) messages: BTreeMap<Key, Message>,
    pub(crate) sessions: Vec<Session>,
    /// How many times each publisher has connected.
    connections: BTreeMap<u32, u32>,
    /// For each message in a single-node run, the number of crashes during which a non-persistent
    /// group member may have held it. Each time, the message may be returned to its group again at
    /// QoS 1 ("After a crash" in shared-subscriptions.md).
    extra_returns: BTreeMap<Key, u32>,
    /// The simulated time of the last activity, such as a receipt, an acknowledgement or a stall.
    /// The run ends when there has been none for a while.
    pub(crate) active_ms: u64,
}

impl History {
    pub(crate) fn new(scenario: &Scenario) -> Self {
        Self { has_several_nodes: scenario.nodes > 1, ..Self::default() }
    }

    fn tick(&mut self) -> u64 {
        self.clock += 1;
        self.clock
    }

    pub(crate) fn publish(&mut self, key: Key, topic: &str, qos: u8, retain: bool) {
        let (topic, attempts, outcome) = (topic.to_owned(), Vec::new(), Outcome::Open);
        let (connection, acknowledged) = (0, None);
        let message = Message { topic, qos, retain, attempts, connection, acknowledged, outcome };
        self.messages.insert(key, message);
    }

    pub(crate) fn connected(&mut self, publisher: u32) {
        *self.connections.entry(publisher).or_default() += 1;
    }

    pub(crate) fn attempt(&mut self, key: Key) {
        let now = self.tick();
        let connection = self.connections.get(&key.0).copied().unwrap_or_default();
        if let Some(message) = self.messages.get_mut(&key) {
            message.connection = connection;
            message.attempts.push(now);
        }
    }

    pub(crate) fn finish(&mut self, key: Key, outcome: Outcome) {
        let now = self.tick();
        if let Some(message) = self.messages.get_mut(&key) {
            message.acknowledged = (outcome == Outcome::Acknowledged).then_some(now);
            let may_be_stored = outcome == Outcome::Refused && message.attempts.len() > 1;
            message.outcome = if may_be_stored { Outcome::Unknown } else { outcome };
        }
    }

    pub(crate) fn open_session(&mut self, name: &str, persistent: bool) -> SessionNo {
        self.sessions.push(Session {
            name: name.to_owned(),
            persistent,
            ended: false,
            group_exits: 0,
            reconnects_after_exit: 0,
            subscriptions: Vec::new(),
            counts: BTreeMap::new(),
            retained: BTreeSet::new(),
            answers: BTreeSet::new(),
            first_receipts: BTreeMap::new(),
        });
        self.sessions.len() - 1
    }

    pub(crate) fn end_session(&mut self, session: SessionNo) {
        self.sessions[session].ended = true;
    }

    pub(crate) fn start_subscription(&mut self, session: SessionNo, filter: &str, qos: u8) {
        let from = self.tick();
        let subscription = Subscription { filter: filter.to_owned(), qos, from, until: None };
        self.sessions[session].subscriptions.push(subscription);
    }

    /// Ends the subscription to a filter.
    pub(crate) fn end_subscription(&mut self, session: SessionNo, filter: &str) {
        let now = self.tick();
        let subscriptions = &mut self.sessions[session].subscriptions;
        let active = subscriptions.iter_mut().filter(|s| s.until.is_none() && s.filter == filter);
        active.for_each(|subscription| subscription.until = Some(now));
    }

    /// Records a power failure in a single-node run.
    pub(crate) fn crashed(&mut self) {
        if !self.sessions.iter().any(|session| session.is_member() && !session.persistent) {
            return;
        }
        for (key, _) in self.messages.iter().filter(|(_, message)| message.qos > 0) {
            *self.extra_returns.entry(*key).or_default() += 1;
        }
    }

    pub(crate) fn received(&mut self, session: SessionNo, receipt: &Receipt) -> Result<(), String> {
        self.tick();
        let Some(message) = self.messages.get(&receipt.key) else {
            return Err(format!("{:?} was never published", receipt.key));
        };
        if message.topic != receipt.topic {
            return Err(format!("{:?} was received with topic {}", receipt.key, receipt.topic));
        }
        if message.outcome == Outcome::Refused {
            return Err(format!("{:?} was rejected, but received", receipt.key));
        }
        if receipt.qos > message.qos {
            return Err(format!("{:?} was received with QoS {}", receipt.key, receipt.qos));
        }
        let extra_returns = self.extra_returns.get(&receipt.key).copied().unwrap_or_default();
        let session = &mut self.sessions[session];
        if receipt.retain {
            session.retained.insert(receipt.key);
            return if message.retain {
                Ok(())
            } else {
                Err(format!("{:?} was received with RETAIN, but published without it", receipt.key))
            };
        }
        // The messages of a shared subscription may arrive in any order, even at one member.
        // MQTT-4.6.0-6 applies only to non-shared subscriptions.
        let is_shared = session.is_member() && matches(SHARED_TOPICS, &receipt.topic);
        let count = session.counts.entry(receipt.key).or_default();
        if count.total == 0 {
            count.earlier_reconnects = session.reconnects_after_exit;
        }
        count.total += 1;
        count.without_dup += u32::from(!receipt.dup);
        let max_count = if message.qos == 1 { message.attempts.len() as u32 } else { 1 };
        let max_count = max_count + if is_shared { extra_returns } else { 0 };
        // If a member unsubscribes and disconnects, the broker returns its QoS 1 messages to the
        // group. The member can get them again if it rejoins.
        let reconnects = session.reconnects_after_exit - count.earlier_reconnects;
        let may_return = is_shared && receipt.qos == 1;
        let returns = if may_return { reconnects.min(session.group_exits) } else { 0 };
        let max_count = max_count * (1 + returns);
        let at_most_once = receipt.qos != 1 && message.qos != 1;
        if count.without_dup > max_count || at_most_once && count.total > 1 {
            return Err(format!(
                "{:?} was received too often: {count:?}, {message:?}",
                receipt.key
            ));
        }
        // A stalled node can store a message late, after its publisher has repeated it on another
        // node. A client that subscribes between the two copies gets only the late one.
        let may_be_late = self.has_several_nodes && message.attempts.len() > 1;
        // There is no order between Wills of different connections.
        if count.total > 1 || receipt.key.0 >= FIRST_WILL_PUBLISHER || is_shared || may_be_late {
            return Ok(());
        }
        let stream = (receipt.key.0, receipt.topic.clone(), receipt.qos);
        let before = session.first_receipts.entry(stream).or_default();
        let message_of = |number: u32| self.messages.get(&(receipt.key.0, number));
        for number in before.iter().filter(|number| **number > receipt.key.1) {
            let Some(later) = message_of(*number) else { continue };
            if message.must_precede(later, self.has_several_nodes) {
                return Err(format!(
                    "{:?} was received after {number}, which was sent later",
                    receipt.key
                ));
            }
        }
        before.push(receipt.key.1);
        Ok(())
    }
}

/// Topic matching for the filters that the clients use.
pub(crate) fn matches(filter: &str, topic: &str) -> bool {
    let (mut filter, mut topic) = (filter.split('/'), topic.split('/'));
    loop {
        match (filter.next(), topic.next()) {
            (Some("#"), _) | (None, None) => return true,
            (Some("+"), Some(_)) => {}
            (Some(f), Some(t)) if f == t => {}
            _ => return false,
        }
    }
}
