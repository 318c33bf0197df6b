//! One `topic` or `pattern` line of an ACL file.

use sluice_security::Operation;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Permission {
    Deny,
    Allow(Operation),
    /// go-auth's `subscribe`, which does not allow receiving.
    OnlySubscribe,
}

#[derive(Clone, Debug)]
pub(super) struct AclEntry {
    pub(super) permission: Permission,
    pub(super) filter: String,
}

impl AclEntry {
    /// Replaces `%c` before `%u`, so that a `%c` in the user name is left unchanged.
    pub(super) fn filled(&self, username: &str) -> Self {
        Self { filter: self.filter.replace("%c", "${clientId}").replace("%u", username), ..*self }
    }
}
