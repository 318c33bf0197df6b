//! Clients of the cluster: 50 publishers and 50 persistent subscribers with a steady load, and
//! thousands of idle clients that only stay connected.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use sluice_harness::load::connection::Connection;
use sluice_harness::load::latency::{Latency, seconds};
use sluice_harness::load::publisher::Publisher;
use sluice_harness::load::shared::{NODES, PAIRS, Phase, Shared};
use sluice_harness::load::subscriber::Subscriber;
use sluice_harness::support::{Connect, Random};
use tokio::runtime::Runtime;

use crate::access::{PASSWORD, USER};

/// Messages per second.
const RATE: u32 = 500;

pub(crate) struct Load {
    shared: Arc<Shared>,
    idle: Arc<IdleClients>,
    idle_count: usize,
    runtime: Option<Runtime>,
}

#[derive(Default)]
struct IdleClients {
    connected: AtomicUsize,
    /// The longest time that one of them was without a connection, in milliseconds.
    longest_offline: AtomicU64,
}

impl Load {
    pub(crate) fn start(balancer: SocketAddr, idle: usize) -> Load {
        let load = Load {
            shared: Arc::new(Shared::steady([balancer; NODES]).with_login(USER, PASSWORD)),
            idle: Arc::default(),
            idle_count: idle,
            runtime: Some(Runtime::new().unwrap()),
        };
        let runtime = load.runtime.as_ref().unwrap();
        for pair in 0..PAIRS {
            runtime.spawn(Subscriber::new(&load.shared, pair, false).run());
            runtime.spawn(Publisher::new(&load.shared, pair, 1).run());
        }
        for number in 0..idle {
            runtime.spawn(run_idle_client(Arc::clone(&load.idle), balancer, number));
            if number % 500 == 0 {
                std::thread::sleep(Duration::from_millis(500));
            }
        }
        let shared = Arc::clone(&load.shared);
        runtime.spawn(async move {
            while !shared.is_over() {
                shared.sample();
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        });
        let connected = || {
            let clients = load.idle.connected.load(Ordering::Relaxed);
            load.shared.missing_connections() == 0 && clients == idle
        };
        assert!(wait_until(connected), "the clients cannot connect");
        load.idle.longest_offline.store(0, Ordering::Relaxed);
        load.shared.set_rate(RATE);
        load
    }

    /// Runs `fault` under load, and checks that no acknowledged message is lost. Returns the
    /// longest delivery gap and the longest time that an idle client was disconnected, in seconds.
    pub(crate) fn check_fault(&self, name: &str, fault: impl FnOnce()) -> (f64, f64) {
        self.shared.begin();
        self.shared.set_rate(RATE);
        std::thread::sleep(Duration::from_secs(2));
        self.idle.longest_offline.store(0, Ordering::Relaxed);
        let (from, start) = (self.shared.now(), Instant::now());
        fault();
        std::thread::sleep(Duration::from_secs(2));
        let elapsed = start.elapsed().as_secs();
        self.shared.set_rate(0);
        let is_complete = || {
            let idle = self.idle.connected.load(Ordering::Relaxed);
            self.shared.all_received() && idle == self.idle_count
        };
        let complete = wait_until(is_complete);
        let windows = |windows: &[_]| Latency::of(windows, from, self.shared.now());
        let interruption = seconds(self.shared.with_windows(windows).max);
        let offline = self.idle.longest_offline.load(Ordering::Relaxed) as f64 / 1000.0;
        let counts = self.shared.counts();
        eprintln!(
            "{name}: {elapsed} s, {} messages, {} lost, {} reordered, deliveries interrupted for \
             {interruption:.1} s, an idle client was offline for {offline:.1} s",
            counts.acked, counts.lost, counts.reordered
        );
        assert!(complete && counts.lost == 0 && counts.reordered == 0, "{name}: {counts:?}");
        assert_eq!(self.shared.sessions_lost(), 0, "{name}: sessions were lost");
        (interruption, offline)
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.shared.advance_to(Phase::End);
        self.runtime.take().unwrap().shutdown_timeout(Duration::from_secs(2));
    }
}

/// A client that stays connected. It reconnects after a random delay, as devices do.
async fn run_idle_client(idle: Arc<IdleClients>, balancer: SocketAddr, number: usize) {
    let connect =
        Connect::v5(format!("idle-{number}")).keep_alive(600).user(USER).password(PASSWORD);
    let (mut random, mut since) = (Random::seeded(number as u64 + 1), Instant::now());
    loop {
        if let Ok(mut connection) = Connection::open(balancer, &connect, 128).await {
            idle.connected.fetch_add(1, Ordering::Relaxed);
            let offline = since.elapsed().as_millis() as u64;
            idle.longest_offline.fetch_max(offline, Ordering::Relaxed);
            while connection.recv().await.is_ok() {}
            idle.connected.fetch_sub(1, Ordering::Relaxed);
            since = Instant::now();
        }
        tokio::time::sleep(Duration::from_millis(100 + random.below(900) as u64)).await;
    }
}

fn wait_until(condition: impl Fn() -> bool) -> bool {
    let start = Instant::now();
    while !condition() {
        if start.elapsed() > Duration::from_mins(1) {
            return false;
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    true
}
