//! Tests for retained Wills that reach the log after messages of the client's next connection.

use std::assert_matches;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use sluice_mqtt::{ClientId, QoS};
use sluice_storage::{
    AppendOutcome, BatchBuilder, Durability, Epoch, MessageKind, MessageRef, MessageView, Position,
    Publisher, Row, Table, TableObserver, pending_append, retained_message, retained_rows_for_put,
};
use sluice_storage_testing::contract::FIRST;

use super::harness::{Harness, settings};

/// Rejects each row that it is asked to accept. The engine asks only about retained Wills.
struct EverythingIsLate;

impl TableObserver for EverythingIsLate {
    fn apply(&self, _: Position, _: &Row) {}

    fn accept(&self, _: Position, _: &Row) -> bool {
        false
    }
}

struct NothingIsLate;

impl TableObserver for NothingIsLate {
    fn apply(&self, _: Position, _: &Row) {}
}

fn message(kind: MessageKind, epoch: u64, payload: &[u8]) -> MessageRef {
    let publisher =
        Publisher { client_id: ClientId::new("p"), incarnation: FIRST, epoch: Epoch::new(epoch) };
    let mut builder = BatchBuilder::new(Arc::new(publisher), 0);
    builder.push(&MessageView {
        kind,
        qos: QoS::AtMostOnce,
        retain: true,
        packet_id: None,
        expiry_s: None,
        topic: "status",
        properties: &[],
        payload,
    });
    MessageRef::new(builder.finish(), 0)
}

async fn retain(engine: &Harness, message: MessageRef) {
    let rows = retained_rows_for_put(&message);
    let (callback, mut pending) = pending_append();
    engine.stores.tables.put(rows, Durability::Durable, callback, 0);
    assert_matches!(pending.outcome().await, AppendOutcome::Stored(_));
}

/// Stores the message `online`, and then a Will of an earlier connection. Returns the payloads in
/// the table after a checkpoint and a crash.
async fn retained_after_will(observer: Arc<dyn TableObserver>, payload: &[u8]) -> Vec<Vec<u8>> {
    let mut engine = Harness::new(settings());
    engine.stores.tables.observe(Table::Retained, observer);
    retain(&engine, message(MessageKind::Publish, 2, b"online")).await;
    retain(&engine, message(MessageKind::Will, 1, payload)).await;
    engine.open_queue().await;
    engine.publish(&["later"]).await;
    engine.route().await;
    engine.checkpoint();
    retained_payloads(&engine.crash())
}

/// Like [`retained_after_will`], but the Will is written and routed while the checkpoint starts:
/// after the checkpoint has read `applied` (the offset up to which the log has been applied), and
/// before it reads the dispatcher's commit.
async fn retained_after_will_during_checkpoint(
    observer: Arc<dyn TableObserver>,
    payload: &[u8],
) -> Vec<Vec<u8>> {
    let mut engine = Harness::new(settings());
    engine.stores.tables.observe(Table::Retained, observer);
    engine.open_queue().await;
    retain(&engine, message(MessageKind::Publish, 2, b"online")).await;
    let before_will = engine.embedded.checkpointer.applied.load(Ordering::Acquire);
    retain(&engine, message(MessageKind::Will, 1, payload)).await;
    engine.publish(&["later"]).await;
    engine.route().await;
    // A test cannot pause the checkpoint between its two reads, so give it the earlier value.
    engine.embedded.checkpointer.applied.store(before_will, Ordering::Release);
    engine.checkpoint();
    retained_payloads(&engine.crash())
}

fn retained_payloads(engine: &Harness) -> Vec<Vec<u8>> {
    let mut values = Vec::new();
    let mut visit = |_: Position, _: &[u8], value: &[u8]| values.push(value.to_vec());
    engine.stores.tables.load(Table::Retained, &mut visit).expect("the table loads");
    let payload_of = |value: Vec<u8>| {
        let message = retained_message(&Bytes::from(value)).expect("the row decodes");
        message.view().payload.to_vec()
    };
    values.into_iter().map(payload_of).collect()
}

/// RET-18: a Will can be late if it is retried, or published again after a crash.
#[tokio::test]
async fn a_late_will_does_not_replace_the_retained_message() {
    let retained = retained_after_will(Arc::new(EverythingIsLate), b"offline").await;
    assert_eq!(retained, [b"online".to_vec()]);
}

/// RET-3, RET-18.
#[tokio::test]
async fn an_empty_will_deletes_the_retained_message_unless_it_is_late() {
    assert!(retained_after_will(Arc::new(NothingIsLate), b"").await.is_empty());
    assert_eq!(retained_after_will(Arc::new(EverythingIsLate), b"").await, [b"online".to_vec()]);
}

/// RET-18: recovery reads the Will from the log again, but the observer does not see it again,
/// because the Will's offset is below the dispatcher's stored commit.
#[tokio::test]
async fn a_will_that_is_rejected_during_a_checkpoint_stays_rejected_after_a_crash() {
    for payload in ["offline", ""] {
        let observer = Arc::new(EverythingIsLate);
        let retained = retained_after_will_during_checkpoint(observer, payload.as_bytes()).await;
        assert_eq!(retained, [b"online".to_vec()], "the Will's payload is {payload:?}");
    }
}

/// WIL-8, WIL-9.
#[tokio::test]
async fn a_will_that_is_accepted_during_a_checkpoint_survives_a_crash() {
    let retained = retained_after_will_during_checkpoint(Arc::new(NothingIsLate), b"offline").await;
    assert_eq!(retained, [b"offline".to_vec()]);
    assert!(retained_after_will_during_checkpoint(Arc::new(NothingIsLate), b"").await.is_empty());
}
