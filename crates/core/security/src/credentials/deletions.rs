//! Remembers deleted credentials, so that their clients do not get more access in another way: as
//! anonymous clients, or with a less specific credential.
//!
//! Each deletion is a row of the settings table, which earlier releases ignore. It contains no
//! secret, and only digests of the client's names.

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

use super::credential::{Credential, CredentialKey, CredentialValue, anchored_regex};
use crate::json_row::{decode, encode};
use crate::rules::permissions::AuthRules;

const ROW_PREFIX: &str = "deleted-credential/";
/// Beyond this, a tenth is forgotten: first the credentials that tenants created, then the oldest.
const DELETIONS: usize = 100_000;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Deletion {
    /// The digest of the realm and the key. It has no key for a regular expression.
    client: String,
    /// The regular expression for common names.
    pattern: Option<String>,
    pub(crate) tenant: Option<String>,
    pub(crate) needs_named_tenant: bool,
    is_self_service: bool,
    /// A digest. `None`: the credential had no rules.
    rules: Option<String>,
    pub(crate) deleted_ms: u64,
    #[serde(skip)]
    compiled: OnceLock<Option<Regex>>,
}

impl Deletion {
    /// Whether its clients get no more in this tenant, with the rules of this credential or with none.
    pub(crate) fn covers(&self, tenant: Option<&str>, used: Option<&Credential>) -> bool {
        let stays_inside = self.tenant.is_none() || self.tenant.as_deref() == tenant;
        stays_inside && (self.rules.is_none() || self.rules == used.and_then(rules_digest))
    }

    /// The row that records the deletion of a credential. A SCRAM client has no other way in, and a
    /// tenant must not add to the expressions that all clients are matched against.
    pub(crate) fn row(credential: &Credential) -> Option<Row> {
        let (key, pattern) = match credential.key() {
            CredentialKey::Scram(..) => return None,
            CredentialKey::CnExpression(_) if credential.is_self_service() => return None,
            CredentialKey::CnExpression(pattern) => (None, Some(pattern)),
            key => (Some(key), None),
        };
        let deletion = Self {
            client: client_digest(&credential.realm, key.as_ref()),
            pattern,
            tenant: credential.tenant().map(str::to_owned),
            needs_named_tenant: credential.needs_named_tenant(),
            is_self_service: credential.is_self_service(),
            rules: rules_digest(credential),
            deleted_ms: clock::wall_ms(),
            compiled: OnceLock::new(),
        };
        Some(Row { value: Some(encode(&deletion)), ..deletion.tombstone() })
    }

    /// A later deletion for the same client in the same tenant has the same key.
    fn tombstone(&self) -> Row {
        let owner = digest_of(&(&self.tenant, &self.pattern));
        let key = format!("{ROW_PREFIX}{}/{owner}", self.client).into();
        Row { table: Table::Settings, key, value: None }
    }

    fn matches(&self, cn: &str) -> bool {
        let compile = || anchored_regex(self.pattern.as_ref()?).ok();
        self.compiled.get_or_init(compile).as_ref().is_some_and(|regex| regex.is_match(cn))
    }
}

/// The deletions by their rows' keys, without the prefix.
#[derive(Debug, Default)]
pub(crate) struct Deletions(RwLock<BTreeMap<String, Arc<Deletion>>>);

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

    pub(crate) fn is_empty(&self) -> bool {
        self.0.read().is_empty()
    }

    /// Those of all tenants. `key` is not a regular expression.
    pub(crate) fn of_key(&self, realm: &str, key: &CredentialKey) -> Vec<Arc<Deletion>> {
        self.of_client(&client_digest(realm, Some(key)))
    }

    /// Those of all tenants whose regular expression matches, and has at least `length` characters.
    pub(crate) fn matching(&self, realm: &str, cn: &str, length: usize) -> Vec<Arc<Deletion>> {
        let mut found = self.of_client(&client_digest(realm, None));
        let is_long = |pattern: &String| pattern.chars().count() >= length;
        found.retain(|it| it.pattern.as_ref().is_some_and(is_long) && it.matches(cn));
        found
    }

    fn of_client(&self, client: &str) -> Vec<Arc<Deletion>> {
        // `0` is the character after `/`.
        let keys = format!("{client}/")..format!("{client}0");
        self.0.read().range(keys).map(|(_, deletion)| Arc::clone(deletion)).collect()
    }

    /// The rows that bring the number of deletions below the limit.
    pub(crate) fn tombstones_for_excess(&self) -> Vec<Row> {
        let mut all = Vec::from_iter(self.0.read().values().cloned());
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
    use crate::credentials::credential::{Basic, ClientType, Tenancy};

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
        let row = Deletion::row(&credential).unwrap();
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
