//! The stored totals of all tenants and nodes: rows of the settings table.
//!
//! A row has the key `tenant-usage/TENANT/CREATED/BLOCK/NODE`, and holds one node's totals for a
//! block of days. Only that node writes it, and its numbers only rise, so a write can be repeated.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use parking_lot::Mutex;
use sluice_storage::{Row, Table, decode_row, encode_row};

use super::totals::Totals;

pub const DAY_MS: u64 = 24 * 3600 * 1000;
pub const KEPT_DAYS: u64 = 92;

const KEY_PREFIX: &str = "tenant-usage/";
/// A longer block needs less memory for each day, but makes each write larger.
const BLOCK_DAYS: u64 = 16;

/// By the number of days since the Unix epoch.
type Days = BTreeMap<u64, Totals>;
/// A tenant's name, and the time of its creation.
type TenantId<'a> = (&'a str, u64);

#[derive(Debug, Default)]
pub struct DailyUsage(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    blocks: BTreeMap<Arc<str>, Block>,
    /// Each key at most once, the longest waiting first.
    unsaved: VecDeque<Arc<str>>,
}

#[derive(Debug, Default)]
struct Block {
    /// Decoded days would need several times the memory.
    encoded: Box<[u8]>,
    is_unsaved: bool,
}

impl Block {
    /// Returns whether this changes anything.
    fn merge(&mut self, more: Days, combine: fn(u64, u64) -> u64) -> bool {
        let mut days = decode(&self.encoded);
        merge(&mut days, more, combine);
        let old = std::mem::replace(&mut self.encoded, encode_row(&days)[..].into());
        old != self.encoded
    }
}

impl State {
    fn mark_unsaved(&mut self, key: &str) {
        if let Some(block) = self.blocks.get_mut(key)
            && !std::mem::replace(&mut block.is_unsaved, true)
        {
            self.unsaved.push_back(key.into());
        }
    }
}

impl DailyUsage {
    /// Applies a row of the settings table, if it contains usage.
    pub(crate) fn set(&self, key: &[u8], value: Option<&[u8]>) {
        let Some(key) = str::from_utf8(key).ok().filter(|key| key.starts_with(KEY_PREFIX)) else {
            return;
        };
        let blocks = &mut self.0.lock().blocks;
        if let Some(value) = value {
            // This node may have counted more since it wrote the row.
            blocks.entry(key.into()).or_default().merge(decode(value), u64::max);
        } else {
            blocks.remove(key);
        }
    }

    /// `node` must be this node.
    pub fn add(&self, tenant: TenantId<'_>, node: &str, day: u64, totals: Totals) {
        let key = format!("{}{}/{node}", prefix(tenant), day / BLOCK_DAYS);
        let mut state = self.0.lock();
        let block = state.blocks.entry(key.as_str().into()).or_default();
        if block.merge([(day, totals)].into(), u64::saturating_add) {
            state.mark_unsaved(&key);
        }
    }

    /// The sums over all nodes.
    pub fn of(&self, tenant: TenantId<'_>) -> Days {
        let (prefix, state, mut days) = (prefix(tenant), self.0.lock(), Days::new());
        let following = state.blocks.range(Arc::<str>::from(prefix.as_str())..);
        for (_, block) in following.take_while(|(key, _)| key.starts_with(&prefix)) {
            merge(&mut days, decode(&block.encoded), u64::saturating_add);
        }
        days
    }

    /// Returns rows to store. If that fails, pass them to [`Self::retry`].
    pub fn take_unsaved(&self, max: usize) -> Vec<Row> {
        let State { blocks, unsaved } = &mut *self.0.lock();
        let row = |key: Arc<str>| {
            let block = blocks.get_mut(&key)?;
            block.is_unsaved = false;
            Some(Row { value: Some(block.encoded.to_vec().into()), ..deletion(&key) })
        };
        std::iter::from_fn(|| unsaved.pop_front()).filter_map(row).take(max).collect()
    }

    pub fn retry(&self, rows: &[Row]) {
        let mut state = self.0.lock();
        rows.iter().for_each(|row| state.mark_unsaved(&String::from_utf8_lossy(&row.key)));
    }

    /// Returns the rows that delete old blocks, and those of deleted tenants.
    pub fn outdated(&self, today: u64, exists: impl Fn(TenantId<'_>) -> bool) -> Vec<Row> {
        let first_block = today.saturating_sub(KEPT_DAYS) / BLOCK_DAYS;
        let is_outdated = |key: &str| {
            let mut parts = key.strip_prefix(KEY_PREFIX)?.split('/');
            let tenant = (parts.next()?, parts.next()?.parse().ok()?);
            Some(parts.next()?.parse::<u64>().ok()? < first_block || !exists(tenant))
        };
        // The log waits for this lock when it applies a row.
        let keys: Vec<_> = self.0.lock().blocks.keys().cloned().collect();
        keys.iter().filter(|key| is_outdated(key) == Some(true)).map(|key| deletion(key)).collect()
    }
}

fn prefix((name, created_ms): TenantId<'_>) -> String {
    format!("{KEY_PREFIX}{name}/{created_ms}/")
}

fn deletion(key: &str) -> Row {
    Row { table: Table::Settings, key: key.to_owned().into(), value: None }
}

/// Unreadable statistics must not keep a broker from starting, so they count as none.
fn decode(value: &[u8]) -> Days {
    decode_row(value, "usage").unwrap_or_default()
}

fn merge(days: &mut Days, more: Days, combine: fn(u64, u64) -> u64) {
    for (day, totals) in more {
        days.entry(day).or_default().merge(&totals, combine);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ACME: TenantId<'static> = ("acme", 1);

    fn totals(connects: u64, peak_connections: u64) -> Totals {
        Totals { connects, peak_connections, ..Totals::default() }
    }

    #[test]
    fn late_and_repeated_rows_do_not_change_the_sum() {
        let (a, b) = (DailyUsage::default(), DailyUsage::default());
        a.add(ACME, "a", 7, totals(1, 5));
        b.add(ACME, "b", 7, totals(10, 6));
        let mut rows = [a.take_unsaved(9), b.take_unsaved(9)].concat();
        b.retry(&rows);
        rows.extend(b.take_unsaved(9));
        assert_eq!(rows.len(), 3);
        a.add(ACME, "a", 7, totals(100, 2));
        rows.iter().for_each(|row| a.set(&row.key, row.value.as_deref()));
        assert_eq!(a.of(ACME), Days::from([(7, totals(111, 6))]));
        assert!(a.of(("acme", 11)).is_empty());
    }

    #[test]
    fn only_old_days_and_those_of_deleted_tenants_are_removed() {
        let usage = DailyUsage::default();
        usage.add(ACME, "a", 15, totals(1, 1));
        assert!(usage.outdated(15 + KEPT_DAYS, |tenant| tenant == ACME).is_empty());
        assert_eq!(usage.outdated(16 + KEPT_DAYS, |_| true).len(), 1);
        assert_eq!(usage.outdated(15, |_| false).len(), 1);
    }
}
