//! Measures the cost of rate-limiting an incoming PUBLISH and of recording a dropped message.
//!
//! Run it with `cargo bench --bench admission`. The cases are:
//!
//! * `off`: no limits.
//! * `all on`: per-client message and byte limits and the throughput quota, but no subscribers.
//! * `all on, varying topics`: the same limits, with a lookup of the subscribers for each PUBLISH.
//! * `all on, fan-out of 1000`: the same limits, with a thousand persistent subscribers.

use std::hint::black_box;
use std::sync::Arc;
use std::time::Duration;

use criterion::Criterion;
use sluice_allocator as _;
use sluice_delivery::{SessionHandles, SessionSnapshot};
use sluice_limits::quota::{Quota, QuotaKind, QuotaSettings};
use sluice_limits::{RateTable, RateWindows};
use sluice_mqtt::codec::{self, Packet, Peer, Publish};
use sluice_mqtt::{ClientId, ProtocolVersion, QoS, SubscriptionOptions, TopicFilter};
use sluice_routing::{RateLimits, SubscriptionRow, Subscriptions};
use sluice_session::{LimitDecision, PublishLimiter};
use sluice_storage::{Incarnation, LocalBucket, LogOffset, Position, Row, Table, TableObserver};
use sluice_telemetry::{self, Direction, DropReason, drop_stats};

fn windows(text: &str) -> RateWindows {
    RateWindows::parse(text).expect("valid windows")
}

/// Limits that are never reached, so that all checks run.
fn limits(runtime: &tokio::runtime::Runtime) -> RateLimits {
    let never_reached = windows("4294967295:1");
    let settings = QuotaSettings::new(QuotaKind::Throughput, &never_reached, None, None);
    let quota = Quota::new(settings, Arc::new(LocalBucket::new(&[])));
    let background_quota = Arc::clone(&quota);
    let run = async move { background_quota.run().await };
    let _guard = runtime.enter();
    drop(sluice_telemetry::task::spawn("quota", run));
    RateLimits {
        incoming: RateTable::new(&windows("4294967295:1,bytes:4294967295:1")),
        throughput: quota,
        ..RateLimits::default()
    }
}

/// Creates `sessions` persistent sessions that subscribe to `filter`.
fn subscribed(sessions: usize, filter: &str) -> Subscriptions {
    let session_handles = Arc::new(SessionHandles::default());
    let subscriptions = Subscriptions::new(Arc::clone(&session_handles));
    let filter = TopicFilter::new(filter).expect("a valid filter");
    for n in 0..sessions {
        let client_id = ClientId::new(&format!("s{n}"));
        let snapshot = SessionSnapshot {
            incarnation: Incarnation::new(1),
            persistent: true,
            outbox: None,
            ..SessionSnapshot::default()
        };
        session_handles.ensure(&client_id).set(snapshot);
        let options = SubscriptionOptions::v3(QoS::AtLeastOnce);
        let value = SubscriptionRow {
            options,
            incarnation: Incarnation::new(1),
            since: Some(LogOffset::ZERO),
        }
        .encode();
        let key = SubscriptionRow::key(&client_id, &filter);
        let row = Row { table: Table::Subscriptions, key, value: Some(value) };
        subscriptions.apply(Position::default(), &row);
    }
    subscriptions
}

/// PUBLISH packets of 100 bytes at QoS 1 to different topics.
fn frames(topics: usize) -> Vec<Vec<u8>> {
    let frame = |n: usize| {
        let topic = format!("site/{n:04}/device/7/sensor");
        let mut frame = vec![0x32, 0, 0, topic.len() as u8];
        frame.extend(topic.bytes());
        frame.extend([0, 1, 0]);
        frame.extend([b'x'; 70]);
        frame[1] = (frame.len() - 2) as u8;
        frame
    };
    (0..topics).map(frame).collect()
}

fn publish(frame: &[u8]) -> Publish<'_> {
    match codec::decode(frame, Some(ProtocolVersion::V5), Peer::Client) {
        Ok(Packet::Publish(publish)) => publish,
        other => panic!("{other:?}"),
    }
}

fn main() {
    let mut criterion = Criterion::default().configure_from_args();
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    let runtime = runtime.worker_threads(1).enable_all().build().expect("a runtime");
    let all_limits = limits(&runtime);
    let mut group = criterion.benchmark_group("admission");
    let cases = [
        ("off", &RateLimits::default(), subscribed(0, "none"), 1),
        ("all on", &all_limits, subscribed(0, "none"), 1),
        ("all on, varying topics", &all_limits, subscribed(1000, "other/+"), 1000),
        ("all on, fan-out of 1000", &all_limits, subscribed(1000, "site/#"), 1),
    ];
    for (name, limits, subscriptions, topics) in cases {
        let frames = frames(topics);
        let publishes: Vec<Publish<'_>> = frames.iter().map(|frame| publish(frame)).collect();
        let client_id = ClientId::new("a-publisher");
        let mut limiter = PublishLimiter::new(limits, &client_id, 0);
        let mut next = 0;
        group.bench_function(name, |bench| {
            bench.iter(|| {
                let publish = &publishes[next % topics];
                next += 1;
                let packet = (publish.topic, publish);
                let decision = limiter.check(limits, &subscriptions, &client_id, packet, false);
                if black_box(decision) == LimitDecision::Wait {
                    runtime.block_on(limiter.wait_for_quota(limits));
                }
            });
        });
    }
    group.finish();
    let mut group = criterion.benchmark_group("a dropped message");
    let drop_message = |topic: &str| {
        let (reason, direction) = (DropReason::ChannelNotWritable, Direction::Outbound);
        sluice_telemetry::record_dropped(reason, direction, black_box("a-subscriber"), topic, 1);
    };
    group.bench_function("counted", |bench| bench.iter(|| drop_message("site/7/device/7/sensor")));
    let guard = runtime.enter();
    let statistics = sluice_telemetry::task::spawn("drop statistics", drop_stats::run());
    drop(guard);
    std::thread::sleep(Duration::from_millis(50));
    group.bench_function("counted, with drop statistics", |bench| {
        bench.iter(|| drop_message("site/7/device/7/sensor"));
    });
    group.finish();
    statistics.abort();
}
