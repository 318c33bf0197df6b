//! Things that run out: disk space, memory, connections, sessions, and certificates.

use std::path::PathBuf;

use sluice_telemetry::problems::{Finding, ProblemKind};
use sluice_telemetry::{ListenerKind, RejectReason, clock, metrics};

use super::timing::{Growth, Levels};
use super::words::{count, megabytes};
use crate::problems::config::Config;

const DAY_S: u64 = 24 * 3600;
/// A certificate should have been renewed this long before it expires. A short-lived one has until
/// the last quarter of its life, because automatic renewal usually begins in the last third.
const RENEW_BEFORE_S: u64 = 21 * DAY_S;

/// A listener's certificate. Times are in seconds since the Unix epoch.
pub struct Certificate {
    pub listener: String,
    pub not_before: u64,
    pub not_after: u64,
}

pub struct DataDisk {
    pub folder: PathBuf,
    /// With less free space, the node is not ready.
    pub min_free_bytes: u64,
}

pub(super) struct Resources {
    config: Config,
    levels: Levels,
    refusals: [Growth; 4],
}

impl Resources {
    pub(super) fn new(config: &Config) -> Self {
        Self { config: config.clone(), levels: Levels::default(), refusals: Default::default() }
    }

    pub(super) fn disk(&mut self, disk: &DataDisk) -> Option<Finding> {
        let free = rustix::fs::statvfs(&disk.folder).map(|s| s.f_bavail.saturating_mul(s.f_frsize));
        metrics::set_disk_free_bytes(free.ok());
        let wanted = self.config.disk_free_bytes.max(disk.min_free_bytes);
        let summary = match free {
            Ok(free) if !self.levels.is_high("disk", wanted, free) => return None,
            Ok(free) => format!("only {} are free on the disk of the data folder", megabytes(free)),
            Err(error) => format!("cannot measure the disk of the data folder: {error}"),
        };
        let finding = Finding::new(
            ProblemKind::DiskSpace,
            summary,
            "all publishers, once the disk is full",
            "Free up space, remove sessions with long queues, or enlarge the disk.",
        );
        Some(finding.critical_if(free.unwrap_or(0) < disk.min_free_bytes))
    }

    pub(super) fn memory(&mut self) -> Option<Finding> {
        let (used, limit) = (metrics::resident_bytes()? as u64, self.config.memory_bytes?);
        self.levels.is_high("memory", used, limit).then(|| {
            Finding::new(
                ProblemKind::Memory,
                format!("the node is short of memory: it uses {}", megabytes(used)),
                "all clients of the node, if the operating system ends it",
                "Give the node more memory, or lower its limits for sessions and retained messages.",
            )
            .about("node")
        })
    }

    pub(super) fn connections(&mut self, limits: Vec<(String, usize, usize)>) -> Vec<Finding> {
        let finding = |(setting, open, max): (String, usize, usize)| {
            self.levels.is_high(&setting, open as u64, (max - max / 10) as u64).then(|| {
                Finding::new(
                    ProblemKind::ConnectionLimit,
                    format!("{open} of at most {max} connections are open"),
                    "new clients, which have to wait at the limit",
                    format!("Raise `{setting}`, and if necessary the limit on open files."),
                )
                .about(setting)
                .critical_if(open >= max)
            })
        };
        limits.into_iter().filter_map(finding).collect()
    }

    /// The limits that have recently turned clients away.
    pub(super) fn refusals(&mut self, now_ms: u64) -> Vec<Finding> {
        let per_address = ListenerKind::ALL.map(|l| l.rejected_so_far(RejectReason::AddressLimit));
        let (connections, sessions) = (ProblemKind::ConnectionLimit, ProblemKind::SessionLimit);
        let limits = [
            (
                connections,
                per_address.iter().sum(),
                "connections per address",
                "Raise `listener.max_connections_per_address`. Behind a load balancer, enable the \
                 PROXY protocol.",
            ),
            (
                connections,
                metrics::LIMITED_CONNECTIONS.get(),
                "new connections per second",
                "Let the clients wait longer between attempts, or raise \
                 `listener.connection-rate`.",
            ),
            (
                sessions,
                metrics::LIMITED_SESSIONS.get(),
                "sessions",
                "Remove unused sessions, or raise `mqtt.sessions-limit` or `mqtt.sessions-max-bytes`.",
            ),
            (
                sessions,
                metrics::LIMITED_APPLICATIONS.get(),
                "APPLICATION clients",
                "Remove unused sessions, or raise `mqtt.application-clients-limit`.",
            ),
        ];
        let window_ms = self.config.window.as_millis() as u64;
        let mut found = Vec::new();
        for ((kind, total, limit, advice), growth) in limits.into_iter().zip(&mut self.refusals) {
            let refused = growth.update(total, now_ms, window_ms);
            if refused > 0 {
                let summary =
                    format!("the limit on {limit} has refused {}", count(refused, "connection"));
                let finding = Finding::new(kind, summary, "new clients", advice);
                found.push(finding.about(limit).critical_if(kind == sessions));
            }
        }
        found
    }
}

pub(super) fn certificates(certificates: Vec<Certificate>) -> Vec<Finding> {
    let expiry = certificates.iter().map(|one| (one.listener.clone(), one.not_after));
    metrics::set_certificate_expiry(expiry.collect());
    let now_s = clock::wall_ms() / 1000;
    let finding = |Certificate { listener, not_before, not_after }| {
        let renew_before_s = RENEW_BEFORE_S.min(not_after.saturating_sub(not_before) / 4);
        let state = match not_after.checked_sub(now_s) {
            None => "has expired".to_owned(),
            Some(_) if now_s < not_before => "is not valid yet".to_owned(),
            Some(left_s) if left_s > renew_before_s => return None,
            Some(left_s) => format!("expires within {}", count(left_s / DAY_S + 1, "day")),
        };
        let finding = Finding::new(
            ProblemKind::CertificateExpiry,
            format!("the certificate of {listener} {state}"),
            "all clients that connect to this listener",
            "Replace the certificate's files. Sluice loads them without a restart.",
        );
        Some(finding.about(listener).critical_if(!(not_before..=not_after).contains(&now_s)))
    };
    certificates.into_iter().filter_map(finding).collect()
}
