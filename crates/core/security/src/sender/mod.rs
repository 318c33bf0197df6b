//! Judges the sender of a Will or a delayed message again when the message is due.
//!
//! The message is cancelled if the sender's access has been taken away. A new password, an expired
//! token, a retired CA, a suspended tenant or an outage cancels nothing: the sender may return, and
//! others rely on its message. The topic service is not asked again.

mod stored;

use std::collections::HashMap;
use std::sync::Arc;

use sluice_mqtt::mount::Mount;
use sluice_storage::facts::Cancellation;
use sluice_telemetry::{metrics, task};
use tokio::runtime::Handle;
use tokio::time::{Instant, timeout_at};

use super::Security;
use super::credentials::credential::Credential;
use super::credentials::identity::{Cause, ConnectAttempt, Grant, Identity};
use super::judge::Verdict;
use super::providers::AuthOutcome;
use super::providers::database::{Login, Standing};
use super::providers::witness::{Check, Record};
use super::rules::permissions::{Action, AuthRules, Permissions, PlaceholderValues};
use super::rules::requests::Requests;

pub use stored::Sender;

/// `None`: the sender's topic rules are not stored, or it has none.
type Judged = Result<Option<Arc<Permissions>>, Cancellation>;

impl Record for Sender {
    fn has_password_of(&self, credential: &Credential) -> bool {
        self.credential.as_ref() == Some(&credential.id)
    }

    fn answer_of(&self, provider: &str, _: Check, attempt: &ConnectAttempt<'_>) -> AuthOutcome {
        let Some(login) = self.login.as_ref().filter(|login| login.provider == provider) else {
            return AuthOutcome::Skipped("it did not know the client".into());
        };
        let identity = Identity {
            username: self.username.clone(),
            owner: login.owner.clone(),
            tenant: login.tenant.clone(),
            ..Identity::from_attempt(attempt)
        };
        AuthOutcome::Success(Box::new(identity), None)
    }
}

impl Sender {
    /// Returns why the Will on this global topic must not be published. `grant` is that of its
    /// connection: it follows the login database, which cannot be asked here.
    pub fn objection_to_will(
        mut self,
        security: &Security,
        client_id: &str,
        topic: &str,
        grant: Option<&Grant>,
    ) -> Option<Cancellation> {
        let judged = self.judge(security, client_id, || match grant {
            Some(grant) if grant.is_deleted() => Err(Cancellation::CredentialDeleted),
            grant => Ok(grant.map(Grant::permissions)),
        });
        let replaced = self.replaced_topic.take();
        self.objection(security, client_id, &judged, topic, replaced.as_deref())
    }

    /// For a Will that has outlived its node: a grant that follows the login database again.
    pub fn follow_database(&self, security: &Security, client_id: &str) -> Option<Arc<Grant>> {
        let evidence = self.evidence().filter(|_| self.is_from_database)?;
        let mount = security.memberships.mount_of(client_id);
        let attempt = evidence.attempt(mount.own_client_id(client_id)?);
        let mut verdict = security.judge.decide_by(&attempt, None, self).ok()?;
        verdict.identity.database_login = Some(Box::new(self.database_login(&mount, client_id)));
        security.admission.grant(verdict, &attempt).ok()
    }

    fn judge(
        &self,
        security: &Security,
        client_id: &str,
        ask_database: impl FnOnce() -> Judged,
    ) -> Judged {
        let find =
            |id: &Arc<str>| security.credentials.get(id).ok_or(Cancellation::CredentialDeleted);
        let credential = self.credential.as_ref().map(find).transpose()?;
        let mount = security.memberships.mount_of(client_id);
        let credential = match self.verdict(security, &mount, client_id)? {
            Some(verdict) => verdict.credential,
            None => credential,
        };
        match credential {
            Some(credential) => {
                self.compile(&credential.rules(self.cn.as_deref()), &mount, client_id)
            }
            None if self.is_from_database => ask_database(),
            None => Ok(None),
        }
    }

    /// `Ok(None)`: only the sender's own credential can be checked.
    fn verdict(
        &self,
        security: &Security,
        mount: &Mount,
        client_id: &str,
    ) -> Result<Option<Verdict>, Cancellation> {
        // Release 0.3.0 stored no login, and another node may have other listeners.
        let listeners = &security.config().listeners;
        let evidence = self.evidence().filter(|it| listeners.contains_key(it.peer.listener.name()));
        let Some(evidence) = evidence else {
            let (blocks, username) = (&security.blocks, self.username.as_deref());
            let names = [username, self.unverified_username.as_deref()];
            let is_blocked =
                names.iter().any(|it| blocks.block_of(client_id, *it, self.address).is_some())
                    || (self.is_from_database
                        && blocks.block_of_database_user(mount, username).is_some());
            return if is_blocked { Err(Cancellation::Blocked) } else { Ok(None) };
        };
        let attempt = evidence.attempt(mount.own_client_id(client_id).unwrap_or(client_id));
        match security.judge.decide_by(&attempt, evidence.scram.as_deref(), self) {
            Ok(verdict) => Ok(Some(verdict)),
            Err(error) => match error.cause {
                Cause::Blocked(_) => Err(Cancellation::Blocked),
                Cause::Suspended => Ok(None),
                Cause::DatabaseOutage | Cause::Remote | Cause::Providers { .. } | Cause::Other => {
                    Err(Cancellation::TopicDenied)
                }
            },
        }
    }

    fn compile(&self, rules: &AuthRules, mount: &Mount, client_id: &str) -> Judged {
        let client_id = mount.own_client_id(client_id).unwrap_or(client_id);
        let (username, cn) = (self.username.as_deref(), self.cn.as_deref());
        // A client whose rules do not compile may not even connect.
        Permissions::compile(rules, &PlaceholderValues { client_id, username, cn })
            .map(|permissions| Some(Arc::new(permissions)))
            .map_err(|_| Cancellation::TopicDenied)
    }

    /// `replaced` is the topic that the sender has used, if a rule has rewritten it.
    fn objection(
        &self,
        security: &Security,
        client_id: &str,
        judged: &Judged,
        topic: &str,
        replaced: Option<&str>,
    ) -> Option<Cancellation> {
        let rules = match judged {
            Ok(rules) => rules.as_ref()?,
            Err(cause) => return Some(*cause),
        };
        let prefix = self.mount_point.as_deref().and_then(|text| Mount::prefix(text).ok());
        let mount = prefix.unwrap_or_else(|| security.memberships.mount_of(client_id));
        let topic = mount.own_topic(topic).unwrap_or(topic);
        let is_checked = replaced.is_none() || security.config().check_rewritten_topics;
        let is_denied = |topic| match self.has_topic_service {
            true => rules.matching(Requests::PUBLISH.with_payload(0), topic) == Some(Action::Deny),
            false => !rules.may_publish(topic),
        };
        let mut topics = replaced.into_iter().chain(is_checked.then_some(topic));
        topics.any(is_denied).then_some(Cancellation::TopicDenied)
    }

    fn database_login(&self, mount: &Mount, client_id: &str) -> Login {
        let client_id = mount.own_client_id(client_id).unwrap_or(client_id);
        let (username, cn) = (self.username.as_deref(), self.cn.as_deref());
        let tenant = mount.tenant_name().map(Box::from);
        Login { tenant, ..Login::unverified(client_id, username, cn, self.address) }
    }

    /// All senders that are due together share one timeout, which counts from `started`, because the
    /// messages of other clients wait meanwhile.
    fn look_up(&self, security: &Security, client_id: &str, started: Instant) -> Judged {
        let Some(provider) = security.providers.database() else { return Ok(None) };
        let mount = security.memberships.mount_of(client_id);
        let login = self.database_login(&mount, client_id);
        // A shutdown cancels a task, whereas a timer on this thread would panic.
        let query = task::spawn("sender lookup", async move {
            let database =
                provider.database().await.filter(|it| !it.recheck_interval().is_zero())?;
            let deadline = started + database.timeout();
            if database.outage().is_none()
                && Instant::now() < deadline
                && let Ok(Ok(found)) = timeout_at(deadline, database.look_up_again(&login)).await
            {
                return Some(found);
            }
            metrics::RECHECKS_FAILED.inc();
            None
        });
        match Handle::current().block_on(query).ok().flatten() {
            Some(Standing::Valid(rules)) => self.compile(&rules, &mount, client_id),
            Some(Standing::Deleted) => Err(Cancellation::CredentialDeleted),
            Some(Standing::PasswordChanged) | None => Ok(None),
        }
    }
}

/// Checks delayed messages that are due together. It judges each sender once, and asks the login
/// database, so it needs a blocking thread of the runtime.
pub struct SenderCheck<'a> {
    security: &'a Security,
    started: Instant,
    known: HashMap<(String, Sender), Judged>,
}

impl<'a> SenderCheck<'a> {
    pub fn new(security: &'a Security) -> Self {
        Self { security, started: Instant::now(), known: HashMap::new() }
    }

    /// Returns why a message must not be published. `sender` is from [`Sender::to_json`]. The first
    /// releases did not store it, and then only a block of the client ID is certain.
    pub fn objection(
        &mut self,
        client_id: &str,
        sender: Option<&[u8]>,
        topic: &str,
    ) -> Option<Cancellation> {
        let mut sender = sender.and_then(Sender::from_json).unwrap_or_default();
        let replaced = sender.replaced_topic.take();
        let (security, started) = (self.security, self.started);
        let judged =
            self.known.entry((client_id.to_owned(), sender.clone())).or_insert_with(|| {
                sender.judge(security, client_id, || sender.look_up(security, client_id, started))
            });
        sender.objection(security, client_id, judged, topic, replaced.as_deref())
    }
}
