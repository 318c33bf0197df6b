//! Checks a change to a credential without making it.

use std::net::IpAddr;

use super::{CredentialDraft, CredentialEditor, check_new_password};
use crate::credentials::credential::{Credential, CredentialValue};
use crate::errors::ManageError;
use crate::passwords::hashing::{Busy, Lane};
use crate::passwords::keyed_hashes::Lookup;

impl CredentialEditor {
    /// Validates a draft, and returns the value that would be stored, and whether its password must be
    /// saved with it. Its tenant need not exist, and it may conflict with other credentials: the
    /// caller's earlier changes can fix both.
    pub async fn dry_run(
        &self,
        address: Option<IpAddr>,
        mut draft: CredentialDraft,
    ) -> Result<(CredentialValue, bool), ManageError> {
        let old = draft.id.as_ref().map(|id| self.credentials.get(id).ok_or(ManageError::NotFound));
        let old = old.transpose()?;
        draft.value.deny_the_rest(old.as_ref().map(|old| &old.value));
        let password = draft.password.clone();
        let new = self.valid_credential(old.as_deref(), draft).await?;
        let old = old.filter(|old| match (&old.value, &new.value) {
            (CredentialValue::Basic(_), CredentialValue::Basic(_)) => true,
            _ => old.key() == new.key(),
        });
        let needs_password = match (&new.value, password) {
            (CredentialValue::Certificate(_), _) => false,
            (CredentialValue::Basic(_), Some(password)) if password.is_empty() => {
                old.is_none_or(|old| old.password_hash().is_some())
            }
            (_, Some(password)) => {
                check_new_password(&password)?;
                match old {
                    Some(old) => !self.has_password(address, &old, password).await?,
                    None => true,
                }
            }
            (_, None) if old.is_some() => false,
            (_, None) => return Err(ManageError::Invalid("password is required".into())),
        };
        Ok((new.value, needs_password))
    }

    /// As for a login, only a correct password gets a fast answer, so guessing is slow.
    async fn has_password(
        &self,
        address: Option<IpAddr>,
        credential: &Credential,
        password: String,
    ) -> Result<bool, Busy> {
        let (pool, keyed_hashes) = (self.passwords.pool(), self.passwords.keyed_hashes());
        if let CredentialValue::Scram(scram) = credential.value.clone() {
            let check = move || scram.matches_password(&password);
            return pool.run(Lane::Administration, address, check).await;
        }
        let Some(hash) = credential.password_hash() else { return Ok(false) };
        let password = password.as_bytes();
        if keyed_hashes.look_up(credential, password) == Lookup::Same {
            return Ok(true);
        }
        let is_same = pool.verify(Lane::Administration, address, hash, password).await?;
        if is_same {
            // This node remembers the password, but a dry run stores nothing.
            let _row = keyed_hashes.learn(credential, password);
        }
        Ok(is_same)
    }
}
