//! Creates, changes and deletes credentials: one by one, by an import, or from the credentials file.
//! When a change is reported as complete, it is stored durably and applies to existing connections.

mod dry_run;
pub(crate) mod file;
pub(crate) mod file_rows;
pub(crate) mod file_sync;
pub(crate) mod import;
pub(crate) mod open_access;

use std::net::IpAddr;
use std::sync::Arc;

use sluice_settings::refuse_reference;
use sluice_storage::Row;
use sluice_telemetry::clock;
use sluice_tenants::{TenantState, Tenants};

use super::config::Config;
use super::credentials::credential::{
    ClientType, Credential, CredentialKey, CredentialValue, Scram, Tenancy, new_id,
};
use super::credentials::deletions::Deletion;
use super::credentials::self_service::{self, TENANT_CN_EXPRESSIONS};
use super::credentials::store::CredentialStore;
use super::errors::ManageError;
use super::passwords::hashing::{Lane, PASSWORD_BYTES};
use super::passwords::{Passwords, keyed_hashes};
use super::providers::BASIC;
use super::providers::selection::ProviderSelection;
use super::restriction::is_misspelling;
use super::tenants::logins::claim_name;
use super::writes::Writes;
use open_access::OpenAccess;

/// Credentials with a regular expression for the common name: each is checked when a TLS client
/// connects. Further ones are refused.
pub(crate) const CN_EXPRESSIONS: usize = 1024;
/// This many deletions fit into any record of the log.
pub(crate) const DELETIONS_PER_WRITE: usize = 200;

/// A request to create or change a credential.
#[derive(Clone)]
pub struct CredentialDraft {
    /// The credential to change. `None`: create a new one.
    pub id: Option<String>,
    pub name: String,
    pub client_type: ClientType,
    /// `None` keeps the realm of an existing credential.
    pub realm: Option<String>,
    /// `None` keeps the tenant of an existing credential, which cannot change.
    pub tenancy: Option<Tenancy>,
    /// How the client authenticates. Its password hash or SCRAM keys are computed from `password`.
    /// For SCRAM, the caller can supply the keys instead.
    pub value: CredentialValue,
    /// The plain password, which is not stored. `None` keeps the existing one. An empty string
    /// removes it from a [`CredentialValue::Basic`].
    pub password: Option<String>,
}

impl CredentialDraft {
    fn tenant(&self) -> Option<&str> {
        self.tenancy.as_ref().map(|it| it.tenant.as_str())
    }
}

/// Validates and stores changes to credentials.
pub struct CredentialEditor {
    config: Arc<Config>,
    credentials: Arc<CredentialStore>,
    passwords: Arc<Passwords>,
    providers: Arc<ProviderSelection>,
    tenants: Arc<Tenants>,
    writes: Arc<Writes>,
}

impl CredentialEditor {
    pub(crate) fn new(
        config: Arc<Config>,
        credentials: Arc<CredentialStore>,
        passwords: Arc<Passwords>,
        providers: Arc<ProviderSelection>,
        tenants: Arc<Tenants>,
        writes: Arc<Writes>,
    ) -> Self {
        Self { config, credentials, passwords, providers, tenants, writes }
    }

    /// Creates or changes a credential. `address` is the IP address of the requester; the hashing
    /// threads are shared fairly between addresses.
    pub async fn save(
        &self,
        address: Option<IpAddr>,
        mut draft: CredentialDraft,
    ) -> Result<Arc<Credential>, ManageError> {
        let _guard = self.writes.lock_for(draft.tenancy.as_ref()).await;
        self.check_tenant(draft.tenant())?;
        let old = match &draft.id {
            Some(id) => Some(self.credentials.get(id).ok_or(ManageError::NotFound)?),
            None => None,
        };
        draft.value.deny_the_rest(old.as_ref().map(|old| &old.value));
        let saved = self.put_draft(address, draft, old).await?;
        self.undo_if_orphaned(&saved).await?;
        self.log_open_access(std::iter::once(&*saved));
        Ok(saved)
    }

    /// Stores a draft in place of `old`, or as a new credential. Ignores `draft.id`. The caller
    /// must hold the `writes` lock.
    async fn put_draft(
        &self,
        address: Option<IpAddr>,
        draft: CredentialDraft,
        old: Option<Arc<Credential>>,
    ) -> Result<Arc<Credential>, ManageError> {
        let password = draft.password.clone();
        let mut credential = self.checked_credential(old.as_deref(), draft).await?;
        let old = old.as_deref().map(|old| &old.value);
        self.set_password(address, &mut credential.value, password.clone(), old).await?;
        self.put_credential(credential, password.as_deref()).await
    }

    /// Builds and validates the new or changed credential, without storing it. Callers do this
    /// before they hash the password, which is slow.
    async fn checked_credential(
        &self,
        old: Option<&Credential>,
        draft: CredentialDraft,
    ) -> Result<Credential, ManageError> {
        let credential = self.valid_credential(old, draft).await?;
        self.check_conflicts(&credential)?;
        Ok(credential)
    }

    async fn valid_credential(
        &self,
        old: Option<&Credential>,
        draft: CredentialDraft,
    ) -> Result<Credential, ManageError> {
        if draft.tenant().is_some() && old.is_some_and(|old| old.tenant() != draft.tenant()) {
            return Err(ManageError::Invalid("the tenant of a credential cannot change".into()));
        }
        let CredentialDraft { name, client_type, realm, tenancy, value, .. } = draft;
        let realm = realm.as_deref().or(old.map(|old| old.realm.as_str()));
        let mut credential = Credential {
            id: old.map_or_else(new_id, |old| Arc::clone(&old.id)),
            name: name.trim().to_owned(),
            created_ms: old.map_or_else(clock::wall_ms, |old| old.created_ms),
            client_type,
            realm: realm.unwrap_or_default().trim().to_owned(),
            tenancy: tenancy.or_else(|| Some(Tenancy::by_operator(old?.tenant()?.into()))),
            value,
        };
        if credential.is_self_service() {
            self_service::check(&credential, old).map_err(ManageError::Invalid)?;
            if old.is_none() {
                let count = self.credentials.count(credential.tenant());
                self_service::check_count(count + 1).map_err(ManageError::Conflict)?;
            }
        }
        // A credential for other clients counts as new, and must not inherit the operator's trust.
        match old.filter(|old| old.realm == credential.realm && old.key() == credential.key()) {
            Some(old) => credential.tenancy.clone_from(&old.tenancy),
            None => {
                claim_name(&self.credentials, &mut credential).map_err(ManageError::Conflict)?
            }
        }
        // Compiling regular expressions would block a Tokio worker. Every thread that compiles them
        // retains several megabytes, so use the few threads of the hashing pool rather than
        // `spawn_blocking`.
        let is_slow = credential.value.has_expressions();
        let check = move || credential.invalid_reason().map_or(Ok(credential), Err);
        let checked = if is_slow {
            self.passwords.pool().run(Lane::Administration, None, check).await?
        } else {
            check()
        };
        checked.map_err(ManageError::Invalid)
    }

    /// Fails if another credential has the same key or name, or if this one would exceed the limit
    /// on credentials with regular expressions.
    fn check_conflicts(&self, credential: &Credential) -> Result<(), ManageError> {
        let other =
            |found: Option<Arc<Credential>>| found.filter(|existing| existing.id != credential.id);
        let conflict = |message: &str| Err(ManageError::Conflict(message.to_owned()));
        let tenant = credential.tenant();
        if other(self.credentials.find(tenant, &credential.realm, &credential.key())).is_some() {
            return conflict("another credential exists for the same client");
        }
        if other(self.credentials.find_by_name(tenant, &credential.name)).is_some() {
            return conflict("another credential has the same name");
        }
        let is_expression =
            |credential: &Credential| matches!(credential.key(), CredentialKey::CnExpression(_));
        let was_expression =
            self.credentials.get(&credential.id).is_some_and(|old| is_expression(&old));
        let author = tenant.filter(|_| credential.is_self_service());
        let limit = if author.is_some() { TENANT_CN_EXPRESSIONS } else { CN_EXPRESSIONS };
        if is_expression(credential)
            && !was_expression
            && self.credentials.expression_count(author) >= limit
        {
            return conflict(
                "the maximum number of credentials with regular expressions is reached",
            );
        }
        Ok(())
    }

    async fn set_password(
        &self,
        address: Option<IpAddr>,
        value: &mut CredentialValue,
        password: Option<String>,
        old: Option<&CredentialValue>,
    ) -> Result<(), ManageError> {
        match value {
            CredentialValue::Certificate(_) => {}
            CredentialValue::Basic(basic) => {
                basic.password = match (password, old) {
                    (Some(password), _) if password.is_empty() => None,
                    (Some(password), _) => Some(self.hash(address, &password).await?),
                    (None, Some(CredentialValue::Basic(old))) => old.password.clone(),
                    (None, Some(CredentialValue::Scram(_) | CredentialValue::Certificate(_))) => {
                        let error = "password is required, because the credential's type changes";
                        return Err(ManageError::Invalid(error.into()));
                    }
                    (None, None) => None,
                };
            }
            CredentialValue::Scram(scram) => {
                match (password.filter(|password| !password.is_empty()), old) {
                    (Some(password), _) => {
                        check_new_password(&password)?;
                        let scram_without_keys = scram.clone();
                        let derive_keys = move || scram_without_keys.with_password(&password);
                        *scram = self
                            .passwords
                            .pool()
                            .run(Lane::Administration, address, derive_keys)
                            .await?;
                    }
                    // The caller has supplied the derived keys instead of a password.
                    (None, _) if !scram.stored_key.is_empty() => {}
                    (None, Some(CredentialValue::Scram(old)))
                        if old.hash == scram.hash && old.username == scram.username =>
                    {
                        *scram = Scram { rules: scram.rules.clone(), ..old.clone() };
                    }
                    (None, _) => return Err(ManageError::Invalid("password is required".into())),
                }
            }
        }
        Ok(())
    }

    async fn hash(&self, address: Option<IpAddr>, password: &str) -> Result<String, ManageError> {
        check_new_password(password)?;
        Ok(self.passwords.pool().hash(address, password.as_bytes()).await?)
    }

    async fn put_credential(
        &self,
        new: Credential,
        password: Option<&str>,
    ) -> Result<Arc<Credential>, ManageError> {
        let learn = |password: &str| self.passwords.keyed_hashes().learn(&new, password.as_bytes());
        let rows = [new.row()].into_iter().chain(password.and_then(learn)).collect();
        self.writes.store(rows).await?;
        self.apply_credential_changes().await;
        Ok(Arc::new(new))
    }

    /// `author` is the tenant that asks for the change, if any.
    pub async fn delete(&self, id: &str, author: Option<&Tenancy>) -> Result<(), ManageError> {
        let _guard = self.writes.lock_for(author).await;
        self.delete_credentials(&[self.credentials.get(id).ok_or(ManageError::NotFound)?]).await
    }

    async fn delete_credentials(&self, credentials: &[Arc<Credential>]) -> Result<(), ManageError> {
        for part in credentials.chunks(DELETIONS_PER_WRITE) {
            let mut rows = Vec::new();
            for credential in part {
                let has_tenant = self.check_tenant(credential.tenant()).is_ok();
                let record = Deletion::of(credential);
                let record = record.map(|it| if has_tenant { it } else { it.anonymized() });
                // The record comes first, so that no client connects between the two.
                rows.extend(record.as_ref().map(Deletion::row));
                rows.push(credential.tombstone());
                if record.is_none_or(|it| it.keyed_hash_id().is_none()) {
                    rows.push(keyed_hashes::tombstone(&credential.id));
                }
            }
            self.writes.store(rows).await?;
        }
        self.apply_credential_changes().await;
        Ok(())
    }

    /// Deletes the records of deleted credentials. Their clients then count as strangers.
    pub async fn clear_deletions(&self, records: &[Arc<Deletion>]) -> Result<(), ManageError> {
        self.strip_deletions(records, Deletion::tombstone).await
    }

    /// Stores a row in place of each record, and deletes the record's keyed hash.
    async fn strip_deletions(
        &self,
        records: &[Arc<Deletion>],
        row: fn(&Deletion) -> Row,
    ) -> Result<(), ManageError> {
        for part in records.chunks(DELETIONS_PER_WRITE) {
            let ids = part.iter().filter_map(|it| it.keyed_hash_id());
            let rows =
                part.iter().map(|it| row(it)).chain(ids.map(|id| keyed_hashes::tombstone(id)));
            self.writes.store(rows.collect()).await?;
        }
        Ok(())
    }

    /// Changes the password of an `MQTT_BASIC` credential. If it already has a password, `current`
    /// must match it.
    pub async fn change_password(
        &self,
        address: Option<IpAddr>,
        id: &str,
        current: Option<&str>,
        new: &str,
        author: Option<&Tenancy>,
    ) -> Result<Arc<Credential>, ManageError> {
        let _guard = self.writes.lock_for(author).await;
        let old = self.credentials.get(id).ok_or(ManageError::NotFound)?;
        let mut changed = (*old).clone();
        let CredentialValue::Basic(basic) = &mut changed.value else {
            return Err(ManageError::Invalid(
                "only the password of an MQTT_BASIC credential can be changed".into(),
            ));
        };
        if let Some(hash) = &basic.password {
            let password = current.unwrap_or_default().as_bytes();
            if !self.passwords.pool().verify(Lane::Administration, address, hash, password).await? {
                return Err(ManageError::Invalid("the current password is wrong".into()));
            }
        }
        basic.password = Some(self.hash(address, new).await?);
        let saved = self.put_credential(changed, Some(new)).await?;
        self.undo_if_orphaned(&saved).await.map(|()| saved)
    }

    /// Describes a tenant that does not exist, and names one with a similar name.
    fn missing_tenant(&self, name: &str) -> Option<String> {
        self.tenants.get(name).is_none().then(|| {
            let all = self.tenants.list();
            let similar = all.iter().find(|it| is_misspelling(name, it.name().as_str()));
            let hint = similar.map(|it| format!(" (did you mean {:?}?)", it.name().as_str()));
            format!("the tenant {name:?} does not exist{}", hint.unwrap_or_default())
        })
    }

    fn check_tenant(&self, tenant: Option<&str>) -> Result<(), ManageError> {
        let Some(name) = tenant else { return Ok(()) };
        match self.tenants.get(name).map(|tenant| tenant.state()) {
            Some(TenantState::Active | TenantState::Suspended) => Ok(()),
            Some(TenantState::Deleting) => {
                Err(ManageError::Conflict("the tenant is being deleted".into()))
            }
            None => Err(ManageError::Invalid(format!("the tenant {name:?} does not exist"))),
        }
    }

    /// A deletion of the tenant may have overtaken the write. The credential would then be valid for
    /// the next tenant of that name.
    async fn undo_if_orphaned(&self, saved: &Credential) -> Result<(), ManageError> {
        let checked = self.check_tenant(saved.tenant());
        if checked.is_err() {
            self.delete_all_of(saved.tenant()).await?;
        }
        checked
    }

    pub(crate) async fn delete_all_of(&self, tenant: Option<&str>) -> Result<(), ManageError> {
        self.delete_credentials(&self.credentials.all_of(tenant)).await?;
        let mut earlier = self.credentials.deletions().all();
        earlier.retain(|it| it.tenant() == tenant && it.name.is_some());
        self.strip_deletions(&earlier, |it| it.anonymized().row()).await
    }

    /// Applies changed credentials to existing connections. Compiling their rules can be slow, so
    /// another thread does it.
    pub(crate) async fn apply_credential_changes(&self) {
        let credentials = Arc::clone(&self.credentials);
        // Joining fails only if the task panics, which is logged.
        drop(tokio::task::spawn_blocking(move || credentials.apply_changes()).await);
    }

    /// A credential's value as administrators see it: with nothing left out that allows anything.
    pub fn written_out(&self, value: &CredentialValue) -> CredentialValue {
        let mut value = value.clone();
        value.write_out_gaps(self.config.topic_service.is_some());
        value
    }

    pub fn open_access(&self, credential: &Credential) -> impl Iterator<Item = OpenAccess> {
        self.config.possible_open_access().filter(|open| open.applies_to(&credential.value, None))
    }

    pub(crate) fn log_open_access<'a>(
        &self,
        credentials: impl Iterator<Item = &'a Credential> + Clone,
    ) {
        for open in self.config.possible_open_access() {
            open.log(credentials.clone(), self.providers.enabled().contains(BASIC));
        }
    }
}

pub fn check_new_password(password: &str) -> Result<(), ManageError> {
    if password.is_empty() || password.len() > PASSWORD_BYTES {
        let text = format!("the password must be 1 to {PASSWORD_BYTES} bytes long");
        return Err(ManageError::Invalid(text));
    }
    refuse_reference(password).map_err(|why| ManageError::Invalid(format!("the password {why}")))
}
