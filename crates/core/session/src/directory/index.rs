//! Indexes all sessions of the cluster by client ID, and counts them.
//!
//! Claims are counted in the order of the log. All nodes therefore agree on which claims exceed
//! `mqtt.sessions-limit` or `mqtt.application-clients-limit`, no matter how many claims are in
//! progress. A claim that exceeds a limit is not counted, and the claiming node then ends the
//! session.
//!
//! While nodes have different limits, as during a reload, one accepts claims that another does not
//! count. Such a session shows itself by staying, or by resuming with subscriptions, and is counted
//! then.

use std::collections::{BTreeSet, HashSet, VecDeque};
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use sluice_limits::{Adjustable, Shares};
use sluice_mqtt::{ByClientId, ClientId, HasClientId};
use sluice_storage::Epoch;
use tokio::time::Instant;

use crate::config::Config;
use crate::row::format::SessionRow;
use crate::state::counter::{SessionLimit, session_bytes};
use crate::state::quotas::shares::AllShares;

/// A node normally ends a refused session within this time. If it is slower, the session occupies a
/// place until it has ended.
const WITHDRAWAL_TIME: Duration = Duration::from_secs(2);

/// A session. Its row stays encoded to save memory: the bytes are shared with the sessions table,
/// and most sessions are offline or on other nodes, so their rows are rarely read.
#[derive(Debug)]
struct IndexEntry {
    client_id: ClientId,
    row: Bytes,
    epoch: Epoch,
    /// See `Directory::arrived_by`.
    arrived_by: Instant,
    application: bool,
    /// `false` if the session exceeds a limit and is about to be removed.
    is_counted: bool,
    /// This node has ended the session, but has not read that from the log yet.
    is_ending: bool,
}

impl IndexEntry {
    fn decode(&self) -> Option<SessionRow> {
        SessionRow::decode(&self.row).ok()
    }

    fn bytes(&self) -> u64 {
        session_bytes(self.client_id.as_str().len() + self.row.len())
    }
}

impl HasClientId for Box<IndexEntry> {
    fn client_id(&self) -> &ClientId {
        &self.client_id
    }
}

#[derive(Debug, Default)]
struct LimitedCount {
    current: u64,
    limit: Adjustable<Option<u64>>,
}

impl LimitedCount {
    fn is_full(&self) -> bool {
        self.limit.get().is_some_and(|limit| self.current >= limit)
    }
}

/// The sessions of the cluster. There is one entry for each session, and for
/// each new session whose claim is in progress.
#[derive(Debug, Default)]
pub(super) struct SessionIndex {
    entries: HashSet<ByClientId<Box<IndexEntry>>, ahash::RandomState>,
    /// The same clients. Only a session's beginning and end change this.
    sorted: BTreeSet<ClientId>,
    sessions: LimitedCount,
    applications: LimitedCount,
    /// The claims that have exceeded a limit within [`WITHDRAWAL_TIME`], the oldest first.
    uncounted: VecDeque<(Instant, ClientId, Epoch)>,
    /// The estimated memory of all sessions, including those that exceed a limit.
    bytes: u64,
    shares: Option<Arc<AllShares>>,
}

impl SessionIndex {
    pub(super) fn new(config: &Config, shares: Arc<AllShares>) -> Self {
        Self {
            shares: Some(shares),
            sessions: LimitedCount { current: 0, limit: config.sessions_limit.clone() },
            applications: LimitedCount {
                current: 0,
                limit: config.application_clients_limit.clone(),
            },
            ..Self::default()
        }
    }

    fn entry(&self, client_id: &ClientId) -> Option<&IndexEntry> {
        self.entries.get(client_id.as_str()).map(|entry| &*entry.0)
    }

    pub(super) fn get(&self, client_id: &ClientId) -> Option<SessionRow> {
        self.entry(client_id)?.decode()
    }

    pub(super) fn epoch(&self, client_id: &ClientId) -> Option<Epoch> {
        self.entry(client_id).map(|entry| entry.epoch)
    }

    pub(super) fn arrived_by(&self, client_id: &ClientId) -> Option<Instant> {
        self.entry(client_id).map(|entry| entry.arrived_by)
    }

    pub(super) fn count(&mut self) -> u64 {
        self.count_survivors();
        self.sessions.current
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn bytes_of(&self, client_id: &ClientId) -> u64 {
        self.entry(client_id).map_or(0, IndexEntry::bytes)
    }

    /// Returns up to `max` clients, in the order of their IDs, beginning after `after`.
    pub(super) fn clients_after(&self, after: &str, max: usize) -> Vec<ClientId> {
        let range = self.sorted.range::<str, _>((Bound::Excluded(after), Bound::Unbounded));
        range.take(max).cloned().collect()
    }

    pub(super) fn has_limit(&self) -> bool {
        self.sessions.limit.get().or(self.applications.limit.get()).is_some()
    }

    pub(super) fn is_full(&self, limit: SessionLimit) -> bool {
        match limit {
            SessionLimit::Sessions => self.sessions.is_full(),
            SessionLimit::Applications => self.applications.is_full(),
        }
    }

    /// Applies a claim. Returns the session's previous row, and the limit that the claim exceeds,
    /// if any.
    pub(super) fn claim(
        &mut self,
        client_id: &ClientId,
        session: &SessionRow,
        row: Bytes,
        arrived_by: Instant,
    ) -> (Option<SessionRow>, Option<SessionLimit>) {
        self.count_survivors();
        let (client_id, before) = &self.take_to_replace(client_id);
        let counted = before.as_ref().filter(|before| before.is_counted);
        let application = session.is_application();
        let exceeded_limit = if counted.is_none() && self.sessions.is_full() {
            Some(SessionLimit::Sessions)
        } else if application
            && !counted.is_some_and(|before| before.application)
            && self.applications.is_full()
        {
            Some(SessionLimit::Applications)
        } else {
            None
        };
        self.put(client_id, session, row, arrived_by, exceeded_limit.is_none());
        if exceeded_limit.is_some() {
            self.uncounted.push_back((Instant::now(), client_id.clone(), session.epoch));
        }
        (before.as_ref().and_then(IndexEntry::decode), exceeded_limit)
    }

    /// Counts the sessions that another node has accepted under a higher limit.
    fn count_survivors(&mut self) {
        let due = self.uncounted.partition_point(|(at, ..)| at.elapsed() >= WITHDRAWAL_TIME);
        for (_, client_id, epoch) in self.uncounted.drain(..due) {
            let Some(mut entry) = self.entries.take(client_id.as_str()) else { continue };
            if entry.0.epoch == epoch && !std::mem::replace(&mut entry.0.is_counted, true) {
                self.sessions.current += 1;
                self.applications.current += u64::from(entry.0.application);
            }
            self.entries.insert(entry);
        }
    }

    /// Adds a stored session. It is counted even if it exceeds a limit, which may have been lowered
    /// since the session was created.
    pub(super) fn load(&mut self, client_id: &ClientId, session: &SessionRow, row: Bytes) {
        let (client_id, before) = self.take_to_replace(client_id);
        let arrived_by = before.map_or_else(Instant::now, |before| before.arrived_by);
        self.put(&client_id, session, row, arrived_by, true);
    }

    /// Applies an update to a session's row that is not a new claim.
    pub(super) fn update(&mut self, client_id: &ClientId, session: &SessionRow, row: Bytes) {
        let (client_id, before) = &self.take_to_replace(client_id);
        let arrived_by = before.as_ref().map_or_else(Instant::now, |before| before.arrived_by);
        let is_counted = before.as_ref().is_none_or(|before| before.is_counted);
        self.put(client_id, session, row, arrived_by, is_counted);
        if let Some(before) = before.as_ref().filter(|before| before.is_ending) {
            self.set_ending(client_id, before.epoch);
        }
    }

    /// Records that this node has ended the session with this epoch. A new claim resets this.
    pub(super) fn set_ending(&mut self, client_id: &ClientId, epoch: Epoch) {
        if let Some(mut entry) = self.entries.take(client_id.as_str()) {
            entry.0.is_ending |= entry.0.epoch == epoch;
            self.entries.insert(entry);
        }
    }

    pub(super) fn is_ending(&self, client_id: &ClientId) -> bool {
        self.entry(client_id).is_some_and(|entry| entry.is_ending)
    }

    pub(super) fn remove(&mut self, client_id: &ClientId) -> Option<SessionRow> {
        self.sorted.remove(client_id);
        self.take(client_id)?.decode()
    }

    /// Also returns the client's ID, in the copy that is already stored.
    fn take_to_replace(&mut self, client_id: &ClientId) -> (ClientId, Option<IndexEntry>) {
        let before = self.take(client_id);
        if before.is_none() {
            self.sorted.insert(client_id.clone());
        }
        (before.as_ref().map_or(client_id, |before| &before.client_id).clone(), before)
    }

    fn take(&mut self, client_id: &ClientId) -> Option<IndexEntry> {
        let ByClientId(entry) = self.entries.take(client_id.as_str())?;
        self.bytes -= entry.bytes();
        self.update_shares(&entry, Shares::remove);
        let counted = u64::from(entry.is_counted);
        self.sessions.current -= counted;
        self.applications.current -= if entry.application { counted } else { 0 };
        Some(*entry)
    }

    fn put(
        &mut self,
        client_id: &ClientId,
        session: &SessionRow,
        row: Bytes,
        arrived_by: Instant,
        is_counted: bool,
    ) {
        let epoch = session.epoch;
        let application = session.is_application();
        let counted = u64::from(is_counted);
        self.sessions.current += counted;
        self.applications.current += if application { counted } else { 0 };
        let client_id = client_id.clone();
        let entry = IndexEntry {
            client_id,
            row,
            epoch,
            arrived_by,
            application,
            is_counted,
            is_ending: false,
        };
        self.bytes += entry.bytes();
        self.update_shares(&entry, Shares::add);
        self.entries.insert(ByClientId(Box::new(entry)));
    }

    fn update_shares(&self, entry: &IndexEntry, update: fn(&Shares, &ClientId, u64)) {
        let Some(shares) = &self.shares else { return };
        update(&shares.sessions, &entry.client_id, 1);
        update(&shares.applications, &entry.client_id, entry.application.into());
        update(&shares.memory, &entry.client_id, entry.bytes());
    }
}

#[cfg(test)]
mod tests {
    use sluice_mqtt::ProtocolVersion;
    use sluice_storage::Incarnation;

    use super::*;

    fn row(epoch: u64, application: bool) -> SessionRow {
        let (incarnation, epoch) = (Incarnation::new(epoch), Epoch::new(epoch));
        let row = SessionRow::new(incarnation, epoch, "a", ProtocolVersion::V5, 60, None, None);
        row.with_application(application)
    }

    fn claim(index: &mut SessionIndex, name: &str, row: SessionRow) -> Option<SessionLimit> {
        let value = row.row(&id(name)).value.expect("not a tombstone");
        index.claim(&id(name), &row, value, Instant::now()).1
    }

    fn limited(sessions: u64, applications: u64) -> SessionIndex {
        let mut index = SessionIndex::default();
        index.sessions.limit = Some(sessions).into();
        index.applications.limit = Some(applications).into();
        index
    }

    fn id(text: &str) -> ClientId {
        ClientId::new(text)
    }

    /// QTA-5: claims are accepted in the order of the log until the limit is reached. Rejected
    /// claims are not counted, existing sessions can be claimed again, and a new claim is accepted
    /// once a session has ended.
    #[tokio::test(start_paused = true)]
    async fn the_first_claims_in_the_log_are_accepted() {
        let mut index = limited(2, 9);
        let exceeded_limit: Vec<Option<SessionLimit>> = ["a", "b", "c", "d"]
            .iter()
            .zip(1..)
            .map(|(name, position)| claim(&mut index, name, row(position, false)))
            .collect();
        let too_many = Some(SessionLimit::Sessions);
        assert_eq!(exceeded_limit, [None, None, too_many, too_many]);
        assert_eq!(claim(&mut index, "a", row(5, false)), None, "its session exists");
        // An update to the row of a rejected claim does not make it count.
        let updated_row = row(3, false);
        index.update(
            &id("c"),
            &updated_row,
            updated_row.row(&id("c")).value.expect("not a tombstone"),
        );
        assert!(index.remove(&id("b")).is_some() && !index.is_full(SessionLimit::Sessions));
        let session = row(6, false);
        let value = session.row(&id("c")).value.expect("not a tombstone");
        let found = index.claim(&id("c"), &session, value, Instant::now());
        assert_eq!(found, (Some(row(3, false)), None), "another session has ended");
        assert!(index.remove(&id("d")).is_some() && index.is_full(SessionLimit::Sessions));
    }

    /// An APPLICATION session counts towards both limits, even if it replaces a DEVICE session.
    #[tokio::test(start_paused = true)]
    async fn applications_are_counted_among_the_sessions() {
        let mut index = limited(3, 1);
        assert_eq!(claim(&mut index, "a", row(1, true)), None);
        assert_eq!(claim(&mut index, "b", row(2, false)), None);
        assert_eq!(claim(&mut index, "b", row(3, true)), Some(SessionLimit::Applications));
        assert_eq!(claim(&mut index, "a", row(4, true)), None, "it is already counted");
        assert_eq!(claim(&mut index, "a", row(5, false)), None);
        assert_eq!(claim(&mut index, "b", row(6, true)), None, "client a is a DEVICE client now");
        let stored = row(7, true);
        index.load(&id("c"), &stored, stored.row(&id("c")).value.expect("not a tombstone"));
        assert_eq!(index.applications.current, 2, "stored sessions are kept");
        assert_eq!(index.sessions.current, 3);
    }
}
