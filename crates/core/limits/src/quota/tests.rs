use std::sync::atomic::{AtomicBool, AtomicUsize};

use sluice_storage::{BoxFuture, LocalBucket, StorageError, Window};
use sluice_telemetry::task;

use super::*;

/// A bucket that can be slow, fail or hang.
struct FaultyBucket {
    inner: LocalBucket,
    delay: Mutex<Duration>,
    fails: AtomicBool,
    is_hanging: AtomicBool,
    draws: AtomicU64,
    returns: AtomicU64,
    concurrent: AtomicUsize,
    max_concurrent: AtomicUsize,
}

impl FaultyBucket {
    fn new(capacity: u64, period_s: u64) -> Arc<Self> {
        let window = Window { capacity, period: Duration::from_secs(period_s) };
        Arc::new(Self {
            inner: LocalBucket::new(&[window]),
            delay: Mutex::default(),
            fails: AtomicBool::new(false),
            is_hanging: AtomicBool::new(false),
            draws: AtomicU64::new(0),
            returns: AtomicU64::new(0),
            concurrent: AtomicUsize::new(0),
            max_concurrent: AtomicUsize::new(0),
        })
    }

    fn set_fails(&self, fails: bool) {
        self.fails.store(fails, Ordering::Relaxed);
    }

    fn draws(&self) -> u64 {
        self.draws.load(Ordering::Relaxed)
    }

    async fn respond(&self) -> Result<(), StorageError> {
        let concurrent = self.concurrent.fetch_add(1, Ordering::Relaxed) + 1;
        self.max_concurrent.fetch_max(concurrent, Ordering::Relaxed);
        let delay = *self.delay.lock();
        tokio::time::sleep(delay).await;
        while self.is_hanging.load(Ordering::Relaxed) {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        self.concurrent.fetch_sub(1, Ordering::Relaxed);
        if self.fails.load(Ordering::Relaxed) {
            return Err(StorageError::Unavailable("injected failure".into()));
        }
        Ok(())
    }
}

impl TokenBucket for FaultyBucket {
    fn set_windows(&self, windows: &[Window]) {
        self.inner.set_windows(windows);
    }

    fn draw(&self, n: u64) -> BoxFuture<'_, Result<u64, StorageError>> {
        Box::pin(async move {
            self.draws.fetch_add(1, Ordering::Relaxed);
            self.respond().await?;
            self.inner.draw(n).await
        })
    }

    fn refund(&self, n: u64) -> BoxFuture<'_, Result<(), StorageError>> {
        Box::pin(async move {
            self.returns.fetch_add(1, Ordering::Relaxed);
            self.respond().await?;
            self.inner.refund(n).await
        })
    }
}

/// A quota and its task, which is aborted when the node is dropped.
struct Node {
    quota: Arc<Quota>,
    task: tokio::task::JoinHandle<()>,
}

impl Node {
    /// `rate`, in messages per second, determines only the default block size and the length of the
    /// pause after a draw that finds the bucket empty. The limit itself is that of `bucket`.
    fn new(bucket: &Arc<FaultyBucket>, rate: u64, block: Option<u64>) -> Self {
        let windows = RateWindows::of_messages(rate, 1);
        let lease_return = Some(Duration::from_secs(1));
        let settings = QuotaSettings::new(QuotaKind::Throughput, &windows, block, lease_return);
        Self::with(bucket, settings)
    }

    fn with(bucket: &Arc<FaultyBucket>, settings: QuotaSettings) -> Self {
        let quota = Quota::new(settings, Arc::clone(bucket) as _);
        let running = Arc::clone(&quota);
        Self { quota, task: task::spawn("quota", async move { running.run().await }) }
    }

    async fn admits(&self, n: u64) -> bool {
        self.quota.take(n).await.is_some()
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn sleep(seconds: f64) {
    tokio::time::sleep(Duration::from_secs_f64(seconds)).await;
}

/// QUO-6: a node leases tokens in *blocks*. By default, a block contains 100 ms worth of tokens,
/// but at least one.
#[test]
fn the_block_is_a_tenth_of_the_sustained_rate() {
    let settings = |text: &str, block| {
        let windows = RateWindows::parse(text).expect("valid windows");
        QuotaSettings::new(QuotaKind::Throughput, &windows, block, None)
    };
    // The lower rate is 50,000 per minute, or 833 per second.
    let by_default = settings("1000:1,50000:60", None);
    assert_eq!((by_default.block, by_default.back_off.as_millis()), (83, 99));
    assert_eq!(settings("1:60", None).block, 1);
    assert_eq!(settings("1000:1", Some(7)).block, 7);
}

/// DEV-7: a node without messages draws no tokens, because another node may need the last one.
#[tokio::test(start_paused = true)]
async fn an_idle_node_draws_no_tokens() {
    let bucket = FaultyBucket::new(1, 3600);
    let idle = Node::new(&bucket, 1, None);
    assert_eq!(idle.quota.reserve_up_to(0).await.available(), 0);
    sleep(0.5).await;
    assert_eq!(bucket.draws(), 0);
    assert!(Node::new(&bucket, 1, None).admits(1).await);
}

/// QUO-6: there is at most one draw at a time. Requests during a draw are served by the next one.
#[tokio::test(start_paused = true)]
async fn draws_do_not_overlap() {
    let bucket = FaultyBucket::new(100_000, 1);
    *bucket.delay.lock() = Duration::from_millis(20);
    let node = Node::new(&bucket, 1000, None);
    let requests = (0..500).map(|_| {
        let quota = Arc::clone(&node.quota);
        task::spawn("request", async move { quota.take(3).await.is_some() })
    });
    for request in requests.collect::<Vec<_>>() {
        assert!(request.await.expect("no panic"));
    }
    assert_eq!(bucket.max_concurrent.load(Ordering::Relaxed), 1);
    assert!(bucket.draws() <= 3, "{} draws", bucket.draws());
}

/// QUO-6: a message can cost more tokens than a block has.
#[tokio::test(start_paused = true)]
async fn missing_tokens_are_drawn_on_demand() {
    let bucket = FaultyBucket::new(10_000, 1);
    let node = Node::new(&bucket, 10_000, Some(10));
    assert!(node.admits(1).await && node.admits(5000).await);
    assert!(bucket.draws() <= 3, "{} draws", bucket.draws());
    assert_eq!(node.quota.reserve_up_to(20_000).await.available(), 10_000 - 5001);
}

/// QUO-6: after a draw that found the bucket empty, messages are refused without another draw until
/// the bucket has had time to refill one block. The node still reaches the allowed rate, with at
/// most 12 round trips a second.
#[tokio::test(start_paused = true)]
async fn an_empty_draw_is_followed_by_a_pause() {
    let bucket = FaultyBucket::new(1000, 1);
    let node = Node::new(&bucket, 1000, None);
    assert!(node.admits(1000).await && !node.admits(500).await);
    let (mut admitted, before, start) = (0, bucket.draws(), Instant::now());
    for _ in 0..10_000 {
        sleep(0.001).await;
        for _ in 0..3 {
            admitted += u64::from(matches!(node.quota.attempt(1), QuotaDecision::Admitted(_)));
            admitted += u64::from(node.admits(1).await);
        }
    }
    let (round_trips, seconds) = (bucket.draws() - before, start.elapsed().as_secs_f64());
    let share = admitted as f64 / (1000.0 * seconds);
    assert!((0.95..=1.01).contains(&share), "{admitted} in {seconds} s");
    assert!(round_trips as f64 <= 12.0 * seconds, "{round_trips} round trips in {seconds} s");
}

/// QUO-6: a node whose load equals the allowed rate needs at most 12 round trips a second.
#[tokio::test(start_paused = true)]
async fn a_steady_stream_costs_few_round_trips() {
    let bucket = FaultyBucket::new(1000, 1);
    let node = Node::new(&bucket, 1000, None);
    let start = Instant::now();
    for _ in 0..10_000 {
        sleep(0.001).await;
        node.admits(1).await;
    }
    let round_trips = bucket.draws() + bucket.returns.load(Ordering::Relaxed);
    let seconds = start.elapsed().as_secs_f64();
    assert!(round_trips as f64 <= 12.0 * seconds, "{round_trips} round trips in {seconds} s");
}

/// QUO-7, QUO-10: an idle node returns its lease within twice the `lease_return` interval.
#[tokio::test(start_paused = true)]
async fn an_idle_lease_is_returned() {
    let bucket = FaultyBucket::new(1000, 3600);
    let node = Node::new(&bucket, 1000, Some(400));
    assert!(node.admits(100).await);
    assert_eq!(node.quota.leased(), 300);
    sleep(2.1).await;
    assert_eq!(node.quota.leased(), 0);
    assert_eq!(bucket.inner.draw(10_000).await.expect("a local bucket cannot fail"), 900);
}

/// QUO-2.
#[tokio::test(start_paused = true)]
async fn a_refunded_charge_is_used_again() {
    let bucket = FaultyBucket::new(10, 3600);
    let node = Node::new(&bucket, 10, Some(10));
    let charge = node.quota.take(10).await.expect("there are ten");
    assert!(!node.admits(1).await);
    node.quota.refund(charge);
    assert!(node.admits(10).await);
}

/// QUO-8: while the bucket is unavailable, all messages are admitted for 30 s, and then only those
/// for which there are leased tokens. The bucket is probed every second.
#[tokio::test(start_paused = true)]
async fn messages_are_not_limited_at_the_beginning_of_an_outage() {
    let bucket = FaultyBucket::new(1000, 1);
    let node = Node::new(&bucket, 1000, Some(100));
    assert!(node.admits(1).await);
    bucket.set_fails(true);
    let degraded = metrics::QUOTA_DEGRADED.get();
    let lease = node.quota.leased();
    for _ in 0..lease + 200 {
        assert!(node.admits(1).await, "in the grace period");
    }
    assert!(metrics::QUOTA_DEGRADED.get() >= degraded + 150);
    assert_eq!(node.quota.reserve_up_to(500).await.available(), 500, "in the grace period");
    // The message is admitted without tokens, so giving its charge back adds nothing to the lease.
    let charge = node.quota.take(50).await.expect("in the grace period");
    node.quota.refund(charge);
    assert_eq!(node.quota.leased(), 0);
    let draws = bucket.draws();
    sleep(29.0).await;
    assert!(node.admits(1).await, "still in the grace period");
    let probes = bucket.draws() - draws;
    assert!((25..=31).contains(&probes), "{probes} probes in 29 s");
    sleep(2.0).await;
    assert!(!node.admits(1).await, "the grace period is over");
    assert_eq!(node.quota.reserve_up_to(5).await.available(), 0);
    assert_eq!(node.quota.alert().since_ms(), None, "an outage must not raise the alert");
    bucket.set_fails(false);
    sleep(2.0).await;
    assert!(node.admits(1).await, "the bucket is available again");
}

/// QUO-7, QUO-8: during an outage, no tokens are returned, and leased tokens are still used after
/// the grace period.
#[tokio::test(start_paused = true)]
async fn leased_tokens_are_used_during_an_outage() {
    let bucket = FaultyBucket::new(1000, 3600);
    let node = Node::new(&bucket, 1000, Some(100));
    assert!(node.admits(10).await);
    bucket.set_fails(true);
    // The message needs more than the 90 leased tokens. The draw fails, so the message is admitted
    // without tokens.
    assert!(node.admits(500).await, "in the grace period");
    sleep(40.0).await;
    assert_eq!(bucket.returns.load(Ordering::Relaxed), 0);
    for _ in 0..90 {
        assert!(node.admits(1).await);
    }
    assert!(!node.admits(1).await);
}

/// QUO-8: a bucket that does not respond counts as unavailable.
#[tokio::test(start_paused = true)]
async fn a_bucket_that_hangs_delays_messages_only_briefly() {
    let bucket = FaultyBucket::new(1000, 1);
    let node = Node::new(&bucket, 1000, None);
    bucket.is_hanging.store(true, Ordering::Relaxed);
    let start = Instant::now();
    assert!(node.admits(1).await);
    assert!(start.elapsed() <= Duration::from_secs(2), "{:?}", start.elapsed());
    let start = Instant::now();
    assert!(node.admits(1).await);
    assert!(start.elapsed() < Duration::from_millis(1));
}

/// QUO-9: a refusal raises the alert "throughput quota exceeded". The alert ends when an operator
/// acknowledges it, or five minutes after it was first raised.
#[tokio::test(start_paused = true)]
async fn the_alert_ends_after_five_minutes() {
    let bucket = FaultyBucket::new(1, 3600);
    let node = Node::new(&bucket, 1, None);
    assert!(node.admits(1).await);
    assert_eq!(node.quota.alert().since_ms(), None);
    assert!(!node.admits(1).await);
    assert!(node.quota.alert().since_ms().is_some());
    sleep(290.0).await;
    assert!(!node.admits(1).await);
    sleep(11.0).await;
    assert_eq!(node.quota.alert().since_ms(), None, "a further refusal must not prolong the alert");
    assert!(!node.admits(1).await);
    assert!(node.quota.alert().since_ms().is_some());
    node.quota.alert().acknowledge();
    assert_eq!(node.quota.alert().since_ms(), None);
}

/// The tokens for messages that cannot wait are deducted from the next draw.
#[tokio::test(start_paused = true)]
async fn messages_that_cannot_wait_are_charged_later() {
    let bucket = FaultyBucket::new(100, 3600);
    let node = Node::new(&bucket, 100, Some(10));
    assert!(node.quota.take_now(30).is_some());
    let _charged_later = node.quota.charge(30);
    sleep(0.1).await;
    assert_eq!(node.quota.reserve_up_to(1000).await.available(), 100 - 30 - 30);
    assert!(node.quota.take_now(1).is_none(), "no tokens are left");
}

/// `charge` never refuses a message. The resulting deficit must not block other messages for long.
#[tokio::test(start_paused = true)]
async fn the_deficit_is_limited_to_one_window() {
    let bucket = FaultyBucket::new(100, 1);
    let node = Node::new(&bucket, 100, None);
    let _charged_later = node.quota.charge(1_000_000);
    for _ in 0..20 {
        let _admitted = node.admits(1).await;
        sleep(0.2).await;
    }
    assert!(node.admits(1).await);
}

/// QUO-1, QUO-2: a bucket in this process answers at once. It is never unavailable, even if the
/// process was suspended, and messages that cannot wait are charged at once instead of at the next
/// draw.
#[tokio::test(start_paused = true)]
async fn a_local_bucket_is_never_unavailable() {
    let window = Window { capacity: 3, period: Duration::from_secs(1_000_000) };
    let settings = QuotaSettings {
        purpose: QuotaKind::Throughput,
        block: 1,
        back_off: Duration::from_secs(1),
        pauses_while_scarce: false,
        max_deficit: 3,
        lease_return: Some(Duration::from_secs(1)),
    };
    let quota = Quota::new(settings, Arc::new(LocalBucket::new(&[window])));
    // The task does not run yet, as in a process that is suspended.
    assert_eq!(quota.take_now(1), Some(Charge(1)));
    let running = Arc::clone(&quota);
    let task = task::spawn("quota", async move { running.run().await });
    for _ in 0..2 {
        tokio::time::advance(Duration::from_secs(40)).await;
        assert!(quota.take(1).await.is_some());
    }
    for _ in 0..5 {
        assert_eq!(quota.take_now(1), None, "no tokens are left");
        assert!(quota.take(1).await.is_none());
        // After the pause, the bucket is asked again.
        tokio::time::advance(Duration::from_secs(40)).await;
    }
    task.abort();
}

/// QUO-10: three nodes receive twice the allowed rate. The total that they admit is within 5 % of
/// what that rate allows. If a node crashes, only its lease is lost.
#[tokio::test(start_paused = true)]
async fn three_overloaded_nodes_share_the_budget() {
    for crash in [false, true] {
        let bucket = FaultyBucket::new(1000, 1);
        *bucket.delay.lock() = Duration::from_millis(2);
        let mut nodes: Vec<Node> = (0..3).map(|_| Node::new(&bucket, 1000, None)).collect();
        let (mut admitted, mut seed, start) = (0_u64, 7_u64, Instant::now());
        for millis in 0..60_000 {
            sleep(0.001).await;
            if crash && millis == 20_000 {
                nodes.pop();
            }
            if crash && millis == 40_000 {
                nodes.push(Node::new(&bucket, 1000, None));
            }
            for _ in 0..2 {
                seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                let node = &nodes[(seed >> 33) as usize % nodes.len()];
                admitted += u64::from(node.admits(1).await);
            }
        }
        // The bucket was full at the beginning.
        let budget = 1000.0 * (1.0 + start.elapsed().as_secs_f64());
        let deviation = (admitted as f64 - budget).abs() / budget;
        assert!(deviation <= 0.05, "{admitted} of {budget} (with a crash: {crash})");
    }
}

/// An exact model of a token bucket that refills in one second, without leases.
struct Model {
    capacity: i128,
    /// The number of tokens, multiplied by `SCALE` (the length of the window in nanoseconds).
    tokens: i128,
    at: Instant,
}

impl Model {
    const SCALE: i128 = 1_000_000_000;

    fn refill(&mut self) {
        let fresh = self.at.elapsed().as_nanos() as i128 * self.capacity;
        self.tokens = (self.tokens + fresh).min(self.capacity * Self::SCALE);
        self.at = Instant::now();
    }

    fn spend(&mut self, n: u64) {
        self.tokens -= i128::from(n) * Self::SCALE;
    }

    fn left(&self) -> i128 {
        self.tokens.div_euclid(Self::SCALE)
    }
}

/// QUO-1, QUO-6: two nodes never spend more than the model allows plus one block each. When they
/// become idle, they return their leases.
#[tokio::test(start_paused = true)]
async fn random_operations_match_the_model() {
    const BLOCK: u64 = 50;
    let bucket = FaultyBucket::new(500, 1);
    let nodes = [(); 2].map(|()| Node::new(&bucket, 500, Some(BLOCK)));
    let mut model = Model { capacity: 500, tokens: 500 * Model::SCALE, at: Instant::now() };
    // The charges that can be given back, each with its node and its number of tokens.
    let mut held: Vec<(usize, Charge, u64)> = Vec::new();
    let (mut seed, mut refused, mut admitted) = (11_u64, 0, 0);
    for _ in 0..1_000_000 {
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        let (operation, n, node) = (seed >> 60, (seed >> 30) % 4 + 1, (seed >> 50) as usize % 2);
        // Occasionally, a message costs more than a block.
        let n = if seed >> 52 & 0xff == 0 { n * 60 } else { n };
        model.refill();
        match operation {
            0..=9 => match nodes[node].quota.attempt(n) {
                QuotaDecision::Admitted(charge) => {
                    model.spend(n);
                    admitted += n;
                    held.push((node, charge, n));
                }
                QuotaDecision::Refused => refused += 1,
                QuotaDecision::Wait => {
                    if let Some(charge) = nodes[node].quota.take(n).await {
                        model.refill();
                        model.spend(n);
                        admitted += n;
                        held.push((node, charge, n));
                    }
                }
            },
            10 if !held.is_empty() => {
                // The message was not stored.
                let (node, charge, n) = held.swap_remove(0);
                nodes[node].quota.refund(charge);
                model.tokens += i128::from(n) * Model::SCALE;
                admitted -= n;
                held.clear();
            }
            11..=13 => tokio::task::yield_now().await,
            _ => tokio::time::advance(Duration::from_millis(1 + (seed >> 40) % 8)).await,
        }
        held.truncate(16);
        let min_left = -(2 * BLOCK as i128);
        assert!(model.left() >= min_left, "overspent: {} left", model.left());
    }
    assert!(admitted > 100_000 && refused > 10_000, "{admitted} admitted, {refused} refused");
    // Both leases are returned, and the bucket is full.
    sleep(4.0).await;
    assert_eq!(nodes.iter().map(|node| node.quota.leased()).sum::<u64>(), 0);
    assert_eq!(bucket.inner.draw(10_000).await.expect("a local bucket cannot fail"), 500);
}
