//! The settings of accounts and their tokens.

use std::sync::Arc;
use std::time::Duration;

use super::oidc::OidcConfig;

#[derive(Clone, PartialEq, Eq)]
pub struct AccountsConfig {
    /// The user name of the first administrator.
    pub username: Arc<str>,
    /// The password of the first administrator. `None`: it is generated at the first start.
    pub password: Option<Arc<str>>,
    /// The key that signs tokens. `None`: one is generated at the first start.
    pub signing_key: Option<Arc<[u8]>>,
    pub token_ttl: Duration,
    pub refresh_ttl: Duration,
    /// `None`: there is no login by OpenID Connect.
    pub oidc: Option<OidcConfig>,
}

impl std::fmt::Debug for AccountsConfig {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("AccountsConfig").field("username", &self.username).finish_non_exhaustive()
    }
}
