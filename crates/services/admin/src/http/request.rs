//! The middleware that buffers each request, and completes changes whose client has disconnected.

use axum::body::{Body, Bytes, HttpBody};
use axum::extract::{ConnectInfo, DefaultBodyLimit, FromRequest, Request};
use axum::http::StatusCode;
use axum::http::header::CONNECTION;
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use sluice_limits::{ADMIN_CONNECTIONS, ADMIN_CONNECTIONS_PER_ADDRESS, KB};
use sluice_telemetry::task;
use tokio::sync::Semaphore;

use super::connection::ConnectionInfo;
use super::error::ApiError;

/// Body of an HTTP request. A larger one gets status 413.
const ADMIN_BODY_BYTES: usize = 64 * KB;
/// The same for the requests that contain the topic rules of a credential, or a schema.
const LARGE_BODY_BYTES: usize = 1024 * KB;
/// The same for settings with certificates. A system's CA file fits, and so does the stored row
/// into a Kafka record.
const CERTIFICATES_BODY_BYTES: usize = 440 * KB;
const LARGE_PATHS: [(&str, usize); 9] = [
    ("/api/schemas", LARGE_BODY_BYTES),
    ("/api/mqtt/client/credentials", LARGE_BODY_BYTES),
    ("/api/dry-run", LARGE_BODY_BYTES),
    ("/api/affected-clients", LARGE_BODY_BYTES),
    ("/api/integration", CERTIFICATES_BODY_BYTES),
    ("/api/integration/check", CERTIFICATES_BODY_BYTES),
    ("/api/mqtt/auth/provider", CERTIFICATES_BODY_BYTES),
    ("/api/mqtt/auth/provider/http/check", CERTIFICATES_BODY_BYTES),
    ("/api/mqtt/auth/provider/database/test", CERTIFICATES_BODY_BYTES),
];
/// Bodies are read before the sender is known, so only this many can be large, and one address
/// cannot take them all. Further ones get status 503: a connection that waited here would notice
/// neither its timeout nor its eviction.
static LARGE_BODIES: Semaphore = Semaphore::const_new(ADMIN_CONNECTIONS_PER_ADDRESS + 8);

/// Reads the whole request, and only then marks the connection as busy and runs the handler. At the
/// connection limit, idle connections are closed before busy ones, so a client must not be able to
/// appear busy by sending its request slowly.
pub(crate) async fn buffer_request(
    ConnectInfo(connection): ConnectInfo<ConnectionInfo>,
    mut request: Request,
    next: Next,
) -> Response {
    let bytes = request.body().size_hint().lower();
    let large = LARGE_PATHS.iter().find(|(path, _)| *path == request.uri().path());
    let large = large.filter(|_| bytes > ADMIN_BODY_BYTES as u64);
    let (is_large, limit) = (large.is_some(), large.map_or(ADMIN_BODY_BYTES, |(_, limit)| *limit));
    if bytes > limit as u64 {
        return refuse_large_body(&connection, limit);
    }
    let Ok(_permit) = is_large.then(|| LARGE_BODIES.try_acquire()).transpose() else {
        let message = "too many large requests are in progress; try again";
        return refuse_unread(&connection, ApiError::new(StatusCode::SERVICE_UNAVAILABLE, message));
    };
    DefaultBodyLimit::max(limit).apply(&mut request);
    let (head, body) = request.into_parts();
    let read = Bytes::from_request(Request::from_parts(head.clone(), body), &()).await;
    let body = match read {
        Ok(body) => body,
        Err(error) if error.status() == StatusCode::PAYLOAD_TOO_LARGE => {
            return refuse_large_body(&connection, limit);
        }
        Err(error) => return ApiError::new(error.status(), error.body_text()).into_response(),
    };
    let _guard = connection.start_request();
    // Requests that can change something run to completion, except logins. A login is cancelled if
    // its client disconnects; otherwise, anybody could fill the queue for password hashing with
    // abandoned logins.
    let must_complete = !head.method.is_safe() && head.uri.path() != "/api/auth/login";
    let response = next.run(Request::from_parts(head, Body::from(body)));
    if must_complete { run_to_completion(response).await } else { response.await }
}

fn refuse_large_body(connection: &ConnectionInfo, limit: usize) -> Response {
    let message = format!("the request body exceeds the limit of {limit} bytes");
    refuse_unread(connection, ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, message))
}

fn refuse_unread(connection: &ConnectionInfo, error: ApiError) -> Response {
    connection.drain_before_closing();
    ([(CONNECTION, "close")], error).into_response()
}

/// Runs a handler to completion even if the client disconnects. Otherwise, a change could be stored
/// in part, or without its entry in the audit log.
async fn run_to_completion(handler: impl Future<Output = Response> + Send + 'static) -> Response {
    // These handlers can outlive their connections, so they need a limit of their own.
    static RUNNING: Semaphore = Semaphore::const_new(ADMIN_CONNECTIONS);
    let permit = RUNNING.acquire().await;
    let handled = task::spawn("REST request", async move {
        let _permit = permit;
        handler.await
    });
    handled.await.unwrap_or_else(|_| StatusCode::INTERNAL_SERVER_ERROR.into_response())
}
