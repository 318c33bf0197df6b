//! Routine work does not grow with the number of queues.

use sluice_storage::{AppendOutcome, Durability, QueueKey, Row, Table};
use sluice_storage_io::{Database, Space};
use sluice_storage_testing::contract::{FIRST, device_queue};

use super::harness::{Harness, settings};
use crate::queue::records::read_queue;
use crate::queues::RECOVERED_PER_CHECKPOINT;

fn fleet(size: usize) -> Vec<QueueKey> {
    (0..size).map(|number| device_queue(&format!("device-{number}"))).collect()
}

async fn give_each_a_message(engine: &mut Harness, fleet: &[QueueKey], text: &str) {
    for queue in fleet {
        engine.queue = queue.clone();
        engine.publish(&[text]).await;
        engine.route().await;
    }
    engine.checkpoint();
}

/// Replaces the log several times. Returns the number of the database's scans meanwhile.
async fn other_traffic(engine: &mut Harness) -> u64 {
    engine.queue = device_queue("nobody");
    let before = engine.database.scans();
    for _ in 0..20 {
        engine.publish(&[&"x".repeat(10_000)]).await;
        engine.route().await;
        engine.checkpoint();
    }
    engine.database.scans() - before
}

/// IN-8: each queue has messages before and after the traffic, and in the last round only before.
#[tokio::test]
async fn removing_a_segment_reads_only_the_queues_of_its_messages() {
    const QUEUES: u64 = 200;
    let mut settings = settings();
    settings.max_log_bytes = 1 << 20;
    let (mut engine, fleet) = (Harness::new(settings), fleet(QUEUES as usize));
    for queue in &fleet {
        engine.stores.queues.session.open(queue, FIRST).await.expect("opens");
    }
    for text in ["first", "second"] {
        give_each_a_message(&mut engine, &fleet, text).await;
        other_traffic(&mut engine).await;
    }
    engine.settings.max_log_bytes = 20 << 10;
    // Each message is found once to copy it, and once as the next one of its queue.
    for most in [5 * QUEUES, QUEUES / 2] {
        engine = engine.crash();
        let scans = other_traffic(&mut engine).await;
        assert!(scans < most, "{scans} scans");
        assert!(engine.embedded.checkpointer.wal.segments().len() <= 3);
    }
    for queue in fleet {
        engine.queue = queue;
        assert_eq!(engine.read().await, [(1, "first".into()), (2, "second".into())]);
    }
}

/// The queues whose records say that nothing more was sent.
fn stored_as_exact(engine: &Harness) -> usize {
    let mut count = 0;
    let mut visit = |_: &[u8], record: &[u8]| {
        count += usize::from(read_queue(record)?.0.sent_below_exact);
        Ok(true)
    };
    engine.database.scan(Space::Queues, &[], &[], &mut visit).expect("scans");
    count
}

#[tokio::test]
async fn recovery_is_spread_over_checkpoints_and_survives_a_shutdown() {
    let (engine, fleet) = (Harness::new(settings()), fleet(3 * RECOVERED_PER_CHECKPOINT));
    for queue in &fleet {
        engine.stores.queues.session.open(queue, FIRST).await.expect("opens");
        engine.embedded.checkpointer.queues.close(queue, FIRST, 1);
    }
    engine.checkpoint();
    assert_eq!(stored_as_exact(&engine), fleet.len());
    let engine = engine.crash();
    engine.embedded.stop().expect("stops");
    assert!(stored_as_exact(&engine) >= fleet.len() - RECOVERED_PER_CHECKPOINT);
    let engine = engine.crash();
    (0..4).for_each(|_| engine.checkpoint());
    assert_eq!(stored_as_exact(&engine), 0);
}

#[tokio::test]
async fn unsaved_retained_messages_leave_room_for_sessions() {
    let mut settings = settings();
    settings.max_unsaved_row_bytes = 100_000;
    let mut engine = Harness::new(settings);
    engine.database.fail(true);
    let mut is_stored = async |table| {
        engine.last_append_id += 1;
        let id = engine.last_append_id;
        let row = Row { table, key: id.to_string().into(), value: Some("v".repeat(500).into()) };
        engine.stores.tables.put(vec![row], Durability::Durable, engine.outcomes.clone(), id);
        engine.outcomes.outcome(id).await != AppendOutcome::NotStored
    };
    while is_stored(Table::Retained).await {}
    for _ in 0..20 {
        assert!(is_stored(Table::Sessions).await);
    }
}
