//! Attacks on all listeners at once, while a regular client sends messages to itself.
//!
//! No attack may gain access, cause a panic, leak memory or file descriptors, or disturb the
//! regular client. The only MQTT credential that the attackers know is `guest`, which may use only
//! `guest/#`.
//!
//! `SLUICE_ATTACK_SECONDS=3600 tests/run broker attack::` alternates attacks and quiet periods for
//! an hour. It prints the regular client's latency in both, and the broker's memory use.
//! `SLUICE_ATTACK_PAUSE_MS` is the delay between two attacks of the same kind.

mod forged;
mod vectors;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use serde_json::json;
use sluice_harness::operator::{self, Operator};
use sluice_harness::support::{Client, Connect, Random, SetOnDrop, Transport, server_certificate};

use crate::listeners::Listeners;

/// The topic of the regular client. Nobody else may use it.
const PRIVATE_TOPIC: &str = "regular/private";
/// How long the regular client runs without attacks, before each period of attacks.
const QUIET_PERIOD: Duration = Duration::from_secs(2);

/// The broker under attack, and the state that all attackers share.
struct Target {
    listeners: Listeners,
    operator: Operator,
    paused: AtomicBool,
    stopped: AtomicBool,
    /// The number of attacks of each kind.
    counts: [AtomicU64; vectors::ALL.len()],
}

fn env_number(name: &str, default: u64) -> u64 {
    std::env::var(name).ok().and_then(|text| text.parse().ok()).unwrap_or(default)
}

impl Target {
    fn start() -> Target {
        let start = operator::setup_basic()
            .env("SECURITY_MQTT_JWT_ENABLED", true)
            .env("SECURITY_MQTT_JWT_SECRET", "0123456789abcdef0123456789abcdef")
            .env("SECURITY_MQTT_SCRAM_ENABLED", true)
            .env("SECURITY_MQTT_SSL_ENABLED", true)
            .env("LISTENER_SSL_CLIENT_AUTH", "requested")
            .env("LISTENER_SSL_PEM_CA", server_certificate().file("server.pem"))
            .env("MQTT_CONNECT_TIMEOUT_MS", 2000)
            .env("MQTT_CONNECT_CLAIM_TIMEOUT_MS", 1000)
            .allow_log("the client ID contains a control character");
        let listeners = Listeners::start(start);
        let operator = Operator::login(&listeners.broker);
        operator.credential("regular", &json!({ "userName": "regular", "password": "regular" }));
        let rules = json!({ "rules": [{ "action": "allow", "filter": "guest/#" }] });
        operator.credential(
            "guest",
            &json!({ "userName": "guest", "password": "guest", "authRules": rules }),
        );
        let scram = json!({ "name": "scram", "credentialsType": "SCRAM", "credentialsValue":
            { "userName": "scram", "password": "pencil", "algorithm": "SHA-256" } });
        operator.post("/api/mqtt/client/credentials", &scram).ok();
        for expression in ["(a|aa)+$", "(x+x+)+y", "([a-z]+)*[0-9]"] {
            let block = json!({ "type": "REGEX", "value": expression,
                "regexMatchTarget": "BY_USERNAME" });
            operator.post("/api/blockedClient", &block).ok();
        }
        Target {
            listeners,
            operator,
            paused: AtomicBool::new(true),
            stopped: AtomicBool::new(false),
            counts: std::array::from_fn(|_| AtomicU64::new(0)),
        }
    }

    /// Repeats one kind of attack until the test stops it.
    fn attack(&self, index: usize, delay: Duration) {
        let (name, attack) = vectors::ALL[index];
        let mut random = Random::seeded(index as u64 + 1);
        while !self.stopped.load(Ordering::Relaxed) {
            if self.paused.load(Ordering::Relaxed) {
                std::thread::sleep(Duration::from_millis(20));
                continue;
            }
            if let Some(breach) = attack(self, &mut random) {
                panic!("the attack `{name}` gained access: {breach}");
            }
            self.counts[index].fetch_add(1, Ordering::Relaxed);
            std::thread::sleep(delay);
        }
    }

    /// Sends messages from the regular client to itself, and returns their round-trip times.
    fn measure_round_trips(&self, client: &mut Client, period: Duration) -> Vec<Duration> {
        let end = Instant::now() + period;
        let mut times = Vec::new();
        while Instant::now() < end {
            let text = times.len().to_string();
            let sent = Instant::now();
            client.publish(PRIVATE_TOPIC, &text, 1);
            assert_eq!(client.recv_and_ack().payload(), text, "only this client may publish here");
            times.push(sent.elapsed());
            std::thread::sleep(Duration::from_millis(5));
        }
        times
    }

    /// Resident memory in KiB, and the number of open files.
    fn usage(&self) -> (u64, usize) {
        (self.listeners.broker.rss_kib(), self.listeners.broker.open_files())
    }
}

fn p99(times: &mut [Duration]) -> Duration {
    times.sort();
    times[times.len().saturating_sub(1) * 99 / 100]
}

/// PAR-5, KAL-4, WSS-4: malformed TLS, WebSocket, CONNECT, AUTH and HTTP data, forged tokens,
/// regular expressions that are expensive to match, and slow or half-open connections, all at once.
#[test]
fn simultaneous_attacks_gain_no_access() {
    let duration = Duration::from_secs(env_number("SLUICE_ATTACK_SECONDS", 8));
    let delay = Duration::from_millis(env_number("SLUICE_ATTACK_PAUSE_MS", 5));
    let is_long = duration > Duration::from_mins(1);
    let attack_period = if is_long { Duration::from_secs(50) } else { duration };
    let quiet_period = if is_long { 5 * QUIET_PERIOD } else { QUIET_PERIOD };
    let target = Target::start();
    let connect = Connect::v5("regular").user("regular").password("regular");
    let mut client = target.listeners.client(Transport::Wss, b"", &connect);
    client.subscribe(PRIVATE_TOPIC, 1);
    let mut quiet_times = Vec::new();
    let mut attack_times = Vec::new();
    let mut usage = Vec::new();
    let end = Instant::now() + duration;
    std::thread::scope(|scope| {
        let _stop = SetOnDrop(&target.stopped);
        for index in 0..vectors::ALL.len() {
            let target = &target;
            scope.spawn(move || target.attack(index, delay));
        }
        while Instant::now() < end {
            quiet_times.extend(target.measure_round_trips(&mut client, quiet_period));
            usage.push(target.usage());
            target.paused.store(false, Ordering::Relaxed);
            attack_times.extend(target.measure_round_trips(&mut client, attack_period));
            target.paused.store(true, Ordering::Relaxed);
        }
    });
    let broker = &target.listeners.broker;
    broker.await_metric("listenerOpenConnections", 1.0);
    let files = usage[0].1;
    broker.eventually("files are closed", |broker| broker.open_files() <= files + 8);
    usage.push(target.usage());
    client.ping();
    let counts: Vec<String> = (vectors::ALL.iter().zip(&target.counts))
        .map(|((name, _), count)| format!("{name} {}", count.load(Ordering::Relaxed)))
        .collect();
    let (quiet, attacked) = (p99(&mut quiet_times), p99(&mut attack_times));
    eprintln!("attacks: {}", counts.join(", "));
    eprintln!("p99 of the regular client: {quiet:?} without attacks, {attacked:?} with them");
    eprintln!("memory in KiB, open files: {usage:?}");
    assert!(target.counts.iter().all(|count| count.load(Ordering::Relaxed) > 0), "{counts:?}");
    assert_eq!(broker.metric("taskPanics_total"), Some(0.0));
    // Compare memory only over the second half of the run. During the first half of a long run, the
    // broker's lists of rejected clients and failed logins are still growing.
    let (before, after) = (usage[(usage.len() - 1) / 2].0, usage[usage.len() - 1].0);
    let growth = after.saturating_sub(before);
    assert!(growth < before / 5 + 24 * 1024, "from {before} to {after} KiB");
}
