//! While a node starts, its health endpoint and its log output show which service it is waiting
//! for. A long wait is a problem.
#![cfg_attr(
    not(feature = "cluster"),
    allow(dead_code, reason = "only a cluster waits for services")
)]

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use sluice_admin::{Admin, Component, HealthSource, HttpSocket, Info};
use sluice_server::problems::StartupAlarm;
use sluice_storage::StorageError;
use sluice_telemetry::task;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::config::Config;
use crate::error::BoxError;

const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// A temporary HTTP server that reports the node as down while it starts.
pub(super) struct Startup {
    waiting_for: WaitingFor,
    stop: DropGuard,
    server: JoinHandle<StartupAlarm>,
}

/// What a start waits for. The default value serves a command, such as `sluice restore`.
#[derive(Clone, Default)]
pub(crate) struct WaitingFor {
    /// `None`: the node is loading its data.
    text: Arc<Mutex<Option<String>>>,
    is_broker: bool,
}

impl HealthSource for WaitingFor {
    fn components(&self) -> Vec<Component> {
        let waiting_for = self.text.lock().clone();
        let problem = waiting_for.unwrap_or_else(|| "loading stored data".to_owned());
        vec![Component::down("startup", problem)]
    }
}

impl Startup {
    /// Answers health checks until [`Self::finish`].
    pub(super) fn begin(
        socket: &HttpSocket,
        config: &Config,
        info: Info,
    ) -> Result<Self, BoxError> {
        let waiting_for = WaitingFor { is_broker: true, ..WaitingFor::default() };
        let mut alarm = StartupAlarm::new(&config.problems, &config.service.id);
        let admin = Admin::new(socket, &config.admin, info, Arc::new(waiting_for.clone()), None)?;
        let stop = CancellationToken::new();
        let (serve, text) = (admin.run(stop.clone()), Arc::clone(&waiting_for.text));
        let server = task::spawn("startup health", async move {
            tokio::select! {
                biased;
                () = serve => alarm,
                never = alarm.watch(|| text.lock().clone()) => match never {},
            }
        });
        Ok(Self { waiting_for, stop: stop.drop_guard(), server })
    }

    /// Stops answering health checks. New requests wait until the regular HTTP server starts.
    pub(super) async fn finish(self) -> Result<StartupAlarm, BoxError> {
        drop(self.stop);
        Ok(self.server.await?)
    }

    pub(super) fn waiting_for(&self) -> &WaitingFor {
        &self.waiting_for
    }
}

impl WaitingFor {
    pub(super) fn is_broker(&self) -> bool {
        self.is_broker
    }

    /// Shows a text in the health check, and logs it if it is new.
    pub(super) fn report(&self, text: String) {
        if self.text.lock().replace(text.clone()).as_ref() != Some(&text) {
            tracing::info!("{text}");
        }
    }

    /// Connects to a service, retrying until it is available. Fails if the service rejects this
    /// node.
    pub(super) async fn when_available<T, F>(
        &self,
        service: &str,
        open: impl Fn() -> F,
    ) -> Result<T, StorageError>
    where
        F: Future<Output = Result<T, StorageError>>,
    {
        let started = Instant::now();
        let mut had_to_wait = false;
        loop {
            let error = match open().await {
                Err(error @ StorageError::Unavailable(_)) => error,
                opened => {
                    *self.text.lock() = None;
                    if had_to_wait && opened.is_ok() {
                        let seconds = started.elapsed().as_secs_f64();
                        tracing::info!(seconds, "{service} is available");
                    }
                    return opened;
                }
            };
            *self.text.lock() = Some(format!("waiting for {service}: {error}"));
            if !std::mem::replace(&mut had_to_wait, true) {
                tracing::warn!(%error, "waiting for {service}");
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }
}
