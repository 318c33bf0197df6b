//! What a provider needs, besides the CONNECT, to decide about a client.

use super::witness::Witness;
use crate::credentials::identity::ConnectAttempt;
use crate::credentials::store::CredentialStore;
use crate::passwords::Passwords;

pub(crate) struct LoginContext<'a> {
    pub(crate) credentials: &'a CredentialStore,
    pub(crate) passwords: &'a Passwords,
    pub(crate) witness: &'a Witness<'a>,
    /// Only stored credentials with this realm are valid.
    pub(crate) realm: &'a str,
    /// The operator or a CA has chosen the client's tenant, rather than the client.
    pub(crate) has_assigned_tenant: bool,
    /// The listener admits the client if no provider knows its user name.
    pub(crate) accepts_unverified: bool,
}

impl LoginContext<'_> {
    /// Whose stored credentials a client can use, in this order. `None` stands for the operator.
    pub(crate) fn credential_owners<'a>(
        &self,
        attempt: &ConnectAttempt<'a>,
    ) -> impl Iterator<Item = Option<&'a str>> + use<'a> {
        credential_owners(attempt, self.has_assigned_tenant)
    }
}

pub(crate) fn credential_owners<'a>(
    attempt: &ConnectAttempt<'a>,
    has_assigned_tenant: bool,
) -> impl Iterator<Item = Option<&'a str>> + use<'a> {
    [attempt.tenant].into_iter().chain(has_assigned_tenant.then_some(None))
}
