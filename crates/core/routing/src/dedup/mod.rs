//! The open QoS 2 exchanges and the published Wills. `deduplicator` owns this state, and `filter`
//! applies it to the messages in the log. `retained` has the rule for duplicates with RETAIN.

pub(crate) mod deduplicator;
pub(crate) mod filter;
pub(crate) mod retained;
