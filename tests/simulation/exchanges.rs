//! A subscriber's view of its session: the unfinished QoS 1 and 2 exchanges, and the checks for
//! each PUBLISH that it receives.

use std::collections::{BTreeMap, BTreeSet};

use sluice_harness::support::Publish;

use crate::history::{Key, SHARED_TOPICS, matches};

/// The message that uses a packet ID.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Exchange {
    key: Key,
    qos: u8,
    retain: bool,
    has_shared_topic: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Exchanges {
    /// Messages that are not completely acknowledged. They outlive the connection.
    open: BTreeMap<u16, Exchange>,
    /// The last QoS 1 message that was acknowledged with each packet ID.
    acknowledged: BTreeMap<u16, Exchange>,
    /// Messages that the broker resent although the subscriber had sent PUBACK on an earlier
    /// connection. That PUBACK may still take effect, so the broker need not send them a third
    /// time.
    optional: BTreeMap<u16, Exchange>,
    /// QoS 2 packet IDs between PUBREC and PUBREL. They outlive the connection.
    unreleased: BTreeSet<u16>,
    /// Messages that count towards the Receive Maximum on this connection.
    in_flight: BTreeSet<u16>,
    /// The number of connections of this session so far.
    pub(crate) connections: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Arrival {
    New,
    /// A retransmission on a later connection.
    Resent,
}

impl Exchanges {
    pub(crate) fn start_connection(&mut self) {
        self.in_flight.clear();
        let was_acknowledged =
            |id: &u16, open: &mut Exchange| self.acknowledged.get(id) == Some(open);
        self.optional.extend(self.open.extract_if(.., was_acknowledged));
        self.connections += 1;
    }

    /// Forgets the unacknowledged QoS 1 messages from the shared group. If the client has left the
    /// group, the broker may have returned them to the group instead of resending them.
    pub(crate) fn forget_returnable(&mut self) {
        self.open.retain(|_, open| open.qos != 1 || !open.has_shared_topic);
        self.optional.retain(|_, open| !open.has_shared_topic);
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.open.is_empty() && self.unreleased.is_empty()
    }

    /// Checks a PUBLISH with QoS 1 or 2.
    pub(crate) fn publish(
        &mut self,
        key: Key,
        publish: &Publish,
        receive_maximum: usize,
    ) -> Result<Arrival, String> {
        let Publish { id, qos, dup, retain, .. } = *publish;
        if publish.dup && self.connections < 2 {
            return Err(format!("DUP on the session's first connection: id {id}, {key:?}"));
        }
        if !self.in_flight.insert(id) {
            return Err(format!("id {id} is in flight, and was used again for {key:?}"));
        }
        if self.in_flight.len() > receive_maximum {
            let count = self.in_flight.len();
            return Err(format!("{count} in flight; Receive Maximum is {receive_maximum}"));
        }
        if qos == 2 && self.unreleased.contains(&id) && !self.open.contains_key(&id) {
            return Err(format!("id {id} waits for PUBREL, but its message is unknown"));
        }
        let has_shared_topic = matches(SHARED_TOPICS, &publish.topic());
        let now = Exchange { key, qos, retain, has_shared_topic };
        self.open.extend(self.optional.remove_entry(&id).filter(|(_, open)| *open == now));
        match self.open.get(&id) {
            None => {
                self.open.insert(id, now);
                Ok(Arrival::New)
            }
            Some(open) if *open == now && dup => Ok(Arrival::Resent),
            Some(open) => Err(format!("id {id} of {open:?} was used for {now:?}, DUP {dup}")),
        }
    }

    /// Records that the subscriber has sent PUBACK.
    pub(crate) fn puback(&mut self, id: u16) {
        self.acknowledged.extend(self.open.remove_entry(&id));
        self.in_flight.remove(&id);
    }

    /// Records that the subscriber has sent PUBREC.
    pub(crate) fn pubrec(&mut self, id: u16) {
        self.unreleased.insert(id);
    }

    /// Records that the subscriber has received PUBREL.
    pub(crate) fn pubrel(&mut self, id: u16) {
        self.unreleased.remove(&id);
        self.open.remove(&id);
    }

    /// Records that the subscriber has sent PUBCOMP.
    pub(crate) fn pubcomp(&mut self, id: u16) {
        self.in_flight.remove(&id);
    }
}
