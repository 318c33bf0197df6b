//! Connects the checks for problems to the parts of this broker.

use std::sync::Arc;

use sluice_accounts::Accounts;
use sluice_events::history::Restores;
use sluice_listener::{CertificateInfo, Certificates, Listeners};
use sluice_server::problems::{Certificate, Checks, DataDisk, Probe, Sources};
use sluice_storage::{EventLog, NearlyFull};
use sluice_telemetry::clock;
use sluice_telemetry::problems::{Finding, ProblemKind};

use super::health::Health;
use super::incomplete_marker::MISSING_IMPORTED_DATA;
use super::node::Node;
use crate::config::{Config, EngineKind};

/// A key is reported for this long before it expires, or for the last quarter of a shorter life.
const KEY_NOTICE_MS: u64 = 7 * 24 * 3600 * 1000;
/// A restore is reported for this long after the first start.
const RESTORE_NOTICE_MS: u64 = 3600 * 1000;

pub(super) fn checks(
    config: &Config,
    node: &Node,
    health: &Health,
    listeners: &Listeners,
    certificates: Certificates,
    queues: Probe<NearlyFull>,
    run_log: Arc<dyn EventLog>,
) -> Checks {
    let embedded = &config.storage.embedded;
    let disk = DataDisk { folder: embedded.path.clone(), min_free_bytes: embedded.min_free_bytes };
    let (health, accounts) = (health.clone(), Arc::clone(node.accounts()));
    let import = node.lacks_imported_data().then(incomplete_import);
    let (quotas, window) = (Arc::clone(node.sessions().quotas()), config.problems.window);
    let restores = Arc::clone(&node.sessions().history().restores);
    let sources = Sources {
        history: Arc::clone(node.sessions().history()),
        run_log,
        has_rejoined: sluice_platform::has_restarted(),
        sessions: Arc::clone(node.sessions().views()),
        subscriptions: Arc::clone(node.subscriptions()),
        rules: Arc::clone(node.sessions().rules()),
        integrations: Arc::clone(node.integrations()),
        health: Box::new(move || health.problems()),
        queues,
        certificates: Box::new(move || certificates.list().into_iter().map(certificate).collect()),
        connections: Box::new(listeners.connection_usage()),
        disk: (config.storage.engine == EngineKind::Embedded).then_some(disk),
        others: Box::new(move || {
            let found = [import.clone(), weak_passwords(&accounts), expiring_keys(&accounts)];
            let found = found.into_iter().flatten().chain(recent_restore(&restores));
            found.chain(quotas.findings(window)).collect()
        }),
    };
    Checks::new(&config.problems, sources)
}

fn certificate(
    CertificateInfo { section, not_before, not_after, .. }: CertificateInfo,
) -> Certificate {
    Certificate { listener: section, not_before, not_after }
}

fn incomplete_import() -> Finding {
    Finding::new(
        ProblemKind::ImportIncomplete,
        MISSING_IMPORTED_DATA,
        "the clients whose data was not imported",
        "Stop Sluice, and repeat `sluice import` with `--overwrite`, unless imported clients have \
         connected since: they would receive their messages twice. To do without the rest, silence \
         this problem.",
    )
}

fn recent_restore(restores: &Restores) -> Option<Finding> {
    let restore = restores.all().pop()?;
    (clock::wall_ms() < restore.started_ms? + RESTORE_NOTICE_MS).then(|| {
        Finding::new(
            ProblemKind::DataRestored,
            format!("{restore}, which discarded all later messages and changes"),
            "the clients that sent or awaited messages between these times",
            "Redo the changes that the backup lacks, especially revoked credentials and blocks. \
             This problem clears after an hour.",
        )
    })
}

/// Names no account, because viewers can read problems.
fn weak_passwords(accounts: &Accounts) -> Option<Finding> {
    (accounts.weak_administrator_passwords() > 0).then(|| {
        Finding::new(
            ProblemKind::WeakPassword,
            "an administrator's password is easy to guess",
            "all clients and their messages",
            "Set a longer password. `sluice ctl accounts list` shows which account it is.",
        )
    })
}

/// Likewise names no key.
fn expiring_keys(accounts: &Accounts) -> Option<Finding> {
    let (keys, now_ms) = (accounts.api_keys(), clock::wall_ms());
    let is_expiring = keys.iter().any(|(key, _)| {
        key.expires_ms().is_some_and(|expires_ms| {
            let notice_ms = KEY_NOTICE_MS.min(expires_ms.saturating_sub(key.created_ms()) / 4);
            (now_ms..now_ms + notice_ms).contains(&expires_ms)
        })
    });
    is_expiring.then(|| {
        Finding::new(
            ProblemKind::ApiKeyExpiry,
            "an API key expires soon",
            "the scripts that use it",
            "Give the scripts a new key, and delete the old one. `sluice ctl api-keys list` shows \
             which it is.",
        )
    })
}
