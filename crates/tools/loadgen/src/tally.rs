//! Counters and latencies of one thread, and a copy of the counters that the main thread reads.

use std::sync::atomic::{AtomicU64, Ordering};

use hdrhistogram::Histogram;

/// Latencies from 1 us to 10 minutes, with three significant digits.
const LATENCY_NS_MIN: u64 = 1_000;
const LATENCY_NS_MAX: u64 = 600_000_000_000;

pub(super) fn latency_histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(LATENCY_NS_MIN, LATENCY_NS_MAX, 3).expect("the bounds are valid")
}

/// When the phases of a benchmark begin and end, in nanoseconds since its start. Before the
/// warm-up, the workers use the default value, in which all times are 0.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Timeline {
    /// The start of the warm-up.
    pub(super) start_ns: u64,
    /// The measurement window. Counters with `window` in their name cover only this period.
    pub(super) window_from_ns: u64,
    pub(super) window_to_ns: u64,
}

impl Timeline {
    #[inline]
    pub(super) fn in_window(&self, at_ns: u64) -> bool {
        (self.window_from_ns..self.window_to_ns).contains(&at_ns)
    }
}

macro_rules! counters {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// The counters of one thread, or their sum over all threads.
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize)]
        pub(super) struct Tally { $($(#[$doc])* pub(super) $name: u64,)* }

        /// A copy of a thread's counters for other threads. It is aligned so that the copies of
        /// different threads do not share a cache line.
        #[derive(Debug, Default)]
        #[repr(align(128))]
        pub(super) struct SharedTally { $($name: AtomicU64,)* }

        impl SharedTally {
            pub(super) fn store(&self, tally: &Tally) {
                $(self.$name.store(tally.$name, Ordering::Relaxed);)*
            }

            pub(super) fn add_to(&self, sum: &mut Tally) {
                $(sum.$name += self.$name.load(Ordering::Relaxed);)*
            }
        }
    };
}

counters! {
    /// Clients that have connected and, if they are subscribers, subscribed. This never decreases.
    ready,
    /// Connections that could not be established.
    failed,
    /// Clients that were `ready`, and then lost their connection or received an invalid packet.
    closed,
    /// Sessions that were gone when their client reconnected.
    sessions_lost,
    /// Messages sent during the whole benchmark.
    sent,
    /// Messages sent during the measurement.
    sent_window,
    /// Messages that should have been sent at the requested publish rate.
    due,
    /// Messages acknowledged with PUBACK (QoS 1) or PUBCOMP (QoS 2).
    acked,
    acked_window,
    /// Messages that the broker rejected. No subscriber should receive them.
    refused,
    /// Messages received, without duplicates.
    received,
    received_window,
    received_window_bytes,
    /// Duplicates that MQTT allows: they have the DUP flag and, at QoS 2, arrive before PUBREL.
    redelivered,
    /// Other duplicates.
    duplicates,
    /// Messages that arrived after a later one of the same publisher.
    out_of_order,
    /// Received messages that this benchmark did not publish, or that were for another subscriber.
    unrelated,
    /// Full TLS handshakes.
    tls_full,
    /// TLS handshakes that resumed a session.
    tls_resumed,
    /// With the `churn` pattern: connections that ended normally during the measurement.
    cycles_window,
    /// Not zero if the broker has granted a lower QoS than requested.
    downgrade,
}

impl Tally {
    pub(super) fn sum(tallies: &[SharedTally]) -> Tally {
        let mut sum = Tally::default();
        for tally in tallies {
            tally.add_to(&mut sum);
        }
        sum
    }
}

/// The latencies that a thread has measured.
#[derive(Debug)]
pub(super) struct Latencies {
    /// From the send time until the message arrives, for messages sent during the measurement.
    pub(super) delivery: Histogram<u64>,
    /// From the send time until PUBACK or PUBCOMP, for messages sent during the measurement.
    pub(super) ack: Histogram<u64>,
    /// From connecting to CONNACK or, with `--no-mqtt`, to the end of the handshakes.
    pub(super) connect: Histogram<u64>,
}

impl Latencies {
    pub(super) fn new() -> Latencies {
        Latencies {
            delivery: latency_histogram(),
            ack: latency_histogram(),
            connect: latency_histogram(),
        }
    }

    pub(super) fn add(&mut self, other: &Latencies) {
        let pairs = [
            (&mut self.delivery, &other.delivery),
            (&mut self.ack, &other.ack),
            (&mut self.connect, &other.connect),
        ];
        for (total, part) in pairs {
            total.add(part).expect("all latency histograms have the same bounds");
        }
    }
}
