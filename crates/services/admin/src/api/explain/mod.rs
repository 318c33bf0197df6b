//! Explains where past messages went: `/api/messages/explain` and `/api/messages/deliveries`.

mod body;
mod deliveries;
mod lookups;
mod omissions;
mod question;
mod sentences;

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use serde::Deserialize;
use sluice_history::explain::Wanted;
use sluice_mqtt::ClientId;
use sluice_storage::{HistoryError, PastMessage, SourceId};
use tokio::sync::Semaphore;
use utoipa::IntoParams;
use utoipa_axum::router::OpenApiRouter;

use self::body::ExplanationBody;
use self::lookups::Lookups;
use super::access::{HistoryViewer, QueryParams, Scoped};
use super::handler::routes;
use super::state::Api;
use crate::http::error::{ApiError, ErrorBody};

/// Limits how many questions are answered at the same time. Further ones wait.
static PERMITS: Semaphore = Semaphore::const_new(2);

pub(super) fn routes() -> OpenApiRouter<Arc<Api>> {
    OpenApiRouter::new().routes(routes!(explain_message)).merge(deliveries::routes())
}

#[derive(Deserialize, IntoParams)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct ExplainParams {
    /// An ID from `/api/messages`. It takes the place of `topic`, `publisher`, `since` and `until`.
    message: Option<String>,
    /// A topic or a topic filter. Its newest message is explained.
    topic: Option<String>,
    /// Only a message from the client with this ID.
    publisher: Option<String>,
    /// The earliest time, in milliseconds since 1970-01-01 UTC.
    since: Option<u64>,
    /// The latest time.
    until: Option<u64>,
    /// The client, or the name of the integration, that should have received the message.
    client_id: Option<String>,
}

enum Question {
    Id(SourceId),
    Newest(Wanted),
}

impl ExplainParams {
    async fn question(self, lookups: Lookups<'_>) -> Result<Question, ApiError> {
        if let Some(id) = self.message {
            let id = id.parse().map_err(|error| ApiError::invalid(format!("message: {error}")))?;
            return Ok(Question::Id(id));
        }
        let topic = self.topic.ok_or_else(|| ApiError::invalid("topic or message is required"))?;
        let (topic, period) =
            (question::filter(&topic)?, question::period(self.since, self.until)?);
        let rewritten = lookups.rewritten(&topic).await;
        Ok(Question::Newest(Wanted { topic, rewritten, publisher: self.publisher, period }))
    }
}

/// Explains one past message: who sent it, and what happened to it for each subscription that
/// matched at that moment. The payload needs the role ADMINISTRATOR or the grant `readHistory`.
/// `/api/messages/deliveries` covers all messages of a period.
#[utoipa::path(get, path = "/api/messages/explain", tag = "messages", params(ExplainParams),
    responses((status = 200, body = ExplanationBody),
        (status = 404, description = "No message has this ID", body = ErrorBody),
        (status = 409, description = "The history is off", body = ErrorBody),
        (status = 410, description = "The message was deleted", body = ErrorBody)))]
async fn explain_message(
    State(api): State<Arc<Api>>,
    Scoped(viewer, scope): Scoped<HistoryViewer>,
    QueryParams(mut params): QueryParams<ExplainParams>,
) -> Result<Json<ExplanationBody>, ApiError> {
    let lookups = Lookups { api: &api, scope: &scope };
    let (topic, mut notes) = (params.topic.as_deref(), Vec::new());
    params.publisher = lookups.client_id(params.publisher.take(), topic, &mut notes).await;
    let client = lookups.client_id(params.client_id.take(), topic, &mut notes).await;
    let client = client.map(|id| ClientId::new(&id));
    let answer = answer(lookups, &viewer, params.question(lookups).await?, client.as_ref());
    let mut body =
        question::in_time(answer).await?.ok_or_else(|| ApiError::not_found("message"))?;
    body.add_notes(notes);
    Ok(Json(body))
}

async fn answer(
    lookups: Lookups<'_>,
    viewer: &HistoryViewer,
    question: Question,
    client: Option<&ClientId>,
) -> Result<Option<ExplanationBody>, HistoryError> {
    let Lookups { api, scope } = lookups;
    let _turns = (scope.scan_turn().await, PERMITS.acquire().await);
    let explainer = api.explainer.within(scope);
    let kept_since = explainer.kept_since_ms().await?;
    let found = match &question {
        Question::Id(id) => explainer.find_by_id(*id).await?,
        Question::Newest(wanted) => explainer.find(wanted).await?,
    };
    let body = ExplanationBody::new(lookups, &found, kept_since);
    let mut body = match (&found.message, &question) {
        (Some(past), _) => {
            let mut explanation = explainer.message(past, client).await?;
            let past = &PastMessage { id: past.id, message: scope.shown_message(&past.message) };
            let topic = past.message.view().topic;
            explanation
                .recipients
                .retain(|it| Some(&it.client_id) == client || !lookups.is_other_stream(it, topic));
            let shows_payload = viewer.try_read_payloads("message explained", topic);
            body.with_message(lookups, past, shows_payload, &explanation, client)
        }
        (None, Question::Newest(wanted)) => body.without_message(lookups, wanted, &found),
        (None, Question::Id(_)) => return Ok(None),
    };
    body.add_decoded(lookups, found.message.as_slice()).await;
    let period = match &question {
        Question::Id(_) => &(0..=u64::MAX),
        Question::Newest(wanted) => &wanted.period,
    };
    body.add_restores(&explainer, period);
    if let Question::Newest(wanted) = &question {
        body = body.with_search(lookups, wanted, &found);
        if let Some(delayed) = lookups.delayed(wanted).await {
            body = body.with_delayed(lookups, &delayed);
        }
    }
    Ok(Some(body))
}
