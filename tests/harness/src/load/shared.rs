//! State that all clients share: the clock, the rate, the messages, and the measurements.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicUsize, Ordering};
use std::time::Instant;

use parking_lot::Mutex;

use super::connection::Failure;
use super::oracle::{Counts, MessageHistory, TICKS_PER_SECOND, Ticks};

pub const NODES: usize = 3;
/// Pairs of a publisher and a persistent subscriber.
pub const PAIRS: usize = 50;
/// Latency is recorded in windows of 100 ms.
pub const WINDOW: Ticks = TICKS_PER_SECOND / 10;

#[derive(Debug, Default)]
pub struct Window {
    /// The latencies of the messages received in this window, from first send to first receipt.
    /// They are grouped by the publisher's initial node. A publisher's subscriber starts on the
    /// next node.
    pub latencies: [Vec<Ticks>; NODES],
    /// The age of the oldest message that a subscriber has not received.
    pub lag: Ticks,
    /// Clients without a connection.
    pub disconnected: usize,
}

/// A CONNECT that was rejected, or not answered.
#[derive(Clone, Copy, Debug)]
pub struct Refusal {
    pub at: Ticks,
    pub node: usize,
    pub failure: Failure,
}

pub struct Shared {
    start: Instant,
    pub addresses: [SocketAddr; NODES],
    /// The sent and received messages of each pair.
    pub histories: Vec<Mutex<MessageHistory>>,
    /// The node of each subscriber; `NODES` while it is not connected.
    pub subscriber_nodes: Vec<AtomicUsize>,
    windows: Mutex<Vec<Window>>,
    refusals: Mutex<Vec<Refusal>>,
    /// Messages per second of all publishers together.
    rate: AtomicU32,
    /// Counts the calls to `reconnect_all`. A client reconnects when this number changes.
    reconnects: AtomicU32,
    /// All clients connect to the node at this offset from their initial one.
    node_offset: AtomicUsize,
    connections: AtomicUsize,
    /// The number of subscribers that are offline.
    offline: AtomicUsize,
    /// Messages that were skipped because their publisher had too many in flight.
    skipped: AtomicUsize,
    /// Persistent sessions that did not exist any more when their client reconnected.
    sessions_lost: AtomicUsize,
    is_over: AtomicBool,
}

impl Shared {
    pub fn new(addresses: [SocketAddr; NODES]) -> Shared {
        Shared {
            start: Instant::now(),
            addresses,
            histories: (0..PAIRS).map(|_| Mutex::default()).collect(),
            subscriber_nodes: (0..PAIRS).map(|_| AtomicUsize::new(NODES)).collect(),
            windows: Mutex::default(),
            refusals: Mutex::default(),
            rate: AtomicU32::new(0),
            reconnects: AtomicU32::new(0),
            node_offset: AtomicUsize::new(0),
            connections: AtomicUsize::new(0),
            offline: AtomicUsize::new(0),
            skipped: AtomicUsize::new(0),
            sessions_lost: AtomicUsize::new(0),
            is_over: AtomicBool::new(false),
        }
    }

    pub fn now(&self) -> Ticks {
        (self.start.elapsed().as_micros() / 100) as Ticks
    }

    // --- control of the clients

    pub fn set_rate(&self, per_second: u32) {
        self.rate.store(per_second, Ordering::Relaxed);
    }

    pub fn rate(&self) -> u32 {
        self.rate.load(Ordering::Relaxed)
    }

    /// Makes every client disconnect, and connect to the node at `node_offset` from its initial
    /// one.
    pub fn reconnect_all(&self, node_offset: usize) {
        self.node_offset.store(node_offset, Ordering::Relaxed);
        self.reconnects.fetch_add(1, Ordering::Relaxed);
    }

    pub fn reconnects(&self) -> u32 {
        self.reconnects.load(Ordering::Relaxed)
    }

    pub fn node_offset(&self) -> usize {
        self.node_offset.load(Ordering::Relaxed)
    }

    pub fn end(&self) {
        self.is_over.store(true, Ordering::Relaxed);
    }

    pub fn is_over(&self) -> bool {
        self.is_over.load(Ordering::Relaxed)
    }

    pub fn connected(&self) {
        self.connections.fetch_add(1, Ordering::Relaxed);
    }

    pub fn disconnected(&self) {
        self.connections.fetch_sub(1, Ordering::Relaxed);
    }

    /// Takes the first `count` subscribers offline, and brings the others online.
    pub fn set_offline(&self, count: usize) {
        self.offline.store(count, Ordering::Relaxed);
    }

    pub fn is_offline(&self, subscriber: usize) -> bool {
        subscriber < self.offline.load(Ordering::Relaxed)
    }

    /// Clients that should be connected, and are not.
    pub fn missing_connections(&self) -> usize {
        let expected = 2 * PAIRS - self.offline.load(Ordering::Relaxed);
        expected.saturating_sub(self.connections.load(Ordering::Relaxed))
    }

    pub fn message_skipped(&self) {
        self.skipped.fetch_add(1, Ordering::Relaxed);
    }

    pub fn session_lost(&self) {
        self.sessions_lost.fetch_add(1, Ordering::Relaxed);
    }

    pub fn connect_failed(&self, node: usize, failure: Failure) {
        if failure != Failure::Unreachable {
            self.refusals.lock().push(Refusal { at: self.now(), node, failure });
        }
    }

    // --- measurements

    pub fn record(&self, now: Ticks, pair: usize, latencies: &[Ticks]) {
        self.in_window(now, |window| window.latencies[pair % NODES].extend_from_slice(latencies));
    }

    fn in_window(&self, now: Ticks, change: impl FnOnce(&mut Window)) {
        let (mut windows, index) = (self.windows.lock(), (now / WINDOW) as usize);
        if windows.len() <= index {
            windows.resize_with(index + 1, Window::default);
        }
        change(&mut windows[index]);
    }

    /// Records the lag of all subscribers. Returns the highest lag on each node, counting only
    /// acknowledged messages.
    pub fn sample(&self) -> [Ticks; NODES] {
        let (now, mut lag, mut lag_by_node) = (self.now(), 0, [0; NODES]);
        for (pair, (history, node)) in self.histories.iter().zip(&self.subscriber_nodes).enumerate()
        {
            let next = history.lock().next().filter(|_| !self.is_offline(pair));
            let Some((since, acked)) = next else { continue };
            let age = now.saturating_sub(since);
            lag = lag.max(age);
            if let (true, Some(worst)) = (acked, lag_by_node.get_mut(node.load(Ordering::Relaxed)))
            {
                *worst = age.max(*worst);
            }
        }
        let disconnected = self.missing_connections();
        self.in_window(now, |window| (window.lag, window.disconnected) = (lag, disconnected));
        lag_by_node
    }

    pub fn with_windows<T>(&self, read: impl FnOnce(&[Window]) -> T) -> T {
        read(&self.windows.lock())
    }

    pub fn refusals_since(&self, time: Ticks) -> Vec<Refusal> {
        self.refusals.lock().iter().filter(|refusal| refusal.at >= time).copied().collect()
    }

    /// Begins a new case: messages and measurements of the previous one are dropped.
    pub fn begin(&self) {
        self.histories.iter().for_each(|history| history.lock().begin());
        self.windows.lock().iter_mut().for_each(|window| *window = Window::default());
        self.skipped.store(0, Ordering::Relaxed);
        self.sessions_lost.store(0, Ordering::Relaxed);
    }

    pub fn all_received(&self) -> bool {
        self.histories.iter().all(|history| history.lock().all_received())
    }

    pub fn skipped(&self) -> usize {
        self.skipped.load(Ordering::Relaxed)
    }

    pub fn sessions_lost(&self) -> usize {
        self.sessions_lost.load(Ordering::Relaxed)
    }

    /// For each subscriber that lost messages: its index, the number lost, and when the first and
    /// last of them were sent.
    pub fn losses(&self) -> Vec<(usize, usize, Ticks, Ticks)> {
        let histories = self.histories.iter().enumerate();
        let lost = histories.map(|(pair, history)| (pair, history.lock().losses()));
        let losses =
            lost.filter_map(|(pair, lost)| lost.map(|lost| (pair, lost.0, lost.1, lost.2)));
        losses.collect()
    }

    pub fn redelivered(&self) -> u64 {
        self.histories.iter().map(|history| history.lock().redelivered).sum()
    }

    pub fn counts(&self) -> Counts {
        self.histories.iter().map(|history| history.lock().counts()).sum()
    }
}
