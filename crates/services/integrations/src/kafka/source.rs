//! Publishes the records of Kafka topics in Sluice.

use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::Duration;

use rdkafka::config::{ClientConfig, RDKafkaLogLevel};
use serde_json::{Value, json};
use sluice_telemetry::clock;
use tokio::sync::{mpsc, oneshot};

use super::client::{self, OTHER_PROPERTIES, SERVERS, check_topic};
use super::group::{Group, GroupSettings, TOPICS};
use super::ledger::Ledger;
use super::mapping::Mapping;
use super::reader::Reader;
use crate::config_reader::ConfigReader;
use crate::expression::ExpressionContext;
use crate::reshape;
use crate::{
    BoxFuture, Feed, FieldError, IsStopped, Lag, LocalPublisher, Message, Outcome, Positions,
    Published, Start, Starts, Target, TargetRestrictions, TemporaryError,
};

const MAX_TOPICS: usize = 100;
/// Saving a source waits this long for the ends of its topics.
const START_TIMEOUT: Duration = Duration::from_secs(5);
const LAG_INTERVAL: Duration = Duration::from_secs(1);

/// `otherProperties` can change these.
const DEFAULTS: [(&str, &str); 8] = [
    // After a crash, the partitions stay with the dead member for this long.
    ("session.timeout.ms", "10000"),
    ("heartbeat.interval.ms", "1000"),
    // The reader does not poll while a batch waits, and cannot commit it after this time. This is
    // librdkafka's maximum.
    ("max.poll.interval.ms", "86400000"),
    // librdkafka fetches while its queue is below both limits. The second counts neither keys nor
    // headers, so the first must be low. With 1, every response would delay the next request.
    ("queued.min.messages", "16"),
    ("queued.max.messages.kbytes", "8192"),
    ("fetch.max.bytes", "2097152"),
    ("fetch.queue.backoff.ms", "1"),
    ("fetch.wait.max.ms", "100"),
];

/// The reader relies on these.
const FIXED: [(&str, &str); 6] = [
    ("enable.auto.commit", "false"),
    ("enable.auto.offset.store", "false"),
    ("enable.partition.eof", "false"),
    ("auto.offset.reset", "error"),
    // With these two, a rebalance revokes all partitions.
    ("group.protocol", "classic"),
    ("partition.assignment.strategy", "range,roundrobin"),
];

pub(crate) struct KafkaSource {
    group: GroupSettings,
    group_id: Option<String>,
    /// Whether to skip the records that a topic had when it was added.
    starts_at_end: bool,
    mapping: Mapping,
    publisher: OnceLock<LocalPublisher>,
}

impl KafkaSource {
    pub(crate) fn open(settings: &mut ConfigReader<'_>, restrictions: &TargetRestrictions) -> Self {
        for key in ["topicFilters", "lifecycleEventTypes", "retention", "parallelRequests"] {
            if settings.value(key).is_some_and(|value| *value != json!([])) {
                settings.error(key, "does not apply to a source, which sends nothing");
            }
        }
        let topics = read_topics(settings.value(TOPICS), restrictions);
        let starts = [("latest", true), ("earliest", false)];
        let group = GroupSettings {
            config: read_config(settings, restrictions),
            topics: settings.value_or_report(TOPICS, topics),
            ledger: Arc::default(),
            surveying: Arc::default(),
        };
        let starts_at_end = settings.choice("clientConfiguration.autoOffsetReset", &starts);
        let group_id = settings.text("clientConfiguration.groupId").map(str::to_owned);
        Self {
            group,
            group_id,
            starts_at_end,
            mapping: Mapping::read(settings),
            publisher: OnceLock::new(),
        }
    }

    /// Lets the topics that `known` lacks start at a time.
    fn complete(&self, known: &Starts, since_ms: u64) -> Starts {
        let by_time = Start { offsets: None, since_ms: Some(since_ms) };
        let start = |topic: &String| (topic.clone(), known.get(topic).unwrap_or(&by_time).clone());
        self.group.topics.iter().map(start).collect()
    }

    /// A shutdown would wait for Tokio's blocking threads, even while Kafka is unavailable.
    fn spawn(&self, work: impl FnOnce(GroupSettings) + Send + 'static) {
        let id = self.publisher.get().map_or("check", |publisher| &publisher.integration_id);
        let mut settings = self.group.clone();
        let group_id = self.group_id.clone().unwrap_or_else(|| format!("sluice-source-{id}"));
        settings.config.set("group.id", group_id);
        let thread = thread::Builder::new().name("kafka-source".into());
        if let Err(error) = thread.spawn(move || work(settings)) {
            tracing::error!(%error, "cannot start a thread for a Kafka source");
        }
    }

    async fn request<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Group) -> Result<T, FieldError> + Send + 'static,
    ) -> Result<T, Vec<FieldError>> {
        let (sender, result) = oneshot::channel();
        self.spawn(move |settings| {
            let group = Group::open(settings);
            drop(sender.send(group.as_ref().map_err(Clone::clone).and_then(work)))
        });
        let ended = || FieldError { field: SERVERS.into(), reason: "the client has failed".into() };
        result.await.unwrap_or_else(|_| Err(ended())).map_err(|error| vec![error])
    }
}

fn read_config(settings: &mut ConfigReader<'_>, restrictions: &TargetRestrictions) -> ClientConfig {
    let mut config = client::read(settings, restrictions);
    let owned = |(name, value): (&str, &str)| (name.to_owned(), value.to_owned());
    config.extend(DEFAULTS.into_iter().chain(FIXED).map(owned));
    config.set_log_level(RDKafkaLogLevel::Warning);
    for (name, _) in settings.pairs(OTHER_PROPERTIES) {
        let reason = match name.trim_start_matches("topic.") {
            "group.id" => "use the setting groupId",
            "auto.offset.reset" => "use the setting autoOffsetReset",
            name if FIXED.iter().any(|(fixed, _)| *fixed == name) => {
                "cannot be changed, because Sluice commits the offsets of stored messages itself"
            }
            _ => continue,
        };
        settings.error(&format!("{OTHER_PROPERTIES}.{name}"), reason);
    }
    client::set_other_properties(settings, &mut config);
    client::validate(settings, &config);
    config
}

fn read_topics(
    list: Option<&Value>,
    restrictions: &TargetRestrictions,
) -> Result<Vec<String>, String> {
    let expected = || format!("expected a list of 1 to {MAX_TOPICS} Kafka topics");
    let list = list.and_then(Value::as_array).filter(|list| (1..=MAX_TOPICS).contains(&list.len()));
    let mut topics = Vec::new();
    for name in list.ok_or_else(expected)? {
        let name = name.as_str().ok_or_else(expected)?;
        check_topic(name)?;
        let own = restrictions.own_kafka_topics.iter();
        let mut suffixes = own.filter_map(|own| name.strip_prefix(own.as_str()));
        if name.starts_with("__") || suffixes.any(|rest| rest.is_empty() || rest.starts_with('.')) {
            return Err(format!("{name} is an internal topic of Sluice or Kafka"));
        }
        topics.push(name.to_owned());
    }
    topics.sort();
    topics.dedup();
    Ok(topics)
}

impl Target for KafkaSource {
    fn set_local_publisher(&self, publisher: LocalPublisher) {
        self.publisher.get_or_init(|| publisher);
    }

    fn deliver_until<'a>(
        &'a self,
        records: &'a [Message],
        _is_stopped: IsStopped<'a>,
    ) -> BoxFuture<'a, Result<Vec<Outcome>, TemporaryError>> {
        Box::pin(async move {
            let publisher = self.publisher.get().expect("it is set before messages are sent");
            let (mut messages, mut known) = (Vec::with_capacity(records.len()), Vec::new());
            for record in records {
                let context = ExpressionContext::of_received(record, publisher.decoder.as_ref());
                known.push(match self.mapping.apply(&context, &publisher.integration_id) {
                    Ok(Some(message)) => {
                        messages.push(message);
                        None
                    }
                    Ok(None) => Some(Outcome::Skipped),
                    Err(reason) => Some(Outcome::Rejected(reason)),
                });
            }
            let Published { outcomes, error } = (publisher.publish)(messages).await;
            let mut published = outcomes.into_iter();
            let outcomes = known.into_iter().map_while(|known| known.or_else(|| published.next()));
            let Some(message) = error else { return Ok(outcomes.collect()) };
            let mut outcomes = Vec::from_iter(outcomes.map(Some));
            outcomes.resize(records.len(), None);
            Err(TemporaryError { message, outcomes, ..TemporaryError::default() })
        })
    }

    fn find_starts(&self) -> BoxFuture<'_, Starts> {
        Box::pin(async {
            if !self.starts_at_end {
                return Starts::new();
            }
            let now_ms = clock::wall_ms();
            let found = tokio::time::timeout(START_TIMEOUT, self.request(Group::starts)).await;
            self.complete(&found.ok().and_then(Result::ok).unwrap_or_default(), now_ms)
        })
    }

    fn set_starts(&self, starts: &Starts, created_ms: u64) {
        let starts =
            if self.starts_at_end { self.complete(starts, created_ms) } else { Starts::new() };
        *self.group.ledger.lock() = Ledger::new(starts);
    }

    fn feed(&self, max_records: usize, max_bytes: usize) -> Option<Feed> {
        let ((sender, batches), (completed, receiver)) = (mpsc::channel(1), mpsc::channel(1));
        let reader = Reader { batches: sender, max_records, max_bytes };
        self.spawn(move |settings| {
            if let Err(error) = reader.run(&settings, receiver) {
                settings.ledger.lock().subscribed = None;
                drop(reader.batches.blocking_send(Err(error)));
            }
        });
        Some(Feed { batches, completed })
    }

    fn watch_lag(&self) -> Option<mpsc::Receiver<Result<Lag, String>>> {
        let (sender, lags) = mpsc::channel(1);
        self.spawn(move |settings| {
            let clients = Group::open(settings.clone())
                .and_then(|group| Ok((group, Group::open_uncommitted(settings)?)));
            let lag = || {
                clients.as_ref().map_err(Clone::clone).and_then(|(group, other)| group.lag(other))
            };
            while !sender.is_closed() {
                drop(sender.blocking_send(lag().map_err(|error| error.reason)));
                thread::sleep(LAG_INTERVAL);
            }
        });
        Some(lags)
    }

    fn rewind_feed(&self, since_ms: u64) -> BoxFuture<'_, Result<(), Vec<FieldError>>> {
        Box::pin(self.request(move |group| group.rewind(since_ms)))
    }

    fn rewind_feed_to(&self, positions: Positions) -> BoxFuture<'_, Result<(), Vec<FieldError>>> {
        Box::pin(self.request(move |group| group.rewind_to(&positions)))
    }

    fn check(&self) -> BoxFuture<'_, Result<(), Vec<FieldError>>> {
        Box::pin(self.request(Group::check))
    }

    fn preview(&self, message: &Message) -> Value {
        reshape::preview(
            self.mapping.apply_to_example(&ExpressionContext::of_received(
                message,
                message.decoder.as_ref(),
            )),
        )
    }
}
