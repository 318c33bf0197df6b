//! Runs dispatchers on services in memory. `tests/simulation` covers them together with sessions
//! and queues.

mod dispatching;
mod format;
mod receiving;
mod support;
