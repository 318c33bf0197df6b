//! Spreads the shared groups whose definitions ask for several partitions (docs/decisions/049).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use sluice_cluster_control::{Control, Spread};
use sluice_cluster_queues::Queues;
use sluice_cluster_routing::Router;
use sluice_routing::{SharedSubscription, Subscriptions};
use sluice_storage::LogOffset;
use tokio::time::{sleep, timeout};

const CHECK_INTERVAL: Duration = Duration::from_millis(250);
const RETRY_PAUSE: Duration = Duration::from_secs(10);
/// Groups that were spread long ago wait at most this long for one that was spread just now.
const ROUTE_TIMEOUT: Duration = Duration::from_secs(1);

/// On the table writer, makes the spreads follow the definitions.
pub(crate) async fn follow_definitions(control: Control, subscriptions: Arc<Subscriptions>) {
    loop {
        sleep(CHECK_INTERVAL).await;
        let is_responsible = control.peers().members().table_writer() == Some(control.node());
        if !is_responsible || control.layout().queue <= 1 {
            continue;
        }
        let mut has_failed = false;
        for spread in changes(&control, &subscriptions) {
            let (filter, parts) = (spread.filter.clone(), spread.parts);
            match control.spread(spread).await {
                Ok(()) => tracing::info!(filter, parts, "set the partitions of shared groups"),
                Err(error) => {
                    tracing::warn!(
                        filter,
                        %error,
                        "cannot spread shared groups: Kafka is away, or too many definitions have \
                         several partitions; will retry"
                    );
                    has_failed = true;
                }
            }
        }
        if has_failed {
            sleep(RETRY_PAUSE).await;
        }
    }
}

fn changes(control: &Control, subscriptions: &Subscriptions) -> Vec<Spread> {
    let spreads = control.spreads();
    let mut unwanted = BTreeMap::from_iter(spreads.current().map(|it| (&it.share, it)));
    let mut shares = subscriptions.shared().all();
    shares.retain(|share| share.partitions > 1);
    shares.sort_by_key(|share| share.created_ms);
    let wanted = shares.iter().map(|share| Spread {
        share: SharedSubscription::tombstone(&share.id).key,
        filter: share.filter.as_str().to_owned(),
        parts: share.partitions,
    });
    let mut changes = Vec::from_iter(wanted.filter(|it| unwanted.remove(&it.share).is_none()));
    // The deletion of a definition ends its spread, unless it has overtaken that.
    changes.extend(unwanted.into_values().map(|spread| Spread { parts: 1, ..spread.clone() }));
    changes
}

/// Lets this node's members read the parts of their groups, once the earlier messages are routed.
pub(crate) async fn serve_parts(control: Control, queues: Queues, router: Router) {
    let mut routed = LogOffset::ZERO;
    loop {
        routed = routed.max(control.floor());
        let position = control.position();
        if routed < control.spreads().since(None)
            && let Ok(Ok(())) = timeout(ROUTE_TIMEOUT, router.wait_until_routed()).await
        {
            routed = routed.max(position);
        }
        queues.serve_group_parts(routed).await;
    }
}
