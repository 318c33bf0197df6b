//! Publishers and subscribers that check every acknowledged message while brokers fail.

pub mod clients;
pub mod connection;
pub mod publisher;
pub mod shared_state;
pub mod subscriber;
