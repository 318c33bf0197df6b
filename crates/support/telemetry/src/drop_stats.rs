//! Statistics of dropped messages (MET-2): how many messages were dropped, for which client, on
//! which topic, why and when.
//!
//! Each drop is first counted in one of several small hash tables (shards), or by the connection
//! itself (`connection_drops`). Once a second, a task merges these counts into the main table.
//! Counting a drop therefore neither touches the main table nor reads the clock. Drops without a
//! row of their own (because they have no client and topic, a limit was reached, or they are too
//! old) are *unattributed*: they are counted in rows with an empty client and topic. Unless
//! [`clear`] or [`restore`] was called, the sum of all rows is the metric `droppedMsgs_total`.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use ahash::RandomState;
use parking_lot::Mutex;

use super::clock;
use super::drop_counters::DropCounters;
use super::drop_reason::{Direction, DropReason, drop_kinds, dropped_so_far};

/// Maximum number of rows in the table. If there are more, the oldest are removed.
const ROWS_MAX: usize = 100_000;
/// Rows are removed when their last drop is this old.
const RETENTION_MS: u64 = 7 * 24 * 3600 * 1000;
const SHARDS: usize = 16;
/// Maximum number of rows in a shard. Until the next merge empties a full shard, drops that would
/// need a new row in it are counted without client and topic.
const SHARD_ROWS_MAX: usize = 1024;
/// Maximum length of client ID and topic together. If they are longer, the drop is counted without
/// client and topic.
const NAME_BYTES_MAX: usize = 512;
const MERGE_INTERVAL: Duration = Duration::from_secs(1);
/// How often old rows are removed while nothing is dropped.
const IDLE_SCAN_MS: u64 = 60_000;

static ENABLED: AtomicBool = AtomicBool::new(false);
static STATS: LazyLock<DropCollector> = LazyLock::new(DropCollector::default);

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct DropKey {
    client: Box<str>,
    topic: Box<str>,
    reason: DropReason,
    direction: Direction,
}

/// Messages dropped for one client, on one topic, for one reason and in one direction. If client
/// and topic are empty, the row counts the drops of this reason and direction that have no row of
/// their own.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DroppedRow {
    pub client: Box<str>,
    pub topic: Box<str>,
    pub reason: DropReason,
    pub direction: Direction,
    pub count: u64,
    /// The time of the first drop, in milliseconds since the Unix epoch. Accurate to one second.
    pub first_ms: u64,
    /// Like `first_ms`, for the last drop.
    pub last_ms: u64,
}

impl DroppedRow {
    /// Encodes the row as key and value, to share it with other nodes. The fields of the key are
    /// separated by U+0000, which cannot occur in client IDs and topics.
    pub fn to_pair(&self) -> (Vec<u8>, Vec<u8>) {
        let direction = match self.direction {
            Direction::Inbound => "in",
            Direction::Outbound => "out",
        };
        let Self { client, topic, count, first_ms, last_ms, .. } = self;
        let key = format!("{}\0{direction}\0{client}\0{topic}", self.reason.text());
        (key.into_bytes(), format!("{count} {first_ms} {last_ms}").into_bytes())
    }

    /// Decodes a row from another node. `None` if that node uses an unknown format.
    pub fn from_pair((key, value): &(Vec<u8>, Vec<u8>)) -> Option<Self> {
        let mut fields = std::str::from_utf8(key).ok()?.split('\0');
        let text = fields.next()?;
        let reason = DropReason::ALL.into_iter().find(|reason| reason.text() == text)?;
        let direction = match fields.next()? {
            "in" => Direction::Inbound,
            "out" => Direction::Outbound,
            _ => return None,
        };
        let client = fields.next()?.into();
        let topic = fields.next()?.into();
        let value = std::str::from_utf8(value).ok()?;
        let mut numbers = value.split(' ').map_while(|number| number.parse().ok());
        let count = numbers.next()?;
        let first_ms = numbers.next()?;
        let last_ms = numbers.next()?;
        Some(Self { client, topic, reason, direction, count, first_ms, last_ms })
    }
}

/// Remembers when a caller of [`changes`] last read the table.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Cursor {
    read_at_ms: u64,
    /// The value of [`DropTable::removals`] at that time. `None`: nothing has been read.
    removals: Option<u64>,
}

/// Rows that have changed since a [`Cursor`].
#[derive(Debug)]
pub struct Changes {
    pub rows: Vec<DroppedRow>,
    /// Whether `rows` contains the whole table. If so, the caller must replace its copy of the
    /// table, because rows may have been removed.
    pub is_complete: bool,
    /// For the next call of [`changes`].
    pub cursor: Cursor,
}

#[derive(Clone, Copy, Debug, Default)]
struct RowTotals {
    count: u64,
    /// The part of `count` that is not new to [`take_new_topics`].
    taken: u64,
    first_ms: u64,
    last_ms: u64,
}

impl RowTotals {
    fn add(&mut self, count: u64, first_ms: u64, last_ms: u64) {
        if self.count == 0 {
            self.first_ms = first_ms;
        }
        self.count += count;
        self.first_ms = self.first_ms.min(first_ms);
        self.last_ms = self.last_ms.max(last_ms);
    }

    fn row(&self, client: &str, topic: &str, (reason, direction): DropKind) -> DroppedRow {
        let RowTotals { count, first_ms, last_ms, .. } = *self;
        let client = client.into();
        let topic = topic.into();
        DroppedRow { client, topic, reason, direction, count, first_ms, last_ms }
    }
}

type DropKind = (DropReason, Direction);

type RowMap = HashMap<DropKey, RowTotals, RandomState>;

#[derive(Debug)]
struct ShardRow {
    hash: u64,
    key: DropKey,
    count: u64,
}

#[derive(Debug)]
struct DropCollector {
    hasher: RandomState,
    /// Drops that are not in the table yet.
    shards: [Mutex<hashbrown::HashTable<ShardRow>>; SHARDS],
    /// Drops that connections count themselves.
    counters: DropCounters,
    table: Mutex<DropTable>,
}

impl Default for DropCollector {
    fn default() -> Self {
        Self {
            hasher: RandomState::new(),
            shards: [const { Mutex::new(hashbrown::HashTable::new()) }; SHARDS],
            counters: DropCounters::default(),
            table: Mutex::default(),
        }
    }
}

#[derive(Debug, Default)]
struct DropTable {
    rows: RowMap,
    /// Drops without a row of their own: the value of the metric plus `restored`, minus the counts
    /// in `rows` and `deleted`.
    unattributed: HashMap<DropKind, RowTotals>,
    /// Drops in rows that a user has deleted.
    deleted: HashMap<DropKind, u64>,
    /// How many times rows have been removed.
    removals: u64,
    /// Drops of earlier runs, which the metric does not include.
    restored: HashMap<DropKind, u64>,
    /// The time of the last scan of all rows, and the metric then. `None`: rows have changed since.
    scanned: Option<(u64, u64)>,
}

impl DropCollector {
    /// Counts a drop for a client and topic, unless a limit is reached.
    fn record(&self, reason: DropReason, direction: Direction, client: &str, topic: &str, n: u64) {
        if !has_valid_length(client, topic) {
            return;
        }
        let hash = self.hasher.hash_one((client, topic, reason, direction));
        let mut shard = self.shards[hash as usize % SHARDS].lock();
        let same = |ShardRow { hash: row_hash, key, .. }: &ShardRow| {
            *row_hash == hash
                && (key.reason, key.direction) == (reason, direction)
                && (&*key.client, &*key.topic) == (client, topic)
        };
        if let Some(row) = shard.find_mut(hash, same) {
            row.count += n;
        } else if shard.len() < SHARD_ROWS_MAX {
            let key = DropKey { client: client.into(), topic: topic.into(), reason, direction };
            shard.insert_unique(hash, ShardRow { hash, key, count: n }, |row| row.hash);
        }
    }

    /// Adds new counts to the table, and removes old and surplus rows.
    fn merge(&self, now_ms: u64) {
        let mut table = self.table.lock();
        for shard in &self.shards {
            let counts = std::mem::take(&mut *shard.lock());
            for ShardRow { key, count, .. } in counts {
                table.add(key, count, now_ms);
            }
        }
        self.counters.take(|counter, count| {
            let client = counter.client.clone();
            let topic = counter.topic.clone();
            let reason = counter.reason;
            let direction = Direction::Outbound;
            table.add(DropKey { client, topic, reason, direction }, count, now_ms);
        });
        let total = total_dropped();
        let is_current = |(at_ms, then)| then == total && now_ms.abs_diff(at_ms) < IDLE_SCAN_MS;
        if table.scanned.is_some_and(is_current) {
            return;
        }
        table.scanned = Some((now_ms, total));
        let before = table.rows.len();
        table.remove_old(now_ms);
        table.remove_surplus();
        table.removals += u64::from(table.rows.len() < before);
        table.update_unattributed(now_ms);
    }
}

fn is_old(last_ms: u64, now_ms: u64) -> bool {
    now_ms.saturating_sub(last_ms) >= RETENTION_MS
}

fn total_dropped() -> u64 {
    drop_kinds().map(|(reason, direction)| dropped_so_far(reason, direction)).sum()
}

impl DropTable {
    fn restore(&mut self, row: DroppedRow) {
        let DroppedRow { client, topic, reason, direction, count, first_ms, last_ms } = row;
        self.scanned = None;
        *self.restored.entry((reason, direction)).or_default() += count;
        let totals = match client.is_empty() && topic.is_empty() {
            true => self.unattributed.entry((reason, direction)).or_default(),
            false => self.rows.entry(DropKey { client, topic, reason, direction }).or_default(),
        };
        totals.add(count, first_ms, last_ms);
        totals.taken += count;
    }

    /// The drops keep their times, so that they do not look like new ones.
    fn remove_old(&mut self, now_ms: u64) {
        for (key, old) in self.rows.extract_if(|_, row| is_old(row.last_ms, now_ms)) {
            let totals = self.unattributed.entry((key.reason, key.direction)).or_default();
            totals.add(old.count, old.first_ms, old.last_ms);
        }
    }

    fn add(&mut self, key: DropKey, count: u64, now_ms: u64) {
        self.scanned = None;
        match self.rows.entry(key) {
            Entry::Occupied(mut row) => row.get_mut().add(count, now_ms, now_ms),
            Entry::Vacant(row) => row.insert(RowTotals::default()).add(count, now_ms, now_ms),
        }
    }

    /// Removes the oldest rows if there are too many. This scans the whole table, so it shrinks the
    /// table to 90% of the limit in one step.
    fn remove_surplus(&mut self) {
        if self.rows.len() <= ROWS_MAX {
            return;
        }
        // Removing them in place would leave tombstones, and the table would double to make room.
        let (mut rows, kept) = (Vec::from_iter(self.rows.drain()), ROWS_MAX * 9 / 10);
        rows.select_nth_unstable_by_key(kept, |(_, totals)| Reverse(totals.last_ms));
        self.rows.extend(rows.into_iter().take(kept));
    }

    /// Returns rows that changed at `from_ms` or later. With `include_empty`, this includes rows of
    /// unattributed drops whose count has fallen to 0.
    fn since(&self, from_ms: u64, include_empty: bool) -> Vec<DroppedRow> {
        self.select(from_ms, include_empty, |_, _| true)
    }

    /// Like [`Self::since`], but only the rows whose client and topic match.
    fn select(
        &self,
        from_ms: u64,
        include_empty: bool,
        matches: impl Fn(&str, &str) -> bool,
    ) -> Vec<DroppedRow> {
        let rows = self.rows.iter().filter(|(_, totals)| totals.last_ms >= from_ms);
        let rows = rows.filter(|(key, _)| matches(&key.client, &key.topic));
        let rows = rows.map(|(k, totals)| totals.row(&k.client, &k.topic, (k.reason, k.direction)));
        let unattributed =
            self.unattributed.iter().filter(|_| matches("", "")).filter(|(_, totals)| {
                totals.last_ms >= from_ms && (include_empty || totals.count > 0)
            });
        rows.chain(unattributed.map(|(kind, totals)| totals.row("", "", *kind))).collect()
    }

    fn update_unattributed(&mut self, now_ms: u64) {
        let mut in_rows: HashMap<DropKind, u64> = HashMap::new();
        for (key, totals) in &self.rows {
            *in_rows.entry((key.reason, key.direction)).or_default() += totals.count;
        }
        for kind in drop_kinds() {
            let in_rows = in_rows.get(&kind).copied().unwrap_or(0);
            let deleted = self.deleted.get(&kind).copied().unwrap_or(0);
            let restored = self.restored.get(&kind).copied().unwrap_or(0);
            let count =
                (dropped_so_far(kind.0, kind.1) + restored).saturating_sub(in_rows + deleted);
            let totals = self.unattributed.entry(kind).or_default();
            if count != totals.count {
                let first_ms = if totals.count == 0 { now_ms } else { totals.first_ms };
                *totals = RowTotals { count, taken: 0, first_ms, last_ms: now_ms };
            }
        }
    }
}

/// Counts `n` messages that were dropped for a client on a topic.
pub fn record_dropped(reason: DropReason, direction: Direction, client: &str, topic: &str, n: u64) {
    // Update the row before the metric. Otherwise, a merge in between would count the drop as
    // unattributed.
    if n > 0 && is_enabled() {
        STATS.record(reason, direction, client, topic, n);
    }
    super::dropped(reason, direction, n);
}

pub(super) fn has_valid_length(client: &str, topic: &str) -> bool {
    client.len() + topic.len() <= NAME_BYTES_MAX
}

pub(super) fn is_enabled() -> bool {
    ENABLED.load(Ordering::Relaxed)
}

pub(super) fn counters() -> &'static DropCounters {
    &STATS.counters
}

/// For tests: enables the statistics, and calls `call` while all their locks are held.
#[cfg(feature = "test-util")]
pub fn while_locked<T>(call: impl FnOnce() -> T) -> T {
    ENABLED.store(true, Ordering::Relaxed);
    let _table = STATS.table.lock();
    let _shards = STATS.shards.each_ref().map(Mutex::lock);
    STATS.counters.while_locked(call)
}

/// Enables the statistics, and keeps the table up to date until the task is aborted.
pub async fn run() {
    ENABLED.store(true, Ordering::Relaxed);
    loop {
        tokio::time::sleep(MERGE_INTERVAL).await;
        STATS.merge(clock::wall_ms());
    }
}

/// Adds the rows of an earlier run. The metrics do not change.
pub fn restore(rows: Vec<DroppedRow>) {
    let (mut table, now_ms) = (STATS.table.lock(), clock::wall_ms());
    for row in rows.into_iter().filter(|row| !is_old(row.last_ms, now_ms)) {
        table.restore(row);
    }
}

/// A number that changes whenever a message is dropped or a row is removed.
pub fn version() -> u64 {
    total_dropped() + STATS.table.lock().removals
}

/// Gives the latest drops their time now, instead of within the next second. May block.
pub fn flush() {
    STATS.merge(clock::wall_ms());
}

/// Returns all rows, in any order. Reads the whole table, so do not call it once per message.
pub fn rows() -> Vec<DroppedRow> {
    STATS.merge(clock::wall_ms());
    STATS.table.lock().since(0, false)
}

/// Calls `visit` with the client, reason and direction of each row that has had a drop at `from_ms`
/// or later. Reads the whole table.
pub fn visit_clients_since(from_ms: u64, visit: &mut dyn FnMut(&str, DropReason, Direction)) {
    STATS.merge(clock::wall_ms());
    for (key, _) in STATS.table.lock().rows.iter().filter(|(_, row)| row.last_ms >= from_ms) {
        visit(&key.client, key.reason, key.direction);
    }
}

/// Returns the topics with drops for `reason` since the last call, and the numbers of these drops.
/// A topic appears once for each client. Reads the whole table.
pub fn take_new_topics(reason: DropReason) -> Vec<(Box<str>, u64)> {
    STATS.merge(clock::wall_ms());
    let mut topics = Vec::new();
    for (key, row) in &mut STATS.table.lock().rows {
        if key.reason == reason && row.taken < row.count {
            topics.push((key.topic.clone(), row.count - row.taken));
            row.taken = row.count;
        }
    }
    topics
}

/// Selects rows by their client and their topic.
#[derive(Clone, Copy, Debug)]
pub struct RowFilter<'a> {
    pub client: Option<&'a str>,
    pub topic: Option<&'a str>,
    /// Whether to require an exact match rather than a substring match.
    pub exact: bool,
}

impl RowFilter<'_> {
    pub fn matches(&self, client: &str, topic: &str) -> bool {
        let matches = |text: &str, wanted: Option<&str>| {
            wanted.is_none_or(
                |wanted| if self.exact { text == wanted } else { text.contains(wanted) },
            )
        };
        matches(client, self.client) && matches(topic, self.topic)
    }
}

/// Like [`rows`], but copies only the rows that match.
pub fn matching_rows(filter: RowFilter<'_>) -> Vec<DroppedRow> {
    STATS.merge(clock::wall_ms());
    STATS.table.lock().select(0, false, |client, topic| filter.matches(client, topic))
}

/// Returns the rows that have changed since `cursor`.
pub fn changes(cursor: Cursor) -> Changes {
    let now_ms = clock::wall_ms();
    STATS.merge(now_ms);
    let table = STATS.table.lock();
    let is_complete = cursor.removals != Some(table.removals);
    let from_ms = if is_complete { 0 } else { cursor.read_at_ms };
    // A row with a count of 0 overwrites the old count in the caller's copy.
    let include_empty = !is_complete;
    let rows = table.since(from_ms, include_empty);
    let cursor = Cursor { read_at_ms: now_ms, removals: Some(table.removals) };
    Changes { rows, is_complete, cursor }
}

/// Merges the rows of several nodes.
pub fn merged(rows: impl IntoIterator<Item = DroppedRow>) -> Vec<DroppedRow> {
    let mut table = RowMap::default();
    for row in rows {
        let DroppedRow { client, topic, reason, direction, count, first_ms, last_ms } = row;
        let key = DropKey { client, topic, reason, direction };
        table.entry(key).or_default().add(count, first_ms, last_ms);
    }
    let rows = table.into_iter().filter(|(_, totals)| totals.count > 0);
    rows.map(|(k, totals)| totals.row(&k.client, &k.topic, (k.reason, k.direction))).collect()
}

/// Deletes all rows. The metrics keep their values.
pub fn clear() {
    STATS.merge(clock::wall_ms());
    let mut table = STATS.table.lock();
    table.removals += 1;
    let rows = std::mem::take(&mut table.rows);
    let unattributed = std::mem::take(&mut table.unattributed);
    let rows = rows.into_iter().map(|(key, totals)| ((key.reason, key.direction), totals));
    for (kind, totals) in rows.chain(unattributed) {
        *table.deleted.entry(kind).or_default() += totals.count;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const REASON: DropReason = DropReason::InvalidBridgeTopic;

    fn key(client: usize) -> DropKey {
        let client = client.to_string().into();
        DropKey { client, topic: "t".into(), reason: REASON, direction: Direction::Inbound }
    }

    /// MET-2: the table has a maximum size, and the newest rows stay, even if many rows have the
    /// same time.
    #[test]
    fn the_oldest_rows_are_removed_first() {
        let mut table = DropTable::default();
        for client in 0..ROWS_MAX + 50 {
            table.add(key(client), 1, (client / 7) as u64);
        }
        table.remove_surplus();
        assert_eq!(table.rows.len(), ROWS_MAX * 9 / 10);
        assert!(table.rows.contains_key(&key(ROWS_MAX + 49)) && !table.rows.contains_key(&key(0)));
    }

    #[test]
    fn a_full_table_does_not_grow() {
        let mut table = DropTable::default();
        for client in 0..5 * ROWS_MAX {
            table.add(key(client), 1, client as u64);
            table.remove_surplus();
        }
        assert!(table.rows.capacity() < ROWS_MAX * 3 / 2, "{}", table.rows.capacity());
    }

    /// MET-2.
    #[test]
    fn rows_are_removed_a_week_after_their_last_drop() {
        let stats = DropCollector::default();
        stats.record(REASON, Direction::Inbound, "old", "t", 1);
        stats.merge(1000);
        stats.record(REASON, Direction::Inbound, "new", "t", 2);
        stats.record(REASON, Direction::Inbound, "new", "t", 3);
        stats.merge(1000 + RETENTION_MS);
        let table = stats.table.lock();
        let clients: Vec<&str> = table.rows.keys().map(|key| &*key.client).collect();
        assert_eq!(clients, ["new"]);
        assert_eq!(table.rows.values().next().map(|totals| totals.count), Some(5));
    }

    #[test]
    fn the_number_of_new_rows_is_limited() {
        let stats = DropCollector::default();
        for client in 0..100_000 {
            stats.record(REASON, Direction::Inbound, &client.to_string(), "t", 1);
        }
        stats.merge(1);
        assert_eq!(stats.table.lock().rows.len(), SHARDS * SHARD_ROWS_MAX);
    }

    #[test]
    fn a_drop_with_a_long_topic_has_no_row() {
        let stats = DropCollector::default();
        stats.record(REASON, Direction::Inbound, "c", &"t".repeat(NAME_BYTES_MAX - 1), 1);
        stats.record(REASON, Direction::Inbound, "c", &"t".repeat(NAME_BYTES_MAX), 1);
        stats.merge(1);
        assert_eq!(stats.table.lock().rows.len(), 1);
    }

    /// MET-2.
    #[test]
    fn rows_of_several_nodes_are_merged() {
        let row = |client: &str, count, first_ms| DroppedRow {
            client: client.into(),
            topic: "t/ü x".into(),
            reason: REASON,
            direction: Direction::Outbound,
            count,
            first_ms,
            last_ms: first_ms + 1,
        };
        let rows = [row("a", 2, 20), row("", 0, 30)];
        let encoded: Vec<_> = rows.iter().map(DroppedRow::to_pair).collect();
        let decoded: Vec<_> = encoded.iter().filter_map(DroppedRow::from_pair).collect();
        assert_eq!(decoded, rows);
        assert_eq!(DroppedRow::from_pair(&(b"what\0in\0a\0t".to_vec(), b"1 2 3".to_vec())), None);
        let rows = merged([row("a", 1, 10)].into_iter().chain(decoded));
        assert_eq!(rows, [DroppedRow { last_ms: 21, ..row("a", 3, 10) }]);
    }

    /// MET-2.
    #[test]
    fn only_rows_changed_since_the_given_time_are_returned() {
        let key = |client: &str| DropKey {
            client: client.into(),
            topic: "t".into(),
            reason: REASON,
            direction: Direction::Inbound,
        };
        let mut table = DropTable::default();
        table.add(key("old"), 1, 10);
        table.add(key("new"), 1, 20);
        let names =
            |rows: Vec<DroppedRow>| rows.into_iter().map(|row| row.client).collect::<Vec<_>>();
        assert_eq!(names(table.since(20, true)), [Box::<str>::from("new")]);
        assert_eq!(table.since(0, false).len(), 2);
    }
}
