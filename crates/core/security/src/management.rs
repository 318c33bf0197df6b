//! Administrative operations on credentials and blocked clients. When a change is reported as
//! complete, it is stored durably and applies to existing connections. The exception is the list of
//! unauthorized (refused) clients, which is only kept in memory.

use std::net::IpAddr;
use std::sync::Arc;

use sluice_mqtt::mount::tenant_of_client;
use sluice_storage::Row;
use sluice_telemetry::clock;
use sluice_tenants::TenantState;

use super::blocked::{self, Block, BlockType, MatchTarget};
use super::credential::{
    ClientType, Credential, CredentialKey, CredentialValue, Scram, Tenancy, new_id,
};
use super::durable_put::put_durably;
use super::hashing::{Busy, Lane, PASSWORD_BYTES};
use super::installation_key::InstallationKey;
use super::keyed_hashes;
use super::self_service::{self, TENANT_CN_EXPRESSIONS};
use super::unauthorized::UnauthorizedClient;
use super::{Security, SecurityError};

/// Credentials with a regular expression for the common name: each is checked when a TLS client
/// connects. Further ones are refused.
pub(crate) const CN_EXPRESSIONS: usize = 1024;
/// This many deletions fit into any record of the log.
const DELETIONS_PER_WRITE: usize = 500;

/// Why an administrative request failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ManageError {
    #[error("not found")]
    NotFound,
    #[error("{0}")]
    Invalid(String),
    #[error("{0}")]
    Conflict(String),
    #[error("storage is unavailable")]
    Storage,
    #[error("too many requests; try again later")]
    Busy,
}

impl From<Busy> for ManageError {
    fn from(_: Busy) -> Self {
        ManageError::Busy
    }
}

impl From<ManageError> for SecurityError {
    fn from(error: ManageError) -> Self {
        Self(error.to_string())
    }
}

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
    pub(super) fn tenant(&self) -> Option<&str> {
        self.tenancy.as_ref().map(|it| it.tenant.as_str())
    }
}

// === credentials ===

impl Security {
    pub fn credentials(&self) -> Vec<Arc<Credential>> {
        self.credentials.all()
    }

    pub fn credential(&self, id: &str) -> Option<Arc<Credential>> {
        self.credentials.get(id)
    }

    /// `None`: those outside any tenant.
    pub fn credentials_of(&self, tenant: Option<&str>) -> Vec<Arc<Credential>> {
        self.credentials.all_of(tenant)
    }

    pub fn credential_count(&self, tenant: &str) -> usize {
        self.credentials.count(Some(tenant))
    }

    /// Finds only credentials outside any tenant.
    pub fn credential_by_name(&self, name: &str) -> Option<Arc<Credential>> {
        self.credential_in(None, name)
    }

    pub fn credential_in(&self, tenant: Option<&str>, name: &str) -> Option<Arc<Credential>> {
        self.credentials.find_by_name(tenant, name)
    }

    /// Creates or changes a credential. `address` is the IP address of the requester; the hashing
    /// threads are shared fairly between addresses.
    pub async fn save_credential(
        &self,
        address: Option<IpAddr>,
        draft: CredentialDraft,
    ) -> Result<Arc<Credential>, ManageError> {
        let _guard = self.writes.lock_for(draft.tenancy.as_ref()).await;
        self.check_tenant(draft.tenant())?;
        let old = match &draft.id {
            Some(id) => Some(self.credentials.get(id).ok_or(ManageError::NotFound)?),
            None => None,
        };
        let saved = self.put_draft(address, draft, old).await?;
        self.undo_if_orphaned(&saved).await?;
        self.log_open_access(std::iter::once(&*saved));
        Ok(saved)
    }

    /// Stores a draft in place of `old`, or as a new credential. Ignores `draft.id`. The caller
    /// must hold the `writes` lock.
    pub(super) async fn put_draft(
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
    pub(super) async fn checked_credential(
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
            None => self.claim_name(&mut credential).map_err(ManageError::Conflict)?,
        }
        // Compiling regular expressions would block a Tokio worker. Every thread that compiles them
        // retains several megabytes, so use the few threads of the hashing pool rather than
        // `spawn_blocking`.
        let is_slow = credential.value.has_expressions();
        let check = move || credential.invalid_reason().map_or(Ok(credential), Err);
        let checked =
            if is_slow { self.pool.run(Lane::Administration, None, check).await? } else { check() };
        let credential = checked.map_err(ManageError::Invalid)?;
        self.check_conflicts(&credential)?;
        Ok(credential)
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
                        check_password_length(&password)?;
                        let scram_without_keys = scram.clone();
                        let derive_keys = move || scram_without_keys.with_password(&password);
                        *scram = self.pool.run(Lane::Administration, address, derive_keys).await?;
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
        check_password_length(password)?;
        Ok(self.pool.hash(address, password.as_bytes()).await?)
    }

    async fn put_credential(
        &self,
        new: Credential,
        password: Option<&str>,
    ) -> Result<Arc<Credential>, ManageError> {
        self.store(self.credential_rows(&new, password)).await?;
        self.apply_credential_changes().await;
        Ok(Arc::new(new))
    }

    /// Stores the rows durably, and waits until this node has applied them.
    pub async fn store(&self, rows: Vec<Row>) -> Result<(), ManageError> {
        if put_durably(&*self.tables, rows).await { Ok(()) } else { Err(ManageError::Storage) }
    }

    /// `author` is the tenant that asks for the change, if any.
    pub async fn delete_credential(
        &self,
        id: &str,
        author: Option<&Tenancy>,
    ) -> Result<(), ManageError> {
        let _guard = self.writes.lock_for(author).await;
        self.delete_credentials(&[self.credentials.get(id).ok_or(ManageError::NotFound)?]).await
    }

    pub(super) async fn delete_credentials(
        &self,
        credentials: &[Arc<Credential>],
    ) -> Result<(), ManageError> {
        for part in credentials.chunks(DELETIONS_PER_WRITE) {
            let rows: Vec<Row> = part
                .iter()
                .flat_map(|it| [it.tombstone(), keyed_hashes::tombstone(&it.id)])
                .collect();
            self.store(rows).await?;
        }
        self.apply_credential_changes().await;
        Ok(())
    }

    /// Changes the password of an `MQTT_BASIC` credential. If it already has a password, `current`
    /// must match it.
    pub async fn change_credential_password(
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
            if !self.pool.verify(Lane::Administration, address, hash, password).await? {
                return Err(ManageError::Invalid("the current password is wrong".into()));
            }
        }
        basic.password = Some(self.hash(address, new).await?);
        let saved = self.put_credential(changed, Some(new)).await?;
        self.undo_if_orphaned(&saved).await.map(|()| saved)
    }
}

pub fn check_password_length(password: &str) -> Result<(), ManageError> {
    if password.is_empty() || password.len() > PASSWORD_BYTES {
        let text = format!("the password must be 1 to {PASSWORD_BYTES} bytes long");
        return Err(ManageError::Invalid(text));
    }
    Ok(())
}

// === blocked and unauthorized clients ===

impl Security {
    pub fn blocks(&self) -> Vec<Arc<Block>> {
        self.blocked.all()
    }

    pub async fn block(&self, block: Block) -> Result<(), ManageError> {
        let _guard = self.writes.lock().await;
        if let Some(reason) = block.invalid_reason() {
            return Err(ManageError::Invalid(reason));
        }
        if let Some(limit) = self.blocked.exceeded_limit(&block) {
            return Err(ManageError::Conflict(limit.to_owned()));
        }
        self.store(vec![block.row()]).await?;
        self.recheck_connections();
        Ok(())
    }

    /// Removes the blocks of this type and value. Unless `targets` is empty, a regular expression
    /// must also have one of them.
    pub async fn unblock(
        &self,
        kind: BlockType,
        value: &str,
        targets: &[MatchTarget],
    ) -> Result<(), ManageError> {
        let _guard = self.writes.lock().await;
        let mut found = self.blocked.find_by_value(kind, value);
        if !targets.is_empty() {
            found.retain(|block| block.target.is_none_or(|target| targets.contains(&target)));
        }
        if found.is_empty() {
            return Err(ManageError::NotFound);
        }
        self.store(found.iter().map(|block| blocked::tombstone(&block.id())).collect()).await
    }

    pub fn unauthorized_clients(&self) -> Vec<Arc<UnauthorizedClient>> {
        self.unauthorized.all()
    }

    pub fn unauthorized_client(&self, client_id: &str) -> Option<Arc<UnauthorizedClient>> {
        self.unauthorized.get(client_id)
    }

    pub fn remove_unauthorized(&self, client_id: &str) -> bool {
        self.unauthorized.remove(client_id)
    }

    pub fn remove_all_unauthorized(&self) {
        self.unauthorized.clear();
    }
}

// === tenants ===

impl Security {
    pub(super) fn check_tenant(&self, tenant: Option<&str>) -> Result<(), ManageError> {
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
    pub(super) async fn undo_if_orphaned(&self, saved: &Credential) -> Result<(), ManageError> {
        let checked = self.check_tenant(saved.tenant());
        if checked.is_err() {
            self.delete_credentials(&self.credentials.all_of(saved.tenant())).await?;
        }
        checked
    }

    /// Deletes the tenant's credentials, and the blocks of its client IDs and user names.
    pub async fn remove_tenant(&self, tenant: &str) -> Result<(), ManageError> {
        self.delete_credentials(&self.credentials.all_of(Some(tenant))).await?;
        for block in self.blocked.all() {
            if tenant_of_client(&block.value) == Some(tenant) {
                self.store(vec![blocked::tombstone(&block.id())]).await?;
            }
        }
        Ok(())
    }
}

// === startup ===

impl Security {
    /// Creates the [installation key](Self::installation_key), if it is missing.
    pub async fn prepare_installation_key(&self) -> Result<(), ManageError> {
        if self.installation_key().is_none() {
            self.store(vec![InstallationKey::generate()]).await?;
        }
        Ok(())
    }

    /// Creates the installation key if it is missing, and loads the credentials file.
    pub async fn prepare(&self) -> Result<(), SecurityError> {
        self.prepare_installation_key().await?;
        self.delete_unused_keyed_hashes();
        self.load_credentials_file().await?;
        self.log_open_access(self.credentials.all().iter().map(Arc::as_ref));
        Ok(())
    }
}
