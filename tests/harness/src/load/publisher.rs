//! A publisher that first resends its unacknowledged messages after each disconnection, with the
//! same packet IDs and in the same order.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use super::connection::{Connection, ConnectionEnd, READ_BUFFER};
use super::failover::Failover;
use super::series::{MAX_PADDING, Series};
use super::shared::{PAIRS, Phase, Shared};
use crate::support::{AckKind, Connect, Level, Packet, Random, wire};

/// The maximum number of unacknowledged messages. At this limit, a publisher skips the messages
/// that are due, like a device that cannot store its readings.
const STEADY_WINDOW: usize = 200;
const STRICT_WINDOW: usize = 40;
/// For payloads of 256 bytes.
const STEADY_PADDING: usize = 250;

struct Pending {
    id: u16,
    series: Series,
    number: u32,
    padding: usize,
    /// PUBREC was received, so PUBREL must be sent.
    has_pubrec: bool,
}

pub struct Publisher {
    shared: Arc<Shared>,
    index: usize,
    level: Level,
    random: Random,
    pending: VecDeque<Pending>,
    last_id: u16,
    out: Vec<u8>,
}

impl Publisher {
    /// In a steady run, it has a clean MQTT 5 session, and sends at QoS 1 and at the run's rate. In
    /// a strict run, it has a persistent session, and sends random bursts at QoS 1 and 2.
    pub fn new(shared: &Arc<Shared>, index: usize, seed: u64) -> Publisher {
        Publisher {
            shared: Arc::clone(shared),
            index,
            level: if shared.is_strict { Level::ALL[(index + 1) % 3] } else { Level::V5 },
            random: Random::seeded(seed),
            pending: VecDeque::new(),
            last_id: 0,
            out: Vec::new(),
        }
    }

    /// Runs until the test is over, or until all messages are acknowledged in [`Phase::Finish`].
    pub async fn run(mut self) {
        let name = format!("publisher-{}", self.index);
        let connect = Connect::new(self.level, &name);
        let connect =
            if self.shared.is_strict { connect.persistent() } else { connect.keep_alive(60) };
        let mut failover = Failover::new(&self.shared, connect, self.index, self.index);
        let mut expects_session = false;
        while let Some(mut connection) = failover.connect(READ_BUFFER).await {
            if expects_session && !connection.session_present {
                return self.shared.session_lost(&name);
            }
            // In MQTT 3.1, CONNACK has no Session Present flag.
            expects_session = self.shared.is_strict && self.level != Level::V31;
            self.shared.connected();
            let result = self.serve(&mut connection, &failover).await;
            self.shared.disconnected();
            drop(connection);
            match result {
                Ok(()) if self.shared.phase() != Phase::Load => return,
                Ok(()) => {}
                Err(end) => failover.next_node(end).await,
            }
        }
    }

    /// Publishes until the connection breaks, or until this client is told to reconnect or finish.
    async fn serve(
        &mut self,
        connection: &mut Connection,
        failover: &Failover,
    ) -> Result<(), ConnectionEnd> {
        self.out.clear();
        (0..self.pending.len()).for_each(|index| self.encode(index, true));
        let mut due = Instant::now();
        loop {
            connection.send(&self.out).await?;
            self.out.clear();
            if self.shared.is_over() || (self.is_leaving(failover) && self.pending.is_empty()) {
                return connection.send(&wire::DISCONNECT).await;
            }
            tokio::select! {
                packet = connection.recv() => {
                    self.handle(&packet?)?;
                    while let Some(packet) = connection.buffered()? {
                        self.handle(&packet)?;
                    }
                    if self.shared.is_strict {
                        due = self.next_due(due);
                    }
                }
                () = sleep_until(due) => {
                    due = self.next_due(due);
                    if !self.is_leaving(failover) {
                        self.publish();
                    }
                    if !self.shared.is_strict {
                        connection.keep_alive().await?;
                    }
                }
            }
        }
    }

    fn is_leaving(&self, failover: &Failover) -> bool {
        failover.must_reconnect() || self.shared.phase() != Phase::Load
    }

    fn next_due(&mut self, due: Instant) -> Instant {
        if self.shared.is_strict {
            return Instant::now() + Duration::from_millis(1 + self.random.below(8) as u64);
        }
        let rate = self.shared.rate();
        if rate == 0 {
            return Instant::now() + Duration::from_millis(50);
        }
        let period = Duration::from_secs(PAIRS as u64) / rate;
        // After a delay, a client sends at most 20 overdue messages to catch up.
        let earliest = Instant::now().checked_sub(20 * period);
        (due + period).max(earliest.unwrap_or(due))
    }

    fn publish(&mut self) {
        if self.shared.is_strict {
            for _ in 0..self.random.below(8).min(STRICT_WINDOW - self.pending.len()) {
                let qos = 1 + self.random.below(2) as u8;
                let padding = *self.random.pick(&[0, 3, 100, 450, MAX_PADDING]);
                self.add(qos, padding);
            }
        } else if self.shared.rate() > 0 {
            match self.pending.len() < STEADY_WINDOW {
                true => self.add(1, STEADY_PADDING),
                false => self.shared.message_skipped(),
            }
        }
    }

    fn add(&mut self, qos: u8, padding: usize) {
        let (series, mut number) = (Series { publisher: self.index, qos }, 0);
        // Record the message before sending it, so that a message without a record was certainly
        // not sent.
        self.shared.for_series(series, |history| number = history.send(self.shared.now()));
        self.last_id = self.last_id % u16::MAX + 1;
        let id = self.last_id;
        self.pending.push_back(Pending { id, series, number, padding, has_pubrec: false });
        self.encode(self.pending.len() - 1, false);
    }

    fn encode(&mut self, index: usize, is_resend: bool) {
        let Pending { id, series, number, padding, has_pubrec } = self.pending[index];
        if has_pubrec {
            return self.out.extend(wire::ack(6, id));
        }
        if is_resend {
            self.shared.for_series(series, |history| history.resend(number));
        }
        // For a clean session, a repeated message is a new one.
        let flags = u8::from(is_resend && self.shared.is_strict) << 3 | series.qos << 1;
        let payload = series.payload(number, padding);
        self.out.extend(wire::publish(self.level, flags, series.topic(), id, &[], payload));
    }

    fn handle(&mut self, packet: &Packet) -> Result<(), ConnectionEnd> {
        let is_strict = self.shared.is_strict;
        let (kind, id, is_refused) = match *packet {
            Packet::Ack { kind, id, code, .. } => {
                (kind, id, code >= 0x80 && kind != AckKind::Pubcomp)
            }
            Packet::Pingresp if !is_strict => return Ok(()),
            _ => return Err(ConnectionEnd::unexpected(packet)),
        };
        let wrong = |message: &str| Err(ConnectionEnd::Violation(format!("{message}: {packet:?}")));
        if is_refused && is_strict {
            return wrong("a message was refused");
        }
        let Some(index) = self.pending.iter().position(|pending| pending.id == id) else {
            return wrong("no pending message has this packet id");
        };
        let Pending { series, number, has_pubrec, .. } = self.pending[index];
        let expected = match (series.qos, has_pubrec) {
            (1, _) => AckKind::Puback,
            (_, false) => AckKind::Pubrec,
            (_, true) => AckKind::Pubcomp,
        };
        if kind != expected {
            return wrong("unexpected acknowledgement");
        }
        // INV-3: acknowledgements are in the order of the packets.
        if !has_pubrec && self.pending.iter().take(index).any(|pending| !pending.has_pubrec) {
            return wrong("acknowledged before an earlier one");
        }
        if kind == AckKind::Pubrec {
            self.pending[index].has_pubrec = true;
            self.encode(index, false);
        } else {
            self.pending.remove(index);
        }
        // The node need not deliver a message that it has refused.
        if !has_pubrec && !is_refused {
            self.shared.for_series(series, |history| history.ack(number));
        }
        Ok(())
    }
}
