//! Login by OpenID Connect: the authorization code flow with PKCE.
//!
//! The secrets of a login in progress are in a signed *attempt*, which the console or `sluice ctl`
//! keeps. So any node can finish the login, and a code is useless to anyone who lacks the attempt.

mod claims;
mod config;
mod error;
mod provider;
mod roles;
mod token_response;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use oauth2::{CsrfToken, PkceCodeChallenge, PkceCodeVerifier};
use serde::{Deserialize, Serialize};
use sluice_security::ManageError;
use sluice_telemetry::clock;
use tokio::sync::{Notify, OnceCell, Semaphore, SemaphorePermit};

use self::provider::Provider;
use super::account::Role;
use super::login_error::LoginError;
use super::tokens::Content;
use crate::Accounts;

pub use self::config::OidcConfig;
pub use self::error::OidcError;

/// How long a user may take to log in at the provider.
const ATTEMPT_TTL: Duration = Duration::from_mins(10);
/// Logins that wait for the provider. Further ones are refused, so that a slow provider cannot
/// occupy the HTTP server.
const CONCURRENT_LOGINS: usize = 16;
/// Failed logins are counted as if they were for an account with this name.
const LIMITED_AS: &str = "oidc:";
/// If the state begins with this, the console shows the code instead of redeeming it.
const TERMINAL_STATE_PREFIX: &str = "ctl~";

#[derive(Serialize, Deserialize)]
struct Attempt {
    state: String,
    nonce: String,
    verifier: PkceCodeVerifier,
}

impl Content for Attempt {
    const ISSUER: &'static str = "sluice/oidc-attempt";
}

/// A login that has begun.
pub struct OidcRedirect {
    /// The provider's login page.
    pub url: String,
    pub attempt: String,
}

/// A successful login.
pub struct OidcLogin {
    pub username: String,
    /// The provider's permanent ID for the user.
    pub subject: String,
    pub role: Role,
    pub token: String,
}

pub(super) struct Oidc {
    config: OidcConfig,
    /// Discovered at the first login, so that the broker starts without the provider.
    provider: OnceCell<Provider>,
    discovered: Notify,
    permits: Semaphore,
}

impl Oidc {
    pub(super) fn new(config: OidcConfig) -> Self {
        let permits = Semaphore::new(CONCURRENT_LOGINS);
        Self { config, provider: OnceCell::new(), discovered: Notify::new(), permits }
    }

    pub(super) async fn refresh_keys(self: Arc<Self>) {
        self.discovered.notified().await;
        if let Some(provider) = self.provider.get() {
            provider.refresh_keys().await;
        }
    }

    async fn provider(&self) -> Result<(&Provider, SemaphorePermit<'_>), OidcError> {
        let permit = self.permits.try_acquire().map_err(|_| ManageError::Busy)?;
        let provider = self.provider.get_or_try_init(|| Provider::discover(&self.config)).await;
        let provider =
            provider.map_err(|error| OidcError::Provider(format!("discovery: {error}")))?;
        self.discovered.notify_one();
        Ok((provider, permit))
    }
}

impl Accounts {
    pub fn has_oidc(&self) -> bool {
        self.oidc.is_some()
    }

    fn oidc(&self) -> Result<&Oidc, OidcError> {
        self.oidc.as_deref().ok_or(OidcError::NotConfigured)
    }

    /// `is_for_terminal`: the user will copy the code from the browser to `sluice ctl`.
    pub async fn begin_oidc_login(&self, is_for_terminal: bool) -> Result<OidcRedirect, OidcError> {
        let (provider, _permit) = self.oidc()?.provider().await?;
        let prefix = if is_for_terminal { TERMINAL_STATE_PREFIX } else { "" };
        let state = format!("{prefix}{}", CsrfToken::new_random().secret());
        let nonce = CsrfToken::new_random().into_secret();
        let (challenge, verifier) = PkceCodeChallenge::new_random_sha256();
        let url = provider.login_url(&state, &nonce, challenge);
        let attempt = self.signing_key.sign(&Attempt { state, nonce, verifier }, ATTEMPT_TTL)?;
        Ok(OidcRedirect { url, attempt })
    }

    /// The provider has sent the user back with `state` and `code`.
    pub async fn finish_oidc_login(
        &self,
        address: Option<IpAddr>,
        attempt: &str,
        state: &str,
        code: &str,
    ) -> Result<OidcLogin, OidcError> {
        let oidc = self.oidc()?;
        let limit = &self.login_limit;
        if !limit.begin_login(LIMITED_AS, address, clock::steady_ms()) {
            return Err(LoginError::TooManyLogins.into());
        }
        let attempt = self.signing_key.verify::<Attempt>(attempt);
        let Some(attempt) = attempt.filter(|attempt| attempt.state == state) else {
            return Err(OidcError::Refused(
                "this login has expired or began elsewhere; try again".into(),
            ));
        };
        let (provider, _permit) = oidc.provider().await?;
        let claims = provider.redeem(code, attempt.verifier, &attempt.nonce).await?;
        let username = claims.username(&oidc.config);
        let role = match roles::role(&claims, &oidc.config) {
            Ok(role) => role,
            Err(reason) => return Err(OidcError::NoRole { username, reason }),
        };
        limit.login_succeeded(LIMITED_AS, address);
        let token = self.oidc_token(username.clone(), role, oidc.config.revision())?;
        Ok(OidcLogin { username, subject: claims.subject().to_owned(), role, token })
    }
}
