//! A validated CONNECT request.

use std::sync::Arc;

use sluice_delivery::OutboxSettings;
use sluice_mqtt::ClientId;
use sluice_security::{ClientType, Evidence, Grant};
use sluice_storage::{Epoch, Incarnation};
use sluice_telemetry::clock;
use sluice_tenants::Tenant;

use super::incoming::PeerInfo;
use crate::row::claim::Claim;
use crate::row::format::{ClientDetails, SessionRow};
use crate::row::will::WillRow;
use crate::trace::tap::Tap;

/// A CONNECT of an authenticated client, with the effective values for its connection.
pub(crate) struct ConnectRequest {
    pub(crate) client_id: ClientId,
    pub(crate) peer: PeerInfo,
    /// The client's permissions. `None` for an anonymous client, to which no topic rules apply.
    pub(crate) grant: Option<Arc<Grant>>,
    pub(crate) evidence: Arc<Evidence>,
    /// The user name in the CONNECT, unless `grant` has the same one.
    pub(crate) unverified_username: Option<Box<str>>,
    /// The Authentication Method property of the CONNECT (MQTT 5).
    pub(crate) method: Option<String>,
    pub(crate) is_bridge: bool,
    pub(crate) clean_start: bool,
    /// The effective Session Expiry Interval.
    pub(crate) expiry_s: u32,
    pub(crate) keep_alive_s: u16,
    /// Whether the client is a persistent APPLICATION client, which determines the type of queue
    /// for a new session.
    pub(crate) application: bool,
    pub(crate) will: Option<Box<WillRow>>,
    pub(crate) settings: OutboxSettings,
    /// Present if the client is traced.
    pub(crate) tap: Option<Arc<Tap>>,
}

impl ConnectRequest {
    /// Returns the identity that will own the session.
    pub(crate) fn owner(&self) -> Option<&Arc<str>> {
        self.grant.as_deref().and_then(Grant::owner)
    }

    pub(crate) fn tenant(&self) -> Option<&Arc<Tenant>> {
        self.grant.as_deref().and_then(Grant::tenant)
    }

    /// Returns the claim for a connection to this `node`.
    pub(crate) fn claim(&self, node: &str) -> Claim {
        let version = self.settings.version;
        let will = self.will.clone();
        // The epoch and the incarnation are set when the claim is evaluated.
        let row = SessionRow::new(
            Incarnation::NONE,
            Epoch::NONE,
            node,
            version,
            self.expiry_s,
            None,
            will,
        )
        .owned_by(self.owner().cloned())
        .with_application(self.application);
        Claim::new(row, self.clean_start)
    }

    /// Returns the details of the client that other nodes display.
    pub(crate) fn client_details(&self) -> ClientDetails {
        let grant = self.grant.as_deref();
        ClientDetails {
            connected_ms: clock::wall_ms(),
            address: self.peer.address.map(|address| address.ip()),
            keep_alive_s: self.keep_alive_s,
            application: grant.is_some_and(|grant| grant.client_type() == ClientType::Application),
            username: grant.and_then(Grant::username).map(str::to_owned),
            provider: grant.map(|grant| grant.provider().to_owned()),
        }
    }
}
