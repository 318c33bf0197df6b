//! What is stored about the sender of a Will or a delayed message. It contains no secret.

use std::net::IpAddr;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use sluice_storage::{decode_row, encode_row};
use sluice_telemetry::{ListenerId, ListenerKind};
use sluice_tls::Lineage;

use crate::credentials::certificate::ClientCertificate;
use crate::credentials::identity::{Grant, PeerIdentity, ScramLogin};
use crate::json_row;
use crate::judge::evidence::Evidence;
use crate::providers::{ANONYMOUS, database};

/// The sender, apart from its client ID. The row of a session has these fields in this order, and
/// without names.
#[derive(Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct Sender {
    /// The ID of its stored credential.
    pub(super) credential: Option<Arc<str>>,
    pub(super) is_from_database: bool,
    /// The topic service has allowed the topics that no rule matches.
    pub(super) has_topic_service: bool,
    pub(super) username: Option<String>,
    /// The user name in CONNECT, if that is another one.
    pub(super) unverified_username: Option<String>,
    pub(super) cn: Option<String>,
    pub(super) address: Option<IpAddr>,
    /// The topic that the sender used, if a rule has rewritten it.
    pub(super) replaced_topic: Option<String>,
    /// That of the sender's listener. A tenant follows from the client ID.
    pub(super) mount_point: Option<String>,
    pub(super) login: Option<StoredLogin>,
}

/// The rest of what the judge needs.
#[derive(Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) struct StoredLogin {
    listener: String,
    pub(super) provider: String,
    /// Only if no stored credential says so: the tenant, and the owner of the session.
    pub(super) tenant: Option<String>,
    pub(super) owner: Option<String>,
    has_username: bool,
    has_password: bool,
    may_be_remote: bool,
    is_foreign_page: bool,
    server_name: Option<Box<str>>,
    scram: Option<Box<ScramLogin>>,
    certificate: Option<StoredCertificate>,
}

#[derive(Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
struct StoredCertificate {
    common_names: Vec<String>,
    organizations: Vec<String>,
    units: Vec<String>,
    /// See [`Lineage::certificates`].
    chain: Vec<u64>,
}

impl Sender {
    pub fn new(evidence: &Evidence, grant: Option<&Grant>, replaced_topic: Option<&str>) -> Self {
        let Evidence { peer, username: sent, has_password, scram, .. } = evidence;
        let credential = grant.and_then(|grant| grant.credential.lock().clone());
        let outside = grant.filter(|_| credential.is_none());
        let owner = outside.and_then(|it| it.membership().mount.own_client_id(it.owner()?));
        let certificate = peer.certificate.as_ref().map(|it| StoredCertificate {
            common_names: it.common_names.clone(),
            organizations: it.organizations.clone(),
            units: it.units.clone(),
            chain: it.lineage.certificates.clone(),
        });
        let login = StoredLogin {
            listener: peer.listener.name().to_owned(),
            provider: grant.map_or(ANONYMOUS, Grant::provider).to_owned(),
            tenant: outside.and_then(Grant::tenant_name).map(str::to_owned),
            owner: owner.map(str::to_owned),
            has_username: sent.is_some(),
            has_password: *has_password,
            may_be_remote: peer.may_be_remote,
            is_foreign_page: peer.is_foreign_page,
            server_name: peer.server_name.clone(),
            scram: scram.clone(),
            certificate,
        };
        let username = grant.and_then(Grant::username);
        let prefix = grant.and_then(Grant::mount).filter(|mount| mount.tenant_name().is_none());
        Self {
            credential: credential.map(|credential| Arc::clone(&credential.id)),
            is_from_database: login.provider == database::NAME,
            has_topic_service: grant.is_some_and(Grant::has_topic_service),
            username: username.map(str::to_owned),
            unverified_username: sent.as_deref().filter(|it| Some(*it) != username).map(Into::into),
            cn: peer.certificate.as_ref().and_then(|it| it.own_name.clone()),
            address: peer.address,
            replaced_topic: replaced_topic.map(str::to_owned),
            mount_point: prefix.map(|mount| mount.topic_prefix().to_owned()),
            login: Some(login),
        }
    }

    /// The form that follows a delayed message.
    pub fn to_json(&self) -> Bytes {
        json_row::encode(self)
    }

    pub(super) fn from_json(value: &[u8]) -> Option<Self> {
        json_row::decode(value, "sender").ok()
    }

    /// The form in the row of a session, which every node keeps in memory.
    pub fn to_compact(&self) -> Box<[u8]> {
        encode_row(self)[..].into()
    }

    pub fn from_compact(value: &[u8]) -> Option<Self> {
        decode_row(value, "sender").ok()
    }

    pub(super) fn evidence(&self) -> Option<Evidence> {
        let login = self.login.clone()?;
        let certificate = login.certificate.map(|it| ClientCertificate {
            common_names: it.common_names,
            own_name: self.cn.clone(),
            organizations: it.organizations,
            units: it.units,
            lineage: Lineage { root: None, certificates: it.chain },
        });
        let peer = PeerIdentity {
            // The judge knows a listener only by its name.
            listener: ListenerId::new(&login.listener, ListenerKind::default()),
            address: self.address,
            may_be_remote: login.may_be_remote,
            is_foreign_page: login.is_foreign_page,
            certificate: certificate.map(Arc::new),
            server_name: login.server_name,
            ..PeerIdentity::default()
        };
        let sent = self.unverified_username.as_deref().or(self.username.as_deref());
        Some(Evidence {
            peer,
            username: sent.filter(|_| login.has_username).map(Box::from),
            has_password: login.has_password,
            scram: login.scram,
            checks: Box::default(),
        })
    }
}
