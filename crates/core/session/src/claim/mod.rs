//! Makes this node, and one of its connections, the owner of a session (docs/decisions/018). A
//! *claim* is the table row that a new connection stores for this purpose.
//!
//! * `attempt`: whether a CONNECT may have been given up for a later one
//! * `store`: the steps that depend on the engine; `single_node` and `cluster` implement them
//! * `protocol`: runs these steps, for clients and integrations
//! * `admission`: limits the CONNECTs in progress
//! * `order`: orders the claims of one client ID
//! * `queue`: attaches the session's queue to a new connection
//! * `eviction`: removes another user's session that must not keep a client out
//! * `connect`: the steps of a CONNECT before and after its claim is stored
//! * `ownership`: in a cluster, follows the claims and failures of other nodes

pub(crate) mod admission;
pub(crate) mod attempt;
pub(crate) mod cluster;
pub(crate) mod connect;
mod eviction;
pub(crate) mod order;
pub(crate) mod ownership;
pub(crate) mod protocol;
mod queue;
pub(crate) mod single_node;
pub(crate) mod store;
