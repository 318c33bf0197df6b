//! The services of a cluster. Apache Kafka holds the logs, the tables, and the queues of APPLICATION
//! clients and integrations. Redis holds the cache, the token buckets and data for operators.
//!
//! Without the `engine` feature, this crate contains only the settings. Every build can therefore
//! check the configuration of a cluster, but only those with the engine compile librdkafka.

mod config;
#[cfg(feature = "engine")]
pub mod kafka;
#[cfg(feature = "engine")]
mod need;
#[cfg(feature = "engine")]
pub mod redis;
mod redis_settings;

pub use config::{KafkaConfig, TopicConfig, Topics};
#[cfg(feature = "engine")]
pub use kafka::{ApplicationLogs, Kafka, KafkaSettings};
#[cfg(feature = "engine")]
pub use need::UnmetNeed;
pub use redis_settings::{RedisAddress, RedisKind, RedisPassword, RedisSettings, RedisTls};

#[cfg(feature = "engine")]
pub use self::redis::Redis;
