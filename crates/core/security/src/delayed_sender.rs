//! Checks the sender of a delayed message again when the message is due.
//!
//! Only stored credentials, blocks and successful answers of the login database decide, so neither
//! an expired token nor an outage can cancel a message. The topic service is not asked again.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use sluice_mqtt::mount::Mount;
use sluice_storage::facts::Cancellation;
use sluice_telemetry::{metrics, task};
use tokio::runtime::Handle;
use tokio::time::{Instant, timeout_at};

use super::Security;
use super::credentials::identity::Grant;
use super::json_row::{decode, encode};
use super::providers::database::{self, Login, Standing};
use super::rules::permissions::{Permissions, PlaceholderValues};
use super::rules::requests::Requests;

/// What is stored about the sender of a delayed message, in addition to its client ID.
#[derive(Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct DelayedSender {
    /// The ID of its stored credential.
    #[serde(skip_serializing_if = "Option::is_none")]
    credential: Option<Arc<str>>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_from_database: bool,
    /// The topic service has allowed the topics that no rule matches.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    has_topic_service: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    username: Option<String>,
    /// The user name in CONNECT, if that is another one. Only blocks apply to it.
    #[serde(skip_serializing_if = "Option::is_none")]
    unverified_username: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    cn: Option<String>,
    address: Option<IpAddr>,
    /// The topic that the sender used, if a rule has rewritten it.
    #[serde(skip_serializing_if = "Option::is_none")]
    replaced_topic: Option<String>,
    /// That of the sender's listener. A tenant follows from the client ID.
    #[serde(skip_serializing_if = "Option::is_none")]
    mount_point: Option<String>,
}

impl DelayedSender {
    pub fn encode(
        grant: Option<&Grant>,
        unverified_username: Option<&str>,
        address: Option<IpAddr>,
        replaced_topic: Option<&str>,
    ) -> Bytes {
        let credential = grant.and_then(|grant| grant.credential.lock().clone());
        let prefix = grant.and_then(Grant::mount).filter(|mount| mount.tenant_name().is_none());
        encode(&Self {
            credential: credential.map(|credential| Arc::clone(&credential.id)),
            is_from_database: grant.is_some_and(|grant| grant.provider() == database::NAME),
            has_topic_service: grant.is_some_and(Grant::has_topic_service),
            username: grant.and_then(Grant::username).map(str::to_owned),
            unverified_username: unverified_username.map(str::to_owned),
            cn: grant.and_then(Grant::cn).map(str::to_owned),
            address,
            replaced_topic: replaced_topic.map(str::to_owned),
            mount_point: prefix.map(|mount| mount.topic_prefix().to_owned()),
        })
    }

    /// `None`: there is no answer. All senders that are due together share one timeout, which counts
    /// from `started`, because the messages of other clients wait meanwhile.
    fn look_up(
        &self,
        security: &Security,
        tenant: Option<&str>,
        client_id: &str,
        started: Instant,
    ) -> Option<Standing> {
        let provider = security.providers.database()?;
        let (username, cn) = (self.username.as_deref(), self.cn.as_deref());
        let login = Login {
            tenant: tenant.map(Box::from),
            ..Login::unverified(client_id, username, cn, self.address)
        };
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
        Handle::current().block_on(query).ok()?
    }

    /// `Ok(None)`: the sender's topic rules are not known.
    fn permissions(
        &self,
        security: &Security,
        client_id: &str,
        started: Instant,
    ) -> Result<Option<Permissions>, Cancellation> {
        let (username, cn) = (self.username.as_deref(), self.cn.as_deref());
        let is_blocked = |name| security.blocks.block_of(client_id, name, self.address).is_some();
        if is_blocked(username) || is_blocked(self.unverified_username.as_deref()) {
            return Err(Cancellation::Blocked);
        }
        let mount = security.memberships.mount_of(client_id);
        let client_id = mount.own_client_id(client_id).unwrap_or(client_id);
        let rules = if self.is_from_database {
            if security.blocks.block_of_database_user(&mount, username).is_some() {
                return Err(Cancellation::Blocked);
            }
            match self.look_up(security, mount.tenant_name(), client_id, started) {
                Some(Standing::Valid(rules)) => rules,
                Some(Standing::Deleted) => return Err(Cancellation::CredentialDeleted),
                Some(Standing::PasswordChanged) | None => return Ok(None),
            }
        } else {
            let Some(id) = &self.credential else { return Ok(None) };
            security.credentials.get(id).ok_or(Cancellation::CredentialDeleted)?.rules(cn)
        };
        // A client to which its rules cannot be applied may not even connect.
        Permissions::compile(&rules, &PlaceholderValues { client_id, username, cn })
            .map(Some)
            .map_err(|_| Cancellation::TopicDenied)
    }
}

/// Checks messages that are due together. It fetches and compiles the rules of each sender once, and
/// so needs a blocking thread of the runtime.
pub struct SenderCheck<'a> {
    security: &'a Security,
    started: Instant,
    known: HashMap<(String, DelayedSender), Result<Option<Permissions>, Cancellation>>,
}

impl<'a> SenderCheck<'a> {
    pub fn new(security: &'a Security) -> Self {
        Self { security, started: Instant::now(), known: HashMap::new() }
    }

    /// Returns why a message must not be published. `sender` is from [`DelayedSender::encode`].
    /// Earlier releases did not store it, and then only a block of the client ID is certain.
    pub fn objection(
        &mut self,
        client_id: &str,
        sender: Option<&[u8]>,
        topic: &str,
    ) -> Option<Cancellation> {
        let mut sender: DelayedSender =
            sender.and_then(|value| decode(value, "sender").ok()).unwrap_or_default();
        let replaced = sender.replaced_topic.take();
        let prefix = sender.mount_point.as_deref().and_then(|text| Mount::prefix(text).ok());
        let mount = prefix.unwrap_or_else(|| self.security.memberships.mount_of(client_id));
        let topic = mount.own_topic(topic).unwrap_or(topic);
        let has_service = sender.has_topic_service;
        let known = self.known.entry((client_id.to_owned(), sender));
        let (security, started) = (self.security, self.started);
        match known.or_insert_with_key(|(_, it)| it.permissions(security, client_id, started)) {
            Err(cause) => Some(*cause),
            Ok(None) => None,
            Ok(Some(rules)) => {
                let is_checked = replaced.is_none() || security.config().check_rewritten_topics;
                let mut topics = replaced.as_deref().into_iter().chain(is_checked.then_some(topic));
                let message = Requests::PUBLISH.with_payload(0);
                let is_denied = |topic| {
                    !rules.may_publish(topic)
                        && (!has_service || rules.matching(message, topic).is_some())
                };
                topics.any(is_denied).then_some(Cancellation::TopicDenied)
            }
        }
    }
}
