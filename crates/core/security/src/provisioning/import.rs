//! Imports the credentials of many clients at once, for example those of newly manufactured
//! devices.

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;
use std::sync::Arc;

use sluice_storage::Row;

use super::open_access::OpenAccess;
use super::{CredentialDraft, CredentialEditor, check_new_password};
use crate::credentials::credential::{
    Basic, ClientType, Credential, CredentialKey, CredentialValue, Tenancy, default_name,
};
use crate::credentials::self_service;
use crate::errors::ManageError;
use crate::passwords::django::in_common_form;
use crate::passwords::hashing::hash_error;
use crate::rules::permissions::{AuthRules, Rule};

const NO_PASSWORD: &str = "there is no password; add one, or ask for credentials that accept any \
    password (--no-password, or hasPassword: false)";

/// A credential with a client ID, a user name or both. If a credential with the same name exists,
/// [`CredentialEditor::import`] keeps the values of omitted fields, and
/// [`CredentialEditor::check_replacements`] does not.
#[derive(Default)]
pub struct ImportedCredential {
    /// `None`: the name consists of the user name and the client ID.
    pub name: Option<String>,
    pub client_type: Option<ClientType>,
    pub realm: Option<String>,
    pub tenancy: Option<Tenancy>,
    pub client_id: Option<String>,
    pub username: Option<String>,
    pub password: Option<ImportedPassword>,
    /// Regular expressions for the topics that the client may publish to. An empty list allows none.
    pub publish: Option<Vec<String>>,
    /// Like `publish`, for subscriptions.
    pub subscribe: Option<Vec<String>>,
    /// Ordered rules. An empty list denies all topics that no regular expression allows.
    pub rules: Option<Vec<Rule>>,
    /// Requires a password, and denies all topics to a credential without rules.
    pub strict: bool,
    /// Lets [`CredentialEditor::import`] create a credential without a password.
    pub needs_no_password: bool,
}

pub enum ImportedPassword {
    /// An empty string keeps the password of an existing credential, and is an error for a new or
    /// replaced credential.
    Plain(String),
    /// An Argon2 hash as a PHC string, or a hash from another broker (see `imported_hashes`).
    Hash(String),
}

impl ImportedCredential {
    /// Returns why an import would refuse the password hash or the rules. This does not access
    /// storage.
    pub fn invalid_reason(&self) -> Option<String> {
        if let Some(ImportedPassword::Hash(hash)) = &self.password
            && let Some(error) = hash_error(&in_common_form(hash))
        {
            return Some(error);
        }
        let publish = self.publish.clone();
        let subscribe = self.subscribe.clone();
        AuthRules { publish, subscribe, rules: self.rules.clone() }.unstorable_reason()
    }
}

/// What an import has changed.
#[derive(Debug, Default)]
pub struct ImportReport {
    pub created: usize,
    pub updated: usize,
    pub unchanged: usize,
    /// See [`Credential::needs_named_tenant`].
    pub need_named_tenant: usize,
    /// The index of each invalid credential in the import, and the error message.
    pub errors: Vec<(usize, String)>,
    /// The valid credentials, if the import was only a check.
    pub checked: Vec<CheckedCredential>,
}

/// A credential that an import would store.
#[derive(Debug)]
pub struct CheckedCredential {
    /// Its index in the import.
    pub index: usize,
    pub name: String,
    pub realm: String,
    pub tenant: Option<String>,
    pub key: CredentialKey,
    pub open_access: Vec<OpenAccess>,
}

/// What an import does with an existing credential of the same name.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OnConflict {
    Merge,
    Replace,
}

/// A valid credential of an import, which is not stored yet.
pub struct CredentialChange {
    old: Option<Arc<Credential>>,
    new: Credential,
    /// The realm and the key.
    key: (String, CredentialKey),
    /// The password that has to be hashed.
    password: Option<String>,
}

impl CredentialChange {
    fn has(&self, open: OpenAccess) -> bool {
        open.applies_to(&self.new.value, self.password.as_deref())
    }

    fn is_more_open_than(&self, other: &Self) -> bool {
        OpenAccess::ALL.into_iter().any(|open| self.has(open) && !other.has(open))
    }

    fn is_empty(&self) -> bool {
        self.old.as_deref() == Some(&self.new)
    }
}

impl CredentialEditor {
    /// Imports all credentials, or none if one of them is invalid. If several have the same name,
    /// they must be for the same client, and the last one wins. `source` is the address of the
    /// requester; the hashing threads are shared fairly between addresses.
    ///
    /// With `check_only`, nothing is imported. Passwords are then not compared with the stored
    /// hashes, so existing credentials are reported as updated even if they would not change.
    pub async fn import(
        &self,
        source: Option<IpAddr>,
        credentials: Vec<ImportedCredential>,
        check_only: bool,
    ) -> Result<ImportReport, ManageError> {
        let author = credentials.first().and_then(|first| first.tenancy.as_ref());
        let _guard = self.writes.lock_for(author).await;
        let mut checked = Vec::new();
        let on_valid = |index, change: &CredentialChange| {
            checked.extend(check_only.then(|| self.describe(index, change)));
        };
        let (mut report, mut changes) =
            self.check_all(credentials, OnConflict::Merge, on_valid).await?;
        report.checked = checked;
        if !report.errors.is_empty() {
            return Ok(report);
        }
        if !check_only {
            let rows = self.rows_of_changes(source, &mut changes).await?;
            self.log_open_access(changes.iter().map(|change| &change.new));
            if !rows.is_empty() {
                self.writes.store(rows).await?;
                self.apply_credential_changes().await;
                let mut result = Ok(());
                for change in &changes {
                    result = result.and(self.undo_if_orphaned(&change.new).await);
                }
                result?;
            }
        }
        for change in changes {
            report.need_named_tenant += usize::from(change.new.needs_named_tenant());
            match change.old {
                None => report.created += 1,
                Some(_) if change.is_empty() && !check_only => report.unchanged += 1,
                Some(_) => report.updated += 1,
            }
        }
        Ok(report)
    }

    /// Validates credentials for a broker that is stopped. An existing credential keeps only its ID
    /// and its creation time. Unless the report has errors, the caller stores the changes, in parts
    /// of any size, with [`Self::rows_of_changes`].
    pub async fn check_replacements(
        &self,
        credentials: impl IntoIterator<Item = ImportedCredential>,
    ) -> Result<(ImportReport, Vec<CredentialChange>), ManageError> {
        self.check_all(credentials, OnConflict::Replace, |_, _| {}).await
    }

    /// Hashes the plain passwords, and returns the rows to store.
    pub async fn rows_of_changes(
        &self,
        source: Option<IpAddr>,
        changes: &mut [CredentialChange],
    ) -> Result<Vec<Row>, ManageError> {
        self.hash_passwords(source, changes).await?;
        let mut rows = Vec::new();
        for change in changes {
            if !change.is_empty() {
                rows.push(change.new.row());
            }
            if let Some(password) = &change.password {
                rows.extend(self.passwords.keyed_hashes().learn(&change.new, password.as_bytes()));
            }
        }
        Ok(rows)
    }

    async fn check_all(
        &self,
        credentials: impl IntoIterator<Item = ImportedCredential>,
        existing: OnConflict,
        mut on_valid: impl FnMut(usize, &CredentialChange),
    ) -> Result<(ImportReport, Vec<CredentialChange>), ManageError> {
        let mut report = ImportReport::default();
        let mut changes: Vec<CredentialChange> = Vec::new();
        let mut position_by_name = HashMap::new();
        let mut keys = HashSet::new();
        let mut first_tenants = HashMap::new();
        let mut added = 0;
        for (index, imported) in credentials.into_iter().enumerate() {
            match self.check_imported(imported, existing).await {
                Ok(mut change) => {
                    if let Some(it) = change.new.tenancy.as_mut().filter(|it| !it.is_name_taken) {
                        let first = first_tenants.entry(change.key.clone());
                        it.is_name_taken = *first.or_insert_with(|| it.tenant.clone()) != it.tenant;
                    }
                    on_valid(index, &change);
                    let tenant = change.new.tenant().map(str::to_owned);
                    let name = (tenant.clone(), change.new.name.clone());
                    let position = *position_by_name.entry(name).or_insert(changes.len());
                    let mut refuse = |error: &str| report.errors.push((index, error.to_owned()));
                    match changes.get_mut(position) {
                        Some(earlier) if earlier.key == change.key => {
                            if change.is_more_open_than(earlier) {
                                refuse(
                                    "this removes a restriction of an earlier credential for the same client",
                                );
                            }
                            *earlier = change;
                        }
                        Some(_) => refuse("an earlier credential has the same name"),
                        None => {
                            if change.old.is_none() && change.new.is_self_service() {
                                added += 1;
                                let count = self.credentials.count(tenant.as_deref()) + added;
                                self_service::check_count(count)
                                    .unwrap_or_else(|error| refuse(&error));
                            }
                            if !keys.insert((tenant, change.key.clone())) {
                                refuse("an earlier credential is for the same client");
                            }
                            changes.push(change);
                        }
                    }
                }
                Err(ManageError::Busy) => return Err(ManageError::Busy),
                Err(error) => report.errors.push((index, error.to_string())),
            }
        }
        Ok((report, changes))
    }

    fn describe(&self, index: usize, change: &CredentialChange) -> CheckedCredential {
        let CredentialChange { new, key: (_, key), .. } = change;
        let open_access =
            self.config.possible_open_access().filter(|open| change.has(*open)).collect();
        CheckedCredential {
            index,
            name: new.name.clone(),
            realm: new.realm.clone(),
            tenant: new.tenant().map(str::to_owned),
            key: key.clone(),
            open_access,
        }
    }

    async fn check_imported(
        &self,
        imported: ImportedCredential,
        existing: OnConflict,
    ) -> Result<CredentialChange, ManageError> {
        let ImportedCredential { username, client_id, tenancy, .. } = imported;
        let tenant = tenancy.as_ref().map(|it| it.tenant.as_str());
        self.check_tenant(tenant)?;
        let name = imported.name.unwrap_or_else(|| default_name(&username, &client_id));
        let old = self.credentials.find_by_name(tenant, name.trim());
        let merges = existing == OnConflict::Merge && old.is_some();
        let has_rules =
            imported.publish.is_some() || imported.subscribe.is_some() || imported.rules.is_some();
        let base = |old: &Credential| match has_rules {
            true => self.written_out(&old.value),
            false => old.value.clone(),
        };
        let mut basic = match old.as_deref().map(base) {
            Some(CredentialValue::Basic(basic)) if merges => basic,
            Some(CredentialValue::Scram(_) | CredentialValue::Certificate(_)) => {
                let error = "a credential of another type has the same name";
                return Err(ManageError::Conflict(error.into()));
            }
            Some(CredentialValue::Basic(_)) | None => Basic::new(None, None, AuthRules::default()),
        };
        basic.username = username.or(basic.username);
        basic.client_id = client_id.or(basic.client_id);
        basic.rules = AuthRules {
            publish: imported.publish.or(basic.rules.publish),
            subscribe: imported.subscribe.or(basic.rules.subscribe),
            rules: imported.rules.or(basic.rules.rules),
        };
        let mut password = None;
        match imported.password {
            Some(ImportedPassword::Hash(hash)) => {
                let hash = in_common_form(&hash);
                if let Some(error) = hash_error(&hash) {
                    return Err(ManageError::Invalid(error));
                }
                basic.password = Some(hash);
            }
            Some(ImportedPassword::Plain(plain)) if !plain.is_empty() || !merges => {
                check_new_password(&plain)?;
                password = Some(plain);
            }
            Some(ImportedPassword::Plain(_)) | None => {}
        }
        // Another broker's credentials say exactly what they mean.
        let is_own = existing == OnConflict::Merge;
        if password.is_none() && basic.password.is_none() {
            if imported.strict {
                return Err(ManageError::Invalid("a strict import requires a password".into()));
            }
            if is_own && !merges && !imported.needs_no_password {
                return Err(ManageError::Invalid(NO_PASSWORD.into()));
            }
        }
        if imported.strict {
            basic.rules.deny_by_default();
        }
        let old_type = old.as_ref().filter(|_| merges).map(|old| old.client_type);
        let client_type = imported.client_type.or(old_type).unwrap_or_default();
        let mut value = CredentialValue::Basic(basic);
        if is_own {
            value.deny_the_rest(old.as_ref().map(|old| &old.value));
        }
        let realm = imported.realm.or((!merges).then(String::new));
        let draft =
            CredentialDraft { id: None, name, client_type, realm, tenancy, value, password };
        let password = draft.password.clone();
        let new = self.checked_credential(old.as_deref(), draft).await?;
        Ok(CredentialChange { old, key: (new.realm.clone(), new.key()), new, password })
    }

    async fn hash_passwords(
        &self,
        source: Option<IpAddr>,
        changes: &mut [CredentialChange],
    ) -> Result<(), ManageError> {
        let mut passwords = Vec::new();
        let mut hashes = Vec::new();
        for change in changes {
            if let CredentialValue::Basic(basic) = &mut change.new.value
                && let Some(password) = change.password.clone()
            {
                passwords.push((password, basic.password.clone()));
                hashes.push(&mut basic.password);
            }
        }
        let new_hashes = self.passwords.pool().hash_all(source, passwords).await?;
        for (hash, new) in hashes.into_iter().zip(new_hashes) {
            *hash = Some(new);
        }
        Ok(())
    }
}
