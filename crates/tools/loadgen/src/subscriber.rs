//! A subscriber: checks the messages that it receives, and acknowledges them. It does no I/O.

use std::ops::Range;

use sluice_oracle::{Observation, SequenceChecker};

use super::packet::{Malformed, PUBACK, PUBCOMP, PUBREC, RawPacket, append_ack};
use super::pair::SharedPair;
use super::plan::Version;
use super::tally::{Latencies, Tally, Timeline};

const PACKET_IDS: usize = 1 << 16;

#[derive(Debug)]
pub(super) struct LoadSubscriber {
    /// Identifies the messages of this benchmark. Others are counted as unrelated.
    run_tag: u32,
    version: Version,
    /// The number of the first publisher whose messages it receives.
    first_publisher: u32,
    /// One for each publisher whose messages it receives, starting with `first_publisher`.
    checkers: Vec<SequenceChecker>,
    /// One bit for each QoS 2 packet ID between PUBREC and PUBREL. Empty before the first QoS 2
    /// message.
    unreleased: Vec<u64>,
    /// With `sluice verify`, this replaces `checkers`.
    pub(super) pair: Option<SharedPair>,
}

impl LoadSubscriber {
    /// Creates a subscriber that expects the messages of `publishers`.
    pub(super) fn new(run_tag: u32, version: Version, publishers: Range<u32>) -> LoadSubscriber {
        let first_publisher = publishers.start;
        let checkers = publishers.map(|_| SequenceChecker::default()).collect();
        LoadSubscriber {
            run_tag,
            version,
            first_publisher,
            checkers,
            unreleased: Vec::new(),
            pair: None,
        }
    }

    pub(super) fn discard_session(&mut self) {
        self.unreleased.clear();
    }

    /// Processes a PUBLISH. Appends the acknowledgement to `out`.
    #[inline]
    pub(super) fn on_publish(
        &mut self,
        packet: &RawPacket<'_>,
        now_ns: u64,
        timeline: &Timeline,
        out: &mut Vec<u8>,
        (tally, latencies): (&mut Tally, &mut Latencies),
    ) -> Result<(), Malformed> {
        let publish = packet.publish(self.version)?;
        let mut was_unreleased = false;
        match publish.qos {
            0 => {}
            1 => append_ack(out, PUBACK, publish.packet_id),
            _ => {
                was_unreleased = self.mark_unreleased(publish.packet_id);
                append_ack(out, PUBREC, publish.packet_id);
            }
        }
        if let Some(pair) = &self.pair {
            pair.borrow_mut().delivery_ns = now_ns;
            if was_unreleased {
                // A client discards this packet (MQTT-4.3.3-2), even if it contains a new message.
                return Ok(());
            }
        }
        let stamp = publish.stamp().filter(|stamp| stamp.run_tag == self.run_tag);
        let expected = stamp.and_then(|stamp| {
            let index = stamp.publisher.checked_sub(self.first_publisher)?;
            let checker = self.checkers.get_mut(index as usize)?;
            let observation = match &self.pair {
                Some(pair) => pair.borrow_mut().receive(stamp.sequence, now_ns)?,
                None => checker.observe(stamp.sequence),
            };
            Some((stamp, observation))
        });
        let Some((stamp, observation)) = expected else {
            tally.unrelated += 1;
            return Ok(());
        };
        let is_duplicate_allowed = publish.dup && (publish.qos == 1 || was_unreleased);
        match observation {
            Observation::Duplicate if is_duplicate_allowed => {
                tally.redelivered += 1;
                return Ok(());
            }
            Observation::Duplicate => {
                tally.duplicates += 1;
                return Ok(());
            }
            Observation::Late => tally.out_of_order += 1,
            Observation::InOrder => {}
        }
        tally.received += 1;
        if timeline.in_window(now_ns) {
            tally.received_window += 1;
            tally.received_window_bytes += packet.frame.len() as u64;
        }
        if timeline.in_window(stamp.sent_ns) {
            latencies.delivery.saturating_record(now_ns.saturating_sub(stamp.sent_ns));
        }
        Ok(())
    }

    /// Processes a PUBREL. Appends the PUBCOMP to `out`.
    pub(super) fn on_pubrel(
        &mut self,
        packet: &RawPacket<'_>,
        out: &mut Vec<u8>,
    ) -> Result<(), Malformed> {
        let id = packet.packet_id()?;
        if let Some(word) = self.unreleased.get_mut(usize::from(id / 64)) {
            *word &= !(1 << (id % 64));
        }
        append_ack(out, PUBCOMP, id);
        Ok(())
    }

    /// Returns whether the ID was already marked.
    fn mark_unreleased(&mut self, id: u16) -> bool {
        if self.unreleased.is_empty() {
            self.unreleased = vec![0; PACKET_IDS / 64];
        }
        let word = &mut self.unreleased[usize::from(id / 64)];
        let bit = 1 << (id % 64);
        let was_marked = *word & bit != 0;
        *word |= bit;
        was_marked
    }
}

#[cfg(test)]
mod tests {
    use super::super::packet::{PublishTemplate, Stamp};
    use super::*;

    const TIMELINE: Timeline =
        Timeline { start_ns: 0, window_from_ns: 1_000, window_to_ns: 9_000_000 };

    struct Fixture {
        subscriber: LoadSubscriber,
        tally: Tally,
        latencies: Latencies,
    }

    impl Fixture {
        /// Receives the messages of publishers 3 and 4 that have `run_tag` 5.
        fn new() -> Fixture {
            let subscriber = LoadSubscriber::new(5, Version::V4, 3..5);
            Fixture { subscriber, tally: Tally::default(), latencies: Latencies::new() }
        }

        /// Delivers a PUBLISH, with packet ID 7 at QoS 1 and 2. Returns the acknowledgement.
        fn publish(&mut self, first_byte: u8, stamp: Stamp, now_ns: u64) -> Vec<u8> {
            let with_id = first_byte & 0x06 != 0;
            let mut bytes = vec![first_byte, 0, 0, 1, b't'];
            bytes.extend_from_slice(if with_id { &[0, 7] } else { &[] });
            // The payload is just large enough for the stamp.
            bytes.extend_from_slice(&[0; 24]);
            bytes[1] = bytes.len() as u8 - 2;
            let template = PublishTemplate::new(bytes, 1, 24);
            let (mut wire, mut out) = (Vec::new(), Vec::new());
            template.append(&mut wire, with_id.then_some(7), stamp);
            let packet = RawPacket::next(&wire).unwrap().unwrap();
            let counts = (&mut self.tally, &mut self.latencies);
            self.subscriber.on_publish(&packet, now_ns, &TIMELINE, &mut out, counts).unwrap();
            out
        }

        fn release(&mut self) -> Vec<u8> {
            let (wire, mut out) = ([0x62, 2, 0, 7], Vec::new());
            let packet = RawPacket::next(&wire).unwrap().unwrap();
            self.subscriber.on_pubrel(&packet, &mut out).unwrap();
            out
        }
    }

    fn stamp(publisher: u32, sequence: u64) -> Stamp {
        Stamp { run_tag: 5, publisher, sequence, sent_ns: 2_000 }
    }

    #[test]
    fn messages_are_acknowledged() {
        let mut fixture = Fixture::new();
        assert!(fixture.publish(0x30, stamp(3, 0), 3_000).is_empty());
        assert_eq!(fixture.publish(0x32, stamp(3, 1), 3_000), [0x40, 2, 0, 7]);
        assert_eq!(fixture.publish(0x34, stamp(3, 2), 3_000), [0x50, 2, 0, 7]);
        assert_eq!(fixture.release(), [0x70, 2, 0, 7]);
        assert_eq!((fixture.tally.received, fixture.latencies.delivery.len()), (3, 3));
    }

    #[test]
    fn at_qos_1_a_duplicate_is_allowed_only_with_the_dup_flag() {
        let mut fixture = Fixture::new();
        fixture.publish(0x32, stamp(3, 0), 3_000);
        fixture.publish(0x3A, stamp(3, 0), 3_000);
        fixture.publish(0x32, stamp(3, 0), 3_000);
        let tally = fixture.tally;
        assert_eq!((tally.received, tally.redelivered, tally.duplicates), (1, 1, 1));
    }

    #[test]
    fn at_qos_2_a_duplicate_is_allowed_until_pubrel() {
        let mut fixture = Fixture::new();
        fixture.publish(0x34, stamp(3, 0), 3_000);
        fixture.publish(0x3C, stamp(3, 0), 3_000);
        assert_eq!((fixture.tally.redelivered, fixture.tally.duplicates), (1, 0));
        fixture.release();
        fixture.publish(0x3C, stamp(3, 0), 3_000);
        assert_eq!((fixture.tally.redelivered, fixture.tally.duplicates), (1, 1));
    }

    #[test]
    fn each_publisher_has_its_own_order_and_unrelated_messages_are_ignored() {
        let mut fixture = Fixture::new();
        for (publisher, sequence) in [(3, 0), (4, 0), (3, 1), (3, 3), (4, 1), (3, 2)] {
            fixture.publish(0x30, stamp(publisher, sequence), 3_000);
        }
        assert_eq!((fixture.tally.received, fixture.tally.out_of_order), (6, 1));
        fixture.publish(0x30, stamp(2, 0), 3_000);
        fixture.publish(0x30, stamp(5, 0), 3_000);
        fixture.publish(0x30, Stamp { run_tag: 6, ..stamp(3, 4) }, 3_000);
        assert_eq!((fixture.tally.received, fixture.tally.unrelated), (6, 3));
    }

    #[test]
    fn latency_depends_on_the_send_time_and_throughput_on_the_arrival() {
        let mut fixture = Fixture::new();
        fixture.publish(0x30, Stamp { sent_ns: 500, ..stamp(3, 0) }, 2_000);
        assert_eq!((fixture.tally.received_window, fixture.latencies.delivery.len()), (1, 0));
        fixture.publish(0x30, stamp(3, 1), 20_000_000);
        assert_eq!((fixture.tally.received_window, fixture.latencies.delivery.len()), (1, 1));
    }
}
