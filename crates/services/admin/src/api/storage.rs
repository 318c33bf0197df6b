//! How much storage is in use.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

use axum::Json;
use axum::extract::State;
use serde::Serialize;
use sluice_storage::StorageUse;
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;

use super::access::Viewer;
use super::handler::routes;
use super::state::{Api, MeasuredStorage, blocking};
use crate::http::error::{ApiError, ErrorBody};

/// The unit of `st_blocks`, whatever the block size of the file system.
const STAT_BLOCK_BYTES: u64 = 512;

pub(super) fn routes() -> OpenApiRouter<Arc<Api>> {
    OpenApiRouter::new().routes(routes!(storage_use))
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct StorageBody {
    used_bytes: u64,
    /// Null if Redis has no `maxmemory` limit.
    free_bytes: Option<u64>,
}

/// Returns the size of the data folder, and the free space on its disk. In a cluster, returns the
/// total memory usage of all Redis masters; Kafka's disk usage is not included.
#[utoipa::path(get, path = "/api/storage", tag = "monitoring",
    responses((status = 200, body = StorageBody), (status = 503, body = ErrorBody)))]
async fn storage_use(
    State(api): State<Arc<Api>>,
    _: Viewer,
) -> Result<Json<StorageBody>, ApiError> {
    let measured = match api.measured_storage.clone() {
        MeasuredStorage::Folder(folder) => blocking(api, move |_| disk_use(&folder)).await?.ok(),
        MeasuredStorage::Redis(redis) => redis.memory().await.ok(),
    };
    let StorageUse { used_bytes, free_bytes } = measured.ok_or_else(ApiError::storage)?;
    Ok(Json(StorageBody { used_bytes, free_bytes }))
}

fn disk_use(folder: &Path) -> io::Result<StorageUse> {
    let disk = rustix::fs::statvfs(folder)?;
    let free_bytes = Some(disk.f_bavail.saturating_mul(disk.f_frsize));
    Ok(StorageUse { used_bytes: folder_bytes(folder), free_bytes })
}

/// Counts allocated blocks, as `du` does. Ignores errors, because files can be deleted during the
/// scan.
fn folder_bytes(folder: &Path) -> u64 {
    let bytes = |entry: fs::DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => folder_bytes(&entry.path()),
        Ok(metadata) => metadata.blocks() * STAT_BLOCK_BYTES,
        Err(_) => 0,
    };
    fs::read_dir(folder).map_or(0, |entries| entries.flatten().map(bytes).sum())
}
