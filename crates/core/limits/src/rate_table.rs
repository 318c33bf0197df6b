//! Applies a rate limit to each client or address separately.

use std::net::{IpAddr, Ipv6Addr};
use std::sync::atomic::{AtomicBool, Ordering};

use ahash::RandomState;
use hashbrown::HashTable;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::windows::{RateLimiter, RateWindows, Usage, ticks};

const SHARDS: usize = 64;
/// The number of shards that each call of [`RateTable::sweep`] cleans.
const SHARDS_PER_SWEEP: usize = 8;

/// Identifies a client or an address in a [`RateTable`]: a keyed hash of 64 bits. Two clients with
/// the same hash share a limit. Among a million clients, the probability of any collision is less
/// than one in ten million.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RateKey(u64);

/// Returns the *source* to which per-address limits apply: an IPv4 address itself, or the /64
/// network of an IPv6 address, because one host can use all addresses of that network.
pub fn source_of(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(v6) => Ipv6Addr::from_bits(v6.to_bits() & (u128::MAX << 64)).into(),
        v4 @ IpAddr::V4(_) => v4,
    }
}

/// The low bits of a key select the shard, so the shard's table must index by different bits.
fn hash_in_shard(key: u64) -> u64 {
    key.rotate_right(SHARDS.ilog2())
}

/// The entry of one client, which takes 40 bytes. Even just after a hash table has grown, it is
/// 7/16 full, so a client needs less than 100 bytes.
#[derive(Debug)]
struct ClientUsage {
    key: u64,
    usage: Usage,
}

#[derive(Debug, Default)]
struct Shard {
    /// Each shard has a copy, so that a check needs only one lock. `None`: there is no limit.
    limiter: Option<RateLimiter>,
    clients: HashTable<ClientUsage>,
}

/// The rate limit state of each client or address. Its size is bounded by the number of clients
/// that were active within the longest window: [`Self::sweep`] removes the others.
#[derive(Debug)]
pub struct RateTable {
    windows: Mutex<Option<RateWindows>>,
    /// Whether there are `windows`.
    is_enabled: AtomicBool,
    shards: Box<[Mutex<Shard>; SHARDS]>,
    hasher: RandomState,
    created: Instant,
    /// The shard at which the previous sweep started.
    last_sweep: Mutex<usize>,
}

/// A table without a limit.
impl Default for RateTable {
    fn default() -> Self {
        Self {
            windows: Mutex::default(),
            is_enabled: AtomicBool::new(false),
            shards: Box::new(std::array::from_fn(|_| Mutex::default())),
            hasher: RandomState::new(),
            created: Instant::now(),
            last_sweep: Mutex::new(0),
        }
    }
}

impl RateTable {
    pub fn new(windows: &RateWindows) -> Self {
        let table = Self::default();
        table.set(Some(windows));
        table
    }

    /// Replaces or removes the limit. If it changes, every client starts with a full allowance.
    pub fn set(&self, windows: Option<&RateWindows>) {
        let mut current = self.windows.lock();
        if current.as_ref() == windows {
            return;
        }
        *current = windows.cloned();
        for shard in self.shards.iter() {
            *shard.lock() = Shard { limiter: windows.map(RateLimiter::new), ..Shard::default() };
        }
        self.is_enabled.store(windows.is_some(), Ordering::Relaxed);
    }

    pub fn windows(&self) -> Option<RateWindows> {
        self.windows.lock().clone()
    }

    /// Returns the table only if it has a limit, so that callers can skip hashing and locking.
    #[inline]
    pub fn enabled(&self) -> Option<&Self> {
        self.is_enabled.load(Ordering::Relaxed).then_some(self)
    }

    pub fn key(&self, name: &str) -> RateKey {
        RateKey(self.hasher.hash_one(name))
    }

    /// The key of an address, see [`source_of`].
    pub fn key_of_source(&self, address: IpAddr) -> RateKey {
        RateKey(self.hasher.hash_one(source_of(address)))
    }

    /// Counts one message of this size, or one connection. Returns `false`, and counts nothing, if
    /// it exceeds the limit.
    pub fn take(&self, key: RateKey, bytes: usize) -> bool {
        let now = self.now_ticks();
        let mut shard = self.shards[key.0 as usize % SHARDS].lock();
        let Shard { limiter: Some(limiter), clients } = &mut *shard else { return true };
        let hash = hash_in_shard(key.0);
        let entry =
            clients.entry(hash, |entry| entry.key == key.0, |entry| hash_in_shard(entry.key));
        let mut entry =
            entry.or_insert_with(|| ClientUsage { key: key.0, usage: Usage::default() });
        limiter.take(&mut entry.get_mut().usage, now, bytes as u64)
    }

    /// Removes the entries of clients whose token buckets are full again. Each call cleans only a
    /// part of the table, so call it periodically.
    pub fn sweep(&self) {
        let from = {
            let mut last = self.last_sweep.lock();
            *last = (*last + SHARDS_PER_SWEEP) % SHARDS;
            *last
        };
        let now = self.now_ticks();
        for shard in &self.shards[from..from + SHARDS_PER_SWEEP] {
            let mut shard = shard.lock();
            let Shard { limiter: Some(limiter), clients } = &mut *shard else { continue };
            clients.retain(|entry| !limiter.is_unused(&entry.usage, now));
            if clients.len() < clients.capacity() / 4 {
                let capacity = clients.len() * 2;
                clients.shrink_to(capacity, |entry| hash_in_shard(entry.key));
            }
        }
    }

    fn now_ticks(&self) -> u64 {
        ticks(self.created.elapsed().as_nanos() as u64)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    impl RateTable {
        /// The number of clients in the table.
        fn len(&self) -> usize {
            self.shards.iter().map(|shard| shard.lock().clients.len()).sum()
        }

        /// The number of bytes that the table has allocated.
        fn bytes(&self) -> usize {
            self.shards.iter().map(|shard| shard.lock().clients.allocation_size()).sum()
        }
    }

    fn table(text: &str) -> RateTable {
        RateTable::new(&RateWindows::parse(text).expect("valid windows"))
    }

    /// LIM-1: each client has its own limit.
    #[tokio::test(start_paused = true)]
    async fn clients_are_limited_separately() {
        let table = table("3:1,5:60");
        let [a, b] = ["a", "b"].map(|name| table.key(name));
        assert_eq!((0..9).filter(|_| table.take(a, 0)).count(), 3);
        assert_eq!((0..9).filter(|_| table.take(b, 0)).count(), 3);
        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!(
            (0..9).filter(|_| table.take(a, 0)).count(),
            2,
            "the 60-second window allows only 2 more"
        );
    }

    /// LIM-1: an active client needs at most 100 bytes. A client needs no memory once it has been
    /// idle for the length of the longest window.
    #[tokio::test(start_paused = true)]
    async fn only_active_clients_need_memory() {
        let table = table("3:1,5:60,bytes:9:1,bytes:9:2");
        let empty = table.bytes();
        for clients in [1000, 7000, 15_000, 30_000, 60_000] {
            for client in table.len()..clients {
                table.take(table.key(&client.to_string()), 1);
            }
            let bytes_per_client = (table.bytes() - empty) as f64 / clients as f64;
            assert!(
                bytes_per_client <= 100.0,
                "{bytes_per_client} bytes per client with {clients} clients"
            );
        }
        tokio::time::advance(Duration::from_secs(61)).await;
        assert!(table.take(table.key("7"), 1));
        (0..SHARDS / SHARDS_PER_SWEEP).for_each(|_| table.sweep());
        assert_eq!(table.len(), 1);
        assert!(table.bytes() < 10_000, "{} bytes for one client", table.bytes());
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_different_limit_resets_the_usage() {
        let table = RateTable::default();
        let key = table.key("a");
        for (limit, allowed) in [("", 9), ("3:60", 3), ("3:60", 0), ("5:1", 5), ("", 9)] {
            table.set(RateWindows::parse(limit).as_ref());
            assert_eq!((0..9).filter(|_| table.take(key, 0)).count(), allowed, "{limit}");
        }
    }

    #[test]
    fn ipv6_addresses_of_one_network_share_a_key() {
        let table = table("1:1");
        let key = |text: &str| table.key_of_source(text.parse().expect("an address"));
        assert_eq!(key("2001:db8::1"), key("2001:db8::ffff:1"));
        assert_ne!(key("2001:db8::1"), key("2001:db8:0:1::1"));
        assert_ne!(key("10.0.0.1"), key("10.0.0.2"));
    }
}
