//! Finds and removes the sessions and messages that are stored under a tenant's names. Each removal
//! can be cancelled and repeated.

use std::iter::successors;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use sluice_mqtt::ClientId;
use sluice_mqtt::mount::{Mount, tenant_of_group};
use sluice_routing::{DelayedMessage, DelayedMessages, Router};
use sluice_storage::{Erasures, Leases, StorageError, TableStore};
use sluice_telemetry::clock;
use tokio::time::{sleep, timeout};

use super::answers::{ErasureState, Question};
use super::nodes::Nodes;
use crate::dependencies::Dependencies;
use crate::engine::Engine;
use crate::lifecycle::commands::{SessionCommands, SessionError};
use crate::retained::RetainedMessages;

/// This many removals run at the same time, and so share a sync.
const PAGE_SIZE: usize = 256;
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const WAIT_LIMIT: Duration = Duration::from_secs(30);

pub struct TenantData {
    engine: Arc<dyn Engine>,
    commands: Arc<SessionCommands>,
    nodes: Arc<Nodes>,
    retained: Arc<RetainedMessages>,
    delayed: Arc<DelayedMessages>,
    leases: Option<Arc<dyn Leases>>,
    router: Router,
    erasures: Erasures,
    tables: Arc<dyn TableStore>,
}

impl TenantData {
    pub(crate) fn new(
        dependencies: &Dependencies,
        engine: &Arc<dyn Engine>,
        commands: &Arc<SessionCommands>,
        nodes: &Arc<Nodes>,
    ) -> Self {
        Self {
            engine: Arc::clone(engine),
            commands: Arc::clone(commands),
            nodes: Arc::clone(nodes),
            retained: RetainedMessages::new(dependencies),
            delayed: Arc::clone(&dependencies.delayed),
            leases: dependencies.leases.clone(),
            router: dependencies.router.clone(),
            erasures: dependencies.erasures.clone(),
            tables: Arc::clone(&dependencies.tables),
        }
    }

    /// The clients that have a session on any node, in pages.
    pub fn clients(&self, mount: &Mount) -> impl Iterator<Item = Vec<ClientId>> + Send {
        let page = move |after: &str| {
            let mut page = self.engine.clients_after(after, PAGE_SIZE);
            page.retain(|id| mount.own_client_id(id.as_str()).is_some());
            (!page.is_empty()).then_some(page)
        };
        successors(page(mount.client_prefix()), move |previous| page(previous.last()?.as_str()))
    }

    /// The global topics that have a retained message, in pages that may be empty.
    pub fn retained_topics(&self, mount: &Mount) -> impl Iterator<Item = Vec<String>> + Send {
        let pages = mount.all_topics().into_iter().flat_map(move |filter| {
            successors(Some(self.retained.page(Some(&filter), None)), move |(_, cursor)| {
                Some(self.retained.page(Some(&filter), Some(cursor.as_ref()?)))
            })
        });
        pages.map(move |(page, _)| {
            let topics = page.iter().map(|message| message.view().topic);
            topics.filter(|topic| mount.own_topic(topic).is_some()).map(str::to_owned).collect()
        })
    }

    /// The delayed messages for the tenant's topics, whoever has sent them, in pages that may be
    /// empty.
    pub fn delayed(&self, mount: &Mount) -> impl Iterator<Item = Vec<DelayedMessage>> + Send {
        let pages = successors(Some(self.delayed.page("", PAGE_SIZE)), move |previous| {
            Some(self.delayed.page(&previous.last()?.id, PAGE_SIZE))
        });
        pages.map(move |mut page| {
            page.retain(|it| mount.own_topic(it.message.view().topic).is_some());
            page
        })
    }

    /// Waits until no node accepts the tenant's clients and administrators any more.
    pub async fn wait_until_closed(&self, tenant: &str) -> Result<(), StorageError> {
        within("a node has not confirmed the deletion", async {
            loop {
                let answers = self.nodes.ask_all(Question::IsDeleting { tenant: tenant.into() });
                if answers.await.iter().all(|(_, answer)| *answer == Some(true)) {
                    return Ok(());
                }
                sleep(POLL_INTERVAL).await;
            }
        })
        .await
    }

    /// Waits until all messages and Wills that any node has stored have reached the queues and this
    /// node's retained table.
    pub async fn wait_until_routed(&self) -> Result<(), StorageError> {
        within("earlier messages are still being routed", async {
            match &self.router {
                Router::Local(local) => local.progress.wait_routed(local.log.end(0).offset).await,
                Router::Cluster(cluster) => {
                    cluster.route_all().await?;
                    cluster.sync_retained().await?;
                }
            }
            Ok(())
        })
        .await
    }

    /// Removes the sessions with their subscriptions and queues.
    pub async fn remove_sessions(&self, mount: &Mount) -> Result<(), StorageError> {
        for page in self.clients(mount) {
            let removed = join_all(page.iter().map(|id| self.commands.remove(id.as_str(), None)));
            if removed.await.contains(&Err(SessionError::Unavailable)) {
                return Err(StorageError::Unavailable("cannot remove a session".into()));
            }
        }
        Ok(())
    }

    /// Erases all messages that the tenant has had so far, and waits until every node knows that.
    ///
    /// Each node dates messages by its own clock. So the erasure reaches to the time of the fastest
    /// clock, and is complete when the slowest has passed that time.
    pub async fn erase_messages(&self, tenant: &str) -> Result<(), StorageError> {
        let ask =
            || self.nodes.ask_all::<ErasureState>(Question::Erasure { tenant: tenant.into() });
        within("a node runs an earlier release, does not answer, or has a wrong clock", async {
            let clocks = ask().await.into_iter().filter_map(|(_, state)| Some(state?.now_ms));
            let before_ms = clocks.fold(clock::wall_ms(), u64::max) + 1;
            self.erasures.erase_tenant(&*self.tables, tenant, before_ms).await?;
            let is_done = |it: ErasureState| it.erased_before_ms.min(it.now_ms) >= before_ms;
            while !ask().await.iter().all(|(_, state)| state.is_some_and(is_done)) {
                sleep(POLL_INTERVAL).await;
            }
            Ok(())
        })
        .await
    }

    pub async fn remove_retained(&self, mount: &Mount) -> Result<(), StorageError> {
        for page in self.retained_topics(mount) {
            let deleted = join_all(page.iter().map(|topic| self.retained.delete(topic)));
            if deleted.await.contains(&false) {
                return Err(StorageError::Unavailable("cannot delete a retained message".into()));
            }
        }
        Ok(())
    }

    /// A shared group drops its messages some time after its last member is gone. Until then, a new
    /// member would get them.
    pub async fn wait_for_groups(&self, tenant: &str) -> Result<(), StorageError> {
        within("a shared group still has messages", async {
            while self.busy_groups().await?.iter().any(|it| tenant_of_group(it) == Some(tenant)) {
                sleep(POLL_INTERVAL).await;
            }
            Ok(())
        })
        .await
    }

    async fn busy_groups(&self) -> Result<Vec<Arc<str>>, StorageError> {
        if let Some(leases) = &self.leases {
            return Ok(leases.busy_groups().await?.into_keys().collect());
        }
        let backlogs = self.router.local().into_iter().flat_map(|local| local.backlogs.queues());
        Ok(backlogs.map(|(queue, _)| queue.name().into()).collect())
    }
}

async fn within(
    reason: &str,
    wait: impl Future<Output = Result<(), StorageError>>,
) -> Result<(), StorageError> {
    timeout(WAIT_LIMIT, wait).await.map_err(|_| StorageError::Unavailable(reason.into()))?
}
