//! The operator's routes that create, change, suspend and delete tenants.

use std::sync::Arc;

use axum::Json;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use serde::{Deserialize, Serialize};
use sluice_history::View;
use sluice_history::browse::{self, Order, Query};
use sluice_mqtt::mount::{Mount, TenantName};
use sluice_storage::HistoryError;
use sluice_telemetry::clock;
use sluice_tenants::{Quotas, Tenant, TenantError, TenantState};
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;

use super::access::{Administrator, JsonBody, QueryParams, Viewer};
use super::grant_body::GrantBody;
use super::handler::routes;
use super::page::{PageData, PageParams, Pager, SortKey};
use super::schemas::{TenantQuotas, TenantStateName};
use super::state::{Api, blocking};
use crate::http::error::{ApiError, ErrorBody};

/// A message shows for this long that its topic is in use.
const RECENT_MS: u64 = 24 * 3600 * 1000;

pub(super) fn routes() -> OpenApiRouter<Arc<Api>> {
    OpenApiRouter::new()
        .routes(routes!(list, create))
        .routes(routes!(show, change, delete))
        .routes(routes!(suspend))
        .routes(routes!(resume))
        .routes(routes!(contents))
}

#[derive(Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct NewTenant {
    /// Also the first level of its topics, as clients outside the tenant see them.
    #[schema(pattern = "^[A-Za-z0-9][A-Za-z0-9._-]{0,63}$")]
    name: String,
    #[serde(default)]
    #[schema(value_type = TenantQuotas, required = false)]
    quotas: Quotas,
    /// Gives the tenant its topics even if they are in use, with their retained and delayed messages.
    #[serde(default)]
    adopt_retained: bool,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct TenantChange {
    #[schema(value_type = TenantQuotas)]
    quotas: Quotas,
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct TenantView {
    name: String,
    #[schema(value_type = TenantStateName)]
    state: TenantState,
    /// Milliseconds since 1970-01-01 UTC.
    created_time: u64,
    #[schema(value_type = TenantQuotas)]
    quotas: Quotas,
    connections: u64,
    sessions: u64,
    messages_per_second: u64,
}

impl TenantView {
    fn of(api: &Api, tenant: &Arc<Tenant>) -> Self {
        let current = api.sessions.quotas().current(tenant);
        Self {
            name: tenant.name().to_string(),
            state: tenant.state(),
            created_time: tenant.created_ms(),
            quotas: tenant.quotas(),
            connections: current.connections,
            sessions: current.sessions,
            messages_per_second: current.messages_per_second,
        }
    }
}

#[derive(Default, Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct TenantContents {
    /// Each goes with its queued messages.
    sessions: usize,
    subscriptions: usize,
    retained_messages: usize,
    delayed_messages: usize,
    credentials: usize,
    accounts: usize,
    api_keys: usize,
    /// The integrations whose settings name its topics. They stay, but send no more of its messages.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    integrations: Vec<String>,
}

impl TenantContents {
    /// Counts only what can exist without the tenant.
    async fn under(api: &Arc<Api>, mount: Mount) -> Result<Self, ApiError> {
        let routed = api.sessions.tenant_data().wait_until_routed().await;
        routed
            .map_err(|error| ApiError::new(StatusCode::SERVICE_UNAVAILABLE, error.to_string()))?;
        blocking(Arc::clone(api), move |api| {
            let data = api.sessions.tenant_data();
            let mut found = Self {
                retained_messages: data.retained_topics(&mount).flatten().count(),
                delayed_messages: data.delayed(&mount).flatten().count(),
                ..Self::default()
            };
            let clients = data.clients(&mount).flatten();
            for session in clients.filter_map(|id| api.sessions.views().view_blocking(&id)) {
                found.sessions += 1;
                found.subscriptions += session.subscriptions;
            }
            found
        })
        .await
    }
}

impl From<TenantError> for ApiError {
    fn from(error: TenantError) -> Self {
        match error {
            TenantError::Exists | TenantError::Deleting | TenantError::TooMany => {
                conflict(error.to_string())
            }
            TenantError::Storage => Self::storage(),
        }
    }
}

fn conflict(message: String) -> ApiError {
    ApiError::new(StatusCode::CONFLICT, message)
}

fn find(api: &Api, name: &str) -> Result<Arc<Tenant>, ApiError> {
    api.security.tenants().get(name).ok_or_else(|| ApiError::not_found("tenant"))
}

/// For the audit log, such as `acme (connections 10, sessions 20)`.
fn with_quotas(name: &str, quotas: Quotas) -> String {
    let quotas = serde_json::to_value(quotas).unwrap_or_default();
    let limits = quotas.as_object().into_iter().flatten().filter(|(_, limit)| !limit.is_null());
    let limits = Vec::from_iter(limits.map(|(quota, limit)| format!("{quota} {limit}"))).join(", ");
    format!("{name} ({})", if limits.is_empty() { "no quotas" } else { &limits })
}

/// Lists the tenants.
#[utoipa::path(get, path = "/api/tenants", tag = "tenants", params(PageParams),
    responses((status = 200, body = PageData<TenantView>)))]
async fn list(
    State(api): State<Arc<Api>>,
    _: Viewer,
    QueryParams(paging): QueryParams<PageParams>,
) -> Result<Json<PageData<TenantView>>, ApiError> {
    blocking(api, move |api| {
        let mut pager = Pager::<TenantView>::new(
            &paging,
            &[
                ("name", |it| SortKey::Text(it.name.clone())),
                ("createdTime", |it| SortKey::Number(it.created_time)),
                ("connections", |it| SortKey::Number(it.connections)),
                ("sessions", |it| SortKey::Number(it.sessions)),
                ("messagesPerSecond", |it| SortKey::Number(it.messages_per_second)),
            ],
        )?;
        for tenant in api.security.tenants().list() {
            if pager.matches_search(&[tenant.name().as_str()]) {
                pager.push(tenant.name().to_string(), TenantView::of(api, &tenant));
            }
        }
        Ok(Json(pager.finish()))
    })
    .await?
}

/// Creates a tenant. If its topics have subscriptions or recent messages, this needs `adoptRetained`.
#[utoipa::path(post, path = "/api/tenants", tag = "tenants", request_body = NewTenant,
    responses((status = 200, body = TenantView), (status = 409, body = ErrorBody)))]
async fn create(
    State(api): State<Arc<Api>>,
    administrator: Administrator,
    GrantBody(body, _): GrantBody<NewTenant>,
) -> Result<Json<TenantView>, ApiError> {
    let quotas = body.quotas;
    let (name, has_messages) = check_new(&api, body).await?;
    let tenant = api.security.tenants().create(name, quotas).await?;
    let action =
        if has_messages { "tenant created with existing messages" } else { "tenant created" };
    administrator.log_change(action, &with_quotas(tenant.name().as_str(), quotas));
    Ok(Json(TenantView::of(&api, &tenant)))
}

/// Returns the name, and whether the tenant would adopt messages.
pub(super) async fn check_new(
    api: &Arc<Api>,
    NewTenant { name, adopt_retained, .. }: NewTenant,
) -> Result<(TenantName, bool), ApiError> {
    let name = TenantName::new(&name).map_err(|error| ApiError::invalid(error.to_string()))?;
    api.security.tenants().check_new(&name)?;
    if clock::wall_ms() < api.erasures().of_tenant(name.as_str()) {
        return Err(conflict(format!(
            "the clock was set back since {name} was deleted, so the new tenant's messages would \
             be erased too: choose another name"
        )));
    }
    let mount = Mount::tenant(&name);
    let TenantContents { sessions, retained_messages, delayed_messages, .. } =
        TenantContents::under(api, mount.clone()).await?;
    if sessions > 0 {
        return Err(conflict(format!(
            "there are sessions whose client IDs start with {}: remove them, or choose another name",
            mount.client_prefix()
        )));
    }
    let has_messages = retained_messages + delayed_messages > 0;
    let in_use = match (adopt_retained, has_messages) {
        (true, _) => None,
        (false, true) => Some(format!(
            "they have {retained_messages} retained and {delayed_messages} delayed messages"
        )),
        (false, false) => outside_use(api, &mount).await?,
    };
    if let Some(reason) = in_use {
        return Err(conflict(format!(
            "the tenant could read and write the topics under {}, but {reason}: choose another \
             name, or adopt them (adoptRetained, --adopt-retained)",
            mount.topic_prefix()
        )));
    }
    Ok((name, has_messages))
}

/// Describes a client or integration that uses the topics of a future tenant. A filter that begins
/// with a wildcard does not count, because a backend for all tenants has one.
async fn outside_use(api: &Arc<Api>, mount: &Mount) -> Result<Option<String>, ApiError> {
    let view = View::new(mount.clone(), clock::wall_ms().saturating_sub(RECENT_MS));
    let query = Query::new(&view).publishers(vec![View::OUTSIDE.into()]);
    let subscription = blocking(Arc::clone(api), move |api| {
        let mut found = None;
        api.sessions.views().each_subscription(&mut |client_id, filter| {
            if found.is_none() && view.own_topic(filter.plain()).is_some() {
                found = Some(format!("{client_id} subscribes to {filter}"));
            }
        });
        found
    });
    if let Some(subscription) = subscription.await? {
        return Ok(Some(subscription));
    }
    match browse::search(&*api.message_history, &query, Order::NewestFirst, None, 1).await {
        Ok(page) => Ok(page.messages.first().map(|(past, _)| {
            let topic = mount.topic(past.message.view().topic).unwrap_or_default();
            format!("{topic} has had a message in the last 24 hours")
        })),
        Err(HistoryError::Off | HistoryError::Gone) => Ok(None),
        Err(HistoryError::Storage(_)) => Err(ApiError::storage()),
    }
}

/// Returns a tenant.
#[utoipa::path(get, path = "/api/tenants/{name}", tag = "tenants", params(("name" = String, Path)),
    responses((status = 200, body = TenantView), (status = 404, body = ErrorBody)))]
async fn show(
    State(api): State<Arc<Api>>,
    _: Viewer,
    Path(name): Path<String>,
) -> Result<Json<TenantView>, ApiError> {
    Ok(Json(TenantView::of(&api, &find(&api, &name)?)))
}

/// Replaces all quotas of a tenant.
#[utoipa::path(put, path = "/api/tenants/{name}", tag = "tenants", params(("name" = String, Path)),
    request_body = TenantChange, responses((status = 200, body = TenantView),
    (status = 404, body = ErrorBody), (status = 409, body = ErrorBody)))]
async fn change(
    State(api): State<Arc<Api>>,
    administrator: Administrator,
    Path(name): Path<String>,
    JsonBody(TenantChange { quotas }): JsonBody<TenantChange>,
) -> Result<Json<TenantView>, ApiError> {
    let tenant = find(&api, &name)?;
    api.security.tenants().set_quotas(&tenant, quotas).await?;
    administrator.log_change("tenant quotas changed", &with_quotas(&name, quotas));
    Ok(Json(TenantView::of(&api, &tenant)))
}

/// Disconnects and refuses the tenant's clients. Its sessions and messages stay.
#[utoipa::path(post, path = "/api/tenants/{name}/suspend", tag = "tenants",
    params(("name" = String, Path)), responses((status = 200, body = TenantView),
    (status = 404, body = ErrorBody), (status = 409, body = ErrorBody)))]
async fn suspend(
    State(api): State<Arc<Api>>,
    administrator: Administrator,
    Path(name): Path<String>,
) -> Result<Json<TenantView>, ApiError> {
    set_state(&api, &administrator, &name, TenantState::Suspended).await
}

/// Ends the suspension of a tenant.
#[utoipa::path(post, path = "/api/tenants/{name}/resume", tag = "tenants",
    params(("name" = String, Path)), responses((status = 200, body = TenantView),
    (status = 404, body = ErrorBody), (status = 409, body = ErrorBody)))]
async fn resume(
    State(api): State<Arc<Api>>,
    administrator: Administrator,
    Path(name): Path<String>,
) -> Result<Json<TenantView>, ApiError> {
    set_state(&api, &administrator, &name, TenantState::Active).await
}

/// Counts what a deletion of the tenant would remove.
#[utoipa::path(get, path = "/api/tenants/{name}/contents", tag = "tenants",
    params(("name" = String, Path)),
    responses((status = 200, body = TenantContents), (status = 404, body = ErrorBody)))]
async fn contents(
    State(api): State<Arc<Api>>,
    _: Viewer,
    Path(name): Path<String>,
) -> Result<Json<TenantContents>, ApiError> {
    let tenant = find(&api, &name)?;
    let stored = TenantContents::under(&api, tenant.mount().clone()).await?;
    let (accounts, api_keys) = api.accounts.count_of_tenant(&tenant);
    let credentials = api.security.credentials.count(Some(&name));
    let integrations = integrations_naming(&api, tenant.mount());
    Ok(Json(TenantContents { credentials, accounts, api_keys, integrations, ..stored }))
}

/// Each type has other settings for topics, so this looks at the start of all strings.
fn integrations_naming(api: &Api, mount: &Mount) -> Vec<String> {
    let starts = [mount.topic_prefix(), mount.client_prefix()].map(|prefix| format!("\"{prefix}"));
    let all = api.integrations.all().into_iter();
    let found =
        all.filter(|it| starts.iter().any(|start| it.configuration.to_string().contains(start)));
    let mut names = Vec::from_iter(found.map(|it| it.name));
    names.sort_unstable();
    names
}

/// Suspends a tenant, and starts to remove its data and to erase its messages. This cannot be
/// undone. The tenant is listed as `DELETING` until nobody can read them any more.
#[utoipa::path(delete, path = "/api/tenants/{name}", tag = "tenants",
    params(("name" = String, Path)), responses((status = 202, body = TenantView),
    (status = 404, body = ErrorBody), (status = 409, body = ErrorBody)))]
async fn delete(
    State(api): State<Arc<Api>>,
    administrator: Administrator,
    Path(name): Path<String>,
) -> Result<(StatusCode, Json<TenantView>), ApiError> {
    let tenant = set_state(&api, &administrator, &name, TenantState::Deleting).await?;
    Ok((StatusCode::ACCEPTED, tenant))
}

async fn set_state(
    api: &Api,
    administrator: &Administrator,
    name: &str,
    state: TenantState,
) -> Result<Json<TenantView>, ApiError> {
    let tenant = find(api, name)?;
    api.security.tenants().set_state(&tenant, state).await?;
    let action = match state {
        TenantState::Active => "tenant resumed",
        TenantState::Suspended => "tenant suspended",
        TenantState::Deleting => "tenant deleted",
    };
    administrator.log_change(action, name);
    Ok(Json(TenantView::of(api, &tenant)))
}
