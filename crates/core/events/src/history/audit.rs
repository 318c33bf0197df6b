//! The audit log. Each kind of entry has a list and a limit of its own, so that neither failed
//! logins nor a script that publishes can displace the record of a change.

use std::collections::VecDeque;
use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;
use std::sync::Arc;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use sluice_storage::EventLog;
use sluice_telemetry::clock;
use tokio_util::sync::CancellationToken;

use super::Config;
use super::event_list::{Event, EventList};

const KINDS: [AuditKind; 4] =
    [AuditKind::Change, AuditKind::Login, AuditKind::Publish, AuditKind::Read];
/// A read that is repeated within this time is recorded once.
const REPEATED_READ_MS: u64 = 300_000;
/// How many reads are remembered for that purpose. A forgotten read is recorded again.
const RECENT_READS: usize = 256;
/// Longer targets, such as topics, are truncated.
const MAX_TARGET_BYTES: usize = 1024;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AuditKind {
    Change,
    /// A login, a failed login or a logout.
    Login,
    /// A message from the REST API that is not retained.
    Publish,
    /// Somebody has read the payloads of past messages.
    Read,
}

impl AuditKind {
    fn log_name(self) -> &'static str {
        match self {
            Self::Change => "administration",
            Self::Login => "logins",
            Self::Publish => "publishes",
            Self::Read => "reads",
        }
    }

    /// The limits of the event history are divided by this.
    fn divisor(self) -> usize {
        match self {
            Self::Change => 1,
            Self::Login | Self::Publish | Self::Read => 10,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct AuditEntry {
    /// Milliseconds since 1970-01-01 UTC.
    pub time: u64,
    pub username: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    /// For example `credential saved`.
    pub action: String,
    /// For example the name of the credential.
    pub target: String,
}

impl AuditEntry {
    pub fn new(username: &str, address: Option<IpAddr>, action: &str, target: &str) -> Self {
        Self {
            time: clock::wall_ms(),
            username: username.to_owned(),
            address: address.map(|address| address.to_string()),
            action: action.to_owned(),
            target: target[..target.floor_char_boundary(MAX_TARGET_BYTES)].to_owned(),
        }
    }
}

impl Event for AuditEntry {
    fn time_ms(&self) -> u64 {
        self.time
    }
}

/// Where the entries of each kind are stored.
#[derive(Clone)]
pub struct AuditStorage([Arc<dyn EventLog>; KINDS.len()]);

impl AuditStorage {
    /// `open` receives the name of a log, and the number by which to divide its size limit.
    pub fn open(open: impl Fn(&'static str, usize) -> Arc<dyn EventLog>) -> Self {
        Self(KINDS.map(|kind| open(kind.log_name(), kind.divisor())))
    }
}

/// For each kind, the position before which a listing continues.
#[derive(Clone, Copy, Debug)]
pub struct AuditCursor([u64; KINDS.len()]);

impl AuditCursor {
    pub const NEWEST: Self = Self([u64::MAX; KINDS.len()]);
}

impl fmt::Display for AuditCursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [changes, logins, publishes, reads] = self.0;
        write!(f, "{changes}-{logins}-{publishes}-{reads}")
    }
}

/// A single number, as in the ID of a change, continues with changes only.
impl FromStr for AuditCursor {
    type Err = std::num::ParseIntError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut positions = [0; KINDS.len()];
        for (position, part) in positions.iter_mut().zip(text.splitn(KINDS.len(), '-')) {
            *position = part.parse()?;
        }
        Ok(Self(positions))
    }
}

#[derive(Debug, Default)]
pub struct AuditLog {
    lists: [EventList<AuditEntry>; KINDS.len()],
    recent_reads: Mutex<VecDeque<AuditEntry>>,
}

impl AuditLog {
    pub fn record(&self, kind: AuditKind, entry: AuditEntry) {
        self.lists[kind as usize].record(entry);
    }

    /// Skips repetitions: a search takes many requests, and the console refreshes its pages.
    pub fn record_read(&self, entry: AuditEntry) {
        let mut recent = self.recent_reads.lock();
        let is_repeated = recent.iter().any(|old| {
            old.time.abs_diff(entry.time) < REPEATED_READ_MS
                && (&old.username, &old.address) == (&entry.username, &entry.address)
                && (&old.action, &old.target) == (&entry.action, &entry.target)
        });
        if !is_repeated {
            recent.truncate(RECENT_READS - 1);
            recent.push_front(entry.clone());
            self.record(AuditKind::Read, entry);
        }
    }

    /// Returns the newest entry before `cursor`, with its position, and moves the cursor past it.
    pub fn previous(
        &self,
        cursor: &mut AuditCursor,
        only: Option<AuditKind>,
    ) -> Option<(AuditKind, u64, AuditEntry)> {
        let newest_of = |kind: AuditKind| {
            let before = Some(cursor.0[kind as usize]);
            let (position, entry) = self.lists[kind as usize].find(before, 1, |_| true).pop()?;
            Some((kind, position, entry))
        };
        let wanted = KINDS.into_iter().filter(|kind| only.is_none_or(|only| only == *kind));
        let candidates: Vec<_> = wanted.filter_map(newest_of).collect();
        // Entries that are added from now on must not appear on a later page.
        cursor.0 = [0; KINDS.len()];
        for (kind, position, _) in &candidates {
            cursor.0[*kind as usize] = position + 1;
        }
        // A login precedes whatever its user does in the same millisecond.
        let (kind, position, entry) = candidates
            .into_iter()
            .max_by_key(|(kind, _, entry)| (entry.time, *kind != AuditKind::Login))?;
        cursor.0[kind as usize] = position;
        Some((kind, position, entry))
    }

    pub(super) async fn run(
        &self,
        storage: &AuditStorage,
        config: Config,
        stop: &CancellationToken,
    ) {
        let [changes, logins, publishes, reads] = KINDS.map(|kind| {
            let config =
                Config { max_events: config.max_events.div_ceil(kind.divisor()), ..config };
            self.lists[kind as usize].run(&*storage.0[kind as usize], config, |_| {}, stop)
        });
        tokio::join!(changes, logins, publishes, reads);
    }

    pub(super) async fn store(&self, storage: &AuditStorage) {
        let [changes, logins, publishes, reads] =
            KINDS.map(|kind| self.lists[kind as usize].store(&*storage.0[kind as usize]));
        tokio::join!(changes, logins, publishes, reads);
    }
}
