//! The records of deleted credentials. `judge/deleted.rs` says which clients they concern.
//!
//! Each is a row of the settings table, and is found by a digest of the client's names.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use parking_lot::RwLock;
use regex::Regex;
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};
use sluice_storage::{Row, StorageError, Table};
use sluice_telemetry::clock;

use super::credential::{
    Basic, ClientType, Credential, CredentialKey, CredentialValue, Tenancy, anchored_regex,
};
use crate::json_row::{decode, encode};
use crate::rules::permissions::AuthRules;

const ROW_PREFIX: &str = "deleted-credential/";
/// Beyond this, a tenth is forgotten: first the credentials that tenants created, then the oldest.
const DELETIONS: usize = 100_000;

/// The record of a deleted credential.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Deletion {
    /// The digest of the realm and the key. It has no key for a regular expression.
    client: String,
    /// The regular expression for common names.
    pattern: Option<String>,
    tenant: Option<String>,
    pub(crate) needs_named_tenant: bool,
    is_self_service: bool,
    /// A digest. `None`: the credential had no rules.
    rules: Option<String>,
    pub deleted_ms: u64,
    /// The credential's name. A deleted tenant leaves none behind, and records of release 0.3.0 end
    /// before this field.
    #[serde(default)]
    pub name: Option<String>,
    #[serde(default)]
    pub(crate) created_ms: u64,
    /// Tells the credential's clients from others with the same names. `None`: all of them count.
    #[serde(default)]
    password: Option<FormerPassword>,
    #[serde(skip)]
    compiled: OnceLock<Option<Regex>>,
}

#[derive(Clone, Serialize, Deserialize)]
struct FormerPassword {
    /// The credential's keyed hash stays under this ID, so that passing the record costs no slow hash.
    credential_id: Arc<str>,
    hash: String,
}

impl std::fmt::Debug for FormerPassword {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.credential_id)
    }
}

impl Deletion {
    /// A later deletion for the same client in the same tenant has the same ID.
    pub fn id(&self) -> String {
        format!("{}/{}", self.client, digest_of(&(&self.tenant, &self.pattern)))
    }

    pub fn tenant(&self) -> Option<&str> {
        self.tenant.as_deref()
    }

    pub fn pattern(&self) -> Option<&str> {
        self.pattern.as_deref()
    }

    /// Whether a client that fits the deleted credential may enter `tenant`, with the credential
    /// `own` or else anonymously, and get the rules of `ruling`.
    pub(crate) fn permits(
        &self,
        tenant: Option<&str>,
        own: Option<&Credential>,
        ruling: Option<&Credential>,
    ) -> bool {
        let is_replaced = own.is_some_and(|own| own.created_ms >= self.deleted_ms);
        let stays_inside = self.tenant.is_none() || self.tenant() == tenant;
        let gains_no_topics = self.rules.is_none() || self.rules == ruling.and_then(rules_digest);
        is_replaced || (stays_inside && gains_no_topics)
    }

    /// The ID of the keyed hash that belongs to this record.
    pub(crate) fn keyed_hash_id(&self) -> Option<&Arc<str>> {
        self.password.as_ref().map(|it| &it.credential_id)
    }

    /// A credential that has only the password of the deleted one.
    pub(crate) fn password_holder(&self) -> Option<Arc<Credential>> {
        let FormerPassword { credential_id, hash } = self.password.clone()?;
        let basic = Basic { password: Some(hash), ..Basic::new(None, None, AuthRules::default()) };
        Some(Arc::new(Credential {
            id: credential_id,
            name: String::new(),
            created_ms: self.created_ms,
            client_type: ClientType::default(),
            realm: String::new(),
            tenancy: self.tenant.clone().map(Tenancy::by_operator),
            value: CredentialValue::Basic(basic),
        }))
    }

    /// The record of a credential's deletion. A SCRAM client has no other way in, and a
    /// tenant must not add to the expressions that all clients are matched against.
    pub(crate) fn of(credential: &Credential) -> Option<Self> {
        let (key, pattern) = match credential.key() {
            CredentialKey::Scram(..) => return None,
            CredentialKey::CnExpression(_) if credential.is_self_service() => return None,
            CredentialKey::CnExpression(pattern) => (None, Some(pattern)),
            key => (Some(key), None),
        };
        // No credential is tried after one for a client ID.
        let is_last = matches!(key, Some(CredentialKey::ClientId(_)));
        let password = credential.password_hash().filter(|_| !is_last).map(|hash| FormerPassword {
            credential_id: Arc::clone(&credential.id),
            hash: hash.to_owned(),
        });
        Some(Self {
            client: client_digest(&credential.realm, key.as_ref()),
            pattern,
            tenant: credential.tenant().map(str::to_owned),
            needs_named_tenant: credential.needs_named_tenant(),
            is_self_service: credential.is_self_service(),
            rules: rules_digest(credential),
            deleted_ms: clock::wall_ms(),
            name: Some(credential.name.clone()),
            created_ms: credential.created_ms,
            password,
            compiled: OnceLock::new(),
        })
    }

    /// The record as it stays after its tenant is deleted.
    pub(crate) fn anonymized(&self) -> Self {
        Self { name: None, password: None, ..self.clone() }
    }

    pub(crate) fn row(&self) -> Row {
        Row { value: Some(encode(self)), ..self.tombstone() }
    }

    pub(crate) fn tombstone(&self) -> Row {
        Row {
            table: Table::Settings,
            key: format!("{ROW_PREFIX}{}", self.id()).into(),
            value: None,
        }
    }

    fn matches(&self, cn: &str) -> bool {
        let compile = || anchored_regex(self.pattern.as_ref()?).ok();
        self.compiled.get_or_init(compile).as_ref().is_some_and(|regex| regex.is_match(cn))
    }
}

/// The deletions by their IDs.
#[derive(Debug, Default)]
pub struct Deletions(RwLock<BTreeMap<String, Arc<Deletion>>>);

impl Deletions {
    /// Applies a row of the settings table. Ignores rows that belong to other components.
    pub(crate) fn set(&self, key: &[u8], value: Option<&[u8]>) -> Result<(), StorageError> {
        let key = std::str::from_utf8(key).ok().and_then(|key| key.strip_prefix(ROW_PREFIX));
        let Some(key) = key.filter(|key| key.contains('/')) else { return Ok(()) };
        match value.map(|value| decode(value, "deleted credential")).transpose()? {
            Some(deletion) => self.0.write().insert(key.into(), Arc::new(deletion)),
            None => self.0.write().remove(key),
        };
        Ok(())
    }

    pub fn get(&self, id: &str) -> Option<Arc<Deletion>> {
        self.0.read().get(id).cloned()
    }

    pub fn all(&self) -> Vec<Arc<Deletion>> {
        self.0.read().values().cloned().collect()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.read().is_empty()
    }

    /// Those of all tenants. `key` is not a regular expression.
    pub(crate) fn of_key(&self, realm: &str, key: &CredentialKey) -> Vec<Arc<Deletion>> {
        self.of_client(&client_digest(realm, Some(key)))
    }

    /// Those of all tenants with this common name, or with a regular expression that matches it.
    pub(crate) fn of_cn(&self, realm: &str, cn: &str) -> Vec<Arc<Deletion>> {
        let mut found = self.of_client(&client_digest(realm, None));
        found.retain(|it| it.matches(cn));
        found.extend(self.of_key(realm, &CredentialKey::Cn(cn.into())));
        found
    }

    fn of_client(&self, client: &str) -> Vec<Arc<Deletion>> {
        // `0` is the character after `/`.
        let keys = format!("{client}/")..format!("{client}0");
        self.0.read().range(keys).map(|(_, deletion)| Arc::clone(deletion)).collect()
    }

    /// The rows that bring the number of deletions below the limit.
    pub(crate) fn tombstones_for_excess(&self) -> Vec<Row> {
        let mut all = self.all();
        if all.len() <= DELETIONS {
            return Vec::new();
        }
        all.sort_unstable_by_key(|it| (!it.is_self_service, it.deleted_ms));
        all.truncate(all.len() - DELETIONS / 10 * 9);
        all.iter().map(|it| it.tombstone()).collect()
    }
}

fn client_digest(realm: &str, key: Option<&CredentialKey>) -> String {
    digest_of(&(realm, key))
}

fn rules_digest(credential: &Credential) -> Option<String> {
    match &credential.value {
        CredentialValue::Certificate(it) => (!it.rules.is_empty()).then(|| digest_of(&it.rules)),
        CredentialValue::Basic(_) | CredentialValue::Scram(_) => {
            let rules = credential.rules(None);
            (rules != AuthRules::default()).then(|| digest_of(&rules))
        }
    }
}

fn digest_of(value: &impl Serialize) -> String {
    URL_SAFE_NO_PAD.encode(&digest(&SHA256, &encode(value)).as_ref()[..16])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn delete(deletions: &Deletions, name: &str, is_self_service: bool) {
        let credential = Credential {
            id: name.into(),
            name: name.into(),
            created_ms: 0,
            client_type: ClientType::Device,
            realm: String::new(),
            tenancy: Some(Tenancy { is_self_service, ..Tenancy::by_operator("acme".into()) }),
            value: CredentialValue::Basic(Basic::new(
                None,
                Some(name.into()),
                AuthRules::default(),
            )),
        };
        let row = Deletion::of(&credential).unwrap().row();
        deletions.set(&row.key, row.value.as_deref()).unwrap();
    }

    #[test]
    fn a_tenant_cannot_displace_the_deletions_of_the_operator() {
        let deletions = Deletions::default();
        delete(&deletions, "pump", false);
        (0..DELETIONS).for_each(|number| delete(&deletions, &number.to_string(), true));
        for row in deletions.tombstones_for_excess() {
            deletions.set(&row.key, None).unwrap();
        }
        assert_eq!(deletions.0.read().len(), DELETIONS / 10 * 9);
        assert_eq!(deletions.of_key("", &CredentialKey::Username("pump".into())).len(), 1);
    }
}
