//! Creates the signing key and the first administrator.

use std::sync::Arc;

use sluice_security::{Lane, ManageError, SecurityError};

use super::account::{Account, Role};
use super::generated_password::{generate, has_generated_form};
use super::management::AccountChange;
use crate::Accounts;

/// The account that Sluice creates at the first start. Its generated password is shown only once.
#[derive(Clone, PartialEq, Eq)]
pub struct FirstAdministrator {
    pub username: String,
    pub password: String,
}

impl Accounts {
    /// Creates the signing key and the initial administrator, if they are missing. If the password
    /// is generated rather than configured, passes it to `show`. Without a `signing_key`, all nodes
    /// sign with the installation key.
    pub async fn prepare(
        &self,
        signing_key: Option<Arc<[u8]>>,
        show: fn(&FirstAdministrator),
    ) -> Result<(), SecurityError> {
        // The key comes first, because the other nodes wait only for the administrator.
        self.signing_key.prepare(signing_key).await?;
        let config = &self.config;
        if let Some(password) = &config.password {
            return Ok(self.apply_configured_password(&config.username, password).await?);
        }
        if self.has_administrator() {
            return Ok(());
        }
        let username = config.username.to_string();
        let administrator = FirstAdministrator { username, password: generate() };
        // Show the password before storing the account, because a write that times out can still
        // create the account.
        show(&administrator);
        let change = AccountChange::Generated(&administrator.password);
        Ok(self.put_administrator(&administrator.username, change).await?)
    }

    /// Whether the verified `password` is the one that the first start has printed. An account from
    /// an earlier release does not record who chose its password, so the form has to tell.
    pub(super) fn is_generated(&self, account: &Account, password: &str) -> bool {
        !account.has_chosen_password
            && account.username == *self.config.username
            && self.config.password.as_deref() != Some(password)
            && has_generated_form(password)
    }

    /// Replaces any account of this name, even a tenant's.
    async fn put_administrator(
        &self,
        username: &str,
        change: AccountChange<'_>,
    ) -> Result<(), ManageError> {
        if let Some(tenant) = self.account(username).as_ref().and_then(|it| it.tenant()) {
            tracing::warn!(
                account = username,
                tenant,
                "the configured administrator replaces a tenant's account"
            );
            self.delete_account(username).await?;
        }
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
        self.put_administrator(username, AccountChange::CreateOrReplace(password)).await?;
        tracing::info!(account = username, "applied the configured administrator password");
        Ok(())
    }
}
