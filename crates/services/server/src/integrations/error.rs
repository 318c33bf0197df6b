//! The errors of integrations, and the delay before the next attempt.

use std::time::Duration;

use sluice_integrations::FieldError;
use sluice_storage::StorageError;

/// The delay before restarting an integration that has failed, for example because storage was
/// unavailable.
pub(super) const RESTART_DELAY: Duration = Duration::from_secs(1);

#[derive(Debug, thiserror::Error)]
pub enum IntegrationError {
    #[error("{}", describe(.0))]
    Invalid(Vec<FieldError>),
    #[error("integration not found")]
    NotFound,
    /// The change needs a confirmation. Contains the result of `Integrations::discards`.
    #[error("{0}; wait until they are sent, or confirm with the option `discard`")]
    WouldDiscard(String),
    #[error("{0}")]
    Storage(#[from] StorageError),
}

fn describe(errors: &[FieldError]) -> String {
    let texts = errors.iter().map(|error| format!("{}: {}", error.field, error.reason));
    texts.collect::<Vec<_>>().join("; ")
}

pub(super) fn invalid(field: &str, reason: impl Into<String>) -> IntegrationError {
    let error = FieldError { field: field.to_owned(), reason: reason.into() };
    IntegrationError::Invalid(vec![error])
}
