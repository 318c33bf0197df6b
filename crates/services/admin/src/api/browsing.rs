//! What the routes for past messages have in common.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::http::StatusCode;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::Serialize;
use sluice_history::View;
use sluice_history::browse::{Coverage, InvalidQuery};
use sluice_storage::{HistoryError, INTEGRATION_PREFIX};
use utoipa::ToSchema;

use super::state::Api;
use crate::http::error::ApiError;

/// The default and the maximum of the parameter `scanSeconds`.
const DEFAULT_SCAN_SECONDS: usize = 3;
const MAX_SCAN_SECONDS: usize = 15;

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "UPPERCASE")]
enum PastEncoding {
    Text,
    Base64,
}

#[derive(Serialize, ToSchema)]
pub(super) struct PastPayload {
    /// As text if it is valid UTF-8, and otherwise in base64. Absent if the caller may not read it.
    #[schema(required = false)]
    payload: String,
    #[schema(required = false)]
    encoding: PastEncoding,
}

impl PastPayload {
    /// `bytes` is the beginning of a payload of this size, and may end within a character.
    pub(super) fn new(bytes: &[u8], size: usize) -> Self {
        let text = match str::from_utf8(bytes) {
            Err(error) if bytes.len() < size && error.error_len().is_none() => {
                str::from_utf8(&bytes[..error.valid_up_to()])
            }
            text => text,
        };
        match text {
            Ok(text) => Self { payload: text.to_owned(), encoding: PastEncoding::Text },
            Err(_) => Self { payload: STANDARD.encode(bytes), encoding: PastEncoding::Base64 },
        }
    }
}

#[derive(Serialize, ToSchema)]
pub(super) struct CoverageBody {
    /// Older messages are not kept, or were not read. In milliseconds since 1970-01-01 UTC.
    since: u64,
    /// False if `scanSeconds` was too short to read all messages.
    complete: bool,
}

impl From<Coverage> for CoverageBody {
    fn from(coverage: Coverage) -> Self {
        Self { since: coverage.since_ms, complete: coverage.is_complete }
    }
}

/// Helps people to read a response about topics.
#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub(super) struct TopicHints {
    /// Sentences about what the response leaves out.
    notes: Vec<String>,
    /// The names of the integrations, by the client ID with which they publish and subscribe.
    integration_names: BTreeMap<String, String>,
}

impl TopicHints {
    /// `filter` is what was asked for, and `is_empty` whether nothing was found.
    pub(super) fn new(api: &Api, view: &View, filter: Option<&str>, is_empty: bool) -> Self {
        let notes = filter.and_then(|filter| rewrite_note(api, filter, is_empty));
        Self { notes: Vec::from_iter(notes), integration_names: integration_names(api, view) }
    }

    /// For a response that lists or counts the subscribers of these topics.
    pub(super) fn with_subscribers_of(mut self, api: &Api, topics: &[&str]) -> Self {
        let rules = api.sessions.rules().current();
        let covers = |filter: &str| topics.iter().any(|topic| sluice_mqtt::matches(filter, topic));
        if rules.streams().iter().any(|stream| covers(stream.filter().as_str())) {
            let note = "The subscribers do not include replays ($stream/… and $s/…), which are in \
                        the list of all subscriptions.";
            self.notes.push(note.to_owned());
        }
        self
    }
}

pub(super) fn integration_names(api: &Api, view: &View) -> BTreeMap<String, String> {
    let all = api.integrations.all().into_iter().filter(|_| view.is_whole());
    all.map(|it| (format!("{INTEGRATION_PREFIX}{}", it.id), it.name)).collect()
}

/// The filters that exclude topics of the view from the history.
pub(super) fn excluded_topics(api: &Api, view: &View) -> Vec<String> {
    let own = |filter: &String| {
        let in_every_tenant = filter.strip_prefix("+/").or((filter == "#").then_some("#"));
        view.own_topic(filter).or(in_every_tenant).map(str::to_owned)
    };
    api.message_history.policy().excluded.iter().filter_map(own).collect()
}

fn rewrite_note(api: &Api, filter: &str, is_empty: bool) -> Option<String> {
    let (rules, example) = (api.sessions.rules().current(), filter.replace(['+', '#'], "1"));
    let number = rules.rewrites().rule_for_topic(&example)? + 1;
    let effect = match rules.rewrites().topic(&example, None) {
        Ok(Some(new)) => format!("turns {example} into {new}"),
        // The result can depend on the client, or on the levels that the wildcards stand for.
        Ok(None) | Err(_) if is_empty => format!("may apply to {filter}"),
        Ok(None) | Err(_) => return None,
    };
    Some(format!("Rewrite rule {number} {effect}. Look under the new topic."))
}

impl From<InvalidQuery> for ApiError {
    fn from(error: InvalidQuery) -> Self {
        Self::invalid(error.to_string())
    }
}

pub(super) fn history_error(error: HistoryError) -> ApiError {
    match error {
        HistoryError::Off => ApiError::new(
            StatusCode::CONFLICT,
            format!("{error}: turn it on in the console, or with `sluice ctl history on`"),
        ),
        HistoryError::Gone => ApiError::new(StatusCode::GONE, error.to_string()),
        HistoryError::Storage(error) => {
            tracing::debug!(%error, "cannot read past messages");
            ApiError::storage()
        }
    }
}

pub(super) fn between_one_and(max: usize, name: &str, value: usize) -> Result<usize, ApiError> {
    let error = || ApiError::invalid(format!("{name} must be between 1 and {max}"));
    (1..=max).contains(&value).then_some(value).ok_or_else(error)
}

pub(super) fn scan_time(seconds: Option<usize>) -> Result<Duration, ApiError> {
    let seconds = seconds.unwrap_or(DEFAULT_SCAN_SECONDS);
    Ok(Duration::from_secs(between_one_and(MAX_SCAN_SECONDS, "scanSeconds", seconds)? as u64))
}
