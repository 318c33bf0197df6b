//! Makes a producer send a group of records to Kafka in a single request (docs/decisions/012).
//!
//! An idempotent producer of librdkafka sends nothing to a partition while five or more of its
//! *records* are in flight. If further records are due meanwhile, it polls the socket in a busy
//! loop. A request that is split in two therefore takes two round trips, and keeps a core busy
//! during the first. To prevent this, a producer lingers until all records are enqueued, and is
//! then flushed.

use std::time::Duration;

use rdkafka::bindings::rd_kafka_flush;
use rdkafka::producer::{BaseProducer, Producer, ProducerContext};

/// The `linger.ms` of a producer that is flushed: far longer than it takes to enqueue a request.
pub(super) const LINGER_UNTIL_FLUSH: Duration = Duration::from_millis(100);

/// Sends the enqueued records now. Blocks until another thread has handled their delivery reports,
/// but at most for [`LINGER_UNTIL_FLUSH`].
///
/// [`Producer::flush`] is not reliable here. It calls `rd_kafka_flush` with a timeout of zero, so
/// the flush often ends before librdkafka's thread has noticed it.
pub(super) fn flush<C: ProducerContext>(producer: &BaseProducer<C>) {
    let timeout_ms = LINGER_UNTIL_FLUSH.as_millis() as i32;
    // The result is ignored, because the delivery reports show what was sent.
    // SAFETY: the pointer is valid while `producer` is borrowed, and the function is thread-safe.
    #[expect(unsafe_code, reason = "rdkafka has no safe way to flush with a timeout")]
    let _result = unsafe { rd_kafka_flush(producer.client().native_ptr(), timeout_ms) };
}

#[cfg(test)]
mod tests {
    use rdkafka::config::ClientConfig;
    use rdkafka::mocking::MockCluster;
    use rdkafka::producer::BaseRecord;
    use sluice_storage_testing::slow_kafka::ENDLESS_LINGER_MS;

    use super::*;

    #[test]
    fn a_flush_sends_records_that_would_linger() {
        let mock = MockCluster::new(1).expect("creates a mock cluster");
        mock.create_topic("log", 1, 1).expect("creates a topic");
        let mut config = ClientConfig::new();
        config
            .set("bootstrap.servers", mock.bootstrap_servers())
            .set("linger.ms", ENDLESS_LINGER_MS);
        let producer: BaseProducer = config.create().expect("creates a producer");
        assert!(producer.send(BaseRecord::<(), str>::to("log").payload("text")).is_ok());
        // The first flushes can end before the producer has connected.
        let is_sent = (0..600).any(|_| {
            flush(&producer);
            producer.poll(Duration::ZERO);
            producer.in_flight_count() == 0
        });
        assert!(is_sent);
    }
}
