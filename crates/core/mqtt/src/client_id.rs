//! Client Identifiers (MQTT 5 section 3.1.3.1): up to 65,535 bytes of UTF-8.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

/// A client identifier. Cloning is cheap, and comparisons are exact: the text is never normalised.
#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ClientId(Arc<str>);

impl ClientId {
    /// Accepts any text. Sluice uses the empty identifier to mean "no client", for example as the
    /// publisher of its own messages. So the caller must reject or replace an empty identifier
    /// from a CONNECT.
    pub fn new(text: &str) -> Self {
        Self(Arc::from(text))
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl Borrow<str> for ClientId {
    fn borrow(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for ClientId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for ClientId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&*self.0, f)
    }
}

/// A value that belongs to a client.
pub trait HasClientId {
    fn client_id(&self) -> &ClientId;
}

impl<T: HasClientId> HasClientId for Arc<T> {
    fn client_id(&self) -> &ClientId {
        T::client_id(self)
    }
}

/// A set element that is looked up by its client identifier. Unlike a map, such a set does not
/// store the identifier twice.
#[derive(Clone, Debug)]
pub struct ByClientId<T>(pub T);

impl<T: HasClientId> Borrow<str> for ByClientId<T> {
    fn borrow(&self) -> &str {
        self.0.client_id().as_str()
    }
}

impl<T: HasClientId> Hash for ByClientId<T> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        // `Borrow<str>` requires the same hash as the borrowed `str`.
        self.0.client_id().as_str().hash(state);
    }
}

impl<T: HasClientId> PartialEq for ByClientId<T> {
    fn eq(&self, other: &Self) -> bool {
        self.0.client_id() == other.0.client_id()
    }
}

impl<T: HasClientId> Eq for ByClientId<T> {}

impl<T: HasClientId> PartialOrd for ByClientId<T> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl<T: HasClientId> Ord for ByClientId<T> {
    fn cmp(&self, other: &Self) -> Ordering {
        self.0.client_id().cmp(other.0.client_id())
    }
}
