//! Applies the credentials file at startup and at a reload. An entry replaces the existing credential
//! for the same client, and removing the entry deletes it. All other credentials remain.
//!
//! Comparing each password with its stored hash would take minutes for a fleet. So the settings
//! table has a *fingerprint*: one Argon2 hash of all the file's passwords and their stored hashes.
//! If it matches, neither have changed. It needs no login key, and to crack it, one has to guess
//! all passwords at once.

use std::collections::{BTreeSet, HashSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use ring::digest;
use sluice_storage::TableStore;
use tokio::time::Instant;

use super::file::no_password;
use super::file_rows::{FileRows, fingerprint_row, origin_row};
use super::{CredentialDraft, CredentialEditor, DELETIONS_PER_WRITE};
use crate::credentials::credential::{Credential, CredentialValue};
use crate::credentials::store::CredentialStore;
use crate::durable_put::put_cache_rows;
use crate::errors::{ManageError, SecurityError};
use crate::passwords::Passwords;
use crate::passwords::hashing::{Busy, Lane};
use crate::passwords::keyed_hashes::Lookup;
use crate::writes::Writes;

/// Further tenants that do not exist are not named.
const MISSING_TENANTS: usize = 10;
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// An entry of the file.
struct Entry {
    draft: CredentialDraft,
    /// A version of the stored credential that is known to have the entry's password.
    verified: Option<Arc<Credential>>,
}

impl Entry {
    fn password(&self) -> &str {
        self.draft.password.as_deref().unwrap_or_default()
    }
}

/// Keeps the stored credentials in agreement with the file.
pub struct CredentialsFile {
    path: Option<PathBuf>,
    editor: Arc<CredentialEditor>,
    credentials: Arc<CredentialStore>,
    passwords: Arc<Passwords>,
    writes: Arc<Writes>,
    tables: Arc<dyn TableStore>,
    rows: Arc<FileRows>,
}

impl CredentialsFile {
    pub(crate) fn new(
        path: Option<PathBuf>,
        editor: Arc<CredentialEditor>,
        credentials: Arc<CredentialStore>,
        passwords: Arc<Passwords>,
        writes: Arc<Writes>,
        tables: Arc<dyn TableStore>,
    ) -> Self {
        Self { path, editor, credentials, passwords, writes, tables, rows: Arc::default() }
    }

    pub(crate) fn rows(&self) -> &Arc<FileRows> {
        &self.rows
    }

    /// Reads the file. If it has an error, nothing changes. Returns the warnings that it has logged.
    pub async fn load(&self) -> Result<Vec<String>, SecurityError> {
        let Some(path) = &self.path else { return Ok(Vec::new()) };
        let file_error = |error: String| SecurityError(format!("{}: {error}", path.display()));
        let manage_error = |error: ManageError| file_error(error.to_string());
        let file = path.clone();
        let read = tokio::task::spawn_blocking(move || super::file::read(&file)).await;
        let drafts = read.map_err(|error| error.to_string()).flatten().map_err(file_error)?;
        let mut entries: Vec<_> =
            drafts.into_iter().map(|draft| Entry { draft, verified: None }).collect();
        let _guard = self.writes.lock().await;
        let removed = self.removed_from_file(&entries);
        self.check_names(&entries, &removed).map_err(file_error)?;
        self.check_passwords(&mut entries).map_err(file_error)?;
        self.delete_removed(&removed).await.map_err(manage_error)?;
        let is_verified = self.verify_by_fingerprint(&mut entries).await.map_err(manage_error)?;
        let credentials = entries.len();
        let unchanged = self.apply_entries(&mut entries).await.map_err(file_error)?;
        if !is_verified {
            self.store_fingerprint(&entries).await.map_err(manage_error)?;
        }
        tracing::info!(
            credentials,
            unchanged,
            deleted = removed.len(),
            "loaded the credentials file"
        );
        let mut warnings = self.missing_tenants(&entries);
        warnings.extend(gaps(&entries));
        for warning in &warnings {
            tracing::warn!("{warning}");
        }
        Ok(warnings)
    }

    /// This is no error, because a new broker reads the file before anybody can create a tenant.
    fn missing_tenants(&self, entries: &[Entry]) -> Vec<String> {
        let names = BTreeSet::from_iter(entries.iter().filter_map(|entry| entry.draft.tenant()));
        let missing = names.into_iter().filter_map(|name| self.editor.missing_tenant(name));
        let describe = |text| format!("credentials file: {text}, so its clients are refused");
        missing.take(MISSING_TENANTS).map(describe).collect()
    }

    fn stored_for(&self, Entry { draft, .. }: &Entry) -> Option<Arc<Credential>> {
        self.credentials.find(
            draft.tenant(),
            draft.realm.as_deref().unwrap_or_default(),
            &draft.value.key(),
        )
    }

    /// The IDs of the credentials that came from the file, and no longer have an entry.
    fn removed_from_file(&self, entries: &[Entry]) -> HashSet<Arc<str>> {
        let mut ids = self.rows.ids();
        for stored in entries.iter().filter_map(|entry| self.stored_for(entry)) {
            ids.remove(&stored.id);
        }
        ids
    }

    /// Fails if another credential would still have an entry's name when that entry is stored.
    fn check_names(&self, entries: &[Entry], removed: &HashSet<Arc<str>>) -> Result<(), String> {
        let mut replaced = removed.clone();
        for entry in entries {
            let name = &entry.draft.name;
            replaced.extend(self.stored_for(entry).map(|stored| Arc::clone(&stored.id)));
            let holder = self.credentials.find_by_name(entry.draft.tenant(), name);
            if holder.is_some_and(|holder| !replaced.contains(&holder.id)) {
                return Err(format!("entry {name:?}: another credential has the same name"));
            }
        }
        Ok(())
    }

    async fn delete_removed(&self, removed: &HashSet<Arc<str>>) -> Result<(), ManageError> {
        let stored: Vec<_> = removed.iter().filter_map(|id| self.credentials.get(id)).collect();
        self.editor.delete_credentials(&stored).await?;
        self.store_origins(removed.iter(), false).await
    }

    async fn store_origins(
        &self,
        ids: impl Iterator<Item = &Arc<str>>,
        are_from_file: bool,
    ) -> Result<(), ManageError> {
        let rows = Vec::from_iter(ids.map(|id| origin_row(id, are_from_file)));
        for part in rows.chunks(DELETIONS_PER_WRITE) {
            self.writes.store(part.to_vec()).await?;
        }
        Ok(())
    }

    /// An entry that leaves out its password must not create a credential without one, or remove one.
    fn check_passwords(&self, entries: &mut [Entry]) -> Result<(), String> {
        for entry in entries.iter_mut().filter(|entry| entry.draft.password.is_none()) {
            if self.stored_for(entry).is_none_or(|stored| stored.password_hash().is_some()) {
                return Err(no_password(&entry.draft));
            }
            entry.draft.password = Some(String::new());
        }
        Ok(())
    }

    /// Returns how many credentials are unchanged.
    async fn apply_entries(&self, entries: &mut [Entry]) -> Result<usize, String> {
        let (credentials, known) = (entries.len(), self.rows.ids());
        let (mut done, mut unchanged, mut reported) = (0, 0, Instant::now());
        for part in entries.chunks_mut(DELETIONS_PER_WRITE) {
            let mut result = Ok(());
            for entry in &mut *part {
                if reported.elapsed() >= PROGRESS_INTERVAL {
                    tracing::info!(
                        done,
                        credentials,
                        "storing the entries of the credentials file"
                    );
                    reported = Instant::now();
                }
                match self.apply_entry(entry).await {
                    Ok(is_changed) => unchanged += usize::from(!is_changed),
                    Err(error) => {
                        result = Err(format!("entry {:?}: {error}", entry.draft.name));
                        break;
                    }
                }
                done += 1;
            }
            let ids = part.iter().filter_map(|entry| Some(&entry.verified.as_ref()?.id));
            let new = Vec::from_iter(ids.filter(|id| !known.contains(*id)));
            self.store_origins(new.into_iter(), true).await.map_err(|error| error.to_string())?;
            result?;
        }
        Ok(unchanged)
    }

    /// If the fingerprint matches, marks all entries as verified, and returns `true`.
    async fn verify_by_fingerprint(&self, entries: &mut [Entry]) -> Result<bool, ManageError> {
        let Some(fingerprint) = self.rows.fingerprint() else { return Ok(false) };
        let stored = entries.iter().map(|entry| self.stored_for(entry));
        let Some(stored) = stored.collect::<Option<Vec<_>>>() else { return Ok(false) };
        let digest = digest_of(entries.iter().map(Entry::password).zip(&stored));
        if !self
            .passwords
            .pool()
            .verify(Lane::Administration, None, &fingerprint, digest.as_ref())
            .await?
        {
            return Ok(false);
        }
        // Keyed hashes are missing if the login key is new, for example after a restore.
        let mut rows = Vec::new();
        for (entry, credential) in entries.iter_mut().zip(stored) {
            rows.extend(
                self.passwords.keyed_hashes().learn(&credential, entry.password().as_bytes()),
            );
            entry.verified = Some(credential);
        }
        put_cache_rows(&*self.tables, &rows);
        Ok(true)
    }

    async fn store_fingerprint(&self, entries: &[Entry]) -> Result<(), ManageError> {
        let pairs =
            entries.iter().filter_map(|entry| Some((entry.password(), entry.verified.as_ref()?)));
        let digest = digest_of(pairs);
        let fingerprint = self.passwords.pool().hash(None, digest.as_ref()).await?;
        put_cache_rows(&*self.tables, &[fingerprint_row(&fingerprint)]);
        Ok(())
    }

    /// Makes the stored credential agree with the entry, and marks the entry as verified. Returns
    /// whether the credential has changed.
    async fn apply_entry(&self, entry: &mut Entry) -> Result<bool, ManageError> {
        let mut draft = entry.draft.clone();
        let old = self.stored_for(entry);
        draft.value.deny_the_rest(old.as_ref().map(|old| &old.value));
        if let Some(old) = &old
            && (entry.verified.as_ref() == Some(old)
                || self.has_password(old, entry.password()).await?)
        {
            let row = self.passwords.keyed_hashes().learn(old, entry.password().as_bytes());
            put_cache_rows(&*self.tables, row.as_slice());
            if has_same_settings(&draft, old) {
                entry.verified = Some(Arc::clone(old));
                return Ok(false);
            }
            // Keep the stored hash. A new one would have another salt, which counts as a password
            // change and disconnects the credential's clients on all nodes.
            draft.password = None;
        }
        let saved = self.editor.put_draft(None, draft, old).await?;
        if saved.needs_named_tenant() {
            tracing::warn!(
                entry = saved.name,
                tenant = saved.tenant(),
                "an entry of the credentials file works only for clients that name its tenant"
            );
        }
        entry.verified = Some(saved);
        Ok(true)
    }

    async fn has_password(&self, credential: &Credential, password: &str) -> Result<bool, Busy> {
        let lane = Lane::Administration;
        if let CredentialValue::Scram(scram) = &credential.value {
            let (scram, password) = (scram.clone(), password.to_owned());
            return self
                .passwords
                .pool()
                .run(lane, None, move || scram.matches_password(&password))
                .await;
        }
        let Some(hash) = credential.password_hash() else { return Ok(password.is_empty()) };
        match self.passwords.keyed_hashes().look_up(credential, password.as_bytes()) {
            Lookup::Same => Ok(true),
            Lookup::Different => Ok(false),
            Lookup::Unknown => {
                self.passwords.pool().verify(lane, None, hash, password.as_bytes()).await
            }
        }
    }
}

/// Warns of entries that mean more than the same text would in a new one.
fn gaps(entries: &[Entry]) -> Option<String> {
    let stored = entries.iter().filter_map(|entry| entry.verified.as_ref());
    let mut with_gaps = stored.filter(|it| it.value.has_gaps());
    let (name, more) = (&with_gaps.next()?.name, with_gaps.count());
    Some(format!(
        "credentials file: the entry {name:?} and {more} more have only one list of rules, and keep \
         all topics for the other operation until their rules change; add the other list"
    ))
}

/// Combines plain passwords, each with the hash or key that its credential stores.
fn digest_of<'a>(pairs: impl Iterator<Item = (&'a str, &'a Arc<Credential>)>) -> digest::Digest {
    let mut context = digest::Context::new(&digest::SHA256);
    for (password, credential) in pairs {
        let stored = match &credential.value {
            CredentialValue::Scram(scram) => &scram.stored_key,
            CredentialValue::Basic(_) | CredentialValue::Certificate(_) => {
                credential.password_hash().unwrap_or_default().as_bytes()
            }
        };
        for part in [password.as_bytes(), stored] {
            context.update(&(part.len() as u64).to_be_bytes());
            context.update(part);
        }
    }
    context.finish()
}

/// Whether the file's entry has the name, client type and rules of the stored credential.
fn has_same_settings(draft: &CredentialDraft, old: &Credential) -> bool {
    let has_same_rules = match (&draft.value, &old.value) {
        (CredentialValue::Basic(new), CredentialValue::Basic(basic)) => new.rules == basic.rules,
        (CredentialValue::Scram(new), CredentialValue::Scram(scram)) => new.rules == scram.rules,
        _ => false,
    };
    has_same_rules && old.client_type == draft.client_type && old.name == draft.name.trim()
}
