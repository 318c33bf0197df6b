//! Begins, renews and ends logins, and identifies the sender of a request.

use std::net::IpAddr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use sluice_security::{Lane, ManageError};
use sluice_telemetry::clock;
use sluice_tenants::Tenant;

use super::account::{Account, Privileges, Role};
use super::api_keys::{KeyAccess, KeyHash};
use super::login_error::LoginError;
use super::logouts::LoginId;
use super::owner::{Owner, full_name};
use super::rotation::{Link, RefreshTokens};
use super::tokens::{Content, Tokens};
use crate::Accounts;

/// A logout outlasts its tokens by this much, because the clocks of nodes can differ.
const LOGOUT_MARGIN_MS: u64 = 3_600_000;

/// The content of access and refresh tokens.
#[derive(Clone, Serialize, Deserialize)]
struct Login {
    sub: String,
    role: Role,
    /// The revision of the account, or of the settings for OpenID Connect.
    revision: u64,
    /// Whether this is a refresh token.
    refresh: bool,
    sid: LoginId,
    /// When all tokens that have been issued with this one have expired.
    until_ms: u64,
    /// Whether the user has logged in by OpenID Connect, and so has no account.
    oidc: bool,
    /// `None` unless the refresh tokens rotate.
    #[serde(skip_serializing_if = "Option::is_none")]
    link: Option<Link>,
}

impl Content for Login {
    const ISSUER: &'static str = "sluice";
}

/// Why a refresh token is refused.
#[derive(Debug, PartialEq, Eq)]
pub enum RefreshError {
    Invalid,
    /// Another token has replaced it, so someone has a copy. Its login is ended.
    Reused {
        username: String,
    },
}

/// A successful login with a password.
pub struct PasswordLogin {
    pub tokens: Tokens,
    /// The password is the one that the first start has printed, so logs can contain it.
    pub has_generated_password: bool,
}

/// The authenticated sender of a request.
pub struct Caller {
    name: String,
    privileges: Privileges,
    account: Option<Arc<Account>>,
    /// `None` for an API key.
    login: Option<Login>,
    api_key: Option<KeyHash>,
    tenant: Option<Arc<Tenant>>,
}

impl Caller {
    /// The name of the account, `oidc:<user>` or `api-key:<name>`.
    pub fn name(&self) -> &str {
        &self.name
    }

    pub fn full_name(&self) -> String {
        full_name(self.tenant().map(|tenant| tenant.name().as_str()), &self.name)
    }

    /// The tenant to which the caller is confined. `None` for the operator.
    pub fn tenant(&self) -> Option<&Arc<Tenant>> {
        self.tenant.as_ref()
    }

    pub fn role(&self) -> Role {
        self.privileges.role()
    }

    pub fn privileges(&self) -> Privileges {
        self.privileges
    }

    /// `None` unless the caller has logged in with a password.
    pub fn account(&self) -> Option<&Account> {
        self.account.as_deref()
    }

    /// `None` unless the caller uses an API key.
    pub fn api_key(&self) -> Option<&KeyHash> {
        self.api_key.as_ref()
    }

    pub fn refresh_tokens(&self) -> RefreshTokens {
        let link = self.login.as_ref().and_then(|login| login.link);
        link.map_or(RefreshTokens::Reusable, |_| RefreshTokens::Rotating)
    }
}

impl Accounts {
    pub async fn login(
        &self,
        address: Option<IpAddr>,
        username: &str,
        password: &str,
        tokens: RefreshTokens,
    ) -> Result<PasswordLogin, LoginError> {
        let account = self.check_login(address, username, password).await?;
        self.note_password_strength(&account, password);
        let tokens = self.account_tokens(&account, LoginId::generate(), Link::first(tokens))?;
        Ok(PasswordLogin { tokens, has_generated_password: self.is_generated(&account, password) })
    }

    pub(super) async fn check_login(
        &self,
        address: Option<IpAddr>,
        username: &str,
        password: &str,
    ) -> Result<Arc<Account>, LoginError> {
        let limit = &self.login_limit;
        if !limit.begin_login(username, address, clock::steady_ms()) {
            return Err(LoginError::TooManyLogins);
        }
        let (lane, password) = (Lane::Administration, password.as_bytes());
        let Some(account) = self.account(username) else {
            self.security.passwords.pool().verify_unknown_user(lane, address, password).await?;
            return Err(LoginError::WrongPassword);
        };
        if !self
            .security
            .passwords
            .pool()
            .verify(lane, address, &account.password, password)
            .await?
        {
            return Err(LoginError::WrongPassword);
        }
        limit.login_succeeded(username, address);
        self.tenant_of(account.owner.as_ref())?;
        Ok(account)
    }

    fn tenant_of(&self, owner: Option<&Owner>) -> Result<Option<Arc<Tenant>>, LoginError> {
        let tenants = self.security.tenants();
        owner.map(|owner| owner.active(tenants).ok_or(LoginError::InactiveTenant)).transpose()
    }

    pub(super) fn account_tokens(
        &self,
        account: &Account,
        sid: LoginId,
        link: Option<Link>,
    ) -> Result<Tokens, ManageError> {
        let (config, key) = (&self.config, &self.signing_key);
        let login = Login {
            sub: account.username.clone(),
            role: account.role,
            revision: account.revision,
            refresh: false,
            sid,
            until_ms: self.end_of_new_tokens_ms(),
            oidc: false,
            link,
        };
        let token = key.sign(&login, config.token_ttl)?;
        let refresh_token = key.sign(&Login { refresh: true, ..login }, config.refresh_ttl)?;
        Ok(Tokens { token, refresh_token })
    }

    /// There is no refresh token, so a user whom the identity provider has disabled loses access
    /// when this token expires.
    pub(super) fn oidc_token(
        &self,
        sub: String,
        role: Role,
        revision: u64,
    ) -> Result<String, ManageError> {
        let (sid, until_ms) = (LoginId::generate(), self.end_of_new_tokens_ms());
        let login =
            Login { sub, role, revision, refresh: false, sid, until_ms, oidc: true, link: None };
        self.signing_key.sign(&login, self.config.token_ttl)
    }

    fn end_of_new_tokens_ms(&self) -> u64 {
        let config = &self.config;
        clock::wall_ms() + config.token_ttl.max(config.refresh_ttl).as_millis() as u64
    }

    /// How long a row about this login is needed.
    fn end_of_rows_ms(&self, login: &Login) -> u64 {
        login.until_ms.max(self.end_of_new_tokens_ms()) + LOGOUT_MARGIN_MS
    }

    /// Exchanges a valid refresh token for new tokens of the same login.
    pub async fn refresh(&self, token: &str) -> Result<Tokens, RefreshError> {
        let login = self.signing_key.verify::<Login>(token).filter(|login| login.refresh);
        let caller = login.and_then(|login| self.caller_of_login(login));
        let Some(Caller { account: Some(account), login: Some(login), .. }) = caller else {
            return Err(RefreshError::Invalid);
        };
        if let Some(link) = login.link {
            self.use_link(&login, link).await?;
        }
        let tokens = self.account_tokens(&account, login.sid, login.link.map(Link::next));
        tokens.map_err(|_| RefreshError::Invalid)
    }

    /// A failure of storage does not change the result, because administrators need their logins
    /// most during an outage.
    async fn use_link(&self, login: &Login, link: Link) -> Result<(), RefreshError> {
        let Login { sub: username, sid, .. } = login;
        if self.renewals.is_new(username, sid, link) {
            self.renewals.wait_for_turn(username).await;
        }
        // In this order, a row that arrives in between cannot hide a reuse.
        let is_new = self.renewals.is_new(username, sid, link);
        if self.renewals.is_replaced(username, sid, link) {
            if let Err(error) = self.end_login(login).await {
                tracing::warn!(username, %error, "cannot end a login whose token was copied");
            }
            return Err(RefreshError::Reused { username: username.clone() });
        }
        if !is_new {
            return Ok(());
        }
        let rows = self.renewals.rows(username, sid, link, self.end_of_rows_ms(login));
        if let Err(error) = self.security.writes.store(rows).await {
            tracing::warn!(username, %error, "cannot revoke the earlier refresh tokens of a login");
        }
        Ok(())
    }

    /// Returns the owner of a valid access token or API key, with the access that it has now.
    pub fn caller(&self, token: &str) -> Option<Caller> {
        let hash = KeyHash::of(token);
        if let Some((key, KeyAccess { privileges, .. })) = self.valid_api_key(&hash) {
            let name = format!("api-key:{}", key.name());
            let (api_key, tenant) = (Some(hash), self.tenant_of(key.owner.as_ref()).ok()?);
            return Some(Caller { name, privileges, account: None, login: None, api_key, tenant });
        }
        let login = self.signing_key.verify::<Login>(token);
        self.caller_of_login(login.filter(|login| !login.refresh)?)
    }

    /// `None`: the user has logged out, or the basis of the login has changed.
    fn caller_of_login(&self, login: Login) -> Option<Caller> {
        let (revision, account) = if login.oidc {
            (self.config.oidc.as_ref()?.revision(), None)
        } else {
            let account = self.account(&login.sub)?;
            (account.revision, Some(account))
        };
        let is_open = login.revision == revision && !self.logouts.contains(&login.sub, &login.sid);
        let tenant = self.tenant_of(account.as_ref().and_then(|it| it.owner.as_ref())).ok()?;
        is_open.then(|| Caller {
            name: login.sub.clone(),
            privileges: account.as_deref().map_or(login.role.into(), Account::privileges),
            account,
            login: Some(login),
            api_key: None,
            tenant,
        })
    }

    /// Revokes all access and refresh tokens of the caller's login, on all nodes.
    pub async fn logout(&self, caller: &Caller) -> Result<(), ManageError> {
        let Some(login) = &caller.login else {
            return Err(ManageError::Invalid(
                "an API key has no login; delete the key instead".into(),
            ));
        };
        self.end_login(login).await
    }

    async fn end_login(&self, login: &Login) -> Result<(), ManageError> {
        let until_ms = self.end_of_rows_ms(login);
        let _guard = self.writes.lock().await;
        self.security.writes.store(self.logouts.rows(&login.sub, &login.sid, until_ms)).await
    }
}
