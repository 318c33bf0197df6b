//! The settings of an integration that do not depend on its target.

use std::ops::RangeInclusive;
use std::time::Duration;

use serde_json::Value;
use sluice_integrations::{FieldError, bridged_filters, is_source};
use sluice_mqtt::{EventType, TopicFilter, has_reserved_prefix};
use sluice_storage::RetentionLimits;

/// The maximum number of topic filters.
const MAX_FILTERS: usize = 100;

const EVENT_TYPES: &str = "lifecycleEventTypes";

/// The optional groups of settings, and the names of their settings.
const SECTIONS: [(&str, &[&str]); 2] = [
    ("batch", &["maxMessages", "maxBytes", "maxWaitMs"]),
    ("retention", &["maxBytes", "maxAgeMs"]),
];

const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;
const PIB: u64 = 1 << 50;
const WEEK_MS: u64 = 7 * 24 * 3600 * 1000;

/// The part of `configuration` that is common to all integration types.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct IntegrationSettings {
    /// Includes the topics of client events.
    pub(super) filters: Vec<TopicFilter>,
    /// The maximum number of messages in one batch.
    pub(super) batch_messages: usize,
    /// The maximum size of a batch. A larger message is sent on its own.
    pub(super) batch_bytes: usize,
    /// How long to wait for more messages if a batch is not full.
    pub(super) batch_wait: Duration,
    /// The maximum number of concurrent requests.
    pub(super) parallel_requests: usize,
    /// If not set, all messages of a topic stay in order. A bridge needs that, or the two brokers
    /// could retain the values of different publishers.
    pub(super) orders_by_publisher: bool,
    /// Whether all messages are sent in the order of the queue. A bridge keeps the order of each
    /// topic and of each publisher, and these overlap.
    pub(super) is_sequential: bool,
    pub(super) is_source: bool,
    pub(super) retention: RetentionLimits,
}

/// Reads values, and collects errors.
struct SettingsReader<'a> {
    configuration: &'a Value,
    errors: Vec<FieldError>,
}

impl IntegrationSettings {
    /// `kind` is the type of the target, such as `HTTP`.
    pub(super) fn read(kind: &str, configuration: &Value) -> Result<Self, Vec<FieldError>> {
        // The Kafka target waits for each round of requests to finish before it sends the next, so
        // it needs larger batches for the same throughput. A source waits for each commit.
        let batch_messages = match kind {
            "KAFKA" => 2000,
            "KAFKA_SOURCE" => 10_000,
            _ => 500,
        };
        // Several publishers and topics can update one row, so they must not overtake each other.
        let updates_rows = configuration["clientConfiguration"]["updateKey"].get(0).is_some();
        let requests = if updates_rows { 1 } else { 4 };
        let mut reader = SettingsReader { configuration, errors: Vec::new() };
        for (section, _) in SECTIONS {
            reader.check_section(section);
        }
        let settings = Self {
            filters: if is_source(kind) { Vec::new() } else { reader.filters() },
            batch_messages: reader.number("batch.maxMessages", batch_messages, 1..=10_000) as usize,
            batch_bytes: reader.number("batch.maxBytes", MIB, 1..=64 * MIB) as usize,
            batch_wait: Duration::from_millis(reader.number("batch.maxWaitMs", 0, 0..=60_000)),
            parallel_requests: reader.number("parallelRequests", requests, 1..=64) as usize,
            orders_by_publisher: !matches!(kind, "MQTT" | "REPUBLISH"),
            is_sequential: kind == "MQTT",
            is_source: is_source(kind),
            retention: RetentionLimits {
                max_bytes: reader.number("retention.maxBytes", GIB, MIB..=PIB),
                max_age: Duration::from_millis(reader.number(
                    "retention.maxAgeMs",
                    WEEK_MS,
                    1000..=u64::from(u32::MAX) * 1000,
                )),
            },
        };
        if reader.errors.is_empty() { Ok(settings) } else { Err(reader.errors) }
    }

    /// How many messages fit into the next batch, given the sizes of the waiting ones.
    pub(super) fn batch_len(&self, sizes: impl Iterator<Item = usize>) -> usize {
        let mut bytes = 0;
        let fits = |(index, size): &(usize, usize)| {
            bytes += size;
            *index == 0 || bytes <= self.batch_bytes
        };
        sizes.take(self.batch_messages).enumerate().take_while(fits).count()
    }

    /// Returns an error for each unknown key in `batch` and `retention`. [`Self::read`] ignores
    /// such keys, so that an integration that was stored with one keeps running.
    pub(super) fn unknown_keys(configuration: &Value) -> Vec<FieldError> {
        let mut errors = Vec::new();
        for (section, known) in SECTIONS {
            let Some(values) = configuration[section].as_object() else { continue };
            for name in values.keys().filter(|name| !known.contains(&name.as_str())) {
                let reason = format!("unknown setting, expected one of: {}", known.join(", "));
                errors.push(FieldError { field: format!("{section}.{name}"), reason });
            }
        }
        errors
    }
}

impl SettingsReader<'_> {
    fn error(&mut self, field: &str, reason: impl Into<String>) {
        self.errors.push(FieldError { field: field.to_owned(), reason: reason.into() });
    }

    /// Records an error if an optional group of settings is not an object.
    fn check_section(&mut self, field: &str) {
        let value = &self.configuration[field];
        if !value.is_null() && !value.is_object() {
            self.error(field, format!("expected an object, found {value}"));
        }
    }

    /// Reads the number at a path such as `batch.maxBytes`. Returns `default` if the number is
    /// missing or invalid, and records an error if it is invalid.
    fn number(&mut self, field: &str, default: u64, range: RangeInclusive<u64>) -> u64 {
        let value = field.split('.').try_fold(self.configuration, |value, name| value.get(name));
        let Some(value) = value.filter(|value| !value.is_null()) else { return default };
        match value.as_u64().filter(|number| range.contains(number)) {
            Some(number) => number,
            None => {
                let (min, max) = (range.start(), range.end());
                self.error(field, format!("expected a number from {min} to {max}, found {value}"));
                default
            }
        }
    }

    fn filters(&mut self) -> Vec<TopicFilter> {
        let bridged = bridged_filters(self.configuration);
        let events = event_types(self.configuration);
        let has_other_source = bridged.is_some() || !events.as_ref().is_ok_and(Vec::is_empty);
        let list = match &self.configuration["topicFilters"] {
            Value::Null if has_other_source => Some(&[][..]),
            list => list.as_array().map(Vec::as_slice),
        };
        // The list is required, but it is empty for an MQTT bridge that only receives.
        let receive_filters =
            self.configuration.pointer("/clientConfiguration/receiveTopicFilters");
        let receives =
            receive_filters.and_then(Value::as_array).is_some_and(|list| !list.is_empty());
        let min = if has_other_source || receives { 0 } else { 1 };
        let Some(list) = list.filter(|list| (min..=MAX_FILTERS).contains(&list.len())) else {
            let reason = if receives {
                format!(
                    "expected a list of up to {MAX_FILTERS} topic filters, or [] to only receive \
                     messages"
                )
            } else {
                format!("expected a list of 1 to {MAX_FILTERS} topic filters")
            };
            self.error("topicFilters", reason);
            return Vec::new();
        };
        let mut filters = bridged.unwrap_or_default();
        filters.sort();
        filters.dedup();
        for value in list {
            match read_filter(value) {
                Ok(filter) if filters.contains(&filter) => {}
                Ok(filter) => filters.push(filter),
                Err(reason) => self.error("topicFilters", format!("{value}: {reason}")),
            }
        }
        match events {
            Ok(events) => {
                filters.extend(events.iter().flat_map(|event| TopicFilter::new(event.topic())))
            }
            Err(reason) => self.error(EVENT_TYPES, reason),
        }
        filters
    }
}

/// The client events for which an integration asks.
pub(super) fn event_types(configuration: &Value) -> Result<Vec<EventType>, String> {
    let expected = |found: &Value| {
        let names = EventType::ALL.map(EventType::name).join(", ");
        format!("found {found}, expected a list with any of: {names}")
    };
    let list = match &configuration[EVENT_TYPES] {
        Value::Null => return Ok(Vec::new()),
        list => list.as_array().ok_or_else(|| expected(list))?,
    };
    let mut events = Vec::new();
    for name in list {
        let event = name.as_str().and_then(EventType::from_name).ok_or_else(|| expected(name))?;
        if !events.contains(&event) {
            events.push(event);
        }
    }
    Ok(events)
}

/// The configuration for the target. As in TBMQ, the metadata of events names the integration.
pub(super) fn target_configuration(name: &str, configuration: &Value) -> Value {
    let mut configuration = configuration.clone();
    if event_types(&configuration).is_ok_and(|events| !events.is_empty())
        && let metadata @ (Value::Null | Value::Object(_)) = &mut configuration["metadata"]
        && metadata["integrationName"].is_null()
    {
        metadata["integrationName"] = name.into();
    }
    configuration
}

fn read_filter(value: &Value) -> Result<TopicFilter, &'static str> {
    let filter = value.as_str().and_then(|text| TopicFilter::new(text).ok());
    let filter = filter.ok_or("not a valid topic filter")?;
    if filter.is_shared() {
        return Err("shared subscriptions are not supported");
    }
    if has_reserved_prefix(filter.as_str()) {
        return Err("the broker's own topics, such as those below $SYS, are not supported");
    }
    Ok(filter)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn missing_values_have_defaults() {
        let settings =
            IntegrationSettings::read("HTTP", &json!({ "topicFilters": ["a/#", "a/#", "b"] }));
        let settings = settings.expect("the settings are valid");
        assert_eq!(settings.filters.len(), 2);
        assert_eq!((settings.batch_messages, settings.parallel_requests), (500, 4));
    }

    #[test]
    fn batches_for_kafka_are_larger_by_default() {
        let settings = IntegrationSettings::read("KAFKA", &json!({ "topicFilters": ["a"] }));
        assert_eq!(settings.expect("the settings are valid").batch_messages, 2000);
    }

    #[test]
    fn updates_of_rows_are_not_sent_in_parallel_by_default() {
        for (key, requests) in [(json!(["device"]), 1), (json!([]), 4)] {
            let configuration =
                json!({ "topicFilters": ["a"], "clientConfiguration": { "updateKey": key } });
            let settings = IntegrationSettings::read("POSTGRESQL", &configuration);
            assert_eq!(settings.expect("the settings are valid").parallel_requests, requests);
        }
    }

    #[test]
    fn an_integration_must_send_or_receive() {
        let read = |received: Value| {
            let client = json!({ "receiveTopicFilters": received });
            IntegrationSettings::read(
                "HTTP",
                &json!({ "topicFilters": [], "clientConfiguration": client }),
            )
        };
        assert!(read(json!(["a"])).is_ok());
        for received in [json!([]), Value::Null, json!("")] {
            let errors = read(received).expect_err("the integration would do nothing");
            assert_eq!(errors[0].field, "topicFilters");
            assert_eq!(errors[0].reason, "expected a list of 1 to 100 topic filters");
        }
    }

    #[test]
    fn the_error_for_missing_filters_explains_how_to_only_receive() {
        let configuration = json!({ "clientConfiguration": { "receiveTopicFilters": ["a"] } });
        let errors =
            IntegrationSettings::read("HTTP", &configuration).expect_err("the list is required");
        assert_eq!(errors[0].field, "topicFilters");
        let expected = "expected a list of up to 100 topic filters, or [] to only receive messages";
        assert_eq!(errors[0].reason, expected);
    }

    #[test]
    fn a_section_that_is_not_an_object_is_reported() {
        let configuration = json!({ "topicFilters": ["a"], "batch": 5, "retention": "1d" });
        let errors =
            IntegrationSettings::read("HTTP", &configuration).expect_err("both are invalid");
        let fields: Vec<&str> = errors.iter().map(|error| error.field.as_str()).collect();
        assert_eq!(fields, ["batch", "retention"]);
        assert_eq!(errors[0].reason, "expected an object, found 5");
    }

    #[test]
    fn every_invalid_value_is_reported() {
        let errors = IntegrationSettings::read(
            "HTTP",
            &json!({
                "topicFilters": ["a/#/b", "$share/g/t", "$SYS/#"],
                "batch": { "maxMessages": 0, "maxWaitMs": "1" },
                "retention": { "maxBytes": -1 },
            }),
        );
        let errors = errors.expect_err("the settings are invalid");
        let fields: Vec<&str> = errors.iter().map(|error| error.field.as_str()).collect();
        let expected = [
            "topicFilters",
            "topicFilters",
            "topicFilters",
            "batch.maxMessages",
            "batch.maxWaitMs",
            "retention.maxBytes",
        ];
        assert_eq!(fields, expected);
        assert!(errors[3].reason.contains("from 1 to 10000"), "{errors:?}");
    }

    #[test]
    fn stored_settings_with_an_unknown_key_can_be_read() {
        let configuration = json!({ "topicFilters": ["a"], "retention": { "maxAge": 1000 } });
        assert_eq!(IntegrationSettings::unknown_keys(&configuration).len(), 1);
        assert!(IntegrationSettings::read("HTTP", &configuration).is_ok());
    }
}
