//! Finds the shared groups that their members can leave without losing messages.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use sluice_delivery::SessionHandles;
use sluice_routing::{Router, Subscriptions};
use sluice_storage::{Leases, QueueInspector, QueueKey};
use sluice_telemetry::clock;
use tokio::time::{sleep, timeout};

use crate::dependencies::Dependencies;

/// Members get some time to acknowledge the messages that are on their way.
const CHECKS: usize = 10;
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
const TIME_LIMIT: Duration = Duration::from_secs(10);

pub(super) struct DrainedGroups {
    subscriptions: Arc<Subscriptions>,
    session_handles: Arc<SessionHandles>,
    queues: Arc<dyn QueueInspector>,
    leases: Option<Arc<dyn Leases>>,
    router: Router,
}

impl DrainedGroups {
    pub(super) fn new(dependencies: &Dependencies) -> Self {
        Self {
            subscriptions: Arc::clone(&dependencies.subscriptions),
            session_handles: Arc::clone(&dependencies.session_handles),
            queues: Arc::clone(&dependencies.queues.inspect),
            leases: dependencies.leases.clone(),
            router: dependencies.router.clone(),
        }
    }

    /// Returns the groups that are known to have delivered all messages routed before the call.
    pub(super) async fn among(&self, groups: Vec<&String>) -> BTreeSet<String> {
        let (mut drained, now_ms) = (BTreeSet::new(), clock::wall_ms());
        let checks = async {
            for _ in 0..CHECKS {
                if drained.len() == groups.len() {
                    break;
                }
                sleep(CHECK_INTERVAL).await;
                let in_cluster = match &self.leases {
                    Some(leases) => Some(leases.busy_groups().await),
                    None => None,
                };
                for &group in &groups {
                    let is_drained = match &in_cluster {
                        Some(Ok(busy)) => !busy.contains_key(group.as_str()),
                        Some(Err(_)) => false,
                        None => self.is_drained_locally(group, now_ms).await,
                    };
                    drained.extend(is_drained.then(|| group.clone()));
                }
            }
        };
        drop(timeout(TIME_LIMIT, checks).await);
        drained
    }

    /// On a single node, a group's messages also wait in the queues of its members.
    async fn is_drained_locally(&self, group: &str, until_ms: u64) -> bool {
        let backlogs =
            [QueueKey::DeviceGroup(group.into()), QueueKey::ApplicationGroup(group.into())];
        if self.router.local().is_some_and(|local| local.backlogs.may_have_messages(group))
            || backlogs.iter().any(|backlog| self.queues.depth(backlog) > 0)
        {
            return false;
        }
        for (member, _) in self.subscriptions.members_of(group) {
            let Some(handle) = self.session_handles.by_id(member) else { continue };
            let session = handle.snapshot();
            let queue = QueueKey::of(handle.client_id(), session.application);
            if self.queues.depth(&queue) > 0 {
                let summary = self.queues.summary(&queue, session.incarnation).await;
                if !summary.is_ok_and(|it| it.oldest_ms.is_none_or(|oldest| oldest > until_ms)) {
                    return false;
                }
            }
        }
        true
    }
}
