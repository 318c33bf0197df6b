//! Kills the broker under load, removes unsynced data, starts it again, and checks all acknowledged
//! messages at the end. The *shim* (`lost_writes.c`) is a library that is preloaded into the broker
//! to record its writes and syncs.

use std::time::Duration;

use sluice_harness::load::strict::Clients;
use sluice_harness::support::{Broker, Client, Connect, Level, Random, Start};

use crate::lost_writes::{Disk, Loss, on_lossy_disk};
use crate::state_checker::StateChecker;

const PUBLISHERS: usize = 4;
const SUBSCRIBERS: [(Level, u8); 4] =
    [(Level::V311, 1), (Level::V5, 1), (Level::V311, 2), (Level::V5, 2)];
/// After the last kill, deliveries must not stall for longer than this.
const TIMEOUT: Duration = Duration::from_mins(1);

/// A broker that is killed again and again, and its clients.
struct Run {
    broker: Broker,
    disk: Disk,
    random: Random,
    clients: Clients,
    /// The number of file changes that may have been undone.
    lost: usize,
}

fn env_number(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().expect("a number"))
}

fn seed() -> u64 {
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap();
    let seed = env_number("SLUICE_CRASH_SEED").unwrap_or(now.as_nanos() as u64 % 1_000_000);
    eprintln!("seed: SLUICE_CRASH_SEED={seed}");
    seed
}

impl Run {
    /// Starts a broker, creates the subscribers' sessions and restarts it once: after a clean
    /// shutdown if `after_clean_stop` is set, and otherwise after a kill that loses all unsynced
    /// data.
    fn start(start: Start, seed: u64, after_clean_stop: bool) -> Run {
        let start = start
            .env("MQTT_PERSISTENT_SESSION_DEVICE_PERSISTED_MESSAGES_LIMIT", 65_535)
            .env("STORAGE_EMBEDDED_CHECKPOINT_INTERVAL_MS", 100)
            .env("LOST_WRITES_SYNC_WAIT_US", 1000);
        let mut broker = on_lossy_disk(start).start();
        let mut random = Random::seeded(seed);
        let mut clients =
            Clients::subscribe([broker.address()], &SUBSCRIBERS, PUBLISHERS, &mut random);
        if after_clean_stop {
            broker.stop();
            Disk::of(&broker).lose_unsynced(Loss::Nothing, &mut random);
        } else {
            broker.kill();
            Disk::of(&broker).lose_unsynced(Loss::Everything, &mut random);
        }
        broker.start_again();
        clients.shared.set_addresses([broker.address()]);
        clients.start();
        clients.spawn(StateChecker::new(&clients.shared, random.next_u64()).run());
        let disk = Disk::of(&broker);
        Run { broker, disk, random, clients, lost: 0 }
    }

    fn kill(&mut self, loss: Loss) {
        self.clients.shared.set_addresses([]);
        self.broker.kill();
        self.lost += self.disk.lose_unsynced(loss, &mut self.random);
    }

    /// Lets the clients work for a while, and then kills the broker and starts it again.
    fn round(&mut self, loss: Option<Loss>) {
        let random_loss =
            *self.random.pick(&[Loss::Some, Loss::Some, Loss::Everything, Loss::Nothing]);
        let loss = loss.unwrap_or(random_loss);
        std::thread::sleep(Duration::from_millis(20 + self.random.below(400) as u64));
        self.kill(loss);
        // Sometimes the broker is also killed during startup.
        while self.random.below(5) == 0 {
            let delay = Duration::from_millis(self.random.below(150) as u64);
            self.broker.start_and_kill(delay);
            self.lost += self.disk.lose_unsynced(loss, &mut self.random);
        }
        self.broker.start_again();
        self.clients.shared.set_addresses([self.broker.address()]);
    }

    /// Lets all clients finish. Returns the errors and the number of received messages.
    fn finish(self) -> (Vec<String>, u64) {
        eprintln!("{} changes lost", self.lost);
        self.clients.finish(TIMEOUT)
    }
}

/// STO-3, QOS-6, INV-1, INV-2, INV-3, MQTT-4.3.2-4, MQTT-4.3.3-8, MQTT-4.4.0-1, MQTT-4.6.0-5: the
/// broker is killed at random moments and loses unsynced data. Every acknowledged message is
/// received in order, with QoS 2 exactly once. Only retransmissions have DUP=1. Sessions,
/// subscriptions and retained messages are kept.
#[test]
fn acknowledged_messages_survive_kills_and_lost_writes() {
    let kills = env_number("SLUICE_CRASH_KILLS").unwrap_or(5);
    let mut run = Run::start(Start::new(), seed(), false);
    assert!(run.disk.syncs() > 0, "the shim sees no syncs");
    for _ in 0..kills {
        run.round(None);
        if run.clients.shared.is_over() {
            break;
        }
    }
    assert!(run.disk.syncs() > 0 && run.disk.writes() > 0, "the shim sees no syncs or writes");
    let (errors, received) = run.finish();
    assert!(errors.is_empty(), "{}", errors.join("\n"));
    assert!(received > 100, "only {received} messages were delivered");
}

/// Checks the test itself: with `STORAGE_EMBEDDED_SYNC=never`, acknowledged messages are lost, and
/// the test must report it.
#[test]
fn without_syncs_the_test_finds_lost_messages() {
    let start = Start::new().env("STORAGE_EMBEDDED_SYNC", "never").allow_log("sync");
    let mut run = Run::start(start, seed(), true);
    for _ in 0..20 {
        if run.clients.shared.is_over() {
            break;
        }
        run.round(Some(Loss::Everything));
    }
    let (errors, _) = run.finish();
    let lost = |error: &String| {
        ["missing", "was lost", "retained", "copies received"]
            .iter()
            .any(|word| error.contains(word))
    };
    eprintln!("found: {errors:?}");
    assert!(errors.iter().any(lost), "nothing was lost without a sync: {errors:?}");
}

/// Publishes a hundred messages to a persistent session, kills the broker with the loss of all
/// unsynced data, and returns how many of the acknowledged messages are missing.
fn count_lost_messages(sync: &str) -> usize {
    let start = Start::new().env("STORAGE_EMBEDDED_SYNC", sync).allow_log("sync=never");
    let mut broker = on_lossy_disk(start).start();
    let connect = Connect::v5("away").persistent();
    Client::connect(&broker, &connect).subscribe("t", 1);
    broker.stop();
    let (disk, mut random) = (Disk::of(&broker), Random::seeded(1));
    disk.lose_unsynced(Loss::Nothing, &mut random);
    broker.start_again();
    let mut publisher = Client::connect(&broker, &Connect::v311("publisher"));
    (0..100).for_each(|number| assert_eq!(publisher.publish("t", number.to_string(), 1), 0));
    broker.kill();
    disk.lose_unsynced(Loss::Everything, &mut random);
    broker.start_again();
    let mut offline = Client::connect(&broker, &connect);
    Client::connect(&broker, &Connect::v311("publisher")).publish("t", "end", 1);
    100 - std::iter::repeat_with(|| offline.recv_and_ack())
        .take_while(|it| it.payload != b"end")
        .count()
}

/// INV-2: a simulated power failure loses acknowledged messages without syncs, but not with syncs.
#[test]
fn acknowledged_messages_survive_only_because_of_syncs() {
    let lost = count_lost_messages("never");
    assert_eq!(lost, 100, "without syncs");
    assert_eq!(count_lost_messages("always"), 0, "with syncs");
}
