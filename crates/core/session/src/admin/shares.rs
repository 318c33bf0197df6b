//! Lists shared groups for administrators, and manages their [`SharedSubscription`] records.
//!
//! A *group* exists while clients subscribe to its `$share/…` filter. A *share* is an optional
//! record that an administrator creates to configure one or more groups. The REST API and the user
//! documentation call it a "shared subscription". Some API fields and settings say "entity".

use std::collections::BTreeMap;
use std::sync::Arc;

use sluice_delivery::SessionHandles;
use sluice_mqtt::{ClientId, TopicFilter};
use sluice_routing::{Policy, SharedSubscription, Subscriptions};
use sluice_security::ClientType;
use sluice_storage::{Leases, QueueInspector, QueueKey};
use sluice_telemetry::clock;

use crate::dependencies::Dependencies;
use crate::state::tables::TableWriter;

/// Maximum length of a share's name in bytes.
const MAX_NAME_BYTES: usize = 255;
/// The maximum value of `partitions`.
const MAX_PARTITIONS: u64 = 1000;

/// A request to create or change a share.
#[derive(Clone, Debug, Default)]
pub struct ShareDraft {
    /// The ID of the share to change, or `None` to create a new one.
    pub id: Option<String>,
    pub name: String,
    pub filter: String,
    pub partitions: Option<u64>,
    /// The name of the distribution policy, or `None` to use the configured default.
    pub policy: Option<String>,
}

/// Why a share was not created, changed or deleted.
#[derive(Debug, thiserror::Error)]
pub enum ShareError {
    #[error("shared subscription not found")]
    NotFound,
    #[error("{0}")]
    Invalid(String),
    #[error("{0}")]
    Conflict(String),
    #[error("storage is unavailable")]
    Storage,
}

/// A member of a shared group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberView {
    pub client_id: ClientId,
    /// Whether the client is connected, to this node or another one.
    pub connected: bool,
    pub client_type: ClientType,
    pub qos: u8,
}

/// A snapshot of a shared group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupView {
    /// The whole filter, including `$share/…`.
    pub filter: TopicFilter,
    pub policy: Policy,
    /// The share that applies to this group, if any.
    pub share: Option<Arc<SharedSubscription>>,
    pub members: Vec<MemberView>,
    /// The number of messages in the group's backlog, as far as this node knows.
    pub waiting: u64,
}

impl GroupView {
    /// Whether the group has APPLICATION clients.
    pub fn is_application(&self) -> bool {
        self.members.iter().any(|member| member.client_type == ClientType::Application)
    }
}

fn invalid<T>(text: impl Into<String>) -> Result<T, ShareError> {
    Err(ShareError::Invalid(text.into()))
}

impl ShareDraft {
    fn validate(&self) -> Result<SharedSubscription, ShareError> {
        let name = self.name.trim();
        if name.is_empty() || name.len() > MAX_NAME_BYTES {
            return invalid(format!("name must be 1 to {MAX_NAME_BYTES} bytes long"));
        }
        let filter = match TopicFilter::new(&self.filter) {
            Ok(filter) => filter,
            Err(error) => return invalid(format!("topicFilter {error}")),
        };
        let partitions = self.partitions.unwrap_or(1);
        if !(1..=MAX_PARTITIONS).contains(&partitions) {
            return invalid(format!("partitions must be between 1 and {MAX_PARTITIONS}"));
        }
        let policy = match self.policy.as_deref() {
            None | Some("") => None,
            Some(text) => match Policy::parse(text) {
                Some(policy) => Some(policy),
                None => {
                    let names = Policy::NAMES.map(|(name, _)| name).join(", ");
                    return invalid(format!("processingType must be one of {names}"));
                }
            },
        };
        Ok(SharedSubscription {
            id: SharedSubscription::id_of(&filter),
            name: name.to_owned(),
            filter,
            partitions: partitions as u32,
            policy,
            created_ms: clock::wall_ms(),
        })
    }
}

/// The shares and the shared groups of all nodes.
pub struct Shares {
    subscriptions: Arc<Subscriptions>,
    session_handles: Arc<SessionHandles>,
    queues: Arc<dyn QueueInspector>,
    leases: Option<Arc<dyn Leases>>,
    tables: TableWriter,
}

impl Shares {
    pub(crate) fn new(dependencies: &Dependencies) -> Arc<Self> {
        Arc::new(Self {
            subscriptions: Arc::clone(&dependencies.subscriptions),
            session_handles: Arc::clone(&dependencies.session_handles),
            queues: Arc::clone(&dependencies.queues.inspect),
            leases: dependencies.leases.clone(),
            tables: TableWriter::new(dependencies),
        })
    }

    /// Returns all shares, in no particular order.
    pub fn all(&self) -> Vec<Arc<SharedSubscription>> {
        self.subscriptions.shared().all()
    }

    pub fn get(&self, id: &str) -> Option<Arc<SharedSubscription>> {
        self.subscriptions.shared().get(id)
    }

    /// Creates a share, or changes the name and policy of an existing one. The change applies from
    /// the next message.
    pub async fn save(&self, draft: ShareDraft) -> Result<Arc<SharedSubscription>, ShareError> {
        let shares = self.subscriptions.shared();
        let _guard = shares.lock_writes().await;
        let share = self.check_save(&draft)?;
        self.tables.put_durably(share.row()).await.ok_or(ShareError::Storage)?;
        shares.get(&share.id).ok_or(ShareError::Storage)
    }

    /// Returns the share that [`Self::save`] would store.
    pub fn check_save(&self, draft: &ShareDraft) -> Result<SharedSubscription, ShareError> {
        let shares = self.subscriptions.shared();
        let mut share = draft.validate()?;
        let existing = shares.get(&share.id);
        if let Some(id) = draft.id.as_deref().filter(|id| !id.is_empty()) {
            let old = shares.get(id).ok_or(ShareError::NotFound)?;
            if old.filter != share.filter {
                return invalid("topicFilter cannot be changed");
            }
            if draft.partitions.is_some_and(|requested| requested != u64::from(old.partitions)) {
                let text = format!(
                    "partitions cannot be changed: the shared subscription has {}",
                    old.partitions
                );
                return invalid(text);
            }
            (share.partitions, share.created_ms) = (old.partitions, old.created_ms);
        } else if let Some(existing) = existing {
            let text = format!(
                "a shared subscription with this topicFilter already exists: {}",
                existing.id
            );
            return Err(ShareError::Conflict(text));
        }
        Ok(share)
    }

    /// Deletes a share. Fails if any group that it applies to has members.
    pub async fn delete(&self, id: &str) -> Result<(), ShareError> {
        let shares = self.subscriptions.shared();
        let _guard = shares.lock_writes().await;
        self.check_delete(id)?;
        let deletion = SharedSubscription::tombstone(id);
        self.tables.put_durably(deletion).await.ok_or(ShareError::Storage)?;
        Ok(())
    }

    pub fn check_delete(&self, id: &str) -> Result<(), ShareError> {
        let share = self.get(id).ok_or(ShareError::NotFound)?;
        let groups = self.subscriptions.groups();
        let members: usize = groups
            .iter()
            .filter(|(filter, _)| share.applies_to(filter))
            .map(|(_, members)| members.len())
            .sum();
        if members > 0 {
            let text = format!(
                "the shared subscription has {members} members; they must unsubscribe first"
            );
            return Err(ShareError::Conflict(text));
        }
        Ok(())
    }

    /// Returns the shared groups of the cluster with their members and the number of waiting
    /// messages.
    pub async fn groups(&self) -> Vec<GroupView> {
        let in_cluster = match &self.leases {
            Some(leases) => leases.backlogs().await,
            None => BTreeMap::new(),
        };
        let shares = self.subscriptions.shared();
        let groups = self.subscriptions.groups().into_iter();
        let group_view = |(filter, members): (TopicFilter, Vec<_>)| {
            let member_view = |(handle_id, entry): (_, sluice_routing::SubscriptionEntry)| {
                let handle = self.session_handles.by_id(handle_id)?;
                let snapshot = handle.snapshot();
                let qos = entry.options.qos.bits();
                let client_type = match snapshot.application {
                    true => ClientType::Application,
                    false => ClientType::Device,
                };
                let connected = snapshot.outbox.is_some() || handle.is_connected_remotely();
                Some(MemberView {
                    client_id: handle.client_id().clone(),
                    connected,
                    client_type,
                    qos,
                })
            };
            let name: Arc<str> = Arc::from(filter.as_str());
            let counted = in_cluster.get(&name).copied();
            // On a single node, a group has at most one backlog, under either key.
            let backlogs =
                [QueueKey::DeviceGroup(Arc::clone(&name)), QueueKey::ApplicationGroup(name)];
            GroupView {
                policy: shares.policy(&filter),
                share: shares.find(&filter),
                members: members.into_iter().filter_map(member_view).collect(),
                waiting: counted.unwrap_or_else(|| {
                    backlogs.iter().map(|backlog| self.queues.depth(backlog)).sum()
                }),
                filter,
            }
        };
        groups.map(group_view).collect()
    }
}
