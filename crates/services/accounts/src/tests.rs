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
use super::{AccountChange, Accounts, AccountsConfig, PURGE_INTERVAL, Role};

fn load(storage: &Memory) -> Result<Arc<Accounts>, StorageError> {
    let config = AccountsConfig {
        username: "admin".into(),
        password: None,
        signing_key: None,
        token_ttl: Duration::from_secs(60),
        refresh_ttl: Duration::from_secs(60),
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
    let value = Some(json_row::encode(&[7_u8; 64].as_slice()));
    Row { table: Table::Settings, key: "signing-key".into(), value }
}

/// Creates the viewer `a` with the password `p`.
async fn with_account(storage: &Memory) -> Arc<Accounts> {
    let accounts = load(storage).unwrap();
    accounts.security.prepare_installation_key().await.unwrap();
    accounts.put_account(None, "a", AccountChange::Create("p"), Role::Viewer, None).await.unwrap();
    accounts
}

/// A token for `a` with the claims that earlier releases wrote.
fn earlier_token(accounts: &Accounts, header: &Header, refresh: bool) -> String {
    let key = EncodingKey::from_secret(&accounts.security.installation_key.get().unwrap()).unwrap();
    let claims = serde_json::json!({
        "sub": "a", "iss": "sluice", "iat": 0, "exp": u32::MAX, "role": "VIEWER",
        "revision": accounts.account("a").unwrap().revision, "refresh": refresh,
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
    let is_accepted = |name: &str| {
        let mut header = Header::new(Algorithm::HS512);
        header.extras.insert("x", BTreeMap::from([(name, "1")]));
        accounts.caller(&earlier_token(&accounts, &header, false)).is_some()
    };
    assert!(is_accepted("other"));
    assert!(!is_accepted("$serde_json::private::RawValue"));
}

#[tokio::test]
async fn a_token_is_valid_until_its_account_changes() {
    let storage = Memory::new(MemoryConfig::default());
    let accounts = with_account(&storage).await;
    let tokens = accounts.login(None, "a", "p", Rotating).await.unwrap();
    assert_eq!(accounts.caller(&tokens.token).unwrap().role(), Role::Viewer);
    assert!(accounts.refresh(&tokens.refresh_token).await.is_ok());
    assert!(accounts.refresh(&tokens.token).await.is_err());
    assert!(accounts.caller(&tokens.refresh_token).is_none());
    accounts.security.writes.store(vec![other_signing_key()]).await.unwrap();
    assert!(accounts.caller(&tokens.token).is_none(), "the key was changed");

    let old = accounts.login(None, "a", "p", Rotating).await.unwrap();
    let new = accounts.change_own_password(None, "a", "p", "q", Rotating).await.unwrap();
    assert!(accounts.caller(&old.token).is_none(), "the password was changed");
    accounts.delete_account("a").await.unwrap();
    assert!(accounts.caller(&new.token).is_none() && accounts.accounts().is_empty());
}

#[tokio::test]
async fn a_logout_revokes_the_tokens_of_an_earlier_release() {
    let storage = Memory::new(MemoryConfig::default());
    let accounts = with_account(&storage).await;
    let header = Header::new(Algorithm::HS512);
    let [token, refresh] = [false, true].map(|refresh| earlier_token(&accounts, &header, refresh));
    let renewed = accounts.refresh(&refresh).await.unwrap();
    accounts.logout(&accounts.caller(&renewed.token).unwrap()).await.unwrap();
    assert!(accounts.caller(&token).is_none() && accounts.refresh(&refresh).await.is_err());
    assert!(
        accounts.caller(&accounts.login(None, "a", "p", Rotating).await.unwrap().token).is_some()
    );
}

#[tokio::test]
async fn a_login_rates_the_password_of_an_earlier_release() {
    let storage = Memory::new(MemoryConfig::default());
    let accounts = with_account(&storage).await;
    let account = accounts.account("a").unwrap();
    accounts.security.writes.store(vec![accounts.weak_revisions.row("a", None)]).await.unwrap();
    assert!(!accounts.has_weak_password(&account));
    accounts.login(None, "a", "p", Rotating).await.unwrap();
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

/// A node of an earlier release deletes only the key itself, and so does a node that has not yet
/// seen the new key.
#[tokio::test]
async fn a_key_ends_even_if_only_the_row_of_its_creator_is_deleted() {
    let storage = Memory::new(MemoryConfig::default());
    let accounts = load(&storage).unwrap();
    let role = Role::Administrator.into();
    let (_, parent) = accounts.create_api_key("parent", role, None, "a", None, None).await.unwrap();
    let deletion = accounts.api_keys.row(accounts.api_keys.read().keys().next().unwrap(), None);
    let parent = accounts.caller(&parent).unwrap();
    let created =
        accounts.create_api_key("child", role, None, parent.name(), parent.api_key(), None);
    let (_, child) = created.await.unwrap();
    accounts.security.writes.store(vec![deletion]).await.unwrap();
    assert!(accounts.caller(&child).is_none() && accounts.api_keys().is_empty());
    accounts.create_api_key("child", role, None, "a", None, None).await.unwrap();
    assert_eq!(accounts.api_keys.all().len(), 1);
}
