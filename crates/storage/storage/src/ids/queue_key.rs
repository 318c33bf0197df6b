//! Identifiers of queues.

use std::fmt;
use std::sync::Arc;

use sluice_mqtt::ClientId;

use super::group_part::{split_part, without_part};

/// The prefix of every integration's client ID. Clients cannot use such an ID.
pub const INTEGRATION_PREFIX: &str = "$integration/";

/// Whether a client ID belongs to an integration.
#[inline]
pub fn is_integration(client_id: &str) -> bool {
    client_id.starts_with(INTEGRATION_PREFIX)
}

/// Identifies a queue.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum QueueKey {
    /// The queue of a persistent DEVICE session. It is limited by its number of messages (DEV-5).
    Device(ClientId),
    /// The backlog of a shared group of DEVICE clients: messages that no member can take at the
    /// moment. The name is the group's complete filter, including `$share/`. Limited like `Device`
    /// (SHR-3).
    DeviceGroup(Arc<str>),
    /// The queue of a persistent APPLICATION session or of an integration. It is limited by size
    /// and age (APP-3).
    Application(ClientId),
    /// The backlog of a shared group of APPLICATION clients. Limited like `Application` (SHR-4).
    ApplicationGroup(Arc<str>),
}

impl QueueKey {
    /// The queue of a persistent session.
    pub fn of(client_id: &ClientId, application: bool) -> Self {
        match application {
            true => QueueKey::Application(client_id.clone()),
            false => QueueKey::Device(client_id.clone()),
        }
    }

    /// The client, unless the queue belongs to a group.
    pub fn client(&self) -> Option<&ClientId> {
        match self {
            QueueKey::Device(id) | QueueKey::Application(id) => Some(id),
            QueueKey::DeviceGroup(_) | QueueKey::ApplicationGroup(_) => None,
        }
    }

    /// Whether the queue belongs to an integration. Such a queue keeps messages after they have
    /// been sent ([`IntegrationProgress`](crate::IntegrationProgress)).
    pub fn is_integration(&self) -> bool {
        matches!(self, QueueKey::Application(id) if is_integration(id.as_str()))
    }

    /// The backlog of the whole group, if this is that of one of its parts.
    pub fn whole_group(&self) -> Option<Self> {
        let (group, _) = split_part(self.group_filter()?)?;
        Some(match self.is_application() {
            true => QueueKey::ApplicationGroup(group.into()),
            false => QueueKey::DeviceGroup(group.into()),
        })
    }

    /// The client ID or the group's filter.
    pub fn name(&self) -> &str {
        match self {
            QueueKey::Device(id) | QueueKey::Application(id) => id.as_str(),
            QueueKey::DeviceGroup(name) | QueueKey::ApplicationGroup(name) => name,
        }
    }

    /// The group's complete filter, unless the queue belongs to a client.
    pub fn group_filter(&self) -> Option<&Arc<str>> {
        match self {
            QueueKey::DeviceGroup(filter) | QueueKey::ApplicationGroup(filter) => Some(filter),
            QueueKey::Device(_) | QueueKey::Application(_) => None,
        }
    }

    /// Whether the queue is limited by size and age. In a cluster, such queues are stored in Kafka.
    pub fn is_application(&self) -> bool {
        matches!(self, QueueKey::Application(_) | QueueKey::ApplicationGroup(_))
    }
}

impl fmt::Display for QueueKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            QueueKey::Device(id) => write!(f, "client {id}"),
            QueueKey::DeviceGroup(name) => write!(f, "group {}", without_part(name)),
            QueueKey::Application(id) => write!(f, "application {id}"),
            QueueKey::ApplicationGroup(name) => {
                write!(f, "application group {}", without_part(name))
            }
        }
    }
}
