//! The provider's answer to an authorization code.

use std::time::Duration;

use oauth2::basic::BasicTokenType;
use oauth2::{AccessToken, RefreshToken, Scope, TokenResponse};
use serde::{Deserialize, Serialize};

/// Has only the fields that Sluice uses, because providers deviate from the standard in the others.
/// For example, some endpoints of Entra ID send `expires_in` as text.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Tokens {
    pub(super) id_token: String,
    /// Empty if the provider has sent none.
    #[serde(default = "no_token")]
    pub(super) access_token: AccessToken,
}

fn no_token() -> AccessToken {
    AccessToken::new(String::new())
}

impl TokenResponse for Tokens {
    type TokenType = BasicTokenType;

    fn access_token(&self) -> &AccessToken {
        &self.access_token
    }

    fn token_type(&self) -> &BasicTokenType {
        &BasicTokenType::Bearer
    }

    fn expires_in(&self) -> Option<Duration> {
        None
    }

    fn refresh_token(&self) -> Option<&RefreshToken> {
        None
    }

    fn scopes(&self) -> Option<&Vec<Scope>> {
        None
    }
}
