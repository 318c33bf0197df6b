//! Keeps the current credentials, and applies changes to connections that use them. Stays in sync
//! with the credentials table.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::hash::Hash;
use std::sync::{Arc, OnceLock, Weak};

use parking_lot::{Mutex, RwLock};
use regex::Regex;
use sluice_storage::{Position, Row, StorageError, TableObserver};
use sluice_telemetry::metrics;
use tokio::sync::Notify;

use super::changed_clients::ChangedClients;
use super::changes::{Changes, PendingChanges};
use super::credential::{Credential, CredentialKey, TENANT_ROW_PREFIX, anchored_regex};
use super::deletions::Deletions;
use super::identity::Grant;

/// All credentials. The operator can add any number, and `self_service.rs` limits tenants.
#[derive(Debug, Default)]
pub struct CredentialStore {
    inner: RwLock<Inner>,
    /// The grants (identity and permissions) of existing connections, by the ID of the credential
    /// with which they authenticated.
    grants: Mutex<HashMap<Arc<str>, Vec<Weak<Grant>>, ahash::RandomState>>,
    /// The IDs of changed credentials whose connections have not been updated yet.
    changed: Mutex<HashSet<Arc<str>, ahash::RandomState>>,
    /// Their names. Other clients with these names must be judged again too.
    changed_names: Mutex<Changes>,
    applied_changes: PendingChanges,
    /// Held while changes are applied, so that [`Self::apply_changes`] does not return while
    /// another thread is still applying a change.
    applying: Mutex<()>,
    /// Notified when a credential is added to `changed`.
    changes_added: Notify,
    /// Also has the clients whose credentials are in the login database.
    changed_clients: ChangedClients,
    deletions: Deletions,
}

#[derive(Debug, Default)]
struct Inner {
    by_id: BTreeMap<Arc<str>, Arc<Credential>>,
    operator: Directory,
    tenants: HashMap<String, Directory, ahash::RandomState>,
    /// The credentials of all tenants, except those that [need](Credential::needs_named_tenant) the
    /// tenant's name.
    unnamed: Directory,
}

#[derive(Debug, Default)]
struct Directory {
    by_key: Index<CredentialKey>,
    by_name: Index<String>,
    /// Only the credentials that name a client ID.
    by_client_id: Index<String>,
    /// Sorted by [`RegexCredential::rank`].
    expressions: Vec<Arc<RegexCredential>>,
}

/// Indexes credentials by a key. Several have the same one if their realms differ, or if different
/// nodes create them concurrently. They are sorted by [`creation_order`].
type Index<K> = HashMap<K, Vec<Arc<Credential>>, ahash::RandomState>;

/// A sort key that is the same on all nodes, and that no edit or restart changes.
fn creation_order(credential: &Credential) -> (u64, &str) {
    (credential.created_ms, &*credential.id)
}

fn add_to<K: Eq + Hash>(index: &mut Index<K>, key: K, credential: &Arc<Credential>) {
    let credentials = index.entry(key).or_default();
    let position =
        credentials.partition_point(|other| creation_order(other) < creation_order(credential));
    credentials.insert(position, Arc::clone(credential));
}

fn remove_from<K: Eq + Hash>(index: &mut Index<K>, key: &K, id: &str) {
    if let Some(credentials) = index.get_mut(key) {
        credentials.retain(|other| *other.id != *id);
        if credentials.is_empty() {
            index.remove(key);
        }
    }
}

/// A credential for all client certificates whose common name matches a regular expression. The
/// expression is compiled when it is first used.
#[derive(Debug)]
struct RegexCredential {
    credential: Arc<Credential>,
    pattern: String,
    compiled: OnceLock<Option<Regex>>,
}

impl RegexCredential {
    /// The order in which patterns are tried. Longer patterns come first, because they are usually
    /// more specific.
    fn rank(&self) -> (Reverse<usize>, (u64, &str)) {
        (Reverse(self.pattern.chars().count()), creation_order(&self.credential))
    }

    fn matches(&self, cn: &str) -> bool {
        let compile = || anchored_regex(&self.pattern).ok();
        self.compiled.get_or_init(compile).as_ref().is_some_and(|regex| regex.is_match(cn))
    }
}

impl Inner {
    fn directory(&self, tenant: Option<&str>) -> Option<&Directory> {
        tenant.map_or(Some(&self.operator), |name| self.tenants.get(name))
    }

    /// Changes each directory in which the credential belongs.
    fn update(&mut self, credential: &Credential, change: impl Fn(&mut Directory)) {
        let Some(tenant) = credential.tenant() else { return change(&mut self.operator) };
        let directory = self.tenants.entry(tenant.to_owned()).or_default();
        change(directory);
        if directory.by_name.is_empty() {
            self.tenants.remove(tenant);
        }
        if !credential.needs_named_tenant() {
            change(&mut self.unnamed);
        }
    }

    fn remove(&mut self, id: &str) -> Option<Arc<Credential>> {
        let old = self.by_id.remove(id)?;
        self.update(&old, |directory| directory.remove(&old));
        Some(old)
    }

    fn insert(&mut self, credential: Arc<Credential>) {
        self.update(&credential, |directory| directory.insert(&credential));
        self.by_id.insert(Arc::clone(&credential.id), credential);
    }
}

impl Directory {
    fn find(&self, realm: &str, key: &CredentialKey) -> impl Iterator<Item = Arc<Credential>> {
        self.by_key.get(key).into_iter().flatten().filter(move |it| it.realm == realm).cloned()
    }

    fn remove(&mut self, old: &Credential) {
        remove_from(&mut self.by_key, &old.key(), &old.id);
        remove_from(&mut self.by_name, &old.name, &old.id);
        if let Some(client_id) = old.client_id() {
            remove_from(&mut self.by_client_id, client_id, &old.id);
        }
        self.expressions.retain(|expression| expression.credential.id != old.id);
    }

    fn insert(&mut self, credential: &Arc<Credential>) {
        let key = credential.key();
        if let CredentialKey::CnExpression(pattern) = &key {
            let credential = Arc::clone(credential);
            let pattern = pattern.clone();
            let compiled = OnceLock::new();
            let new = Arc::new(RegexCredential { credential, pattern, compiled });
            let position = self.expressions.partition_point(|other| other.rank() < new.rank());
            self.expressions.insert(position, new);
        }
        if let Some(client_id) = credential.client_id() {
            add_to(&mut self.by_client_id, client_id.clone(), credential);
        }
        add_to(&mut self.by_key, key, credential);
        add_to(&mut self.by_name, credential.name.clone(), credential);
    }
}

impl CredentialStore {
    /// Loads a stored row.
    pub(crate) fn load(&self, value: &[u8]) -> Result<(), StorageError> {
        self.set(Arc::new(Credential::decode(value)?));
        Ok(())
    }

    /// Applies a row of the settings table. Ignores rows that belong to other components.
    pub(crate) fn apply_setting(
        &self,
        key: &[u8],
        value: Option<&[u8]>,
    ) -> Result<(), StorageError> {
        match (key.strip_prefix(TENANT_ROW_PREFIX.as_bytes()), value) {
            (Some(_), Some(value)) => self.load(value)?,
            (Some(id), None) => self.remove(&String::from_utf8_lossy(id)),
            (None, _) => self.deletions.set(key, value)?,
        }
        Ok(())
    }

    fn set(&self, credential: Arc<Credential>) {
        let mut inner = self.inner.write();
        let old = inner.remove(&credential.id);
        inner.insert(Arc::clone(&credential));
        metrics::CREDENTIALS.set(inner.by_id.len() as i64);
        drop(inner);
        old.iter().chain([&credential]).for_each(|version| self.add_change(version));
    }

    fn remove(&self, id: &str) {
        let mut inner = self.inner.write();
        let old = inner.remove(id);
        metrics::CREDENTIALS.set(inner.by_id.len() as i64);
        drop(inner);
        old.inspect(|old| self.add_change(old));
    }

    fn add_change(&self, credential: &Credential) {
        self.changed.lock().insert(Arc::clone(&credential.id));
        self.changed_names.lock().add(credential);
        self.changes_added.notify_one();
    }

    pub fn get(&self, id: &str) -> Option<Arc<Credential>> {
        self.inner.read().by_id.get(id).cloned()
    }

    /// Returns the credential with this realm and key. If several have them, returns the oldest.
    pub(crate) fn find(
        &self,
        tenant: Option<&str>,
        realm: &str,
        key: &CredentialKey,
    ) -> Option<Arc<Credential>> {
        self.inner.read().directory(tenant)?.find(realm, key).next()
    }

    /// The credentials of the operator and of all tenants for a client that names no tenant.
    pub(crate) fn find_unnamed(&self, realm: &str, keys: &[CredentialKey]) -> Vec<Arc<Credential>> {
        let Inner { operator, unnamed, .. } = &*self.inner.read();
        keys.iter()
            .flat_map(|key| operator.find(realm, key).chain(unnamed.find(realm, key)))
            .collect()
    }

    /// Whether any tenant has such a credential.
    pub(crate) fn has_unnamed(&self) -> bool {
        !self.inner.read().unnamed.by_key.is_empty()
    }

    /// The credentials of all realms that name this client ID.
    pub(crate) fn naming(&self, tenant: Option<&str>, client_id: &str) -> Vec<Arc<Credential>> {
        let inner = self.inner.read();
        inner
            .directory(tenant)
            .and_then(|it| it.by_client_id.get(client_id))
            .cloned()
            .unwrap_or_default()
    }

    pub fn find_by_name(&self, tenant: Option<&str>, name: &str) -> Option<Arc<Credential>> {
        self.inner.read().directory(tenant)?.by_name.get(name)?.first().cloned()
    }

    /// Returns the credential with this common name, or else the matching regular expression with the
    /// best [`RegexCredential::rank`]. `or_unnamed` adds those of [`Self::find_unnamed`].
    pub(crate) fn find_by_cn(
        &self,
        tenant: Option<&str>,
        or_unnamed: bool,
        realm: &str,
        cn: &str,
    ) -> Option<Arc<Credential>> {
        let (key, inner) = (CredentialKey::Cn(cn.into()), self.inner.read());
        let directories = [inner.directory(tenant), or_unnamed.then_some(&inner.unnamed)];
        if let Some(exact) = directories.iter().flatten().find_map(|it| it.find(realm, &key).next())
        {
            return Some(exact);
        }
        // Clone the lists, so that matching does not hold the lock.
        let lists = directories.map(|directory| directory.map(|it| it.expressions.clone()));
        drop(inner);
        let matches = |it: &&Arc<RegexCredential>| it.credential.realm == realm && it.matches(cn);
        let found = lists.iter().flatten().filter_map(|list| list.iter().find(matches));
        found.min_by(|a, b| a.rank().cmp(&b.rank())).map(|it| Arc::clone(&it.credential))
    }

    /// Without a tenant: all that the operator has created.
    pub(crate) fn expression_count(&self, tenant: Option<&str>) -> usize {
        let inner = self.inner.read();
        let for_tenants = if tenant.is_none() { inner.unnamed.expressions.len() } else { 0 };
        inner.directory(tenant).map_or(0, |it| it.expressions.len()) + for_tenants
    }

    pub fn count(&self, tenant: Option<&str>) -> usize {
        self.inner.read().directory(tenant).map_or(0, |it| it.by_name.len())
    }

    /// `None`: those outside any tenant.
    pub fn all_of(&self, tenant: Option<&str>) -> Vec<Arc<Credential>> {
        let inner = self.inner.read();
        inner
            .directory(tenant)
            .into_iter()
            .flat_map(|it| it.by_name.values())
            .flatten()
            .cloned()
            .collect()
    }

    /// Returns all credentials, sorted by ID.
    pub fn all(&self) -> Vec<Arc<Credential>> {
        self.inner.read().by_id.values().cloned().collect()
    }

    /// Registers the grant, so that future changes to its credential apply to it. `credential` is
    /// the version that the grant was created from. If a newer one exists, it is applied at once.
    pub(crate) fn watch(&self, grant: &Arc<Grant>, credential: &Arc<Credential>) {
        *grant.credential.lock() = Some(Arc::clone(credential));
        let mut grants = self.grants.lock();
        let watched = grants.entry(Arc::clone(&credential.id)).or_default();
        // Before the list grows, remove the grants of closed connections.
        if watched.len() == watched.capacity() {
            watched.retain(|weak| weak.strong_count() > 0);
        }
        watched.push(Arc::downgrade(grant));
        drop(grants);
        self.update(grant);
    }

    /// Applies changed credentials to existing connections. This compiles regular expressions, so
    /// it must not run on a Tokio worker that serves connections.
    pub(crate) fn apply_changes(&self) {
        let _guard = self.applying.lock();
        let names = std::mem::take(&mut *self.changed_names.lock());
        let changed = std::mem::take(&mut *self.changed.lock());
        for id in changed {
            let grants = {
                let mut by_credential = self.grants.lock();
                let Some(watched) = by_credential.get_mut(&id) else { continue };
                watched.retain(|weak| weak.strong_count() > 0);
                let grants: Vec<Arc<Grant>> = watched.iter().filter_map(Weak::upgrade).collect();
                if grants.is_empty() {
                    by_credential.remove(&id);
                }
                grants
            };
            for grant in grants {
                self.update(&grant);
                self.changed_clients.add(&grant.client_id);
            }
        }
        self.applied_changes.add(names);
    }

    /// Revokes the grant, which ends its connection, if the credential was deleted, or if anything
    /// other than the credential's name and rules has changed. Otherwise, applies the current
    /// rules.
    fn update(&self, grant: &Grant) {
        // Hold the lock until the end, so that another thread cannot overwrite newer rules with
        // older ones.
        let mut version = grant.credential.lock();
        let Some(applied) = version.as_mut() else { return };
        let Some(current) = self.get(&applied.id) else { return grant.revoke_as_deleted() };
        if Arc::ptr_eq(&current, applied) {
            return;
        }
        if !current.keeps_connections_of(applied) {
            return grant.revoke();
        }
        if let Err(error) = grant.set_rules(&current.rules(grant.cn())) {
            tracing::info!(
                credential = %current.id,
                error,
                "disconnecting client: its new rules cannot be applied"
            );
            grant.revoke();
        }
        *applied = current;
    }

    /// Waits until there is work for [`Self::apply_changes`]. Cancel safe: yes.
    pub(crate) async fn changes_added(&self) {
        self.changes_added.notified().await;
    }

    pub fn changes(&self) -> &PendingChanges {
        &self.applied_changes
    }

    pub fn deletions(&self) -> &Deletions {
        &self.deletions
    }

    pub fn changed_clients(&self) -> &ChangedClients {
        &self.changed_clients
    }
}

impl TableObserver for CredentialStore {
    fn apply(&self, _position: Position, row: &Row) {
        let Some(value) = &row.value else {
            return self.remove(&String::from_utf8_lossy(&row.key));
        };
        if let Err(error) = self.load(value) {
            tracing::error!(%error, "skipping a credential that cannot be decoded");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::credentials::credential::{Basic, Certificate, ClientType, CredentialValue};
    use crate::credentials::identity::{Identity, Membership};
    use crate::rules::permissions::AuthRules;

    fn credential(topic: &str) -> Arc<Credential> {
        // These rules are slow to compile, so that applying a change takes a while.
        let rules = (0..32).map(|number| format!("{topic}/([a-z]{{1,20}}/){{1,3}}{number}"));
        let rules = rules.chain([topic.to_owned()]).collect();
        Arc::new(Credential {
            id: "id".into(),
            name: "name".into(),
            created_ms: 0,
            client_type: ClientType::Device,
            realm: String::new(),
            tenancy: None,
            value: CredentialValue::Basic(Basic {
                client_id: None,
                username: Some("u".into()),
                password: None,
                rules: AuthRules { publish: Some(rules), ..AuthRules::default() },
            }),
        })
    }

    fn grant(credential: &Credential) -> Arc<Grant> {
        let identity = Identity {
            client_type: ClientType::Device,
            rules: credential.rules(None),
            username: Some("u".into()),
            is_username_verified: true,
            cn: None,
            owner: None,
            expires_at_ms: None,
            signing_key: None,
            database_login: None,
            tenant: None,
        };
        Grant::new("MQTT_BASIC", identity, "c", Membership::default(), true, None)
            .expect("the rules are valid")
    }

    /// TBMQ-195: `apply_changes` returns only after a change has reached all connections, even if
    /// another thread is applying it.
    #[test]
    fn apply_changes_waits_for_a_change_that_another_thread_is_applying() {
        let (credentials, old) = (Arc::new(CredentialStore::default()), credential("old"));
        credentials.set(Arc::clone(&old));
        credentials.apply_changes();
        let grants: Vec<Arc<Grant>> = (0..8).map(|_| grant(&old)).collect();
        grants.iter().for_each(|grant| credentials.watch(grant, &old));
        assert!(grants.iter().all(|grant| grant.may_publish("old")));
        credentials.set(credential("new"));
        let other = Arc::clone(&credentials);
        let first = std::thread::spawn(move || other.apply_changes());
        while !credentials.changed.lock().is_empty() {
            std::thread::yield_now();
        }
        credentials.apply_changes();
        assert!(grants.iter().all(|grant| grant.may_publish("new") && !grant.may_publish("old")));
        first.join().expect("the thread does not panic");
    }

    /// Checks that the first of the `(ID, creation time, pattern)` entries is chosen for `guest-1`,
    /// whichever entry was stored last.
    fn assert_first_is_chosen(is_expression: bool, entries: [(&str, u64, &str); 2]) {
        let credentials = CredentialStore::default();
        let [first, second] = entries.map(|(id, created_ms, cn)| {
            let certificate = Certificate { cn: cn.into(), is_expression, rules: vec![] };
            let value = CredentialValue::Certificate(certificate);
            let client_type = ClientType::Device;
            Arc::new(Credential {
                id: id.into(),
                name: id.into(),
                created_ms,
                client_type,
                realm: String::new(),
                tenancy: None,
                value,
            })
        });
        credentials.set(Arc::clone(&first));
        for edited in [&second, &first, &second] {
            credentials.set(Arc::clone(edited));
            let found = credentials.find_by_cn(None, true, "", "guest-1");
            assert_eq!(found.as_ref(), Some(&first));
        }
    }

    #[test]
    fn overlapping_patterns_are_ordered_by_length_then_age_then_id() {
        assert_first_is_chosen(true, [("b", 2, "guest-.*"), ("a", 1, ".*")]);
        assert_first_is_chosen(true, [("b", 1, "g.*"), ("a", 2, ".*1")]);
        assert_first_is_chosen(true, [("a", 1, "g.*"), ("b", 1, ".*1")]);
    }

    /// Two nodes can create a credential for the same client concurrently.
    #[test]
    fn overlapping_keys_are_ordered_by_age_then_id() {
        assert_first_is_chosen(false, [("b", 1, "guest-1"), ("a", 2, "guest-1")]);
        assert_first_is_chosen(false, [("a", 1, "guest-1"), ("b", 1, "guest-1")]);
    }

    fn with_password(hash: &str) -> Arc<Credential> {
        let mut basic = Basic::new(None, Some("u".into()), AuthRules::default());
        basic.password = Some(hash.into());
        let value = CredentialValue::Basic(basic);
        Arc::new(Credential { value, ..Credential::clone(&credential("t")) })
    }

    /// Stores the credential, and connects a client with it before the change is applied.
    fn set_and_connect(credentials: &CredentialStore, credential: &Arc<Credential>) -> Arc<Grant> {
        credentials.set(Arc::clone(credential));
        let grant = grant(credential);
        credentials.watch(&grant, credential);
        grant
    }

    #[test]
    fn a_pending_password_change_spares_clients_with_the_new_password() {
        let credentials = CredentialStore::default();
        let with_old = set_and_connect(&credentials, &with_password("old"));
        credentials.apply_changes();
        let with_new = set_and_connect(&credentials, &with_password("new"));
        credentials.apply_changes();
        assert!(with_old.has_ended(0));
        assert!(!with_new.has_ended(0));
    }

    #[test]
    fn a_password_change_disconnects_clients_of_a_credential_whose_creation_is_pending() {
        let credentials = CredentialStore::default();
        let with_first = set_and_connect(&credentials, &with_password("first"));
        credentials.set(with_password("second"));
        credentials.apply_changes();
        assert!(with_first.has_ended(0));
    }

    /// Otherwise, idle connections would use more memory after their rules have changed.
    #[test]
    fn a_connection_does_not_keep_an_old_version_of_its_credential() {
        let (credentials, old) = (CredentialStore::default(), credential("old"));
        let grant = set_and_connect(&credentials, &old);
        credentials.set(credential("new"));
        credentials.apply_changes();
        assert!(!grant.has_ended(0) && grant.may_publish("new"));
        assert_eq!(Arc::strong_count(&old), 1);
    }
}
