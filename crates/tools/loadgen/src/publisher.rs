//! A publisher: its unacknowledged messages, its schedule, and its packets. It does no I/O.

use std::collections::VecDeque;

use super::packet::{
    DUP, Malformed, PUBACK, PUBCOMP, PUBREC, PUBREL, PublishTemplate, RawPacket, Stamp, append_ack,
};
use super::pair::SharedPair;
use super::schedule::Schedule;
use super::tally::{Latencies, Tally, Timeline};

/// Maximum total size of the PUBLISH packets in one write. A larger packet is written alone.
const MAX_WRITE_BYTES: usize = 64 * 1024;
/// Scheduled messages can still be sent for this long after the measurement has ended. Any that
/// remain after that are reported as not sent.
pub(super) const SEND_GRACE_NS: u64 = 100_000_000;
/// With `sluice verify`, a publisher skips overdue messages above this number. After an outage,
/// they would be a burst that the user has not asked for, and could fill the broker's queues.
const MAX_OVERDUE: u64 = 100;

/// The state of a packet ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum IdState {
    Free,
    /// Waiting for PUBACK or PUBREC.
    Published(Stamp),
    /// Waiting for PUBCOMP after sending PUBREL.
    Released(Stamp),
}

/// Why [`LoadPublisher::fill`] has stopped adding messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FillResult {
    /// There is nothing to send now.
    Idle,
    /// The buffer is full, and there are more messages.
    More,
}

/// Determines when the publishers of a benchmark send their messages.
#[derive(Clone, Copy, Debug)]
pub(super) struct Pace {
    pub(super) timeline: Timeline,
    /// `None`: as fast as possible.
    pub(super) schedule: Option<Schedule>,
    /// The number of publishers in all threads.
    pub(super) publishers: u32,
}

#[derive(Debug)]
pub(super) struct LoadPublisher {
    number: u32,
    /// Marks the messages of this benchmark, so that subscribers can recognize them.
    run_tag: u32,
    template: PublishTemplate,
    sent: u64,
    /// With a schedule: the number of messages that have become due so far, including those that
    /// were sent. The event loop increments it.
    pub(super) due: u64,
    /// Indexed by packet ID, starting at 1. Empty at QoS 0.
    id_states: Vec<IdState>,
    free_ids: VecDeque<u16>,
    /// Only with `sluice verify`.
    pub(super) pair: Option<SharedPair>,
}

impl LoadPublisher {
    pub(super) fn new(number: u32, run_tag: u32, template: PublishTemplate) -> LoadPublisher {
        let id_states = Vec::new();
        let free_ids = VecDeque::new();
        LoadPublisher {
            number,
            run_tag,
            template,
            sent: 0,
            due: 0,
            id_states,
            free_ids,
            pair: None,
        }
    }

    /// Begins a session: forgets any unacknowledged messages, and sets their maximum number. Not
    /// called at QoS 0.
    pub(super) fn set_max_in_flight(&mut self, max_in_flight: u16) {
        self.id_states = vec![IdState::Free; usize::from(max_in_flight) + 1];
        self.free_ids = (1..=max_in_flight).collect();
    }

    /// Resumes a session: appends the unacknowledged packets again, in their original order.
    pub(super) fn resend(&self, out: &mut Vec<u8>) {
        let mut states: Vec<_> = (0..=u16::MAX).zip(&self.id_states).collect();
        states.sort_by_key(|(_, state)| match state {
            IdState::Free => 0,
            IdState::Published(stamp) | IdState::Released(stamp) => stamp.sequence,
        });
        for (id, state) in states {
            match *state {
                IdState::Free => {}
                IdState::Published(stamp) => {
                    let start = out.len();
                    self.template.append(out, Some(id), stamp);
                    out[start] |= DUP;
                }
                IdState::Released(_) => append_ack(out, PUBREL, id),
            }
        }
    }

    /// Appends messages that can be sent now, up to [`MAX_WRITE_BYTES`].
    pub(super) fn fill(
        &mut self,
        pace: &Pace,
        now_ns: u64,
        out: &mut Vec<u8>,
        tally: &mut Tally,
    ) -> FillResult {
        let end_ns = pace.timeline.window_to_ns;
        let stop_ns = if pace.schedule.is_some() { end_ns + SEND_GRACE_NS } else { end_ns };
        if now_ns >= stop_ns {
            return FillResult::Idle;
        }
        if self.pair.is_some() {
            self.due = self.due.min(self.sent + MAX_OVERDUE);
        }
        let sent_before = self.sent;
        let mut fill = FillResult::Idle;
        loop {
            let sent_ns = match &pace.schedule {
                None => now_ns,
                Some(_) if self.sent >= self.due => break,
                Some(schedule) => {
                    // The schedule numbers the messages of all publishers in round-robin order.
                    let round_start = self.sent * u64::from(pace.publishers);
                    schedule.due_ns(round_start + u64::from(self.number))
                }
            };
            if self.pair.as_ref().is_some_and(|pair| pair.borrow().is_full()) {
                break;
            }
            if !out.is_empty() && out.len() + self.template.len() > MAX_WRITE_BYTES {
                fill = FillResult::More;
                break;
            }
            let (run_tag, publisher) = (self.run_tag, self.number);
            let stamp = Stamp { run_tag, publisher, sequence: self.sent, sent_ns };
            let packet_id = if self.id_states.is_empty() {
                None
            } else {
                let Some(id) = self.free_ids.pop_front() else { break };
                self.id_states[usize::from(id)] = IdState::Published(stamp);
                Some(id)
            };
            self.template.append(out, packet_id, stamp);
            self.sent += 1;
            if let Some(pair) = &self.pair {
                pair.borrow_mut().oracle.send();
            }
        }
        let sent = self.sent - sent_before;
        tally.sent += sent;
        if pace.timeline.in_window(now_ns) {
            tally.sent_window += sent;
        }
        fill
    }

    /// Processes a PUBACK, PUBREC or PUBCOMP. After a successful PUBREC, appends PUBREL to `out`.
    #[inline]
    pub(super) fn on_ack(
        &mut self,
        packet: &RawPacket<'_>,
        now_ns: u64,
        timeline: &Timeline,
        out: &mut Vec<u8>,
        (tally, latencies): (&mut Tally, &mut Latencies),
    ) -> Result<(), Malformed> {
        let id = packet.packet_id()?;
        let Some(state) = self.id_states.get_mut(usize::from(id)) else { return Ok(()) };
        // At QoS 2, the broker is responsible for a message from PUBREC on.
        if let (Some(pair), IdState::Published(stamp)) = (&self.pair, *state)
            && packet.kind() != PUBCOMP
        {
            match packet.is_rejection() {
                true => pair.borrow_mut().refused.push_back(stamp.sequence),
                false => pair.borrow_mut().oracle.ack(stamp.sequence),
            }
        }
        let (Stamp { sent_ns, .. }, is_rejected) = match (packet.kind(), *state) {
            (PUBACK, IdState::Published(stamp)) => (stamp, packet.is_rejection()),
            (PUBREC, IdState::Published(stamp)) if packet.is_rejection() => (stamp, true),
            (PUBREC, IdState::Published(stamp) | IdState::Released(stamp)) => {
                *state = IdState::Released(stamp);
                append_ack(out, PUBREL, id);
                return Ok(());
            }
            (PUBCOMP, IdState::Released(stamp)) => (stamp, false),
            _ => return Ok(()),
        };
        *state = IdState::Free;
        self.free_ids.push_back(id);
        if is_rejected {
            tally.refused += 1;
            return Ok(());
        }
        tally.acked += 1;
        tally.acked_window += u64::from(timeline.in_window(now_ns));
        if timeline.in_window(sent_ns) {
            latencies.ack.saturating_record(now_ns.saturating_sub(sent_ns));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::super::packet::STAMP_BYTES;
    use super::*;

    const TIMELINE: Timeline =
        Timeline { start_ns: 0, window_from_ns: 1_000, window_to_ns: 1_000_000_000 };

    struct Fixture {
        publisher: LoadPublisher,
        pace: Pace,
        out: Vec<u8>,
        tally: Tally,
        latencies: Latencies,
    }

    impl Fixture {
        /// Creates a publisher whose packets are 100 bytes long.
        fn new(max_in_flight: Option<u16>, schedule: Option<Schedule>) -> Fixture {
            // The fixed header and the length of the topic take 4 bytes, and a packet ID 2.
            let topic_bytes = 96 - STAMP_BYTES - 2 * usize::from(max_in_flight.is_some());
            let mut bytes = vec![0x30, 98, 0, topic_bytes as u8];
            bytes.resize(100, b't');
            let mut publisher =
                LoadPublisher::new(1, 5, PublishTemplate::new(bytes, topic_bytes, STAMP_BYTES));
            if let Some(max_in_flight) = max_in_flight {
                publisher.set_max_in_flight(max_in_flight);
            }
            Fixture {
                publisher,
                pace: Pace { timeline: TIMELINE, schedule, publishers: 2 },
                out: Vec::new(),
                tally: Tally::default(),
                latencies: Latencies::new(),
            }
        }

        fn fill(&mut self, now_ns: u64) -> (FillResult, Vec<Stamp>) {
            self.out.clear();
            let fill = self.publisher.fill(&self.pace, now_ns, &mut self.out, &mut self.tally);
            let stamp = |bytes: &[u8]| {
                let payload = &bytes[100 - STAMP_BYTES..];
                let (qos, dup, packet_id) = (0, false, 0);
                super::super::packet::ReceivedPublish { qos, dup, packet_id, payload }.stamp()
            };
            (fill, self.out.chunks(100).filter_map(stamp).collect())
        }

        fn ack(&mut self, bytes: &[u8], now_ns: u64) -> Vec<u8> {
            self.out.clear();
            let packet = RawPacket::next(bytes).unwrap().unwrap();
            let counts = (&mut self.tally, &mut self.latencies);
            self.publisher.on_ack(&packet, now_ns, &TIMELINE, &mut self.out, counts).unwrap();
            self.out.clone()
        }
    }

    #[test]
    fn without_a_rate_messages_are_sent_until_the_end_of_the_measurement() {
        let mut fixture = Fixture::new(None, None);
        let (fill, stamps) = fixture.fill(2_000);
        assert_eq!((fill, stamps.len()), (FillResult::More, MAX_WRITE_BYTES / 100));
        let (_, later_stamps) = fixture.fill(3_000);
        assert_eq!(
            (later_stamps[0].sequence, later_stamps[0].sent_ns),
            (stamps.len() as u64, 3_000)
        );
        assert_eq!(fixture.fill(TIMELINE.window_to_ns).1, []);
        assert_eq!(fixture.tally.sent, 2 * stamps.len() as u64);
    }

    #[test]
    fn each_puback_allows_one_more_message() {
        let mut fixture = Fixture::new(Some(3), None);
        assert_eq!(fixture.fill(2_000).1.len(), 3);
        assert_eq!(fixture.fill(2_000).1.len(), 0);
        fixture.ack(&[0x40, 2, 0, 2], 5_000);
        fixture.ack(&[0x40, 2, 0, 2], 5_000);
        assert_eq!(fixture.fill(6_000).1.len(), 1, "the second PUBACK is ignored");
        assert_eq!((fixture.tally.acked, fixture.latencies.ack.len()), (1, 1));
    }

    #[test]
    fn at_qos_2_a_packet_id_is_free_after_pubcomp() {
        let mut fixture = Fixture::new(Some(1), None);
        fixture.fill(2_000);
        assert_eq!(fixture.ack(&[0x50, 2, 0, 1], 3_000), [0x62, 2, 0, 1]);
        assert_eq!(fixture.fill(3_000).1.len(), 0);
        assert_eq!(fixture.tally.acked, 0);
        fixture.ack(&[0x70, 2, 0, 1], 4_000);
        assert_eq!(fixture.fill(4_000).1.len(), 1);
        assert_eq!(fixture.tally.acked, 1);
    }

    #[test]
    fn a_rejected_message_frees_its_packet_id() {
        let mut fixture = Fixture::new(Some(2), None);
        fixture.fill(2_000);
        assert!(fixture.ack(&[0x40, 3, 0, 1, 0x97], 3_000).is_empty());
        assert!(fixture.ack(&[0x50, 3, 0, 2, 0x97], 3_000).is_empty(), "no PUBREL");
        assert_eq!((fixture.tally.refused, fixture.tally.acked), (2, 0));
        assert_eq!(fixture.fill(4_000).1.len(), 2);
    }

    #[test]
    fn a_late_message_contains_its_scheduled_time() {
        let mut fixture = Fixture::new(None, Some(Schedule::new(0, 1_000)));
        assert_eq!(fixture.fill(50_000_000).1, [], "nothing is due");
        fixture.publisher.due = 2;
        let sent: Vec<u64> = fixture.fill(50_000_000).1.iter().map(|stamp| stamp.sent_ns).collect();
        assert_eq!(sent, [1_000_000, 3_000_000], "the other publisher sends half of the messages");
    }

    #[test]
    fn scheduled_messages_can_be_sent_shortly_after_the_measurement() {
        let mut fixture = Fixture::new(None, Some(Schedule::new(0, 1_000)));
        fixture.publisher.due = 1;
        assert_eq!(fixture.fill(TIMELINE.window_to_ns + SEND_GRACE_NS - 1).1.len(), 1);
        fixture.publisher.due = 2;
        assert_eq!(fixture.fill(TIMELINE.window_to_ns + SEND_GRACE_NS).1.len(), 0);
        assert_eq!(fixture.tally.sent_window, 0);
    }
}
