//! Benchmarks the subscription index and the retained message store.
//!
//! `cargo bench --bench matching` runs small criterion benches, to compare two versions.
//! `cargo bench --bench matching -- report` prints results at full size: a million subscriptions
//! (60 % exact, 15 % with `+`, 15 % with `#`, 10 % shared) and half a million retained topics.
//!
//! What the report measures:
//!
//! * Memory is the growth of resident memory, with the allocator set to release free pages
//!   immediately. It includes the index's filters, nodes, tables and entries (24 bytes each), but
//!   not the sessions and their own lists of filters.
//! * A lookup visits all subscriptions that match a random topic, on one thread. Its time includes
//!   20 to 40 ns for reading the clock, but no locking and no delivery. The percentiles cover only
//!   lookups with at most 20 matches.
//! * The subscribe and unsubscribe rates include parsing the `TopicFilter`, but not storage and
//!   SUBACK.
#![allow(clippy::print_stdout, reason = "this program prints a report")]
#![allow(clippy::disallowed_types, reason = "a bench measures real time")]

use std::hint::black_box;
use std::time::{Duration, Instant};

use criterion::Criterion;
use hdrhistogram::Histogram;
use sluice_allocator as _;
use sluice_mqtt::{QoS, SubscriptionOptions, TopicFilter};
use sluice_routing::SubscriptionIndex;
use sluice_topic_index::Retained;

/// The data that the broker stores for each subscription.
#[derive(Clone, Copy, Debug)]
struct SubscriberEntry {
    _options: SubscriptionOptions,
    _since: u64,
}

type Index = SubscriptionIndex<u32, SubscriberEntry>;

fn entry() -> SubscriberEntry {
    SubscriberEntry { _options: SubscriptionOptions::v3(QoS::AtLeastOnce), _since: 7 }
}

/// A pseudorandom generator with a fixed seed.
struct Random(u64);

impl Random {
    fn below(&mut self, n: usize) -> usize {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (self.0 >> 33) as usize % n
    }
}

const DEVICES: usize = 20_000;

/// Returns the `n`th filter of the mixed workload. [`topic`] generates the topics to look up.
fn filter(n: usize) -> String {
    let (device, round) = (n % DEVICES, n / DEVICES);
    let site = device % 1000;
    match (n + round * 3) * 7 % 20 {
        0..12 => format!("site/{site}/device/{device}/sensor/{round}"),
        12 => format!("site/+/device/{device}/sensor/{round}"),
        13 => format!("site/{site}/device/{device}/+/{round}"),
        14 => format!("+/{site}/device/{device}/sensor/{round}"),
        15 | 16 => format!("site/{site}/device/{device}/{round}/#"),
        17 => format!("site/{site}/device/{device}/#"),
        18 => format!("$share/group{}/site/{site}/device/{device}/#", round % 3),
        _ => format!("$share/workers/site/{site}/+/{device}/sensor/{round}"),
    }
}

fn topic(random: &mut Random) -> String {
    let device = random.below(DEVICES);
    format!("site/{}/device/{device}/sensor/{}", device % 1000, random.below(50))
}

fn parse_filter(text: &str) -> TopicFilter {
    TopicFilter::new(text).expect("the filter is valid")
}

fn filled(count: usize, filter: impl Fn(usize) -> String) -> Index {
    let mut index = Index::default();
    for n in 0..count {
        index.subscribe(&parse_filter(&filter(n)), n as u32, entry());
    }
    index
}

/// Visits all matching subscriptions, and returns their number.
fn lookup(index: &Index, topic: &str) -> usize {
    let (mut plain, mut shared) = (0, 0);
    index.matches(
        topic,
        &mut |subscriber| {
            black_box(subscriber);
            plain += 1;
        },
        &mut |group| {
            black_box(group);
            shared += 1;
        },
    );
    plain + shared
}

fn resident_bytes() -> f64 {
    let text = std::fs::read_to_string("/proc/self/statm").expect("/proc is mounted");
    let pages: f64 = text.split(' ').nth(1).and_then(|n| n.parse().ok()).expect("a number");
    pages * 4096.0
}

fn record(times: &mut Histogram<u64>, elapsed: Duration) {
    times.record(elapsed.as_nanos() as u64).expect("the histogram grows");
}

fn rate(count: usize, start: Instant) -> f64 {
    count as f64 / start.elapsed().as_secs_f64()
}

fn print_times(label: &str, times: &Histogram<u64>) {
    println!(
        "{label:<44} p50 {:>8.2} us   p99 {:>8.2} us   p99.9 {:>8.2} us   max {:>8.1} us",
        times.value_at_quantile(0.5) as f64 / 1e3,
        times.value_at_quantile(0.99) as f64 / 1e3,
        times.value_at_quantile(0.999) as f64 / 1e3,
        times.max() as f64 / 1e3,
    );
}

fn lookup_times(label: &str, index: &Index, count: usize) {
    let mut random = Random(11);
    let topics: Vec<String> = (0..count).map(|_| topic(&mut random)).collect();
    let mut times = Histogram::new(3).expect("three digits are valid");
    let (mut small_lookups, mut max_matched, mut found) = (0, 0, 0);
    for topic in &topics {
        let start = Instant::now();
        let matched = lookup(index, topic);
        let elapsed = start.elapsed();
        max_matched = max_matched.max(matched);
        found += matched;
        if matched <= 20 {
            small_lookups += 1;
            record(&mut times, elapsed);
        }
    }
    print_times(label, &times);
    println!(
        "    {small_lookups} of {count} lookups matched <= 20; mean {:.1}, max {max_matched}",
        found as f64 / count as f64
    );
}

fn report_index(label: &str, filter: impl Fn(usize) -> String) {
    const COUNT: usize = 1_000_000;
    println!("\n{label}");
    let before = resident_bytes();
    let mut random = Random(5);
    let start = Instant::now();
    let mut index = Index::default();
    let mut times = Histogram::new(3).expect("three digits are valid");
    for n in 0..COUNT {
        let filter = parse_filter(&filter(n));
        let call_start = Instant::now();
        index.subscribe(&filter, n as u32, entry());
        record(&mut times, call_start.elapsed());
    }
    println!("subscribe (building the index)               {:>10.0} /s", rate(COUNT, start));
    let mean_bytes = (resident_bytes() - before) / COUNT as f64;
    println!(
        "memory per subscription                      {mean_bytes:>10.0} bytes ({} nodes)",
        index.nodes()
    );
    print_times("subscribe latency (building the index)", &times);
    lookup_times("lookup", &index, 300_000);
    let start = Instant::now();
    for _ in 0..COUNT {
        let n = random.below(COUNT);
        let filter = parse_filter(&filter(n));
        index.unsubscribe(&filter, &(n as u32)).expect("subscribed");
        index.subscribe(&filter, n as u32, entry());
    }
    println!(
        "unsubscribe + subscribe at random            {:>10.0} operations/s",
        rate(2 * COUNT, start)
    );
    let start = Instant::now();
    for n in 0..COUNT {
        index.unsubscribe(&parse_filter(&filter(n)), &(n as u32)).expect("subscribed");
    }
    println!("unsubscribe (emptying the index)             {:>10.0} /s", rate(COUNT, start));
    println!(
        "memory still resident after removal          {:>10.1} MB ({} nodes)",
        (resident_bytes() - before) / 1e6,
        index.nodes()
    );
}

fn report_one_filter() {
    const COUNT: u32 = 1_000_000;
    println!("\n1 000 000 subscribers of one filter");
    let news = parse_filter("news/#");
    let before = resident_bytes();
    let mut index = Index::default();
    let start = Instant::now();
    for key in 0..COUNT {
        index.subscribe(&news, key, entry());
    }
    println!(
        "subscribe                                    {:>10.0} /s",
        rate(COUNT as usize, start)
    );
    println!(
        "memory per subscription                      {:>10.0} bytes",
        (resident_bytes() - before) / f64::from(COUNT)
    );
    let start = Instant::now();
    assert_eq!(lookup(&index, "news/today"), COUNT as usize);
    println!(
        "visiting                                     {:>10.2} ns per subscriber",
        start.elapsed().as_nanos() as f64 / f64::from(COUNT)
    );
    let mut random = Random(1);
    let start = Instant::now();
    for _ in 0..COUNT {
        let key = random.below(COUNT as usize) as u32;
        index.unsubscribe(&news, &key).expect("subscribed");
        index.subscribe(&news, key, entry());
    }
    println!(
        "unsubscribe + subscribe at random            {:>10.0} operations/s",
        rate(2 * COUNT as usize, start)
    );
}

fn retained(count: usize) -> Retained<[u64; 2]> {
    let mut store = Retained::new();
    for n in 0..count {
        let topic = match n % 50 {
            0 => format!("site/{}/status", n / 50),
            leaf => format!("site/{}/raw/sensor/{leaf}", n / 50),
        };
        store.set(&topic, [1, 2], 16, None);
    }
    store
}

/// Reads all matches of a filter in pages, as SUBSCRIBE does, and measures each page.
fn page_times(store: &Retained<[u64; 2]>, filter: &str, max: usize) {
    let mut times = Histogram::new(3).expect("three digits are valid");
    let (mut found, mut cursor) = (0, None);
    let start = Instant::now();
    loop {
        let page = Instant::now();
        cursor = store.page(filter, cursor.as_ref(), max, 0, |topic, value| {
            black_box((topic, value));
            found += 1;
        });
        record(&mut times, page.elapsed());
        if cursor.is_none() {
            break;
        }
    }
    let total_ms = start.elapsed().as_secs_f64() * 1e3;
    print_times(&format!("{filter}, pages of {max}"), &times);
    println!("    {found} topics in {} pages, {total_ms:.1} ms in all", times.len());
}

fn report_retained() {
    const COUNT: usize = 500_000;
    println!("\n500 000 retained topics (values of 16 bytes)");
    let before = resident_bytes();
    let start = Instant::now();
    let mut store = retained(COUNT);
    println!("set (new topics)                             {:>10.0} /s", rate(COUNT, start));
    println!(
        "memory per topic                             {:>10.0} bytes",
        (resident_bytes() - before) / COUNT as f64
    );
    page_times(&store, "#", 256);
    page_times(&store, "site/+/status", 256);
    page_times(&store, "+/5000/#", 256);
    page_times(&store, "+/+/+/+/none", 256);
    let start = Instant::now();
    for n in 0..COUNT {
        let topic = format!("site/{}/status", n % 10_000);
        store.set(&topic, [3, 4], 16, Some(n as u64));
    }
    println!("set again, with expiry                       {:>10.0} /s", rate(COUNT, start));
    let start = Instant::now();
    let expired = store.next_expired(u64::MAX, usize::MAX, |_| false);
    let removed = expired.iter().filter_map(|topic| store.remove(topic)).count();
    println!(
        "expire                                       {:>10.0} /s ({removed} topics)",
        rate(removed, start)
    );
    drop(store);
    println!(
        "memory still resident after removal          {:>10.1} MB",
        (resident_bytes() - before) / 1e6
    );
}

fn report() {
    report_index("1 000 000 subscriptions, mixed", filter);
    report_index("1 000 000 subscriptions, all exact", |n| {
        format!("site/{}/device/{}/sensor/{}", n % 1000, n % DEVICES, n / DEVICES)
    });
    report_one_filter();
    report_retained();
}

fn small(criterion: &mut Criterion) {
    let mut random = Random(3);
    let exact = filled(100_000, |n| {
        format!("site/{}/device/{}/sensor/{}", n % 1000, n % DEVICES, n / DEVICES)
    });
    let mixed = filled(100_000, filter);
    let tiny = filled(10, |n| format!("fan/{n}/+"));
    let topics: Vec<String> = (0..1024).map(|_| topic(&mut random)).collect();
    let mut index = 0;
    let mut next = move || {
        index = (index + 1) % 1024;
        index
    };
    criterion.bench_function("lookup, 10 filters", |b| b.iter(|| lookup(&tiny, "fan/3/x")));
    criterion.bench_function("lookup, 100 000 exact", |b| {
        b.iter(|| lookup(&exact, &topics[next()]));
    });
    criterion.bench_function("lookup, 100 000 mixed", |b| {
        b.iter(|| lookup(&mixed, &topics[next()]));
    });
    let mut index = mixed;
    let filters: Vec<TopicFilter> = (0..1024).map(|n| parse_filter(&filter(n * 97))).collect();
    criterion.bench_function("unsubscribe + subscribe, 100 000 mixed", |b| {
        b.iter(|| {
            let n = next();
            index.unsubscribe(&filters[n], &(n as u32 * 97));
            index.subscribe(&filters[n], n as u32 * 97, entry());
        });
    });
    let store = retained(50_000);
    criterion.bench_function("retained page of 256, #", |b| {
        b.iter(|| store.page("#", None, 256, 0, |topic, _| _ = black_box(topic)));
    });
    criterion.bench_function("retained page of 256, site/+/status", |b| {
        b.iter(|| store.page("site/+/status", None, 256, 0, |topic, _| _ = black_box(topic)));
    });
}

/// Makes mimalloc release free pages immediately. It reads this variable only at startup, so `main`
/// runs the report in a child process.
const RETURN_PAGES: (&str, &str) = ("MIMALLOC_PURGE_DELAY", "0");

fn main() {
    if !std::env::args().any(|argument| argument == "report") {
        let mut criterion = Criterion::default().configure_from_args();
        small(&mut criterion);
        criterion.final_summary();
    } else if std::env::var(RETURN_PAGES.0).is_ok() {
        report();
    } else {
        let program = std::env::current_exe().expect("a running program has a path");
        let mut command = std::process::Command::new(program);
        let status = command.arg("report").env(RETURN_PAGES.0, RETURN_PAGES.1).status();
        let status = status.expect("the program can start itself");
        assert!(status.success(), "the report failed");
    }
}
