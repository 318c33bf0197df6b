//! Tests changes to the credentials and blocked clients of a running [`Security`].

use std::assert_matches;
use std::sync::Arc;

use sluice_storage::{Position, Row, TableObserver};
use sluice_storage_testing::memory::{Memory, MemoryConfig};

use super::assembly::PURGE_INTERVAL;
use super::blocks::list::{Block, BlockType};
use super::credentials::credential::{Certificate, ClientType, CredentialValue, Scram, ScramHash};
use super::provisioning::CN_EXPRESSIONS;
use super::rules::permissions::AuthRules;
use super::{Config, CredentialDraft, ManageError, Security};

struct NoObserver;

impl TableObserver for NoObserver {
    fn apply(&self, _: Position, _: &Row) {}
}

fn loaded(storage: &Memory) -> Arc<Security> {
    let security = Security::new(Config::default(), storage.stores().tables);
    security.load(Box::new(|_, _| Ok(())), Arc::new(NoObserver)).expect("the tables are empty");
    security
}

#[tokio::test]
async fn a_regex_credential_can_be_changed_when_no_more_can_be_added() {
    let storage = Memory::new(MemoryConfig::default());
    let security = loaded(&storage);
    let save = |id, number: usize| {
        let certificate =
            Certificate { cn: number.to_string(), is_expression: true, rules: vec![] };
        let (name, value) = (number.to_string(), CredentialValue::Certificate(certificate));
        let client_type = ClientType::default();
        security.credential_editor.save(
            None,
            CredentialDraft {
                id,
                name,
                client_type,
                realm: None,
                tenancy: None,
                value,
                password: None,
            },
        )
    };
    let first = save(None, 0).await.expect("below the limit");
    for number in 1..CN_EXPRESSIONS {
        save(None, number).await.expect("below the limit");
    }
    assert_matches!(save(None, CN_EXPRESSIONS).await, Err(ManageError::Conflict(_)));
    save(Some(first.id.to_string()), CN_EXPRESSIONS).await.expect("an update adds no credential");
}

/// `sluice import --overwrite` supplies keys instead of a password.
#[tokio::test]
async fn supplied_scram_keys_replace_the_stored_ones() {
    let storage = Memory::new(MemoryConfig::default());
    let security = loaded(&storage);
    let save = |id: Option<String>, scram: Scram| {
        let (name, value) = ("a".to_owned(), CredentialValue::Scram(scram));
        let client_type = ClientType::default();
        security.credential_editor.save(
            None,
            CredentialDraft {
                id,
                name,
                client_type,
                realm: None,
                tenancy: None,
                value,
                password: None,
            },
        )
    };
    let without_keys = Scram::new("a".to_owned(), ScramHash::Sha256, AuthRules::default());
    let old = without_keys.clone().with_password("old");
    let new = without_keys.clone().with_password("new");
    let id = save(None, old).await.expect("the credential is valid").id.to_string();

    let replaced = save(Some(id.clone()), new.clone()).await.expect("the credential is valid");
    assert_eq!(replaced.value, CredentialValue::Scram(new));
    let kept = save(Some(id), without_keys).await.expect("the stored keys are kept");
    assert_eq!(kept.value, replaced.value);
}

#[tokio::test]
async fn editing_the_credentials_file_disconnects_clients_only_if_the_password_changes() {
    for kind in ["MQTT_BASIC", "SCRAM_SHA_256"] {
        let folder = tempfile::TempDir::new().expect("a temporary folder");
        let path = folder.path().join("credentials.yml");
        let storage = Memory::new(MemoryConfig::default());
        let config = Config { credentials_file: Some(path.clone()), ..Config::default() };
        let security = Security::new(config, storage.stores().tables);
        security.load(Box::new(|_, _| Ok(())), Arc::new(NoObserver)).expect("the tables are empty");
        let load = async |name: &str, topic: &str, password: &str| {
            let file = serde_json::json!({ "credentials": [{
                "name": name, "credentialsType": kind, "userName": "u", "password": password,
                "authRules": { "pubAuthRulePatterns": [topic] } }] });
            std::fs::write(&path, file.to_string()).expect("the folder is writable");
            security.credentials_file.load().await.expect("the file is valid");
            let stored =
                security.credentials.find_by_name(None, name).expect("the entry is stored");
            assert_eq!(stored.rules(None).publish, Some(vec![topic.to_owned()]));
            stored
        };
        let first = load("a", "t", "one").await;
        assert!(load("a", "other", "one").await.keeps_connections_of(&first), "{kind}");
        assert!(load("b", "other", "one").await.keeps_connections_of(&first), "{kind}");
        assert!(!load("b", "other", "two").await.keeps_connections_of(&first), "{kind}");
    }
}

#[tokio::test(start_paused = true)]
async fn expired_blocks_are_removed_while_others_are_added() {
    let storage = Memory::new(MemoryConfig::default());
    let security = loaded(&storage);
    let _tasks = security.start();
    let block = |value: &str, expires_at_ms| Block {
        kind: BlockType::ClientId,
        value: value.into(),
        target: None,
        description: None,
        expires_at_ms,
        created_ms: 1,
    };
    security.blocks.block(block("expired", Some(2))).await.expect("the block is valid");
    for value in ["a", "b", "c", "d"] {
        tokio::time::sleep(PURGE_INTERVAL / 2).await;
        security.blocks.block(block(value, None)).await.expect("the block is valid");
    }
    assert!(security.blocks.list().all().iter().all(|block| block.value != "expired"));
}
