//! Finds the credential of a SCRAM login. `admission/` runs the exchange.

use std::sync::Arc;

use sluice_mqtt::ReasonCode;

use super::{Judge, Verdict};
use crate::credentials::credential::{Credential, CredentialKey, ScramHash};
use crate::credentials::identity::{
    AuthError, ConnectAttempt, Identity, ScramLogin, owner_of_user,
};
use crate::providers::SCRAM;
use crate::providers::witness::Witness;

pub(crate) fn unsupported_method() -> AuthError {
    let detail = "the authentication method is not supported";
    AuthError::new(ReasonCode::BadAuthenticationMethod, detail)
}

impl Judge {
    /// The attempt with the user name of CONNECT, and with the one that logs in. With SCRAM, they can
    /// differ, and either can name the tenant.
    pub(crate) fn names<'a>(
        &'a self,
        attempt: &ConnectAttempt<'a>,
        scram: Option<&'a ScramLogin>,
    ) -> [ConnectAttempt<'a>; 2] {
        let connect = self.memberships.with_named_tenant(attempt);
        let Some(ScramLogin { username, .. }) = scram else { return [connect; 2] };
        let login = ConnectAttempt { username: Some(username), ..connect };
        let login = self.memberships.with_named_tenant(&login);
        [ConnectAttempt { tenant: connect.tenant.or(login.tenant), ..connect }, login]
    }

    /// The credential whose password the client has to prove. The attempts are from [`Self::names`].
    pub(crate) fn scram_credential(
        &self,
        [connect, login]: [&ConnectAttempt<'_>; 2],
        hash: ScramHash,
    ) -> Result<Option<Arc<Credential>>, AuthError> {
        let listener = self.config.listener(&login.peer.listener);
        if !listener.asks(&self.providers, SCRAM) {
            return Err(unsupported_method());
        }
        self.check_before_login(login)?;
        self.check_before_login(connect)?;
        if connect.tenant != login.tenant {
            return Err(AuthError::denied("SCRAM: the two user names have different tenants"));
        }
        let key =
            CredentialKey::Scram(login.username.unwrap_or_default().into(), hash.name().into());
        if login.tenant.is_none() {
            return self.memberships.unambiguous_credential(&listener.realm, &[key]);
        }
        let mut owners = listener.credential_owners(login);
        Ok(owners.find_map(|owner| self.credentials.find(owner, &listener.realm, &key)))
    }

    /// The exchange has ended, so the witness is a record of it.
    pub(super) fn identify_by_scram(
        &self,
        [connect, login]: [&ConnectAttempt<'_>; 2],
        scram: &ScramLogin,
        witness: &Witness<'_>,
    ) -> Result<Verdict, AuthError> {
        let credential = self
            .scram_credential([connect, login], scram.hash)?
            .filter(|it| matches!(witness, Witness::Record(record) if record.has_password_of(it)))
            .ok_or_else(|| AuthError::denied("SCRAM: no credential has this name and password"))?;
        let identity = Identity {
            client_type: credential.client_type,
            is_username_verified: true,
            owner: login.username.map(owner_of_user),
            ..Identity::from_attempt(login)
        };
        Ok(Verdict::new(SCRAM, identity, Some(credential)))
    }
}
