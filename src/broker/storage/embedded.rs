//! The storage engine of a single node: one data folder.

use std::fs;
use std::future::pending;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use futures_util::future::LocalBoxFuture;
use sluice_admin::{MeasuredStorage, disk};
use sluice_events::history::{AuditStorage, EVENT_BYTES, EventLogs};
use sluice_server::monitoring::{Archive, DropFile, DropStore};
use sluice_server::problems::STORED_RECORDS;
use sluice_storage::{EventLog, Stores};
use sluice_storage_embedded::{Embedded, EmbeddedSettings, EventFiles, SyncMode};
use sluice_telemetry::running_time;

use super::engine::{Engine, EngineLimits, EngineServices, StoredData, blocking};
use crate::config::Config;
use crate::error::BoxError;

/// Enough for the history of problems, at the typical size of its records.
const PROBLEM_LOG_BYTES: u64 = STORED_RECORDS as u64 * 600;
/// A single node needs only the last record.
const RUN_LOG_BYTES: u64 = 32 << 10;
/// The history and the audit log may each use the size of the volume divided by this.
const EVENTS_VOLUME_DIVISOR: u64 = 32;
/// With fewer workers, they are busier than the log thread, so it sends the acknowledgements itself.
const MANY_WORKERS: usize = 4;

pub(super) async fn open(config: &Config) -> Result<(Box<dyn Engine>, Stores), BoxError> {
    let embedded = &config.storage.embedded;
    let mut settings = EmbeddedSettings::default();
    settings.wal.segment_bytes = embedded.segment_bytes;
    settings.wal.sync = embedded.sync;
    settings.wal.group_commit = embedded.group_commit;
    let runtime = tokio::runtime::Handle::current();
    settings.wal.workers = (runtime.metrics().num_workers() >= MANY_WORKERS).then_some(runtime);
    settings.checkpoint_every = embedded.checkpoint_period;
    settings.drop_when_full = embedded.drop_when_full;
    settings.queue_limit = config.storage.device_queue_messages as u64;
    settings.burst_bytes = config.storage.device_burst_bytes;
    settings.queue_ttl = config.storage.device_message_ttl;
    settings.application_bytes = config.storage.application.bytes;
    settings.application_ttl = config.storage.application.ttl;
    settings.shared_bytes = config.storage.application_shared.bytes;
    settings.shared_ttl = config.storage.application_shared.ttl;
    if embedded.sync == SyncMode::Never {
        tracing::warn!(
            "acknowledged messages can be lost in a power failure (storage.embedded.sync=never)"
        );
    }
    if let Some(bytes) = config.service.memory_bytes {
        settings.fit_memory(bytes);
    }
    let embedded = embedded.clone();
    let open = move || {
        if let Some(bytes) = embedded.usable_bytes() {
            settings.fit_disk(bytes);
        }
        settings.history_min_free_bytes =
            settings.history_min_free_bytes.max(2 * embedded.min_free_bytes);
        last_write_ms(&embedded.path).inspect(|at_ms| running_time::assume_last_run(*at_ms));
        Embedded::open(&embedded.path, settings)
    };
    let (embedded, stores) = blocking(open).await?;
    Ok((Box::new(embedded), stores))
}

/// When the log in this data folder was last changed.
fn last_write_ms(folder: &Path) -> Option<u64> {
    let files = fs::read_dir(folder.join("log")).ok()?;
    let newest = files.filter_map(|file| file.ok()?.metadata().ok()?.modified().ok()).max()?;
    newest.duration_since(UNIX_EPOCH).ok()?.as_millis().try_into().ok()
}

impl Engine for Embedded {
    fn services(&self, config: &Config) -> EngineServices {
        let embedded = &config.storage.embedded;
        let (folder, min_free_bytes) = (embedded.path.clone(), embedded.min_free_bytes);
        EngineServices {
            health: Arc::new(move || {
                (min_free_bytes > 0).then(|| disk(&folder, min_free_bytes)).into_iter().collect()
            }),
            event_logs: event_logs(config),
            problem_log: Arc::new(EventFiles::new(&embedded.path, "problems", PROBLEM_LOG_BYTES)),
            run_log: Arc::new(EventFiles::new(&embedded.path, "runs", RUN_LOG_BYTES)),
            nearly_full_queues: Box::new(self.nearly_full_queues()),
            limits: EngineLimits {
                raise: Box::new(self.limit_raiser()),
                max_packet_bytes: self.max_packet_bytes(),
                topics: None,
            },
            archive: archive(config),
            stored_data: StoredData::Folder(self.backups(&embedded.path)),
            measured_storage: MeasuredStorage::Folder(embedded.path.clone()),
            application_topics: None,
            drop_stats: None,
            node_reports: None,
            // The clients have no other node to move to.
            disconnects_per_second: 0,
        }
    }

    fn fenced(&self) -> LocalBoxFuture<'_, String> {
        Box::pin(pending())
    }

    fn stop(
        self: Box<Self>,
        _timeout: Duration,
        on_step: &dyn Fn(&'static str),
    ) -> LocalBoxFuture<'_, Result<(), BoxError>> {
        Box::pin(async move {
            on_step("writing to disk");
            tokio::task::spawn_blocking(move || Embedded::stop(&self)).await??;
            Ok(())
        })
    }
}

fn archive(config: &Config) -> Archive {
    /// The typical size of one step of the charts.
    const STEP_BYTES: u64 = 128;
    let folder = &config.storage.embedded.path;
    let volume_bytes = config.storage.embedded.volume_bytes.unwrap_or(u64::MAX);
    let max_bytes = volume_bytes / EVENTS_VOLUME_DIVISOR / 2;
    let open = |name, steps: usize| -> Arc<dyn EventLog> {
        Arc::new(EventFiles::new(folder, name, max_bytes.min(steps as u64 * STEP_BYTES)))
    };
    Archive::new(open, DropStore::File(DropFile::new(folder, max_bytes)))
}

fn event_logs(config: &Config) -> EventLogs {
    let folder = &config.storage.embedded.path;
    let volume_bytes = config.storage.embedded.volume_bytes.unwrap_or(u64::MAX);
    let max_bytes = (config.history.max_events as u64 * EVENT_BYTES as u64)
        .min(volume_bytes / EVENTS_VOLUME_DIVISOR);
    let open = |name, divisor: usize| -> Arc<dyn EventLog> {
        Arc::new(EventFiles::new(folder, name, max_bytes / divisor as u64))
    };
    let audit = AuditStorage::open((max_bytes / EVENT_BYTES as u64) as usize, open);
    EventLogs { clients: open("clients", 1), audit }
}
