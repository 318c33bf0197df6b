//! Test cases for `TableStore` and `TableObserver`.

use std::sync::Arc;
use std::time::Duration;

use sluice_storage::{AppendOutcome, Durability, Position, Row, Table};

use super::harness::row;
use super::{Factory, Harness, RecordedRows};

/// How long to wait before concluding that nothing arrives.
const SHORT_WAIT: Duration = Duration::from_millis(30);

fn observe(harness: &Harness, table: Table) -> Arc<RecordedRows> {
    let seen = Arc::new(RecordedRows::default());
    harness.stores.tables.observe(table, Arc::<RecordedRows>::clone(&seen));
    seen
}

/// The table's observer receives a row before the `put` completes. Rows of `Table::Retained` are an
/// exception; see [`retained_rows_wait_for_the_consumer`].
pub async fn a_put_is_applied_before_it_completes(factory: &dyn Factory) {
    let mut harness = Harness::new(factory).await;
    let seen = observe(&harness, Table::Sessions);
    for (n, durability) in [Durability::Durable, Durability::Unsynced].into_iter().enumerate() {
        let value = n.to_string();
        let put = vec![row(Table::Sessions, "k", Some(&value))];
        let position = harness.put(put.clone(), durability).await;
        assert_eq!(seen.newest("k"), Some((position, put[0].clone())), "{durability:?}");
    }
    let position = harness.put(vec![row(Table::Sessions, "k", None)], Durability::Durable).await;
    assert_eq!(seen.newest("k"), Some((position, row(Table::Sessions, "k", None))));
}

/// The rows of one put are applied together and in order, each by the observer of its table.
pub async fn rows_of_one_put_are_applied_together(factory: &dyn Factory) {
    let mut harness = Harness::new(factory).await;
    let sessions = observe(&harness, Table::Sessions);
    let settings = observe(&harness, Table::Settings);
    let rows: Vec<Row> = vec![
        row(Table::Sessions, "a", Some("1")),
        row(Table::Settings, "s", Some("2")),
        row(Table::Sessions, "b", Some("3")),
        row(Table::Sessions, "a", Some("4")),
    ];
    let position = harness.put(rows.clone(), Durability::Durable).await;
    let rows_at = |indexes: &[usize]| -> Vec<(Position, Row)> {
        indexes.iter().map(|index| (position, rows[*index].clone())).collect()
    };
    assert_eq!(sessions.rows(), rows_at(&[0, 2, 3]));
    assert_eq!(settings.rows(), rows_at(&[1]));
    harness.crash().await;
    assert_eq!(harness.load(Table::Sessions)["a"], (position, "4".to_owned()));
    assert_eq!(harness.load(Table::Settings)["s"], (position, "2".to_owned()));
}

/// `load` visits the newest row of every key, with its position, after a crash and after a clean
/// restart.
pub async fn load_returns_the_newest_row_of_each_key(factory: &dyn Factory) {
    let mut harness = Harness::new(factory).await;
    let table = Table::Sessions;
    harness.put(vec![row(table, "a", Some("old"))], Durability::Durable).await;
    harness.put(vec![row(table, "gone", Some("x"))], Durability::Durable).await;
    let kept = harness.put(vec![row(table, "kept", Some("y"))], Durability::Durable).await;
    harness.restart().await;
    assert_eq!(harness.load(table).len(), 3);
    let new = harness.put(vec![row(table, "a", Some("new"))], Durability::Durable).await;
    harness.put(vec![row(table, "gone", None)], Durability::Durable).await;
    for round in 0..3 {
        match round {
            0 => {}
            1 => harness.crash().await,
            _ => harness.restart().await,
        }
        let found = harness.load(table);
        assert_eq!(found.len(), 2, "round {round}: deleted rows are not loaded");
        assert_eq!(found["a"], (new, "new".to_owned()), "round {round}");
        assert_eq!(found["kept"], (kept, "y".to_owned()), "round {round}");
        assert!(harness.load(Table::Credentials).is_empty(), "round {round}");
    }
}

/// INV-2: after a restart, replayed messages are routed as they were the first time. `load` returns
/// the subscriptions as of the consumer's commit, and the observer receives later ones in order.
pub async fn subscriptions_are_loaded_as_of_the_last_commit(factory: &dyn Factory) {
    let mut harness = Harness::new(factory).await;
    let table = Table::Subscriptions;
    let rows =
        [("a", Some("1")), ("b", Some("2")), ("a", Some("3")), ("b", None), ("a", Some("4"))];
    let mut puts: Vec<(Position, Row)> = Vec::new();
    for (n, (key, value)) in rows.into_iter().enumerate() {
        let put = row(table, key, value);
        puts.push((harness.put(vec![put.clone()], Durability::Durable).await, put));
        harness.publish(&["between the rows"]).await;
        if n % 2 == 1 {
            harness.drain().await;
            harness.commit("");
        }
        match n {
            0 | 3 => harness.restart().await,
            _ => harness.crash().await,
        }
        let commit = harness.committed.position;
        let found = harness.load(table);
        let (committed, uncommitted): (Vec<_>, Vec<_>) =
            puts.iter().cloned().partition(|(position, _)| *position < commit);
        for key in ["a", "b"] {
            let newest = committed.iter().rev().find(|(_, row)| row.key == key.as_bytes());
            let newest = newest.filter(|(_, row)| row.value.is_some());
            let position = found.get(key).map(|(position, _)| *position);
            assert_eq!(position, newest.map(|(position, _)| *position), "{key} in round {n}");
        }
        assert_eq!(observe(&harness, table).rows(), uncommitted, "round {n}");
    }
}

/// Successive rows with the same key have increasing log positions, even across restarts. A cluster
/// relies on this, because it uses the position of a claim as the connection's epoch.
pub async fn row_positions_increase_across_restarts(factory: &dyn Factory) {
    let mut harness = Harness::new(factory).await;
    let mut last = Position::default();
    for n in 0..8 {
        let durability = if n % 2 == 0 { Durability::Durable } else { Durability::Unsynced };
        let put = vec![row(Table::Sessions, "k", Some("claim"))];
        let position = harness.put(put, durability).await;
        assert!(position > last, "put {n}: {position:?} after {last:?}");
        last = position;
        match n {
            3 => harness.crash().await,
            5 => harness.restart().await,
            _ => {}
        }
    }
}

/// Puts with the same key complete and are applied in the order of the calls, even if some are
/// `Durable` and others `Unsynced`.
pub async fn unsynced_and_durable_rows_of_a_key_keep_their_order(factory: &dyn Factory) {
    let mut harness = Harness::new(factory).await;
    let seen = observe(&harness, Table::Sessions);
    let mut last = 0;
    for n in 0..40 {
        let durability = if n % 3 == 0 { Durability::Durable } else { Durability::Unsynced };
        let put = vec![row(Table::Sessions, "k", Some(&n.to_string()))];
        last = harness.next_append_id();
        harness.stores.tables.put(put, durability, harness.callback(), last);
    }
    let newest = harness.outcomes.stored(last).await;
    let rows = seen.rows();
    let values: Vec<String> = rows
        .iter()
        .filter_map(|(_, row)| row.value.as_ref())
        .map(|value| String::from_utf8_lossy(value).into_owned())
        .collect();
    assert_eq!(values, (0..40).map(|n| n.to_string()).collect::<Vec<_>>());
    assert!(rows.array_windows().all(|[a, b]| a.0 < b.0), "positions increase");
    assert_eq!(rows[39].0, newest);
    let completed = harness.outcomes.all();
    assert!(completed.iter().all(|(_, outcome)| matches!(outcome, AppendOutcome::Stored(_))));
    assert!(completed.array_windows().all(|[a, b]| a.0 < b.0), "puts complete in order");
}

/// Rows of `Table::Retained` are applied when the log consumer has processed everything before
/// them. A new subscriber then receives a message either live or as a retained message, never both.
pub async fn retained_rows_wait_for_the_consumer(factory: &dyn Factory) {
    let mut harness = Harness::new(factory).await;
    let seen = observe(&harness, Table::Retained);
    harness.publish(&["before"]).await;
    let position =
        harness.put(vec![row(Table::Retained, "t", Some("v"))], Durability::Durable).await;
    harness.publish(&["after"]).await;
    assert!(seen.rows().is_empty(), "the message before the row has not been read yet");
    harness.next().await;
    assert!(seen.rows().is_empty(), "the message before the row is still being dispatched");
    harness.drain().await;
    assert!(harness.next_within(SHORT_WAIT).await.is_none());
    assert_eq!(seen.rows(), [(position, row(Table::Retained, "t", Some("v")))]);
    let position = harness.put(vec![row(Table::Retained, "t", None)], Durability::Durable).await;
    assert!(harness.next_within(SHORT_WAIT).await.is_none());
    assert_eq!(seen.newest("t"), Some((position, row(Table::Retained, "t", None))));
}
