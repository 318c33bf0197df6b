//! The contracts of `Logs` and `TableTopics` on a real Kafka that loses its newest records.

use std::assert_matches;
use std::time::{Duration, Instant};

use sluice_cluster_services::{LogId, Read, ReadFrom, Topic};
use sluice_storage::{StorageError, Table};
use sluice_storage_cluster::Kafka;

use crate::kafka_logs::{START, append, next, read_through, settings, text};
use crate::power_cut::{Synced, own_services};
use crate::topics::row;

/// Each log loses two records, and then gets these: fewer, as many, or more.
const LOGS: [(LogId, &str); 3] =
    [(LogId::CONTROL, "x"), (Topic::Publish.partition(0), "xy"), (LogId::RETAINED, "xyz")];
const INTACT: LogId = Topic::Queue.partition(0);

/// Kafka can take minutes to start on a loaded machine.
async fn when_available<T>(
    call: impl AsyncFn() -> Result<T, StorageError>,
) -> Result<T, StorageError> {
    let deadline = Instant::now() + Duration::from_mins(5);
    loop {
        match call().await {
            Err(StorageError::Unavailable(_)) if Instant::now() < deadline => {}
            outcome => return outcome,
        }
    }
}

#[tokio::test]
async fn readers_and_loads_report_a_lost_tail() {
    let services = own_services();
    // The first cluster loses rows of its last save, and the second one the state.
    let clusters = [(); 2].map(|()| Kafka::open(settings(&services)).unwrap());
    let save = async |position| {
        for kafka in &clusters {
            let (mut writer, _) =
                when_available(async || kafka.tables().take_over().await).await.unwrap();
            writer.save(vec![row(Table::Sessions, 1, position)], "state".into()).await.unwrap();
        }
    };
    let logs = clusters[0].logs();
    save(1).await;
    for (log, _) in LOGS {
        append(&*logs, log, "ab").await;
    }
    let synced = Synced::now(&services);
    save(2).await;
    let mut running = Vec::new();
    for log in LOGS.map(|(log, _)| log).into_iter().chain([INTACT]) {
        let mut reader = logs.reader(log, START);
        let records = read_through(&mut *reader, append(&*logs, log, "cd").await).await;
        running.push((reader, records));
    }
    synced.cut_power(&services, |partition| {
        let is = |index: usize, topic: &str| {
            partition.starts_with(&format!("{}{topic}", clusters[index].settings().config.prefix))
        };
        let is_log = is(0, "tbmq.msg.all") && !is(0, "tbmq.msg.all.queue");
        is_log || is(0, "tbmq.client.session") || is(1, "tbmq.sys.state")
    });

    when_available(async || logs.bounds(INTACT).await).await.unwrap();
    let restarted = Kafka::open((**clusters[0].settings()).clone()).unwrap();
    let logs = restarted.logs();
    let (mut intact, _) = running.pop().unwrap();
    let last = append(&*logs, INTACT, "x").await;
    assert_eq!(text(&read_through(&mut *intact, last).await), "x");
    for ((log, later), (running, before)) in LOGS.into_iter().zip(running) {
        let after = |index: usize| logs.reader(log, ReadFrom::After(before[index].position));
        assert_eq!(next(&mut *after(2)).await, Read::TailLost, "{log}");
        let last = append(&*logs, log, later).await;
        for mut reader in [running, after(3)] {
            assert_eq!(next(&mut *reader).await, Read::TailLost, "{log}");
            let records = read_through(&mut *reader, last).await;
            assert_eq!(text(&records), later);
            assert!(records[0].position > before[3].position);
        }
        assert_eq!(text(&read_through(&mut *after(1), last).await), later);
    }
    let unaware = when_available(async || restarted.tables().take_over().await).await.map(drop);
    assert_matches!(unaware, Err(StorageError::Damaged(_)));
    for is_torn in [true, false] {
        for kafka in &clusters {
            assert_eq!(kafka.tables().load().await.unwrap().is_torn, is_torn);
        }
        save(3).await;
    }
}
