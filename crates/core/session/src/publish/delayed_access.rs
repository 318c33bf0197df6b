//! Connects the scheduler of delayed messages to access control.

use std::sync::Arc;

use sluice_mqtt::mount::Mount;
use sluice_routing::{AccessCheck, DelayedMessage};
use sluice_security::{Security, SenderCheck};
use sluice_storage::is_integration;

use super::server::ADMINISTRATION_CLIENT_ID;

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
