//! The stored form of a tenant: one row of the settings table.

use std::num::{NonZeroU32, NonZeroU64};

use serde::{Deserialize, Serialize};
use sluice_storage::{Row, StorageError, Table};

use crate::quotas::Quotas;

/// The tenant's name follows.
const KEY_PREFIX: &str = "tenant/";
/// The first byte of the value. JSON follows.
const VERSION: u8 = 1;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum TenantState {
    Active,
    /// Its clients cannot connect, but its data stays.
    Suspended,
    /// Suspended for good, while its data is removed.
    Deleting,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct TenantRow {
    /// A random number, because two nodes can create the same name in the same millisecond.
    pub(crate) id: u64,
    /// Each change adds 1.
    pub(crate) revision: u64,
    pub(crate) created_ms: u64,
    pub(crate) state: TenantState,
    #[serde(with = "FirstQuotas")]
    pub(crate) quotas: Quotas,
}

/// The fields of `quotas` in a row. Release 0.3.0 rejects a row that has any other there.
#[derive(Serialize, Deserialize)]
#[serde(remote = "Quotas", rename_all = "camelCase", deny_unknown_fields)]
struct FirstQuotas {
    connections: Option<u64>,
    sessions: Option<u64>,
    subscriptions: Option<u64>,
    messages_per_second: Option<NonZeroU64>,
    bytes_per_second: Option<NonZeroU64>,
    requests_per_second: Option<NonZeroU64>,
    retained_messages: Option<u64>,
    delayed_messages: Option<u64>,
    queue_length: Option<NonZeroU32>,
    #[serde(skip)]
    stored_bytes: Option<NonZeroU64>,
}

/// Later quotas are beside `quotas`.
#[derive(Serialize, Deserialize)]
struct StoredRow {
    #[serde(flatten)]
    row: TenantRow,
    #[serde(skip_serializing_if = "Option::is_none")]
    stored_bytes: Option<NonZeroU64>,
}

impl TenantRow {
    pub(crate) fn encode(&self, name: &str) -> Row {
        let mut value = vec![VERSION];
        let stored = StoredRow { row: *self, stored_bytes: self.quotas.stored_bytes };
        // Serializing this type to memory cannot fail.
        value.extend(serde_json::to_vec(&stored).unwrap_or_default());
        Row { value: Some(value.into()), ..Self::deletion(name) }
    }

    pub(crate) fn deletion(name: &str) -> Row {
        Row { table: Table::Settings, key: format!("{KEY_PREFIX}{name}").into(), value: None }
    }

    pub(crate) fn decode(value: &[u8]) -> Result<Self, StorageError> {
        let Some(json) = value.strip_prefix(&[VERSION]) else {
            return Err(StorageError::Damaged("tenant row with an unknown version".into()));
        };
        let StoredRow { row, stored_bytes } = serde_json::from_slice(json)
            .map_err(|error| StorageError::Damaged(format!("invalid tenant row: {error}")))?;
        Ok(Self { quotas: Quotas { stored_bytes, ..row.quotas }, ..row })
    }
}

pub(crate) fn name_in(key: &[u8]) -> Option<&str> {
    std::str::from_utf8(key.strip_prefix(KEY_PREFIX.as_bytes())?).ok()
}

/// Whether `row` is a tenant's, and its writer had not seen `current`, the value that it would
/// replace. A cluster ignores such a row, so that of two concurrent changes only the first counts.
pub fn is_outdated(row: &Row, current: Option<&[u8]>) -> bool {
    let decode = |value: Option<&[u8]>| TenantRow::decode(value?).ok();
    is_tenant_row(row.table, &row.key)
        && decode(current)
            .zip(decode(row.value.as_deref()))
            .is_some_and(|(old, new)| new.id != old.id || new.revision <= old.revision)
}

pub fn is_tenant_row(table: Table, key: &[u8]) -> bool {
    table == Table::Settings && name_in(key).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_quota_of_stored_bytes_is_outside_the_part_that_earlier_releases_check() {
        const EARLIER: &str = concat!(
            "\x01{\"id\":18446744073709551615,\"revision\":2,\"created_ms\":5,\"state\":\"ACTIVE\",",
            r#""quotas":{"connections":3,"sessions":null,"subscriptions":null,"#,
            r#""messagesPerSecond":null,"bytesPerSecond":null,"requestsPerSecond":null,"#,
            r#""retainedMessages":null,"delayedMessages":null,"queueLength":null}"#,
        );
        for (bytes, end) in [(0, "}"), (7, r#","stored_bytes":7}"#)] {
            let stored_bytes = NonZeroU64::new(bytes);
            let quotas = Quotas { connections: Some(3), stored_bytes, ..Quotas::default() };
            let state = TenantState::Active;
            let row = TenantRow { id: u64::MAX, revision: 2, created_ms: 5, state, quotas };
            let value = row.encode("acme").value.unwrap();
            assert_eq!(value, format!("{EARLIER}{end}"));
            assert_eq!(TenantRow::decode(&value).unwrap(), row);
        }
    }

    #[test]
    fn only_the_first_of_two_concurrent_changes_counts() {
        let row = |id, revision| {
            let (state, quotas) = (TenantState::Active, Quotas::default());
            TenantRow { id, revision, created_ms: 5, state, quotas }.encode("acme")
        };
        let current = row(1, 3).value;
        assert!(!is_outdated(&row(1, 0), None));
        assert!(!is_outdated(&row(1, 4), current.as_deref()));
        assert!(!is_outdated(&TenantRow::deletion("acme"), current.as_deref()));
        assert!(is_outdated(&row(1, 3), current.as_deref()));
        assert!(is_outdated(&row(2, 4), current.as_deref()));
    }
}
