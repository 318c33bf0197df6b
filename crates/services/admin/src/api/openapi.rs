//! The parts of the OpenAPI document that the handlers do not describe.

use axum::http::StatusCode;
use utoipa::openapi::path::Operation;
use utoipa::openapi::security::{HttpAuthScheme, HttpBuilder, SecurityScheme};
use utoipa::openapi::{
    Components, Content, InfoBuilder, OpenApi, OpenApiBuilder, Ref, RefOr, ResponseBuilder,
    SecurityRequirement,
};

pub(super) fn base_document() -> OpenApi {
    let bearer =
        HttpBuilder::new().scheme(HttpAuthScheme::Bearer).bearer_format("JWT or API key").build();
    let mut components = Components::new();
    components.add_security_scheme("bearer", SecurityScheme::Http(bearer));
    let info = InfoBuilder::new()
        .title("Sluice administration API")
        .version(env!("CARGO_PKG_VERSION"))
        .description(Some(
            "Paths and names are compatible with TBMQ where it has the same feature. This \
             document describes the dialect `sluice`, which the header `X-Api-Dialect` can select.",
        ));
    let requirement = SecurityRequirement::new("bearer", Vec::<String>::new());
    OpenApiBuilder::new()
        .info(info.build())
        .components(Some(components))
        .security(Some([requirement]))
        .build()
}

/// Adds the errors that all operations share, and the parts that OpenAPI requires: a description of
/// every response, and a unique ID for every operation.
pub(super) fn complete(document: &mut OpenApi) {
    for item in document.paths.paths.values_mut() {
        let operations = [&mut item.get, &mut item.post, &mut item.put, &mut item.delete];
        for operation in operations.into_iter().flatten() {
            let tag = operation.tags.iter().flatten().next().map(|tag| tag.replace(' ', "_"));
            let function = operation.operation_id.take();
            operation.operation_id = tag.zip(function).map(|(tag, name)| format!("{tag}_{name}"));
            add_shared_errors(operation);
            describe_responses(operation);
        }
    }
}

/// These come from the extractors in `access`, and from storage.
fn add_shared_errors(operation: &mut Operation) {
    let needs_login = operation.security.is_none();
    let has_body = operation.request_body.is_some();
    let has_parameters = operation.parameters.as_ref().is_some_and(|list| !list.is_empty());
    for (status, can_occur) in [
        (StatusCode::BAD_REQUEST, has_body || has_parameters),
        (StatusCode::UNAUTHORIZED, needs_login),
        (StatusCode::FORBIDDEN, needs_login),
        (StatusCode::PAYLOAD_TOO_LARGE, has_body),
        (StatusCode::UNSUPPORTED_MEDIA_TYPE, has_body),
        (StatusCode::UNPROCESSABLE_ENTITY, has_body),
        (StatusCode::SERVICE_UNAVAILABLE, true),
    ] {
        if can_occur {
            let body = Content::new(Some(Ref::from_schema_name("ErrorBody")));
            let response = ResponseBuilder::new().content("application/json", body).build();
            let responses = &mut operation.responses.responses;
            responses.entry(status.as_str().to_owned()).or_insert(RefOr::T(response));
        }
    }
}

fn describe_responses(operation: &mut Operation) {
    for (code, response) in &mut operation.responses.responses {
        if let RefOr::T(response) = response
            && response.description.is_empty()
        {
            let status = StatusCode::from_bytes(code.as_bytes()).ok();
            let reason = status.and_then(|status| status.canonical_reason());
            response.description = reason.unwrap_or("Other").to_owned();
        }
    }
}
