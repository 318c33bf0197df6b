//! The part that each node plays in a change of the rewrite rules (see `rewrites`).

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use sluice_mqtt::ClientId;
use sluice_routing::Router;
use sluice_rules::{Kind, RewriteChange, RuleStore};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};

use crate::client::conn::Conn;
use crate::dependencies::Dependencies;
use crate::state::registry::Registry;
use crate::subscribe::change::Subscribing;
use crate::subscribe::moves::impact::Impact;
use crate::subscribe::moves::steps::Step;
use crate::subscribe::transition::TransitionId;

/// Shorter than the time for which the coordinator waits for an answer.
const WAIT_LIMIT: Duration = Duration::from_secs(12);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Order {
    Preview {
        new: Vec<Value>,
        clients: Vec<String>,
    },
    Begin {
        id: TransitionId,
        old: Vec<Value>,
        new: Vec<Value>,
    },
    Move {
        id: TransitionId,
        step: Step,
        clients: Vec<String>,
    },
    /// Waits until the node has the new rules, and has stored all messages under the old ones.
    Settle {
        id: TransitionId,
        new: Vec<Value>,
    },
    End {
        id: TransitionId,
    },
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Done {
    /// The positions of the clients that this node has handled.
    pub(super) clients: Vec<usize>,
    pub(super) impact: Impact,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Refusal {
    OtherChange,
    NotReady,
}

pub(crate) struct RewriteNode {
    rules: Arc<RuleStore>,
    registry: Arc<Registry>,
    subscribing: Arc<Subscribing>,
    router: Router,
}

impl RewriteNode {
    pub(crate) fn new(
        dependencies: &Dependencies,
        registry: &Arc<Registry>,
        subscribing: &Arc<Subscribing>,
    ) -> Self {
        Self {
            rules: Arc::clone(&dependencies.rules),
            registry: Arc::clone(registry),
            subscribing: Arc::clone(subscribing),
            router: dependencies.router.clone(),
        }
    }

    /// Cancel safe: no.
    pub(super) async fn execute(&self, order: Order) -> Result<Done, Refusal> {
        let transition = &self.subscribing.transition;
        match order {
            Order::Preview { new, clients } => {
                let change = change_to(&self.rules, new).await.ok_or(Refusal::NotReady)?;
                return Ok(self.visit(&clients, &change, &Step::Preview).await);
            }
            Order::Move { id, step, clients } => {
                let is_settled = matches!(step, Step::RemoveOld { .. });
                let change = transition.renew(&id, is_settled).ok_or(Refusal::NotReady)?;
                return Ok(self.visit(&clients, &change, &step).await);
            }
            Order::Begin { id, old, new } => {
                timeout(WAIT_LIMIT, self.wait_for(&old)).await.map_err(|_| Refusal::OtherChange)?;
                let change = change_to(&self.rules, new).await.ok_or(Refusal::NotReady)?;
                transition.begin(id, change).then_some(()).ok_or(Refusal::OtherChange)?;
            }
            Order::Settle { id, new } => {
                transition.renew(&id, false).ok_or(Refusal::NotReady)?;
                let settled = timeout(WAIT_LIMIT, self.settle(&new)).await;
                settled.ok().flatten().ok_or(Refusal::NotReady)?;
            }
            Order::End { id } => transition.end(&id),
        }
        Ok(Done::default())
    }

    /// Visits all sessions at once, so that their writes share a sync.
    async fn visit(&self, clients: &[String], change: &RewriteChange, step: &Step) -> Done {
        let ids: Vec<_> = clients.iter().map(|name| ClientId::new(name)).collect();
        let visits = ids.iter().map(|id| self.subscribing.move_subscriptions(id, change, step));
        let mut done = Done::default();
        for (position, impact) in join_all(visits).await.into_iter().enumerate() {
            if let Some(impact) = impact {
                done.clients.push(position);
                done.impact.append(impact);
            }
        }
        done
    }

    async fn wait_for(&self, list: &[Value]) {
        while self.rules.current().list(Kind::Rewrite) != list {
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn settle(&self, new: &[Value]) -> Option<()> {
        self.wait_for(new).await;
        let rules = Arc::clone(&self.rules);
        spawn_blocking(move || rules.wait_for_publishers()).await.ok()?;
        let mut connections = Vec::new();
        let note =
            |conn: &Arc<Conn>| connections.push((Arc::clone(conn), conn.activity.open_batch()));
        self.registry.each_connection(note).await;
        for (conn, batch) in connections.iter().filter(|(_, batch)| batch.is_some()) {
            while conn.activity.open_batch() == *batch
                && self.registry.connection(conn.epoch).is_some()
            {
                sleep(POLL_INTERVAL).await;
            }
        }
        let appended = Instant::now();
        for (conn, _) in &connections {
            while conn.is_append_overdue(appended.elapsed()) && !conn.is_ended() {
                sleep(POLL_INTERVAL).await;
            }
        }
        match &self.router {
            Router::Cluster(cluster) => cluster.route_all().await.ok(),
            Router::Local(local) => {
                // A message reaches the member of a group through a second record.
                for _ in 0..2 {
                    local.progress.wait_stored(local.log.end(0).offset).await;
                }
                Some(())
            }
        }
    }
}

/// Returns `None` if the list is invalid.
pub(super) async fn change_to(rules: &RuleStore, new: Vec<Value>) -> Option<Arc<RewriteChange>> {
    let old = rules.current();
    let compare = move || old.with(Kind::Rewrite, new).map(|new| RewriteChange::new(old, new));
    spawn_blocking(compare).await.ok()?.ok().map(Arc::new)
}
