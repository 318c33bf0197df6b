//! Creates the runtime, and turns signals into a reload or a shutdown.

use std::path::PathBuf;

use sluice_telemetry::task;
use tokio::signal::unix::{SignalKind, signal};

use super::deadline::ShutdownDeadline;
use super::reload::ConfigSource;
use super::running::{Broker, MakeBackupSource};
use crate::config::{Config, EngineKind};
use crate::error::BoxError;

/// A busy thread checks sockets and timers after this many turns of tasks. The owners of a cluster's
/// queues take long turns, so Tokio's default of 61 would delay all clients of their node.
const CLUSTER_EVENT_INTERVAL: u32 = 7;

/// Runs the broker until the process receives SIGINT or SIGTERM. Ends the process if the shutdown
/// misses its deadline, and otherwise the caller must end it. `config` was read from `file`, which
/// SIGHUP reads again.
pub fn run(
    config: Config,
    file: Option<PathBuf>,
    backups: MakeBackupSource,
) -> Result<(), BoxError> {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    if let Some(threads) = config.service.worker_threads {
        builder.worker_threads(threads);
    }
    if config.storage.engine == EngineKind::Cluster {
        builder.event_interval(CLUSTER_EVENT_INTERVAL);
    }
    let runtime = builder.enable_all().build()?;
    task::set_exit_on_essential_panic(true);
    let result = runtime.block_on(run_until_signal(config, file, backups));
    // The broker has been dropped, so a task that outlives it may miss one that it waits for. This
    // must not turn a clean shutdown into a failure.
    task::set_exit_on_essential_panic(false);
    // The runtime ends with the process. Shutting it down would wait for threads that wait for
    // Kafka, and make those panic that still use a timer, such as a backup's.
    std::mem::forget(runtime);
    result
}

async fn run_until_signal(
    config: Config,
    file: Option<PathBuf>,
    backups: MakeBackupSource,
) -> Result<(), BoxError> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    // A SIGHUP during startup waits until the broker runs.
    let source = ConfigSource { file, hangup: signal(SignalKind::hangup())? };
    let deadline = &ShutdownDeadline::new(config.service.shutdown_timeout);
    let shutdown = async move {
        let signal = tokio::select! {
            _ = interrupt.recv() => "SIGINT",
            _ = terminate.recv() => "SIGTERM",
        };
        tracing::info!("received {signal}, shutting down");
        deadline.start();
    };
    tokio::pin!(shutdown);
    let broker = tokio::select! {
        biased;
        // This abandons the startup. If storage is already open, the next start recovers it as
        // after a crash.
        () = &mut shutdown => return Ok(()),
        started = Broker::start(config, source, backups) => started?,
    };
    broker.run_until(shutdown, deadline).await
}
