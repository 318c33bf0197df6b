//! Accounts with a password.

use serde::{Deserialize, Serialize};
use sluice_security::{ManageError, random};

use super::owner::Owner;

/// Length of an account's user name. Longer ones are refused.
pub(super) const USERNAME_BYTES: usize = 1024;

/// The permissions of an account.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum Role {
    /// Full access.
    Administrator,
    /// Read access, except to accounts, backups and settings that may contain secrets. Viewers can
    /// change only their own password.
    Viewer,
}

/// A role, and what is granted beyond it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Privileges {
    role: Role,
    read_history: bool,
}

impl Privileges {
    pub fn new(role: Role, read_history: bool) -> Self {
        Self { role, read_history: read_history && role == Role::Viewer }
    }

    pub fn role(self) -> Role {
        self.role
    }

    /// Whether the payloads of past messages may be read. Administrators need no grant.
    pub fn may_read_history(self) -> bool {
        self.read_history || self.role == Role::Administrator
    }

    /// The access that both have.
    #[must_use]
    pub fn limited_to(self, other: Self) -> Self {
        let role = if other.role == Role::Viewer { Role::Viewer } else { self.role };
        Self::new(role, self.may_read_history() && other.may_read_history())
    }

    pub(super) fn has_history_grant(self) -> bool {
        self.read_history
    }
}

impl From<Role> for Privileges {
    fn from(role: Role) -> Self {
        Self::new(role, false)
    }
}

impl std::fmt::Display for Privileges {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let grant = if self.read_history { ", may read past payloads" } else { "" };
        write!(f, "{:?}{grant}", self.role)
    }
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Account {
    pub username: String,
    /// The password hash.
    pub(super) password: String,
    /// False if Sluice has generated the password, or an earlier release has stored it.
    #[serde(default)]
    pub(super) has_chosen_password: bool,
    pub role: Role,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    read_history: bool,
    pub created_ms: u64,
    /// A random number that changes whenever the account is saved, which invalidates older tokens.
    pub(super) revision: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) owner: Option<Owner>,
}

impl std::fmt::Debug for Account {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Account({:?}, {:?})", self.username, self.role)
    }
}

impl Account {
    pub(super) fn new(
        username: &str,
        hash: String,
        has_chosen_password: bool,
        privileges: Privileges,
        created_ms: u64,
        owner: Option<Owner>,
    ) -> Self {
        let revision = u64::from_le_bytes(random());
        let (username, Privileges { role, read_history }) = (username.to_owned(), privileges);
        Self {
            username,
            password: hash,
            has_chosen_password,
            role,
            read_history,
            created_ms,
            revision,
            owner,
        }
    }

    /// `None` for an account of the operator.
    pub fn tenant(&self) -> Option<&str> {
        self.owner.as_ref().map(Owner::name)
    }

    pub fn privileges(&self) -> Privileges {
        Privileges::new(self.role, self.read_history)
    }
}

/// Returns the user name as an account stores it.
pub fn check_account_name(username: &str) -> Result<&str, ManageError> {
    let username = username.trim();
    let is_too_long = username.len() > USERNAME_BYTES;
    if username.is_empty() || is_too_long || username.contains(char::is_control) {
        let text = "the user name is empty, too long, or contains control characters";
        return Err(ManageError::Invalid(text.into()));
    }
    Ok(username)
}
