//! What a tenant uses now, and has used on each day.

use std::sync::Arc;

use axum::Json;
use axum::extract::{Path, State};
use serde::{Deserialize, Serialize};
use sluice_session::CurrentUsage;
use sluice_telemetry::clock;
use sluice_tenants::{DAY_MS, KEPT_DAYS, Quotas, Totals};
use time::UtcDateTime;
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::router::OpenApiRouter;

use super::access::QueryParams;
use super::handler::routes;
use super::schemas::{TenantCurrentUsage, TenantQuotas};
use super::scope::Scope;
use super::state::Api;
use crate::http::error::{ApiError, ErrorBody};

pub(super) fn routes() -> OpenApiRouter<Arc<Api>> {
    OpenApiRouter::new().routes(routes!(tenant_usage))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct UsageQuery {
    /// How many days to cover, including today. Default: 31.
    #[param(minimum = 1, maximum = 92)]
    days: Option<u64>,
}

#[derive(Serialize, ToSchema)]
struct TenantUsage {
    tenant: String,
    #[schema(value_type = TenantQuotas)]
    quotas: Quotas,
    #[schema(value_type = TenantCurrentUsage)]
    current: CurrentUsage,
    /// The newest first. Days without any use are left out.
    days: Vec<TenantDay>,
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct TenantDay {
    /// YYYY-MM-DD, in UTC.
    date: String,
    /// The published messages, including refused ones.
    messages_in: u64,
    bytes_in: u64,
    messages_out: u64,
    /// All MQTT packets to the tenant's clients.
    bytes_out: u64,
    connects: u64,
    /// The connections, subscriptions and messages that a quota has refused.
    refusals: u64,
    peak_connections: u64,
}

impl TenantDay {
    fn new((day, totals): (&u64, &Totals)) -> Self {
        let start = UtcDateTime::from_unix_timestamp((day * DAY_MS / 1000).cast_signed());
        Self {
            date: start.unwrap_or(UtcDateTime::MAX).date().to_string(),
            messages_in: totals.messages_in,
            bytes_in: totals.bytes_in,
            messages_out: totals.messages_out,
            bytes_out: totals.bytes_out,
            connects: totals.connects,
            refusals: totals.refusals,
            peak_connections: totals.peak_connections,
        }
    }
}

/// Returns a tenant's quotas and usage, for all nodes together. Each node updates the rates and the
/// days every five seconds.
#[utoipa::path(get, path = "/api/tenants/{name}/usage", tag = "tenants",
    params(("name" = String, Path), UsageQuery),
    responses((status = 200, body = TenantUsage), (status = 400, body = ErrorBody),
        (status = 404, body = ErrorBody)))]
async fn tenant_usage(
    State(api): State<Arc<Api>>,
    scope: Scope,
    Path(name): Path<String>,
    QueryParams(query): QueryParams<UsageQuery>,
) -> Result<Json<TenantUsage>, ApiError> {
    let count = query.days.unwrap_or(31);
    if !(1..=KEPT_DAYS).contains(&count) {
        return Err(ApiError::invalid(format!("days must be between 1 and {KEPT_DAYS}")));
    }
    let tenants = api.security.tenants();
    let tenant = tenants.get(&name).filter(|_| scope.includes(Some(&name)));
    let tenant = tenant.ok_or_else(|| ApiError::not_found("tenant"))?;
    let first_day = (clock::wall_ms() / DAY_MS + 1).saturating_sub(count);
    let days = tenants.daily_usage().of((&name, tenant.created_ms()));
    Ok(Json(TenantUsage {
        tenant: name,
        quotas: tenant.quotas(),
        current: api.sessions.quotas().current(&tenant),
        days: days.range(first_day..).rev().map(TenantDay::new).collect(),
    }))
}
