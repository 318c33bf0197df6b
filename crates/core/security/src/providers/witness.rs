//! The source of the facts that only a client's secrets can establish.

use std::hash::Hash;
use std::sync::{Arc, LazyLock};

use parking_lot::Mutex;

use crate::credentials::credential::Credential;
use crate::credentials::identity::{ConnectAttempt, Identity};
use crate::passwords::Passwords;
use crate::passwords::hashing::Busy;

/// The decision of a provider.
#[derive(Debug)]
pub(crate) enum AuthOutcome {
    /// The client may connect. The second field is the stored credential that matched, if any.
    /// Later changes to that credential also apply to this connection.
    Success(Box<Identity>, Option<Arc<Credential>>),
    /// The client is rejected. No other provider is tried.
    Failure(String),
    /// The provider does not handle this client. The next provider is tried.
    Skipped(String),
    /// A service that the provider needs is unavailable. The next provider is tried. If none
    /// accepts or rejects the client, the client is told to try again later.
    Unavailable(String),
}

/// Identifies, within this process, a password hash or a configuration of a provider.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Check(u64);

impl Check {
    pub(crate) fn of(subject: impl Hash) -> Self {
        static HASHER: LazyLock<ahash::RandomState> = LazyLock::new(ahash::RandomState::new);
        Self(HASHER.hash_one(subject))
    }

    pub(crate) fn of_password(credential: &Credential) -> Self {
        Self::of(credential.password_hash())
    }
}

/// Stands in for a client whose password or token is not at hand.
pub(crate) trait Record: Sync {
    /// Asked only about credentials that have a password.
    fn has_password_of(&self, credential: &Credential) -> bool;

    /// The same for the password of a deleted credential.
    fn has_former_password(&self, holder: &Credential) -> bool {
        self.has_password_of(holder)
    }

    /// Asked only about providers that do not use stored credentials. `configuration` identifies the
    /// present one of the provider.
    fn answer_of(
        &self,
        provider: &str,
        configuration: Check,
        attempt: &ConnectAttempt<'_>,
    ) -> AuthOutcome;
}

pub(crate) enum Witness<'a> {
    /// The client is logging in: its password is hashed, and services are asked. The list collects
    /// these services, and the passwords that the client does not have.
    Client(Mutex<Vec<Check>>),
    /// Answers at once, and has no effects.
    Record(&'a dyn Record),
}

impl Witness<'_> {
    pub(crate) fn client() -> Self {
        Self::Client(Mutex::default())
    }

    pub(crate) fn into_checks(self) -> Box<[Check]> {
        match self {
            Self::Client(checks) => checks.into_inner().into(),
            Self::Record(_) => Box::default(),
        }
    }

    /// Whether a client of `own` also has the password of a deleted credential.
    pub(crate) async fn has_former_password(
        &self,
        passwords: &Passwords,
        attempt: &ConnectAttempt<'_>,
        holder: Arc<Credential>,
        own: &Arc<Credential>,
    ) -> Result<bool, Busy> {
        if let Self::Record(record) = self {
            return Ok(record.has_former_password(&holder));
        }
        let candidates = [holder, Arc::clone(own)];
        let first = self.first_with_password(passwords, attempt, &candidates).await?;
        Ok(first.is_none_or(|it| it.id != own.id))
    }

    /// Returns the first of `candidates` that has the client's password, or requires none.
    pub(crate) async fn first_with_password<'c>(
        &self,
        passwords: &Passwords,
        attempt: &ConnectAttempt<'_>,
        candidates: &'c [Arc<Credential>],
    ) -> Result<Option<&'c Arc<Credential>>, Busy> {
        match (self, attempt.password) {
            (Self::Record(record), _) => Ok(candidates
                .iter()
                .find(|it| it.password_hash().is_none() || record.has_password_of(it))),
            (Self::Client(_), None) => {
                Ok(candidates.iter().find(|it| it.password_hash().is_none()))
            }
            (Self::Client(checks), Some(password)) => {
                let found = passwords
                    .first_with_password(attempt.peer.address, candidates, password)
                    .await?;
                let is_earlier =
                    |it: &&Arc<Credential>| found.is_none_or(|found| found.id != it.id);
                let earlier = candidates.iter().take_while(is_earlier);
                checks.lock().extend(earlier.map(|it| Check::of_password(it)));
                Ok(found)
            }
        }
    }
}
