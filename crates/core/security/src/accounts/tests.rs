//! Tests of tokens and stored accounts.

use std::collections::BTreeMap;
use std::sync::Arc;

use jsonwebtoken::{Algorithm, EncodingKey, Header};
use sluice_storage_testing::memory::{Memory, MemoryConfig};

use super::tokens::SigningKey;
use super::{AccountChange, Role};
use crate::Security;
use crate::management_tests::loaded;

/// Creates the viewer `a` with the password `p`.
async fn with_account(storage: &Memory) -> Arc<Security> {
    let security = loaded(storage);
    security.store(vec![SigningKey::generate()]).await.unwrap();
    security.put_account(None, "a", AccountChange::Create("p"), Role::Viewer).await.unwrap();
    security
}

/// A token for `a` with the claims that earlier releases wrote.
fn earlier_token(security: &Security, header: &Header, refresh: bool) -> String {
    let key = EncodingKey::from_secret(&security.accounts.generated_key().unwrap()).unwrap();
    let claims = serde_json::json!({
        "sub": "a", "iss": "sluice", "iat": 0, "exp": u32::MAX, "role": "VIEWER",
        "revision": security.account("a").unwrap().revision, "refresh": refresh,
    });
    jsonwebtoken::encode(header, &claims, &key).unwrap()
}

/// Anyone can send a token, and its header is parsed before its signature is verified. Nested JSON
/// strings under the key `$serde_json::private::RawValue` could overflow the stack (see
/// `raw_value_key.rs`).
#[tokio::test]
async fn a_token_with_the_raw_value_key_is_rejected() {
    let storage = Memory::new(MemoryConfig::default());
    let security = with_account(&storage).await;
    let is_accepted = |name: &str| {
        let mut header = Header::new(Algorithm::HS512);
        header.extras.insert("x", BTreeMap::from([(name, "1")]));
        security.caller(&earlier_token(&security, &header, false)).is_some()
    };
    assert!(is_accepted("other"));
    assert!(!is_accepted("$serde_json::private::RawValue"));
}

#[tokio::test]
async fn a_token_is_valid_until_its_account_changes() {
    let storage = Memory::new(MemoryConfig::default());
    let security = with_account(&storage).await;
    let tokens = security.login(None, "a", "p").await.unwrap();
    assert_eq!(security.caller(&tokens.token).unwrap().role(), Role::Viewer);
    assert!(security.refresh(&tokens.refresh_token).is_some());
    assert!(security.refresh(&tokens.token).is_none());
    assert!(security.caller(&tokens.refresh_token).is_none());
    security.store(vec![SigningKey::generate()]).await.unwrap();
    assert!(security.caller(&tokens.token).is_none(), "the key was changed");

    let old = security.login(None, "a", "p").await.unwrap();
    let new = security.change_own_password(None, "a", "p", "q").await.unwrap();
    assert!(security.caller(&old.token).is_none(), "the password was changed");
    security.delete_account("a").await.unwrap();
    assert!(security.caller(&new.token).is_none() && security.accounts().is_empty());
}

#[tokio::test]
async fn a_logout_revokes_the_tokens_of_an_earlier_release() {
    let storage = Memory::new(MemoryConfig::default());
    let security = with_account(&storage).await;
    let header = Header::new(Algorithm::HS512);
    let [token, refresh] = [false, true].map(|refresh| earlier_token(&security, &header, refresh));
    let renewed = security.refresh(&refresh).unwrap();
    security.logout(&security.caller(&renewed.token).unwrap()).await.unwrap();
    assert!(security.caller(&token).is_none() && security.refresh(&refresh).is_none());
    assert!(security.caller(&security.login(None, "a", "p").await.unwrap().token).is_some());
}

#[tokio::test]
async fn a_login_rates_the_password_of_an_earlier_release() {
    let storage = Memory::new(MemoryConfig::default());
    let security = with_account(&storage).await;
    let account = security.account("a").unwrap();
    security.store(vec![security.accounts.weak_revisions.row("a", None)]).await.unwrap();
    assert!(!security.has_weak_password(&account));
    security.login(None, "a", "p").await.unwrap();
    // The login does not wait for its row, but rows are stored in order.
    security.store(vec![SigningKey::generate()]).await.unwrap();
    assert!(security.has_weak_password(&account));
}
