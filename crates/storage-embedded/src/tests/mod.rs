//! The contract tests, on a real folder and on simulated media, and tests of this engine's own
//! behaviour.

mod backups;
mod chunks;
mod concurrent_changes;
mod contract_real;
mod contract_sim;
mod damage;
mod harness;
mod limits;
mod relocated;
