//! Notices when two parties renew the same login, which means that a refresh token was copied.
//!
//! The refresh tokens of a login form a chain, and a row names the last one that was *used*. That
//! token may be used again, because the response may have been lost. Any later one is valid too, so
//! a row that is missing or outdated, on a lagging node or after a restore, logs nobody out.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use sluice_security::random;
use sluice_storage::{Row, StorageError};
use tokio::sync::Mutex;

use super::logouts::{DELETIONS_PER_PURGE, LoginId, entry_name, prefix};
use super::stored_map::StoredMap;

/// Beyond this, the user's login that was renewed longest ago is unchecked until its next renewal.
const LOGINS_PER_USER: usize = 1000;
/// On each node, the renewals of one user are at least this far apart, because each writes a row.
const PAUSE: Duration = Duration::from_millis(100);

/// Whether each refresh token of a login replaces the previous one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RefreshTokens {
    Reusable,
    Rotating,
}

/// The place of a refresh token in its chain.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Link {
    number: u64,
    /// Tells apart the successors of a token that was used more than once.
    nonce: u64,
}

impl Link {
    pub(super) fn first(tokens: RefreshTokens) -> Option<Self> {
        (tokens == RefreshTokens::Rotating).then_some(Self { number: 0, nonce: 0 })
    }

    pub(super) fn next(self) -> Self {
        Self { number: self.number + 1, nonce: u64::from_le_bytes(random()) }
    }
}

#[derive(Serialize, Deserialize)]
struct Renewal {
    used: Link,
    /// When all tokens that it replaces have expired.
    until_ms: u64,
}

/// The last renewal of each login with rotating tokens.
pub(super) struct Renewals {
    last: StoredMap<Renewal>,
    /// For each user who is waiting for a renewal.
    turns: Mutex<HashMap<String, Arc<Mutex<()>>>>,
}

impl Renewals {
    pub(super) fn new() -> Self {
        Self { last: StoredMap::new("renewal"), turns: Mutex::default() }
    }

    pub(super) fn set(&self, key: &str, value: Option<&[u8]>) -> Result<(), StorageError> {
        self.last.set(key, value)
    }

    pub(super) fn is_replaced(&self, username: &str, login: &LoginId, token: Link) -> bool {
        let last = self.last.get(&entry_name(username, login));
        last.is_some_and(|last| token.number <= last.used.number && token != last.used)
    }

    /// Whether the token is later in its chain than the last one that was used.
    pub(super) fn is_new(&self, username: &str, login: &LoginId, token: Link) -> bool {
        let last = self.last.get(&entry_name(username, login));
        last.is_none_or(|last| token.number > last.used.number)
    }

    pub(super) async fn wait_for_turn(&self, username: &str) {
        let turn = {
            let mut turns = self.turns.lock().await;
            turns.retain(|_, turn| Arc::strong_count(turn) > 1);
            Arc::clone(turns.entry(username.to_owned()).or_default())
        };
        let _turn = turn.lock().await;
        tokio::time::sleep(PAUSE).await;
    }

    /// Returns the rows that record the use of a token.
    pub(super) fn rows(
        &self,
        username: &str,
        login: &LoginId,
        used: Link,
        until_ms: u64,
    ) -> Vec<Row> {
        let (prefix, own) = (prefix(username), entry_name(username, login));
        let entries = self.last.read();
        let mut others: Vec<_> = entries
            .range(prefix.clone()..)
            .take_while(|(name, _)| name.starts_with(&prefix))
            .filter(|(name, _)| **name != own)
            .collect();
        others.sort_by_key(|(_, renewal)| renewal.until_ms);
        let excess = (others.len() + 1).saturating_sub(LOGINS_PER_USER).min(DELETIONS_PER_PURGE);
        let deletions = others[..excess].iter().map(|(name, _)| self.last.row(name, None));
        deletions.chain([self.last.row(&own, Some(&Renewal { used, until_ms }))]).collect()
    }

    pub(super) fn tombstones_for_expired(&self, now_ms: u64) -> Vec<Row> {
        let entries = self.last.read();
        let expired = entries.iter().filter(|(_, renewal)| renewal.until_ms < now_ms);
        expired.take(DELETIONS_PER_PURGE).map(|(name, _)| self.last.row(name, None)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renewals_are_bounded_for_each_user_and_expire() {
        let renewals = Renewals::new();
        let first = Link::first(RefreshTokens::Rotating).unwrap();
        let renew = |username, until_ms| {
            let login = LoginId::generate();
            for row in renewals.rows(username, &login, first.next(), until_ms) {
                renewals.set(&String::from_utf8_lossy(&row.key), row.value.as_deref()).unwrap();
            }
            login
        };
        let (of_other_user, oldest) = (renew("b", 1), renew("a", 2));
        let recent: Vec<_> = (0..LOGINS_PER_USER).map(|_| renew("a", 3)).collect();
        assert!(renewals.is_replaced("b", &of_other_user, first));
        assert!(!renewals.is_replaced("a", &oldest, first));
        assert!(recent.iter().all(|login| renewals.is_replaced("a", login, first)));
        assert_eq!(renewals.tombstones_for_expired(3).len(), 1);
        assert!(!renewals.is_new("b", &of_other_user, first.next()));
        assert!(renewals.is_new("b", &of_other_user, first.next().next()));
    }

    #[tokio::test(start_paused = true)]
    async fn renewals_wait_only_for_those_of_the_same_user() {
        let (renewals, start) = (Renewals::new(), tokio::time::Instant::now());
        let [first, second, other] = ["a", "a", "b"].map(|user| renewals.wait_for_turn(user));
        tokio::join!(first, second, other);
        assert!((2 * PAUSE..3 * PAUSE).contains(&start.elapsed()));
    }
}
