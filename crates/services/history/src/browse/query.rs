//! Which past messages are wanted.

use std::sync::Arc;

use regex::bytes::{Regex, RegexBuilder};
use sluice_mqtt::TopicFilter;
use sluice_payloads::{Decoded, Payloads};
use sluice_storage::{Batch, Cursor, History, HistoryError, MessageView, PastMessage, Seek};
use sluice_telemetry::clock;

use crate::view::View;

const MAX_TEXT_CHARS: usize = 256;
/// The log is only roughly ordered by time, so a scan includes this much after its period.
const DISORDER_MS: u64 = 60_000;
/// Even an empty result is many times larger than a small message, so a scan takes few at a time.
const MAX_ROUND: usize = 4096;

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidQuery {
    #[error("the topic filter {0}")]
    Filter(String),
    #[error("the text must not be longer than {MAX_TEXT_CHARS} characters")]
    Text,
    #[error("the period must not end before it begins")]
    Period,
}

/// Matches whatever contains `text`, in upper or lower case.
pub(super) fn containing(text: &str) -> Result<Regex, InvalidQuery> {
    if text.chars().count() > MAX_TEXT_CHARS {
        return Err(InvalidQuery::Text);
    }
    let pattern = RegexBuilder::new(&regex::escape(text)).case_insensitive(true).build();
    pattern.map_err(|_| InvalidQuery::Text)
}

/// Names in a query and in its results are those of its view.
#[derive(Clone)]
pub struct Query {
    pub(super) view: View,
    filter: Option<String>,
    publishers: Vec<String>,
    pub(super) text: Option<Regex>,
    payloads: Option<Arc<Payloads>>,
    from_ms: Option<u64>,
    to_ms: Option<u64>,
}

impl Query {
    /// Selects all messages of the view, including those whose topic begins with `$`.
    pub fn new(view: &View) -> Self {
        let (filter, publishers, text, from_ms, to_ms) = Default::default();
        Self { view: view.clone(), filter, publishers, text, payloads: None, from_ms, to_ms }
    }

    pub fn filter(self, filter: Option<&str>) -> Result<Self, InvalidQuery> {
        match filter.map(TopicFilter::new) {
            Some(Err(error)) => Err(InvalidQuery::Filter(error.to_string())),
            Some(Ok(filter)) if filter.is_shared() => {
                Err(InvalidQuery::Filter("must not be a shared subscription".into()))
            }
            Some(Ok(_)) | None => Ok(Self { filter: filter.map(str::to_owned), ..self }),
        }
    }

    /// The topic `parent` and all topics below it.
    pub(super) fn branch(view: &View, parent: Option<&str>) -> Self {
        Self { filter: parent.map(|parent| format!("{parent}/#")), ..Self::new(view) }
    }

    /// The client IDs of the wanted publishers. Without any, all are wanted.
    pub fn publishers(self, publishers: Vec<String>) -> Self {
        Self { publishers, ..self }
    }

    /// The payload must contain this text, in upper or lower case.
    pub fn text(self, text: Option<&str>) -> Result<Self, InvalidQuery> {
        Ok(Self { text: text.map(containing).transpose()?, ..self })
    }

    /// The results include the JSON of payloads that have a schema, and the text can be in there.
    pub fn decoding(self, payloads: &Arc<Payloads>) -> Self {
        Self { payloads: Some(Arc::clone(payloads)), ..self }
    }

    /// Both ends are included.
    pub fn period(self, from_ms: Option<u64>, to_ms: Option<u64>) -> Result<Self, InvalidQuery> {
        if to_ms.is_some() && to_ms < from_ms {
            return Err(InvalidQuery::Period);
        }
        Ok(Self { from_ms, to_ms, ..self })
    }

    /// See [`Payloads::decode_some`].
    pub(super) async fn decode_some(&self, messages: &[PastMessage]) -> Vec<Option<Decoded>> {
        match &self.payloads {
            Some(payloads) => payloads.decode_some(messages).await,
            None => vec![None; messages.len().min(MAX_ROUND)],
        }
    }

    pub(super) fn has_text(&self, payload: &[u8]) -> bool {
        self.text.as_ref().is_none_or(|text| text.is_match(payload))
    }

    /// `None` if the message is not in the view. A payload with a schema matches any text here.
    pub(super) fn matches(&self, batch: &Batch, message: &MessageView<'_>) -> Option<bool> {
        let period = self.from_ms.unwrap_or(0)..=self.to_ms.unwrap_or(u64::MAX);
        let (publisher, topic) = self.view.own_names(batch, message.topic)?;
        let is_match = period.contains(&batch.received_at_ms())
            && (self.publishers.is_empty() || self.publishers.iter().any(|id| id == publisher))
            && self.filter.as_ref().is_none_or(|filter| sluice_mqtt::matches(filter, topic))
            && (self.has_text(message.payload)
                || self.payloads.as_ref().is_some_and(|it| it.has_schema(message)));
        Some(is_match)
    }

    /// See [`History::for_filter`].
    pub(super) fn longer_history(&self, history: &dyn History) -> Option<Arc<dyn History>> {
        history.for_filter(&self.view.topic(self.filter.as_deref().unwrap_or("#")))
    }

    /// The start and the end of the part of the log that can contain the messages.
    pub(super) async fn range(
        &self,
        history: &dyn History,
    ) -> Result<(Cursor, Cursor), HistoryError> {
        let end_ms = self.to_ms.map(|to_ms| to_ms.saturating_add(DISORDER_MS));
        let end = end_ms.filter(|end_ms| *end_ms < clock::wall_ms()).map_or(Seek::End, Seek::Time);
        let since_ms = self.view.since_ms().min(self.to_ms.unwrap_or(u64::MAX));
        let from_ms = self.from_ms.max((since_ms > 0).then_some(since_ms));
        let start = history.seek(from_ms.map_or(Seek::Oldest, Seek::Time)).await?;
        Ok((start, history.seek(end).await?))
    }
}
