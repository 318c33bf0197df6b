//! Sends a backup to an administrator.

use std::io::{self, Write};
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::extract::{ConnectInfo, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use futures_util::stream::{Stream, StreamExt, unfold};
use sluice_storage::StorageError;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::access::Administrator;
use super::state::{Api, WriteBackup};
use crate::http::connection::{ConnectionInfo, RequestGuard};
use crate::http::error::{ApiError, ErrorBody};

/// How many chunks are buffered for the connection. A chunk is the data of one write to a
/// [`BodyWriter`], usually about 1 MiB.
const BUFFERED_CHUNKS: usize = 2;
/// The backup is cancelled if the client reads nothing for this long. A limit is needed because old
/// data cannot be deleted from the disk while a backup is running.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) fn routes() -> OpenApiRouter<Arc<Api>> {
    OpenApiRouter::new().routes(routes!(create))
}

/// Returns a backup of all data. `sluice backup` stores and verifies it, and `sluice restore`
/// restores it.
#[utoipa::path(get, path = "/api/backup", tag = "backup",
    responses((status = 200, description = "the backup", body = String,
            content_type = "application/octet-stream"),
        (status = 409, description = "another backup is running", body = ErrorBody),
        (status = 503, body = ErrorBody)))]
async fn create(
    State(api): State<Arc<Api>>,
    administrator: Administrator,
    ConnectInfo(connection): ConnectInfo<ConnectionInfo>,
) -> Result<Response, ApiError> {
    let backups = Arc::clone(&api.backups);
    let started = tokio::task::spawn_blocking(move || backups.start()).await?;
    let write = started.map_err(|error| unavailable(&error))?.ok_or_else(busy)?;
    administrator.log_change("backup started", "all data");
    let (sender, receiver) = mpsc::channel(BUFFERED_CHUNKS);
    let out = BodyWriter { sender, runtime: Handle::current(), stop: api.stop.clone() };
    // If the connection is closed, the next write fails, which ends the thread.
    drop(tokio::task::spawn_blocking(move || write_and_log(write, out)));
    let chunks = chunks(receiver, connection.start_request());
    let chunks = chunks.take_until(api.stop.clone().cancelled_owned());
    let headers = [(header::CONTENT_TYPE, "application/octet-stream")];
    Ok((headers, Body::from_stream(chunks)).into_response())
}

fn unavailable(error: &StorageError) -> ApiError {
    ApiError::new(StatusCode::SERVICE_UNAVAILABLE, format!("cannot make a backup: {error}"))
}

fn busy() -> ApiError {
    ApiError::new(StatusCode::CONFLICT, "another backup is running")
}

fn write_and_log(write: WriteBackup, mut out: BodyWriter) {
    match write(&mut out) {
        Ok(()) => tracing::info!("backup complete"),
        Err(error) => tracing::warn!(%error, "backup failed"),
    }
}

fn chunks(
    receiver: mpsc::Receiver<Bytes>,
    request: RequestGuard,
) -> impl Stream<Item = io::Result<Bytes>> {
    // The stream holds the `RequestGuard`. Otherwise, the connection would be closed as idle.
    unfold((receiver, request), async |(mut receiver, request)| {
        let chunk = receiver.recv().await?;
        Some((Ok(chunk), (receiver, request)))
    })
}

/// Writes into the body of a response, from a thread that may block.
struct BodyWriter {
    sender: mpsc::Sender<Bytes>,
    runtime: Handle,
    stop: CancellationToken,
}

impl Write for BodyWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let sending = self.sender.send(Bytes::copy_from_slice(bytes));
        let sending = async { timeout(STALL_TIMEOUT, sending).await };
        let sent = self.runtime.block_on(self.stop.run_until_cancelled(sending));
        let problem = match sent {
            Some(Ok(Ok(()))) => return Ok(bytes.len()),
            Some(Ok(Err(_))) => "the connection was closed",
            Some(Err(_)) => "the client has received nothing for a minute",
            None => "the broker is stopping",
        };
        Err(io::Error::other(problem))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
