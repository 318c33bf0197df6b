//! Sends messages to a topic of a Kafka cluster.
//!
//! An idempotent librdkafka producer sends nothing to a partition while five or more records for
//! that partition are in flight, and waits in a busy loop. [`KafkaTarget`] therefore sends in
//! *rounds*: concurrent calls of [`KafkaTarget::send`] enqueue their records, one of these calls
//! flushes the producer, and the next round begins when Kafka has answered.
//! `docs/decisions/012-kafka-batches.md` lists the cases in which the busy loop can still occur.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use rdkafka::bindings::rd_kafka_flush;
use rdkafka::client::ClientContext;
use rdkafka::config::{ClientConfig, RDKafkaLogLevel};
use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use rdkafka::message::{DeliveryResult, Header, OwnedHeaders};
use rdkafka::producer::{BaseRecord, Producer, ProducerContext, ThreadedProducer};
use rdkafka::types::RDKafkaRespErr;
use serde_json::{Value, json};
use sluice_outbound::kafka::Watched;
use tokio::sync::{RwLock, oneshot};
use tokio::task::JoinHandle;

use super::client::{self, ConnectError, OTHER_PROPERTIES, SERVERS, check_topic, is_true};
use super::mapping::SOURCE_MARK;
use crate::batch::{PreparedMessage, TargetBatch};
use crate::config_reader::ConfigReader;
use crate::credentials::is_secret;
use crate::expression::ExpressionContext;
use crate::format::Format;
use crate::template::{Escape, Template};
use crate::{
    BoxFuture, FieldError, IsStopped, Message, Outcome, Target, TargetRestrictions, TemporaryError,
};

const TOPIC: &str = "clientConfiguration.topic";
const KEY: &str = "clientConfiguration.key";
const HEADERS: &str = "clientConfiguration.kafkaHeaders";

const CHECK_TIMEOUT: Duration = Duration::from_secs(10);
/// How long Kafka may take to store a message.
const DELIVERY_TIMEOUT_MS: &str = "30000";
/// The `linger.ms` of an idempotent producer. It is far longer than it takes to enqueue the records
/// of a round, so that none of them is sent before the flush.
const LINGER_UNTIL_FLUSH_MS: i32 = 100;
/// How long [`KafkaTarget::send`] waits for its flush to end, once it has all its delivery reports.
/// The flush normally ends at once, but other records can delay it if their topic does not exist.
const FLUSH_END_TIMEOUT: Duration = Duration::from_millis(5);
/// librdkafka's default for `batch.size`.
const DEFAULT_BATCH_BYTES: usize = 1_000_000;
/// Leaves the limit to the topic. By default, Kafka closes the connection above 100 MiB.
const MAX_MESSAGE_BYTES: &str = "100000000";
/// The size of an empty record in a Kafka batch.
const MIN_RECORD_BYTES: usize = 7;

pub(crate) struct KafkaTarget {
    config: ClientConfig,
    /// Created only when the first batch is sent, because a producer starts threads. Replaced after
    /// a fatal error, and when `batch_bytes` changes.
    producer: Mutex<Option<Arc<DeliveryProducer>>>,
    /// The producer's `batch.size`. It is lowered when Kafka refuses a batch as too large, because
    /// librdkafka neither knows the topic's `max.message.bytes` nor splits such a batch.
    batch_bytes: AtomicUsize,
    /// Locked for reading while records are enqueued, and for writing while they are in flight. The
    /// lock is fair, so all calls of [`Self::send`] that wait during one round join the next one.
    round: RwLock<()>,
    /// Only an idempotent producer needs rounds.
    is_idempotent: bool,
    /// How long a call of [`Self::send`] waits for other calls to join its round.
    linger: Duration,
    topic: Template,
    key: Template,
    headers: Vec<(String, Template)>,
    format: Format,
}

type DeliveryProducer = Watched<ThreadedProducer<DeliveryContext>>;

struct KafkaRecord {
    topic: String,
    key: Option<String>,
    headers: Vec<(String, String)>,
    payload: Bytes,
}

/// Collects the delivery reports for one call of [`KafkaTarget::send`]. librdkafka may spread the
/// messages over several Kafka batches.
struct ReportCollector {
    /// Whether the topic depends on the message. Only then is an unknown topic the message's fault.
    has_topic_template: bool,
    /// For each message, whether it is too large to share a Kafka batch with another one. For a
    /// smaller message, the error "too large" may refer to the batch instead of the message.
    fills_batch: Vec<bool>,
    reports: Mutex<CollectedReports>,
}

struct CollectedReports {
    outcomes: Vec<Option<Outcome>>,
    /// The first temporary error.
    error: Option<KafkaError>,
    /// Whether a Kafka batch was refused as too large, and may have contained several messages.
    needs_smaller_batches: bool,
    missing_reports: usize,
    /// Notified when the last report arrives.
    finished: Option<oneshot::Sender<()>>,
}

impl ReportCollector {
    fn new(fills_batch: Vec<bool>, has_topic_template: bool) -> (Arc<Self>, oneshot::Receiver<()>) {
        let messages = fills_batch.len();
        let (sender, receiver) = oneshot::channel();
        let reports = CollectedReports {
            outcomes: vec![None; messages],
            error: None,
            needs_smaller_batches: false,
            missing_reports: messages,
            finished: Some(sender),
        };
        (Arc::new(Self { has_topic_template, fills_batch, reports: Mutex::new(reports) }), receiver)
    }

    fn add(&self, index: usize, result: Result<(), KafkaError>) {
        let mut reports = self.reports.lock();
        match result {
            Ok(()) => reports.outcomes[index] = Some(Outcome::Delivered),
            Err(error) if is_too_large(&error) && !self.fills_batch[index] => {
                reports.needs_smaller_batches = true;
                reports.error.get_or_insert(error);
            }
            Err(error) if self.is_rejection(&error) => {
                reports.outcomes[index] = Some(Outcome::Rejected(error.to_string()));
            }
            Err(error) => drop(reports.error.get_or_insert(error)),
        }
        reports.missing_reports -= 1;
        if reports.missing_reports == 0
            && let Some(finished) = reports.finished.take()
        {
            // The caller may have been cancelled.
            finished.send(()).ok();
        }
    }

    /// Whether the error is caused by the message rather than by the cluster or the settings.
    fn is_rejection(&self, error: &KafkaError) -> bool {
        match error.rdkafka_error_code() {
            Some(
                RDKafkaErrorCode::MessageSizeTooLarge
                | RDKafkaErrorCode::InvalidMessageSize
                | RDKafkaErrorCode::InvalidRecord
                | RDKafkaErrorCode::InvalidTopic,
            ) => true,
            Some(RDKafkaErrorCode::UnknownTopic | RDKafkaErrorCode::UnknownTopicOrPartition) => {
                self.has_topic_template
            }
            // All other errors are retried, including authorization errors. Otherwise, revoking a
            // permission would discard the backlog.
            Some(_) | None => false,
        }
    }
}

fn is_too_large(error: &KafkaError) -> bool {
    error.rdkafka_error_code() == Some(RDKafkaErrorCode::MessageSizeTooLarge)
}

#[derive(Default)]
struct DeliveryContext {
    /// The `batch.size` of this producer.
    batch_bytes: usize,
    connect_error: ConnectError,
}

impl DeliveryContext {
    /// Returns the error message. For a timeout, it names the connection failure, if there is one.
    fn describe(&self, error: &KafkaError) -> String {
        match (error.rdkafka_error_code(), self.connect_error.get()) {
            (Some(RDKafkaErrorCode::MessageTimedOut), Some(cause)) => {
                format!("Kafka did not confirm the messages in time: {}", cause.reason)
            }
            _ => error.to_string(),
        }
    }
}

/// Connection errors are logged only at debug level, because they are repeated several times per
/// second while Kafka is down. The outage is still reported: [`KafkaTarget::send`] returns an error
/// when messages time out.
impl ClientContext for DeliveryContext {
    fn log(&self, level: RDKafkaLogLevel, _facility: &str, message: &str) {
        tracing::debug!(?level, message, "Kafka client log");
    }

    fn error(&self, error: KafkaError, reason: &str) {
        self.connect_error.record(&error, reason);
    }
}

impl ProducerContext for DeliveryContext {
    /// Where to report the result, and the index of the message for [`ReportCollector::add`].
    type DeliveryOpaque = Box<(Arc<ReportCollector>, usize)>;

    fn delivery(&self, result: &DeliveryResult<'_>, report: Self::DeliveryOpaque) {
        let (collector, index) = *report;
        collector.add(index, result.as_ref().map(|_| ()).map_err(|(error, _)| error.clone()));
    }
}

impl KafkaTarget {
    pub(crate) fn open(
        settings: &mut ConfigReader<'_>,
        restrictions: &TargetRestrictions,
    ) -> Option<Self> {
        let mut config = client::read(settings, restrictions);
        config
            .set("message.timeout.ms", DELIVERY_TIMEOUT_MS)
            // Otherwise, messages for an unknown topic fail with a timeout, which does not say why.
            .set("topic.metadata.propagation.max.ms", "3000")
            .set("message.max.bytes", MAX_MESSAGE_BYTES);
        let topic = settings.required_text(TOPIC, "sensors");
        let topic = settings.value_or_report(TOPIC, parse_topic(topic));
        // Kafka keeps the order only among records with the same key.
        let key = settings.text(KEY).unwrap_or("${clientId}");
        let key = settings.value_or_report(KEY, Template::parse(key));
        let headers = read_headers(settings);
        // The default is short, because messages already arrive in batches, and lingering delays
        // the next batch.
        let linger_ms = settings.number("clientConfiguration.linger", 1, 0..=60_000);
        configure_producer(settings, &mut config, linger_ms);
        let format = Format::read(settings);
        let acks_setting_is_all = has_acks_all(&config);
        client::set_other_properties(settings, &mut config);
        let is_idempotent = configure_idempotence(&mut config, acks_setting_is_all, linger_ms);
        client::validate(settings, &config);
        let batch_bytes = config.get("batch.size").and_then(|text| text.parse().ok());
        let batch_bytes = AtomicUsize::new(batch_bytes.unwrap_or(DEFAULT_BATCH_BYTES));
        Some(Self {
            config,
            producer: Mutex::default(),
            batch_bytes,
            round: RwLock::default(),
            is_idempotent,
            linger: Duration::from_millis(linger_ms),
            topic,
            key,
            headers,
            format,
        })
    }

    fn prepare(&self, context: &ExpressionContext<'_>) -> Result<Option<KafkaRecord>, String> {
        if !self.format.includes(context)? {
            return Ok(None);
        }
        let fill = |template: &Template| template.fill(context, Escape::No);
        let headers = self.headers.iter().map(|(name, value)| Ok((name.clone(), fill(value)?)));
        let marks = context.message.user_properties.iter().filter(|(name, _)| name == SOURCE_MARK);
        let headers = headers.chain(marks.cloned().map(Ok));
        let topic = fill(&self.topic)?;
        check_topic(&topic)?;
        Ok(Some(KafkaRecord {
            topic,
            // Without a key, Kafka distributes the messages over all partitions.
            key: Some(fill(&self.key)?).filter(|key| !key.is_empty()),
            headers: headers.collect::<Result<_, String>>()?,
            payload: self.format.body(context)?,
        }))
    }

    fn producer(&self) -> Result<Arc<DeliveryProducer>, KafkaError> {
        let mut producer = self.producer.lock();
        let batch_bytes = self.batch_bytes.load(Ordering::Relaxed);
        if let Some(current) = &*producer
            && current.context().batch_bytes == batch_bytes
            && current.client().fatal_error().is_none()
        {
            return Ok(Arc::clone(current));
        }
        let mut config = self.config.clone();
        config.set("batch.size", batch_bytes.to_string());
        let context = DeliveryContext { batch_bytes, ..DeliveryContext::default() };
        let new = Arc::new(DeliveryProducer::with_context(&config, context)?);
        drop_in_background(producer.replace(Arc::clone(&new)));
        Ok(new)
    }

    /// Returns the outcome of each message, if known, and the first temporary error.
    async fn send(
        &self,
        items: &[PreparedMessage<'_, KafkaRecord>],
    ) -> (Vec<Option<Outcome>>, Option<String>) {
        let enqueuing = self.round.read().await;
        if self.is_idempotent && !self.linger.is_zero() {
            tokio::time::sleep(self.linger).await;
        }
        let producer = match self.producer() {
            Ok(producer) => producer,
            Err(error) => return (vec![None; items.len()], Some(error.to_string())),
        };
        let batch_bytes = producer.context().batch_bytes;
        let fills_batch =
            items.iter().map(|item| item.content.min_bytes() >= batch_bytes).collect();
        let (collector, finished) = ReportCollector::new(fills_batch, self.topic.has_expressions());
        for (index, PreparedMessage { content, .. }) in items.iter().enumerate() {
            let opaque = Box::new((Arc::clone(&collector), index));
            let mut record =
                BaseRecord::with_opaque_to(&content.topic, opaque).payload(&content.payload[..]);
            if !content.headers.is_empty() {
                record = record.headers(content.owned_headers());
            }
            if let Some(key) = &content.key {
                record = record.key(key.as_str());
            }
            if let Err((error, _)) = producer.send(record) {
                collector.add(index, Err(error));
            }
        }
        drop(enqueuing);
        let context = Arc::clone(producer.context());
        self.finish_round(producer, finished).await;
        let mut reports = collector.reports.lock();
        if reports.needs_smaller_batches {
            // Shrink the batches to a quarter at once, because each step costs a retry.
            self.batch_bytes.fetch_min(batch_bytes / 4, Ordering::Relaxed);
        }
        if reports.error.is_none() {
            context.connect_error.clear();
        }
        let error = reports.error.as_ref().map(|error| context.describe(error));
        (std::mem::take(&mut reports.outcomes), error)
    }

    /// Sends the enqueued records, and waits for `reported`, which resolves when all of the
    /// caller's records have delivery reports.
    async fn finish_round(
        &self,
        producer: Arc<DeliveryProducer>,
        mut reported: oneshot::Receiver<()>,
    ) {
        // `reported` cannot fail, because the caller keeps the channel's sender alive.
        if !self.is_idempotent {
            reported.await.ok();
            return;
        }
        let in_flight = tokio::select! {
            biased;
            // Another call of `send` in this round has flushed the producer.
            _ = &mut reported => return,
            guard = self.round.write() => guard,
        };
        let mut flushed = flush(producer);
        tokio::select! {
            _ = &mut flushed => {}
            _ = &mut reported => {
                // A flush that is still running would send the next round's first records early.
                drop(tokio::time::timeout(FLUSH_END_TIMEOUT, flushed).await);
                return;
            }
        }
        // If reports are still missing after the flush, Kafka is slow or a topic does not exist. A
        // record for such a topic takes seconds to fail. So if the topic is a template, start the
        // next round now, so that other topics need not wait.
        if self.topic.has_expressions() {
            drop(in_flight);
        }
        reported.await.ok();
    }

    /// Tests the connection by fetching metadata, and checks that `topic` exists. This blocks.
    fn check_connection(config: &ClientConfig, topic: Option<String>) -> Result<(), FieldError> {
        let error = |field: &str, error: KafkaError| FieldError {
            field: field.into(),
            reason: error.to_string(),
        };
        let producer = DeliveryProducer::with_context(config, DeliveryContext::default());
        let producer = producer.map_err(|reason| error(OTHER_PROPERTIES, reason))?;
        let metadata = producer.client().fetch_metadata(topic.as_deref(), CHECK_TIMEOUT);
        let metadata = metadata.map_err(|reason| {
            let cause = producer.context().connect_error.get();
            cause.unwrap_or_else(|| error(SERVERS, reason))
        })?;
        let mut topics = metadata.topics().iter().filter(|_| topic.is_some());
        match topics.find_map(|topic| topic.error()) {
            Some(code) => Err(error(TOPIC, KafkaError::MetadataFetch(code.into()))),
            None => Ok(()),
        }
    }
}

impl KafkaRecord {
    /// A lower bound for the size of the record in a Kafka batch, before compression.
    fn min_bytes(&self) -> usize {
        let headers = self.headers.iter().map(|(name, value)| name.len() + value.len());
        let key = self.key.as_ref().map_or(0, String::len);
        MIN_RECORD_BYTES + key + headers.sum::<usize>() + self.payload.len()
    }

    fn headers_without_secrets(&self) -> Value {
        let headers = self.headers.iter().map(|(name, value)| {
            (name.as_str(), if is_secret(name) { "…" } else { value.as_str() })
        });
        headers.collect()
    }

    fn owned_headers(&self) -> OwnedHeaders {
        let headers = OwnedHeaders::new_with_capacity(self.headers.len());
        self.headers.iter().fold(headers, |headers, (name, value)| {
            headers.insert(Header { key: name, value: Some(value) })
        })
    }
}

fn parse_topic(text: &str) -> Result<Template, String> {
    let template = Template::parse(text)?;
    // `required_text` has already reported an empty setting.
    if !text.is_empty() {
        check_topic(&template.with_dummy_values())?;
    }
    Ok(template)
}

fn read_headers(settings: &mut ConfigReader<'_>) -> Vec<(String, Template)> {
    let mut headers = Vec::new();
    for (name, value) in settings.pairs(HEADERS) {
        // An empty value removes a secret header. Omitting the header would not remove it, because
        // `keep_secrets` would restore it.
        if value.is_empty() && is_secret(name) {
            continue;
        }
        let template = Template::parse(value);
        headers.push((
            name.to_owned(),
            settings.value_or_report(&format!("{HEADERS}.{name}"), template),
        ));
    }
    headers
}

fn has_acks_all(config: &ClientConfig) -> bool {
    config.get("acks").is_some_and(|acks| acks == "-1" || acks.eq_ignore_ascii_case("all"))
}

/// Returns whether the producer is idempotent, and sets the properties that depend on this, unless
/// `otherProperties` has set them.
fn configure_idempotence(
    config: &mut ClientConfig,
    acks_setting_is_all: bool,
    linger_ms: u64,
) -> bool {
    if config.get("enable.idempotence").is_none() {
        // Idempotence prevents duplicates and reordering when a request is retried. It requires
        // `acks=all`. Leave it off if `otherProperties` has raised `acks` to `all` from a lower
        // setting, because librdkafka may reject the remaining properties for an idempotent
        // producer, such as a `max.in.flight` above 5.
        let is_enabled = acks_setting_is_all && has_acks_all(config);
        config.set("enable.idempotence", is_enabled.to_string());
    }
    let is_idempotent = config.get("enable.idempotence").is_some_and(is_true);
    if config.get("linger.ms").is_none() {
        let linger_ms = if is_idempotent { LINGER_UNTIL_FLUSH_MS as u64 } else { linger_ms };
        config.set("linger.ms", linger_ms.to_string());
    }
    is_idempotent
}

fn configure_producer(settings: &mut ConfigReader<'_>, config: &mut ClientConfig, linger_ms: u64) {
    let compression = settings.choice(
        "clientConfiguration.compression",
        &["none", "gzip", "snappy", "lz4", "zstd"].map(|name| (name, name)),
    );
    let batch_bytes = settings.number("clientConfiguration.batchSize", 0, 0..=100_000_000);
    let acks = settings.choice(
        "clientConfiguration.acks",
        &[("all", "all"), ("-1", "all"), ("1", "1"), ("0", "0")],
    );
    // These settings of the Java client are accepted for TBMQ compatibility, but ignored. By
    // default, librdkafka retries until the message times out.
    for ignored in [
        "clientConfiguration.retries",
        "clientConfiguration.bufferMemory",
        "clientConfiguration.keySerializer",
        "clientConfiguration.valueSerializer",
        "clientConfiguration.kafkaHeadersCharset",
    ] {
        settings.value(ignored);
    }
    config
        // How long keyless records stick to one partition. The default is twice `linger.ms`.
        .set("sticky.partitioning.linger.ms", (2 * linger_ms).to_string())
        .set("compression.type", compression)
        .set("acks", acks);
    // 0 keeps the default of librdkafka.
    if batch_bytes > 0 {
        config.set("batch.size", batch_bytes.to_string());
    }
}

/// Starts sending the enqueued records. The task ends when all of them have delivery reports, or
/// after [`LINGER_UNTIL_FLUSH_MS`].
///
/// [`Producer::flush`] is not reliable here. It calls `rd_kafka_flush` with a timeout of zero, so
/// the flush often ends before librdkafka's thread has noticed it.
fn flush(producer: Arc<DeliveryProducer>) -> JoinHandle<RDKafkaRespErr> {
    // SAFETY: the pointer is valid while `producer` exists, and the function is thread-safe.
    #[expect(unsafe_code, reason = "rdkafka has no safe way to flush with a timeout")]
    let flush =
        move || unsafe { rd_kafka_flush(producer.client().native_ptr(), LINGER_UNTIL_FLUSH_MS) };
    tokio::task::spawn_blocking(flush)
}

/// Drops the producer on a separate thread, because dropping it blocks until librdkafka has
/// stopped.
fn drop_in_background(producer: Option<Arc<DeliveryProducer>>) {
    if let Some(producer) = producer {
        std::thread::spawn(move || drop(producer));
    }
}

impl Drop for KafkaTarget {
    fn drop(&mut self) {
        drop_in_background(self.producer.get_mut().take());
    }
}

impl Target for KafkaTarget {
    fn deliver_until<'a>(
        &'a self,
        messages: &'a [Message],
        is_stopped: IsStopped<'a>,
    ) -> BoxFuture<'a, Result<Vec<Outcome>, TemporaryError>> {
        Box::pin(async move {
            let mut batch =
                TargetBatch::new(messages, messages.len().max(1), |context| self.prepare(context));
            while let Some(items) = batch.next_part(is_stopped)? {
                let (outcomes, error) = self.send(items).await;
                let reported = batch.report_each(outcomes, error);
                // Kafka may deny only one of the topics.
                let has_several_topics = self.topic.has_expressions();
                reported.map_err(|error| {
                    if has_several_topics { error.suspecting_first_unsent() } else { error }
                })?;
            }
            Ok(batch.into_outcomes())
        })
    }

    fn check(&self) -> BoxFuture<'_, Result<(), Vec<FieldError>>> {
        let config = self.config.clone();
        let topic = (!self.topic.has_expressions()).then(|| self.topic.prefix().to_owned());
        Box::pin(async move {
            let check = tokio::task::spawn_blocking(move || Self::check_connection(&config, topic));
            let result = check.await.unwrap_or_else(|error| {
                Err(FieldError { field: SERVERS.into(), reason: error.to_string() })
            });
            result.map_err(|error| vec![error])
        })
    }

    fn preview(&self, message: &Message) -> Value {
        match self.prepare(&ExpressionContext::new(message)) {
            Ok(Some(record)) => json!({
                "topic": record.topic,
                "key": record.key,
                "headers": record.headers_without_secrets(),
                "value": String::from_utf8_lossy(&record.payload),
            }),
            Ok(None) => json!({ "skipped": true }),
            Err(reason) => json!({ "rejected": reason }),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[cfg(not(feature = "kafka-tls"))]
    #[test]
    fn settings_that_need_openssl_name_the_cargo_feature() {
        let credentials = json!({ "type": "basic", "username": "u", "password": "p" });
        for mut client in [
            json!({ "ssl": true }),
            json!({ "saslMechanism": "SCRAM-SHA-256", "credentials": credentials }),
            json!({ "otherProperties": { "sasl.mechanisms": "OAUTHBEARER" } }),
        ] {
            client["bootstrapServers"] = "localhost:9092".into();
            client["topic"] = "t".into();
            let configuration = json!({ "clientConfiguration": client });
            let errors = crate::open("KAFKA", &configuration, &TargetRestrictions::default()).err();
            let errors = errors.expect("it is refused");
            assert!(errors[0].reason.contains("--features kafka-tls"), "{errors:?}");
        }
    }

    #[test]
    fn kafka_is_disabled_if_only_public_addresses_are_allowed() {
        let client = json!({"bootstrapServers": "localhost:9092", "topic": "t"});
        let configuration = json!({ "clientConfiguration": client });
        let mut restrictions = TargetRestrictions::default();
        assert!(crate::open("KAFKA", &configuration, &restrictions).is_ok());
        restrictions.only_public_addresses = true;
        let errors = crate::open("KAFKA", &configuration, &restrictions).err();
        assert_eq!(errors.expect("it is disabled")[0].field, "type");
    }

    #[test]
    fn properties_that_read_files_or_run_code_are_refused() {
        for name in [
            "plugin.library.paths",
            "sasl.kerberos.kinit.cmd",
            "sasl.kerberos.principal",
            "sasl.oauthbearer.assertion.file",
            "ssl.engine.location",
            "ssl.key.location",
            "ssl.providers",
        ] {
            let mut client = json!({"bootstrapServers": "localhost:9092", "topic": "t"});
            client["otherProperties"] = json!({ name: "/missing" });
            let configuration = json!({ "clientConfiguration": client });
            let errors = crate::open("KAFKA", &configuration, &TargetRestrictions::default()).err();
            let errors = errors.expect("the property is refused");
            assert_eq!(errors.len(), 1, "librdkafka must not get the property: {errors:?}");
            assert_eq!(errors[0].field, format!("{OTHER_PROPERTIES}.{name}"));
        }
    }

    #[test]
    fn other_properties_decide_whether_the_producer_is_idempotent() {
        for (acks, properties, expected) in [
            ("all", json!({}), true),
            ("1", json!({ "acks": "all", "enable.idempotence": "TRUE" }), true),
            ("all", json!({ "acks": "-1" }), true),
            ("1", json!({ "acks": "all", "max.in.flight": "10" }), false),
            ("all", json!({ "enable.idempotence": "false" }), false),
            ("all", json!({ "acks": "1" }), false),
            ("all", json!({ "request.required.acks": "1" }), false),
        ] {
            let mut client = json!({"bootstrapServers": "k:9092", "topic": "t", "acks": acks});
            client["otherProperties"] = properties;
            let configuration = json!({ "clientConfiguration": client });
            let mut settings = ConfigReader::new(&configuration, &[]);
            let target = KafkaTarget::open(&mut settings, &TargetRestrictions::default());
            let target = target.expect("valid settings");
            assert_eq!(target.is_idempotent, expected, "{configuration}");
            let native = target.config.create_native_config().expect("valid properties");
            let idempotence = native.get("enable.idempotence").expect("a known property");
            assert_eq!(idempotence, expected.to_string(), "{configuration}");
            let linger = if expected { "100" } else { "1" };
            assert_eq!(target.config.get("linger.ms"), Some(linger), "{configuration}");
        }
    }

    #[test]
    fn delivery_reports_cannot_be_turned_off() {
        for (value, is_accepted) in [("true", false), ("T", false), ("1", false), ("false", true)] {
            let mut client = json!({"bootstrapServers": "localhost:9092", "topic": "t"});
            client["otherProperties"] = json!({ "delivery.report.only.error": value });
            let configuration = json!({ "clientConfiguration": client });
            let target = crate::open("KAFKA", &configuration, &TargetRestrictions::default());
            assert_eq!(target.is_ok(), is_accepted, "{value}");
        }
    }

    #[tokio::test]
    async fn invalid_topic_names_are_rejected() {
        let open = |topic: &str| {
            let client = json!({"bootstrapServers": "127.0.0.1:1", "topic": topic});
            crate::open(
                "KAFKA",
                &json!({ "clientConfiguration": client }),
                &TargetRestrictions::default(),
            )
        };
        assert_eq!(open("a/${topic}").err().expect("the topic is invalid")[0].field, TOPIC);
        let target = open("${topic}").expect("valid settings");
        for topic in ["x".repeat(600), "a/b".into(), "..".into()] {
            let outcomes = target.deliver(&[Message { topic, ..Message::default() }]).await;
            assert_matches!(outcomes.as_deref(), Ok([Outcome::Rejected(_)]));
        }
    }

    #[tokio::test]
    async fn a_timeout_says_why_kafka_cannot_be_reached() {
        let configuration = json!({ "clientConfiguration": {
            "bootstrapServers": "127.0.0.1:1",
            "topic": "t",
            "otherProperties": { "message.timeout.ms": "2000" },
        }});
        let target = crate::open("KAFKA", &configuration, &TargetRestrictions::default());
        let sent = target.expect("valid settings").deliver(&[Message::default()]).await;
        let error = sent.expect_err("nothing listens on this port");
        assert!(error.message.contains("127.0.0.1:1"), "{error:?}");
    }

    #[test]
    fn the_preview_hides_secret_headers() {
        let mut client = json!({"bootstrapServers": "localhost:9092", "topic": "t"});
        client["kafkaHeaders"] = json!({ "api-key": "s3cret", "site": "north" });
        let configuration = json!({ "clientConfiguration": client });
        let target = crate::open("KAFKA", &configuration, &TargetRestrictions::default());
        let preview = target.expect("valid settings").preview(&Message::default());
        assert_eq!(preview["headers"], json!({ "api-key": "…", "site": "north" }));
    }

    #[test]
    fn errors_do_not_quote_the_value_of_a_refused_property() {
        let mut client = json!({"bootstrapServers": "localhost:9092", "topic": "t"});
        client["otherProperties"] = json!({ "unknown.password": "s3cret" });
        let configuration = json!({ "clientConfiguration": client });
        let errors = crate::open("KAFKA", &configuration, &TargetRestrictions::default()).err();
        let reason = &errors.expect("the property is unknown")[0].reason;
        assert!(reason.contains("unknown.password") && !reason.contains("s3cret"), "{reason}");
    }
}
