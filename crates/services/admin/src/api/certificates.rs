//! Lists the TLS certificates, and reloads certificates, keys and revocation lists.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use serde::Serialize;
use sluice_listener::CertificateInfo;
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;

use super::access::{Administrator, Viewer};
use super::handler::routes;
use super::state::Api;
use crate::http::error::{ApiError, ErrorBody};

pub(super) fn routes() -> OpenApiRouter<Arc<Api>> {
    OpenApiRouter::new().routes(routes!(list)).routes(routes!(reload))
}

#[derive(Serialize, ToSchema)]
struct CertificatesBody {
    data: Vec<CertificateBody>,
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct CertificateBody {
    /// The section of the configuration, for example `listener.ssl.config`.
    listener: String,
    file: String,
    /// The common name.
    subject: String,
    /// In milliseconds since 1970-01-01 UTC.
    not_before: u64,
    /// In milliseconds since 1970-01-01 UTC.
    not_after: u64,
}

/// Returns the certificates of the TLS listeners of the node that handles the request.
#[utoipa::path(get, path = "/api/certificates", tag = "certificates",
    responses((status = 200, body = CertificatesBody)))]
async fn list(State(api): State<Arc<Api>>, _: Viewer) -> Json<CertificatesBody> {
    let body = |certificate: CertificateInfo| CertificateBody {
        listener: certificate.section,
        file: certificate.file.display().to_string(),
        subject: certificate.subject,
        not_before: certificate.not_before * 1000,
        not_after: certificate.not_after * 1000,
    };
    Json(CertificatesBody { data: api.certificates.list().into_iter().map(body).collect() })
}

/// Reloads the certificate files of all TLS listeners of the node that handles the request.
/// Existing connections continue. If a file is invalid, its listener keeps the previous
/// certificates, and the response contains all errors.
#[utoipa::path(post, path = "/api/certificates/reload", tag = "certificates",
    responses((status = 200), (status = 400, body = ErrorBody), (status = 403, body = ErrorBody)))]
async fn reload(
    State(api): State<Arc<Api>>,
    administrator: Administrator,
) -> Result<StatusCode, ApiError> {
    let certificates = api.certificates.clone();
    let result = tokio::task::spawn_blocking(move || certificates.reload()).await?;
    if let Err(errors) = result {
        // The listeners whose files are valid now use them.
        administrator.log_change("certificates reloaded with errors", "");
        return Err(ApiError::invalid(errors.join("; ")));
    }
    administrator.log_change("certificates reloaded", "");
    Ok(StatusCode::OK)
}
