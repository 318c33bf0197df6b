//! Creates, changes and deletes accounts.

use std::net::IpAddr;
use std::sync::Arc;

use sluice_security::{ManageError, check_new_password, put_cache_rows};
use sluice_storage::Row;
use sluice_telemetry::clock;
use sluice_tenants::Tenant;

use super::account::{Account, Privileges, Role, check_account_name};
use super::login_error::LoginError;
use super::logouts::LoginId;
use super::owner::{Owner, PER_TENANT};
use super::password_strength::is_weak;
use super::rotation::{Link, RefreshTokens};
use super::tokens::Tokens;
use crate::Accounts;

/// The operator's accounts. Further ones are refused.
const ACCOUNTS: usize = 1000;

/// How to save an account, with its new password.
#[derive(Clone, Copy)]
pub enum AccountChange<'a> {
    /// Fails if the account exists.
    Create(&'a str),
    CreateOrReplace(&'a str),
    /// Like `CreateOrReplace`, with a password that Sluice has generated.
    Generated(&'a str),
    /// Keeps the password. Fails if the account does not exist.
    RoleOnly,
}

impl Accounts {
    pub fn accounts(&self) -> Vec<Arc<Account>> {
        [self.by_name.all(), self.of_tenants.all()].concat()
    }

    pub fn account(&self, username: &str) -> Option<Arc<Account>> {
        self.by_name.get(username).or_else(|| self.of_tenants.get(username))
    }

    /// Those of tenants do not count.
    fn administrators(&self) -> Vec<Arc<Account>> {
        self.by_name
            .all()
            .into_iter()
            .filter(|account| account.role == Role::Administrator)
            .collect()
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
        if new == current && self.is_generated(&account, current) {
            let reason = "the new password must differ from the generated one";
            return Err(ManageError::Invalid(reason.into()).into());
        }
        let _guard = self.writes.lock().await;
        // An administrator may have deleted or changed the account during the slow password check.
        if self.account(username).is_none_or(|latest| latest.revision != account.revision) {
            return Err(LoginError::WrongPassword);
        }
        let change = AccountChange::CreateOrReplace(new);
        let account =
            self.store_account(address, username, change, account.privileges(), None).await?;
        Ok(self.account_tokens(&account, LoginId::generate(), Link::first(tokens))?)
    }

    /// Saves an account, which ends its logins. An existing account keeps its tenant.
    pub async fn put_account(
        &self,
        address: Option<IpAddr>,
        username: &str,
        change: AccountChange<'_>,
        privileges: impl Into<Privileges>,
        tenant: Option<&Tenant>,
    ) -> Result<Account, ManageError> {
        let _guard = self.writes.lock().await;
        self.store_account(address, username, change, privileges.into(), tenant).await
    }

    /// The caller must hold the `writes` lock.
    async fn store_account(
        &self,
        address: Option<IpAddr>,
        username: &str,
        change: AccountChange<'_>,
        privileges: Privileges,
        tenant: Option<&Tenant>,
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
            (
                AccountChange::Create(password)
                | AccountChange::CreateOrReplace(password)
                | AccountChange::Generated(password),
                _,
            ) => {
                check_new_password(password)?;
                (
                    self.security.passwords.pool().hash(address, password.as_bytes()).await?,
                    is_weak(username, password),
                )
            }
        };
        let named = tenant.map(Owner::new).transpose()?;
        let owner = old.as_ref().map_or(&named, |old| &old.owner).clone();
        if named.is_some() && named != owner {
            return Err(ManageError::Conflict("the tenant of an account cannot be changed".into()));
        }
        let (map, max) = match owner {
            Some(_) => (&self.of_tenants, PER_TENANT),
            None => (&self.by_name, ACCOUNTS),
        };
        if old.is_none() && map.read().values().filter(|it| it.owner == owner).count() >= max {
            return Err(ManageError::Conflict("the maximum number of accounts is reached".into()));
        }
        if privileges.role() != Role::Administrator {
            self.check_not_last_administrator(username)?;
        }
        let is_chosen = match change {
            AccountChange::Create(_) | AccountChange::CreateOrReplace(_) => true,
            AccountChange::Generated(_) => false,
            AccountChange::RoleOnly => old.as_ref().is_some_and(|old| old.has_chosen_password),
        };
        let created_ms = old.map_or_else(clock::wall_ms, |old| old.created_ms);
        let account = Account::new(username, hash, is_chosen, privileges, created_ms, owner);
        let weak_revision = has_weak_password.then_some(&account.revision);
        let rows = vec![
            map.row(username, Some(&account)),
            self.weak_revisions.row(username, weak_revision),
        ];
        self.security.writes.store(rows).await?;
        Ok(account)
    }

    /// Returns the names of the API keys that are deleted with the account.
    pub async fn delete_account(&self, username: &str) -> Result<Vec<String>, ManageError> {
        let _guard = self.writes.lock().await;
        let account = self.account(username).ok_or(ManageError::NotFound)?;
        self.check_not_last_administrator(username)?;
        let (keys, mut rows) = self.key_deletions_of_account(&account);
        rows.extend(self.account_deletion(&account));
        self.security.writes.store(rows).await?;
        Ok(keys)
    }

    fn account_deletion(&self, account: &Account) -> [Row; 2] {
        let map = if account.owner.is_some() { &self.of_tenants } else { &self.by_name };
        [map.row(&account.username, None), self.weak_revisions.row(&account.username, None)]
    }

    fn accounts_of(&self, tenant: &Tenant) -> Vec<Arc<Account>> {
        let mut accounts = self.of_tenants.all();
        accounts.retain(|account| account.owner.as_ref().is_some_and(|owner| owner.is(tenant)));
        accounts
    }

    /// The numbers of a tenant's accounts and API keys.
    pub fn count_of_tenant(&self, tenant: &Tenant) -> (usize, usize) {
        (self.accounts_of(tenant).len(), self.key_deletions(tenant).len())
    }

    /// Deletes a tenant's accounts and API keys.
    pub async fn remove_tenant(&self, tenant: &Tenant) -> Result<(), ManageError> {
        let _guard = self.writes.lock().await;
        let mut rows = self.key_deletions(tenant);
        rows.extend(self.accounts_of(tenant).iter().flat_map(|it| self.account_deletion(it)));
        if rows.is_empty() { Ok(()) } else { self.security.writes.store(rows).await }
    }

    /// Fails if `username` is the only administrator.
    fn check_not_last_administrator(&self, username: &str) -> Result<(), ManageError> {
        if matches!(&self.administrators()[..], [only] if only.username == username) {
            return Err(ManageError::Conflict("this is the last administrator".into()));
        }
        Ok(())
    }
}
