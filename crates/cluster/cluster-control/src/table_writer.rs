//! Copies rows to the table topics, so that the control log and the retained log can be deleted.
//!
//! The topics never pass the floor, because a starting node must be able to run any dispatcher
//! from its checkpoint, against the tables as they were then.

use std::sync::Arc;
use std::time::Duration;

use sluice_cluster_services::SavedRow;
use sluice_storage::{LogOffset, StorageError};
use tokio::time::{Instant, sleep};

use crate::record::Body;
use crate::run::Run;
use crate::tables::{SavedState, changes};

const INTERVAL: Duration = Duration::from_secs(1);

pub(crate) async fn write_tables(run: Arc<Run>) {
    let mut failures = Failures::default();
    loop {
        sleep(INTERVAL).await;
        if !run.peers.is_table_writer() {
            failures = Failures::default();
            continue;
        }
        match write_while_responsible(&run, &mut failures).await {
            // A starting node recovers lost rows from the control log.
            Err(error @ StorageError::Damaged(_)) => return run.fence(&error.to_string()),
            Err(error) if !run.peers.is_fenced() => failures.add(error.to_string()),
            Err(_) | Ok(()) => {}
        }
    }
}

/// The failures since the last save.
#[derive(Default)]
struct Failures {
    has_failed: bool,
    logged: Option<String>,
}

impl Failures {
    /// One failure is normal. Kafka refuses this writer after another node has had its role, however
    /// briefly, and the next attempt takes over again.
    fn add(&mut self, error: String) {
        if std::mem::replace(&mut self.has_failed, true) && self.logged.as_ref() != Some(&error) {
            tracing::warn!(error, "cannot write the table topics; will retry");
            self.logged = Some(error);
        }
    }
}

async fn write_while_responsible(run: &Run, failures: &mut Failures) -> Result<(), StorageError> {
    // A node with an outdated view must not keep fencing the real writer.
    run.appender.read_back().await?;
    if !run.peers.is_table_writer() {
        return Ok(());
    }
    let (mut writer, saved) = run.services.tables.take_over().await?;
    let mut saved = saved.as_ref().map(SavedState::decode).transpose()?;
    saved.iter().try_for_each(|saved| run.check_layout(saved.cluster.layout()))?;
    // Read all that the earlier writers have saved.
    run.appender.read_back().await?;
    let mut due = Instant::now();
    while run.peers.is_table_writer() {
        let floor = run.floor();
        let (rows, state) = next_save(run, saved.as_ref(), floor);
        let has_advanced =
            saved.as_ref().is_none_or(|saved| saved.up_to().control < state.up_to().control);
        let is_saving = !rows.is_empty() || Instant::now() >= due;
        if is_saving {
            let changes = run.rows.changes_up_to(state.up_to().control);
            changes::append(&*run.services.logs, changes).await?;
            run.rows.forget_changes_up_to(state.up_to().control);
            writer.save(rows, state.encode()).await?;
            *failures = Failures::default();
            run.unsaved.lock().forget_up_to(state.up_to().control);
            run.appender.announce(Body::Saved(state.up_to()));
            (saved, due) = (Some(state), Instant::now() + run.settings.retention / 4);
        }
        // A save has a limited size, so more rows may be waiting.
        if !(is_saving && has_advanced) {
            sleep(INTERVAL).await;
        }
    }
    Ok(())
}

/// The rows and the state that follow `saved`, up to the control position `limit` at most.
pub(crate) fn next_save(
    run: &Run,
    saved: Option<&SavedState>,
    limit: LogOffset,
) -> (Vec<SavedRow>, SavedState) {
    let up_to = saved.map(SavedState::up_to).unwrap_or_default();
    let (mut rows, cluster) = run.unsaved.lock().next_save(up_to.control, limit);
    let (retained_position, retained_state) = match run.retained.changes_after(up_to.retained) {
        Some(changes) => {
            rows.extend(changes.rows);
            (changes.position, changes.state)
        }
        None => (up_to.retained, saved.map(|old| old.retained_state.clone()).unwrap_or_default()),
    };
    (rows, SavedState { cluster, retained_position, retained_state })
}
