//! Lists, disconnects and removes sessions.

use std::collections::HashMap;
use std::sync::Arc;

use axum::extract::State;
use axum::http::StatusCode;
use axum::{Extension, Json};
use serde::{Deserialize, Serialize};
use sluice_mqtt::ClientId;
use sluice_mqtt::mount::{Mount, tenant_of_client};
use sluice_security::ClientType;
use sluice_session::{SessionError, SessionView, SubscriptionView};
use sluice_storage::is_integration;
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::router::OpenApiRouter;

use super::access::{Administrator, QueryParams, Scoped};
use super::filters::{AnyOf, Comparison, TimeRange};
use super::handler::routes;
use super::page::{
    PageData, PageParams, Pager, ScanPage, ScanParams, SortKey, Sortable, TextSearch, contains,
    entry_name, is_listed,
};
use super::scope::Scope;
use super::state::Api;
use super::subscriptions::{ClientIdParams, SubscriptionBody};
use crate::config::Dialect;
use crate::http::error::{ApiError, ErrorBody};

pub(super) fn routes() -> OpenApiRouter<Arc<Api>> {
    OpenApiRouter::new()
        .routes(routes!(list_or_show))
        .routes(routes!(list_v2))
        .routes(routes!(scan))
        .routes(routes!(totals))
        .routes(routes!(disconnect))
        .routes(routes!(remove))
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct SessionBody {
    /// It equals `clientId`.
    id: String,
    client_id: String,
    /// Null: the client belongs to no tenant.
    tenant: Option<String>,
    /// Changes with each connection.
    session_id: String,
    /// `CONNECTED` or `DISCONNECTED`.
    connection_state: &'static str,
    #[schema(value_type = String)]
    client_type: ClientType,
    node_id: String,
    /// 3 (MQTT 3.1), 4 (3.1.1) or 5.
    mqtt_version: u8,
    persistent: bool,
    /// For TBMQ's scripts: the opposite of `persistent`. The flag in CONNECT is not stored.
    clean_start: bool,
    /// In seconds. 4294967295: the session never expires.
    session_expiry_interval: u32,
    /// When the session expires if the client does not reconnect, in milliseconds since 1970-01-01
    /// UTC.
    #[schema(value_type = Option<u64>)]
    session_end_ts: Option<i64>,
    connected_at: Option<u64>,
    disconnected_at: Option<u64>,
    /// The client's IP address. The field is spelled as in TBMQ.
    client_ip_adr: Option<String>,
    keep_alive_seconds: Option<u64>,
    subscriptions_count: usize,
    /// The number of waiting and unacknowledged messages. In a cluster, it can be null for another
    /// node's session that is not persistent; `/api/client-session/details` then has it.
    lag: Option<u64>,
    username: Option<String>,
    /// The authentication provider that accepted the client: `MQTT_BASIC`, `X_509`, `JWT`, `HTTP`,
    /// `DATABASE` or `SCRAM`. Null if the client is anonymous, or has not connected since the node started.
    auth_provider: Option<String>,
    /// The identity that owns the session: `user:…`, `cn:…` (certificate), `sub:…` (token) or the
    /// literal `client-id` (the client was authenticated by its ID). If null, any authenticated
    /// client may take over the session.
    owner: Option<String>,
    /// Only present if a single session is requested.
    #[serde(skip_serializing_if = "Option::is_none")]
    subscriptions: Option<Vec<SubscriptionBody>>,
}

#[derive(Default, Deserialize, IntoParams)]
#[serde(rename_all = "camelCase", default)]
#[into_params(parameter_in = Query)]
struct SessionFilters {
    /// Only the clients of this tenant.
    tenant: Option<String>,
    /// A substring of the client ID.
    client_id: Option<String>,
    /// A comma-separated list of `CONNECTED` and `DISCONNECTED`.
    connected_status_list: Option<String>,
    /// A comma-separated list of `DEVICE` and `APPLICATION`.
    client_type_list: Option<String>,
    /// A substring of the IP address of connected clients.
    client_ip_address: Option<String>,
    /// `true` or `false`.
    #[param(value_type = Option<String>)]
    clean_start_list: AnyOf<bool>,
    /// A comma-separated list of node IDs.
    node_id_list: Option<String>,
    /// The number of subscriptions.
    subscriptions: Option<usize>,
    /// `EQUAL` (default), `NOT_EQUAL`, `GREATER`, `LESS`, `GREATER_OR_EQUAL` or `LESS_OR_EQUAL`.
    #[param(value_type = Option<String>)]
    subscription_operation: Comparison,
}

impl SessionFilters {
    fn mount(&self, api: &Api, scope: &Scope) -> Result<Mount, ApiError> {
        let tenant = scope.select(api, self.tenant.as_deref())?;
        Ok(tenant.map(|tenant| tenant.mount().clone()).unwrap_or_default())
    }

    /// Whether all sessions of the mount match.
    fn is_empty(&self) -> bool {
        let texts = [
            &self.client_id,
            &self.connected_status_list,
            &self.client_type_list,
            &self.client_ip_address,
            &self.node_id_list,
        ];
        texts.iter().all(|text| text.is_none())
            && self.subscriptions.is_none()
            && [true, false].iter().all(|value| self.clean_start_list.allows(value))
    }

    fn matches(&self, api: &Api, scope: &Scope, view: &SessionView) -> bool {
        let address = view.address.as_deref().unwrap_or_default();
        contains(scope.shown_client_id(view.client_id.as_str()), self.client_id.as_deref())
            && is_listed(self.connected_status_list.as_deref(), connection_state(view.connected))
            && is_listed(self.client_type_list.as_deref(), view.client_type.name())
            && contains(address, self.client_ip_address.as_deref())
            && self.clean_start_list.allows(&!view.persistent)
            && is_listed(self.node_id_list.as_deref(), &view.node)
            && self.subscriptions.is_none_or(|wanted| {
                let count = api.sessions.views().subscriptions_count(&view.client_id);
                self.subscription_operation.holds(count, wanted)
            })
    }
}

#[derive(Deserialize, IntoParams)]
#[serde(rename_all = "camelCase")]
#[into_params(parameter_in = Query)]
struct SearchParams {
    /// Only sessions whose client ID, user name, IP address or node contains this text.
    /// Case-insensitive.
    text_search: Option<String>,
}

#[derive(Deserialize, IntoParams)]
#[serde(rename_all = "camelCase")]
#[into_params(parameter_in = Query)]
struct SessionParams {
    client_id: String,
    /// If given, the request fails unless it equals the session's current `sessionId`.
    session_id: Option<String>,
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct SessionTotals {
    connected_count: usize,
    disconnected_count: usize,
    total_count: usize,
}

impl SessionBody {
    fn new(view: SessionView, scope: &Scope, dialect: Dialect) -> Self {
        let client_id = scope.shown_client_id(view.client_id.as_str());
        Self {
            id: client_id.to_owned(),
            clean_start: !view.persistent,
            client_id: client_id.to_owned(),
            tenant: tenant_of_client(view.client_id.as_str()).map(str::to_owned),
            session_id: view.session_id.to_string(),
            connection_state: connection_state(view.connected),
            client_type: view.client_type,
            node_id: view.node.to_string(),
            mqtt_version: view.version,
            persistent: view.persistent,
            session_expiry_interval: view.expiry_s,
            session_end_ts: dialect.or_in_tbmq(view.ends_at_ms.map(u64::cast_signed), -1),
            connected_at: dialect.or_in_tbmq(view.connected_ms, 0),
            disconnected_at: dialect.or_in_tbmq(view.disconnected_ms, 0),
            client_ip_adr: view.address,
            keep_alive_seconds: dialect.or_in_tbmq(view.keep_alive_s, 0),
            subscriptions_count: view.subscriptions,
            lag: view.lag,
            username: view.username,
            auth_provider: view.provider,
            owner: view.owner.map(|owner| scope.shown_client_id(&owner).to_owned()),
            subscriptions: None,
        }
    }
}

/// Searches the event history, so it needs a thread that may block.
pub(super) fn subscription_times(api: &Api, views: &[SubscriptionView]) -> Vec<Option<u64>> {
    let wanted = views.iter().map(|view| (view.client_id.as_str(), view.filter.as_str()));
    api.sessions.history().clients.subscription_times(&wanted.collect::<Vec<_>>())
}

fn subscriptions_of(
    api: &Api,
    scope: &Scope,
    client_id: &str,
    dialect: Dialect,
) -> Vec<SubscriptionBody> {
    let mut views = api.sessions.views().subscriptions(client_id);
    views.sort_by(|a, b| sluice_mqtt::natural_order(a.filter.as_str(), b.filter.as_str()));
    let times = subscription_times(api, &views);
    views
        .iter()
        .zip(times)
        .map(|(view, time)| SubscriptionBody::in_session(view, scope, time, dialect))
        .collect()
}

fn connection_state(connected: bool) -> &'static str {
    if connected { "CONNECTED" } else { "DISCONNECTED" }
}

#[derive(Serialize, ToSchema)]
#[serde(untagged)]
enum SessionReply {
    Page(PageData<SessionBody>),
    One(Box<SessionBody>),
}

/// Lists sessions. `textSearch` applies to client ID, user name, IP address and node. With
/// `clientId`, returns the session of this client with its subscriptions.
#[utoipa::path(get, path = "/api/client-session", tag = "sessions",
    params(PageParams, ClientIdParams),
    responses((status = 200, body = SessionReply), (status = 404, body = ErrorBody)))]
async fn list_or_show(
    State(api): State<Arc<Api>>,
    Extension(dialect): Extension<Dialect>,
    scope: Scope,
    QueryParams(paging): QueryParams<PageParams>,
    QueryParams(filter): QueryParams<ClientIdParams>,
) -> Result<Json<SessionReply>, ApiError> {
    Ok(match filter.client_id {
        Some(client_id) => {
            let client_id = scope.client_id(&client_id);
            let view = api.sessions.views().view(&client_id).await;
            let mut body = SessionBody::new(
                view.ok_or_else(|| ApiError::not_found("session"))?,
                &scope,
                dialect,
            );
            let subscriptions = scope
                .blocking(api, move |api, scope| subscriptions_of(api, scope, &client_id, dialect));
            body.subscriptions = Some(subscriptions.await?);
            Json(SessionReply::One(Box::new(body)))
        }
        None => {
            let all = session_page(api, &scope, scope.mount().clone(), paging, dialect, None);
            Json(SessionReply::Page(all.await?))
        }
    })
}

/// Lists sessions that match all filters. `textSearch` applies to client ID, user name, IP address
/// and node. `sortProperty=lag` sorts by the number of waiting messages. The times apply to the
/// client's last connect or disconnect.
#[utoipa::path(get, path = "/api/v2/client-session", tag = "sessions",
    params(PageParams, SessionFilters, TimeRange),
    responses((status = 200, body = PageData<SessionBody>), (status = 400, body = ErrorBody)))]
async fn list_v2(
    State(api): State<Arc<Api>>,
    Extension(dialect): Extension<Dialect>,
    scope: Scope,
    QueryParams(paging): QueryParams<PageParams>,
    QueryParams(filters): QueryParams<SessionFilters>,
    QueryParams(period): QueryParams<TimeRange>,
) -> Result<Json<PageData<SessionBody>>, ApiError> {
    let mount = filters.mount(&api, &scope)?;
    let has_filter = !filters.is_empty() || !period.contains(0) || !period.contains(u64::MAX);
    let matches = move |api: &Api, scope: &Scope, view: &SessionView| {
        period.contains(view.connected_ms.or(view.disconnected_ms).unwrap_or(0))
            && filters.matches(api, scope, view)
    };
    let filter = has_filter.then(|| Box::new(matches) as Filter);
    Ok(Json(session_page(api, &scope, mount, paging, dialect, filter).await?))
}

/// Lists all sessions that match, in the order of the client IDs. Use it in scripts that need more
/// than a few pages, because `/api/v2/client-session` visits all earlier sessions for each page.
#[utoipa::path(get, path = "/api/client-session/scan", tag = "sessions",
    params(ScanParams, SessionFilters, SearchParams),
    responses((status = 200, body = ScanPage<SessionBody>), (status = 400, body = ErrorBody)))]
async fn scan(
    State(api): State<Arc<Api>>,
    Extension(dialect): Extension<Dialect>,
    scope: Scope,
    QueryParams(paging): QueryParams<ScanParams>,
    QueryParams(filters): QueryParams<SessionFilters>,
    QueryParams(search): QueryParams<SearchParams>,
) -> Result<Json<ScanPage<SessionBody>>, ApiError> {
    let (size, mount) = (paging.size()?, filters.mount(&api, &scope)?);
    let search = TextSearch::new(search.text_search.as_deref());
    let page = scope.blocking(Arc::clone(&api), move |api, scope| {
        let (after, prefix) =
            (scope.client_id(&paging.cursor.unwrap_or_default()), mount.client_prefix());
        let mut clients = api.sessions.views().clients_after(prefix.max(after.as_str()), size);
        clients.retain(|client_id| client_id.as_str().starts_with(prefix));
        let last = clients.last().filter(|_| clients.len() == size);
        let next_cursor = last.map(|last| scope.shown_client_id(last.as_str()).to_owned());
        // Integrations have sessions too, but they are not MQTT clients.
        let clients = clients.iter().filter(|client_id| !is_integration(client_id.as_str()));
        let views = clients.filter_map(|client_id| api.sessions.views().view_blocking(client_id));
        let found = views.filter(|view| {
            search.matches(&searched_texts(view, scope)) && filters.matches(api, scope, view)
        });
        (found.collect::<Vec<_>>(), next_cursor)
    });
    let (mut views, next_cursor) = page.await?;
    api.sessions.views().add_remote_lags(&mut views).await;
    Ok(Json(ScanPage {
        data: views.into_iter().map(|view| SessionBody::new(view, &scope, dialect)).collect(),
        next_cursor,
    }))
}

fn searched_texts<'a>(view: &'a SessionView, scope: &Scope) -> [&'a str; 4] {
    let username = view.username.as_deref().unwrap_or_default();
    let address = view.address.as_deref().unwrap_or_default();
    [scope.shown_client_id(view.client_id.as_str()), username, address, &view.node]
}

type Filter = Box<dyn Fn(&Api, &Scope, &SessionView) -> bool + Send>;

const SORTABLE: &Sortable<SessionView> = &[
    ("clientId", |view| SortKey::text(view.client_id.as_str())),
    ("connectedAt", |view| SortKey::Number(view.connected_ms.unwrap_or(0))),
    ("disconnectedAt", |view| SortKey::Number(view.disconnected_ms.unwrap_or(0))),
    ("subscriptionsCount", |view| SortKey::Number(view.subscriptions as u64)),
    ("id", |view| SortKey::text(view.client_id.as_str())),
    ("connectionState", |view| SortKey::text(connection_state(view.connected))),
    ("clientType", |view| SortKey::text(view.client_type.name())),
    ("nodeId", |view| SortKey::text(&view.node)),
    ("clientIpAdr", |view| SortKey::text(view.address.as_deref().unwrap_or_default())),
    ("cleanStart", |view| SortKey::Number(u64::from(!view.persistent))),
    ("lag", |view| SortKey::Number(view.lag.unwrap_or(0))),
];

/// Lists the clients of `mount`.
async fn session_page(
    api: Arc<Api>,
    scope: &Scope,
    mount: Mount,
    paging: PageParams,
    dialect: Dialect,
    filter: Option<Filter>,
) -> Result<PageData<SessionBody>, ApiError> {
    let mut pager = Pager::new(&paging, SORTABLE)?;
    let is_plain = filter.is_none() && Pager::is_plain(&paging, SORTABLE);
    // Summaries omit the number of subscriptions and the lag, which are slow to look up. Look them
    // up only for the sessions on the page. Sorting by `subscriptionsCount` needs all the counts.
    let needs_count = paging.sort_property.as_deref() == Some("subscriptionsCount");
    let lags = match paging.sort_property.as_deref() == Some("lag") {
        true => Some(all_lags(&api, scope).await?),
        false => None,
    };
    let page = scope.blocking(Arc::clone(&api), move |api, scope| {
        for mut view in api.sessions.views().summaries(mount.client_prefix()) {
            if is_plain && pager.has_more() {
                let tenant = tenant_of_client(mount.client_prefix());
                pager.raise_total(api.sessions.views().count(tenant));
                break;
            }
            if pager.matches_search(&searched_texts(&view, scope))
                && filter.as_ref().is_none_or(|matches| matches(api, scope, &view))
            {
                if needs_count {
                    view.subscriptions = api.sessions.views().subscriptions_count(&view.client_id);
                }
                view.lag =
                    lags.as_ref().map(|lags| lags.get(&view.client_id).copied().unwrap_or(0));
                pager.push(entry_name(&[view.client_id.as_str()]), view);
            }
        }
        pager.finish().map(|mut view| {
            if let Some(complete) = api.sessions.views().view_blocking(&view.client_id) {
                (view.subscriptions, view.lag) =
                    (complete.subscriptions, view.lag.or(complete.lag));
            }
            view
        })
    });
    let mut views = Vec::new();
    let page = page.await?.map(|view| views.push(view));
    api.sessions.views().add_remote_lags(&mut views).await;
    let mut bodies = views.into_iter().map(|view| SessionBody::new(view, scope, dialect));
    Ok(page.filter_map(|()| bodies.next()))
}

/// The number of waiting messages of each client that has any.
async fn all_lags(api: &Arc<Api>, scope: &Scope) -> Result<HashMap<ClientId, u64>, ApiError> {
    let _turn = scope.scan_turn().await;
    let mut lags = api.sessions.inspector().backlogs().await.map_err(|_| ApiError::storage())?;
    if api.peers.is_some() {
        let applications = scope.blocking(Arc::clone(api), |api, scope| {
            let views = api.sessions.views().summaries(scope.mount().client_prefix());
            Vec::from_iter(views.filter(|view| view.client_type == ClientType::Application))
        });
        let mut views = applications.await?;
        api.sessions.views().add_remote_lags(&mut views).await;
        lags.extend(views.into_iter().filter_map(|view| Some((view.client_id, view.lag?))));
    }
    Ok(lags)
}

/// Returns the number of sessions.
#[utoipa::path(get, path = "/api/client-session/info", tag = "sessions",
    responses((status = 200, body = SessionTotals)))]
async fn totals(
    State(api): State<Arc<Api>>,
    scope: Scope,
) -> Result<Json<SessionTotals>, ApiError> {
    let counted = scope.blocking(api, move |api, scope| {
        let mut connected = 0;
        let mut total = 0;
        for view in api.sessions.views().summaries(scope.mount().client_prefix()) {
            connected += usize::from(view.connected);
            total += 1;
        }
        (connected, total)
    });
    let (connected_count, total_count) = counted.await?;
    let disconnected_count = total_count - connected_count;
    Ok(Json(SessionTotals { connected_count, disconnected_count, total_count }))
}

/// An ID that is not a number matches no session, so the error is 404.
fn parse_session_id(session_id: Option<&String>) -> Result<Option<u64>, ApiError> {
    let parse = |text: &String| text.parse::<u64>().map_err(|_| ApiError::not_found("session"));
    session_id.map(parse).transpose()
}

pub(super) fn session_error(error: SessionError, resource: &str) -> ApiError {
    match error {
        SessionError::NotFound => ApiError::not_found(resource),
        SessionError::Unavailable => ApiError::storage(),
    }
}

/// Disconnects a client with reason code 0x98. A persistent session is kept.
#[utoipa::path(delete, path = "/api/client-session/disconnect", tag = "sessions",
    params(SessionParams),
    responses((status = 200), (status = 404, body = ErrorBody), (status = 503, body = ErrorBody)))]
async fn disconnect(
    State(api): State<Arc<Api>>,
    Scoped(administrator, scope): Scoped<Administrator>,
    QueryParams(params): QueryParams<SessionParams>,
) -> Result<StatusCode, ApiError> {
    let client_id = scope.client_id(&params.client_id);
    let session_id = parse_session_id(params.session_id.as_ref())?;
    let disconnected = api.sessions.commands().disconnect(&client_id, session_id).await;
    disconnected.map_err(|error| session_error(error, "connection"))?;
    administrator.log_change("client disconnected", &client_id);
    Ok(StatusCode::OK)
}

/// Deletes a session with its waiting messages. A connected client is disconnected with reason code
/// 0x98. Afterwards, any authenticated user may use the client ID.
#[utoipa::path(delete, path = "/api/client-session/remove", tag = "sessions",
    params(SessionParams),
    responses((status = 200), (status = 404, body = ErrorBody), (status = 503, body = ErrorBody)))]
async fn remove(
    State(api): State<Arc<Api>>,
    Scoped(administrator, scope): Scoped<Administrator>,
    QueryParams(params): QueryParams<SessionParams>,
) -> Result<StatusCode, ApiError> {
    let client_id = scope.client_id(&params.client_id);
    let session_id = parse_session_id(params.session_id.as_ref())?;
    let removed = api.sessions.commands().remove(&client_id, session_id).await;
    removed.map_err(|error| session_error(error, "session"))?;
    administrator.log_change("session removed", &client_id);
    Ok(StatusCode::OK)
}
