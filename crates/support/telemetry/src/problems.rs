//! The kinds of problems, and how any crate reports one.
//!
//! Code that knows when a cause begins and ends calls [`raise`] and [`clear`], or [`replace`].
//! `sluice_server::problems` adds the findings of its own checks and of other nodes. It also logs
//! each problem, so the caller does not have to.

use std::collections::BTreeMap;

use parking_lot::Mutex;

use super::named_values::named_values;

/// Further findings of a kind are ignored.
pub const MAX_PER_KIND: usize = 50;

static RAISED: Mutex<BTreeMap<ProblemKind, Vec<Finding>>> = Mutex::new(BTreeMap::new());

named_values! {
    /// `docs/problems.md` says when each kind begins and ends.
    pub enum ProblemKind {
        LoginsFailing = "logins-failing",
        LoginDatabaseFailing = "login-database-failing",
        TopicServiceFailing = "topic-service-failing",
        TlsFailing = "tls-failing",
        MassDisconnect = "mass-disconnect",
        DuplicateClientId = "duplicate-client-id",
        MessagesLost = "messages-lost",
        MessagesDiverted = "messages-diverted",
        SubscriberGone = "subscriber-gone",
        SlowSubscriber = "slow-subscriber",
        QueueNearlyFull = "queue-nearly-full",
        IntegrationFailing = "integration-failing",
        CertificateExpiry = "certificate-expiry",
        DiskSpace = "disk-space",
        Memory = "memory",
        QueueMemory = "queue-memory",
        ConnectionLimit = "connection-limit",
        SessionLimit = "session-limit",
        TenantQuota = "tenant-quota",
        StorageFailing = "storage-failing",
        SessionsFailing = "sessions-failing",
        PartitionStalled = "partition-stalled",
        DataDamaged = "data-damaged",
        DataRestored = "data-restored",
        ImportIncomplete = "import-incomplete",
        CannotStart = "cannot-start",
        NodeDown = "node-down",
        NodeCrashed = "node-crashed",
        NodeRejoined = "node-rejoined",
        RedisUnavailable = "redis-unavailable",
        KafkaThrottling = "kafka-throttling",
        UnmetNeed = "unmet-need",
        ReloadFailed = "reload-failed",
        RestartNeeded = "restart-needed",
        WeakPassword = "weak-password",
        ApiKeyExpiry = "api-key-expiry",
        WebhookFailing = "webhook-failing",
    }
}

named_values! {
    pub enum Severity {
        /// An operator should look soon.
        Warning = "warning",
        /// Messages are being lost, or clients are not being served.
        Critical = "critical",
    }
}

/// A problem as one node sees it. Viewers and the webhook receive all its texts, so they must not
/// contain secrets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    pub kind: ProblemKind,
    /// Distinguishes the problems of one kind, for example by a listener's name. May be empty.
    /// Findings of several nodes with the same kind and subject are one problem.
    pub subject: String,
    pub severity: Severity,
    /// What is wrong, in the style of a log line.
    pub summary: String,
    /// What to do, in full sentences. Backticks mark settings and commands.
    pub advice: String,
    /// Who is affected, for example "the clients of the listener ssl".
    pub affected: String,
    /// The IDs of some of the affected clients.
    pub clients: Vec<String>,
}

impl Finding {
    /// Creates a warning without a subject.
    pub fn new(
        kind: ProblemKind,
        summary: impl Into<String>,
        affected: impl Into<String>,
        advice: impl Into<String>,
    ) -> Self {
        Self {
            kind,
            subject: String::new(),
            severity: Severity::Warning,
            summary: summary.into(),
            advice: advice.into(),
            affected: affected.into(),
            clients: Vec::new(),
        }
    }

    pub fn about(self, subject: impl Into<String>) -> Self {
        Self { subject: subject.into(), ..self }
    }

    pub fn critical_if(self, is_critical: bool) -> Self {
        Self { severity: if is_critical { Severity::Critical } else { self.severity }, ..self }
    }

    pub fn with_clients(self, clients: Vec<String>) -> Self {
        Self { clients, ..self }
    }
}

/// Reports a problem until [`clear`] is called. Replaces a finding with the same kind and subject.
pub fn raise(finding: Finding) {
    let mut raised = RAISED.lock();
    let of_kind = raised.entry(finding.kind).or_default();
    of_kind.retain(|other| other.subject != finding.subject);
    if of_kind.len() < MAX_PER_KIND {
        of_kind.push(finding);
    }
}

pub fn clear(kind: ProblemKind, subject: &str) {
    RAISED.lock().entry(kind).or_default().retain(|finding| finding.subject != subject);
}

/// Replaces all findings of a kind.
pub fn replace(kind: ProblemKind, findings: impl IntoIterator<Item = Finding>) {
    let findings = findings.into_iter().take(MAX_PER_KIND).collect();
    RAISED.lock().insert(kind, findings);
}

/// The findings that have been raised and not cleared.
pub fn raised() -> Vec<Finding> {
    RAISED.lock().values().flatten().cloned().collect()
}
