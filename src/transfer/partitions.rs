//! `sluice add-partitions`: raises the numbers of partitions of a stopped cluster.
//!
//! Most publishers then belong to another partition. To keep their messages in order, the command
//! first routes all that are left. It then moves the open QoS 2 exchanges, and splits the queue
//! partitions. One transaction stores the result, so an interrupted command leaves the cluster as
//! it was.

use std::collections::BTreeMap;
use std::time::Duration;

use sluice_cluster::Cluster;
use sluice_cluster_control::{Checkpoint, Control, Growth};
use sluice_cluster_routing::DispatcherState;
use sluice_cluster_services::{Layout, LogId, RecordNumber, Topic};
use sluice_storage::LogOffset;

use super::only_node::take_over;
use crate::broker::{StorageEngine, WaitingFor};
use crate::config::{Config, EngineKind};
use crate::error::BoxError;

const STOP_TIMEOUT: Duration = Duration::from_mins(1);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Gives the cluster the configured numbers of partitions, and returns them.
pub fn add(mut config: Config) -> Result<Layout, BoxError> {
    let kafka = &config.storage.kafka;
    let (publish, queue) = (kafka.publish_partitions, kafka.queue_partitions);
    if config.storage.engine != EngineKind::Cluster || publish.or(queue).is_none() {
        return Err("use the settings of the cluster, and set TB_KAFKA_PUBLISH_PARTITIONS or \
                    TB_KAFKA_QUEUE_PARTITIONS to the new number"
            .into());
    }
    config.service.id = Growth::NODE.into();
    tokio::runtime::Runtime::new()?.block_on(async {
        // This checks that the cluster can grow to these numbers, and that the topics have them.
        let (engine, _) = StorageEngine::open(&config, &WaitingFor::default()).await?;
        let cluster = engine.cluster().ok_or("this is not a cluster")?;
        let (control, old) = (cluster.control(), cluster.control().layout());
        let layout =
            Layout { publish: publish.unwrap_or(old.publish), queue: queue.unwrap_or(old.queue) };
        if layout == old {
            cluster.stop(STOP_TIMEOUT).await?;
            return Ok(layout);
        }
        let routed = engine.unless_fenced(route_everything(&cluster)).await.flatten();
        let stopped = cluster.stop(STOP_TIMEOUT).await;
        let alone_at = routed?;
        stopped?;
        let checkpoints = split_dispatchers(control, layout).await?;
        let mut growth = Growth { layout, alone_at, checkpoints, rows: Vec::new() };
        cluster.queues().split(&mut growth).await?;
        control.grow(growth).await?;
        Ok(layout)
    })
}

/// Returns a control position at which the checkpoints of the dispatchers cover all messages.
async fn route_everything(cluster: &Cluster) -> Result<LogOffset, BoxError> {
    let control = cluster.control();
    take_over(cluster).await?;
    let members = control.peers().members();
    // Include the Wills of a node that has come and gone during the take-over.
    cluster.router().wait_until_routed().await?;
    let mut ends = Vec::new();
    for log in control.layout().logs(Topic::Publish).chain([LogId::RETAINED]) {
        ends.push((log, control.services().logs.bounds(log).await?.end));
    }
    for (log, end) in ends {
        while RecordNumber::at(control.checkpoint_position(log)).next() < end {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
    let position = control.position();
    // A node that has started meanwhile may have accepted more messages.
    if members.alive().count() > 1
        || control.peers().members().last_change() > members.last_change()
    {
        return Err("a node has started; stop all nodes, and run the command again".into());
    }
    Ok(position)
}

/// The checkpoints of all dispatchers of the new layout.
async fn split_dispatchers(
    control: &Control,
    layout: Layout,
) -> Result<BTreeMap<LogId, Checkpoint>, BoxError> {
    let retained = control.load_checkpoint(LogId::RETAINED).await?;
    let mut checkpoints = BTreeMap::from([(LogId::RETAINED, retained)]);
    let mut states = Vec::new();
    for log in control.layout().logs(Topic::Publish) {
        let checkpoint = control.load_checkpoint(log).await?;
        states.push(DispatcherState::decode(&checkpoint.state)?);
        checkpoints.insert(log, checkpoint);
    }
    for (log, state) in layout.logs(Topic::Publish).zip(DispatcherState::split(states, layout)) {
        checkpoints.entry(log).or_default().state = state.encode();
    }
    Ok(checkpoints)
}
