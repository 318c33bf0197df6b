//! Runs one reload at a time, and reports its outcome.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use sluice_admin::{ReloadReport, ReloadRequest};
use sluice_events::history::{AuditEntry, AuditKind, History};
use sluice_listener::Certificates;
use sluice_security::Security;
use sluice_telemetry::problems::{self, Finding, ProblemKind};
use tokio::signal::unix::Signal;
use tokio::sync::mpsc;

use super::live_settings::LiveSettings;
use crate::broker::node::Node;
use crate::config::{self, LoadedConfig};

/// Where the configuration came from, and the signal to read it again.
pub(crate) struct ConfigSource {
    pub(crate) file: Option<PathBuf>,
    pub(crate) hangup: Signal,
}

pub(crate) struct Reloader {
    source: ConfigSource,
    settings: Arc<LiveSettings>,
    certificates: Certificates,
    security: Arc<Security>,
    history: Arc<History>,
}

impl Reloader {
    pub(crate) fn new(
        source: ConfigSource,
        settings: LiveSettings,
        certificates: Certificates,
        node: &Node,
    ) -> Self {
        let security = Arc::clone(node.security());
        let history = Arc::clone(node.sessions().history());
        Self { source, settings: Arc::new(settings), certificates, security, history }
    }

    /// Reloads after each SIGHUP, and for each request from the REST API.
    pub(crate) async fn run(mut self, mut requests: mpsc::Receiver<ReloadRequest>) {
        loop {
            tokio::select! {
                Some(()) = self.source.hangup.recv() => {
                    tracing::info!("received SIGHUP, reloading");
                    let report = self.reload().await;
                    let applied = report.applied.join(", ");
                    let entry = AuditEntry::new("(SIGHUP)", None, report.action(), &applied);
                    self.history.audit.record(AuditKind::Change, entry);
                }
                Some(reply) = requests.recv() => drop(reply.send(self.reload().await)),
                else => return,
            }
        }
    }

    async fn reload(&self) -> ReloadReport {
        // The listeners report this problem themselves, because they also notice new files.
        let certificates = self.certificates.clone();
        let refused = blocking(move || certificates.reload()).await.err().unwrap_or_default();

        let mut report = self.reload_settings().await;
        let are_settings_refused = !report.errors.is_empty();
        report.errors.retain(|error| !refused.contains(error));
        report_failure("configuration file", &report.errors);
        if are_settings_refused && report.errors.is_empty() {
            report.errors.push("the configuration file names an unusable TLS file".into());
        }
        report.errors.extend(refused);

        let loaded = self.security.credentials_file.load().await;
        let error = loaded.as_ref().err().map(ToString::to_string);
        report.notes.extend(loaded.unwrap_or_default());
        report_failure("credentials file", error.as_slice());
        report.errors.extend(error);

        for error in &report.errors {
            tracing::warn!(error, "cannot reload a file, keeping its previous version");
        }
        tracing::info!(
            applied = report.applied.join(","),
            needs_restart = report.needs_restart.join(","),
            errors = report.errors.len(),
            "reload complete"
        );
        report
    }

    async fn reload_settings(&self) -> ReloadReport {
        let file = self.source.file.clone();
        let loaded = match blocking(move || read_again(file.as_deref())).await {
            Ok(Some(loaded)) => loaded,
            Ok(None) => return ReloadReport::default(),
            Err(errors) => return ReloadReport { errors, ..ReloadReport::default() },
        };
        for warning in &loaded.warnings {
            tracing::warn!("configuration: {warning}");
        }
        let settings = Arc::clone(&self.settings);
        let report = blocking(move || Ok(settings.update(loaded.config))).await;
        let report =
            report.unwrap_or_else(|errors| ReloadReport { errors, ..ReloadReport::default() });
        let advice = "Restart the node, or undo the change and run `sluice ctl reload`.";
        let finding = (!report.needs_restart.is_empty()).then(|| {
            Finding::new(
                ProblemKind::RestartNeeded,
                format!("changed settings need a restart: {}", report.needs_restart.join(", ")),
                "the node, which still uses the previous values",
                report.notes.iter().fold(advice.to_owned(), |text, note| format!("{text} {note}")),
            )
        });
        problems::replace(ProblemKind::RestartNeeded, finding);
        report
    }
}

/// Returns `None` if the configuration came from a pipe. A second read would find it empty, and
/// reset all settings.
fn read_again(file: Option<&Path>) -> Result<Option<LoadedConfig>, Vec<String>> {
    if file.is_some_and(|file| file.metadata().is_ok_and(|metadata| !metadata.is_file())) {
        return Ok(None);
    }
    config::load_for_process(file).map(Some).map_err(|errors| errors.0)
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Vec<String>> + Send + 'static,
) -> Result<T, Vec<String>> {
    tokio::task::spawn_blocking(work).await.map_err(|error| vec![error.to_string()])?
}

fn report_failure(file: &str, errors: &[String]) {
    let Some(error) = errors.first() else {
        return problems::clear(ProblemKind::ReloadFailed, file);
    };
    let finding = Finding::new(
        ProblemKind::ReloadFailed,
        format!("cannot reload the {file}: {error}"),
        "the node, which uses the previous version, and may not start with this one",
        "Correct the file, and run `sluice ctl reload`.",
    );
    problems::raise(finding.about(file));
}
