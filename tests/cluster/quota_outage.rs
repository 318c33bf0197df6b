//! The throughput quota while Redis is unavailable, in real time (QUO-8).

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use sluice_harness::support::{Broker, Client, Connect, Start};

use crate::redis_server::{RedisServer, Sentinel};

/// How long the broker admits messages while Redis is unavailable.
const GRACE: Duration = Duration::from_secs(30);

/// Options for a broker with a quota, given as `messages:seconds`. Token leasing is disabled, so
/// each PUBLISH takes one token from Redis.
fn quota_options(windows: &str) -> Start {
    Start::new()
        .default_timeouts()
        .env("MQTT_TOTAL_RATE_LIMITS_ENABLED", true)
        .env("MQTT_TOTAL_RATE_LIMITS_CONFIG", windows)
        .env("MQTT_TOTAL_RATE_LIMITS_BLOCK_SIZE", 1)
        .allow_log("Redis")
        .allow_log("token bucket is unavailable")
}

fn start_with_redis(redis: u16) -> Broker {
    quota_options("100000:1").env("REDIS_HOST", "127.0.0.1").env("REDIS_PORT", redis).start()
}

fn degraded_messages(broker: &Broker) -> f64 {
    broker.metric("throughputQuotaDegraded_total").unwrap_or(0.0)
}

/// Whether the next message is admitted.
fn admits(client: &mut Client) -> bool {
    match client.publish("nobody", "m", 1) {
        0x97 => false,
        code => {
            assert_eq!(code & 0x80, 0, "{code:#x}");
            true
        }
    }
}

/// Publishes until [`admits`] returns `expected`, and returns the time of that result.
fn publish_until(description: &str, client: &mut Client, expected: bool) -> Instant {
    let started = Instant::now();
    while admits(client) != expected {
        assert!(started.elapsed() < 3 * GRACE, "timed out waiting for {description}");
        std::thread::sleep(Duration::from_millis(100));
    }
    Instant::now()
}

/// QUO-8: without Redis, messages cannot be checked against the quota, and are counted as degraded.
/// They are admitted for 30 seconds, then rejected. These rejections must not be logged as an
/// exceeded quota (QUO-9); such a warning would fail this test. When Redis is available again, the
/// quota works without a restart.
#[test]
fn the_quota_admits_everything_for_30_seconds_without_redis() {
    let outage = |hangs: bool| {
        let mut redis = RedisServer::start();
        let broker = start_with_redis(redis.port());
        let mut client = Client::connect(&broker, &Connect::v5("p"));
        assert!((0..20).all(|_| admits(&mut client)));
        assert_eq!(degraded_messages(&broker), 0.0);
        let outage_start = Instant::now();
        if hangs {
            redis.signal("STOP")
        } else {
            redis.kill()
        }
        // The first reply may be delayed until the timeout.
        while degraded_messages(&broker) < 5.0 {
            assert!(
                admits(&mut client) || outage_start.elapsed() > GRACE,
                "rejected too early, hangs: {hangs}"
            );
        }
        let limited = publish_until("the end of the 30 seconds", &mut client, false);
        assert!(
            limited - outage_start >= GRACE,
            "limited after {:?}, hangs: {hangs}",
            limited - outage_start
        );
        if hangs {
            redis.signal("CONT")
        } else {
            redis.run()
        }
        publish_until("recovery", &mut client, true);
        broker.eventually("no degraded messages", |broker| {
            let before = degraded_messages(broker);
            admits(&mut Client::connect(broker, &Connect::v5("q")))
                && degraded_messages(broker) == before
        });
        let refused = broker.metric("rateLimited_total").unwrap_or(0.0);
        eprintln!(
            "QUO-8, hangs: {hangs}: limited after {:?}, {refused} refused",
            limited - outage_start
        );
    };
    std::thread::scope(|scope| {
        scope.spawn(|| outage(true));
        outage(false);
    });
}

/// QUO-8: after a second without a reply, Redis counts as unavailable until it replies in time
/// again.
#[test]
fn the_quota_waits_for_redis_for_up_to_a_second() {
    let redis = RedisServer::start();
    let proxy = SlowProxy::start(redis.port());
    let broker = start_with_redis(proxy.port);
    let mut client = Client::connect(&broker, &Connect::v5("p"));
    assert!(admits(&mut client));
    proxy.delay_ms.store(100, Ordering::Relaxed);
    assert!((0..10).all(|_| admits(&mut client)), "a slow Redis is available");
    proxy.delay_ms.store(4000, Ordering::Relaxed);
    let started = Instant::now();
    while degraded_messages(&broker) == 0.0 {
        assert!(admits(&mut client) || started.elapsed() > GRACE, "rejected too early");
        assert!(started.elapsed() < 3 * GRACE, "Redis never counted as unavailable");
    }
    proxy.delay_ms.store(0, Ordering::Relaxed);
    broker.eventually("no degraded messages", |broker| {
        let before = degraded_messages(broker);
        admits(&mut Client::connect(broker, &Connect::v5("q")))
            && degraded_messages(broker) == before
    });
}

/// QUO-1, QUO-8: the promoted replica continues with its copy of the token bucket. Messages beyond
/// the quota are only admitted during the failover, and counted as degraded.
#[test]
fn the_quota_survives_a_redis_failover() {
    const BUDGET: usize = 40;
    let mut master = RedisServer::start();
    let replica = RedisServer::replica_of(&master);
    let sentinel = Sentinel::of(&master);
    let options = quota_options(&format!("{BUDGET}:86400"))
        .env("REDIS_CONNECTION_TYPE", "sentinel")
        .env("REDIS_MASTER", "queues")
        .env("REDIS_SENTINELS", format!("127.0.0.1:{}", sentinel.port()))
        .allow_log("throughput quota exceeded");
    let broker = options.start();
    let mut client = Client::connect(&broker, &Connect::v5("p"));
    let mut admitted = (0..BUDGET / 2).filter(|_| admits(&mut client)).count();
    assert_eq!(admitted, BUDGET / 2);
    replica.wait_until_in_sync_with(&master);
    master.kill();
    let started = Instant::now();
    let mut refused = 0;
    while refused < 5 {
        assert!(started.elapsed() < 3 * GRACE, "the quota is never exhausted: {admitted}");
        if admits(&mut client) {
            admitted += 1
        } else {
            refused += 1
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    let uncharged = degraded_messages(&broker) as usize;
    // If the failover loses a reply from Redis, the tokens that it granted are never used.
    let charged = admitted - uncharged.min(admitted);
    assert!(
        (BUDGET - 3..=BUDGET + 1).contains(&charged),
        "{admitted} admitted, {uncharged} of them degraded"
    );
}

/// A TCP proxy that delays the responses of the server.
struct SlowProxy {
    port: u16,
    delay_ms: Arc<AtomicU64>,
    stopped: Arc<AtomicBool>,
}

impl SlowProxy {
    fn start(target: u16) -> Self {
        let listener = TcpListener::bind(("127.0.0.1", 0)).unwrap();
        let port = listener.local_addr().unwrap().port();
        let (delay_ms, stopped) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicBool::new(false)));
        let (delay, is_stopped) = (Arc::clone(&delay_ms), Arc::clone(&stopped));
        std::thread::spawn(move || {
            for from in listener.incoming().map_while(Result::ok) {
                if is_stopped.load(Ordering::Relaxed) {
                    return;
                }
                let Ok(to) = TcpStream::connect(("127.0.0.1", target)) else { continue };
                let (from_clone, to_clone) = (from.try_clone().unwrap(), to.try_clone().unwrap());
                std::thread::spawn(move || forward(from, to, &AtomicU64::new(0)));
                let delay = Arc::clone(&delay);
                std::thread::spawn(move || forward(to_clone, from_clone, &delay));
            }
        });
        Self { port, delay_ms, stopped }
    }
}

impl Drop for SlowProxy {
    fn drop(&mut self) {
        self.stopped.store(true, Ordering::Relaxed);
        drop(TcpStream::connect(("127.0.0.1", self.port)));
    }
}

fn forward(mut from: TcpStream, mut to: TcpStream, delay_ms: &AtomicU64) {
    let mut chunk = [0; 16 * 1024];
    while let Ok(length @ 1..) = from.read(&mut chunk) {
        std::thread::sleep(Duration::from_millis(delay_ms.load(Ordering::Relaxed)));
        if to.write_all(&chunk[..length]).is_err() {
            break;
        }
    }
    to.shutdown(std::net::Shutdown::Both).ok();
    from.shutdown(std::net::Shutdown::Both).ok();
}
