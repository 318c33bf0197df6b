//! Tests retained Wills that reach the log after messages of the client's next connection.

use std::sync::Arc;

use bytes::Bytes;
use sluice_mqtt::{ClientId, QoS};
use sluice_storage::{
    AppendOutcome, BatchBuilder, Durability, Kind, MessageRef, MessageView, Position, Publisher,
    Row, Table, TableObserver, pending_append, retained_message, retained_rows_for_put,
};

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

fn message(kind: Kind, epoch: u64, payload: &[u8]) -> MessageRef {
    let publisher = Publisher { client_id: ClientId::new("p"), incarnation: 1, epoch };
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

/// Stores the message `online`, and then a Will of an earlier connection. Returns the payloads in
/// the table after a checkpoint and a crash.
async fn retained_after_will(observer: Arc<dyn TableObserver>, payload: &[u8]) -> Vec<Vec<u8>> {
    let mut engine = Harness::new(settings());
    engine.stores.tables.observe(Table::Retained, observer);
    for message in [message(Kind::Publish, 2, b"online"), message(Kind::Will, 1, payload)] {
        let rows = retained_rows_for_put(&message);
        let (callback, mut pending) = pending_append();
        engine.stores.tables.put(rows, Durability::Durable, callback, 0);
        assert!(matches!(pending.outcome().await, AppendOutcome::Stored(_)));
    }
    engine.open_queue().await;
    engine.publish(&["later"]).await;
    engine.route().await;
    engine.checkpoint();

    let engine = engine.crash();
    let mut values = Vec::new();
    let mut visit = |_: Position, _: &[u8], value: &[u8]| values.push(value.to_vec());
    engine.stores.tables.load(Table::Retained, &mut visit).expect("the table loads");
    let payload_of = |value: Vec<u8>| {
        let message = retained_message(&Bytes::from(value)).expect("the row decodes");
        message.view().payload.to_vec()
    };
    values.into_iter().map(payload_of).collect()
}

/// RET-18: a Will is late if it is retried, or published again after a crash.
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
