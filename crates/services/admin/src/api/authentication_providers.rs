//! Enables and disables authentication providers while the broker runs. A provider can be enabled
//! only if it is configured, for example if the JWT provider has a key.

use std::sync::Arc;

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::{Extension, Json};
use serde::{Deserialize, Serialize};
use sluice_security::Configurable;
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;

use super::access::{Administrator, QueryParams, Viewer};
use super::grant_body::GrantBody;
use super::handler::routes;
use super::page::{PageData, PageParams, Pager, SortKey};
use super::state::Api;
use crate::config::Dialect;
use crate::http::error::{ApiError, ErrorBody};

pub(super) fn routes() -> OpenApiRouter<Arc<Api>> {
    OpenApiRouter::new()
        .routes(routes!(list, select, reset))
        .routes(routes!(enable))
        .routes(routes!(disable))
}

#[derive(Serialize, ToSchema)]
struct ProviderBody {
    /// The `{id}` in the paths that enable and disable the provider. It equals `type`.
    id: &'static str,
    /// `MQTT_BASIC`, `X_509`, `JWT`, `HTTP`, `DATABASE` or `SCRAM`.
    #[serde(rename = "type")]
    kind: &'static str,
    enabled: bool,
    /// Whether the settings of this node enable it. A selection made through this API overrides
    /// them.
    #[serde(rename = "enabledBySettings")]
    enabled_by_settings: bool,
    /// The zero-based position in the list. Enabled providers come first, in the order in which
    /// they are tried. If `SCRAM` is enabled, it is the last enabled provider. SCRAM applies only
    /// to clients that name it as their Authentication Method.
    position: u64,
    /// When an administrator first stored its configuration. 0: the settings configure it.
    #[serde(rename = "createdTime")]
    created_time: u64,
}

#[derive(Deserialize, ToSchema)]
struct SelectionBody {
    /// The types of the providers to enable, in the order in which they are tried. The position of
    /// `SCRAM` has no effect: it applies only to clients that name it as their Authentication
    /// Method.
    enabled: Vec<String>,
}

/// Lists the authentication providers that are configured. The others cannot be enabled.
#[utoipa::path(get, path = "/api/mqtt/auth/providers", tag = "providers",
    params(PageParams), responses((status = 200, body = PageData<ProviderBody>)))]
async fn list(
    State(api): State<Arc<Api>>,
    Extension(dialect): Extension<Dialect>,
    _: Viewer,
    QueryParams(paging): QueryParams<PageParams>,
) -> Result<Json<PageData<ProviderBody>>, ApiError> {
    let mut pager = Pager::<ProviderBody>::new(
        &paging,
        &[
            ("position", |provider| SortKey::Number(provider.position)),
            ("enabled", |provider| SortKey::Number(provider.enabled.into())),
            ("createdTime", |provider| SortKey::Number(provider.created_time)),
            ("type", |provider| SortKey::Text(provider.kind.to_owned())),
        ],
    )?;
    let providers = api.security.providers.states();
    let state_of = |name: &str| providers.iter().find(|provider| provider.name == name);
    // TBMQ's scripts look up a provider here before they configure it.
    let others = [Configurable::Jwt, Configurable::Http].map(Configurable::name).into_iter();
    let others = others.filter(|name| dialect == Dialect::Tbmq && state_of(name).is_none());
    for (position, name) in (0..).zip(providers.iter().map(|provider| provider.name).chain(others))
    {
        if pager.matches_search(&[name]) {
            let stored =
                Configurable::named(name).and_then(|kind| api.security.providers.stored(kind));
            let body = ProviderBody {
                id: name,
                kind: name,
                enabled: state_of(name).is_some_and(|state| state.enabled),
                enabled_by_settings: state_of(name).is_some_and(|state| state.enabled_by_settings),
                position,
                created_time: stored.map_or(0, |stored| stored.created_ms()),
            };
            pager.push(name.to_owned(), body);
        }
    }
    Ok(Json(pager.finish()))
}

/// Enables exactly these authentication providers on all nodes, in this order. Clients that were
/// authenticated by any other provider are disconnected with 0x87. This selection overrides the
/// settings that enable providers, until it is reset with DELETE.
#[utoipa::path(put, path = "/api/mqtt/auth/providers", tag = "providers",
    request_body = SelectionBody,
    responses((status = 200), (status = 400, body = ErrorBody)))]
async fn select(
    State(api): State<Arc<Api>>,
    administrator: Administrator,
    GrantBody(body, _): GrantBody<SelectionBody>,
) -> Result<StatusCode, ApiError> {
    api.security.provider_editor.select(&body.enabled).await?;
    administrator.log_change("authentication providers selected", &body.enabled.join(", "));
    Ok(StatusCode::OK)
}

/// Reverts to the authentication providers in the settings of each node.
#[utoipa::path(delete, path = "/api/mqtt/auth/providers", tag = "providers",
    responses((status = 200)))]
async fn reset(
    State(api): State<Arc<Api>>,
    administrator: Administrator,
) -> Result<StatusCode, ApiError> {
    api.security.provider_editor.reset().await?;
    administrator.log_change("authentication providers reset to the settings", "");
    Ok(StatusCode::OK)
}

/// Enables an authentication provider on all nodes. It is tried after the providers that are
/// already enabled.
#[utoipa::path(post, path = "/api/mqtt/auth/provider/{id}/enable", tag = "providers",
    params(("id" = String, Path)),
    responses((status = 200), (status = 400, body = ErrorBody)))]
async fn enable(
    State(api): State<Arc<Api>>,
    administrator: Administrator,
    Path(id): Path<String>,
) -> Result<StatusCode, ApiError> {
    api.security.provider_editor.enable(&id, true).await?;
    administrator.log_change("authentication provider enabled", &id);
    Ok(StatusCode::OK)
}

/// Disables an authentication provider on all nodes. Its clients are disconnected with 0x87.
#[utoipa::path(post, path = "/api/mqtt/auth/provider/{id}/disable", tag = "providers",
    params(("id" = String, Path)),
    responses((status = 200), (status = 400, body = ErrorBody)))]
async fn disable(
    State(api): State<Arc<Api>>,
    administrator: Administrator,
    Path(id): Path<String>,
) -> Result<StatusCode, ApiError> {
    api.security.provider_editor.enable(&id, false).await?;
    administrator.log_change("authentication provider disabled", &id);
    Ok(StatusCode::OK)
}
