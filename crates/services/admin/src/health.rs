//! The health of the node, which combines the status of its components.

use std::path::Path;

/// The status of a component. The variants are ordered from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Status {
    Up,
    /// The component works, but needs attention. A restart would not help.
    Degraded,
    /// The component works, but an administrator has taken it out of service.
    OutOfService,
    Down,
}

impl Status {
    pub fn text(self) -> &'static str {
        match self {
            Status::Up => "UP",
            Status::Degraded => "DEGRADED",
            Status::OutOfService => "OUT_OF_SERVICE",
            Status::Down => "DOWN",
        }
    }
}

/// A component and its status.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Component {
    pub name: &'static str,
    pub status: Status,
    /// Why the status is not `Up`.
    pub problem: Option<String>,
}

impl Component {
    pub fn up(name: &'static str) -> Component {
        Component { name, status: Status::Up, problem: None }
    }

    pub fn down(name: &'static str, problem: impl Into<String>) -> Component {
        Component { name, status: Status::Down, problem: Some(problem.into()) }
    }

    pub fn degraded(name: &'static str, problem: impl Into<String>) -> Component {
        Component { status: Status::Degraded, ..Component::down(name, problem) }
    }

    pub fn out_of_service(name: &'static str, problem: impl Into<String>) -> Component {
        Component { status: Status::OutOfService, ..Component::down(name, problem) }
    }

    pub fn up_or_down(name: &'static str, problem: Option<String>) -> Self {
        match problem {
            None => Self::up(name),
            Some(problem) => Self::down(name, problem),
        }
    }
}

/// Reports the status of the node's components, such as `listeners`, `storage` and `disk`.
/// Called for each health request, on a thread that may block briefly.
pub trait HealthSource: Send + Sync + 'static {
    fn components(&self) -> Vec<Component>;
}

/// Returns the component `disk`. It is down if the folder has less free space than
/// `min_free_bytes`.
pub fn disk(folder: &Path, min_free_bytes: u64) -> Component {
    const NAME: &str = "disk";
    match rustix::fs::statvfs(folder) {
        Err(error) => Component::down(NAME, format!("{}: {error}", folder.display())),
        Ok(stat) => {
            let free = stat.f_bavail.saturating_mul(stat.f_frsize);
            if free >= min_free_bytes {
                return Component::up(NAME);
            }
            let folder = folder.display();
            let problem =
                format!("{folder}: only {free} bytes are free, expected at least {min_free_bytes}");
            Component::down(NAME, problem)
        }
    }
}
