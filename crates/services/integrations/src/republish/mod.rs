//! Publishes messages in Sluice again, with another topic or payload.

mod topic;

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use serde_json::{Value, json};
use sluice_mqtt::{QoS, TopicFilter, matches};
use sluice_telemetry::{clock, metrics};

use self::topic::NewTopic;
use crate::batch::TargetBatch;
use crate::config_reader::ConfigReader;
use crate::expression::ExpressionContext;
use crate::format::Format;
use crate::inbox::{LocalPublisher, Published};
use crate::template::{Escape, Template};
use crate::{
    BoxFuture, FieldError, IsStopped, Message, Outcome, ReceivedMessage, Target, TemporaryError,
};

const BODY: &str = "clientConfiguration.body";
const QOS: &str = "clientConfiguration.qos";
const RETAINED: &str = "clientConfiguration.retained";
const USER_PROPERTIES: &str = "clientConfiguration.userProperties";

/// Each integration that republishes a message adds this user property, with its ID. It counts
/// whoever the publisher is, because a loop can lead through another broker's bridge.
const MARK: &str = "sluice-republished";
/// Without this limit, integrations that all match each other's topics would republish a message in
/// every possible order.
const MAX_MARKS: usize = 4;

pub(crate) struct RepublishTarget {
    filters: Vec<TopicFilter>,
    topic: NewTopic,
    format: Format,
    body: Option<(Template, Escape)>,
    /// If `None`, each message keeps its QoS. The same applies to `retain`.
    qos: Option<QoS>,
    retain: Option<bool>,
    user_properties: Vec<(String, Template)>,
    publisher: OnceLock<LocalPublisher>,
    loops: AtomicU64,
}

impl RepublishTarget {
    pub(crate) fn open(settings: &mut ConfigReader<'_>) -> Self {
        let body = settings.text(BODY).map(Template::parse).transpose();
        let body = settings.value_or_report(BODY, body).map(|body| {
            let escape = if body.has_text() && body.is_json() { Escape::Json } else { Escape::No };
            (body, escape)
        });
        let mut user_properties = Vec::new();
        for (name, text) in settings.pairs(USER_PROPERTIES) {
            let field = format!("{USER_PROPERTIES}.{name}");
            let value = settings.value_or_report(&field, Template::parse(text));
            user_properties.push((name.to_owned(), value));
        }
        Self {
            // The caller of `open` reports the errors in this setting.
            filters: settings.filters("topicFilters").unwrap_or_default(),
            topic: NewTopic::read(settings),
            format: Format::read_for_mqtt(settings),
            body,
            qos: settings.value(QOS).and(QoS::from_bits(settings.number(QOS, 1, 0..=2) as u8)),
            retain: settings.value(RETAINED).map(|_| settings.flag(RETAINED, false)),
            user_properties,
            publisher: OnceLock::new(),
            loops: AtomicU64::new(0),
        }
    }

    /// Returns `None` if the message is skipped, and an error if it is rejected.
    fn convert(
        &self,
        context: &ExpressionContext<'_>,
        id: &str,
    ) -> Result<Option<ReceivedMessage>, String> {
        let message = context.message;
        let expiry_s = message.remaining_expiry_s(clock::expiry_ms());
        if expiry_s == Some(0) || !self.format.includes(context)? {
            return Ok(None);
        }
        let mut marks = message.user_properties.iter().filter(|(name, _)| name == MARK);
        if marks.clone().count() >= MAX_MARKS || marks.any(|(_, value)| value == id) {
            self.count_loop();
            return Ok(None);
        }
        let payload = match &self.body {
            Some((body, escape)) => body.fill(context, *escape)?.into_bytes(),
            None => self.format.body(context)?.to_vec(),
        };
        let retain = self.retain.unwrap_or(message.retain);
        if retain && payload.is_empty() && self.is_accidental_deletion(context) {
            return Ok(None);
        }
        let mut added = Vec::new();
        for (name, value) in &self.user_properties {
            let value = value.fill(context, Escape::No)?;
            // Subscribers may close their connections because of these (MQTT 5 section 1.5.4).
            if name.chars().chain(value.chars()).any(char::is_control) {
                return Err(format!("the user property {name:?} contains a control character"));
            }
            added.push((name.as_str(), value));
        }
        let added = added.iter().map(|(name, value)| (*name, value.as_str())).chain([(MARK, id)]);
        let is_same_payload = self.body.is_none() && self.format.is_raw_payload();
        let topic = self.topic.of(context)?;
        let tenant_created_ms = self.publisher.get().and_then(|it| (it.tenant_created_ms)(&topic));
        self.topic.check_tenant(&topic, tenant_created_ms, message)?;
        Ok(Some(ReceivedMessage {
            topic,
            payload,
            qos: self.qos.or(QoS::from_bits(message.qos)).unwrap_or(QoS::AtLeastOnce),
            retain,
            expiry_s,
            properties: message.encode_properties(is_same_payload, added)?,
        }))
    }

    /// An empty retained message deletes the value of its topic. A missing value must neither cause
    /// that, nor direct it to another topic.
    fn is_accidental_deletion(&self, context: &ExpressionContext<'_>) -> bool {
        let is_requested = context.message.retain && context.message.payload.is_empty();
        let lacks_body = self.body.as_ref().is_some_and(|(body, _)| body.lacks_value(context));
        (lacks_body && !is_requested) || self.topic.lacks_field(context)
    }

    fn count_loop(&self) {
        metrics::REPUBLISH_LOOPS.inc();
        self.loops.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the known outcomes, and the reason why the others are unknown.
    async fn publish(
        &self,
        publisher: &LocalPublisher,
        messages: Vec<ReceivedMessage>,
    ) -> (Vec<Option<Outcome>>, Option<String>) {
        // Routing ends this kind of loop, because no integration gets its own messages.
        let is_own = |topic: &str| self.filters.iter().any(|own| matches(own.as_str(), topic));
        let loops = Vec::from_iter(messages.iter().map(|message| is_own(&message.topic)));
        let Published { outcomes, error } = (publisher.publish)(messages).await;
        for (outcome, is_loop) in outcomes.iter().zip(loops) {
            if is_loop && *outcome == Outcome::Delivered {
                self.count_loop();
            }
        }
        (outcomes.into_iter().map(Some).collect(), error)
    }
}

impl Target for RepublishTarget {
    fn set_local_publisher(&self, publisher: LocalPublisher) {
        self.publisher.get_or_init(|| publisher);
    }

    fn deliver_until<'a>(
        &'a self,
        messages: &'a [Message],
        is_stopped: IsStopped<'a>,
    ) -> BoxFuture<'a, Result<Vec<Outcome>, TemporaryError>> {
        Box::pin(async move {
            let publisher = self.publisher.get().expect("it is set before messages are sent");
            let mut batch = TargetBatch::new(messages, messages.len().max(1), |context| {
                self.convert(context, &publisher.integration_id)
            });
            while let Some(items) = batch.next_part(is_stopped)? {
                let converted = items.iter().map(|item| item.content.clone()).collect();
                let (outcomes, error) = self.publish(publisher, converted).await;
                batch.report_each(outcomes, error)?;
            }
            Ok(batch.into_outcomes())
        })
    }

    fn check(&self) -> BoxFuture<'_, Result<(), Vec<FieldError>>> {
        Box::pin(async { Ok(()) })
    }

    fn notices(&self) -> Vec<String> {
        match self.loops.load(Ordering::Relaxed) {
            0 => Vec::new(),
            loops => {
                vec![format!("republished messages match the filters again; loops ended: {loops}")]
            }
        }
    }

    fn preview(&self, message: &Message) -> Value {
        match self.convert(&ExpressionContext::new(message), "") {
            Ok(Some(message)) => json!({
                "topic": message.topic,
                "qos": message.qos.bits(),
                "retain": message.retain,
                "payload": String::from_utf8_lossy(&message.payload),
            }),
            Ok(None) => json!({ "skipped": true }),
            Err(reason) => json!({ "rejected": reason }),
        }
    }
}
