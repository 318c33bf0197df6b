//! Why a change or a start has failed.

use super::passwords::hashing::Busy;

/// Why an administrative request failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ManageError {
    #[error("not found")]
    NotFound,
    #[error("{0}")]
    Invalid(String),
    #[error("{0}")]
    Conflict(String),
    #[error("storage is unavailable")]
    Storage,
    #[error("too many requests; try again later")]
    Busy,
}

impl From<Busy> for ManageError {
    fn from(_: Busy) -> Self {
        ManageError::Busy
    }
}

impl From<ManageError> for SecurityError {
    fn from(error: ManageError) -> Self {
        Self(error.to_string())
    }
}

/// The security settings cannot be applied.
#[derive(Debug, thiserror::Error)]
#[error("security: {0}")]
pub struct SecurityError(pub(crate) String);
