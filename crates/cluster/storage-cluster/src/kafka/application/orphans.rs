//! Finds and deletes Kafka topics whose session or shared group no longer exists.
//!
//! A topic is left over if a delayed node creates it after its session has ended, or if Kafka has
//! lost part of the queue log. The caller lists the existing sessions and groups. This module
//! ignores topics whose names do not follow Sluice's scheme, such as those of other programs.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use sluice_storage::{
    ApplicationTopics, BoxFuture, Incarnation, QueueKey, StorageError, TopicOwner,
};

use super::expiry::expire;
use super::names::{GROUP_DIGEST_BYTES, client_topic_part, group_topic_part};
use super::registry::Registry;
use crate::TopicConfig;
use crate::kafka::settings::KafkaSettings;
use crate::kafka::threads::blocking;

/// The topics of APPLICATION clients and groups.
#[derive(Clone)]
pub(super) struct KafkaApplicationTopics(pub(super) Arc<Registry>);

/// The prefixes of the topic names.
#[derive(Clone, Debug)]
pub(super) struct TopicPrefixes {
    clients: String,
    groups: String,
}

/// A parsed topic name: the part that identifies the client or group, and the incarnation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum ParsedTopic<'a> {
    Client(&'a str, Incarnation),
    Group(&'a str, Incarnation),
}

impl TopicPrefixes {
    fn new(settings: &KafkaSettings) -> Self {
        let topics = &settings.config.topics;
        Self {
            clients: format!("{}.", settings.topic_name(&topics.application)),
            groups: format!("{}.", settings.topic_name(&topics.application_shared)),
        }
    }

    /// Returns `None` for topics of other kinds and of other programs.
    pub(super) fn parse<'a>(&self, topic: &'a str) -> Option<ParsedTopic<'a>> {
        if let Some((owner, incarnation)) = split_name(topic, &self.groups)
            && is_group_part(owner)
        {
            return Some(ParsedTopic::Group(owner, incarnation));
        }
        let (owner, incarnation) = split_name(topic, &self.clients)?;
        // TBMQ, another MQTT broker with the same topic prefixes, names the topic of a shared group
        // `<prefix>.shared.<filter>`. If the filter is a number, this looks like Sluice's topic for
        // a client with the ID "shared", so such topics are never treated as orphans.
        let is_client = owner != "shared" && owner.bytes().all(|byte| byte.is_ascii_alphanumeric());
        is_client.then_some(ParsedTopic::Client(owner, incarnation))
    }

    /// Returns the topics that belong to none of these owners. If no incarnation is given for an
    /// owner, the topics of all its incarnations belong to it.
    fn orphans(&self, topics: Vec<String>, owners: &[TopicOwner]) -> Vec<String> {
        let mut clients = HashSet::new();
        let mut groups = HashSet::new();
        for (queue, incarnation) in owners {
            match queue {
                QueueKey::ApplicationGroup(filter) => {
                    groups.insert((group_topic_part(filter), *incarnation));
                }
                QueueKey::Application(_) | QueueKey::Device(_) | QueueKey::DeviceGroup(_) => {
                    clients.insert((client_topic_part(queue.name()), *incarnation));
                }
            }
        }
        let should_keep = |topic: &str| {
            let (existing, owner, incarnation) = match self.parse(topic) {
                Some(ParsedTopic::Client(owner, incarnation)) => (&clients, owner, incarnation),
                Some(ParsedTopic::Group(owner, incarnation)) => (&groups, owner, incarnation),
                None => return true,
            };
            existing.contains(&(owner.to_owned(), Some(incarnation)))
                || existing.contains(&(owner.to_owned(), None))
        };
        topics.into_iter().filter(|topic| !should_keep(topic)).collect()
    }
}

/// The configuration that applies to a topic, if it is an application log.
pub(in crate::kafka) fn config_of_topic<'a>(
    settings: &'a KafkaSettings,
    topic: &str,
) -> Option<&'a TopicConfig> {
    Some(match TopicPrefixes::new(settings).parse(topic)? {
        ParsedTopic::Client(..) => &settings.config.topics.application,
        ParsedTopic::Group(..) => &settings.config.topics.application_shared,
    })
}

/// Splits a topic's name after the prefix into owner and incarnation.
fn split_name<'a>(topic: &'a str, prefix: &str) -> Option<(&'a str, Incarnation)> {
    let (owner, incarnation) = topic.strip_prefix(prefix)?.rsplit_once('.')?;
    let is_valid = !owner.is_empty() && incarnation.bytes().all(|byte| byte.is_ascii_digit());
    if !is_valid {
        return None;
    }
    Some((owner, Incarnation::new(incarnation.parse().ok()?)))
}

/// Whether [`group_topic_part`] could have returned this string.
fn is_group_part(owner: &str) -> bool {
    let Some((_, digest)) = owner.rsplit_once('-') else { return false };
    owner.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
        && digest.len() == 2 * GROUP_DIGEST_BYTES
        && digest.bytes().all(|byte| byte.is_ascii_hexdigit())
}

impl KafkaApplicationTopics {
    pub(super) fn prefixes(&self) -> TopicPrefixes {
        TopicPrefixes::new(&self.0.settings)
    }

    async fn list_topics(&self) -> Result<Vec<String>, StorageError> {
        let consumers = Arc::clone(&self.0.consumers);
        let topics = blocking(move || consumers.topics()).await?;
        let prefixes = self.prefixes();
        Ok(topics.into_iter().filter(|topic| prefixes.parse(topic).is_some()).collect())
    }
}

impl ApplicationTopics for KafkaApplicationTopics {
    fn list(&self) -> BoxFuture<'_, Result<Vec<String>, StorageError>> {
        Box::pin(self.list_topics())
    }

    fn orphans(&self, topics: Vec<String>, owners: &[TopicOwner]) -> Vec<String> {
        self.prefixes().orphans(topics, owners)
    }

    fn remove(&self, topic: String) -> BoxFuture<'_, Result<(), StorageError>> {
        Box::pin(self.0.delete_topic(topic))
    }

    fn expire<'a>(
        &'a self,
        clients: Option<Duration>,
        groups: Option<Duration>,
        integrations: &'a [String],
    ) -> BoxFuture<'a, Result<(), StorageError>> {
        let others: HashSet<String> = integrations.iter().map(|id| client_topic_part(id)).collect();
        Box::pin(async move {
            let (prefixes, mut result) = (self.prefixes(), Ok(()));
            for topic in self.list_topics().await? {
                let max_age = match prefixes.parse(&topic) {
                    Some(ParsedTopic::Client(id, _)) if !others.contains(id) => clients,
                    Some(ParsedTopic::Group(..)) => groups,
                    Some(ParsedTopic::Client(..)) | None => continue,
                };
                let expired = expire(&self.0, &topic, max_age).await;
                result = result.and(expired);
            }
            result
        })
    }
}

#[cfg(test)]
mod tests {
    use sluice_mqtt::ClientId;

    use super::*;

    /// APP-1: topics of other programs with the same prefix, such as TBMQ's, are not orphans.
    #[test]
    fn only_topics_without_an_owner_are_orphans() {
        let prefixes = TopicPrefixes {
            clients: "p.tbmq.msg.app.".into(),
            groups: "p.tbmq.msg.app.shared.".into(),
        };
        let topic = |queue: &QueueKey, incarnation: u64| match queue {
            QueueKey::ApplicationGroup(filter) => {
                format!("{}{}.{incarnation}", prefixes.groups, group_topic_part(filter))
            }
            QueueKey::Application(_) | QueueKey::Device(_) | QueueKey::DeviceGroup(_) => {
                format!("{}{}.{incarnation}", prefixes.clients, client_topic_part(queue.name()))
            }
        };
        let application_queue = |id: &str| QueueKey::Application(ClientId::new(id));
        let group = |filter: &str| QueueKey::ApplicationGroup(Arc::from(filter));
        let owners = [
            (application_queue("a"), Some(Incarnation::new(5))),
            (application_queue("ü"), Some(Incarnation::new(6))),
            (group("$share/g/t"), None),
        ];
        let orphans = [
            topic(&application_queue("a"), 4),
            topic(&application_queue("b"), 5),
            topic(&application_queue("ü"), 7),
            topic(&group("$share/h/t"), 5),
        ];
        let others = [
            topic(&owners[0].0, 5),
            topic(&owners[1].0, 6),
            topic(&owners[2].0, 1),
            topic(&owners[2].0, 2),
            "p.tbmq.msg.app.a".to_owned(),
            "p.tbmq.msg.app.5".to_owned(),
            "p.tbmq.msg.app.a.".to_owned(),
            "p.tbmq.msg.app.a.x5".to_owned(),
            "p.tbmq.msg.app.a-b.5".to_owned(),
            "p.tbmq.msg.app.shared.5".to_owned(),
            "p.tbmq.msg.app.shared.a.5".to_owned(),
            "p.tbmq.msg.app.shared.a-b.5".to_owned(),
            "p.tbmq.msg.all".to_owned(),
            "tbmq.msg.app.b.5".to_owned(),
            "q.tbmq.msg.app.b.5".to_owned(),
        ];
        let topics = orphans.iter().chain(&others).cloned().collect();
        assert_eq!(prefixes.orphans(topics, &owners), orphans);
        assert!(prefixes.orphans(others.to_vec(), &owners).is_empty());
    }
}
