//! The logins that have ended before their tokens expire.

use std::ops::Bound;

use serde::{Deserialize, Serialize};
use sluice_security::random;
use sluice_storage::{Row, StorageError};
use sluice_telemetry::clock;

use super::stored_map::StoredMap;

/// Stored logouts of one user. Beyond this, one entry stands for all of that user's oldest logins,
/// and also ends those among them that are still open.
const LOGOUTS_PER_USER: usize = 1000;
/// This many deletions fit into any record of the log.
pub(super) const DELETIONS_PER_PURGE: usize = 100;

/// Identifies a login in all of its tokens. Later logins have higher IDs.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct LoginId(String);

impl LoginId {
    pub(super) fn generate() -> Self {
        Self(format!("{:012x}{:016x}", clock::wall_ms(), u64::from_le_bytes(random())))
    }
}

#[derive(Serialize, Deserialize)]
struct Logout {
    /// When the last token that this entry revokes has expired.
    until_ms: u64,
    /// Whether it also applies to all earlier logins of the user.
    includes_earlier: bool,
}

/// Sorted by user, and then by login.
pub(super) struct Logouts(StoredMap<Logout>);

/// The start of the names of a user's entries. The length keeps one name from matching another.
pub(super) fn prefix(username: &str) -> String {
    format!("{}/{username}/", username.len())
}

pub(super) fn entry_name(username: &str, login: &LoginId) -> String {
    format!("{}{}", prefix(username), login.0)
}

impl Logouts {
    pub(super) fn new() -> Self {
        Self(StoredMap::new("logout"))
    }

    pub(super) fn set(&self, key: &str, value: Option<&[u8]>) -> Result<(), StorageError> {
        self.0.set(key, value)
    }

    pub(super) fn contains(&self, username: &str, login: &LoginId) -> bool {
        let prefix = prefix(username);
        let wanted = entry_name(username, login);
        let entries = self.0.read();
        entries
            .range::<str, _>((Bound::Included(wanted.as_str()), Bound::Unbounded))
            .take_while(|(name, _)| name.starts_with(&prefix))
            .any(|(name, logout)| *name == wanted || logout.includes_earlier)
    }

    /// Returns the rows that end an open login, whose tokens are valid until `until_ms`.
    pub(super) fn rows(&self, username: &str, login: &LoginId, until_ms: u64) -> Vec<Row> {
        let prefix = prefix(username);
        let logout = Logout { until_ms, includes_earlier: false };
        let mut rows = vec![self.0.row(&entry_name(username, login), Some(&logout))];
        let entries = self.0.read();
        let of_user: Vec<_> = entries
            .range(prefix.clone()..)
            .take_while(|(name, _)| name.starts_with(&prefix))
            .collect();
        if of_user.len() >= LOGOUTS_PER_USER
            && let [(oldest, first), (next, second), ..] = of_user[..]
        {
            let until_ms = until_ms.max(first.until_ms).max(second.until_ms);
            rows.push(self.0.row(next, Some(&Logout { until_ms, includes_earlier: true })));
            rows.push(self.0.row(oldest, None));
        }
        rows
    }

    pub(super) fn tombstones_for_expired(&self, now_ms: u64) -> Vec<Row> {
        let entries = self.0.read();
        let expired = entries.iter().filter(|(_, logout)| logout.until_ms < now_ms);
        expired.take(DELETIONS_PER_PURGE).map(|(name, _)| self.0.row(name, None)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logouts_are_bounded_without_reviving_a_login_or_affecting_another_user() {
        let logouts = Logouts::new();
        let id = |number: usize| LoginId(format!("{number:08}"));
        let count = LOGOUTS_PER_USER + 5;
        for number in 0..count {
            for row in logouts.rows("a", &id(2 * number), 500) {
                logouts.set(&String::from_utf8_lossy(&row.key), row.value.as_deref()).unwrap();
            }
        }
        assert_eq!(logouts.0.read().len(), LOGOUTS_PER_USER);
        assert!((0..count).all(|number| logouts.contains("a", &id(2 * number))));
        assert!(!logouts.contains("a", &id(21)), "a recent login stays open");
        assert!(["A", "b", "a/"].iter().all(|other| !logouts.contains(other, &id(0))));
        assert!(logouts.tombstones_for_expired(500).is_empty());
        assert_eq!(logouts.tombstones_for_expired(501).len(), DELETIONS_PER_PURGE);
    }
}
