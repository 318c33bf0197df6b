//! Limits the number of connections: in total, for each listener, and for each client address. Also
//! limits the number of *handshakes*: connections that have not sent a CONNECT yet.

use std::collections::{BTreeMap, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use sluice_limits::{Adjustable, source_of};
use sluice_telemetry::{ListenerId, ListenerKind, RejectReason, Throttle};
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

use crate::ListenerConfig;
use crate::permits::Permits;
use crate::rate::ConnectionRate;

/// When `listener.max_handshakes` is reached, a new connection may replace one that is older than
/// this and has not sent its CONNECT. If there is none, the new connection waits in the kernel's
/// accept queue.
const HANDSHAKE_GRACE_MS: u64 = 1_000;

/// A connection that has not sent its CONNECT cannot be evicted until it is this old.
const GRACE: Duration = Duration::from_millis(HANDSHAKE_GRACE_MS);
/// The grace period after a ClientHello. A microcontroller computes its next message for seconds.
const TLS_GRACE: Duration = Duration::from_secs(4);

/// Connection limits shared by all listeners.
#[derive(Debug)]
pub struct ConnectionLimits {
    connections: Permits,
    handshakes: Arc<HandshakeLimit>,
    addresses: Arc<AddressLimit>,
    rate: ConnectionRate,
}

impl ConnectionLimits {
    pub(crate) fn new(config: &ListenerConfig) -> Self {
        let limits = Self {
            connections: Permits::new(None, "listener.max_connections".into()),
            handshakes: Arc::default(),
            addresses: Arc::default(),
            rate: ConnectionRate::default(),
        };
        limits.update(config);
        limits
    }

    /// Applies new limits to further connections. Connections that began without a limit per
    /// address never count towards one.
    pub fn update(&self, config: &ListenerConfig) {
        self.connections.set_limit(config.max_connections);
        // Clients that never send a CONNECT can use at most half of the connections.
        let half = config.max_connections.map_or(usize::MAX, |limit| (limit / 2).max(1));
        self.handshakes.limit.set(config.max_handshakes.min(half));
        self.addresses.limit.set(config.max_connections_per_address);
        self.rate.update(&config.connection_rate);
    }

    pub(crate) fn usage(&self) -> Option<(String, usize, usize)> {
        self.connections.usage()
    }

    /// Applies the connection rate limits and the limit per address, unless the client has no IP
    /// address. Returns a permit only if the limit per address applies.
    pub(crate) fn check_address(
        &self,
        address: Option<SocketAddr>,
    ) -> Result<Option<Box<AddressPermit>>, RejectReason> {
        let Some(address) = address else { return Ok(None) };
        if !self.rate.allows(address.ip()) {
            return Err(RejectReason::RateLimit);
        }
        match self.addresses.limit.get() {
            Some(limit) => Ok(Some(Box::new(self.addresses.acquire(address.ip(), limit)?))),
            None => Ok(None),
        }
    }
}

/// The connection limit of one listener.
#[derive(Debug)]
pub(crate) struct ListenerLimit {
    kind: ListenerKind,
    shared: Arc<ConnectionLimits>,
    connections: Permits,
    /// Whether one of the permits is reserved for the next connection.
    has_reserved: AtomicBool,
}

impl ListenerLimit {
    pub(crate) fn new(
        id: &ListenerId,
        shared: Arc<ConnectionLimits>,
        max_connections: Option<usize>,
    ) -> Self {
        let connections = Permits::new(max_connections, id.key("max_connections"));
        Self { kind: id.kind(), shared, connections, has_reserved: AtomicBool::new(false) }
    }

    pub(crate) fn usage(&self) -> Option<(String, usize, usize)> {
        let (setting, _, limit) = self.connections.usage()?;
        Some((setting, self.open_connections(), limit))
    }

    pub(crate) fn open_connections(&self) -> usize {
        let reserved = usize::from(self.has_reserved.load(Ordering::Relaxed));
        self.connections.used().saturating_sub(reserved)
    }

    pub(crate) fn set(&self, max_connections: Option<usize>) {
        self.connections.set_limit(max_connections);
    }

    /// Waits until this listener may accept another connection, and takes a permit for it.
    pub(crate) async fn reserve(&self) {
        self.connections.acquire().await;
        self.has_reserved.store(true, Ordering::Relaxed);
    }

    /// Admits an accepted connection. Waits while the total limit is reached or no handshake permit
    /// is free. Call [`Self::reserve`] first.
    pub(crate) async fn admit(self: &Arc<Self>) -> (ConnectionPermit, HandshakePermit) {
        self.shared.connections.acquire().await;
        self.has_reserved.store(false, Ordering::Relaxed);
        self.kind.connection_accepted();
        let permit = ConnectionPermit(Arc::clone(self));
        (permit, self.shared.handshakes.acquire().await)
    }
}

/// Counts a connection towards the limits until it is dropped.
#[derive(Debug)]
pub(crate) struct ConnectionPermit(Arc<ListenerLimit>);

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        self.0.kind.connection_closed();
        self.0.connections.release();
        self.0.shared.connections.release();
    }
}

// === connections that have not sent a CONNECT ===

/// Limits how many accepted connections may be waiting for their CONNECT. If no permit is free, a
/// new connection evicts an older one, provided that its permit is at least [`GRACE`] old.
///
/// The oldest quarter is left to finish or time out, and the next connection is evicted. Otherwise,
/// the devices of a large fleet would evict each other forever if their handshakes are slow.
#[derive(Debug, Default)]
struct HandshakeLimit {
    limit: Adjustable<usize>,
    used: Mutex<UsedPermits>,
    /// Wakes a listener that waits for a free permit.
    released: Notify,
}

#[derive(Debug, Default)]
struct UsedPermits {
    last_id: u64,
    /// Keyed by increasing id, so the first entry is the oldest.
    permits: BTreeMap<u64, UsedPermit>,
    /// A search before this time would find no connection to evict.
    next_search: Option<Instant>,
}

#[derive(Debug)]
struct UsedPermit {
    grace_ends_at: Instant,
    /// Tells the connection that a newer one has taken its permit.
    evicted: Arc<Notify>,
}

/// A handshake permit, released when this is dropped.
#[derive(Debug)]
pub(crate) struct HandshakePermit {
    handshakes: Arc<HandshakeLimit>,
    id: u64,
    evicted: Arc<Notify>,
}

impl HandshakeLimit {
    /// Waits until a permit is free, or a connection can be evicted.
    async fn acquire(self: &Arc<Self>) -> HandshakePermit {
        loop {
            let released = self.released.notified();
            let grace_ends_at = match self.try_acquire() {
                Ok(permit) => return permit,
                Err(grace_ends_at) => grace_ends_at,
            };
            // Try again when a permit is released or the grace period ends.
            drop(timeout_at(grace_ends_at, released).await);
        }
    }

    /// Takes a free permit, or evicts a connection. If all candidates are still in their grace
    /// periods, returns `Err` with the earliest end.
    fn try_acquire(self: &Arc<Self>) -> Result<HandshakePermit, Instant> {
        let mut used = self.used.lock();
        let limit = self.limit.get();
        let now = Instant::now();
        if used.permits.len() >= limit {
            if let Some(next_search) = used.next_search.filter(|time| now < *time) {
                return Err(next_search);
            }
            let candidates = || used.permits.iter().skip(limit / 4);
            let Some((&id, older)) = candidates().find(|(_, older)| older.grace_ends_at <= now)
            else {
                // A connection that comes later may have a shorter grace period.
                let ends = candidates().map(|(_, older)| older.grace_ends_at);
                let next_search = ends.fold(now + GRACE, Instant::min);
                return Err(*used.next_search.insert(next_search));
            };
            older.evicted.notify_one();
            used.permits.remove(&id);
        }
        used.last_id += 1;
        let id = used.last_id;
        let evicted = Arc::<Notify>::default();
        let permit = UsedPermit { grace_ends_at: now + GRACE, evicted: Arc::clone(&evicted) };
        used.permits.insert(id, permit);
        Ok(HandshakePermit { handshakes: Arc::clone(self), id, evicted })
    }
}

impl HandshakePermit {
    /// Protects a connection that has begun a TLS handshake for [`TLS_GRACE`].
    pub(crate) fn extend_grace(&self) {
        if let Some(permit) = self.handshakes.used.lock().permits.get_mut(&self.id) {
            permit.grace_ends_at = Instant::now() + TLS_GRACE;
        }
    }

    /// Waits until a newer connection takes this permit. Cancel safe: yes.
    pub(crate) async fn evicted(&self) {
        self.evicted.notified().await;
    }
}

impl Drop for HandshakePermit {
    fn drop(&mut self) {
        // An evicted connection no longer has a permit to release.
        if self.handshakes.used.lock().permits.remove(&self.id).is_some() {
            self.handshakes.released.notify_one();
        }
    }
}

// === connections from one address ===

#[derive(Debug, Default)]
struct AddressLimit {
    limit: Adjustable<Option<usize>>,
    /// The number of connections from each IPv4 address or IPv6 /64 network that has any.
    connections: Mutex<HashMap<IpAddr, usize, ahash::RandomState>>,
}

/// Counts a connection towards the limit of its address until it is dropped.
#[derive(Debug)]
pub(crate) struct AddressPermit {
    addresses: Arc<AddressLimit>,
    address: IpAddr,
}

impl AddressLimit {
    fn acquire(
        self: &Arc<Self>,
        address: IpAddr,
        limit: usize,
    ) -> Result<AddressPermit, RejectReason> {
        // All addresses of an IPv6 /64 network count as one.
        let address = source_of(address);
        let mut connections = self.connections.lock();
        let count = connections.entry(address).or_default();
        if *count >= limit {
            drop(connections);
            static WARNING: Throttle = Throttle::per_minute();
            if let Some(suppressed) = WARNING.ready() {
                tracing::warn!(
                    %address,
                    limit,
                    setting = "listener.max_connections_per_address",
                    suppressed,
                    "connection limit reached; closing new connections from this address"
                );
            }
            return Err(RejectReason::AddressLimit);
        }
        *count += 1;
        Ok(AddressPermit { addresses: Arc::clone(self), address })
    }
}

impl Drop for AddressPermit {
    fn drop(&mut self) {
        let mut connections = self.addresses.connections.lock();
        if let Some(count) = connections.get_mut(&self.address) {
            *count -= 1;
            if *count == 0 {
                connections.remove(&self.address);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn listener(config: &ListenerConfig) -> Arc<ListenerLimit> {
        let limits = Arc::new(ConnectionLimits::new(config));
        Arc::new(ListenerLimit::new(&ListenerKind::Unix.into(), limits, None))
    }

    /// Accepts a connection like the accept loop.
    async fn accept(listener: &Arc<ListenerLimit>) -> (ConnectionPermit, HandshakePermit) {
        listener.reserve().await;
        listener.admit().await
    }

    /// LISTEN-7: if all handshake permits are used, a new connection evicts the oldest one, but
    /// not before its grace period has passed.
    #[tokio::test(start_paused = true)]
    async fn a_new_connection_evicts_the_oldest_after_its_grace_period() {
        let listener = listener(&ListenerConfig { max_handshakes: 2, ..ListenerConfig::default() });
        let ((_, first), (_, second)) = (accept(&listener).await, accept(&listener).await);
        let start = Instant::now();
        let (_, third) = accept(&listener).await;
        assert_eq!(start.elapsed(), GRACE, "a connection was evicted too early");
        first.evicted().await;
        drop(second);
        let (_, fourth) = accept(&listener).await;
        assert_eq!(start.elapsed(), GRACE, "a released permit must be available immediately");
        // The first connection was evicted, so dropping it releases nothing.
        drop(first);
        let fifth = tokio::time::timeout(GRACE / 2, accept(&listener)).await;
        assert!(fifth.is_err(), "a connection must wait while both permits are in use");
        drop((third, fourth));
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_connection_is_evicted_before_an_older_tls_handshake() {
        let listener = listener(&ListenerConfig { max_handshakes: 2, ..ListenerConfig::default() });
        let ((_, device), (_, silent)) = (accept(&listener).await, accept(&listener).await);
        let start = Instant::now();
        device.extend_grace();
        let (_, third) = accept(&listener).await;
        tokio::time::timeout(GRACE, silent.evicted()).await.expect("it is evicted");
        assert_eq!(start.elapsed(), GRACE);
        third.extend_grace();
        let _fourth = accept(&listener).await;
        tokio::time::timeout(GRACE, device.evicted()).await.expect("it is evicted");
        assert_eq!(start.elapsed(), TLS_GRACE);
    }

    /// A microcontroller needs seconds for a TLS handshake, and tries again if it is evicted.
    #[tokio::test(start_paused = true)]
    async fn slow_devices_do_not_evict_each_other_forever() {
        let listener = listener(&ListenerConfig { max_handshakes: 8, ..ListenerConfig::default() });
        let mut devices = tokio::task::JoinSet::new();
        for _ in 0..40 {
            let listener = Arc::clone(&listener);
            devices.spawn(async move {
                loop {
                    let (_, permit) = accept(&listener).await;
                    if tokio::time::timeout(3 * GRACE, permit.evicted()).await.is_err() {
                        break;
                    }
                }
            });
        }
        tokio::time::timeout(60 * GRACE, devices.join_all()).await.expect("all are connected");
    }

    #[tokio::test(start_paused = true)]
    async fn a_released_permit_wakes_a_waiting_listener() {
        let listener = listener(&ListenerConfig { max_handshakes: 1, ..ListenerConfig::default() });
        let (permit, handshake_permit) = accept(&listener).await;
        let start = Instant::now();
        let release = async {
            tokio::time::sleep(GRACE / 4).await;
            drop((permit, handshake_permit));
        };
        tokio::join!(accept(&listener), release);
        assert_eq!(start.elapsed(), GRACE / 4);
    }

    #[tokio::test]
    async fn a_closed_connection_returns_its_permits() {
        let config = ListenerConfig {
            max_connections: Some(1),
            max_connections_per_address: Some(1),
            ..ListenerConfig::default()
        };
        let listener = listener(&config);
        let (permit, _handshake_permit) = accept(&listener).await;
        assert_eq!(listener.shared.connections.available(), 0);
        let check = |address: &str| listener.shared.check_address(Some(address.parse().unwrap()));
        let address_permit = check("192.0.2.7:1").unwrap();
        assert!(check("192.0.2.7:2").is_err());
        assert!(check("192.0.2.8:2").is_ok());
        assert!(listener.shared.check_address(None).is_ok_and(|permit| permit.is_none()));
        drop((permit, address_permit));
        assert_eq!(listener.shared.connections.available(), 1);
        assert!(check("192.0.2.7:3").is_ok());
    }

    #[tokio::test]
    async fn a_reserved_permit_does_not_count_as_a_connection() {
        let shared = Arc::new(ConnectionLimits::new(&ListenerConfig::default()));
        let listener = Arc::new(ListenerLimit::new(&ListenerKind::Unix.into(), shared, Some(1)));
        listener.reserve().await;
        assert_eq!(listener.usage().unwrap().1, 0);
        let _permits = listener.admit().await;
        assert_eq!(listener.usage().unwrap().1, 1);
    }

    /// LISTEN-2: a host can use any address in its /64 network, so it could otherwise bypass the
    /// limit per address.
    #[tokio::test]
    async fn an_ipv6_network_counts_as_one_address() {
        let config =
            ListenerConfig { max_connections_per_address: Some(1), ..ListenerConfig::default() };
        let limits = ConnectionLimits::new(&config);
        let check = |address: &str| limits.check_address(Some(address.parse().unwrap()));
        let permit = check("[2001:db8::1]:1").unwrap();
        assert!(check("[2001:db8::ffff:0:0:2]:1").is_err());
        assert!(check("[2001:db8:0:1::1]:1").is_ok());
        drop(permit);
        assert!(check("[2001:db8::2]:1").is_ok());
    }
}
