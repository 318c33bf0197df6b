//! Replays of past messages.

pub mod cases;
pub mod million;
