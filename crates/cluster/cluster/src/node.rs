//! The order in which the parts of a cluster node start and stop.

use std::sync::Arc;
use std::time::Duration;

use sluice_cluster_control::Control;
use sluice_cluster_history::{ClusterHistory, MeteredLogs};
use sluice_cluster_queues::Queues;
use sluice_cluster_queues::application::Topics;
use sluice_cluster_routing::Router;
use sluice_cluster_services::{Layout, Services, Topic};
use sluice_routing::{ClusterRouting, Routing};
use sluice_session::session_route;
use sluice_storage::{BoxFuture, History, RunId, StorageError, Stores, TableStore, TokenBucket};
use tokio::runtime::Handle;

use crate::idle_logs::fill_idle_logs;
use crate::sessions::{Outboxes, resolve, session_state};
use crate::tables::Tables;
use crate::{calls, spreads};

#[derive(Clone)]
pub struct Settings {
    pub control: sluice_cluster_control::Settings,
    pub queues: sluice_cluster_queues::Settings,
    /// How often expired retained messages are deleted.
    pub retained_expiry_period: Duration,
    /// How often the logs are checked for whether their traffic has ended.
    pub idle_check_period: Duration,
    /// Where the history is read, so that clients do not wait for it.
    pub history_runtime: Option<Handle>,
}

impl Settings {
    pub fn new(node: &str, run: RunId, layout: Layout) -> Self {
        Self {
            control: sluice_cluster_control::Settings::new(node, run, layout, resolve),
            queues: sluice_cluster_queues::Settings::default(),
            retained_expiry_period: Duration::from_mins(1),
            idle_check_period: Duration::from_secs(70),
            history_runtime: None,
        }
    }
}

/// This node's part of the cluster. Dropping the last clone ends all tasks, as a crash does.
#[derive(Clone)]
pub struct Cluster {
    control: Arc<AbortOnDrop>,
    queues: Queues,
    router: Router,
    history: ClusterHistory,
    routing: Routing,
    idle_check_period: Duration,
}

struct AbortOnDrop(Control);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Cluster {
    /// Joins the cluster. The tables then stand still until [`Self::start`], so that the caller can
    /// load and observe them.
    pub async fn open(
        services: Services,
        topics: Arc<dyn Topics>,
        routing: Routing,
        settings: Settings,
    ) -> Result<Self, StorageError> {
        let logs = Arc::new(MeteredLogs::new(services.logs));
        let services = Services { logs: Arc::<MeteredLogs>::clone(&logs), ..services };
        let control = Control::open(services, settings.control).await?;
        let guard = Arc::new(AbortOnDrop(control.clone()));
        let queues = Queues::new(&control, settings.queues, session_state, topics);
        queues.set_sink(Arc::new(Outboxes(Arc::downgrade(&routing.session_handles))));
        let expiry_period = settings.retained_expiry_period;
        let router = Router::new(&control, &queues, &routing, session_route, expiry_period)?;
        let runtime = settings.history_runtime.unwrap_or_else(Handle::current);
        let history = ClusterHistory::new(&control, &queues, &router, logs, runtime);
        control.join().await?;
        queues.start();
        calls::connect(&control);
        let idle_check_period = settings.idle_check_period;
        Ok(Self { control: guard, queues, router, history, routing, idle_check_period })
    }

    /// Catches up with the logs that every node reads. From now on, the stores accept changes.
    pub async fn start(&self) -> Result<(), StorageError> {
        tokio::try_join!(biased; self.control().start(), self.router.start()).map(drop)
    }

    /// Takes a share of the dispatchers and queue owners. Call this after [`Self::start`].
    pub async fn work(&self) -> Result<(), StorageError> {
        // Dispatchers need tokens until they stop, which is after the node's clients have left.
        for quota in self.routing.limits.quotas().map(Arc::clone) {
            self.control().spawn("quota", async move { quota.run().await });
        }
        let (queues, router) = (self.queues.clone(), self.router.clone());
        let working = self.control().work(move |assignment| match assignment.log().topic {
            Topic::Queue => queues.work(assignment),
            _ => router.work(assignment),
        });
        working.await
    }

    /// What the sessions need, and a future that [starts](Self::start) this node and makes it
    /// [work](Self::work).
    pub fn for_sessions(
        &self,
    ) -> (Routing, Arc<dyn ClusterRouting>, BoxFuture<'static, Result<(), StorageError>>) {
        let this = self.clone();
        let start = async move {
            this.start().await?;
            let (limits, period) = (this.queues.limits(), this.idle_check_period);
            let fill = fill_idle_logs(this.control().clone(), limits, period);
            this.control().spawn("idle logs", fill);
            this.start_spreads();
            tokio::join!(biased; this.work(), this.history.start()).0
        };
        (self.routing.clone(), Arc::new(self.router.clone()), Box::pin(start))
    }

    fn start_spreads(&self) {
        let (control, subscriptions) = (self.control(), Arc::clone(&self.routing.subscriptions));
        control.spawn("spreads", spreads::follow_definitions(control.clone(), subscriptions));
        let serve = spreads::serve_parts(control.clone(), self.queues.clone(), self.router.clone());
        control.spawn("group parts", serve);
    }

    /// Stores the last changes to queues, hands over the partitions, and leaves the cluster.
    pub async fn stop(&self, timeout: Duration) -> Result<(), StorageError> {
        let flush = tokio::time::timeout(timeout / 2, self.queues.flush());
        let (flushed, ()) = tokio::join!(biased; flush, self.history.stop());
        // Leave even after a failure, so that the other nodes need not wait for missed heartbeats.
        let left = self.control().stop(timeout / 2).await;
        let text = "Kafka did not confirm all records before shutdown";
        flushed.map_err(|_| StorageError::Unavailable(text.into())).and(left)
    }

    pub fn stores(
        &self,
        quota_bucket: Arc<dyn TokenBucket>,
        device_bucket: Arc<dyn TokenBucket>,
    ) -> Stores {
        Stores {
            log: self.router.log(),
            local_log: None,
            history: self.history(),
            facts: Arc::new(self.history.clone()),
            tables: self.tables(),
            queues: self.queues.handles(),
            leases: Some(self.queues.leases()),
            quota_bucket,
            device_bucket,
            peers: Some(Arc::clone(self.control().peers())),
        }
    }

    pub fn history(&self) -> Arc<dyn History> {
        Arc::new(self.history.clone())
    }

    pub fn tables(&self) -> Arc<dyn TableStore> {
        Arc::new(Tables::new(self.control().tables(), self.router.clone()))
    }

    pub fn control(&self) -> &Control {
        &self.control.0
    }

    pub fn queues(&self) -> &Queues {
        &self.queues
    }

    pub fn router(&self) -> &Router {
        &self.router
    }

    pub fn routing(&self) -> &Routing {
        &self.routing
    }
}
