//! Several nodes on services in memory, with paused time.

mod checkpoints;
mod format;
mod members;
mod node;
mod shards;
mod tables;
