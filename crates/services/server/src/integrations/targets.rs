//! Opens targets, and shares each open target among its users.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use serde_json::Value;
use sluice_integrations::{Target, TargetRestrictions, reads_decoded};
use sluice_payloads::Payloads;
use sluice_session::{RetainedMessages, ServerPublisher};

use super::decoder::decoder;
use super::error::IntegrationError;
use super::local_publisher::local_publisher;
use super::settings::target_configuration;
use super::store::Integration;

/// The targets that are open on this node.
pub(super) struct Targets {
    restrictions: TargetRestrictions,
    publisher: Arc<ServerPublisher>,
    retained: Arc<RetainedMessages>,
    payloads: Option<Arc<Payloads>>,
    by_id: Mutex<HashMap<String, OpenTarget>>,
}

/// A target that the running integration shares with the API requests that send an example message
/// or resend dead letters. The target closes when its last user drops it.
struct OpenTarget {
    r#type: String,
    configuration: Value,
    target: Weak<dyn Target>,
}

impl Targets {
    pub(super) fn new(
        restrictions: TargetRestrictions,
        publisher: Arc<ServerPublisher>,
        retained: Arc<RetainedMessages>,
        payloads: Option<Arc<Payloads>>,
    ) -> Self {
        Self { restrictions, publisher, retained, payloads, by_id: Mutex::default() }
    }

    /// `None` if the integration's messages need not be decoded.
    pub(super) fn payloads_for(&self, integration: &Integration) -> Option<Arc<Payloads>> {
        self.payloads.clone().filter(|_| reads_decoded(&integration.configuration))
    }

    pub(super) fn restrictions(&self) -> &TargetRestrictions {
        &self.restrictions
    }

    /// Returns the target if it is already open with the same settings, and opens it otherwise. Two
    /// instances of a target would conflict: for example, only one can write to a folder, or
    /// connect with the client ID of an MQTT bridge.
    pub(super) fn open(
        &self,
        integration: &Integration,
    ) -> Result<Arc<dyn Target>, IntegrationError> {
        let Integration { id, name, r#type, configuration, .. } = integration;
        let configuration = &target_configuration(name, configuration);
        let mut targets = self.by_id.lock();
        let is_same =
            |open: &&OpenTarget| open.r#type == *r#type && open.configuration == *configuration;
        let open = targets.get(id).filter(is_same).and_then(|open| open.target.upgrade());
        if let Some(target) = open {
            return Ok(target);
        }
        let target = sluice_integrations::open_stored(r#type, configuration, &self.restrictions);
        let target = target.map_err(IntegrationError::Invalid)?;
        let decoder = self.payloads.as_ref().map(decoder);
        target.set_local_publisher(local_publisher(&self.publisher, &self.retained, decoder, id));
        targets.retain(|_, open| open.target.strong_count() > 0);
        let open = OpenTarget {
            r#type: r#type.clone(),
            configuration: configuration.clone(),
            target: Arc::downgrade(&target),
        };
        targets.insert(id.clone(), open);
        Ok(target)
    }
}
