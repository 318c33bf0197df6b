//! The name of a listener.

use std::fmt;
use std::sync::Arc;

use super::listeners::ListenerKind;

/// Identifies the listener that is configured under `listener.NAME`. Every connection has a clone.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ListenerId(Arc<Parts>);

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Parts {
    kind: ListenerKind,
    name: String,
}

impl ListenerId {
    pub fn new(name: &str, kind: ListenerKind) -> Self {
        Self(Arc::new(Parts { kind, name: name.to_owned() }))
    }

    pub fn name(&self) -> &str {
        &self.0.name
    }

    pub fn kind(&self) -> ListenerKind {
        self.0.kind
    }

    /// The full key of one of this listener's settings.
    pub fn key(&self, setting: &str) -> String {
        format!("listener.{self}.{setting}")
    }
}

/// The built-in listener of a kind, which is named after it.
impl From<ListenerKind> for ListenerId {
    fn from(kind: ListenerKind) -> Self {
        Self::new(kind.text(), kind)
    }
}

impl Default for ListenerId {
    fn default() -> Self {
        ListenerKind::default().into()
    }
}

impl fmt::Display for ListenerId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}
