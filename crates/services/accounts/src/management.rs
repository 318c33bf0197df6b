//! Creates, changes and deletes accounts.

use std::net::IpAddr;
use std::sync::Arc;

use sluice_security::{ManageError, check_password_length, put_cache_rows};
use sluice_telemetry::clock;

use super::account::{Account, Privileges, Role, check_account_name};
use super::login_error::LoginError;
use super::logouts::LoginId;
use super::password_strength::is_weak;
use super::rotation::{Link, RefreshTokens};
use super::tokens::Tokens;
use crate::Accounts;

/// Accounts of administrators and viewers. Further ones are refused.
const ACCOUNTS: usize = 1000;

/// How to save an account, with its new password.
#[derive(Clone, Copy)]
pub enum AccountChange<'a> {
    /// Fails if the account exists.
    Create(&'a str),
    CreateOrReplace(&'a str),
    /// Keeps the password. Fails if the account does not exist.
    RoleOnly,
}

impl Accounts {
    pub fn accounts(&self) -> Vec<Arc<Account>> {
        self.by_name.all()
    }

    pub fn account(&self, username: &str) -> Option<Arc<Account>> {
        self.by_name.get(username)
    }

    fn administrators(&self) -> Vec<Arc<Account>> {
        self.accounts().into_iter().filter(|account| account.role == Role::Administrator).collect()
    }

    pub fn has_administrator(&self) -> bool {
        !self.administrators().is_empty()
    }

    /// A password from an earlier release is rated when its owner next logs in.
    pub fn has_weak_password(&self, account: &Account) -> bool {
        self.weak_revisions.get(&account.username).as_deref() == Some(&account.revision)
    }

    /// The number of administrators whose password is easy to guess.
    pub fn weak_administrator_passwords(&self) -> usize {
        self.administrators().iter().filter(|account| self.has_weak_password(account)).count()
    }

    /// `password` has been verified.
    pub(super) fn note_password_strength(&self, account: &Account, password: &str) {
        if is_weak(&account.username, password) && !self.has_weak_password(account) {
            let row = self.weak_revisions.row(&account.username, Some(&account.revision));
            put_cache_rows(&*self.tables, &[row]);
        }
    }

    pub async fn change_own_password(
        &self,
        address: Option<IpAddr>,
        username: &str,
        current: &str,
        new: &str,
        tokens: RefreshTokens,
    ) -> Result<Tokens, LoginError> {
        let account = self.check_login(address, username, current).await?;
        let _guard = self.writes.lock().await;
        // An administrator may have deleted or changed the account during the slow password check.
        if self.account(username).is_none_or(|latest| latest.revision != account.revision) {
            return Err(LoginError::WrongPassword);
        }
        let change = AccountChange::CreateOrReplace(new);
        let account = self.store_account(address, username, change, account.privileges()).await?;
        Ok(self.account_tokens(&account, LoginId::generate(), Link::first(tokens))?)
    }

    /// Saves an account, which ends its logins.
    pub async fn put_account(
        &self,
        address: Option<IpAddr>,
        username: &str,
        change: AccountChange<'_>,
        privileges: impl Into<Privileges>,
    ) -> Result<Account, ManageError> {
        let _guard = self.writes.lock().await;
        self.store_account(address, username, change, privileges.into()).await
    }

    /// The caller must hold the `writes` lock.
    async fn store_account(
        &self,
        address: Option<IpAddr>,
        username: &str,
        change: AccountChange<'_>,
        privileges: Privileges,
    ) -> Result<Account, ManageError> {
        let username = check_account_name(username)?;
        let old = self.account(username);
        let (hash, has_weak_password) = match (change, &old) {
            (AccountChange::Create(_), Some(_)) => {
                return Err(ManageError::Conflict("an account with this name exists".into()));
            }
            (AccountChange::RoleOnly, None) => return Err(ManageError::NotFound),
            (AccountChange::RoleOnly, Some(old)) => {
                (old.password.clone(), self.has_weak_password(old))
            }
            (AccountChange::Create(password) | AccountChange::CreateOrReplace(password), _) => {
                check_password_length(password)?;
                (
                    self.security.hashing().hash(address, password.as_bytes()).await?,
                    is_weak(username, password),
                )
            }
        };
        if old.is_none() && self.accounts().len() >= ACCOUNTS {
            return Err(ManageError::Conflict("the maximum number of accounts is reached".into()));
        }
        if privileges.role() != Role::Administrator {
            self.check_not_last_administrator(username)?;
        }
        let created_ms = old.map_or_else(clock::wall_ms, |old| old.created_ms);
        let account = Account::new(username, hash, privileges, created_ms);
        let weak_revision = has_weak_password.then_some(&account.revision);
        let rows = vec![
            self.by_name.row(username, Some(&account)),
            self.weak_revisions.row(username, weak_revision),
        ];
        self.security.store(rows).await?;
        Ok(account)
    }

    pub async fn delete_account(&self, username: &str) -> Result<(), ManageError> {
        let _guard = self.writes.lock().await;
        self.account(username).ok_or(ManageError::NotFound)?;
        self.check_not_last_administrator(username)?;
        let account = self.by_name.row(username, None);
        self.security.store(vec![account, self.weak_revisions.row(username, None)]).await
    }

    /// Fails if `username` is the only administrator.
    fn check_not_last_administrator(&self, username: &str) -> Result<(), ManageError> {
        if matches!(&self.administrators()[..], [only] if only.username == username) {
            return Err(ManageError::Conflict("this is the last administrator".into()));
        }
        Ok(())
    }
}
