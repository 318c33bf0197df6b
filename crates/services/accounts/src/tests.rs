//! Tests of tokens and stored accounts.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use jsonwebtoken::{Algorithm, EncodingKey, Header};
use sluice_security::{Config, Security, json_row};
use sluice_storage::{Row, StorageError, Table, TableObserver};
use sluice_storage_testing::memory::{Memory, MemoryConfig};

use super::logouts::LoginId;
use super::rotation::RefreshTokens::Rotating;
use super::{
    Account, AccountChange, Accounts, AccountsConfig, KeyHash, KeySource, PURGE_INTERVAL, Role,
    Tokens,
};

fn load(storage: &Memory) -> Result<Arc<Accounts>, StorageError> {
    let config = AccountsConfig {
        username: "admin".into(),
        password: None,
        signing_key: None,
        token_ttl: Duration::from_mins(1),
        refresh_ttl: Duration::from_mins(1),
        oidc: None,
    };
    let tables = storage.stores().tables;
    let security = Security::new(Config::default(), Arc::clone(&tables));
    let accounts = Accounts::new(config, &security, tables);
    let others: Vec<Arc<dyn TableObserver>> = Vec::new();
    security.load(accounts.settings_reader(), Arc::new(others))?;
    Ok(accounts)
}

fn other_signing_key() -> Row {
    let value = Some(json_row::encode(&[7_u8; 128].as_slice()));
    Row { table: Table::Settings, key: "signing-key".into(), value }
}

/// Creates the viewer `a` with the password `p`.
async fn with_account(storage: &Memory) -> Arc<Accounts> {
    let accounts = load(storage).unwrap();
    accounts.signing_key.prepare(None).await.unwrap();
    accounts.put_account(None, "a", AccountChange::Create("p"), Role::Viewer, None).await.unwrap();
    accounts
}

async fn log_in(accounts: &Accounts) -> Tokens {
    accounts.login(None, "a", "p", Rotating).await.unwrap().tokens
}

/// An access token for `a`.
fn token_signed_with(key: &[u8], accounts: &Accounts, header: &Header) -> String {
    let key = EncodingKey::from_secret(key).unwrap();
    let claims = serde_json::json!({
        "sub": "a", "iss": "sluice", "iat": 0, "exp": u32::MAX, "role": "VIEWER",
        "revision": accounts.account("a").unwrap().revision, "refresh": false,
        "sid": LoginId::generate(), "until_ms": 0, "oidc": false,
    });
    jsonwebtoken::encode(header, &claims, &key).unwrap()
}

/// Anyone can send a token, and its header is parsed before its signature is verified. Nested JSON
/// strings under the key `$serde_json::private::RawValue` could overflow the stack (see
/// `raw_value_key.rs`).
#[tokio::test]
async fn a_token_with_the_raw_value_key_is_rejected() {
    let storage = Memory::new(MemoryConfig::default());
    let accounts = with_account(&storage).await;
    let key = accounts.security.installation_key.for_signing().unwrap();
    let is_accepted = |name: &str| {
        let mut header = Header::new(Algorithm::HS512);
        header.extras.insert("x", BTreeMap::from([(name, "1")]));
        accounts.caller(&token_signed_with(&key, &accounts, &header)).is_some()
    };
    assert!(is_accepted("other"));
    assert!(!is_accepted("$serde_json::private::RawValue"));
}

#[tokio::test]
async fn a_token_is_valid_until_its_account_changes() {
    let storage = Memory::new(MemoryConfig::default());
    let accounts = with_account(&storage).await;
    let tokens = log_in(&accounts).await;
    assert_eq!(accounts.caller(&tokens.token).unwrap().role(), Role::Viewer);
    assert!(accounts.refresh(&tokens.refresh_token).await.is_ok());
    assert!(accounts.refresh(&tokens.token).await.is_err());
    assert!(accounts.caller(&tokens.refresh_token).is_none());
    accounts.security.writes.store(vec![other_signing_key()]).await.unwrap();
    assert!(accounts.caller(&tokens.token).is_none(), "the key was changed");

    let old = log_in(&accounts).await;
    let new = accounts.change_own_password(None, "a", "p", "q", Rotating).await.unwrap();
    assert!(accounts.caller(&old.token).is_none(), "the password was changed");
    accounts.delete_account("a").await.unwrap();
    assert!(accounts.caller(&new.token).is_none() && accounts.accounts().is_empty());
}

#[tokio::test]
async fn a_login_rates_the_password_of_an_earlier_release() {
    let storage = Memory::new(MemoryConfig::default());
    let accounts = with_account(&storage).await;
    let account = accounts.account("a").unwrap();
    accounts.security.writes.store(vec![accounts.weak_revisions.row("a", None)]).await.unwrap();
    assert!(!accounts.has_weak_password(&account));
    log_in(&accounts).await;
    // The login does not wait for its row, but rows are stored in order.
    accounts.security.writes.store(vec![other_signing_key()]).await.unwrap();
    assert!(accounts.has_weak_password(&account));
}

#[tokio::test]
async fn a_password_change_does_not_restore_a_deleted_account() {
    const PASSWORD: &str = "a long password";
    let storage = Memory::new(MemoryConfig::default());
    let accounts = load(&storage).unwrap();
    let create = AccountChange::Create(PASSWORD);
    accounts
        .put_account(None, "a", create, Role::Viewer, None)
        .await
        .expect("the account is valid");
    let change =
        accounts.change_own_password(None, "a", PASSWORD, "another long password", Rotating);
    // The lock makes the deletion come after the password check has begun, and before the write.
    let writes = accounts.writes.lock().await;
    let release = async { drop(writes) };
    let (deleted, _, ()) = tokio::join!(biased; accounts.delete_account("a"), change, release);
    assert!(deleted.is_ok() && accounts.accounts().is_empty());
}

#[tokio::test]
async fn a_damaged_account_prevents_the_start() {
    let storage = Memory::new(MemoryConfig::default());
    let row = Row { table: Table::Settings, key: "account/a".into(), value: Some("?".into()) };
    load(&storage).unwrap().security.writes.store(vec![row]).await.unwrap();
    assert!(matches!(load(&storage), Err(StorageError::Damaged(_))));
}

#[tokio::test(start_paused = true)]
async fn expired_logouts_are_removed() {
    let storage = Memory::new(MemoryConfig::default());
    let accounts = load(&storage).unwrap();
    let login = LoginId::generate();
    accounts.security.writes.store(accounts.logouts.rows("a", &login, 1)).await.unwrap();
    assert!(accounts.logouts.contains("a", &login));
    let _tasks = accounts.start();
    tokio::time::sleep(2 * PURGE_INTERVAL).await;
    assert!(!accounts.logouts.contains("a", &login));
}

async fn create_key(accounts: &Accounts, name: &str, source: KeySource<'_>) -> String {
    let role = Role::Administrator.into();
    accounts.create_api_key(name, role, None, "a", source, None).await.unwrap().2
}

async fn put(accounts: &Accounts, username: &str, password: &str, role: Role) {
    let change = AccountChange::CreateOrReplace(password);
    accounts.put_account(None, username, change, role, None).await.unwrap();
}

/// A node of an earlier release deletes only the source itself, and so does a node that has not yet
/// seen the new key.
#[tokio::test]
async fn a_key_ends_even_if_only_the_row_of_its_source_is_deleted() {
    let storage = Memory::new(MemoryConfig::default());
    let accounts = with_account(&storage).await;
    let account = accounts.account("a").unwrap();
    let parent = create_key(&accounts, "parent", KeySource::Account(&account)).await;
    let deletion = accounts.api_keys.row(accounts.api_keys.read().keys().next().unwrap(), None);
    let child = create_key(&accounts, "child", KeySource::Parent(&KeyHash::of(&parent))).await;
    accounts.security.writes.store(vec![deletion]).await.unwrap();
    assert!(accounts.caller(&child).is_none() && accounts.api_keys().is_empty());
    let second = create_key(&accounts, "child", KeySource::Account(&account)).await;
    assert_eq!(accounts.api_keys.all().len(), 1);

    let mut namesake = Account::clone(&account);
    namesake.created_ms += 1;
    for entry in [None, Some(&namesake)] {
        accounts.security.writes.store(vec![accounts.by_name.row("a", entry)]).await.unwrap();
        assert!(accounts.caller(&second).is_none());
    }
}

#[tokio::test]
async fn a_key_of_an_earlier_release_follows_its_creator_if_that_has_an_account() {
    let storage = Memory::new(MemoryConfig::default());
    let accounts = with_account(&storage).await;
    let since_ms = accounts.account("a").unwrap().created_ms;
    let keys = [("a", since_ms), ("a", since_ms - 1), ("gone", since_ms), ("oidc:a", since_ms)];
    let secrets = ["own", "namesake", "deleted", "sso"];
    for (name, (created_by, created_ms)) in secrets.into_iter().zip(keys) {
        let value = Some(json_row::encode(&serde_json::json!({
            "name": name, "role": "ADMINISTRATOR", "created_by": created_by,
            "created_ms": created_ms, "expires_ms": null,
        })));
        let hash = serde_json::to_value(KeyHash::of(name)).unwrap();
        let row = Row { value, ..accounts.api_keys.row(hash.as_str().unwrap(), None) };
        accounts.security.writes.store(vec![row]).await.unwrap();
    }
    let roles = || secrets.map(|secret| accounts.caller(secret).map(|caller| caller.role()));
    let (viewer, full) = (Some(Role::Viewer), Some(Role::Administrator));
    assert_eq!(roles(), [viewer, full, full, full]);
    accounts.transfer_api_key("sso", None, &accounts.account("a").unwrap()).await.unwrap();
    assert_eq!(roles(), [viewer, full, full, viewer]);
    accounts.delete_account("a").await.unwrap();
    assert_eq!(roles(), [None, full, full, None]);
}

#[tokio::test]
async fn the_key_of_an_earlier_release_no_longer_signs_but_keeps_the_salts() {
    let storage = Memory::new(MemoryConfig::default());
    let accounts = load(&storage).unwrap();
    let (security, key) = (&accounts.security, &accounts.security.installation_key);
    security.prepare_installation_key().await.unwrap();
    put(&accounts, "a", "p", Role::Viewer).await;
    let old = key.get().unwrap();
    let forged = token_signed_with(&old, &accounts, &Header::new(Algorithm::HS512));
    assert!(accounts.caller(&forged).is_none());
    accounts.signing_key.prepare(None).await.unwrap();
    assert!(accounts.caller(&forged).is_none());
    assert_eq!(key.get(), Some(old));

    let tokens = log_in(&accounts).await;
    let other_node = load(&storage).unwrap();
    other_node.signing_key.prepare(None).await.unwrap();
    assert!(other_node.caller(&tokens.token).is_some());
}

#[tokio::test]
async fn the_generated_password_of_an_earlier_release_is_recognized() {
    let storage = Memory::new(MemoryConfig::default());
    let accounts = with_account(&storage).await;
    for (password, expected) in [("k7m2xq9dfr4tw8hcn3zb", true), ("a password of my own", false)] {
        let login = async || accounts.login(None, "admin", password, Rotating).await.unwrap();
        put(&accounts, "admin", password, Role::Administrator).await;
        assert!(!login().await.has_generated_password, "the operator has chosen it");
        let mut earlier = serde_json::to_value(&*accounts.account("admin").unwrap()).unwrap();
        earlier.as_object_mut().unwrap().remove("has_chosen_password").unwrap();
        let value = Some(json_row::encode(&earlier));
        let row = Row { value, ..accounts.by_name.row("admin", None) };
        accounts.security.writes.store(vec![row]).await.unwrap();
        assert_eq!(login().await.has_generated_password, expected);
    }
}
