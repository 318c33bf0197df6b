//! The identity of a client: the information from its connection and its CONNECT, and the result of
//! its authentication.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};

use parking_lot::{Mutex, RwLock};
use serde::{Deserialize, Serialize};
use sluice_mqtt::mount::{Mount, TenantName};
use sluice_mqtt::{QoS, ReasonCode, is_client_event};
use sluice_telemetry::ListenerId;
use sluice_tenants::Tenant;

use super::certificate::ClientCertificate;
use super::credential::{ClientType, Credential, ScramHash};
use super::database_login::Login;
use super::service_client::ServiceClient;
use crate::rules::permissions::{Action, AuthRules, Permissions, PlaceholderValues};
use crate::rules::question::{Question, Usage};
use crate::rules::requests::Requests;

/// What is known about a connection before its first packet.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerIdentity {
    pub listener: ListenerId,
    /// The client's own address, even behind a trusted proxy. `None`: the connection has no IP
    /// address, as in tests with an in-memory stream, and counts as local.
    pub address: Option<IpAddr>,
    /// The client may be on another host although `address` is local, for example if it is a web
    /// page loaded from another site, or if a proxy may have hidden its real address.
    pub may_be_remote: bool,
    /// The client is a web page from another machine, which `allowed_origins` does not list.
    pub is_foreign_page: bool,
    /// Whether the connection is encrypted.
    pub secure: bool,
    /// `None`: there is no verified client certificate.
    pub certificate: Option<Arc<ClientCertificate>>,
    /// The host name that the client has requested with TLS (SNI), in lower case.
    pub server_name: Option<Box<str>>,
}

impl PeerIdentity {
    /// The certificate, unless its chain contains no common name, and so identifies nobody.
    pub(crate) fn named_certificate(&self) -> Option<&ClientCertificate> {
        self.certificate.as_deref().filter(|it| !it.common_names.is_empty())
    }
}

/// The session owner (see [`Identity::owner`]) if only the client ID was verified.
pub(crate) const OWNER_CLIENT_ID: &str = "client-id";

/// Returns the session owner (`user:…`) for clients that authenticate with this user name.
pub fn owner_of_user(username: &str) -> String {
    format!("user:{username}")
}

/// Returns the session owner (`cn:…`) for clients whose certificate has this common name.
pub fn owner_of_certificate(cn: &str) -> String {
    format!("cn:{cn}")
}

/// The data of a CONNECT that is used for authentication.
#[derive(Clone, Copy, Debug)]
pub struct ConnectAttempt<'a> {
    /// The client's own ID, without its tenant.
    pub client_id: &'a str,
    pub username: Option<&'a str>,
    pub password: Option<&'a [u8]>,
    pub peer: &'a PeerIdentity,
    /// The tenant that the client names. Sessions set it only for a client that has a grant.
    pub tenant: Option<&'a str>,
}

impl ConnectAttempt<'_> {
    /// Returns the common name of the client's own certificate.
    pub(crate) fn cn(&self) -> Option<&str> {
        let certificate = self.peer.certificate.as_ref()?;
        certificate.own_name.as_deref()
    }
}

/// What a client asks for in a SCRAM exchange. It is stored as part of a `Sender`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct ScramLogin {
    pub(crate) hash: ScramHash,
    pub(crate) username: String,
}

/// Why a client was rejected. Only administrators see the detail, never the client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AuthError {
    pub reason: ReasonCode,
    pub detail: String,
    pub(crate) cause: Cause,
    /// The tenant whose administrators may see the refusal.
    pub tenant: Option<TenantName>,
}

/// The refusals that need a treatment of their own.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Cause {
    /// Has the value of the block.
    Blocked(String),
    DatabaseOutage,
    /// No provider is enabled, and the client may be on another machine.
    Remote,
    /// Nothing speaks against the client, except that its tenant is suspended.
    Suspended,
    /// No provider has accepted the client. `spared_a_hash`: one of them would have hashed the
    /// password if it had known the client.
    Providers {
        spared_a_hash: bool,
    },
    Other,
}

impl AuthError {
    pub(crate) fn new(reason: ReasonCode, detail: impl Into<String>) -> Self {
        Self { reason, detail: detail.into(), cause: Cause::Other, tenant: None }
    }

    pub(crate) fn denied(detail: impl Into<String>) -> Self {
        Self::new(ReasonCode::NotAuthorized, detail)
    }

    pub(crate) fn because(self, cause: Cause) -> Self {
        Self { cause, ..self }
    }

    /// The login database has failed, which says nothing about the client.
    pub fn is_database_outage(&self) -> bool {
        self.cause == Cause::DatabaseOutage
    }

    pub(crate) fn blocked(value: &str) -> Self {
        Self::new(ReasonCode::Banned, "the client is blocked").because(Cause::Blocked(value.into()))
    }

    pub(crate) fn busy() -> Self {
        Self::new(ReasonCode::ServerBusy, "too many clients are waiting for authentication")
    }
}

/// The identity of an authenticated client.
#[derive(Debug)]
pub(crate) struct Identity {
    pub(crate) client_type: ClientType,
    /// Those of a stored credential apply instead, if the client has one.
    pub(crate) rules: AuthRules,
    pub(crate) username: Option<String>,
    /// Otherwise, the client could have chosen any name.
    pub(crate) is_username_verified: bool,
    pub(crate) cn: Option<String>,
    /// The verified identity that owns the client's session: `user:…`, `cn:…` (certificate),
    /// `sub:…` (token), or [`OWNER_CLIENT_ID`]. It stays the same when a password, token or
    /// certificate is renewed.
    pub(crate) owner: Option<String>,
    /// When the authentication expires, which ends the connection.
    pub(crate) expires_at_ms: Option<u64>,
    pub(crate) signing_key: Option<KeyStatus>,
    /// What is needed to look the client up in the login database again.
    pub(crate) database_login: Option<Box<Login>>,
    /// The tenant that the login proves.
    pub(crate) tenant: Option<String>,
}

impl Identity {
    /// Returns the identity of a DEVICE client without topic rules. The user name and the common
    /// name are copied from `attempt` without any check.
    pub(crate) fn from_attempt(attempt: &ConnectAttempt<'_>) -> Self {
        Self {
            client_type: ClientType::Device,
            rules: AuthRules::default(),
            username: attempt.username.map(str::to_owned),
            is_username_verified: false,
            cn: attempt.cn().map(str::to_owned),
            owner: None,
            expires_at_ms: None,
            signing_key: None,
            database_login: None,
            tenant: None,
        }
    }
}

/// The part of the broker that a client sees.
#[derive(Debug, Default)]
pub(crate) struct Membership {
    pub(crate) tenant: Option<Arc<Tenant>>,
    pub(crate) mount: Mount,
}

/// The result of a successful authentication: the identity and permissions of a client. The
/// permissions are updated when the client's credential changes. The session checks the permissions
/// for each published message, and the outbox for each delivered one.
///
/// If the client has a topic service, the methods for publishing and subscribing only say whether its
/// own rules object. The session must also ask the [`Question`] that remains.
#[derive(Debug)]
pub struct Grant {
    provider: &'static str,
    client_type: ClientType,
    /// The version of the client's credential that the permissions come from. The credential store
    /// sets and updates it. `None`: the client did not authenticate with a stored credential.
    pub(crate) credential: Mutex<Option<Arc<Credential>>>,
    membership: Membership,
    /// The global ID.
    pub(crate) client_id: Arc<str>,
    username: Option<Arc<str>>,
    is_username_verified: bool,
    cn: Option<Arc<str>>,
    owner: Option<Arc<str>>,
    /// When the authentication expires, or 0 if it never does.
    expires_at_ms: u64,
    signing_key: Option<KeyStatus>,
    /// The operations that have rules, as the bits [`PUBLISH`] and [`SUBSCRIBE`]. Checking an
    /// operation without rules does not lock `permissions`.
    restricted: AtomicU8,
    permissions: RwLock<Arc<Permissions>>,
    revoked: AtomicBool,
    credential_deleted: AtomicBool,
    retired: AtomicBool,
    checks_rewritten_topics: bool,
    service_client: Option<Box<ServiceClient>>,
}

const PUBLISH: u8 = 1;
const SUBSCRIBE: u8 = 2;

static REVOCATIONS: AtomicU64 = AtomicU64::new(0);

/// Tells the grants of tokens when the issuer removes their key from its key set.
#[derive(Clone, Debug, Default)]
pub(crate) struct KeyStatus {
    is_withdrawn: Arc<AtomicBool>,
}

impl KeyStatus {
    pub(crate) fn withdraw(&self) {
        self.is_withdrawn.store(true, Ordering::Release);
        REVOCATIONS.fetch_add(1, Ordering::Release);
    }
}

impl Grant {
    pub(crate) fn new(
        provider: &'static str,
        identity: Identity,
        client_id: &str,
        membership: Membership,
        checks_rewritten_topics: bool,
        service_login: Option<Login>,
    ) -> Result<Arc<Self>, AuthError> {
        let global = |own: &str| Arc::<str>::from(membership.mount.client_id(own).as_str());
        let mut grant = Self {
            provider,
            client_type: identity.client_type,
            credential: Mutex::new(None),
            client_id: global(client_id),
            username: identity.username.map(Arc::from),
            is_username_verified: identity.is_username_verified,
            cn: identity.cn.map(Arc::from),
            owner: identity.owner.as_deref().map(global),
            membership,
            expires_at_ms: identity.expires_at_ms.unwrap_or(0),
            signing_key: identity.signing_key,
            restricted: AtomicU8::new(0),
            permissions: RwLock::default(),
            revoked: AtomicBool::new(false),
            credential_deleted: AtomicBool::new(false),
            retired: AtomicBool::new(false),
            checks_rewritten_topics,
            service_client: None,
        };
        let rejected = |error| AuthError::new(ReasonCode::NotAuthorized, error);
        grant.set_rules(&identity.rules).map_err(rejected)?;
        grant.service_client = service_login.map(|login| Box::new(ServiceClient::new(login)));
        Ok(Arc::new(grant))
    }

    /// Replaces the rules. Fails if they cannot be applied to this client.
    pub(crate) fn set_rules(&self, rules: &AuthRules) -> Result<(), String> {
        let permissions = self.compile(rules)?;
        let publish = if permissions.restricts_publish() { PUBLISH } else { 0 };
        let subscribe = if permissions.restricts_subscribe() { SUBSCRIBE } else { 0 };
        if let Some(client) = &self.service_client {
            // The rule that has allowed a subscription may be gone.
            client.require_approval();
        }
        let mut current = self.permissions.write();
        *current = Arc::new(permissions);
        self.restricted.store(publish | subscribe, Ordering::Release);
        Ok(())
    }

    pub(crate) fn compile(&self, rules: &AuthRules) -> Result<Permissions, String> {
        let client_id = self.own_client_id();
        let values = PlaceholderValues { client_id, username: self.username(), cn: self.cn() };
        Permissions::compile(rules, &values)
    }

    pub(crate) fn own_client_id(&self) -> &str {
        self.membership.mount.own_client_id(&self.client_id).unwrap_or_default()
    }

    pub(crate) fn membership(&self) -> &Membership {
        &self.membership
    }

    pub fn tenant(&self) -> Option<&Arc<Tenant>> {
        self.membership.tenant.as_ref()
    }

    pub(crate) fn tenant_name(&self) -> Option<&str> {
        self.membership.mount.tenant_name()
    }

    /// That of the client's tenant, or its listener's mount point. The rules apply to own topics.
    #[inline]
    pub fn mount(&self) -> Option<&Mount> {
        Some(&self.membership.mount).filter(|mount| !mount.is_root())
    }

    fn is_suspended(&self) -> bool {
        self.tenant().is_some_and(|tenant| !tenant.is_active())
    }

    fn restricts(&self, operation: u8) -> bool {
        self.restricted.load(Ordering::Acquire) & operation != 0
    }

    pub(crate) fn permissions(&self) -> Arc<Permissions> {
        Arc::clone(&self.permissions.read())
    }

    pub fn may_publish_with(&self, topic: &str, message: Requests) -> bool {
        !self.restricts(PUBLISH)
            || match self.service_client {
                None => self.permissions().may_publish_with(topic, message),
                Some(_) => self.permissions().matching(message, topic) != Some(Action::Deny),
            }
    }

    pub fn has_topic_service(&self) -> bool {
        self.service_client.is_some()
    }

    pub(crate) fn service_client(&self) -> Option<&ServiceClient> {
        self.service_client.as_deref()
    }

    pub(crate) fn is_left_to_service(&self, checked: Requests, topic_or_filter: &str) -> bool {
        self.has_topic_service() && self.permissions().matching(checked, topic_or_filter).is_none()
    }

    /// `None`: the topic service has no say about this message.
    pub fn publish_question(
        &self,
        topic: &str,
        qos: QoS,
        retain: bool,
        payload_bytes: usize,
    ) -> Option<Question> {
        self.is_left_to_service(Requests::publish(qos, retain, payload_bytes), topic)
            .then(|| Question { topic: topic.into(), usage: Usage::Publish, qos, retain })
    }

    /// Whether the topic service decides about this subscription. `None` stands for any QoS.
    pub fn leaves_filter_to_service(&self, filter: &str, qos: Option<QoS>) -> bool {
        self.is_left_to_service(qos.map_or(Requests::SUBSCRIBE, Requests::subscribe), filter)
    }

    /// Returns the question about a subscription. If a rule decides about it, but not about all its
    /// messages, these need an approved filter from now on.
    pub(crate) fn prepare_subscription(&self, filter: &str, qos: QoS) -> Option<Question> {
        if self.leaves_filter_to_service(filter, Some(qos)) {
            return Some(Question::new(Usage::Subscribe, filter, qos));
        }
        if self.is_left_to_service(Requests::RECEIVE, filter) {
            self.service_client()?.require_approval();
        }
        None
    }

    /// The number of filters that the topic service has decided about for this client.
    pub fn approvals(&self) -> usize {
        self.service_client().map_or(0, ServiceClient::approvals)
    }

    pub fn retain_approvals(&self, keeps: impl Fn(&str) -> bool) {
        if let Some(client) = &self.service_client {
            client.retain_approvals(keeps);
        }
    }

    /// Whether the client may publish at least some messages to this topic.
    pub fn may_publish(&self, topic: &str) -> bool {
        self.may_publish_with(topic, Requests::PUBLISH.with_payload(0))
    }

    pub(crate) fn is_deleted(&self) -> bool {
        self.credential_deleted.load(Ordering::Acquire)
    }

    /// Whether the rules also apply to this result of a rewrite.
    pub fn checks_rewritten(&self, topic: &str) -> bool {
        self.checks_rewritten_topics || is_client_event(topic)
    }

    /// The connect and disconnect events under `$SYS` need a rule that allows them explicitly, even
    /// if the client's subscriptions are otherwise unrestricted.
    pub fn may_subscribe_with(&self, filter: &str, qos: Option<QoS>) -> bool {
        (!self.restricts(SUBSCRIBE) && !is_client_event(filter))
            || self.permissions().may_subscribe_with(filter, qos)
            || self.leaves_filter_to_service(filter, qos)
    }

    pub fn may_receive(&self, topic: &str) -> bool {
        if let Some(client) = &self.service_client {
            let action = self.permissions().matching(Requests::RECEIVE, topic);
            return action.map_or_else(|| client.may_receive(topic), |it| it == Action::Allow);
        }
        (!self.restricts(SUBSCRIBE) && !is_client_event(topic))
            || self.permissions().may_receive(topic)
    }

    pub(crate) fn revoke(&self) {
        self.revoked.store(true, Ordering::Release);
        REVOCATIONS.fetch_add(1, Ordering::Release);
    }

    pub(crate) fn revoke_as_deleted(&self) {
        self.credential_deleted.store(true, Ordering::Release);
        self.revoke();
    }

    /// Declares that no connection and no Will depends on later changes, so that an offline session
    /// causes no queries to the login database.
    pub fn retire(&self) {
        self.retired.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_retired(&self) -> bool {
        self.retired.load(Ordering::Relaxed)
    }

    /// Changes whenever any grant is revoked.
    pub fn revocations() -> u64 {
        REVOCATIONS.load(Ordering::Acquire)
    }

    /// Whether the connection has to end, because its authentication has expired or its grant was
    /// revoked, for example after its credential was deleted or got a new password.
    pub fn has_ended(&self, now_ms: u64) -> bool {
        let has_expired = self.expires_at_ms != 0 && self.expires_at_ms <= now_ms;
        self.revoked.load(Ordering::Acquire)
            || has_expired
            || self.is_suspended()
            || self.has_lost_key()
    }

    fn has_lost_key(&self) -> bool {
        self.signing_key.as_ref().is_some_and(|key| key.is_withdrawn.load(Ordering::Acquire))
    }

    /// Says why [`Self::has_ended`] is true.
    pub fn end_cause(&self) -> &'static str {
        if self.is_suspended() {
            "its tenant is suspended"
        } else if self.has_lost_key() {
            "the issuer has withdrawn the key of its token"
        } else if self.is_deleted() {
            "its credential was deleted"
        } else if self.revoked.load(Ordering::Acquire) {
            "its password or another part of its credential was changed"
        } else {
            "its token or login has expired"
        }
    }

    /// The name of the stored credential with which the client has logged in.
    pub fn credential_name(&self) -> Option<String> {
        self.credential.lock().as_ref().map(|credential| credential.name.clone())
    }

    pub fn client_type(&self) -> ClientType {
        self.client_type
    }

    pub fn provider(&self) -> &'static str {
        self.provider
    }

    pub fn username(&self) -> Option<&str> {
        self.username.as_deref()
    }

    /// The user name, if the provider has checked that it belongs to the client.
    pub fn verified_username(&self) -> Option<&str> {
        self.username().filter(|_| self.is_username_verified)
    }

    /// Returns the identity that owns the client's session. `None`: no identity was verified.
    pub fn owner(&self) -> Option<&Arc<str>> {
        self.owner.as_ref()
    }

    pub(crate) fn cn(&self) -> Option<&str> {
        self.cn.as_deref()
    }
}
