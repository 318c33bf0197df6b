//! Combines the routes of the REST API, and builds its OpenAPI document.

use std::sync::Arc;

use axum::Router;
use axum::extract::State;
use axum::http::{HeaderValue, StatusCode, Uri, header};
use axum::middleware::map_response;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use utoipa::openapi::security::{HttpAuthScheme, HttpBuilder, SecurityScheme};
use utoipa::openapi::{
    Components, InfoBuilder, OpenApi, OpenApiBuilder, RefOr, SecurityRequirement,
};
use utoipa_axum::router::OpenApiRouter;

use super::state::Api;
use super::{
    access_check, auth, authentication_providers, backup, blocked_clients, certificates,
    client_details, clients, credential_import, credentials, dropped_messages, history,
    integrations, license, log_level, messages, nodes, overview, partitions, retained, settings,
    shares, storage, topics,
};
use crate::http::error::ApiError;
use crate::{api_explorer, console};

/// The path of the OpenAPI document.
const OPENAPI_PATH: &str = "/v3/api-docs";

/// Allows scripts and styles only from this server, and forbids framing the console. This makes
/// HTML in a client ID or payload harmless, even if a page showed it by mistake.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; \
    img-src 'self' data:; connect-src 'self'; form-action 'self'; base-uri 'none'; \
    frame-ancestors 'none'";

pub(crate) fn router(api: Api) -> Router {
    let (router, mut document) = documented_routes().split_for_parts();
    add_required_fields(&mut document);
    let document: Arc<str> = Arc::from(document.to_json().unwrap_or_default());
    let document_route = get(document_reply).with_state(document);
    router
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

/// Adds the parts that OpenAPI requires and the handlers do not define: a description of every
/// response, and a unique id for every operation.
fn add_required_fields(document: &mut OpenApi) {
    for item in document.paths.paths.values_mut() {
        let operations = [&mut item.get, &mut item.post, &mut item.put, &mut item.delete];
        for operation in operations.into_iter().flatten() {
            let tag = operation.tags.iter().flatten().next().map(|tag| tag.replace(' ', "_"));
            let function = operation.operation_id.take();
            operation.operation_id = tag.zip(function).map(|(tag, name)| format!("{tag}_{name}"));
            for (code, response) in &mut operation.responses.responses {
                if let RefOr::T(response) = response
                    && response.description.is_empty()
                {
                    let reason = StatusCode::from_bytes(code.as_bytes()).ok();
                    let reason = reason.and_then(|status| status.canonical_reason());
                    response.description = reason.unwrap_or("Other").to_owned();
                }
            }
        }
    }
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
    OpenApiRouter::with_openapi(base_document())
        .merge(auth::routes())
        .merge(certificates::routes())
        .merge(credentials::routes())
        .merge(credential_import::routes())
        .merge(authentication_providers::routes())
        .merge(clients::routes())
        .merge(client_details::routes())
        .merge(retained::routes())
        .merge(shares::routes())
        .merge(blocked_clients::routes())
        .merge(dropped_messages::routes())
        .merge(license::routes())
        .merge(overview::routes())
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
}

fn base_document() -> OpenApi {
    let bearer = HttpBuilder::new().scheme(HttpAuthScheme::Bearer).bearer_format("JWT").build();
    let mut components = Components::new();
    components.add_security_scheme("bearer", SecurityScheme::Http(bearer));
    let info = InfoBuilder::new()
        .title("Sluice administration API")
        .version(env!("CARGO_PKG_VERSION"))
        .description(Some(
            "Paths and names are compatible with TBMQ where it has the same feature.",
        ));
    let requirement = SecurityRequirement::new("bearer", Vec::<String>::new());
    OpenApiBuilder::new()
        .info(info.build())
        .components(Some(components))
        .security(Some([requirement]))
        .build()
}

async fn document_reply(State(document): State<Arc<str>>) -> impl IntoResponse {
    ([(header::CONTENT_TYPE, "application/json")], document.to_string())
}
