//! The topic of a republished message.
//!
//! The integration publishes on behalf of its administrator. A publisher that could choose the new
//! topic would get around its own topic rules, so the administrator must set a limit for that.

use sluice_mqtt::mount::{tenant_of_client, tenant_of_topic};
use sluice_mqtt::{EventType, TopicFilter, check_topic_name, has_reserved_prefix, matches};

use crate::Message;
use crate::config_reader::ConfigReader;
use crate::expression::{ExpressionContext, VARIABLES};
use crate::template::{Escape, Template};

const TOPIC: &str = "clientConfiguration.topicName";
const ALLOWED: &str = "clientConfiguration.allowedTopics";

/// Topic rules have checked these variables, or can rely on them in the same way.
const CHECKED_VARIABLES: [&str; 7] =
    ["topic", "levels", "clientId", "tenant", "ownClientId", "username", "eventType"];

pub(super) struct NewTopic {
    template: Template,
    /// May be empty if the template itself is a sufficient limit.
    allowed: Vec<TopicFilter>,
}

impl NewTopic {
    pub(super) fn read(settings: &mut ConfigReader<'_>) -> Self {
        let text = settings.required_text(TOPIC, "plant-1/${topic}");
        let template = Template::parse(text).and_then(|template| {
            let checked =
                if text.is_empty() { Ok(()) } else { check(&template.with_dummy_values()) };
            checked.map(|()| template).map_err(|reason| format!("the topic {reason}"))
        });
        let template = settings.value_or_report(TOPIC, template);
        let allowed = settings.filters(ALLOWED).and_then(|allowed| match free_choice(&template) {
            Some(cause) if allowed.is_empty() => Err(format!(
                "required, because {cause}, so publishers could reach topics that their rules \
                 deny; list the intended ones, such as [\"alerts/+\"]"
            )),
            Some(_) | None => Ok(allowed),
        });
        Self { template, allowed: settings.value_or_report(ALLOWED, allowed) }
    }

    pub(super) fn lacks_field(&self, context: &ExpressionContext<'_>) -> bool {
        self.template.lacks_field(context)
    }

    pub(super) fn of(&self, context: &ExpressionContext<'_>) -> Result<String, String> {
        let topic = self.template.fill(context, Escape::No)?;
        check(&topic).map_err(|reason| format!("the topic {topic:?} {reason}"))?;
        if self.allowed.is_empty() {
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
        } else if !self.allowed.iter().any(|filter| matches(filter.as_str(), &topic)) {
            return Err(format!("the topic {topic:?} matches none of the allowedTopics"));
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

fn check(topic: &str) -> Result<(), String> {
    check_topic_name(topic).map_err(|error| error.to_string())?;
    if has_reserved_prefix(topic) { Err("is reserved for the broker".into()) } else { Ok(()) }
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
