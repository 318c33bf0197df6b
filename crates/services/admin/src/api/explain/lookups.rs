//! What a question and its answer need from the broker's present state.

use serde::Deserialize;
use sluice_history::explain::{Recipient, Wanted};
use sluice_mqtt::matches;
use sluice_routing::DelayedMessage;
use sluice_rules::RewrittenTopics;
use sluice_server::integrations::{IntegrationState, StatusView, public_error};
use sluice_storage::INTEGRATION_PREFIX;

use crate::api::state::Api;

const DELAYED_PAGE: usize = 1000;

/// Turns the name of an integration into its client ID. A session with this ID has precedence.
pub(super) async fn client_id(api: &Api, given: Option<String>) -> Option<String> {
    let given = given.filter(|id| !id.is_empty())?;
    let name = given.strip_prefix(INTEGRATION_PREFIX).unwrap_or(&given);
    let named = api.integrations.all().into_iter().find(|it| it.name == name);
    let Some(integration) = named else { return Some(given) };
    let is_client = api.sessions.views().view(&given).await.is_some();
    Some(if is_client { given } else { format!("{INTEGRATION_PREFIX}{}", integration.id) })
}

/// A client ID for people: an integration has its name instead of its ID.
pub(super) fn name(api: &Api, client_id: &str) -> String {
    let id = client_id.strip_prefix(INTEGRATION_PREFIX);
    let integration = id.and_then(|id| api.integrations.get(id));
    integration
        .map_or_else(|| client_id.to_owned(), |it| format!("{INTEGRATION_PREFIX}{}", it.name))
}

/// Where the rewrite rules of each time have sent the messages of a topic or filter.
pub(super) async fn rewritten(api: &Api, filter: &str) -> RewrittenTopics {
    let (rules, filter) = (api.sessions.rules().rewrites_until(u64::MAX), filter.to_owned());
    tokio::task::spawn_blocking(move || rules.topics(&filter)).await.unwrap_or_default()
}

/// Why an integration sends nothing at present, such as "is disabled".
pub(super) fn holdup(api: &Api, client_id: &str) -> Option<String> {
    let id = client_id.strip_prefix(INTEGRATION_PREFIX)?;
    if !api.integrations.get(id)?.enabled {
        return Some("is disabled".to_owned());
    }
    let status = api.integrations.supervisor().status(id).or_else(|| {
        let mut reports = api.monitoring.reports().into_iter();
        reports.find_map(|report| StatusView::deserialize(report.integrations.get(id)?).ok())
    })?;
    // Viewers can ask, and a target's response may contain secrets.
    match status.state {
        IntegrationState::Running => None,
        IntegrationState::Paused => Some("is paused".to_owned()),
        IntegrationState::Retrying { error, .. } => {
            Some(format!("is retrying after an error ({})", public_error(&error)))
        }
        IntegrationState::Failed { error } => {
            Some(format!("cannot run ({})", public_error(&error)))
        }
    }
}

/// Whether this is the replay of a whole stream that does not include the topic.
pub(super) fn is_other_stream(api: &Api, recipient: &Recipient, topic: &str) -> bool {
    let Some(name) = recipient.filter.as_str().strip_prefix("$stream/") else { return false };
    let rules = api.sessions.rules().current();
    rules.streams().iter().any(|it| it.name() == name && !matches(it.filter().as_str(), topic))
}

/// The delayed message that fits, and is due first.
pub(super) async fn delayed(api: &Api, wanted: &Wanted) -> Option<DelayedMessage> {
    let fits = |it: &DelayedMessage| {
        let (batch, topic) = (it.message.batch(), it.message.view().topic);
        wanted.fits(batch.publisher().client_id.as_str(), topic, batch.received_at_ms())
    };
    let mut after = String::new();
    loop {
        let page = api.delayed.messages().page(&after, DELAYED_PAGE);
        after.clone_from(&page.last()?.id);
        if let Some(found) = page.into_iter().find(fits) {
            return Some(found);
        }
        tokio::task::yield_now().await;
    }
}
