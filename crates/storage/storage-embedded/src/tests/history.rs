//! The message history, and the facts about its messages.

use std::assert_matches;
use std::sync::Arc;

use sluice_storage::facts::{QueueFate, RowSpan, RowState, Want};
use sluice_storage::{
    Cursor, Durability, HistoryError, HistoryPolicy, PastMessage, Row, Seek, Selector, Table,
    pending_append,
};
use sluice_storage_io::{Database, Space};
use sluice_storage_testing::contract::{FIRST, batch_of, text};
use sluice_telemetry::DropReason;

use super::harness::{Harness, settings};
use crate::EmbeddedSettings;

const MIB: u64 = 1 << 20;

fn keep(engine: &Harness, max_bytes: u64) {
    let (enabled, max_age_ms, excluded) = (max_bytes > 0, u64::MAX, Vec::new());
    engine.stores.history.set_policy(HistoryPolicy {
        enabled,
        max_age_ms,
        max_bytes,
        excluded,
        ..HistoryPolicy::default()
    });
    engine.checkpoint();
}

fn with_history(settings: EmbeddedSettings, max_bytes: u64) -> Harness {
    let engine = Harness::new(settings);
    keep(&engine, max_bytes);
    engine
}

/// Publishes and routes batches of three numbered messages, which have about 100 kB together.
async fn fill(engine: &mut Harness, batches: std::ops::Range<usize>) {
    for batch in batches {
        let texts = [0, 1, 2].map(|index| format!("{}{}", batch * 3 + index, " ".repeat(33_000)));
        engine.publish(&texts.each_ref().map(String::as_str)).await;
        engine.route().await;
        engine.checkpoint();
    }
}

async fn read_from(engine: &Harness, mut cursor: Cursor) -> Result<Vec<PastMessage>, HistoryError> {
    let (all, mut found): (Selector, _) = (Arc::new(|_, _| true), Vec::new());
    loop {
        let step = engine.stores.history.read(&cursor, None, &all).await?;
        found.extend(step.messages);
        cursor = step.next;
        if step.is_last {
            return Ok(found);
        }
    }
}

async fn read_all(engine: &Harness) -> Vec<PastMessage> {
    read_from(engine, engine.stores.history.seek(Seek::Oldest).await.unwrap()).await.unwrap()
}

fn numbers(messages: &[PastMessage]) -> Vec<usize> {
    let number = |past: &PastMessage| text(&past.message).split(' ').next()?.parse().ok();
    messages.iter().map(|past| number(past).unwrap()).collect()
}

#[tokio::test(start_paused = true)]
async fn cursors_work_in_both_directions_after_a_power_failure() {
    let mut engine = with_history(settings(), 8 * MIB);
    fill(&mut engine, 0..12).await;
    let before = read_all(&engine).await;
    // No checkpoint covers this one.
    engine.publish(&["36"]).await;
    let mut engine = engine.crash();
    keep(&engine, 8 * MIB);
    fill(&mut engine, 13..14).await;
    let history = &engine.stores.history;
    let mut cursor = history.seek(Seek::End).await.unwrap();
    cursor.move_after(before[25].id);
    let later = read_from(&engine, cursor.clone()).await.unwrap();
    assert_eq!(numbers(&later), Vec::from_iter((26..37).chain(39..42)));
    let (all, mut earlier): (Selector, _) = (Arc::new(|_, _| true), Vec::new());
    loop {
        let step = history.read_back(&cursor, None, &all).await.unwrap();
        earlier.extend(numbers(&step.messages));
        cursor = step.next;
        if step.is_last {
            break;
        }
    }
    assert_eq!(earlier, Vec::from_iter((0..26).rev()));
    assert_eq!(numbers(history.message(before[7].id).await.unwrap().as_slice()), [7]);
}

#[tokio::test(start_paused = true)]
async fn the_size_limit_overtakes_a_cursor_and_frees_the_disk() {
    let mut engine = with_history(settings(), MIB);
    let cursor = engine.stores.history.seek(Seek::Oldest).await.unwrap();
    fill(&mut engine, 0..30).await;
    assert_matches!(read_from(&engine, cursor).await, Err(HistoryError::Gone));
    let kept = numbers(&read_all(&engine).await);
    assert_eq!(kept, Vec::from_iter(kept[0]..90));
    assert!((12..=32).contains(&kept.len()), "{kept:?}");
    assert!(engine.embedded.checkpointer.wal.segments().len() <= 12);

    keep(&engine, 0);
    assert_matches!(engine.stores.history.kept().await, Err(HistoryError::Off));
    assert_eq!(engine.database.bytes(Space::Entries), 0);
    assert_eq!(engine.embedded.checkpointer.wal.segments().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_reader_at_the_start_of_a_full_history_has_a_head_start() {
    let mut engine = with_history(settings(), 8 * MIB);
    fill(&mut engine, 0..100).await;
    let oldest = read_all(&engine).await.swap_remove(0);
    let cursor = engine.stores.history.seek(Seek::Oldest).await.unwrap();
    fill(&mut engine, 100..108).await;
    assert_matches!(engine.stores.history.message(oldest.id).await, Err(HistoryError::Gone));
    let first = numbers(&[oldest])[0];
    assert!(numbers(&read_all(&engine).await)[0] > first);
    assert_eq!(numbers(&read_from(&engine, cursor).await.unwrap()), Vec::from_iter(first..324));
    assert!(engine.stores.history.kept().await.unwrap().bytes.unwrap() <= 8 * MIB);
}

#[tokio::test(start_paused = true)]
async fn history_gives_way_before_the_disk_is_full() {
    let mut settings = settings();
    settings.fit_disk(6 * MIB);
    let mut engine = with_history(settings, 100 * MIB);
    engine.disk.limit_space(Some(6 * MIB));
    fill(&mut engine, 0..80).await;
    let kept = engine.stores.history.kept().await.unwrap().bytes.unwrap();
    assert!((MIB..=3 * MIB).contains(&kept), "{kept}");
}

#[tokio::test(start_paused = true)]
async fn damage_shortens_the_history_but_a_wrong_cursor_does_not() {
    let mut engine = with_history(settings(), 8 * MIB);
    fill(&mut engine, 0..12).await;
    let oldest = engine.stores.history.seek(Seek::Oldest).await.unwrap();
    let offset = oldest.places()[0].0;
    let wrong = Cursor::new(oldest.incarnation(), vec![(offset + 64, 0)]);
    assert_matches!(read_from(&engine, wrong).await, Err(HistoryError::Gone));
    assert_eq!(read_all(&engine).await.len(), 36);
    engine.disk.damage(&format!("{:016x}.wal", offset.get()), 9000);
    assert_matches!(read_from(&engine, oldest).await, Err(HistoryError::Gone));
    assert_eq!(numbers(&read_all(&engine).await), Vec::from_iter(18..36));
}

#[tokio::test(start_paused = true)]
async fn a_torn_frame_is_skipped_unless_it_was_durable() {
    for (durability, expected) in
        [(Durability::Unsynced, Some(vec![0, 2, 3])), (Durability::Durable, None)]
    {
        let mut engine = with_history(settings(), 8 * MIB);
        let base = engine.publish(&["0"]).await.offset;
        for text in [&format!("1{}", " ".repeat(8000)), "2", "3"] {
            let (callback, mut pending) = pending_append();
            engine.stores.log.append(batch_of("p", &[text], None), durability, callback, 0);
            pending.outcome().await;
        }
        engine.route().await;
        engine.checkpoint();
        let Harness { disk, database, embedded, .. } = engine;
        drop(embedded);
        disk.damage(&format!("{:016x}.wal", base.get()), 6000);
        let engine = Harness::with_storage(disk, database, settings());
        keep(&engine, 8 * MIB);
        let oldest = engine.stores.history.seek(Seek::Oldest).await.unwrap();
        assert_eq!(read_from(&engine, oldest).await.ok().map(|all| numbers(&all)), expected);
    }
}

async fn put(engine: &Harness, key: &'static str, value: &'static str, durability: Durability) {
    let row = Row { table: Table::Sessions, key: key.into(), value: Some(value.into()) };
    let (callback, mut pending) = pending_append();
    engine.stores.tables.put(vec![row], durability, callback, 0);
    pending.outcome().await;
}

/// The values of the sessions table at the time of the newest message.
async fn sessions(engine: &Harness) -> Vec<RowState> {
    let message = read_all(engine).await.pop().unwrap();
    let inquiry = engine.stores.facts.inquire([message].into()).await.unwrap();
    let offset = inquiry.matched_at(0).unwrap();
    let span = RowSpan::new(offset, offset);
    let rows = inquiry.rows(Table::Sessions, span, Arc::new(|_| Want::IfPresent)).await.unwrap();
    rows.rows.into_iter().map(|row| row.then).collect()
}

#[tokio::test(start_paused = true)]
async fn rows_that_are_older_than_the_history_are_known() {
    let present = |value: &'static str| RowState::Present(value.into());
    let mut engine = Harness::new(settings());
    put(&engine, "a", "before the history", Durability::Durable).await;
    engine.route().await;
    keep(&engine, MIB);
    put(&engine, "b", "unsynced", Durability::Unsynced).await;
    fill(&mut engine, 0..15).await;
    put(&engine, "a", "new", Durability::Durable).await;
    let mut engine = engine.crash();
    keep(&engine, MIB);
    assert_eq!(sessions(&engine).await, ["before the history", "unsynced"].map(present));
    // First the restart is among the changes, and then it has moved into the base.
    for batches in [1, 15] {
        fill(&mut engine, 0..batches).await;
        assert_eq!(sessions(&engine).await, [present("new")]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_history_survives_an_early_power_failure() {
    let sync_every = std::time::Duration::MAX;
    let mut engine = with_history(EmbeddedSettings { sync_every, ..settings() }, MIB);
    engine.stores.history.prepare().await.unwrap();
    engine.publish(&["1"]).await;
    let mut engine = engine.crash();
    keep(&engine, MIB);
    engine.route().await;
    assert_eq!(numbers(&read_all(&engine).await), [1]);
}

/// One letter for each message.
async fn fates(engine: &Harness) -> String {
    let (messages, mut letters) = (read_all(engine).await, String::new());
    let copies =
        (0..messages.len()).map(|message| (message, engine.queue.clone(), FIRST)).collect();
    let inquiry = engine.stores.facts.inquire(messages.into()).await.unwrap();
    for fate in inquiry.queued(copies).await.unwrap() {
        letters.push(match fate {
            QueueFate::Waiting => 'w',
            QueueFate::Consumed { .. } => 'c',
            QueueFate::Dropped { reason: DropReason::QueueLimitExceeded, .. } => 'l',
            QueueFate::Dropped { reason: DropReason::SessionEnded, .. } => 'e',
            QueueFate::Dropped { .. } | QueueFate::Unknown(_) => '?',
        });
    }
    letters
}

#[tokio::test(start_paused = true)]
async fn each_copy_has_its_fate_after_the_queue_is_gone() {
    let mut engine = with_history(EmbeddedSettings { queue_limit: 5, ..settings() }, MIB);
    engine.open_queue().await;
    fill(&mut engine, 0..1).await;
    engine.stores.queues.session.ack(&engine.queue, FIRST, &[1], 2);
    fill(&mut engine, 1..3).await;
    engine.stores.queues.session.ack(&engine.queue, FIRST, &[6], 7);
    assert_eq!(fates(&engine).await, "clllwcwww");
    let mut engine = engine.crash();
    keep(&engine, MIB);
    assert_eq!(fates(&engine).await, "clllwcwww");
    engine.stores.queues.session.remove(&engine.queue, FIRST);
    fill(&mut engine, 3..4).await;
    assert_eq!(fates(&engine).await, "cllleceeeeee");
}
