//! Sends a backlog in Kafka's protocol: each request has one batch of every waiting log that the
//! broker leads. Brokers do not wait for each other.
//!
//! This module exists because librdkafka cannot combine partitions in a request. A module uses only
//! those listed before it:
//!
//! | module | contents |
//! |---|---|
//! | `config` | the served properties |
//! | `connection` | frames, TLS and SASL |
//! | `fetches` | lends such connections to a repair |
//! | `batch` | a log's sequence numbers, and the meaning of each answer |
//! | `partitions` | the leaders, and the contents of the next request |
//! | `lookups` | asks for leaders and producer IDs |
//! | `pause`, `broker` | the requests to one broker |

mod batch;
mod broker;
mod config;
mod connection;
mod fetches;
mod lookups;
mod partitions;
mod pause;

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use sluice_cluster_services::Topic;
use tokio::time::{Instant, MissedTickBehavior};

use self::broker::Brokers;
use self::config::Config;
pub(super) use self::config::Unsupported;
pub(in crate::kafka) use self::fetches::DirectFetches;
use self::lookups::{Found, Lookups};
use super::backlog::Backlog;
use crate::kafka::health::KafkaHealth;
use crate::kafka::settings::KafkaSettings;

/// How often overdue appends fail, and a lookup can start.
const TICK: Duration = Duration::from_millis(100);
/// While an append has waited this long, its leader may be frozen, and is looked up this often.
const PATIENCE: Duration = Duration::from_millis(250);

/// Blocks until the backlog is stopped. After an error, requests may still be unanswered.
pub(super) fn run(
    backlog: &Backlog,
    settings: &KafkaSettings,
    topics: &[Topic],
    health: &KafkaHealth,
) -> Result<(), Unsupported> {
    let config = &Config::new(settings, topics)?;
    // All producers of a node have the same properties.
    if topics.contains(&Topic::Control) {
        for setting in &config.ignored {
            tracing::info!(setting, "a Kafka setting has no effect on the producers of the logs");
        }
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| Unsupported(format!("cannot start: {error}")))?;
    let (partitions, looked_up) = Default::default();
    let result =
        runtime.block_on(send(&Brokers { config, backlog, health, partitions, looked_up }));
    // Does not wait for a name server.
    runtime.shutdown_background();
    result
}

async fn send(brokers: &Brokers<'_>) -> Result<(), Unsupported> {
    let Brokers { config, backlog, health, partitions, looked_up } = brokers;
    let mut lookups = Lookups::new(config, health);
    let mut last_lookup = Instant::now();
    let (mut served, mut serving) = (BTreeSet::new(), FuturesUnordered::new());
    let mut tick = tokio::time::interval(TICK);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    while !backlog.is_stopped() {
        tokio::select! {
            _ = tick.tick() => {
                backlog.complete_with_overdue();
                let is_stalled = last_lookup.elapsed() >= PATIENCE
                    && !backlog.logs_where(|appends| appends.age() >= Some(PATIENCE)).is_empty();
                let is_urgent = is_stalled || partitions.borrow().needs_lookup();
                if is_urgent || last_lookup.elapsed() >= config.refresh_interval {
                    lookups.start(is_urgent, partitions.borrow().needs_id());
                    last_lookup = Instant::now();
                }
            }
            Some(found) = lookups.next() => {
                let Found { leaders, id } = found?;
                partitions.borrow_mut().update(leaders, id);
                for leader in partitions.borrow().leaders() {
                    if served.insert(leader.clone()) {
                        serving.push(brokers.serve(leader.clone()));
                    }
                }
                looked_up.notify_waiters();
                backlog.wake();
            }
            Some(former_leader) = serving.next() => {
                served.remove(&former_leader?);
            }
        }
    }
    Ok(())
}
