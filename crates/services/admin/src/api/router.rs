//! Combines the routes of the REST API, and builds its OpenAPI document.

use std::sync::Arc;

use axum::Router;
use axum::extract::rejection::RawPathParamsRejection;
use axum::extract::{RawPathParams, Request, State};
use axum::http::{HeaderValue, StatusCode, Uri, header};
use axum::middleware::{from_fn_with_state, map_request, map_response};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use utoipa_axum::router::OpenApiRouter;

use super::state::Api;
use super::{
    access_check, affected_clients, api_keys, audit_log, auth, authentication_providers, backup,
    blocked_clients, certificates, client_details, client_queue, client_subscriptions,
    client_trace, clients, credential_import, credentials, database_test, delayed_messages,
    deleted_credentials, dropped_messages, dry_run, explain, filters, history, history_setting,
    integrations, license, log_level, message_rules, message_search, message_series, messages,
    nodes, oidc, openapi, overview, partitions, payload_schemas, problems, provider_configuration,
    retained, settings, shares, slow_subscribers, slowed_publishers, storage, subscriptions, tbmq,
    tenant_usage, tenants, topic_tree, topics,
};
use crate::config::Dialect;
use crate::http::error::ApiError;
use crate::{api_explorer, console};

/// The path of the OpenAPI document.
const OPENAPI_PATH: &str = "/v3/api-docs";

/// Allows scripts and styles only from this server, and forbids framing the console. This makes
/// HTML in a client ID or payload harmless, even if a page showed it by mistake.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; \
    img-src 'self' data:; connect-src 'self'; form-action 'self'; base-uri 'none'; \
    frame-ancestors 'none'";

pub(crate) fn router(api: Api, dialect: Dialect) -> Router {
    let (router, mut document) = documented_routes().split_for_parts();
    openapi::complete(&mut document);
    let document: Arc<str> = Arc::from(document.to_json().unwrap_or_default());
    let document_route = get(document_reply).with_state(document);
    router
        .route_layer(map_request(check_path))
        .route_layer(map_request(filters::join_lists))
        .route_layer(from_fn_with_state(dialect, tbmq::apply_dialect))
        .with_state(Arc::new(api))
        .method_not_allowed_fallback(wrong_method)
        .route(OPENAPI_PATH, document_route)
        .merge(api_explorer::router())
        .merge(console::router())
        .fallback(unknown_path)
        .layer(map_response(add_security_headers))
}

/// Adds the security headers. Swagger UI and the REST API need them as much as the console, because
/// a script on any page of this server could read the console's token. The routes under
/// `/actuator` return no HTML, and do not get these headers.
async fn add_security_headers(mut response: Response) -> Response {
    for (name, value) in [
        (header::CONTENT_SECURITY_POLICY, CONTENT_SECURITY_POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "no-referrer"),
        (header::CACHE_CONTROL, "no-store"),
    ] {
        response.headers_mut().entry(name).or_insert(HeaderValue::from_static(value));
    }
    response
}

/// The `Path` extractor would report invalid UTF-8 in plain text, unlike all other errors.
async fn check_path(
    parameters: Result<RawPathParams, RawPathParamsRejection>,
    request: Request,
) -> Result<Request, ApiError> {
    parameters.map(|_| request).map_err(|error| ApiError::invalid(error.body_text()))
}

async fn wrong_method() -> ApiError {
    ApiError::new(StatusCode::METHOD_NOT_ALLOWED, "method not allowed for this path")
}

async fn unknown_path(uri: Uri) -> Response {
    match uri.path().split('/').nth(1) {
        Some("api") => ApiError::not_found("path").into_response(),
        Some(_) | None => StatusCode::NOT_FOUND.into_response(),
    }
}

fn documented_routes() -> OpenApiRouter<Arc<Api>> {
    OpenApiRouter::with_openapi(openapi::base_document())
        .merge(auth::routes())
        .merge(oidc::routes())
        .merge(api_keys::routes())
        .merge(audit_log::routes())
        .merge(certificates::routes())
        .merge(credentials::routes())
        .merge(credential_import::routes())
        .merge(deleted_credentials::routes())
        .merge(authentication_providers::routes())
        .merge(provider_configuration::routes())
        .merge(database_test::routes())
        .merge(clients::routes())
        .merge(subscriptions::routes())
        .merge(client_details::routes())
        .merge(client_queue::routes())
        .merge(client_trace::routes())
        .merge(affected_clients::routes())
        .merge(retained::routes())
        .merge(shares::routes())
        .merge(blocked_clients::routes())
        .merge(dropped_messages::routes())
        .merge(license::routes())
        .merge(overview::routes())
        .merge(problems::routes())
        .merge(slow_subscribers::routes())
        .merge(slowed_publishers::routes())
        .merge(storage::routes())
        .merge(nodes::routes())
        .merge(partitions::routes())
        .merge(access_check::routes())
        .merge(history::routes())
        .merge(messages::routes())
        .merge(topics::routes())
        .merge(integrations::routes())
        .merge(settings::routes())
        .merge(log_level::routes())
        .merge(backup::routes())
        .merge(client_subscriptions::routes())
        .merge(explain::routes())
        .merge(message_rules::routes())
        .merge(message_search::routes())
        .merge(message_series::routes())
        .merge(topic_tree::routes())
        .merge(history_setting::routes())
        .merge(delayed_messages::routes())
        .merge(payload_schemas::routes())
        .merge(tenants::routes())
        .merge(tenant_usage::routes())
        .merge(dry_run::routes())
        .merge(tbmq::routes())
}

async fn document_reply(State(document): State<Arc<str>>) -> impl IntoResponse {
    ([(header::CONTENT_TYPE, "application/json")], document.to_string())
}
