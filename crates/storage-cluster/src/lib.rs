//! The storage engine of a cluster: the log and the tables are in Apache Kafka, queues and token
//! buckets in Redis.
//!
//! Without the `engine` feature, this crate contains only the settings. Every build can therefore
//! check the configuration of a cluster, but only those with the engine compile librdkafka.

mod config;
#[cfg(feature = "engine")]
pub mod kafka;
#[cfg(feature = "engine")]
pub mod redis;
mod redis_settings;

pub use config::{KafkaConfig, TopicConfig, Topics};
#[cfg(feature = "engine")]
pub use kafka::{ApplicationLogs, Kafka, KafkaSettings};
pub use redis_settings::{RedisAddress, RedisKind, RedisPassword, RedisSettings, RedisTls};

#[cfg(feature = "engine")]
pub use self::redis::{DeliveryStateStore, Redis};
