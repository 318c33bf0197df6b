//! Retained messages.

use std::sync::Arc;

use axum::extract::State;
use axum::http::StatusCode;
use axum::{Extension, Json};
use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use sluice_mqtt::TopicFilter;
use sluice_mqtt::codec::{ForwardedProperty, forwarded_properties};
use sluice_routing::RetainedCursor;
use sluice_storage::MessageRef;
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::router::OpenApiRouter;

use super::access::{Administrator, QueryParams, Scoped};
use super::decoding::DecodedPayload;
use super::filters::{AnyOf, TimeRange};
use super::handler::routes;
use super::page::{PageData, PageParams, Pager, ScanPage, SortKey, contains, entry_name};
use super::retained_pages::retained_page;
use super::scope::Scope;
use super::state::Api;
use crate::config::Dialect;
use crate::http::error::{ApiError, ErrorBody};

/// The payloads and properties on one page. A request for more gets status 400.
const PAGE_CONTENT_BYTES: usize = 16 << 20;

pub(super) fn routes() -> OpenApiRouter<Arc<Api>> {
    OpenApiRouter::new()
        .routes(routes!(list_or_show, delete))
        .routes(routes!(list_v2))
        .routes(routes!(scan))
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct RetainedBody {
    topic_name: String,
    /// TBMQ's name for `topicName`.
    topic: String,
    qos: u8,
    payload_size: usize,
    /// When the message was received, in milliseconds since 1970-01-01 UTC.
    created_time: u64,
    /// In milliseconds since 1970-01-01 UTC. Null: the message does not expire.
    expires_at: Option<u64>,
    /// The client ID of the publisher.
    publisher: String,
    /// In base64. Only present if a single message is requested.
    #[serde(skip_serializing_if = "Option::is_none")]
    payload: Option<String>,
    /// As in TBMQ: `props`, a list of `k` and `v`. Null if there are none, or without `payload`.
    #[schema(value_type = Option<Object>)]
    user_properties: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    decoded: Option<DecodedPayload>,
}

impl RetainedBody {
    fn of(message: &MessageRef) -> Self {
        let view = message.view();
        Self {
            topic_name: view.topic.to_owned(),
            qos: view.qos.bits(),
            payload_size: view.payload.len(),
            created_time: message.batch().received_at_ms(),
            expires_at: message.expires_at_ms(),
            publisher: message.batch().publisher().client_id.to_string(),
            topic: view.topic.to_owned(),
            payload: None,
            user_properties: None,
            decoded: None,
        }
    }

    fn with_content(message: &MessageRef, dialect: Dialect) -> Self {
        let view = message.view();
        let payload = match dialect {
            Dialect::Sluice => STANDARD.encode(view.payload),
            Dialect::Tbmq => String::from_utf8_lossy(view.payload).into_owned(),
        };
        let mut pairs = Vec::new();
        for property in forwarded_properties(view.properties) {
            if let ForwardedProperty::User(name, value) = property {
                pairs.push(json!({ "k": name, "v": value }));
            }
        }
        let user_properties = (!pairs.is_empty()).then(|| json!({ "props": pairs }));
        Self { payload: Some(payload), user_properties, ..Self::of(message) }
    }
}

#[derive(Default, Deserialize, IntoParams)]
#[serde(rename_all = "camelCase", default)]
#[into_params(parameter_in = Query)]
struct RetainedFilters {
    /// A substring of the topic.
    topic_name: Option<String>,
    /// A substring of the payload.
    payload: Option<String>,
    /// QoS levels, separated by commas.
    #[param(value_type = Option<String>)]
    qos_list: AnyOf<u8>,
}

#[derive(Deserialize, IntoParams)]
#[serde(rename_all = "camelCase")]
#[into_params(parameter_in = Query)]
struct RetainedQuery {
    /// Only the message of this topic, with its payload.
    topic_name: Option<String>,
    /// Only messages whose topic matches this MQTT filter. Without it, all messages are listed,
    /// including those whose topic begins with `$`.
    topic_filter: Option<String>,
}

#[derive(Deserialize, IntoParams)]
#[serde(rename_all = "camelCase")]
#[into_params(parameter_in = Query)]
struct ScanQuery {
    /// `nextCursor` of the previous response. Omit it to start at the beginning of the list.
    cursor: Option<String>,
    /// Only messages whose topic matches this MQTT filter. Without it, all messages are listed,
    /// including those whose topic begins with `$`.
    topic_filter: Option<String>,
}

#[derive(Deserialize, IntoParams)]
#[serde(rename_all = "camelCase")]
#[into_params(parameter_in = Query)]
struct RetainedTopicParams {
    topic_name: String,
}

#[derive(Serialize, ToSchema)]
#[serde(untagged)]
enum RetainedReply {
    Page(PageData<RetainedBody>),
    One(Box<RetainedBody>),
}

/// Lists retained messages. With `topicName`, returns the message of this topic.
#[utoipa::path(get, path = "/api/retained-msg", tag = "retained messages",
    params(PageParams, RetainedQuery),
    responses((status = 200, body = RetainedReply), (status = 404, body = ErrorBody)))]
async fn list_or_show(
    State(api): State<Arc<Api>>,
    Extension(dialect): Extension<Dialect>,
    scope: Scope,
    QueryParams(paging): QueryParams<PageParams>,
    QueryParams(query): QueryParams<RetainedQuery>,
) -> Result<Json<RetainedReply>, ApiError> {
    api.sessions.retained().wait_until_visible().await;
    Ok(match query.topic_name {
        Some(topic) => {
            let found = api.sessions.retained().get(&scope.topic(&topic));
            let found = found.ok_or_else(|| ApiError::not_found("retained message"))?;
            let body = RetainedBody::with_content(&scope.shown_message(&found), dialect);
            let decoded = DecodedPayload::of(&api.payloads, &found, usize::MAX).await;
            Json(RetainedReply::One(Box::new(RetainedBody { decoded, ..body })))
        }
        None => Json(RetainedReply::Page(
            page(api, &scope, &paging, dialect, query.topic_filter, |_, _| true).await?,
        )),
    })
}

/// Lists the retained messages that match all filters. As in TBMQ, each has its payload as text.
#[utoipa::path(get, path = "/api/retained-msg/v2", tag = "retained messages",
    params(PageParams, RetainedFilters, TimeRange),
    responses((status = 200, body = PageData<RetainedBody>)))]
async fn list_v2(
    State(api): State<Arc<Api>>,
    scope: Scope,
    QueryParams(paging): QueryParams<PageParams>,
    QueryParams(filters): QueryParams<RetainedFilters>,
    QueryParams(period): QueryParams<TimeRange>,
) -> Result<Json<PageData<RetainedBody>>, ApiError> {
    api.sessions.retained().wait_until_visible().await;
    let matches = move |topic: &str, message: &MessageRef| {
        let view = message.view();
        let has_text = |part: &str| contains(&String::from_utf8_lossy(view.payload), Some(part));
        contains(topic, filters.topic_name.as_deref())
            && filters.qos_list.allows(&view.qos.bits())
            && period.contains(message.batch().received_at_ms())
            && filters.payload.as_deref().is_none_or(has_text)
    };
    page(api, &scope, &paging, Dialect::Tbmq, None, matches).await.map(Json)
}

async fn page(
    api: Arc<Api>,
    scope: &Scope,
    paging: &PageParams,
    dialect: Dialect,
    filter: Option<String>,
    matches: impl Fn(&str, &MessageRef) -> bool + Send + 'static,
) -> Result<PageData<RetainedBody>, ApiError> {
    let mut pager = Pager::<MessageRef>::new(
        paging,
        &[
            ("topicName", |message| SortKey::text(message.view().topic)),
            ("topic", |message| SortKey::text(message.view().topic)),
            ("qos", |message| SortKey::Number(message.view().qos.bits().into())),
            ("createdTime", |message| SortKey::Number(message.batch().received_at_ms())),
            ("payloadSize", |message| SortKey::Number(message.view().payload.len() as u64)),
        ],
    )?;
    let filter = checked_filter(filter)?;
    scope
        .blocking(api, move |api, scope| {
            let mut from = None;
            loop {
                let (messages, next) = retained_page(api, scope, filter.as_deref(), from.as_ref());
                for message in messages {
                    let topic = scope.shown_topic(message.view().topic);
                    if pager.matches_search(&[topic]) && matches(topic, &message) {
                        pager.push(entry_name(&[topic]), message);
                    }
                }
                match next {
                    Some(next) => from = Some(next),
                    None => return bodies(pager.finish(), scope, dialect),
                }
            }
        })
        .await?
}

fn bodies(
    page: PageData<MessageRef>,
    scope: &Scope,
    dialect: Dialect,
) -> Result<PageData<RetainedBody>, ApiError> {
    if dialect == Dialect::Sluice {
        return Ok(page.map(|message| RetainedBody::of(&scope.shown_message(&message))));
    }
    let size =
        |message: &MessageRef| message.view().payload.len() + message.view().properties.len();
    if page.entries().len() > 1
        && page.entries().iter().map(size).sum::<usize>() > PAGE_CONTENT_BYTES
    {
        let reason = format!("pageSize: these messages exceed {PAGE_CONTENT_BYTES} bytes");
        return Err(ApiError::invalid(reason));
    }
    Ok(page.map(|message| RetainedBody::with_content(&scope.shown_message(&message), dialect)))
}

fn checked_filter(filter: Option<String>) -> Result<Option<String>, ApiError> {
    let Some(filter) = filter else { return Ok(None) };
    if TopicFilter::new(&filter).is_ok_and(|filter| !filter.is_shared()) {
        Ok(Some(filter))
    } else {
        Err(ApiError::invalid("topicFilter is not a valid MQTT filter"))
    }
}

/// Lists all retained messages that match, up to 256 in each response. Use it in scripts that need
/// more than a few pages, because `/api/retained-msg` sorts all messages for each page.
#[utoipa::path(get, path = "/api/retained-msg/scan", tag = "retained messages",
    params(ScanQuery),
    responses((status = 200, body = ScanPage<RetainedBody>), (status = 400, body = ErrorBody)))]
async fn scan(
    State(api): State<Arc<Api>>,
    scope: Scope,
    QueryParams(query): QueryParams<ScanQuery>,
) -> Result<Json<ScanPage<RetainedBody>>, ApiError> {
    let filter = checked_filter(query.topic_filter)?;
    let decode = |cursor: String| {
        let text = String::from_utf8(URL_SAFE_NO_PAD.decode(cursor).ok()?).ok()?;
        Some(RetainedCursor::from(text))
    };
    let from = match query.cursor {
        Some(cursor) => Some(decode(cursor).ok_or_else(|| ApiError::invalid("cursor is invalid"))?),
        None => {
            api.sessions.retained().wait_until_visible().await;
            None
        }
    };
    let page = scope.blocking(api, move |api, scope| {
        let (messages, next) = retained_page(api, scope, filter.as_deref(), from.as_ref());
        let next_cursor = next.map(|next| URL_SAFE_NO_PAD.encode(next.as_str()));
        let data = messages.iter().map(|it| RetainedBody::of(&scope.shown_message(it))).collect();
        ScanPage { data, next_cursor }
    });
    Ok(Json(page.await?))
}

/// Deletes the retained message of a topic.
#[utoipa::path(delete, path = "/api/retained-msg", tag = "retained messages",
    params(RetainedTopicParams),
    responses((status = 200), (status = 404, body = ErrorBody)))]
async fn delete(
    State(api): State<Arc<Api>>,
    Scoped(administrator, scope): Scoped<Administrator>,
    QueryParams(params): QueryParams<RetainedTopicParams>,
) -> Result<StatusCode, ApiError> {
    api.sessions.retained().wait_until_visible().await;
    let topic = scope.topic(&params.topic_name);
    if api.sessions.retained().get(&topic).is_none() {
        return Err(ApiError::not_found("retained message"));
    }
    if !api.sessions.retained().delete(&topic).await {
        return Err(ApiError::storage());
    }
    administrator.log_change("retained message deleted", &topic);
    Ok(StatusCode::OK)
}
