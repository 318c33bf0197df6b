//! A publisher that resumes its session after each disconnection, and retransmits unacknowledged
//! messages with the same packet IDs and in the same order.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use super::connection::{Connection, ConnectionEnd};
use super::shared_state::{Phase, Series, SharedState, payload};
use crate::support::{AckKind, Connect, Level, Packet, Random, wire};

/// The maximum number of unacknowledged messages.
const WINDOW: usize = 40;

struct PendingPublish {
    id: u16,
    series: Series,
    number: usize,
    padding: usize,
    /// PUBREC was received, so PUBREL must be sent.
    has_pubrec: bool,
}

pub struct Publisher {
    state: Arc<SharedState>,
    name: String,
    level: Level,
    random: Random,
    index: usize,
    /// The next message numbers for QoS 1 and QoS 2.
    next: [usize; 2],
    next_id: u16,
    pending: VecDeque<PendingPublish>,
    /// How many of the pending messages were sent on this connection.
    sent: usize,
}

impl Publisher {
    pub fn new(state: Arc<SharedState>, index: usize, seed: u64) -> Publisher {
        let level = Level::ALL[(index + 1) % 3];
        Publisher {
            state,
            name: format!("publisher{index}"),
            level,
            random: Random::seeded(seed),
            index,
            next: [0; 2],
            next_id: 0,
            pending: VecDeque::new(),
            sent: 0,
        }
    }

    /// Runs until all messages are acknowledged.
    pub fn run(mut self) {
        let connect = Connect::new(self.level, &self.name).persistent();
        let mut has_session = false;
        while let Some(connection) = self.state.connect(&self.name, &connect) {
            // In MQTT 3.1, CONNACK has no Session Present flag.
            if has_session && !connection.session_present && self.level != Level::V31 {
                return self.report_error("its session was lost");
            }
            has_session = true;
            match self.serve(connection) {
                Ok(()) => return,
                Err(end) if self.state.can_retry(&self.name, end.clone()) => {}
                Err(_) => return,
            }
        }
    }

    fn report_error(&self, message: &str) {
        self.state.report_error(format!("{}: {message}", self.name));
    }

    fn serve(&mut self, mut connection: Connection) -> Result<(), ConnectionEnd> {
        self.sent = 0;
        let resend = self.pending.len();
        self.send(&mut connection, resend, true)?;
        loop {
            match self.state.phase() {
                Phase::Load => self.publish(&mut connection)?,
                Phase::Finish if self.pending.is_empty() => {
                    return connection.send(&wire::DISCONNECT);
                }
                Phase::Finish => {}
                Phase::End => return Ok(()),
            }
            let timeout = Duration::from_millis(1 + self.random.below(8) as u64);
            while let Some(packet) = connection.recv(timeout)? {
                self.handle(&mut connection, &packet)?;
            }
        }
    }

    /// Publishes a few messages with one write.
    fn publish(&mut self, connection: &mut Connection) -> Result<(), ConnectionEnd> {
        let free_slots = WINDOW.saturating_sub(self.pending.len());
        let count = self.random.below(8).min(free_slots);
        for _ in 0..count {
            let qos = 1 + self.random.below(2) as u8;
            let series = Series { publisher: self.index, qos };
            let number = self.next[usize::from(qos) - 1];
            self.next[usize::from(qos) - 1] += 1;
            self.next_id = self.next_id % u16::MAX + 1;
            let padding = *self.random.pick(&[0, 3, 100, 450, 1500]);
            self.pending.push_back(PendingPublish {
                id: self.next_id,
                series,
                number,
                padding,
                has_pubrec: false,
            });
        }
        self.send(connection, count, false)
    }

    /// Sends the next `count` pending messages.
    fn send(
        &mut self,
        connection: &mut Connection,
        count: usize,
        resend: bool,
    ) -> Result<(), ConnectionEnd> {
        let mut bytes = Vec::new();
        for pending in self.pending.iter().skip(self.sent).take(count) {
            if pending.has_pubrec {
                bytes.extend(wire::ack(6, pending.id));
                continue;
            }
            // Record the message before sending it, so that a message without a record was
            // certainly not sent.
            self.state.record_sent(pending.series, pending.number);
            let flags = u8::from(resend) << 3 | pending.series.qos << 1;
            let text = payload(pending.series, pending.number, pending.padding);
            let topic = pending.series.topic();
            bytes.extend(wire::publish(self.level, flags, topic, pending.id, &[], text));
        }
        self.sent += count;
        if bytes.is_empty() { Ok(()) } else { connection.send(&bytes) }
    }

    fn handle(
        &mut self,
        connection: &mut Connection,
        packet: &Packet,
    ) -> Result<(), ConnectionEnd> {
        let Packet::Ack { kind, id, code, .. } = packet else {
            return Err(ConnectionEnd::Violation(format!("unexpected {packet:?}")));
        };
        let wrong = |message: &str| Err(ConnectionEnd::Violation(format!("{message}: {packet:?}")));
        if *code >= 0x80 && *kind != AckKind::Pubcomp {
            return wrong("a message was refused");
        }
        let Some(index) = self.pending.iter().position(|pending| pending.id == *id) else {
            return wrong("no pending message has this packet id");
        };
        let qos = self.pending[index].series.qos;
        match kind {
            AckKind::Puback | AckKind::Pubrec => {
                if (*kind == AckKind::Puback) != (qos == 1) || self.pending[index].has_pubrec {
                    return wrong("unexpected acknowledgement");
                }
                // INV-3: acknowledgements are in the order of the packets.
                if self.pending.iter().take(index).any(|pending| !pending.has_pubrec) {
                    return wrong("acknowledged before an earlier one");
                }
                if qos == 1 {
                    self.finish(index);
                    return Ok(());
                }
                self.pending[index].has_pubrec = true;
                connection.send(&wire::ack(6, *id))
            }
            AckKind::Pubcomp if self.pending[index].has_pubrec => {
                self.finish(index);
                Ok(())
            }
            AckKind::Pubcomp | AckKind::Pubrel => wrong("unexpected acknowledgement"),
        }
    }

    fn finish(&mut self, index: usize) {
        self.pending.remove(index);
        self.sent -= 1;
    }
}
