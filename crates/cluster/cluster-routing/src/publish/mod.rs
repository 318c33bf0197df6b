//! What a node writes to the publish log and the retained log, and what it then waits for.

mod checks;
mod log;
mod partition;
mod requests;
mod tickets;

pub(crate) use checks::Checks;
pub(crate) use log::ClusterLog;
pub(crate) use requests::Requests;
pub(crate) use tickets::Tickets;
