//! The topic tree, one level at a time.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use serde::{Deserialize, Serialize};
use sluice_history::browse::{self, Coverage, LastMessage, Level};
use sluice_mqtt::check_topic_name;
use sluice_payloads::Payloads;
use sluice_storage::{HistoryError, MessageRef};
use sluice_telemetry::clock;
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::router::OpenApiRouter;

use super::access::{HistoryViewer, QueryParams, Scoped};
use super::browsing::{
    CoverageBody, PastPayload, TopicHints, between_one_and, history_error, scan_time,
};
use super::decoding::DecodedPayload;
use super::handler::routes;
use super::retained_pages::retained_page;
use super::scope::Scope;
use super::state::Api;
use super::topics::own_subscribers;
use crate::http::error::{ApiError, ErrorBody};

const DEFAULT_LIMIT: usize = 50;
const MAX_LIMIT: usize = 200;

pub(super) fn routes() -> OpenApiRouter<Arc<Api>> {
    OpenApiRouter::new().routes(routes!(topic_tree))
}

#[derive(Deserialize, IntoParams)]
#[serde(rename_all = "camelCase")]
#[into_params(parameter_in = Query)]
struct TreeParams {
    /// Omit it for the first level. An empty parent is that of topics such as `/a`.
    parent: Option<String>,
    /// List the topics of all levels that contain this text, in upper or lower case. Each entry
    /// then describes a single topic, and its name is all that follows the parent.
    #[param(max_length = 256)]
    text_search: Option<String>,
    /// Begin at this name, for example at `next` of the previous response.
    start: Option<String>,
    /// 1 to 200. Default: 50.
    #[param(minimum = 1, maximum = 200)]
    limit: Option<usize>,
    /// How long to read the history at most, beginning with the newest message. Default: 3.
    #[param(minimum = 1, maximum = 15)]
    scan_seconds: Option<usize>,
}

#[derive(Serialize, ToSchema)]
struct TreeLevel {
    /// Sorted by name, and numbers in names by their value.
    data: Vec<TreeBranch>,
    /// The first name of the next page. Null: there is none.
    next: Option<String>,
    /// Null: the history is off, so only topics with retained messages are listed.
    coverage: Option<CoverageBody>,
    #[serde(flatten)]
    hints: TopicHints,
}

/// A topic. The messages, their rate and the publishers include all topics below it.
#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct TreeBranch {
    name: String,
    topic: String,
    /// 100 means at least 100.
    topics_below: usize,
    messages: u64,
    /// The average of the last minute. Null: the history is off.
    messages_per_second: Option<f64>,
    /// 100 means at least 100.
    publishers: usize,
    /// Up to three client IDs: those of the newest past messages, then those of retained ones.
    recent_publishers: Vec<String>,
    /// How many subscriptions match the topic itself now.
    subscribers: usize,
    /// The newest message of the topic itself in the history.
    last: Option<TreeValue>,
    retained: Option<TreeValue>,
}

/// A message, with the first 256 bytes of its payload.
#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct TreeValue {
    /// In milliseconds since 1970-01-01 UTC.
    time: u64,
    payload_size: usize,
    #[serde(flatten)]
    #[schema(value_type = PastPayload)]
    payload: Option<PastPayload>,
    #[serde(skip_serializing_if = "Option::is_none")]
    decoded: Option<DecodedPayload>,
    #[serde(skip)]
    whole: Option<MessageRef>,
}

impl TreeValue {
    fn new(last: &LastMessage, with_payload: bool) -> Self {
        let payload = with_payload.then(|| PastPayload::new(&last.preview, last.payload_bytes));
        let whole = last.whole.clone().filter(|_| with_payload);
        Self { time: last.time_ms, payload_size: last.payload_bytes, payload, decoded: None, whole }
    }
}

/// Lists one level of the topics that have past or retained messages. The payload in `last` needs
/// the role ADMINISTRATOR or the grant `readHistory`.
#[utoipa::path(get, path = "/api/topics/tree", tag = "messages", params(TreeParams),
    responses((status = 200, body = TreeLevel), (status = 400, body = ErrorBody)))]
async fn topic_tree(
    State(api): State<Arc<Api>>,
    Scoped(viewer, scope): Scoped<HistoryViewer>,
    QueryParams(params): QueryParams<TreeParams>,
) -> Result<Json<TreeLevel>, ApiError> {
    let (parent, start) = (params.parent.as_deref(), params.start.as_deref().unwrap_or_default());
    if let Some(Err(error)) = parent.filter(|parent| !parent.is_empty()).map(check_topic_name) {
        return Err(ApiError::invalid(format!("parent {error}")));
    }
    let search = params.text_search.as_deref().filter(|text| !text.is_empty());
    if search.is_none() && start.contains(['/', '\0']) {
        return Err(ApiError::invalid("start must be the name of a single level"));
    }
    let limit = between_one_and(MAX_LIMIT, "limit", params.limit.unwrap_or(DEFAULT_LIMIT))?;
    let time_limit = scan_time(params.scan_seconds)?;
    let empty = || Level::new(parent, start, limit, clock::wall_ms()).search(search);
    api.sessions.retained().wait_until_visible().await;
    let _turn = scope.scan_turn().await;
    let scanned = browse::add_history(empty()?, &*api.message_history, &scope, time_limit).await;
    let (mut level, coverage) = match scanned {
        Ok((level, coverage)) => (level, Some(coverage)),
        Err(HistoryError::Off) => (empty()?, None),
        Err(error) => return Err(history_error(error)),
    };
    let body = scope.blocking(Arc::clone(&api), move |api, scope| {
        browse::add_retained(&mut level, &|from| {
            let (messages, next) = retained_page(api, scope, None, Some(from));
            (messages.iter().map(|message| scope.shown_message(message)).collect(), next)
        });
        describe(api, scope, &viewer, &level, coverage)
    });
    let mut body = body.await?;
    decode(&mut body, &api.payloads, &scope).await;
    Ok(Json(body))
}

async fn decode(level: &mut TreeLevel, payloads: &Arc<Payloads>, scope: &Scope) {
    let (messages, values): (Vec<_>, Vec<_>) = level
        .data
        .iter_mut()
        .flat_map(|branch| branch.last.iter_mut().chain(&mut branch.retained))
        .filter_map(|value| Some((scope.global_message(&value.whole.take()?), value)))
        .unzip();
    let decoded = DecodedPayload::of_each(payloads, &messages, 0).await;
    values.into_iter().zip(decoded).for_each(|(value, decoded)| value.decoded = decoded);
}

fn describe(
    api: &Api,
    scope: &Scope,
    viewer: &HistoryViewer,
    level: &Level,
    coverage: Option<Coverage>,
) -> TreeLevel {
    let with_payloads = level.branches().any(|(_, branch)| branch.last().is_some())
        && viewer.try_read_payloads("last values read", &level.filter());
    let branches = level.branches().map(|(name, branch)| {
        let topic = level.topic(name);
        let (publishers, recent) = branch.publishers();
        TreeBranch {
            name: name.clone(),
            topics_below: branch.topics_below(),
            messages: branch.messages(),
            messages_per_second: coverage.map(|coverage| level.rate(branch, coverage.since_ms)),
            publishers,
            recent_publishers: recent.iter().map(ToString::to_string).collect(),
            subscribers: own_subscribers(api, scope, &topic, 0).0,
            last: branch.last().map(|last| TreeValue::new(last, with_payloads)),
            // All roles can read retained messages.
            retained: branch.retained().map(|retained| TreeValue::new(retained, true)),
            topic,
        }
    });
    let (next, coverage) = (level.next().map(str::to_owned), coverage.map(CoverageBody::from));
    let data: Vec<TreeBranch> = branches.collect();
    let topics: Vec<&str> = data.iter().map(|branch| branch.topic.as_str()).collect();
    let hints = TopicHints::new(api, scope, Some(&level.filter()), data.is_empty())
        .with_subscribers_of(api, &topics);
    TreeLevel { data, next, coverage, hints }
}
