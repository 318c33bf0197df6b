//! Tells a client's outbox which messages it may send.

use std::sync::Arc;

use sluice_delivery::{Permission, ReceivePermissions};
use sluice_security::{Grant, TopicService};

pub(crate) fn receive_permissions(
    grant: &Arc<Grant>,
    service: Option<&Arc<TopicService>>,
) -> ReceivePermissions {
    let grant = Arc::clone(grant);
    match service.filter(|_| grant.has_topic_service()).cloned() {
        None => Arc::new(move |topic, client_topic| {
            checked(&grant, topic, client_topic).all(|topic| grant.may_receive(topic)).into()
        }),
        Some(service) => Arc::new(move |topic, client_topic| {
            with_service(&service, &grant, checked(&grant, topic, client_topic))
        }),
    }
}

/// The topics that must all be allowed. `client_topic` is that of a rewritten subscription.
fn checked<'a>(
    grant: &Grant,
    topic: &'a str,
    client_topic: Option<&'a str>,
) -> impl Iterator<Item = &'a str> + use<'a> {
    let checks_topic = client_topic.is_none() || grant.checks_rewritten(topic);
    checks_topic.then_some(topic).into_iter().chain(client_topic)
}

fn with_service<'a>(
    service: &Arc<TopicService>,
    grant: &Arc<Grant>,
    topics: impl Iterator<Item = &'a str>,
) -> Permission {
    let mut undecided = Vec::new();
    for topic in topics {
        match service.may_receive(grant, topic) {
            Some(true) => {}
            Some(false) => return Permission::Denied,
            None => undecided.push(topic.to_owned()),
        }
    }
    if undecided.is_empty() {
        return Permission::Allowed;
    }
    let (service, grant) = (Arc::clone(service), Arc::clone(grant));
    Permission::Undecided(Box::pin(async move {
        for topic in &undecided {
            if !Box::pin(service.ask_about_message(&grant, topic)).await? {
                return Some(false);
            }
        }
        Some(true)
    }))
}
