//! The one function that decides a login: [`Judge::decide`].
//!
//! It reads only the present state: blocks, providers, credentials, tenants and trusted certificates.
//! Whatever depends on the client's secrets, it learns from a [`Witness`]. At CONNECT, that is the
//! client. Afterwards it is a [`Record`], so the same function also judges everything that relies on
//! an earlier login:
//!
//! | subject | record | judged |
//! |---|---|---|
//! | a connection | [`Evidence`](evidence::Evidence) | after each change that may concern it |
//! | a Will or a delayed message | `Sender` | when it is due |
//! | an administrator's question | `Assumption` | on request |

mod anonymous;
mod deleted;
pub(crate) mod evidence;
mod reserved;
pub(crate) mod scram;

use std::collections::HashMap;
use std::sync::Arc;

use futures_util::FutureExt;
use parking_lot::RwLock;
use sluice_mqtt::ReasonCode;
use sluice_tls::Standing;

use super::blocks::Blocks;
use super::config::Config;
use super::credentials::credential::Credential;
use super::credentials::identity::{
    AuthError, Cause, ConnectAttempt, Identity, Membership, PeerIdentity, ScramLogin,
};
use super::credentials::store::CredentialStore;
use super::listeners::ListenerAccess;
use super::passwords::Passwords;
use super::passwords::hashing::Busy;
use super::providers::selection::ProviderSelection;
use super::providers::witness::{Record, Witness};
use super::providers::{AuthOutcome, BASIC, basic, database};
use super::tenants::Memberships;

/// The access that a client gets.
pub(crate) struct Verdict {
    pub(crate) provider: &'static str,
    pub(crate) identity: Identity,
    /// The stored credential whose rules apply.
    pub(crate) credential: Option<Arc<Credential>>,
    pub(crate) membership: Membership,
}

impl Verdict {
    /// Its membership is still to be decided.
    fn new(
        provider: &'static str,
        identity: Identity,
        credential: Option<Arc<Credential>>,
    ) -> Self {
        let tenant = match &credential {
            Some(credential) => credential.tenant().map(str::to_owned),
            None => identity.tenant,
        };
        let identity = Identity { tenant, ..identity };
        Self { provider, identity, credential, membership: Membership::default() }
    }

    pub(crate) fn tenant(&self) -> Option<&str> {
        self.membership.mount.tenant_name()
    }
}

/// Why no provider has accepted a client.
#[derive(Default)]
struct Objections {
    details: Vec<String>,
    is_rejected: bool,
    is_unavailable: bool,
    spared_a_hash: bool,
}

/// Decides which access a client has.
pub struct Judge {
    config: Arc<Config>,
    memberships: Arc<Memberships>,
    credentials: Arc<CredentialStore>,
    passwords: Arc<Passwords>,
    providers: Arc<ProviderSelection>,
    blocks: Arc<Blocks>,
    /// By the name of each listener that asks for client certificates.
    certificates: RwLock<HashMap<String, Standing>>,
}

impl Judge {
    pub(crate) fn new(
        config: Arc<Config>,
        memberships: Arc<Memberships>,
        credentials: Arc<CredentialStore>,
        passwords: Arc<Passwords>,
        providers: Arc<ProviderSelection>,
        blocks: Arc<Blocks>,
    ) -> Self {
        let certificates = RwLock::default();
        Self { config, memberships, credentials, passwords, providers, blocks, certificates }
    }

    /// Tells which client certificates a listener trusts from now on.
    pub fn set_trust(&self, listener: &str, standing: Standing) {
        let mut all = self.certificates.write();
        if all.get(listener) != Some(&standing) {
            all.insert(listener.to_owned(), standing);
            self.credentials.changes().add_certificates();
        }
    }

    /// `attempt` has the names as the client has sent them. `scram` is its exchange, if it has one.
    pub(crate) async fn decide(
        &self,
        attempt: &ConnectAttempt<'_>,
        scram: Option<&ScramLogin>,
        witness: &Witness<'_>,
    ) -> Result<Verdict, AuthError> {
        let listener = self.config.listener(&attempt.peer.listener);
        let [connect, named] = &self.names(attempt, scram);
        let deciding = match scram {
            Some(_) => None,
            None => self.memberships.deciding_credential(named)?,
        };
        let tenant = named.tenant.or_else(|| deciding.as_ref()?.tenant());
        let attempt = &ConnectAttempt { tenant, ..*named };
        let decided = async {
            self.check_certificate(attempt.peer)?;
            let identified = match scram {
                Some(scram) => self.identify_by_scram([connect, named], scram, witness),
                None => {
                    self.check_before_login(attempt)?;
                    self.identify(listener, attempt, witness).await
                }
            };
            let verdict = identified.and_then(|verdict| self.place(attempt, verdict));
            self.check_blocks(attempt, connect.username, verdict.as_ref().ok())?;
            let verdict = verdict?;
            self.check_deleted(listener, named, &verdict, witness).await?;
            self.check_reserved(listener, attempt, &verdict)?;
            if verdict.membership.tenant.as_ref().is_some_and(|tenant| !tenant.is_active()) {
                let error = AuthError::denied("the tenant is suspended").because(Cause::Suspended);
                return Err(self.memberships.attribute(error, verdict.tenant()));
            }
            Ok(verdict)
        };
        decided.await.map_err(|error| self.memberships.attribute(error, tenant))
    }

    /// Like [`Self::decide`], which never waits for a record.
    pub(crate) fn decide_by(
        &self,
        attempt: &ConnectAttempt<'_>,
        scram: Option<&ScramLogin>,
        record: &dyn Record,
    ) -> Result<Verdict, AuthError> {
        let witness = Witness::Record(record);
        self.decide(attempt, scram, &witness)
            .now_or_never()
            .unwrap_or_else(|| Err(AuthError::busy()))
    }

    fn check_certificate(&self, peer: &PeerIdentity) -> Result<(), AuthError> {
        let Some(certificate) = &peer.certificate else { return Ok(()) };
        match self.certificates.read().get(peer.listener.name()) {
            Some(standing) if standing.revokes(&certificate.lineage) => {
                Err(AuthError::denied("the client's certificate is revoked"))
            }
            Some(standing) if !standing.trusts_root_of(&certificate.lineage) => {
                Err(AuthError::denied("the client's certificate is no longer trusted"))
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Spares the providers a client that is certain to be refused.
    fn check_before_login(&self, attempt: &ConnectAttempt<'_>) -> Result<(), AuthError> {
        // Equal names in a tenant are not blocked, and the login may yet lead into one.
        let is_certain = attempt.tenant.is_some() || !self.memberships.has_tenants();
        let client_id = self.memberships.global_id(attempt);
        match self.blocks.block_of(client_id.as_str(), attempt.username, attempt.peer.address) {
            Some(block) if is_certain || block.is_of_address() => {
                Err(AuthError::blocked(&block.value))
            }
            Some(_) | None => self.memberships.check_named_tenant(attempt),
        }
    }

    /// The login can add a tenant and a user name to those of the CONNECT.
    fn check_blocks(
        &self,
        attempt: &ConnectAttempt<'_>,
        connect_username: Option<&str>,
        verdict: Option<&Verdict>,
    ) -> Result<(), AuthError> {
        let tenant = verdict.map_or(attempt.tenant, Verdict::tenant);
        let client_id = self.memberships.global_id(&ConnectAttempt { tenant, ..*attempt });
        let username = verdict.map_or(attempt.username, |it| it.identity.username.as_deref());
        let block_of = |name| self.blocks.block_of(client_id.as_str(), name, attempt.peer.address);
        let from_database = verdict.filter(|it| it.provider == database::NAME);
        let block = block_of(username)
            .or_else(|| (connect_username != username).then(|| block_of(connect_username))?)
            .or_else(|| {
                self.blocks.block_of_database_user(&from_database?.membership.mount, username)
            });
        match block {
            Some(block) => {
                Err(self.memberships.attribute(AuthError::blocked(&block.value), tenant))
            }
            None => Ok(()),
        }
    }

    fn place(&self, attempt: &ConnectAttempt<'_>, verdict: Verdict) -> Result<Verdict, AuthError> {
        match self.memberships.membership(attempt, &verdict.identity) {
            Ok(membership) => Ok(Verdict { membership, ..verdict }),
            Err(error) => {
                Err(self.memberships.attribute(error, verdict.identity.tenant.as_deref()))
            }
        }
    }

    /// Asks the providers in order. The settings for anonymous access apply if none is enabled, or
    /// if none accepts or rejects the client.
    async fn identify(
        &self,
        listener: &ListenerAccess,
        attempt: &ConnectAttempt<'_>,
        witness: &Witness<'_>,
    ) -> Result<Verdict, AuthError> {
        let providers = self.providers.enabled();
        let context = listener.login_context(attempt, &self.credentials, &self.passwords, witness);
        if !listener.uses_any(&providers) {
            if attempt.tenant.is_some() && listener.checks_tenant_passwords(&self.providers) {
                match basic::check(attempt, &context).await.map_err(|Busy| AuthError::busy())? {
                    AuthOutcome::Success(identity, credential) => {
                        return Ok(Verdict::new(BASIC, *identity, credential));
                    }
                    AuthOutcome::Failure(reason) | AuthOutcome::Unavailable(reason) => {
                        return Err(AuthError::new(ReasonCode::BadUserNameOrPassword, reason));
                    }
                    AuthOutcome::Skipped(_) => {}
                }
            }
            self.check_without_providers(attempt.peer)?;
            return self.anonymous(listener, attempt);
        }
        let mut objections = Objections::default();
        for provider in providers.ordered.iter().filter(|provider| listener.uses(provider.name)) {
            let name = provider.name;
            let checks_hashes = name == BASIC || name == database::NAME;
            match provider
                .authenticate(attempt, &context)
                .await
                .map_err(|Busy| AuthError::busy())?
            {
                AuthOutcome::Success(identity, credential) => {
                    return Ok(Verdict::new(name, *identity, credential));
                }
                AuthOutcome::Failure(reason) => {
                    objections.details.push(format!("{name}: {reason}"));
                    // A definite rejection overrides an earlier provider that was unavailable.
                    objections.is_unavailable = false;
                    objections.is_rejected = true;
                    objections.spared_a_hash &= !checks_hashes;
                    break;
                }
                // A later provider could call the right password wrong. Or it could accept the
                // client with other rules, which would discard its queued messages.
                AuthOutcome::Unavailable(reason) if name == database::NAME => {
                    let error =
                        AuthError::new(ReasonCode::ServerUnavailable, format!("{name}: {reason}"));
                    return Err(error.because(Cause::DatabaseOutage));
                }
                AuthOutcome::Unavailable(reason) => {
                    objections.is_unavailable = true;
                    objections.details.push(format!("{name}: {reason}"));
                }
                AuthOutcome::Skipped(reason) => {
                    objections.spared_a_hash |= checks_hashes;
                    objections.details.push(format!("{name}: {reason}"));
                }
            }
        }
        // This comes last, because a client without a user name or password may match a credential
        // that consists of the client ID alone.
        let is_stranger = !objections.is_rejected && !objections.is_unavailable;
        if is_stranger && self.counts_as_anonymous(listener, attempt) {
            return self.anonymous(listener, attempt);
        }
        Err(objections.into_error(attempt))
    }
}

impl Objections {
    fn into_error(mut self, attempt: &ConnectAttempt<'_>) -> AuthError {
        let has_username_or_password = attempt.username.is_some() || attempt.password.is_some();
        let reason = match (self.is_unavailable, has_username_or_password) {
            // The client may be accepted later, so it must not be told that its password is wrong.
            (true, _) => ReasonCode::ServerUnavailable,
            (false, true) => ReasonCode::BadUserNameOrPassword,
            (false, false) => ReasonCode::NotAuthorized,
        };
        if self.details.is_empty() {
            self.details.push("only SCRAM is enabled, and the client did not request it".into());
        }
        let cause = Cause::Providers { spared_a_hash: self.spared_a_hash };
        AuthError::new(reason, self.details.join("; ")).because(cause)
    }
}
