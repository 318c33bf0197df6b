//! Why a login by OpenID Connect fails.

use sluice_security::ManageError;

use crate::login_error::LoginError;

#[derive(Debug, thiserror::Error)]
pub enum OidcError {
    #[error("single sign-on is not configured (security.oidc.issuer)")]
    NotConfigured,
    /// The provider is unreachable, or its response is unusable.
    #[error("cannot use the identity provider: {0}")]
    Provider(String),
    /// The user's identity is not proven.
    #[error("{0}")]
    Refused(String),
    #[error("the user {username} has no role in Sluice: {reason}")]
    NoRole { username: String, reason: String },
    #[error(transparent)]
    Other(#[from] LoginError),
}

impl From<ManageError> for OidcError {
    fn from(error: ManageError) -> Self {
        Self::Other(error.into())
    }
}
