//! The topic of a republished message.
//!
//! The integration publishes on behalf of its administrator. A publisher that could choose the new
//! topic would get around its own topic rules, so the administrator must set a limit for that.

use sluice_mqtt::EventType;
use sluice_mqtt::mount::{tenant_of_client, tenant_of_topic};

use crate::Message;
use crate::config_reader::ConfigReader;
use crate::expression::{Expression, ExpressionContext, VARIABLES};
use crate::reshape::{KEYS, Reshape, fill_topic, read_topic};
use crate::template::{Escape, Template};

/// Topic rules have checked these variables, or can rely on them in the same way.
const CHECKED_VARIABLES: [&str; 7] =
    ["topic", "levels", "clientId", "tenant", "ownClientId", "username", "eventType"];

pub(super) struct NewTopic {
    template: Template,
}

impl NewTopic {
    pub(super) fn read(settings: &mut ConfigReader<'_>) -> Self {
        let template = read_topic(settings, "plant-1/${topic}", Expression::parse);
        if let Some(cause) = free_choice(&template)
            && settings.filters(KEYS.allowed_topics).is_ok_and(|allowed| allowed.is_empty())
        {
            let reason = format!(
                "required, because {cause}, so publishers could reach topics that their rules \
                 deny; list the intended ones, such as [\"alerts/+\"]"
            );
            settings.error(KEYS.allowed_topics, reason);
        }
        Self { template }
    }

    pub(super) fn template(&self) -> &Template {
        &self.template
    }

    pub(super) fn of(
        &self,
        context: &ExpressionContext<'_>,
        reshape: &Reshape,
    ) -> Result<String, String> {
        let topic = fill_topic(&self.template, context, Escape::No)?;
        reshape.check_allowed(&topic)?;
        if !reshape.limits_topics() {
            let is_refused = matches!(
                context.message.event_type(),
                Some(EventType::AuthenticationFailed | EventType::ConnectionFailed)
            );
            let message = context.message;
            let tenant = tenant_of_client(&message.client_id);
            let is_unsafe = |name, value: &str| {
                self.template.uses_variable(name) && (is_refused || value.contains('/'))
            };
            if tenant.is_some() && self.template.uses_variable("clientId") {
                return Err("the clientId of a tenant's client has slashes: use ownClientId".into());
            }
            if is_unsafe("clientId", &message.client_id)
                || is_unsafe("ownClientId", message.own_client_id())
                || is_unsafe("tenant", tenant.unwrap_or_default())
            {
                return Err(
                    "a client ID with a slash, or of a refused client, needs allowedTopics".into(),
                );
            }
            if self.template.uses_variable("username") {
                check_username(context.message.username.as_deref())?;
            }
        }
        Ok(topic)
    }

    /// `created_ms` is that of the tenant that the new topic leads to, if any.
    pub(super) fn check_tenant(
        &self,
        topic: &str,
        created_ms: Option<u64>,
        message: &Message,
    ) -> Result<(), &'static str> {
        // It may be from or for a deleted tenant of the same name.
        if created_ms.is_some_and(|created_ms| message.received_ms < created_ms) {
            return Err("the message is older than the tenant of its new topic");
        }
        let uses = |name| self.template.uses_variable(name);
        let is_unique = match tenant_of_client(&message.client_id) {
            Some(own) if tenant_of_topic(topic) == Some(own) => true,
            Some(_) => created_ms.is_none() && uses("tenant"),
            None => created_ms.is_none(),
        };
        if !is_unique && (uses("ownClientId") || uses("username")) {
            return Err(
                "ownClientId and username are unique only within a tenant: the topic must \
                        be in the publisher's tenant, or outside all tenants and use ${tenant}",
            );
        }
        Ok(())
    }
}

fn check_username(name: Option<&str>) -> Result<(), &'static str> {
    let name = name.ok_or("username needs a verified user, and a sender rule for this topic")?;
    if name.contains('/') { Err("a user name with a slash needs allowedTopics") } else { Ok(()) }
}

/// Explains how the template lets a publisher choose the topic, if it does.
fn free_choice(template: &Template) -> Option<String> {
    if template.has_expressions() && !template.prefix().contains('/') {
        return Some("the first level of topicName is not fixed".into());
    }
    let mut unchecked = VARIABLES.into_iter().filter(|name| !CHECKED_VARIABLES.contains(name));
    unchecked.find(|name| template.uses_variable(name)).map(|name| format!("topicName uses {name}"))
}
