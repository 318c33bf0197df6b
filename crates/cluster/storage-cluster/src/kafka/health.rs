//! Kafka's health as its clients see it.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rdkafka::client::ClientContext;
use rdkafka::config::RDKafkaLogLevel;
use rdkafka::consumer::ConsumerContext;
use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use sluice_storage::StorageError;
use sluice_telemetry::{Throttle, metrics};
use tokio::time::Instant;

pub(super) const NO_BROKER: &str = "no Kafka broker is responding";
/// A shorter delay only makes requests larger, which is the cure for a quota on request time.
const NOTICEABLE_THROTTLE: Duration = Duration::from_millis(100);

static CONNECTION_FAILURE_THROTTLE: Throttle = Throttle::per_minute();

/// The current problem with Kafka, if any. The Kafka clients of the logs
/// share one instance, and those of the application logs share another.
#[derive(Debug, Default)]
pub(super) struct KafkaHealth {
    problem: Mutex<Option<String>>,
    /// Why Kafka last rejected this node's credentials or certificate.
    rejection: Mutex<Option<String>>,
    throttled_until: Mutex<Option<Instant>>,
}

impl KafkaHealth {
    pub(super) fn problem(&self) -> Option<String> {
        self.problem.lock().clone()
    }

    /// Reports a problem, unless there is one already.
    pub(super) fn set_problem(&self, text: String) {
        self.problem.lock().get_or_insert(text);
    }

    pub(super) fn clear_problem(&self) {
        self.problem.lock().take();
    }

    pub(super) fn rejection(&self) -> Option<StorageError> {
        self.rejection.lock().clone().map(StorageError::Rejected)
    }

    pub(super) fn set_rejected(&self, reason: &str) {
        let text = format!("Kafka rejected this node: {reason}");
        *self.rejection.lock() = Some(text.clone());
        self.set_problem(text);
    }

    /// Takes the throttle time of an answer, and returns it as a duration.
    pub(super) fn note_throttle(&self, millis: i32) -> Duration {
        let delay = Duration::from_millis(millis.try_into().unwrap_or(0));
        if !delay.is_zero() {
            metrics::KAFKA_THROTTLED.observe(delay);
        }
        if delay >= NOTICEABLE_THROTTLE {
            let mut until = self.throttled_until.lock();
            *until = until.max(Some(Instant::now() + delay));
        }
        delay
    }

    pub(super) fn throttled_until(&self) -> Option<Instant> {
        *self.throttled_until.lock()
    }

    /// Handles an error that a Kafka client reports through its error callback.
    pub(super) fn client_error(&self, error: &KafkaError, reason: &str) {
        tracing::debug!(%error, reason, "Kafka client error");
        match error.rdkafka_error_code() {
            Some(RDKafkaErrorCode::AllBrokersDown) => self.set_problem(NO_BROKER.to_owned()),
            Some(RDKafkaErrorCode::Authentication | RDKafkaErrorCode::SSL) => {
                self.set_rejected(reason);
            }
            Some(_) | None => {}
        }
    }
}

/// The callbacks of consumers and of the admin client.
#[derive(Clone, Debug)]
pub(super) struct HealthCallbacks(pub(super) Arc<KafkaHealth>);

impl ClientContext for HealthCallbacks {
    fn log(&self, level: RDKafkaLogLevel, facility: &str, message: &str) {
        log_line(level, facility, message);
    }

    fn error(&self, error: KafkaError, reason: &str) {
        self.0.client_error(&error, reason);
    }
}

impl ConsumerContext for HealthCallbacks {}

/// Forwards a librdkafka log line to our log.
pub(super) fn log_line(level: RDKafkaLogLevel, facility: &str, message: &str) {
    let is_detail = matches!(level, RDKafkaLogLevel::Info | RDKafkaLogLevel::Debug);
    // Hide the warnings about settings that Sluice itself enables, or passes later. Warnings about
    // the operator's settings are still shown.
    let is_own_setting = facility == "CONFWARN"
        && ["enable.gapless.guarantee", "bootstrap.servers"].iter().any(|it| message.contains(it));
    if is_detail || is_own_setting {
        tracing::debug!(facility, "kafka: {message}");
    } else if facility != "FAIL" {
        tracing::info!(facility, "kafka: {message}");
    } else if let Some(suppressed) = CONNECTION_FAILURE_THROTTLE.ready() {
        // While Kafka is unavailable, librdkafka repeats this line several times a second.
        tracing::info!(facility, suppressed, "kafka: {message}");
    }
}

/// Converts a Kafka error to `Unavailable`. An authorization failure becomes `Rejected` instead,
/// with a message that names the missing permission.
pub(super) fn unavailable(context: &str, error: &KafkaError) -> StorageError {
    let missing = match error.rdkafka_error_code() {
        Some(RDKafkaErrorCode::TopicAuthorizationFailed) => "the topic",
        Some(RDKafkaErrorCode::ClusterAuthorizationFailed) => "the cluster",
        Some(RDKafkaErrorCode::GroupAuthorizationFailed) => "the consumer group",
        Some(RDKafkaErrorCode::TransactionalIdAuthorizationFailed) => "the transactional ID",
        Some(_) | None => return StorageError::Unavailable(format!("{context}: {error}")),
    };
    StorageError::Rejected(format!("{context}: no permission for {missing} ({error})"))
}
