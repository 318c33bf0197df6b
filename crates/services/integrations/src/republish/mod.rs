//! Publishes messages in Sluice again, with another topic or payload.

mod topic;

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use serde_json::Value;
use sluice_mqtt::{TopicFilter, matches};
use sluice_telemetry::{clock, metrics};

use self::topic::NewTopic;
use crate::batch::TargetBatch;
use crate::config_reader::ConfigReader;
use crate::expression::{Expression, ExpressionContext};
use crate::format::Format;
use crate::inbox::{LocalPublisher, Published};
use crate::reshape::{self, Reshape};
use crate::{
    BoxFuture, FieldError, IsStopped, Message, Outcome, ReceivedMessage, Target, TemporaryError,
};

/// Each integration that republishes a message adds this user property, with its ID. It counts
/// whoever the publisher is, because a loop can lead through another broker's bridge.
const MARK: &str = "sluice-republished";
/// Without this limit, integrations that all match each other's topics would republish a message in
/// every possible order.
const MAX_MARKS: usize = 4;

pub(crate) struct RepublishTarget {
    filters: Vec<TopicFilter>,
    topic: NewTopic,
    reshape: Reshape,
    publisher: OnceLock<LocalPublisher>,
    loops: AtomicU64,
}

impl RepublishTarget {
    pub(crate) fn open(settings: &mut ConfigReader<'_>) -> Self {
        let format = Format::read_for_mqtt(settings);
        let reshape = Reshape::read(settings, &reshape::KEYS, format, Expression::parse);
        Self {
            // The caller of `open` reports the errors in this setting.
            filters: settings.filters("topicFilters").unwrap_or_default(),
            topic: NewTopic::read(settings),
            reshape,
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
        let expiry_s = message.remaining_expiry_s(clock::wall_ms());
        if expiry_s == Some(0) || !self.reshape.includes(context)? {
            return Ok(None);
        }
        let mut marks = message.user_properties.iter().filter(|(name, _)| name == MARK);
        if marks.clone().count() >= MAX_MARKS || marks.any(|(_, value)| value == id) {
            self.count_loop();
            return Ok(None);
        }
        let Some(content) = self.reshape.content(context, Some(self.topic.template()))? else {
            return Ok(None);
        };
        let topic = self.topic.of(context, &self.reshape)?;
        let tenant_created_ms = self.publisher.get().and_then(|it| (it.tenant_created_ms)(&topic));
        self.topic.check_tenant(&topic, tenant_created_ms, message)?;
        let added = content.added_properties().chain([(MARK, id)]);
        let properties = message.encode_properties(content.is_same_payload, added)?;
        content.into_message(topic, expiry_s, properties).map(Some)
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
        reshape::preview(self.convert(&ExpressionContext::new(message), ""))
    }
}
