//! Counts the waiting messages that a new condition would discard, before it is saved.

use std::sync::Arc;
use std::time::Duration;

use sluice_integrations::{Condition, is_source};
use sluice_payloads::{Payloads, QueuedBirths};
use sluice_session::{IntegrationSessions, integration_client};
use sluice_storage::{Page, QueueKey, StorageError};

use super::settings::IntegrationSettings;
use super::store::Integration;
use super::targets::Targets;
use super::worker::{set_decoded, to_target_message};

/// How long a running integration gets to send the messages that are just passing through.
const GRACE: Duration = Duration::from_secs(1);
const TIME_LIMIT: Duration = Duration::from_secs(8);
const PAGE_MESSAGES: usize = 2500;
const PAGE_BYTES: usize = 4 << 20;

struct Scan<'a> {
    sessions: &'a IntegrationSessions,
    integration: &'a Integration,
    old: Option<Condition>,
    new: Condition,
    payloads: Option<Arc<Payloads>>,
    checked: u64,
    excluded: u64,
}

/// Says what a change from `old` to `new` would discard. Returns `None` if it discards nothing.
pub(super) async fn describe_discards(
    sessions: &IntegrationSessions,
    targets: &Targets,
    old: &Integration,
    new: &Integration,
) -> Option<String> {
    // The records of a source wait in the other system, which keeps them.
    if is_source(&old.r#type) || old.configuration["condition"] == new.configuration["condition"] {
        return None;
    }
    let mut scan = Scan {
        sessions,
        integration: old,
        old: Condition::of(&old.configuration),
        new: Condition::of(&new.configuration)?,
        payloads: targets.payloads_for(new).or_else(|| targets.payloads_for(old)),
        checked: 0,
        excluded: 0,
    };
    let ended = tokio::time::timeout(TIME_LIMIT, scan.run()).await;
    let (checked, excluded) = (scan.checked, scan.excluded);
    match ended {
        Ok(Ok(())) if excluded == 0 => None,
        // Some may have been sent already, ahead of a message that keeps failing.
        Ok(Ok(())) => Some(format!(
            "the new condition would discard up to {excluded} of the waiting messages"
        )),
        Ok(Err(_)) | Err(_) => Some(format!(
            "the new condition would discard {excluded} of the first {checked} waiting messages, \
             and perhaps later ones that could not be checked"
        )),
    }
}

impl Scan<'_> {
    async fn run(&mut self) -> Result<(), StorageError> {
        let (sessions, integration) = (self.sessions, self.integration);
        let (id, queues) = (integration.id.as_str(), sessions.queues());
        let key = QueueKey::Application(integration_client(id));
        let incarnation = sessions.incarnation(id);
        let Some(mut next) = sessions.first_waiting(id).await? else { return Ok(()) };
        let end = queues.read_again(&key, incarnation, next - 1, 1, 1).await?.next_seq;
        if integration.enabled {
            tokio::time::sleep(GRACE).await;
            next = sessions.first_waiting(id).await?.unwrap_or(end);
        }
        let settings = IntegrationSettings::read(&integration.r#type, &integration.configuration);
        let filters = settings.map(|settings| settings.filters).unwrap_or_default();
        let mut births = QueuedBirths::new(Arc::clone(queues), (key.clone(), incarnation), filters);
        while next < end {
            let Page { mut messages, .. } =
                queues.read_again(&key, incarnation, next - 1, PAGE_MESSAGES, PAGE_BYTES).await?;
            if messages.is_empty() {
                break;
            }
            let mut decoded = Vec::new().into_iter();
            if let Some(payloads) = &self.payloads {
                decoded = payloads.decode_queued(&messages, &mut births).await?.into_iter();
                messages.truncate(decoded.len());
            }
            for queued in messages {
                next = queued.seq + 1;
                let mut message =
                    to_target_message(incarnation, queued.seq, &queued.message, sessions.rules());
                set_decoded(&mut message, self.payloads.as_ref(), decoded.next().flatten());
                let is_discarded = self.new.excludes(&message)
                    && !self.old.as_ref().is_some_and(|old| old.excludes(&message))
                    && !sessions.erasures().covers_message(&queued.message);
                self.checked += 1;
                self.excluded += u64::from(is_discarded);
            }
            tokio::task::yield_now().await;
        }
        Ok(())
    }
}
