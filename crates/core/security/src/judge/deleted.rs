//! Keeps the clients of a deleted credential from getting more access in another way.
//!
//! A deleted credential keeps its [`Place`] in the order in which a login tries credentials, and its
//! password. So a deletion concerns only the clients that would have stopped there on the way to their
//! present credential, or to anonymous access.
//!
//! It never concerns a client that a token or a service admits: operators delete credentials to move
//! clients to those.

use std::cmp::Reverse;
use std::sync::Arc;

use sluice_mqtt::ReasonCode;

use super::{Judge, Verdict};
use crate::credentials::credential::{Credential, CredentialKey};
use crate::credentials::deletions::Deletion;
use crate::credentials::identity::{AuthError, ConnectAttempt};
use crate::listeners::ListenerAccess;
use crate::passwords::hashing::Busy;
use crate::providers::witness::Witness;
use crate::providers::{ANONYMOUS, BASIC, X509};
use crate::tenants::logins::SEPARATOR;

const DELETED: &str = "the client's credential was deleted; create a new one to admit it again, or \
    clear the record of the deletion";

/// A credential with a lower place is tried earlier.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Place {
    /// The position of the matching common name in the client's chain.
    in_chain: usize,
    /// The position of the credential's owner among those whose credentials the client can use.
    owner: usize,
    /// The position of its key in [`CredentialKey::of_basic`]. For certificates: an exact common name
    /// has 0, and a regular expression 1.
    key: usize,
    /// Among regular expressions: the length, and then the time of creation.
    expression: (Reverse<usize>, u64),
}

impl Place {
    fn of_certificate(
        in_chain: usize,
        owner: usize,
        pattern: Option<&str>,
        created_ms: u64,
    ) -> Self {
        let expression = pattern.map(|it| (Reverse(it.chars().count()), created_ms));
        let key = usize::from(pattern.is_some());
        Self { in_chain, owner, key, expression: expression.unwrap_or_default() }
    }
}

/// One login, with only a tenant that the client or its listener names.
struct Search<'a> {
    judge: &'a Judge,
    listener: &'a ListenerAccess,
    attempt: ConnectAttempt<'a>,
    /// The tenant that the client is about to enter.
    tenant: Option<&'a str>,
}

impl Judge {
    pub(super) async fn check_deleted(
        &self,
        listener: &ListenerAccess,
        attempt: &ConnectAttempt<'_>,
        verdict: &Verdict,
        witness: &Witness<'_>,
    ) -> Result<(), AuthError> {
        if self.credentials.deletions().is_empty() {
            return Ok(());
        }
        let search = Search { judge: self, listener, attempt: *attempt, tenant: verdict.tenant() };
        let own = verdict.credential.as_ref().filter(|_| verdict.provider != ANONYMOUS);
        let passed = match (verdict.provider, own) {
            (X509, Some(own)) => search.passed_by_certificate(own),
            (BASIC | ANONYMOUS, _) => search.passed_by_names(own.map(Arc::as_ref)),
            _ => return Ok(()),
        };
        for deleted in passed {
            if deleted.permits(
                verdict.tenant(),
                own.map(Arc::as_ref),
                verdict.credential.as_deref(),
            ) {
                continue;
            }
            // Another password has always led on to the next credential.
            if let Some((holder, own)) = deleted.password_holder().zip(own) {
                let is_former = witness.has_former_password(&self.passwords, attempt, holder, own);
                if !is_former.await.map_err(|Busy| AuthError::busy())? {
                    continue;
                }
            }
            return Err(match attempt.username.filter(|name| !name.is_empty()) {
                Some(_) => AuthError::new(ReasonCode::BadUserNameOrPassword, DELETED),
                None => AuthError::denied(DELETED),
            });
        }
        Ok(())
    }
}

impl Search<'_> {
    /// [`Place::owner`], or `None` if the client cannot use such a credential.
    fn rank_of(&self, owner: Option<&str>, needs_named_tenant: bool) -> Option<usize> {
        match self.attempt.tenant {
            Some(_) => self.listener.credential_owners(&self.attempt).position(|it| it == owner),
            None => (!needs_named_tenant || owner == self.tenant).then_some(0),
        }
    }

    fn passed_by_certificate(&self, own: &Credential) -> Vec<Arc<Deletion>> {
        let (credentials, realm) = (&self.judge.credentials, &self.listener.realm);
        let mut passed = Vec::new();
        let names = self.attempt.peer.certificate.iter().flat_map(|it| &it.common_names);
        for (in_chain, cn) in names.enumerate() {
            let found = credentials.find_by_cn(own.tenant(), false, realm, cn);
            let end = found.filter(|it| it.id == own.id).map(|_| {
                let owner = self.rank_of(own.tenant(), false).unwrap_or_default();
                Place::of_certificate(in_chain, owner, own.cn_expression(), own.created_ms)
            });
            for deleted in credentials.deletions().of_cn(realm, cn) {
                let owner = self.rank_of(deleted.tenant(), deleted.needs_named_tenant);
                let place = owner.map(|owner| {
                    Place::of_certificate(in_chain, owner, deleted.pattern(), deleted.created_ms)
                });
                if place.is_some_and(|place| end.is_none_or(|end| place < end)) {
                    passed.push(deleted);
                }
            }
            if end.is_some() {
                break;
            }
        }
        passed
    }

    fn passed_by_names(&self, own: Option<&Credential>) -> Vec<Arc<Deletion>> {
        if !self.listener.checks_tenant_passwords(&self.judge.providers) {
            return Vec::new();
        }
        let mut passed = self.passed_keys(own);
        // The prefix of a deleted tenant has stayed in the user name.
        if let Some((tenant, name)) = self.attempt.username.and_then(|it| it.split_once(SEPARATOR))
            && self.attempt.tenant.is_none()
            && own.is_none_or(|own| matches!(own.key(), CredentialKey::ClientId(_)))
        {
            let attempt =
                ConnectAttempt { tenant: Some(tenant), username: Some(name), ..self.attempt };
            passed.extend(Search { attempt, ..*self }.passed_keys(None));
        }
        // Without the provider, nobody has used the operator's credentials.
        passed
            .retain(|it| it.tenant().is_some() || self.listener.asks(&self.judge.providers, BASIC));
        passed
    }

    fn passed_keys(&self, own: Option<&Credential>) -> Vec<Arc<Deletion>> {
        let (credentials, realm) = (&self.judge.credentials, &self.listener.realm);
        let keys = CredentialKey::of_basic(self.attempt.client_id, self.attempt.username);
        let place = |owner, key| Some(Place { owner: owner?, key, ..Place::default() });
        let end = match own {
            Some(own) => {
                let key = keys.iter().position(|key| *key == own.key());
                key.and_then(|key| place(self.rank_of(own.tenant(), false), key))
            }
            // Without the provider, the clients of the operator's credentials are anonymous.
            None => {
                let key = keys.iter().position(|key| credentials.find(None, realm, key).is_some());
                key.and_then(|key| place(self.rank_of(None, false), key))
            }
        };
        let mut passed = Vec::new();
        for (position, key) in keys.iter().enumerate() {
            // A client ID leads into a tenant only if the client has no user name.
            let leads_to_no_tenant = matches!(key, CredentialKey::ClientId(_))
                && self.attempt.username.is_some_and(|name| !name.is_empty());
            for deleted in credentials.deletions().of_key(realm, key) {
                let is_hidden = deleted.needs_named_tenant
                    || (leads_to_no_tenant && deleted.tenant().is_some());
                let place = place(self.rank_of(deleted.tenant(), is_hidden), position);
                if place.is_some_and(|place| end.is_none_or(|end| place < end)) {
                    passed.push(deleted);
                }
            }
        }
        passed
    }
}
