//! The health of this node for `/actuator/health`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use sluice_admin::{Component, HealthSource, Status};
use sluice_server::monitoring::Problem;
use sluice_server::problems::Silences;
use sluice_session::Sessions;
use sluice_storage::PublishLog;
use sluice_telemetry::problems::{self, ProblemKind};

use super::incomplete_marker::MISSING_IMPORTED_DATA;
use super::node::Node;
use super::storage::EngineHealth;

/// Checks all components again for each health request; nothing is cached.
#[derive(Clone)]
pub(super) struct Health {
    listening: Arc<AtomicBool>,
    log: Arc<dyn PublishLog>,
    engine: EngineHealth,
    sessions: Sessions,
    lacks_imported_data: bool,
    silences: Arc<Silences>,
}

impl Health {
    pub(super) fn new(log: Arc<dyn PublishLog>, engine: EngineHealth, node: &Node) -> Self {
        Self {
            listening: Arc::default(),
            log,
            engine,
            sessions: node.sessions(),
            lacks_imported_data: node.lacks_imported_data(),
            silences: Arc::clone(node.silences()),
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

impl HealthSource for Health {
    fn components(&self) -> Vec<Component> {
        let is_listening = self.listening.load(Ordering::Relaxed);
        let listeners = match (is_listening, self.sessions.drain().is_draining()) {
            (false, _) => Component::down("listeners", "not listening"),
            (true, true) => Component::out_of_service("listeners", "the node is draining"),
            (true, false) => Component::up("listeners"),
        };
        let storage = match (self.log.problem(), self.log.damage()) {
            (None, Some(damage)) => Component::degraded("storage", damage),
            (problem, _) => Component::up_or_down("storage", problem),
        };
        let sessions = Component::up_or_down("sessions", self.sessions.problem());
        let mut components = vec![listeners, storage, sessions];
        components.extend((self.engine)());
        let shortage = problems::raised().into_iter().find(|f| f.kind == ProblemKind::QueueMemory);
        components.extend(shortage.map(|finding| Component::degraded("memory", finding.summary)));
        // A silence is the operator's decision to do without the missing data.
        if self.lacks_imported_data
            && self.silences.of(ProblemKind::ImportIncomplete.text()).is_none()
        {
            components.push(Component::degraded("import", MISSING_IMPORTED_DATA));
        }
        components
    }
}
