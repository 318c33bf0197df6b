//! Keeps a CONNECT that its client has given up from displacing the client's next connection
//! (docs/decisions/018).

use std::time::Duration;

use tokio::time::Instant;

/// One attempt of a client to get its session.
pub(crate) struct Attempt<'a> {
    /// When this node read the CONNECT.
    pub(crate) arrived: Instant,
    /// Whether the client has closed the connection by now.
    pub(crate) is_abandoned: &'a mut (dyn FnMut() -> bool + Send),
}

impl Attempt<'_> {
    /// Whether an existing session may belong to a later attempt. The CONNECT that has claimed it
    /// had arrived by `owner_arrived_by`, if that is known. A client that is not seen to close its
    /// connection is assumed to wait for `patience`.
    pub(super) fn may_be_overtaken(
        &mut self,
        owner_arrived_by: Option<Instant>,
        patience: Duration,
    ) -> bool {
        owner_arrived_by.is_some_and(|by| by > self.arrived + patience) || (self.is_abandoned)()
    }
}
