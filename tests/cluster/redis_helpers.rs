//! Helpers for tests of queues in Redis.

use std::sync::Arc;
use std::time::{Duration, Instant};

use sluice_mqtt::{ClientId, Delivery, PacketId, QoS};
use sluice_storage::{
    Epoch, LogIncarnation, LogOffset, MessageRef, PacketIdRange, Position, QueueAppend,
    QueueAppender, QueueEntry, QueueKey, QueueReader, SourceId, StorageError,
};
use sluice_storage_testing::contract::{FIRST, batch_of, text};

pub(crate) const TIMEOUT: Duration = Duration::from_secs(15);

/// The epochs of three successive connections of a client.
pub(crate) const FIRST_EPOCH: Epoch = Epoch::new(7);
pub(crate) const SECOND_EPOCH: Epoch = Epoch::new(8);
pub(crate) const THIRD_EPOCH: Epoch = Epoch::new(9);

/// The queue key of a DEVICE client.
pub(crate) fn device_queue(id: &str) -> QueueKey {
    QueueKey::Device(ClientId::new(id))
}

pub(crate) fn at(offset: u64) -> Position {
    Position { partition: 3, offset: LogOffset::new(offset) }
}

/// An append of one message, which comes from the record at `offset` in the publish log.
pub(crate) fn copy(queue: &QueueKey, offset: u64, payload: &str) -> QueueAppend {
    let message = MessageRef::new(batch_of("publisher", &[payload], None), 0);
    let entry = QueueEntry {
        source: SourceId { incarnation: LogIncarnation::new(5), position: at(offset), index: 0 },
        message,
        delivery: Delivery { qos: QoS::ExactlyOnce, retain: false },
        subscription_ids: Arc::from([]),
        expires_at_ms: None,
        group: None,
    };
    QueueAppend { queue: queue.clone(), incarnation: FIRST, entries: vec![entry] }
}

pub(crate) fn id_range(first_seq: u64, first_id: u16, count: u16) -> PacketIdRange {
    PacketIdRange { first_seq, first_id: PacketId::new(first_id).unwrap(), count }
}

/// All messages of a queue: sequence number, payload, and whether PUBREC has arrived.
pub(crate) async fn all(queues: &dyn QueueReader, queue: &QueueKey) -> Vec<(u64, String, bool)> {
    try_all(queues, queue).await.unwrap()
}

/// Like [`all`], but returns the error if a read fails.
pub(crate) async fn try_all(
    queues: &dyn QueueReader,
    queue: &QueueKey,
) -> Result<Vec<(u64, String, bool)>, StorageError> {
    let (mut after, mut found) = (0, Vec::new());
    loop {
        let page = queues.read(queue, FIRST, after, 50, 1 << 20).await?;
        let Some(last) = page.messages.last() else { return Ok(found) };
        after = last.seq;
        found.extend(
            page.messages.iter().map(|entry| (entry.seq, text(&entry.message), entry.has_pubrec)),
        );
    }
}

pub(crate) async fn texts(queues: &dyn QueueReader, queue: &QueueKey) -> Vec<String> {
    try_texts(queues, queue).await.unwrap()
}

/// Like [`texts`], but returns the error if a read fails.
pub(crate) async fn try_texts(
    queues: &dyn QueueReader,
    queue: &QueueKey,
) -> Result<Vec<String>, StorageError> {
    Ok(try_all(queues, queue).await?.into_iter().map(|entry| entry.1).collect())
}

/// Repeats a call while Redis is unavailable.
pub(crate) async fn retry<T>(
    description: &str,
    mut call: impl AsyncFnMut() -> Result<T, StorageError>,
) -> T {
    let start = Instant::now();
    loop {
        match call().await {
            Ok(found) => return found,
            Err(error) => assert!(start.elapsed() < TIMEOUT, "{description}: {error}"),
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Waits for a condition.
pub(crate) async fn wait_until(description: &str, mut condition: impl AsyncFnMut() -> bool) {
    let start = Instant::now();
    while !condition().await {
        assert!(start.elapsed() < TIMEOUT, "timed out waiting for {description}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Appends records one by one, retrying while Redis is unavailable.
pub(crate) async fn append(queues: &dyn QueueAppender, records: &[QueueAppend]) {
    for record in records {
        retry("an append", async || queues.append(vec![record.clone()]).await).await;
    }
}

/// One append for each offset in `from..to`, to the queues in turn. The payload is the offset.
pub(crate) fn records(queues: &[QueueKey], from: u64, to: u64) -> Vec<QueueAppend> {
    let queue = |offset: u64| &queues[offset as usize % queues.len()];
    (from..to).map(|offset| copy(queue(offset), offset, &offset.to_string())).collect()
}

/// The payloads that queue `number` gets when `records` distributes `0..end` over `queues` queues.
pub(crate) fn expected(number: u64, queues: u64, end: u64) -> Vec<String> {
    (0..end).filter(|offset| offset % queues == number).map(|offset| offset.to_string()).collect()
}
