//! What a question and its answer need from the broker's present state.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde::Deserialize;
use sluice_events::history::ClientEventKind;
use sluice_history::explain::{Recipient, Wanted};
use sluice_mqtt::mount::{Mount, tenant_of_client};
use sluice_mqtt::{ClientId, matches};
use sluice_routing::DelayedMessage;
use sluice_rules::RewrittenTopics;
use sluice_server::integrations::{IntegrationState, StatusView, public_error};
use sluice_storage::INTEGRATION_PREFIX;

use crate::api::scope::Scope;
use crate::api::state::Api;

const DELAYED_PAGE: usize = 1000;
/// How many tenants' clients with the same ID a note names.
const MAX_NAMESAKES: usize = 5;

/// The broker as the caller sees it. Names are those of the scope, and only the operator's has
/// integrations.
#[derive(Clone, Copy)]
pub(super) struct Lookups<'a> {
    pub(super) api: &'a Api,
    pub(super) scope: &'a Scope,
}

impl Lookups<'_> {
    /// Turns the name of an integration, or the own ID of a tenant's client, into a client ID. A
    /// client with exactly this ID has precedence. Adds a note if a tenant has such a client.
    pub(super) async fn client_id(
        self,
        given: Option<String>,
        topic: Option<&str>,
        notes: &mut Vec<String>,
    ) -> Option<String> {
        let given = given.filter(|id| !id.is_empty())?;
        if !self.scope.is_whole() {
            return Some(given);
        }
        let name = given.strip_prefix(INTEGRATION_PREFIX).unwrap_or(&given);
        let named = self.api.integrations.all().into_iter().find(|it| it.name == name);
        let Some(integration) = named else { return Some(self.in_tenants(given, topic, notes)) };
        let is_client = self.api.sessions.views().view(&given).await.is_some();
        Some(if is_client { given } else { format!("{INTEGRATION_PREFIX}{}", integration.id) })
    }

    /// Chooses a tenant's client only if no other client can be meant.
    fn in_tenants(self, given: String, topic: Option<&str>, notes: &mut Vec<String>) -> String {
        let (tenants, sessions) = (self.api.security.tenants(), &self.api.sessions);
        if tenants.is_empty() || tenant_of_client(&given).is_some() {
            return given;
        }
        let tenants = match topic.and_then(|topic| tenants.of_topic(topic)) {
            Some(only) => vec![only],
            None => tenants.list(),
        };
        let mut connected = BTreeSet::new();
        sessions.history().clients.visit_after(0, |event| {
            if event.kind == ClientEventKind::Connected && event.client_id.ends_with(&given) {
                connected.insert(event.client_id.clone());
            }
        });
        let is_known = |id: &ClientId| {
            connected.contains(id.as_str()) || sessions.views().subscriptions_count(id) > 0
        };
        let ids = tenants.iter().map(|tenant| tenant.mount().client_id(&given));
        let ids = Vec::from_iter(ids.filter(is_known).take(MAX_NAMESAKES));
        match &ids[..] {
            [] => {}
            [only] if !is_known(&ClientId::new(&given)) => {
                let mount = Mount::of_client(only.as_str());
                let prefix = mount.topic_prefix();
                notes.push(format!("{given} stands for {only}, whose topics start with {prefix}."));
                return only.to_string();
            }
            all => {
                let all = Vec::from_iter(all.iter().map(ClientId::as_str)).join(" or ");
                notes.push(format!(
                    "This is about {given} outside the tenants. For a tenant's client, ask about {all}."
                ));
            }
        }
        given
    }

    /// A client ID for people: an integration has its name instead of its ID.
    pub(super) fn name(self, client_id: &str) -> String {
        let id = client_id.strip_prefix(INTEGRATION_PREFIX).filter(|_| self.scope.is_whole());
        let integration = id.and_then(|id| self.api.integrations.get(id));
        integration
            .map_or_else(|| client_id.to_owned(), |it| format!("{INTEGRATION_PREFIX}{}", it.name))
    }

    /// Where the rewrite rules of each time have sent the messages of a topic or filter.
    pub(super) async fn rewritten(self, filter: &str) -> RewrittenTopics {
        let (rules, filter) =
            (self.api.sessions.rules().rewrites_until(u64::MAX), filter.to_owned());
        let (own, (tenant, _)) = (self.scope.mount().clone(), self.unmounted(&filter));
        let security = Arc::clone(&self.api.security);
        let topics = move || match tenant.is_root() {
            true if own.is_root() => {
                rules.mounted_topics(&security.memberships.names_for_rules(&filter))
            }
            true => rules.own_topics(&own, &filter),
            false => rules.global_topics(&tenant, &filter),
        };
        tokio::task::spawn_blocking(topics).await.unwrap_or_default()
    }

    /// Why an integration sends nothing at present, such as "is disabled".
    pub(super) fn holdup(self, client_id: &str) -> Option<String> {
        let id = client_id.strip_prefix(INTEGRATION_PREFIX).filter(|_| self.scope.is_whole())?;
        if !self.api.integrations.get(id)?.enabled {
            return Some("is disabled".to_owned());
        }
        let status = self.api.integrations.supervisor().status(id).or_else(|| {
            let mut reports = self.api.monitoring.reports().into_iter();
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
    pub(super) fn is_other_stream(self, recipient: &Recipient, topic: &str) -> bool {
        let Some(name) = recipient.filter.as_str().strip_prefix("$stream/") else { return false };
        let rules = self.api.sessions.rules().current();
        let own = Mount::of_client(recipient.client_id.as_str()).own_topic(topic).unwrap_or(topic);
        let mounted = self.below_mount_points(topic);
        let covers = |filter: &str| {
            matches(filter, own) || mounted.iter().any(|(_, own)| matches(filter, own))
        };
        rules.streams().iter().any(|it| it.name() == name && !covers(it.filter().as_str()))
    }

    /// What the present rules make of a topic.
    pub(super) fn new_topic(self, topic: &str) -> Option<String> {
        let ((mount, own), rules) = (self.unmounted(topic), self.api.sessions.rules().current());
        let rewrite = |own| rules.rewrites().topic(own, None).ok().flatten();
        let mut mounted = self.below_mount_points(topic).into_iter();
        let new = mounted.find_map(|(prefix, own)| Some(format!("{prefix}{}", rewrite(own)?)));
        new.or_else(|| Some(mount.topic(&rewrite(own)?).ok()?.into_owned()))
    }

    /// Each way to split a topic outside the tenants into a mount point and the rest.
    fn below_mount_points(self, topic: &str) -> Vec<(&str, &str)> {
        let is_outside = self.scope.is_whole() && self.unmounted(topic).0.is_root();
        if is_outside { self.api.security.memberships.names_for_rules(topic) } else { Vec::new() }
    }

    /// The delayed message that fits, and is due first.
    pub(super) async fn delayed(self, wanted: &Wanted) -> Option<DelayedMessage> {
        let fits = |it: &DelayedMessage| {
            let (batch, topic) = (it.message.batch(), it.message.view().topic);
            let publisher = self.scope.own_client_id(batch.publisher().client_id.as_str());
            publisher.is_some_and(|id| {
                wanted.fits(id, self.scope.shown_topic(topic), batch.received_at_ms())
            })
        };
        let mut after = String::new();
        loop {
            let page = self.api.delayed.messages().page(&after, DELAYED_PAGE);
            after.clone_from(&page.last()?.id);
            if let Some(found) = page.into_iter().find(fits) {
                return Some(DelayedMessage {
                    message: self.scope.shown_message(&found.message),
                    ..found
                });
            }
            tokio::task::yield_now().await;
        }
    }

    /// The mount in which the message rules see a topic or filter, and its name there.
    fn unmounted(self, topic: &str) -> (Mount, &str) {
        let tenant = self.api.security.tenants().of_topic(topic).filter(|_| self.scope.is_whole());
        let mount = tenant.map(|tenant| tenant.mount().clone()).unwrap_or_default();
        let own = mount.own_topic(topic).unwrap_or(topic);
        (mount, own)
    }
}
