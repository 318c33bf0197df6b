//! Sends a backup to an administrator.

use std::io::{self, Write};
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::extract::{ConnectInfo, Form, FromRequest, FromRequestParts, Request, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use futures_util::stream::{Stream, StreamExt, once, unfold};
use serde::Deserialize;
use sluice_encryption::Encryption;
use sluice_storage::StorageError;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;

use super::access::{Administrator, JsonBody, TOKEN_HEADER};
use super::handler::routes;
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
    OpenApiRouter::new().routes(routes!(create, download)).routes(routes!(check))
}

/// Set one field to encrypt the backup in the age format.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct BackupKeys {
    passphrase: Option<String>,
    /// Public keys (`age1…`), one on each line.
    recipients: Option<String>,
}

/// `passphrase` and `recipients` are as in `BackupKeys`.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct BackupForm {
    /// Replaces the header `Authorization`, which a browser's form cannot set.
    token: Option<String>,
    /// The file's name without its extension: up to 100 letters, digits and hyphens.
    name: Option<String>,
    passphrase: Option<String>,
    recipients: Option<String>,
}

impl BackupKeys {
    async fn load(self) -> Result<Encryption, ApiError> {
        let load = move || match (self.passphrase, self.recipients) {
            (None, None) => Ok(Encryption::default()),
            (Some(passphrase), None) => Encryption::with_passphrase(&passphrase),
            (None, Some(keys)) => Encryption::with_public_keys(&keys),
            (Some(_), Some(_)) => Err("set either passphrase or recipients".into()),
        };
        spawn_blocking(load).await?.map_err(ApiError::invalid)
    }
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
    // After a failure, the body ends normally, so that the command can read the reason in it.
    let (chunks, _) = send(&api, &administrator, &connection, Encryption::default()).await?;
    let headers = [(header::CONTENT_TYPE, "application/octet-stream")];
    Ok((headers, Body::from_stream(chunks)).into_response())
}

/// Returns a backup as an attachment, optionally encrypted. A browser that submits this form writes
/// the response directly to disk. If the backup fails, the connection is aborted.
#[utoipa::path(post, path = "/api/backup", tag = "backup",
    request_body(content = BackupForm, content_type = "application/x-www-form-urlencoded"),
    responses((status = 200, description = "the backup", body = String,
            content_type = "application/octet-stream"),
        (status = 409, description = "another backup is running", body = ErrorBody)))]
async fn download(
    State(api): State<Arc<Api>>,
    ConnectInfo(connection): ConnectInfo<ConnectionInfo>,
    request: Request,
) -> Result<Response, ApiError> {
    let (administrator, BackupForm { name, passphrase, recipients, .. }) =
        read_form(&api, request).await?;
    let name = name.unwrap_or_else(|| "sluice".into());
    let is_plain = |character: char| character.is_ascii_alphanumeric() || character == '-';
    if !(1..=100).contains(&name.len()) || !name.chars().all(is_plain) {
        return Err(ApiError::invalid("name must have 1 to 100 letters, digits and hyphens"));
    }
    let encryption = BackupKeys { passphrase, recipients }.load().await?;
    let extension = if encryption.is_enabled() { "backup.age" } else { "backup" };
    let (chunks, writer) = send(&api, &administrator, &connection, encryption).await?;
    let end = once(async move {
        let is_complete = !api.stop.is_cancelled() && writer.await?;
        if is_complete { Ok(Bytes::new()) } else { Err(io::Error::other("the backup has failed")) }
    });
    let headers = [
        (header::CONTENT_TYPE, "application/octet-stream".to_owned()),
        (header::CONTENT_DISPOSITION, format!("attachment; filename=\"{name}.{extension}\"")),
    ];
    Ok((headers, Body::from_stream(chunks.chain(end))).into_response())
}

/// Checks that a backup with these keys can start now. A page cannot read the errors of a download.
#[utoipa::path(post, path = "/api/backup/check", tag = "backup", request_body = BackupKeys,
    responses((status = 204),
        (status = 409, description = "another backup is running", body = ErrorBody)))]
async fn check(
    State(api): State<Arc<Api>>,
    _: Administrator,
    JsonBody(keys): JsonBody<BackupKeys>,
) -> Result<StatusCode, ApiError> {
    keys.load().await?;
    start(&api).await.map(|_| StatusCode::NO_CONTENT)
}

async fn read_form(
    api: &Arc<Api>,
    request: Request,
) -> Result<(Administrator, BackupForm), ApiError> {
    let (mut parts, body) = request.into_parts();
    let form =
        Form::<BackupForm>::from_request(Request::from_parts(parts.clone(), body), api).await;
    if let Ok(Form(BackupForm { token: Some(token), .. })) = &form {
        let value = format!("Bearer {token}").parse().map_err(|_| ApiError::unauthorized())?;
        parts.headers.insert(TOKEN_HEADER, value);
    }
    let administrator = Administrator::from_request_parts(&mut parts, api).await?;
    let Form(form) = form.map_err(|error| ApiError::new(error.status(), error.body_text()))?;
    Ok((administrator, form))
}

async fn start(api: &Api) -> Result<WriteBackup, ApiError> {
    let backups = Arc::clone(&api.backups);
    let started = spawn_blocking(move || backups.start()).await?;
    started.map_err(|error| unavailable(&error))?.ok_or_else(busy)
}

/// Returns the body, and the thread that writes it, which returns whether it has succeeded.
async fn send(
    api: &Api,
    administrator: &Administrator,
    connection: &ConnectionInfo,
    encryption: Encryption,
) -> Result<(impl Stream<Item = io::Result<Bytes>> + use<>, JoinHandle<bool>), ApiError> {
    let write = start(api).await?;
    administrator.log_change("backup started", "all data");
    let (sender, receiver) = mpsc::channel(BUFFERED_CHUNKS);
    let out = BodyWriter { sender, runtime: Handle::current(), stop: api.stop.clone() };
    // If the connection is closed, the next write fails, which ends the thread.
    let writer = spawn_blocking(move || write_and_log(write, &encryption, out));
    let chunks = chunks(receiver, connection.start_request());
    Ok((chunks.take_until(api.stop.clone().cancelled_owned()), writer))
}

fn unavailable(error: &StorageError) -> ApiError {
    ApiError::new(StatusCode::SERVICE_UNAVAILABLE, format!("cannot make a backup: {error}"))
}

fn busy() -> ApiError {
    ApiError::new(StatusCode::CONFLICT, "another backup is running")
}

fn write_and_log(write: WriteBackup, encryption: &Encryption, mut out: BodyWriter) -> bool {
    let written = encryption.write(&mut out, write);
    match &written {
        Ok(()) => tracing::info!("backup complete"),
        Err(error) => tracing::warn!(%error, "backup failed"),
    }
    written.is_ok()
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
