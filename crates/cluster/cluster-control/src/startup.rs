//! Loads the saved state, and joins the cluster.

use std::ops::Range;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use sluice_cluster_services::{
    LogId, Logs, NewRecord, ReadFrom, Record, RecordNumber, SavedRow, Services, write,
};
use sluice_storage::{LogIncarnation, LogOffset, StorageError, Table};
use tokio::time::{sleep, timeout};

use crate::losses;
use crate::reader::{ControlReader, Decoded, decode_record, next_records};
use crate::record::{Body, ControlRecord, encode};
use crate::run::Run;
use crate::settings::Settings;
use crate::state::ClusterState;
use crate::tables::{RetainedRows, RetainedTopic, Rows, SavedState};

const JOIN_RETRY_PAUSE: Duration = Duration::from_millis(200);

/// Limits a step that waits for Kafka.
pub(crate) async fn in_time<T>(
    limit: Duration,
    step: impl Future<Output = Result<T, StorageError>>,
) -> Result<T, StorageError> {
    let timed_out = |_| StorageError::Unavailable("timed out waiting for the control log".into());
    timeout(limit, step).await.map_err(timed_out)?
}

pub(crate) async fn load(services: Services, settings: Settings) -> Result<Arc<Run>, StorageError> {
    let (saved, logs) = (services.tables.load().await?, &*services.logs);
    let SavedState { cluster, retained_position, retained_state } = match &saved.state {
        Some(state) => SavedState::decode(state)?,
        None => SavedState::new(in_time(settings.start_timeout, found(logs, &settings)).await?),
    };
    let mut retained =
        RetainedRows { position: retained_position, rows: Vec::new(), state: retained_state };
    let rows = Rows::default();
    for saved in saved.rows {
        match saved.row.table {
            Table::Retained => retained.rows.push(saved),
            _ => rows.set(saved.position, &saved.row),
        }
    }
    let recovered = match saved.is_torn {
        true => recover_rows(logs, &settings, &cluster, &rows).await?,
        false => Vec::new(),
    };
    let retained = RetainedTopic::new(retained);
    let run = Arc::new(Run::new(services, settings, cluster, rows, recovered, retained));
    if saved.is_torn {
        tracing::error!("Kafka has lost part of the table topics; using the control log instead");
        losses::report(&run, LogId::CONTROL, run.position(), run.position());
    }
    Ok(run)
}

/// The state after the first record of the control log. Every node offers such a record.
async fn found(logs: &dyn Logs, settings: &Settings) -> Result<ClusterState, StorageError> {
    // Setting the lowest bit keeps the incarnation from being `NONE`.
    let incarnation = LogIncarnation::new(settings.run.get() | 1);
    let body = Body::Found { incarnation, layout: settings.layout };
    let record = encode(&ControlRecord { run: settings.run, sequence: 0, body });
    write(&*logs.writer(LogId::CONTROL), NewRecord::new(record)).await?;
    let mut reader = logs.reader(LogId::CONTROL, ReadFrom::After(LogOffset::ZERO));
    loop {
        let records = next_records(&mut *reader).await?;
        let Some(first) = records.first() else { continue };
        let Body::Found { incarnation, layout } = decode_record(first)?.record.body else {
            let text = "the control log has records, but the state topic has lost its contents";
            return Err(StorageError::Damaged(text.into()));
        };
        return Ok(ClusterState::new(incarnation, layout, first.position));
    }
}

/// Applies the rows that the control log still has from before the saved state, and returns those
/// that torn table topics lack. The log is kept for longer than a save can be lost.
async fn recover_rows(
    logs: &dyn Logs,
    settings: &Settings,
    state: &ClusterState,
    rows: &Rows,
) -> Result<Vec<SavedRow>, StorageError> {
    let bounds = logs.bounds(LogId::CONTROL).await?;
    let mut reader = logs.reader(LogId::CONTROL, ReadFrom::Number(bounds.first));
    let mut recovered = Vec::new();
    while reader.next_number() < bounds.end.min(RecordNumber::at(state.position()).next()) {
        let records = in_time(settings.start_timeout, next_records(&mut *reader)).await?;
        for stored in records.iter().filter(|stored| stored.position <= state.position()) {
            let Decoded { position, record, time_ms } = decode_record(stored)?;
            let left_at = state.members().by_run(record.run).and_then(|(_, run)| run.left_at);
            if let Body::Rows(new) = record.body
                && left_at.is_none_or(|left_at| position < left_at)
            {
                let (changes, _) = rows.apply(position, time_ms, new, settings.resolve);
                recovered.extend(changes.into_iter().map(|row| SavedRow { position, row }));
            }
        }
    }
    Ok(recovered)
}

/// Reads the log to its end, and joins. Returns the positions that the log has skipped.
pub(crate) async fn join(
    run: &Run,
    reader: &mut ControlReader,
) -> Result<Vec<Range<LogOffset>>, StorageError> {
    let limit = run.settings.start_timeout;
    let mut gaps = Vec::new();
    let end = run.services.logs.bounds(LogId::CONTROL).await?.end;
    while reader.next_number() < end {
        let records = in_time(limit, reader.next()).await?;
        catch_up(run, reader, &records, &mut gaps).await?;
    }
    let mut asking = pin!(in_time(limit, ask_to_join(run)));
    while !reader.has_joined() {
        tokio::select! {
            biased;
            timed_out = &mut asking => timed_out?,
            records = reader.next() => catch_up(run, reader, &records?, &mut gaps).await?,
        }
    }
    Ok(gaps)
}

async fn catch_up(
    run: &Run,
    reader: &mut ControlReader,
    records: &[Record],
    gaps: &mut Vec<Range<LogOffset>>,
) -> Result<(), StorageError> {
    let mut expected = run.position().next();
    for Record { position, .. } in records {
        if *position < expected {
            let text = "the control log is behind the table topics: its topic was recreated";
            return Err(StorageError::Damaged(text.into()));
        }
        gaps.extend((expected < *position).then_some(expected..*position));
        expected = position.next();
    }
    reader.apply_all(records).await
}

/// Asks again after each failure, until the future is dropped.
async fn ask_to_join(run: &Run) -> Result<(), StorageError> {
    loop {
        let join = Body::Join {
            node: run.settings.node.clone(),
            layout: run.layout,
            read_to: run.position(),
        };
        if let Err(error) = run.appender.submit(join).await {
            tracing::debug!(%error, "cannot join the cluster; will retry");
        }
        sleep(JOIN_RETRY_PAUSE).await;
    }
}
