//! Creates the signing key and the first administrator.

use sluice_security::{Lane, ManageError, SecurityError, random};

use super::account::Role;
use super::management::AccountChange;
use crate::Accounts;

/// Characters of generated passwords, without those that look similar. `3` occurs twice, to pad the
/// alphabet to 32 characters.
const ALPHABET: &[u8; 32] = b"abcdefghjkmnpqrstuvwxyz234567893";
const GENERATED_PASSWORD_LENGTH: usize = 20;

/// The account that Sluice creates at the first start. Its generated password is shown only once.
#[derive(Clone, PartialEq, Eq)]
pub struct FirstAdministrator {
    pub username: String,
    pub password: String,
}

impl Accounts {
    /// Creates the signing key and the initial administrator, if they are missing. If the password
    /// is generated rather than configured, passes it to `show`.
    pub async fn prepare(&self, show: fn(&FirstAdministrator)) -> Result<(), SecurityError> {
        // The key comes first, because the other nodes wait only for the administrator.
        self.security.prepare_installation_key().await?;
        let config = &self.config;
        if let Some(password) = &config.password {
            return Ok(self.apply_configured_password(&config.username, password).await?);
        }
        if self.has_administrator() {
            return Ok(());
        }
        let username = config.username.to_string();
        let administrator = FirstAdministrator { username, password: generate_password() };
        // Show the password before storing the account, because a write that times out can still
        // create the account.
        show(&administrator);
        Ok(self.put_administrator(&administrator.username, &administrator.password).await?)
    }

    /// Replaces any account of this name, even a tenant's.
    async fn put_administrator(&self, username: &str, password: &str) -> Result<(), ManageError> {
        if let Some(tenant) = self.account(username).as_ref().and_then(|it| it.tenant()) {
            tracing::warn!(
                account = username,
                tenant,
                "the configured administrator replaces a tenant's account"
            );
            self.delete_account(username).await?;
        }
        let change = AccountChange::CreateOrReplace(password);
        self.put_account(None, username, change, Role::Administrator, None).await.map(drop)
    }

    /// This happens at every start, which also restores access if the password was lost.
    async fn apply_configured_password(
        &self,
        username: &str,
        password: &str,
    ) -> Result<(), ManageError> {
        if let Some(known) = self.by_name.get(username)
            && known.role == Role::Administrator
            && self
                .security
                .passwords
                .pool()
                .verify(Lane::Administration, None, &known.password, password.as_bytes())
                .await?
        {
            self.note_password_strength(&known, password);
            return Ok(());
        }
        self.put_administrator(username, password).await?;
        tracing::info!(account = username, "applied the configured administrator password");
        Ok(())
    }
}

/// Returns a password with about 99 bits of entropy: almost five bits per character.
fn generate_password() -> String {
    let letter = |byte: u8| char::from(ALPHABET[usize::from(byte) % ALPHABET.len()]);
    random::<GENERATED_PASSWORD_LENGTH>().into_iter().map(letter).collect()
}
