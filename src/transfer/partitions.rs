//! `sluice add-partitions`: raises the number of publish partitions of a stopped cluster.
//!
//! Most publishers then belong to another partition. To keep their messages in order, the command
//! first routes all that are left. It then moves the open QoS 2 exchanges. One transaction stores
//! the result, so an interrupted command leaves the cluster as it was.

use std::collections::BTreeMap;
use std::time::Duration;

use sluice_cluster::Cluster;
use sluice_cluster_control::{Checkpoint, Control};
use sluice_cluster_routing::DispatcherState;
use sluice_cluster_services::{Layout, LogId, RecordNumber, Topic};

use super::offline::NODE_NAME;
use super::only_node::take_over;
use crate::broker::{StorageEngine, WaitingFor};
use crate::config::{Config, EngineKind};
use crate::error::BoxError;

const STOP_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Gives the cluster the configured number of publish partitions, and returns that number.
pub fn add(mut config: Config) -> Result<u32, BoxError> {
    let is_cluster = config.storage.engine == EngineKind::Cluster;
    let publish = config.storage.kafka.publish_partitions.filter(|_| is_cluster).ok_or(
        "use the settings of the cluster, and set TB_KAFKA_PUBLISH_PARTITIONS to the new number",
    )?;
    // A running node with the configured name would be fenced.
    config.service.id = NODE_NAME.into();
    tokio::runtime::Runtime::new()?.block_on(async {
        // This checks that the topics have the partitions, and that no number is lowered.
        let (engine, _) = StorageEngine::open(&config, &WaitingFor::default()).await?;
        let cluster = engine.cluster().ok_or("this is not a cluster")?;
        let routed = engine.unless_fenced(route_everything(&cluster)).await.flatten();
        let stopped = cluster.stop(STOP_TIMEOUT).await;
        routed?;
        stopped?;
        let control = cluster.control();
        let layout = Layout { publish, ..control.layout() };
        control.save_with_layout(layout, split(control, layout).await?).await?;
        Ok(publish)
    })
}

/// Returns when the checkpoints of the dispatchers cover all messages.
async fn route_everything(cluster: &Cluster) -> Result<(), BoxError> {
    let control = cluster.control();
    take_over(cluster).await?;
    let alone_since = control.peers().members().last_change();
    let mut ends = Vec::new();
    for log in control.layout().logs(Topic::Publish).chain([LogId::RETAINED]) {
        ends.push((log, control.services().logs.bounds(log).await?.end));
    }
    for (log, end) in ends {
        while RecordNumber::at(control.checkpoint_position(log)).next() < end {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
    // A node that has started meanwhile may have accepted more messages.
    if control.peers().members().last_change() > alone_since {
        return Err("a node has started; stop all nodes, and run the command again".into());
    }
    Ok(())
}

/// The checkpoints of all logs of the new layout.
async fn split(control: &Control, layout: Layout) -> Result<Vec<(LogId, Checkpoint)>, BoxError> {
    let mut checkpoints = BTreeMap::new();
    let mut states = Vec::new();
    for log in control.layout().worked_logs() {
        let checkpoint = control.load_checkpoint(log).await?;
        if log.topic == Topic::Publish {
            states.push(DispatcherState::decode(&checkpoint.state)?);
        }
        checkpoints.insert(log, checkpoint);
    }
    for (log, state) in layout.logs(Topic::Publish).zip(DispatcherState::split(states, layout)) {
        checkpoints.entry(log).or_default().state = state.encode();
    }
    // The table topics will be at this position. No row was stored since the checkpoints.
    checkpoints.values_mut().for_each(|saved| saved.control_position = control.position());
    Ok(checkpoints.into_iter().collect())
}
