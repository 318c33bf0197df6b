//! What a connection keeps of its login, so that it can be judged again. It contains no secret.

use super::{Judge, Verdict};
use crate::credentials::changes::Changes;
use crate::credentials::credential::{Credential, CredentialValue};
use crate::credentials::identity::{
    AuthError, ConnectAttempt, Grant, Identity, PeerIdentity, ScramLogin,
};
use crate::providers::witness::{Check, Record};
use crate::providers::{ANONYMOUS, AuthOutcome};

/// What a client has presented at its login, and which checks it went through.
#[derive(Debug)]
pub struct Evidence {
    pub(crate) peer: PeerIdentity,
    /// That of the CONNECT, with any prefix.
    pub(crate) username: Option<Box<str>>,
    pub(crate) has_password: bool,
    pub(crate) scram: Option<Box<ScramLogin>>,
    /// The services that were asked, and the passwords that the client does not have.
    pub(crate) checks: Box<[Check]>,
}

impl Evidence {
    pub(crate) fn new(attempt: &ConnectAttempt<'_>, checks: Box<[Check]>) -> Self {
        Self {
            peer: attempt.peer.clone(),
            username: attempt.username.map(Box::from),
            has_password: attempt.password.is_some(),
            scram: None,
            checks,
        }
    }

    pub(crate) fn attempt<'a>(&'a self, client_id: &'a str) -> ConnectAttempt<'a> {
        let (username, password) = (self.username.as_deref(), self.has_password.then_some(&[][..]));
        ConnectAttempt { client_id, username, password, peer: &self.peer, tenant: None }
    }

    /// Whether the changes can affect this login. This is far cheaper than [`Judge::confirm`].
    pub fn depends_on(&self, changes: &Changes, own_id: &str, grant: Option<&Grant>) -> bool {
        let scram = self.scram.as_ref().map(|it| it.username.as_str());
        let names =
            [Some(own_id), self.username.as_deref(), grant.and_then(Grant::username), scram];
        names.into_iter().flatten().any(|name| changes.concern_name(name))
            || self.peer.certificate.as_ref().is_some_and(|it| changes.concern_certificate(it))
    }
}

/// Where the evidence is silent, it answers so that the client has to log in again.
struct Connection<'a> {
    evidence: &'a Evidence,
    grant: Option<&'a Grant>,
}

impl Record for Connection<'_> {
    fn has_password_of(&self, credential: &Credential) -> bool {
        let Evidence { has_password, scram, checks, .. } = self.evidence;
        (*has_password || scram.is_some()) && !checks.contains(&Check::of_password(credential))
    }

    fn answer_of(
        &self,
        provider: &str,
        configuration: Check,
        attempt: &ConnectAttempt<'_>,
    ) -> AuthOutcome {
        if !self.evidence.checks.contains(&configuration) {
            return AuthOutcome::Failure("it was enabled or configured after this login".into());
        }
        let Some(grant) = self.grant.filter(|grant| grant.provider() == provider) else {
            return AuthOutcome::Skipped("it did not know the client".into());
        };
        let owner = grant.owner().and_then(|it| grant.membership().mount.own_client_id(it));
        let identity = Identity {
            username: grant.username().map(str::to_owned),
            owner: owner.map(str::to_owned),
            tenant: grant.tenant_name().map(str::to_owned),
            ..Identity::from_attempt(attempt)
        };
        AuthOutcome::Success(Box::new(identity), None)
    }
}

impl Judge {
    /// Fails unless a new login of this client would get the same grant. The credential store keeps
    /// the rules of a grant up to date, so they are not compared.
    pub fn confirm(
        &self,
        own_id: &str,
        evidence: &Evidence,
        grant: Option<&Grant>,
    ) -> Result<(), AuthError> {
        let (attempt, record) = (evidence.attempt(own_id), Connection { evidence, grant });
        let verdict = self.decide_by(&attempt, evidence.scram.as_deref(), &record)?;
        match is_same(&verdict, grant) {
            true => Ok(()),
            false => Err(AuthError::denied("another credential or provider decides about it now")),
        }
    }
}

fn is_same(verdict: &Verdict, grant: Option<&Grant>) -> bool {
    let credential = grant.and_then(|grant| grant.credential.lock().clone());
    verdict.provider == grant.map_or(ANONYMOUS, Grant::provider)
        && verdict.tenant() == grant.and_then(Grant::tenant_name)
        && match (&verdict.credential, &credential) {
            (Some(now), Some(then)) => {
                now == then || now.keeps_connections_of(then) || is_twin(now, then)
            }
            (now, then) => now.is_none() && then.is_none(),
        }
}

/// Whether both credentials give the same access, as while a password is replaced. It then does not
/// matter whether the client also has the password of the newer one.
fn is_twin(now: &Credential, then: &Credential) -> bool {
    let (CredentialValue::Basic(a), CredentialValue::Basic(b)) = (&now.value, &then.value) else {
        return false;
    };
    now.id != then.id
        && (now.client_type, now.tenant()) == (then.client_type, then.tenant())
        && (&a.username, &a.rules) == (&b.username, &b.rules)
}
