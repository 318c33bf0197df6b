//! Limits how many passwords one address can try.

use std::collections::HashMap;
use std::net::IpAddr;

use parking_lot::Mutex;
use sluice_limits as limits;
use sluice_telemetry::metrics;

use super::account::USERNAME_BYTES;

/// Failed logins to one account from one address in [`LOGIN_WINDOW_MS`]. After that many, logins
/// get status 429 until the window ends.
const LOGIN_FAILURES: u32 = 10;
/// Failed logins to all accounts from one address. Enforced like [`LOGIN_FAILURES`].
const LOGIN_FAILURES_PER_ADDRESS: u32 = 50;
/// See [`LOGIN_FAILURES`].
const LOGIN_WINDOW_MS: u64 = 60_000;
/// Counters of failed logins: one per address, and one per pair of account and address. Above this,
/// expired counters are removed. If that is not enough, all counters are removed.
const LOGIN_SOURCES: usize = 10_000;

#[derive(Default)]
pub(super) struct LoginLimit {
    failed_logins: Mutex<HashMap<LoginSource, FailedLogins, ahash::RandomState>>,
}

/// The failed logins of one [`LoginSource`] in one time window.
struct FailedLogins {
    count: u32,
    window_start_ms: u64,
}

impl FailedLogins {
    fn starting_at(now_ms: u64) -> Self {
        Self { count: 0, window_start_ms: now_ms }
    }

    fn is_recent(&self, now_ms: u64) -> bool {
        now_ms < self.window_start_ms.saturating_add(LOGIN_WINDOW_MS)
    }
}

/// The keys under which failed logins are counted. There is no limit per account alone, because
/// anyone could use it to lock the owner out.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum LoginSource {
    /// One account from one address.
    AccountAndAddress(String, Option<IpAddr>),
    /// All accounts from one address.
    Address(Option<IpAddr>),
}

impl LoginSource {
    fn for_attempt(username: &str, address: Option<IpAddr>) -> [LoginSource; 2] {
        // Account names are limited to `USERNAME_BYTES`. Count all longer names as the empty name, so
        // that an attacker cannot fill the memory with them.
        let username = if username.len() > USERNAME_BYTES { "" } else { username };
        // All addresses of an IPv6 /64 network count as one.
        let source = address.map(limits::source_of);
        [LoginSource::AccountAndAddress(username.to_owned(), source), LoginSource::Address(source)]
    }

    fn limit(&self) -> u32 {
        match self {
            LoginSource::AccountAndAddress(..) => LOGIN_FAILURES,
            LoginSource::Address(_) => LOGIN_FAILURES_PER_ADDRESS,
        }
    }
}

impl LoginLimit {
    /// Counts a login attempt. Returns `false` if too many attempts from this address have failed,
    /// for this account or in total. The attempt counts as failed until [`Self::login_succeeded`]
    /// is called.
    pub(super) fn begin_login(&self, username: &str, address: Option<IpAddr>, now_ms: u64) -> bool {
        let mut failed_logins = self.failed_logins.lock();
        let sources = LoginSource::for_attempt(username, address);
        let is_over_limit = |source: &LoginSource| {
            let recent = failed_logins.get(source).filter(|failed| failed.is_recent(now_ms));
            recent.is_some_and(|failed| failed.count >= source.limit())
        };
        if sources.iter().any(is_over_limit) {
            metrics::LOGINS_REFUSED.inc();
            return false;
        }
        if failed_logins.len() + sources.len() > LOGIN_SOURCES {
            failed_logins.retain(|_, failed| failed.is_recent(now_ms));
        }
        if failed_logins.len() + sources.len() > LOGIN_SOURCES {
            // The map is still full. Forget all failures, because rejecting new logins instead
            // would lock out the administrator, too.
            failed_logins.clear();
        }
        for source in sources {
            let failed = failed_logins.entry(source).or_insert(FailedLogins::starting_at(now_ms));
            if !failed.is_recent(now_ms) {
                *failed = FailedLogins::starting_at(now_ms);
            }
            failed.count += 1;
        }
        true
    }

    pub(super) fn login_succeeded(&self, username: &str, address: Option<IpAddr>) {
        let mut failed_logins = self.failed_logins.lock();
        let [account_and_address, address] = LoginSource::for_attempt(username, address);
        failed_logins.remove(&account_and_address);
        if let Some(failed) = failed_logins.get_mut(&address) {
            failed.count = failed.count.saturating_sub(1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(last: u8) -> Option<IpAddr> {
        Some(IpAddr::from([10, 0, 0, last]))
    }

    /// Failed logins from one address, or from many, never lock out the account's owner at another
    /// address.
    #[test]
    fn logins_are_limited_by_account_and_address() {
        let limit = LoginLimit::default();
        for _ in 0..LOGIN_FAILURES {
            assert!(limit.begin_login("a", address(1), 1000));
        }
        assert!(!limit.begin_login("a", address(1), 1000));
        assert!(limit.begin_login("b", address(1), 1000), "another user at the same address");
        for other in 2..200 {
            assert!(limit.begin_login("a", address(other), 1000), "{other}");
        }
        assert!(limit.begin_login("a", address(1), 1000 + LOGIN_WINDOW_MS));
    }

    /// The total number of failures of one address is limited, too. Successful logins do not count.
    #[test]
    fn logins_are_limited_by_address() {
        let limit = LoginLimit::default();
        assert!(limit.begin_login("good", address(1), 1000));
        limit.login_succeeded("good", address(1));
        for number in 0..LOGIN_FAILURES_PER_ADDRESS {
            assert!(limit.begin_login(&number.to_string(), address(1), 1000), "{number}");
        }
        assert!(!limit.begin_login("good", address(1), 1000));
        assert!(limit.begin_login("good", address(2), 1000));
    }

    /// Failed logins from many addresses must not fill `failed_logins` and lock everyone out.
    #[test]
    fn many_failed_logins_lock_nobody_out() {
        let limit = LoginLimit::default();
        for source in 0..2 * LOGIN_SOURCES as u32 {
            assert!(limit.begin_login("a", Some(IpAddr::from(source.to_be_bytes())), 1000));
        }
        assert!(limit.failed_logins.lock().len() <= LOGIN_SOURCES);
    }

    /// Anyone can send a login request, so its size must not determine how much memory is kept.
    #[test]
    fn failed_logins_do_not_keep_long_user_names() {
        let limit = LoginLimit::default();
        assert!(limit.begin_login(&"a".repeat(60_000), address(1), 1000));
        for source in limit.failed_logins.lock().keys() {
            if let LoginSource::AccountAndAddress(username, _) = source {
                assert!(username.len() <= USERNAME_BYTES, "{} bytes", username.len());
            }
        }
    }
}
