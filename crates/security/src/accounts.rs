//! Administrator accounts: roles, logins and tokens. Accounts and the key that signs tokens are
//! rows of the settings table. The key is generated at the first start, so every installation has a
//! different one. A key in the configuration takes precedence.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use bytes::Bytes;
use jsonwebtoken::{Algorithm, DecodingKey, EncodingKey, Header, Validation};
use parking_lot::{Mutex, RwLock};
use serde::{Deserialize, Serialize};
use sluice_limits as limits;
use sluice_storage::{Row, StorageError, Table};
use sluice_telemetry::{clock, metrics};

use super::config::AccountsConfig;
use super::credential::{decode, encode, random};
use super::raw_value_key;
use super::rules::RULE_BYTES;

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

const ACCOUNT_KEY_PREFIX: &str = "account/";
/// The issuer of all tokens.
const ISSUER: &str = "sluice";
/// The key of the table row that stores the signing key.
const SIGNING_KEY_ROW: &str = "signing-key";

/// The permissions of an account.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum Role {
    /// Full access.
    Administrator,
    /// Read access, except to accounts, backups and settings that may contain secrets. Viewers can
    /// change only their own password.
    Viewer,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Account {
    pub username: String,
    /// The password hash.
    pub(super) password: String,
    pub role: Role,
    pub created_ms: u64,
    /// A random number that changes whenever the account is saved, which invalidates older tokens.
    pub(super) revision: u64,
}

impl std::fmt::Debug for Account {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Account({:?}, {:?})", self.username, self.role)
    }
}

/// An access token, and a refresh token to get the next one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tokens {
    pub token: String,
    pub refresh_token: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TokenKind {
    Access,
    Refresh,
}

#[derive(Serialize, Deserialize)]
struct AccountClaims {
    sub: String,
    iss: String,
    iat: u64,
    exp: u64,
    role: Role,
    revision: u64,
    /// Whether this is a refresh token.
    refresh: bool,
}

/// The current accounts, from the settings table.
#[derive(Default)]
pub(super) struct Accounts {
    accounts: RwLock<BTreeMap<String, Arc<Account>>>,
    signing_key: RwLock<Option<Arc<[u8]>>>,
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
        // Account names are limited to `RULE_BYTES`. Count all longer names as the empty name, so
        // that an attacker cannot fill the memory with them.
        let username = if username.len() > RULE_BYTES { "" } else { username };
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

impl Account {
    pub(super) fn new(username: &str, hash: String, role: Role, created_ms: u64) -> Self {
        let revision = u64::from_le_bytes(random());
        Self { username: username.to_owned(), password: hash, role, created_ms, revision }
    }

    pub(super) fn row(&self) -> Row {
        Row { table: Table::Settings, key: account_key(&self.username), value: Some(encode(self)) }
    }
}

fn account_key(username: &str) -> Bytes {
    Bytes::from(format!("{ACCOUNT_KEY_PREFIX}{username}").into_bytes())
}

pub(super) fn account_tombstone(username: &str) -> Row {
    Row { table: Table::Settings, key: account_key(username), value: None }
}

pub(super) fn signing_key_row(signing_key: &[u8]) -> Row {
    let key = Bytes::from_static(SIGNING_KEY_ROW.as_bytes());
    Row { table: Table::Settings, key, value: Some(encode(&signing_key)) }
}

impl Accounts {
    /// Applies a row of the settings table. Ignores rows that belong to other components.
    pub(super) fn set(&self, key: &[u8], value: Option<&[u8]>) -> Result<(), StorageError> {
        let key = String::from_utf8_lossy(key);
        if key == SIGNING_KEY_ROW {
            let decoded = value.map(|value| decode::<Vec<u8>>(value, "signing key")).transpose()?;
            *self.signing_key.write() = decoded.map(Arc::from);
        } else if let Some(username) = key.strip_prefix(ACCOUNT_KEY_PREFIX) {
            let account = value.map(|value| decode::<Account>(value, "account")).transpose()?;
            let mut accounts = self.accounts.write();
            match account {
                Some(account) => drop(accounts.insert(username.to_owned(), Arc::new(account))),
                None => drop(accounts.remove(username)),
            }
        }
        Ok(())
    }

    pub(super) fn get(&self, username: &str) -> Option<Arc<Account>> {
        self.accounts.read().get(username).cloned()
    }

    pub(super) fn all(&self) -> Vec<Arc<Account>> {
        self.accounts.read().values().cloned().collect()
    }

    /// The random key that all nodes share. It signs tokens, unless another key is configured.
    /// SCRAM also derives the fake salts of unknown users from it.
    pub(super) fn generated_key(&self) -> Option<Arc<[u8]>> {
        self.signing_key.read().clone()
    }

    fn token_key(&self, config: &AccountsConfig) -> Option<Arc<[u8]>> {
        config.signing_key.clone().or_else(|| self.generated_key())
    }

    /// Issues new tokens. `None`: there is no signing key yet.
    pub(super) fn tokens(&self, config: &AccountsConfig, account: &Account) -> Option<Tokens> {
        let key = EncodingKey::from_secret(&self.token_key(config)?).ok()?;
        let now = clock::wall_ms() / 1000;
        let make = |kind: TokenKind| {
            let refresh = kind == TokenKind::Refresh;
            let ttl = if refresh { config.refresh_ttl } else { config.token_ttl };
            let claims = AccountClaims {
                sub: account.username.clone(),
                iss: ISSUER.to_owned(),
                iat: now,
                exp: now + ttl.as_secs(),
                role: account.role,
                revision: account.revision,
                refresh,
            };
            jsonwebtoken::encode(&Header::new(Algorithm::HS512), &claims, &key).ok()
        };
        Some(Tokens { token: make(TokenKind::Access)?, refresh_token: make(TokenKind::Refresh)? })
    }

    /// Returns the account of a valid token. `None`: the token is forged, expired or of the wrong
    /// kind, or the account has changed since the token was issued.
    pub(super) fn verify_token(
        &self,
        config: &AccountsConfig,
        token: &str,
        expected: TokenKind,
    ) -> Option<Arc<Account>> {
        // Parsing a token that contains `serde_json`'s reserved object key could overflow the
        // stack.
        if raw_value_key::is_in_token(token) {
            return None;
        }
        let key = DecodingKey::from_secret(&self.token_key(config)?).ok()?;
        let mut validation = Validation::new(Algorithm::HS512);
        validation.leeway = 0;
        validation.set_issuer(&[ISSUER]);
        validation.set_required_spec_claims(&["exp", "iss", "sub"]);
        let claims = jsonwebtoken::decode::<AccountClaims>(token, &key, &validation).ok()?.claims;
        let account = self.get(&claims.sub)?;
        let kind = if claims.refresh { TokenKind::Refresh } else { TokenKind::Access };
        (kind == expected && claims.revision == account.revision).then_some(account)
    }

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
    use std::time::Duration;

    use super::TokenKind::{Access, Refresh};
    use super::*;

    fn config() -> AccountsConfig {
        AccountsConfig {
            username: "admin".into(),
            password: None,
            signing_key: None,
            token_ttl: Duration::from_secs(60),
            refresh_ttl: Duration::from_secs(600),
        }
    }

    fn accounts_with(account: &Account) -> Accounts {
        let accounts = Accounts::default();
        for row in [signing_key_row(&[7; 64]), account.row()] {
            accounts.set(&row.key, row.value.as_deref()).expect("the row is valid");
        }
        accounts
    }

    /// Anyone can send a token, and its header is parsed before its signature is verified. Nested
    /// JSON strings under the key `$serde_json::private::RawValue` could overflow the stack (see
    /// `raw_value_key.rs`).
    #[test]
    fn a_token_with_the_raw_value_key_is_rejected() {
        let config = config();
        let account = Account::new("a", "hash".into(), Role::Viewer, 1);
        let accounts = accounts_with(&account);
        let secret = accounts.token_key(&config).expect("there is a signing key");
        let key = EncodingKey::from_secret(&secret).expect("the key is valid");
        let claims = serde_json::json!({
            "sub": "a", "iss": ISSUER, "iat": 0, "exp": u32::MAX,
            "role": account.role, "revision": account.revision, "refresh": false,
        });
        let is_accepted = |name: &str| {
            let mut header = Header::new(Algorithm::HS512);
            header.extras.insert("x", BTreeMap::from([(name, "1")]));
            let token = jsonwebtoken::encode(&header, &claims, &key).expect("it is signed");
            accounts.verify_token(&config, &token, Access).is_some()
        };
        assert!(is_accepted("other"));
        assert!(!is_accepted("$serde_json::private::RawValue"));
    }

    #[test]
    fn a_token_is_valid_until_its_account_changes() {
        let config = config();
        let account = Account::new("a", "hash".into(), Role::Viewer, 1);
        let accounts = accounts_with(&account);
        let tokens = accounts.tokens(&config, &account).expect("there is a signing key");
        let verify = |token: &str, kind| accounts.verify_token(&config, token, kind);
        assert_eq!(verify(&tokens.token, Access).expect("the token is valid").role, Role::Viewer);
        assert!(verify(&tokens.refresh_token, Refresh).is_some());
        assert!(
            verify(&tokens.token, Refresh).is_none()
                && verify(&tokens.refresh_token, Access).is_none()
        );
        let with_other_key = accounts_with(&account);
        let key = signing_key_row(&[8; 64]);
        with_other_key.set(&key.key, key.value.as_deref()).expect("the row is valid");
        assert!(with_other_key.verify_token(&config, &tokens.token, Access).is_none());
        let changed = Account::new("a", "other".into(), Role::Viewer, 1).row();
        accounts.set(&changed.key, changed.value.as_deref()).expect("the row is valid");
        assert!(verify(&tokens.token, Access).is_none(), "the password was changed");
        let tombstone = account_tombstone("a");
        accounts.set(&tombstone.key, None).expect("the row is valid");
        assert!(verify(&tokens.token, Access).is_none() && accounts.all().is_empty());
    }

    fn address(last: u8) -> Option<IpAddr> {
        Some(IpAddr::from([10, 0, 0, last]))
    }

    /// Failed logins from one address, or from many, never lock out the account's owner at another
    /// address.
    #[test]
    fn logins_are_limited_by_account_and_address() {
        let accounts = Accounts::default();
        for _ in 0..LOGIN_FAILURES {
            assert!(accounts.begin_login("a", address(1), 1000));
        }
        assert!(!accounts.begin_login("a", address(1), 1000));
        assert!(accounts.begin_login("b", address(1), 1000), "another user at the same address");
        for other in 2..200 {
            assert!(accounts.begin_login("a", address(other), 1000), "{other}");
        }
        assert!(accounts.begin_login("a", address(1), 1000 + LOGIN_WINDOW_MS));
    }

    /// The total number of failures of one address is limited, too. Successful logins do not count.
    #[test]
    fn logins_are_limited_by_address() {
        let accounts = Accounts::default();
        assert!(accounts.begin_login("good", address(1), 1000));
        accounts.login_succeeded("good", address(1));
        for number in 0..LOGIN_FAILURES_PER_ADDRESS {
            assert!(accounts.begin_login(&number.to_string(), address(1), 1000), "{number}");
        }
        assert!(!accounts.begin_login("good", address(1), 1000));
        assert!(accounts.begin_login("good", address(2), 1000));
    }

    /// Failed logins from many addresses must not fill `failed_logins` and lock everyone out.
    #[test]
    fn many_failed_logins_lock_nobody_out() {
        let accounts = Accounts::default();
        for source in 0..2 * LOGIN_SOURCES as u32 {
            assert!(accounts.begin_login("a", Some(IpAddr::from(source.to_be_bytes())), 1000));
        }
        assert!(accounts.failed_logins.lock().len() <= LOGIN_SOURCES);
    }

    /// Anyone can send a login request, so its size must not determine how much memory is kept.
    #[test]
    fn failed_logins_do_not_keep_long_user_names() {
        let accounts = Accounts::default();
        assert!(accounts.begin_login(&"a".repeat(60_000), address(1), 1000));
        for source in accounts.failed_logins.lock().keys() {
            if let LoginSource::AccountAndAddress(username, _) = source {
                assert!(username.len() <= RULE_BYTES, "{} bytes", username.len());
            }
        }
    }
}
