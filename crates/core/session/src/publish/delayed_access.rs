//! Connects the scheduler of delayed messages to access control.

use std::sync::Arc;

use sluice_mqtt::mount::Mount;
use sluice_routing::DelayedMessage;
use sluice_security::{Security, SenderCheck};
use sluice_storage::facts::Cancellation;
use sluice_storage::is_integration;

use super::server::ADMINISTRATION_CLIENT_ID;

/// Returns for each due message why it must not be published, if there is a reason. It may block.
pub(super) type AccessCheck =
    Arc<dyn Fn(&[DelayedMessage]) -> Vec<Option<Cancellation>> + Send + Sync>;

pub fn delayed_access_check(security: Arc<Security>) -> AccessCheck {
    Arc::new(move |due: &[DelayedMessage]| {
        let mut check = SenderCheck::new(&security);
        let objection = |DelayedMessage { message, sender, .. }: &DelayedMessage| {
            let client = message.batch().publisher().client_id.as_str();
            let is_administrator =
                || Mount::of_client(client).own_client_id(client) == Some(ADMINISTRATION_CLIENT_ID);
            // Blocks are for MQTT clients, even if an expression matches one of these IDs.
            if sender.is_none() && (is_administrator() || is_integration(client)) {
                return None;
            }
            check.objection(client, sender.as_deref(), message.view().topic)
        };
        due.iter().map(objection).collect()
    })
}
