//! Chooses and opens the storage engine. The rest of the broker uses either engine through the
//! interface in `engine`.

#[cfg(feature = "cluster")]
pub(super) mod cluster;
mod embedded;
mod engine;
#[cfg(feature = "cluster")]
mod needs;
#[cfg(feature = "cluster")]
mod topic_reload;

use std::time::Duration;

#[cfg(feature = "cluster")]
use sluice_cluster::Cluster;
use sluice_storage::Stores;

use super::startup::WaitingFor;
use crate::config::record_limit::limit_packets;
use crate::config::{Config, EngineKind};
use crate::error::BoxError;
use engine::Engine;

pub use engine::StoredData;
pub(super) use engine::{EngineHealth, EngineLimits, EngineServices, fenced_error};

pub(super) fn name(engine: EngineKind) -> &'static str {
    match engine {
        EngineKind::Embedded => "embedded",
        EngineKind::Cluster => "cluster",
    }
}

/// The running storage engine.
pub(crate) struct StorageEngine(Box<dyn Engine>);

impl StorageEngine {
    #[cfg_attr(
        not(feature = "cluster"),
        allow(unused_variables, reason = "only a cluster waits for services")
    )]
    pub(crate) async fn open(
        config: &Config,
        waiting_for: &WaitingFor,
    ) -> Result<(Self, Stores), BoxError> {
        let (engine, stores) = match config.storage.engine {
            EngineKind::Embedded => embedded::open(config).await?,
            #[cfg(feature = "cluster")]
            EngineKind::Cluster => cluster::open(config, waiting_for).await?,
            #[cfg(not(feature = "cluster"))]
            EngineKind::Cluster => {
                unreachable!("the configuration is invalid without this feature")
            }
        };
        Ok((Self(engine), stores))
    }

    /// Keeps the listeners from accepting packets that the engine cannot store.
    pub(crate) fn limit_packets(&self, config: &mut Config) {
        limit_packets(&mut config.listener, self.0.max_packet_bytes());
    }

    /// `None` on a single node.
    #[cfg(feature = "cluster")]
    pub(crate) fn cluster(&self) -> Option<Cluster> {
        self.0.cluster()
    }

    pub(super) fn follow_history(&self) {
        self.0.follow_history();
    }

    pub(super) fn services(&self, config: &Config) -> EngineServices {
        self.0.services(config)
    }

    /// Waits until this node is fenced, and returns the reason. Cancel safe: yes.
    pub(super) async fn fenced(&self) -> String {
        self.0.fenced().await
    }

    pub(super) fn may_rejoin(&self) -> bool {
        self.0.may_rejoin()
    }

    /// Runs a step of startup or of an import, but fails as soon as this node is fenced. A fenced
    /// node may no longer read the log, so a step that waits for the log would never finish.
    pub(crate) async fn unless_fenced<T>(
        &self,
        step: impl Future<Output = T>,
    ) -> Result<T, BoxError> {
        tokio::select! {
            biased;
            reason = self.fenced() => Err(fenced_error(&reason)),
            output = step => Ok(output),
        }
    }

    /// Writes all pending data, and stops. Calls `on_step` with a description before each step.
    pub(crate) async fn stop(
        self,
        timeout: Duration,
        on_step: impl Fn(&'static str),
    ) -> Result<(), BoxError> {
        self.0.stop(timeout, &on_step).await
    }
}
