//! The audit log. Each kind of entry has a list and a limit of its own, so that neither failed
//! logins nor a script that publishes can displace the record of a change.
//!
//! The entries beyond a tenant's [share](Shares) of a list go to a second, *surplus* list. So a busy
//! tenant displaces only other surplus, and cannot keep its next change from being recorded.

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
use super::audit_shares::Shares;
use super::event_list::{Event, EventList};

const KINDS: [AuditKind; 4] =
    [AuditKind::Change, AuditKind::Login, AuditKind::Publish, AuditKind::Read];
const LISTS: usize = 2 * KINDS.len();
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

/// One of the lists. Each has its own positions.
#[derive(Clone, Copy, Debug)]
pub struct AuditList {
    pub kind: AuditKind,
    pub is_surplus: bool,
}

impl AuditList {
    fn all() -> [Self; LISTS] {
        std::array::from_fn(|at| Self {
            kind: KINDS[at % KINDS.len()],
            is_surplus: at >= KINDS.len(),
        })
    }

    fn index(self) -> usize {
        self.kind as usize + usize::from(self.is_surplus) * KINDS.len()
    }

    fn log_name(self) -> &'static str {
        let names = match self.kind {
            AuditKind::Change => ["administration", "surplus-administration"],
            AuditKind::Login => ["logins", "surplus-logins"],
            AuditKind::Publish => ["publishes", "surplus-publishes"],
            AuditKind::Read => ["reads", "surplus-reads"],
        };
        names[usize::from(self.is_surplus)]
    }

    /// The limits of the event history are divided by this.
    fn divisor(self) -> usize {
        let of_kind = match self.kind {
            AuditKind::Change => 1,
            AuditKind::Login | AuditKind::Publish | AuditKind::Read => 10,
        };
        if self.is_surplus { 4 * of_kind } else { of_kind }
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

    /// An estimate, on the high side.
    fn stored_bytes(&self) -> usize {
        let texts = [&self.username, &self.action, &self.target].into_iter().chain(&self.address);
        let escaped = |byte| if matches!(byte, ..b' ' | b'"' | b'\\') { 6 } else { 1 };
        80 + texts.flat_map(|text| text.bytes()).map(escaped).sum::<usize>()
    }
}

impl Event for AuditEntry {
    fn time_ms(&self) -> u64 {
        self.time
    }
}

/// Where the entries of each list are stored.
#[derive(Clone)]
pub struct AuditStorage {
    logs: [Arc<dyn EventLog>; LISTS],
    capacity: usize,
}

impl AuditStorage {
    /// `open` receives the name of a log, and the number by which to divide its size limit.
    /// `capacity` is that limit, in events.
    pub fn open(capacity: usize, open: impl Fn(&'static str, usize) -> Arc<dyn EventLog>) -> Self {
        Self { logs: AuditList::all().map(|list| open(list.log_name(), list.divisor())), capacity }
    }
}

/// For each list, the position before which a listing continues.
#[derive(Clone, Copy, Debug)]
pub struct AuditCursor([u64; LISTS]);

impl AuditCursor {
    pub const NEWEST: Self = Self([u64::MAX; LISTS]);
}

impl fmt::Display for AuditCursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.map(|position| position.to_string()).join("-"))
    }
}

/// A single number, as in the ID of a change, continues with changes only.
impl FromStr for AuditCursor {
    type Err = std::num::ParseIntError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut positions = [0; LISTS];
        for (position, part) in positions.iter_mut().zip(text.splitn(LISTS, '-')) {
            *position = part.parse()?;
        }
        Ok(Self(positions))
    }
}

#[derive(Debug, Default)]
pub struct AuditLog {
    lists: [EventList<AuditEntry>; LISTS],
    shares: [Mutex<Shares>; KINDS.len()],
    recent_reads: Mutex<VecDeque<AuditEntry>>,
}

impl AuditLog {
    pub fn record(&self, kind: AuditKind, entry: AuditEntry) {
        self.record_for(None, kind, entry);
    }

    /// With a tenant, the entry's user name must start with the tenant's name and `/`.
    pub fn record_for(&self, tenant: Option<&str>, kind: AuditKind, entry: AuditEntry) {
        let mut shares = self.shares[kind as usize].lock();
        let is_surplus = tenant.is_some_and(|name| !shares.try_add(name, entry.stored_bytes()));
        self.lists[AuditList { kind, is_surplus }.index()].record(entry);
    }

    /// Skips repetitions: a search takes many requests, and the console refreshes its pages.
    pub fn record_read(&self, tenant: Option<&str>, entry: AuditEntry) {
        let mut recent = self.recent_reads.lock();
        let is_repeated = recent.iter().any(|old| {
            old.time.abs_diff(entry.time) < REPEATED_READ_MS
                && (&old.username, &old.address) == (&entry.username, &entry.address)
                && (&old.action, &old.target) == (&entry.action, &entry.target)
        });
        if !is_repeated {
            recent.truncate(RECENT_READS - 1);
            recent.push_front(entry.clone());
            self.record_for(tenant, AuditKind::Read, entry);
        }
    }

    /// Returns the newest entry before `cursor`, with its position, and moves the cursor past it.
    pub fn previous(
        &self,
        cursor: &mut AuditCursor,
        only: Option<AuditKind>,
    ) -> Option<(AuditList, u64, AuditEntry)> {
        let newest_of = |list: AuditList| {
            let before = Some(cursor.0[list.index()]);
            let (position, entry) = self.lists[list.index()].find(before, 1, |_| true).pop()?;
            Some((list, position, entry))
        };
        let is_wanted = |list: &AuditList| only.is_none_or(|only| only == list.kind);
        let wanted = AuditList::all().into_iter().filter(is_wanted);
        let candidates: Vec<_> = wanted.filter_map(newest_of).collect();
        // Entries that are added from now on must not appear on a later page.
        cursor.0 = [0; LISTS];
        for (list, position, _) in &candidates {
            cursor.0[list.index()] = position + 1;
        }
        // A login precedes whatever its user does in the same millisecond.
        let (list, position, entry) = candidates
            .into_iter()
            .max_by_key(|(list, _, entry)| (entry.time, list.kind != AuditKind::Login))?;
        cursor.0[list.index()] = position;
        Some((list, position, entry))
    }

    /// See [`EventList::read_error`].
    pub fn read_error(&self) -> Option<sluice_storage::StorageError> {
        self.lists.iter().find_map(EventList::read_error)
    }

    /// Takes the entries of other nodes and the removed ones into account.
    fn count_shares(&self, list: AuditList, capacity: usize) {
        let Some(mut shares) = self.shares.get(list.index()).map(Mutex::lock) else { return };
        if !shares.is_current {
            *shares = Shares::new(capacity.div_ceil(list.divisor()));
            self.lists[list.index()].visit_all(|entry| {
                if let Some((tenant, _)) = entry.username.split_once('/') {
                    shares.add(tenant, entry.stored_bytes());
                }
            });
        }
    }

    pub(super) async fn run(
        &self,
        storage: &AuditStorage,
        config: Config,
        stop: &CancellationToken,
    ) {
        let run = |list: AuditList| {
            let config =
                Config { max_events: config.max_events.div_ceil(list.divisor()), ..config };
            let on_new = move |loaded: &[(u64, AuditEntry)]| {
                if loaded.is_empty() {
                    self.count_shares(list, storage.capacity);
                }
            };
            self.lists[list.index()].run(&*storage.logs[list.index()], config, on_new, stop)
        };
        join(AuditList::all().map(run)).await;
    }

    pub(super) async fn store(&self, storage: &AuditStorage) {
        join(std::array::from_fn(|at| self.lists[at].store(&*storage.logs[at]))).await;
    }
}

async fn join([a, b, c, d, e, f, g, h]: [impl Future<Output = ()>; LISTS]) {
    tokio::join!(a, b, c, d, e, f, g, h);
}
