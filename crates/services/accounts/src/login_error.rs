//! Why a login fails.

use sluice_security::{Busy, ManageError};

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LoginError {
    #[error("wrong user name or password")]
    WrongPassword,
    #[error("too many failed logins; try again in a minute")]
    TooManyLogins,
    #[error("the tenant of this account is suspended or deleted")]
    InactiveTenant,
    #[error(transparent)]
    Other(#[from] ManageError),
}

impl From<Busy> for LoginError {
    fn from(busy: Busy) -> Self {
        Self::Other(busy.into())
    }
}
