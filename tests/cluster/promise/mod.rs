//! The promise of a cluster, on real services: an acknowledged message is never lost, and no client
//! harms another. `benches/cluster` measures the times.

mod growth;
mod lost_nodes;
mod lost_redis;
mod queue_bursts;
mod queue_memory;
mod rolling_restart;
mod setup;
mod waiting_queues;
