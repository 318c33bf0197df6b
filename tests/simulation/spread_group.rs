//! In most runs of a cluster, the shared group is spread over partitions while it has messages.

use std::sync::Arc;
use std::time::Duration;

use sluice_mqtt::TopicFilter;
use sluice_routing::SharedSubscription;
use sluice_storage::{Durability, pending_append};
use tokio::time::sleep;

use crate::host::Host;
use crate::run::Simulation;
use crate::subscriber::SHARED;

/// A fault may lose the definition.
pub(crate) async fn run(sim: Arc<Simulation>, delay: Duration) {
    sim.subscribed().await;
    sleep(delay).await;
    let filter = TopicFilter::new(SHARED).expect("the filter is valid");
    let (id, name) = (SharedSubscription::id_of(&filter), "g".to_owned());
    let share = SharedSubscription { id, name, filter, partitions: 3, policy: None, created_ms: 1 };
    if let Some(stores) = sim.hosts.iter().find_map(Host::stores) {
        stores.tables.put(vec![share.row()], Durability::Durable, pending_append().0, 0);
    }
}
