//! The records that keep the clients of deleted credentials out.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use serde::{Deserialize, Serialize};
use sluice_security::Deletion;
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::router::OpenApiRouter;

use super::access::{Administrator, QueryParams, Viewer};
use super::handler::routes;
use super::page::{PageData, PageParams, Pager, SortKey};
use super::state::{Api, blocking};
use crate::http::error::{ApiError, ErrorBody};

pub(super) fn routes() -> OpenApiRouter<Arc<Api>> {
    OpenApiRouter::new().routes(routes!(list_deleted, clear_deleted))
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct DeletedCredential {
    id: String,
    /// Null if its tenant has been deleted, or if release 0.3.0 has deleted the credential.
    name: Option<String>,
    tenant: Option<String>,
    /// The regular expression for common names, if the credential had one.
    cert_cn_pattern: Option<String>,
    deleted_time: u64,
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct OfTenant {
    /// Only the records of this tenant.
    tenant: Option<String>,
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct Selection {
    /// The record with this ID.
    id: Option<String>,
    /// The records with this name, of the tenant `tenant` or else of none.
    name: Option<String>,
    /// With `all`: only the records of this tenant.
    tenant: Option<String>,
    #[serde(default)]
    #[param(required = false)]
    all: bool,
}

#[derive(Serialize, ToSchema)]
struct ClearedRecords {
    cleared: usize,
}

/// Lists the records of deleted credentials. A record keeps the credential's clients from returning
/// with more access: anonymously, or with a less specific credential.
#[utoipa::path(get, path = "/api/deleted-credentials", tag = "credentials",
    params(PageParams, OfTenant),
    responses((status = 200, body = PageData<DeletedCredential>), (status = 400, body = ErrorBody)))]
async fn list_deleted(
    State(api): State<Arc<Api>>,
    _: Viewer,
    QueryParams(paging): QueryParams<PageParams>,
    QueryParams(OfTenant { tenant }): QueryParams<OfTenant>,
) -> Result<Json<PageData<DeletedCredential>>, ApiError> {
    blocking(api, move |api| page(api, tenant.as_deref(), &paging)).await?.map(Json)
}

fn page(
    api: &Api,
    tenant: Option<&str>,
    paging: &PageParams,
) -> Result<PageData<DeletedCredential>, ApiError> {
    let mut pager = Pager::<Arc<Deletion>>::new(
        paging,
        &[
            ("deletedTime", |record| SortKey::Number(record.deleted_ms)),
            ("name", |record| SortKey::text(record.name.as_deref().unwrap_or_default())),
        ],
    )?;
    for record in api.security.credentials.deletions().all() {
        let texts = [record.name.as_deref(), record.tenant(), record.pattern()];
        let is_wanted = tenant.is_none() || record.tenant() == tenant;
        if is_wanted && pager.matches_search(&texts.map(Option::unwrap_or_default)) {
            pager.push(record.id(), record);
        }
    }
    Ok(pager.finish().map(|record| DeletedCredential {
        id: record.id(),
        name: record.name.clone(),
        tenant: record.tenant().map(str::to_owned),
        cert_cn_pattern: record.pattern().map(str::to_owned),
        deleted_time: record.deleted_ms,
    }))
}

/// Clears records of deleted credentials: give one of `id`, `name` and `all`. Their clients then get
/// the access of any other client without a credential of its own.
#[utoipa::path(delete, path = "/api/deleted-credentials", tag = "credentials", params(Selection),
    responses((status = 200, body = ClearedRecords), (status = 400, body = ErrorBody),
        (status = 404, body = ErrorBody)))]
async fn clear_deleted(
    State(api): State<Arc<Api>>,
    administrator: Administrator,
    QueryParams(Selection { id, name, tenant, all }): QueryParams<Selection>,
) -> Result<Json<ClearedRecords>, ApiError> {
    let (deletions, tenant) = (api.security.credentials.deletions(), tenant.as_deref());
    let matching = |matches: &dyn Fn(&Deletion) -> bool| {
        Vec::from_iter(deletions.all().into_iter().filter(|record| matches(record)))
    };
    let records = match (&id, &name, all) {
        (Some(id), None, false) => Vec::from_iter(deletions.get(id)),
        (None, Some(_), false) => matching(&|it| it.name == name && it.tenant() == tenant),
        (None, None, true) => matching(&|it| tenant.is_none() || it.tenant() == tenant),
        _ => return Err(ApiError::invalid("expected one of id, name and all")),
    };
    if records.is_empty() && !all {
        return Err(ApiError::not_found("deleted credential"));
    }
    api.security.credential_editor.clear_deletions(&records).await?;
    let target = match &records[..] {
        [only] => only.name.clone().unwrap_or_else(|| only.id()),
        several => format!("{} records", several.len()),
    };
    administrator.log_change("deleted credentials cleared", &target);
    Ok(Json(ClearedRecords { cleared: records.len() }))
}
