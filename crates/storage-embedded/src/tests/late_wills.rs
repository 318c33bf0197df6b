//! Tests retained Wills that reach the log after messages of the client's next connection.

use std::sync::Arc;

use sluice_mqtt::{ClientId, QoS};
use sluice_storage::{
    AppendOutcome, BatchBuilder, Durability, Kind, MessageRef, MessageView, Position, Publisher,
    Row, Table, TableObserver, pending_append, retained_row,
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

fn row(kind: Kind, epoch: u64, payload: &[u8]) -> Row {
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
    retained_row(&MessageRef::new(builder.finish(), 0))
}

/// RET-18: a Will is late if it is retried, or published again after a crash.
#[tokio::test]
async fn a_late_will_does_not_replace_the_retained_message() {
    let mut engine = Harness::new(settings());
    engine.stores.tables.observe(Table::Retained, Arc::new(EverythingIsLate));
    let online = row(Kind::Publish, 2, b"online");
    for row in [online.clone(), row(Kind::Will, 1, b"offline")] {
        let (callback, mut pending) = pending_append();
        engine.stores.tables.put(vec![row], Durability::Durable, callback, 0);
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
    assert_eq!(values, [online.value.expect("not a deletion").to_vec()]);
}
