//! State that all clients share: the addresses, the rate, the messages, and the results.

use std::net::{SocketAddr, SocketAddrV4};
use std::sync::atomic::{AtomicU8, AtomicU32, AtomicUsize, Ordering};
use std::time::Instant;

use parking_lot::Mutex;

use super::connection::{Connection, Failure};
use super::oracle::{Counts, MessageHistory, TICKS_PER_SECOND, Ticks};
use super::series::Series;
use crate::support::Connect;

pub const NODES: usize = 3;
/// Pairs of a publisher and a persistent subscriber in a steady run.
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

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// All clients are active.
    Load,
    /// Publishers finish their pending messages.
    Finish,
    /// All clients disconnect.
    End,
}

pub struct Shared {
    pub(super) is_strict: bool,
    start: Instant,
    addresses: Mutex<Vec<SocketAddr>>,
    /// The series and the subscriber of each history, in ascending order.
    routes: Vec<(Series, usize)>,
    /// In a steady run, each pair has one.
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
    phase: AtomicU8,
    errors: Mutex<Vec<String>>,
    /// The user name and password of all clients.
    login: Option<(&'static str, &'static str)>,
}

impl Shared {
    pub fn steady(addresses: [SocketAddr; NODES]) -> Shared {
        let routes = (0..PAIRS).map(|pair| (Series { publisher: pair, qos: 1 }, pair));
        Shared::new(false, addresses.into(), routes.collect())
    }

    #[must_use]
    pub fn with_login(self, user: &'static str, password: &'static str) -> Shared {
        Shared { login: Some((user, password)), ..self }
    }

    pub(super) fn strict(subscribers: usize, publishers: usize) -> Shared {
        let series =
            (0..publishers).flat_map(|publisher| [1, 2].map(|qos| Series { publisher, qos }));
        let routes = series.flat_map(|series| (0..subscribers).map(move |index| (series, index)));
        Shared::new(true, Vec::new(), routes.collect())
    }

    fn new(is_strict: bool, addresses: Vec<SocketAddr>, routes: Vec<(Series, usize)>) -> Shared {
        Shared {
            is_strict,
            login: None,
            start: Instant::now(),
            addresses: Mutex::new(addresses),
            histories: routes.iter().map(|_| Mutex::default()).collect(),
            routes,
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
            phase: AtomicU8::new(0),
            errors: Mutex::default(),
        }
    }

    pub fn now(&self) -> Ticks {
        (self.start.elapsed().as_micros() / 100) as Ticks
    }

    // --- control of the clients

    pub fn set_addresses(&self, addresses: impl IntoIterator<Item = SocketAddrV4>) {
        *self.addresses.lock() = addresses.into_iter().map(SocketAddr::V4).collect();
    }

    pub(super) fn node_count(&self) -> usize {
        self.addresses.lock().len()
    }

    /// Connects to this node. If there are fewer nodes, the numbers wrap around.
    pub async fn open(
        &self,
        node: usize,
        connect: &Connect,
        buffer: usize,
    ) -> Result<Connection, Failure> {
        let address = self.addresses.lock().iter().cycle().nth(node).copied();
        let with_login =
            self.login.map(|(user, password)| connect.clone().user(user).password(password));
        let connect = with_login.as_ref().unwrap_or(connect);
        Connection::open(address.ok_or(Failure::Unreachable)?, connect, buffer).await
    }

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

    pub fn advance_to(&self, phase: Phase) {
        self.phase.fetch_max(phase as u8, Ordering::Relaxed);
    }

    pub fn phase(&self) -> Phase {
        [Phase::Load, Phase::Finish, Phase::End][usize::from(self.phase.load(Ordering::Relaxed))]
    }

    pub fn is_over(&self) -> bool {
        self.phase() == Phase::End
    }

    /// Reports an error and ends the run, because later errors may only be consequences.
    pub fn report_error(&self, text: String) {
        self.errors.lock().push(text);
        self.advance_to(Phase::End);
    }

    pub fn errors(&self) -> Vec<String> {
        self.errors.lock().clone()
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

    pub fn session_lost(&self, client: &str) {
        self.sessions_lost.fetch_add(1, Ordering::Relaxed);
        if self.is_strict {
            self.report_error(format!("{client}: its session was lost"));
        }
    }

    pub fn connect_failed(&self, node: usize, failure: Failure) {
        if failure != Failure::Unreachable {
            self.refusals.lock().push(Refusal { at: self.now(), node, failure });
        }
    }

    // --- measurements

    /// Changes the history of a series for each of its subscribers.
    pub(super) fn for_series(&self, series: Series, mut change: impl FnMut(&mut MessageHistory)) {
        let first = self.routes.partition_point(|route| route.0 < series);
        let count = self.routes[first..].iter().take_while(|route| route.0 == series).count();
        self.histories[first..][..count].iter().for_each(|history| change(&mut history.lock()));
    }

    pub(super) fn history(
        &self,
        subscriber: usize,
        series: Series,
    ) -> Option<&Mutex<MessageHistory>> {
        Some(&self.histories[self.routes.binary_search(&(series, subscriber)).ok()?])
    }

    /// Describes the first series of which a subscriber has not received all sent messages.
    pub(super) fn missing(&self, subscriber: usize) -> Option<String> {
        self.routes.iter().zip(&self.histories).find_map(|((series, index), history)| {
            let Counts { sent, ok, .. } = history.lock().counts();
            (*index == subscriber && ok < sent).then(|| format!("{series:?}: {ok} of {sent}"))
        })
    }

    pub(super) fn record(&self, now: Ticks, pair: usize, latency: Ticks) {
        self.in_window(now, |window| window.latencies[pair % NODES].push(latency));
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

    /// Panics if a client has found an error.
    pub fn all_received(&self) -> bool {
        assert_eq!(self.errors(), [""; 0]);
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
