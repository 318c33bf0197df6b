//! The health of this node for `/actuator/health`.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use sluice_server::monitoring::Problem;
use sluice_server::session::Sessions;
use sluice_storage::PublishLog;

use super::storage::HealthCheck;
use crate::admin::{Component, HealthSource, Status, disk};
use crate::config::{Config, EngineKind};

/// Checks all components again for each health request; nothing is cached.
#[derive(Clone)]
pub(super) struct Health {
    listening: Arc<AtomicBool>,
    log: Arc<dyn PublishLog>,
    /// Checks Redis. `None` with embedded storage.
    queues: Option<HealthCheck>,
    sessions: Sessions,
    folder: PathBuf,
    /// 0: the disk is not checked.
    min_free_bytes: u64,
}

impl Health {
    pub(super) fn new(
        config: &Config,
        log: Arc<dyn PublishLog>,
        queues: Option<HealthCheck>,
        sessions: Sessions,
    ) -> Self {
        let embedded = &config.storage.embedded;
        Self {
            listening: Arc::default(),
            log,
            queues,
            sessions,
            folder: embedded.path.clone(),
            // With the cluster engine, this node has no data on its disk.
            min_free_bytes: match config.storage.engine {
                EngineKind::Embedded => embedded.min_free_bytes,
                EngineKind::Cluster => 0,
            },
        }
    }

    /// Returns the components that do not work as they should. Draining does not count as a
    /// problem.
    pub(super) fn problems(&self) -> Vec<Problem> {
        let problem = |component: Component| {
            let message = component.problem.filter(|_| component.status != Status::OutOfService)?;
            let status = component.status.text().into();
            Some(Problem { component: component.name.into(), status, message })
        };
        self.components().into_iter().filter_map(problem).collect()
    }

    pub(super) fn set_listening(&self, listening: bool) {
        self.listening.store(listening, Ordering::Relaxed);
    }
}

fn up_or_down(name: &'static str, problem: Option<String>) -> Component {
    match problem {
        None => Component::up(name),
        Some(problem) => Component::down(name, problem),
    }
}

impl HealthSource for Health {
    fn components(&self) -> Vec<Component> {
        let is_listening = self.listening.load(Ordering::Relaxed);
        let listeners = match (is_listening, self.sessions.is_draining()) {
            (false, _) => Component::down("listeners", "not listening"),
            (true, true) => Component::out_of_service("listeners", "the node is draining"),
            (true, false) => Component::up("listeners"),
        };
        let storage = match (self.log.problem(), self.log.damage()) {
            (None, Some(damage)) => Component::degraded("storage", damage),
            (problem, _) => up_or_down("storage", problem),
        };
        let sessions = up_or_down("sessions", self.sessions.problem());
        let mut components = vec![listeners, storage, sessions];
        components.extend(self.queues.as_ref().map(|check| up_or_down("queues", check())));
        if self.min_free_bytes > 0 {
            components.push(disk(&self.folder, self.min_free_bytes));
        }
        components
    }
}
