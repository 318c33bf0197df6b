//! Writes to several logs (docs/decisions/012).
//!
//! Writers add their records to a `backlog`. One of two senders takes them from there, and reports
//! what Kafka has answered:
//!
//! * `direct` speaks Kafka's protocol, and sends one request per broker.
//! * `rounds` uses librdkafka, which sends one per log, at the rate that `pace` allows. It serves
//!   the security settings that `direct` lacks.

mod appends;
mod backlog;
mod direct;
mod pace;
mod rounds;

use std::sync::Arc;

use sluice_cluster_services::{LogId, LogWriter, Topic};
use sluice_storage::StorageError;

use self::appends::Appends;
use self::backlog::Backlog;
pub(in crate::kafka) use self::direct::DirectFetches;
use self::direct::Unsupported;
use self::rounds::Rounds;
use crate::kafka::health::{KafkaHealth, unavailable};
use crate::kafka::settings::KafkaSettings;

pub(super) struct Producer {
    backlog: Arc<Backlog>,
    settings: Arc<KafkaSettings>,
    topics: &'static [Topic],
    health: Arc<KafkaHealth>,
}

impl Producer {
    pub(super) fn new(
        settings: Arc<KafkaSettings>,
        topics: &'static [Topic],
        health: Arc<KafkaHealth>,
    ) -> Result<Self, StorageError> {
        // librdkafka validates the settings for both senders.
        let config = settings.log_producer();
        let batch_bytes = (config.create_native_config())
            .and_then(|native| native.get("batch.size"))
            .map_err(|error| unavailable("cannot create a Kafka producer", &error))?;
        let batch_bytes = batch_bytes.parse().unwrap_or(settings.batch_bytes);
        let backlog = Arc::new(Backlog::new(&settings, batch_bytes, Arc::clone(&health)));
        Ok(Self { backlog, settings, topics, health })
    }

    pub(super) fn writer(&self, log: LogId) -> Arc<dyn LogWriter> {
        self.backlog.writer(log)
    }

    /// Makes [`Self::run`] return. Pending appends never complete, as after a crash.
    pub(super) fn stop(&self) {
        self.backlog.stop();
    }

    /// The sending thread.
    pub(super) fn run(&self) {
        let Self { backlog, settings, topics, health } = self;
        if let Err(Unsupported(reason)) = direct::run(backlog, settings, topics, health) {
            tracing::info!(reason, "writing the logs with librdkafka, which is slower");
            backlog.complete_after(Appends::forget_request);
            Rounds { backlog, settings, topics, health }.run();
        }
        backlog.discard();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::KafkaConfig;

    #[test]
    fn an_invalid_linger_time_is_rejected() {
        for invalid in ["soon", "-1", "1e300", "inf"] {
            let common = vec![("linger.ms".into(), invalid.into())];
            let settings = KafkaSettings::new(KafkaConfig { common, ..KafkaConfig::default() });
            let producer = Producer::new(Arc::new(settings), &[], Arc::default());
            let text = producer.err().expect(invalid).to_string();
            assert!(text.contains("linger.ms"), "{invalid}: {text}");
        }
    }
}
