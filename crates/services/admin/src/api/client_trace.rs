//! Streams the packets of one client.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{ConnectInfo, State};
use axum::http::StatusCode;
use axum::response::sse::{Event, KeepAlive, Sse};
use axum::response::{IntoResponse, Response};
use futures_util::stream::{StreamExt, iter, unfold};
use serde::Deserialize;
use sluice_session::{TraceEntry, TraceEntryKind, TraceReader};
use tokio::time::{Instant, sleep};
use utoipa::IntoParams;
use utoipa_axum::router::OpenApiRouter;

use super::access::{QueryParams, Scoped, TraceViewer};
use super::client_details::ClientParams;
use super::handler::routes;
use super::scope::Scope;
use super::state::Api;
use crate::http::connection::{ConnectionInfo, RequestGuard};
use crate::http::error::{ApiError, ErrorBody};

const DEFAULT_SECONDS: u64 = 600;
const MAX_SECONDS: u64 = 3600;
/// The pause between two reads. With the size of a page, it limits the load of a trace.
const READ_INTERVAL: Duration = Duration::from_millis(250);

pub(super) fn routes() -> OpenApiRouter<Arc<Api>> {
    OpenApiRouter::new().routes(routes!(trace))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct TraceParams {
    /// How long the trace runs: 1 to 3600. Default: 600.
    #[param(minimum = 1, maximum = 3600)]
    seconds: Option<u64>,
}

/// Streams the packets of one client, on all nodes, as server-sent events. The client need not be
/// connected yet. Payloads and the properties of messages need the role ADMINISTRATOR or the grant
/// readHistory. The passwords and authentication data of CONNECT and AUTH are hidden.
///
/// Each event is a JSON object with `type` and `time`. The types STARTED, OPENED, CLOSED, SKIPPED
/// (with `count`), NOTICE and ENDED have a `text`. A PACKET has `node`, `connection`, `from` (CLIENT
/// or BROKER), `packet`, `size`, and `fields`: a list of `name` and `value`, which is null if it is
/// hidden. A PUBLISH has `payloadSize`, and the start of its `payload` in base64. An invalid packet
/// has `error`, its first `bytes` in hexadecimal, and the number of `omittedBytes`.
///
/// The stream ends without ENDED if the token loses its access, or the node stops.
#[utoipa::path(get, path = "/api/client-session/trace", tag = "sessions",
    params(ClientParams, TraceParams),
    responses((status = 200, description = "a stream of events", body = String,
        content_type = "text/event-stream"), (status = 400, body = ErrorBody),
        (status = 429, body = ErrorBody)))]
async fn trace(
    State(api): State<Arc<Api>>,
    Scoped(viewer, scope): Scoped<TraceViewer>,
    ConnectInfo(connection): ConnectInfo<ConnectionInfo>,
    QueryParams(ClientParams { client_id }): QueryParams<ClientParams>,
    QueryParams(TraceParams { seconds }): QueryParams<TraceParams>,
) -> Result<Response, ApiError> {
    let seconds = seconds.unwrap_or(DEFAULT_SECONDS);
    if !(1..=MAX_SECONDS).contains(&seconds) {
        return Err(ApiError::invalid(format!("seconds must be between 1 and {MAX_SECONDS}")));
    }
    if client_id.is_empty() {
        return Err(ApiError::invalid("clientId must not be empty"));
    }
    let global_id = scope.client_id(&client_id);
    let with_payloads = viewer.may_read_payloads();
    let text = match with_payloads {
        true => format!("tracing {client_id}"),
        false => format!("tracing {client_id} without payloads, which need the grant readHistory"),
    };
    let started = TraceEntry::new(TraceEntryKind::Started, &text);
    let tenant = scope.mount().tenant_name();
    let reader = api.sessions.inspector().trace(&global_id, tenant, with_payloads).await;
    let (reader, first) =
        reader.map_err(|error| ApiError::new(StatusCode::TOO_MANY_REQUESTS, error.to_string()))?;
    viewer.log_trace(&global_id);
    let running = Running {
        reader,
        viewer,
        api,
        end: Instant::now() + Duration::from_secs(seconds),
        _scope: scope,
        _request: connection.start_request(),
    };
    let later = unfold(Some(running), async |running| running?.next().await).flat_map(iter);
    let entries = iter([started]).chain(iter(first)).chain(later);
    let events = entries.map(|entry| Event::default().json_data(entry));
    Ok(Sse::new(events).keep_alive(KeepAlive::default()).into_response())
}

struct Running {
    reader: TraceReader,
    viewer: TraceViewer,
    api: Arc<Api>,
    end: Instant,
    /// Counts the stream towards the limit of its tenant.
    _scope: Scope,
    /// Without this guard, the connection would be closed as idle.
    _request: RequestGuard,
}

impl Running {
    /// Returns the next entries, and itself unless they are the last.
    async fn next(mut self) -> Option<(Vec<TraceEntry>, Option<Self>)> {
        sleep(READ_INTERVAL).await;
        if !self.viewer.may_continue(&self.api) {
            return None;
        }
        let is_last = Instant::now() >= self.end;
        let mut entries = self.reader.read(self.viewer.may_read_payloads()).await;
        if is_last {
            entries.extend(self.reader.unread());
            entries.push(TraceEntry::new(TraceEntryKind::Ended, "the time of the trace is over"));
        }
        Some((entries, (!is_last).then_some(self)))
    }
}
