//! One running cluster with its load, on which cases run one after another.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use sluice_harness::load::latency::{Latency, normal_since, seconds};
use sluice_harness::load::oracle::{TICKS_PER_SECOND, Ticks};
use sluice_harness::load::publisher::Publisher;
use sluice_harness::load::shared::{NODES, PAIRS, Phase, Shared};
use sluice_harness::load::subscriber::Subscriber;
use tokio::runtime::{Builder, Runtime};

use crate::cases::{Case, SHARED_GROUPS, Step};
use crate::cluster::{Action, Cluster, Target};
use crate::extra::{ExtraClients, WildcardSubscriber, probe};
use crate::health::HealthWatch;
use crate::report::Report;

/// How long the recovery from a fault may take. The limit is generous enough for a busy machine.
/// The actual time is usually much shorter, and appears in the table of results.
const RECOVERY_TIMEOUT: Duration = Duration::from_mins(1);
const MAX_WARM_UP: Duration = Duration::from_secs(40);
/// How long latency is measured before the fault and after the recovery.
const STEADY_PERIOD: Duration = Duration::from_secs(3);
/// A latency below this limit counts as normal, however low it was before the fault.
const NORMAL_LATENCY: Ticks = TICKS_PER_SECOND / 10;
/// Number of subscribers that are offline from half a second before the first step to the last.
const OFFLINE_SUBSCRIBERS: usize = 5;
/// The lowest publish rate that `find_rate` returns, in messages per second.
const MIN_RATE: u32 = 3000;
/// The rates that `find_rate` tries.
const RATES: [u32; 7] = [MIN_RATE, 4500, 6000, 8000, 11_000, 15_000, 20_000];

pub(crate) struct TestBed {
    extra: Arc<ExtraClients>,
    idle_clients: usize,
    /// The last time at which an idle client was not connected.
    idle_last_offline: Ticks,
    wildcard: Option<Arc<WildcardSubscriber>>,
    shared: Arc<Shared>,
    health: Arc<HealthWatch>,
    threads: Vec<JoinHandle<()>>,
    /// The first runtime drives the steady load. Additional clients use the second, so that they
    /// cannot delay the steady load.
    runtimes: Option<[Runtime; 2]>,
    pub(crate) cluster: Cluster,
}

impl TestBed {
    pub(crate) fn start(program: &Path, settings: &[(&str, &str)], shared_groups: bool) -> TestBed {
        let cluster = Cluster::start(program, settings);
        let shared = Arc::new(Shared::steady(cluster.addresses()));
        let (health, threads) = HealthWatch::start(&shared, cluster.http_addresses());
        let runtime = || Builder::new_multi_thread().worker_threads(1).enable_all().build();
        let runtimes = [runtime().unwrap(), runtime().unwrap()];
        for pair in 0..PAIRS {
            runtimes[0].spawn(Subscriber::new(&shared, pair, shared_groups).run());
            runtimes[0].spawn(Publisher::new(&shared, pair, 1).run());
        }
        for node in 0..NODES {
            let (health, clock) = (Arc::clone(&health), Arc::clone(&shared));
            let report = move |failure| health.probed(node, failure, clock.now());
            runtimes[0].spawn(probe(Arc::clone(&shared), node, report));
        }
        runtimes[0].spawn(sample(Arc::clone(&health), Arc::clone(&shared)));
        let test_bed = TestBed {
            extra: Arc::default(),
            idle_clients: 0,
            idle_last_offline: 0,
            wildcard: None,
            shared,
            health,
            threads,
            runtimes: Some(runtimes),
            cluster,
        };
        assert!(test_bed.await_clients(), "clients cannot connect to a new cluster");
        test_bed.warm_up();
        test_bed
    }

    /// Kafka's JVM takes a whole core until it has compiled its busiest code.
    fn warm_up(&self) {
        let deadline = Instant::now() + MAX_WARM_UP;
        self.shared.set_rate(MIN_RATE / 3);
        let mut steady_seconds = 0;
        while steady_seconds < 4 && Instant::now() < deadline {
            let latency = self.measure(Duration::from_secs(1));
            let is_steady = latency.rate > 0 && latency.p99 <= 2 * NORMAL_LATENCY;
            steady_seconds = if is_steady { steady_seconds + 1 } else { 0 };
        }
        self.shared.set_rate(0);
        self.drain();
    }

    fn await_clients(&self) -> bool {
        wait_until(RECOVERY_TIMEOUT, || self.shared.missing_connections() == 0)
    }

    /// Returns 70 % of the highest rate at which the latency does not rise, but at least
    /// `MIN_RATE`.
    pub(crate) fn find_rate(&self) -> u32 {
        let (mut highest, mut limit) = (0, NORMAL_LATENCY);
        for rate in RATES {
            self.shared.begin();
            self.shared.set_rate(rate);
            std::thread::sleep(Duration::from_secs(1));
            let latency = self.measure(Duration::from_secs(2));
            eprintln!("{rate} messages/s: latency {latency} ms");
            let is_slow = latency.p50 > limit || latency.max > 10 * limit;
            if is_slow || latency.rate < rate / 100 * 95 {
                break;
            }
            (highest, limit) = (rate, limit.min(3 * latency.p50.max(NORMAL_LATENCY / 10)));
        }
        self.shared.set_rate(0);
        self.drain();
        (highest / 10 * 7).max(MIN_RATE)
    }

    fn measure(&self, period: Duration) -> Latency {
        let from = self.shared.now();
        std::thread::sleep(period);
        self.latency(from, self.shared.now())
    }

    fn latency(&self, from: Ticks, to: Ticks) -> Latency {
        self.shared.with_windows(|windows| Latency::of(windows, from, to))
    }

    /// Waits until all messages are received, or nothing is received any more.
    fn drain(&self) {
        let (mut received, mut progress) = (0, Instant::now());
        while !self.shared.all_received() && progress.elapsed() < Duration::from_secs(15) {
            std::thread::sleep(Duration::from_millis(200));
            let total = self.shared.counts().ok;
            if total > received {
                (received, progress) = (total, Instant::now());
            }
        }
    }

    pub(crate) fn run_case(&mut self, case: &Case, rate: u32) -> Report {
        let mut report = Report { name: case.name, rate, ..Report::default() };
        self.shared.reconnect_all(0);
        std::thread::sleep(Duration::from_millis(300));
        self.await_clients();
        self.prepare(case);
        let begin = self.shared.now();
        self.shared.begin();
        self.health.begin();
        self.shared.set_rate(rate);
        // A shared group that cannot keep up needs some time to fall clearly behind.
        let warm_up = if case.name == SHARED_GROUPS.name { 15 } else { 1 };
        std::thread::sleep(Duration::from_secs(warm_up));
        report.before = self.measure(STEADY_PERIOD);
        self.shared.set_offline(OFFLINE_SUBSCRIBERS);
        std::thread::sleep(Duration::from_millis(500));
        let (fault, end) = self.run_steps(case, &mut report);
        report.outage = end - fault;
        self.shared.set_offline(0);
        let limit = NORMAL_LATENCY.max(2 * report.before.p99);
        report.recovery = self.await_recovery(end, limit, &mut report);
        let recovered = self.shared.now();
        report.during = self.latency(fault, recovered);
        self.report_unaffected_clients(case, (fault, recovered), &mut report);
        self.report_extra_clients((fault, end), &mut report);
        self.pause(STEADY_PERIOD, &mut report);
        report.after = self.latency(recovered, self.shared.now());
        report.disconnected = self.shared.missing_connections();
        report.all_up = wait_until(Duration::from_secs(10), || self.health.all_up());
        self.shared.set_rate(0);
        self.drain();
        if let Some(wildcard) = &self.wildcard {
            let is_complete = wait_until(RECOVERY_TIMEOUT, || wildcard.lag() == 0);
            assert!(is_complete, "the wildcard subscriber lacks the last messages");
            report.missing = wildcard.missing.load(Ordering::Relaxed);
        }
        self.extra.stop();
        report.redelivered = self.shared.redelivered();
        report.counts = self.shared.counts();
        report.skipped = self.shared.skipped();
        report.sessions_lost = self.shared.sessions_lost();
        report.nodes = self.health.nodes();
        report.add_losses(&self.shared.losses(), fault);
        report.add_refusals(self.shared.refusals_since(begin), recovered);
        report
    }

    /// Connects additional clients before the load begins.
    fn prepare(&mut self, case: &Case) {
        let runtime = &self.runtimes.as_ref().unwrap()[1];
        (self.extra, self.wildcard, self.idle_clients) = (Arc::default(), None, 0);
        for step in case.steps {
            match step {
                Step::Load(load, _) => {
                    runtime.block_on(ExtraClients::prepare(Arc::clone(&self.shared), *load));
                }
                Step::IdleClients(count) => {
                    self.idle_clients = *count as usize;
                    self.extra.connect_idle(runtime.handle(), &self.shared, *count);
                    wait_until(RECOVERY_TIMEOUT, || self.extra_clients_are_served());
                }
                Step::WildcardOffline(_) => {
                    self.wildcard = Some(WildcardSubscriber::start(runtime.handle(), &self.shared));
                    std::thread::sleep(Duration::from_secs(1));
                }
                _ => {}
            }
        }
    }

    /// Runs the steps of a case. Returns the times at which the fault began and ended.
    fn run_steps(&mut self, case: &Case, report: &mut Report) -> (Ticks, Ticks) {
        let mut fault = None;
        for step in case.steps {
            match step {
                Step::Do(action, target) => {
                    fault.get_or_insert(self.shared.now());
                    self.cluster.control(*action, *target);
                    // The startup time of Kafka and Redis does not count towards recovery.
                    if *action == Action::Start && matches!(target, Target::Kafka | Target::Redis) {
                        self.await_listening(*target, report);
                    }
                }
                Step::AwaitListening(target) => self.await_listening(*target, report),
                Step::Wait(milliseconds) => {
                    self.pause(Duration::from_millis(*milliseconds), report);
                }
                Step::ReconnectAll(times) => {
                    fault.get_or_insert(self.shared.now());
                    for offset in 1..=*times {
                        self.shared.reconnect_all(offset % NODES);
                        self.pause(Duration::from_secs(1), report);
                    }
                }
                Step::ResumeAndKill(node) => {
                    self.cluster.control(Action::Cont, Target::Node(*node));
                    std::thread::sleep(Duration::from_secs(3));
                    self.cluster.control(Action::Kill, Target::Node(*node));
                }
                Step::EmptyRedis => self.cluster.empty_redis(),
                Step::TruncateRedisAof => self.cluster.truncate_redis_aof(),
                Step::Load(load, seconds) => {
                    fault.get_or_insert(self.shared.now());
                    let handle = self.runtimes.as_ref().unwrap()[1].handle().clone();
                    self.extra.start(&handle, &self.shared, *load);
                    self.pause(Duration::from_secs(*seconds), report);
                    self.extra.stop();
                    report.add_connect_times(std::mem::take(&mut self.extra.connect_times.lock()));
                }
                Step::IdleClients(_) => {}
                Step::WildcardOffline(seconds) => {
                    fault.get_or_insert(self.shared.now());
                    let wildcard = self.wildcard.clone().unwrap();
                    wildcard.set_offline(true);
                    self.pause(Duration::from_secs(*seconds), report);
                    wildcard.set_offline(false);
                }
            }
        }
        let now = self.shared.now();
        (fault.unwrap_or(now), now)
    }

    fn await_listening(&mut self, target: Target, report: &mut Report) {
        let deadline = Instant::now() + RECOVERY_TIMEOUT;
        while !self.cluster.is_listening(target) && Instant::now() < deadline {
            self.pause(Duration::from_millis(50), report);
        }
        report.start_timed_out |= Instant::now() >= deadline;
    }

    /// Returns the time from the end of the fault until latency is back to normal and all nodes
    /// accept clients. Also waits for the additional clients, but does not count that time.
    fn await_recovery(&mut self, end: Ticks, limit: Ticks, report: &mut Report) -> Option<Ticks> {
        let deadline = Instant::now() + RECOVERY_TIMEOUT;
        loop {
            let normal = self.shared.with_windows(|windows| normal_since(windows, end, limit));
            let recovered = normal.zip(self.health.all_serving_since());
            let is_late = Instant::now() > deadline;
            if recovered.is_some() && self.extra_clients_are_served() || is_late {
                return recovered.map(|(normal, serving)| normal.max(serving).saturating_sub(end));
            }
            self.pause(Duration::from_millis(100), report);
        }
    }

    fn extra_clients_are_served(&self) -> bool {
        let lag = self.wildcard.as_ref().map_or(0, |wildcard| wildcard.lag());
        self.extra.idle.load(Ordering::Relaxed) == self.idle_clients && lag < TICKS_PER_SECOND
    }

    fn report_extra_clients(&self, (fault, end): (Ticks, Ticks), report: &mut Report) {
        if self.idle_clients > 0 {
            let connected = self.extra.idle.load(Ordering::Relaxed);
            report.remarks.push(format!(
                "{connected} of {} idle clients are connected; some were offline until {:.1} s \
                 after the fault began",
                self.idle_clients,
                seconds(self.idle_last_offline.saturating_sub(fault))
            ));
        }
        if let Some(wildcard) = &self.wildcard {
            report.remarks.push(format!(
                "the wildcard subscriber received {} messages and is {} ms behind, {:.1} s after \
                 its return",
                wildcard.received.load(Ordering::Relaxed),
                wildcard.lag() / 10,
                seconds(self.shared.now() - end)
            ));
        }
        report.extra_clients_waiting = !self.extra_clients_are_served();
    }

    /// Reports the latency of clients on the healthy nodes, which a fault should hardly affect.
    fn report_unaffected_clients(
        &self,
        case: &Case,
        (from, to): (Ticks, Ticks),
        report: &mut Report,
    ) {
        let fails = |node: usize| {
            let target = Target::Node(node % NODES);
            case.steps.iter().any(|step| matches!(step, Step::Do(_, failed) if *failed == target))
        };
        // Subscribers begin on the node after their publisher's.
        let unaffected = (0..NODES).find(|node| !fails(*node) && !fails(node + 1));
        if let (true, Some(node)) = ((0..NODES).any(fails), unaffected) {
            let latency =
                self.shared.with_windows(|windows| Latency::of_node(windows, from, to, node));
            report.remarks.push(format!("clients of the other nodes: {latency} ms"));
        }
    }

    /// Waits, and restarts nodes that exited unexpectedly.
    fn pause(&mut self, period: Duration, report: &mut Report) {
        let end = Instant::now() + period;
        loop {
            report.exited_nodes.extend(self.cluster.restart_exited_nodes());
            if self.extra.idle.load(Ordering::Relaxed) < self.idle_clients {
                self.idle_last_offline = self.shared.now();
            }
            let rest = end.saturating_duration_since(Instant::now());
            if rest.is_zero() {
                return;
            }
            std::thread::sleep(rest.min(Duration::from_millis(100)));
        }
    }
}

impl Drop for TestBed {
    fn drop(&mut self) {
        self.shared.advance_to(Phase::End);
        for runtime in self.runtimes.take().unwrap() {
            runtime.shutdown_timeout(Duration::from_secs(1));
        }
        self.threads.drain(..).for_each(|thread| thread.join().unwrap());
    }
}

fn wait_until(timeout: Duration, condition: impl Fn() -> bool) -> bool {
    let deadline = Instant::now() + timeout;
    while !condition() {
        if Instant::now() > deadline {
            return false;
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    true
}

/// Records how far the subscribers lag behind the publishers, ten times a second. If
/// `SLUICE_LOAD_TRACE` is set, also prints the rate and latency once a second.
async fn sample(health: Arc<HealthWatch>, shared: Arc<Shared>) {
    let trace = std::env::var_os("SLUICE_LOAD_TRACE").is_some_and(|text| !text.is_empty());
    let (mut printed, mut refused) = (shared.now(), 0);
    while !shared.is_over() {
        let now = shared.now();
        health.record_lags(shared.sample(), now);
        if trace && now - printed >= TICKS_PER_SECOND {
            let latency = shared.with_windows(|windows| Latency::of(windows, printed, now));
            let refusals = shared.refusals_since(0).len();
            eprintln!(
                "{:6.1} s: {:5} messages/s, p50/p99/max {latency} ms, {} disconnected, {} refused",
                seconds(now),
                latency.rate,
                shared.missing_connections(),
                refusals - refused,
            );
            (printed, refused) = (now, refusals);
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}
