//! Protobuf schemas, and the topics whose payloads they describe.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::Json;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use serde::{Deserialize, Serialize};
use sluice_payloads::{Binding, SchemaError};
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::router::OpenApiRouter;

use super::access::{Administrator, JsonBody, QueryParams, Viewer};
use super::handler::routes;
use super::state::{Api, blocking};
use crate::http::error::{ApiError, ErrorBody};

pub(super) fn routes() -> OpenApiRouter<Arc<Api>> {
    OpenApiRouter::new()
        .routes(routes!(list, upload))
        .routes(routes!(show, delete))
        .routes(routes!(bind, unbind))
}

#[derive(Serialize, ToSchema)]
struct SchemaList {
    schemas: Vec<SchemaSummary>,
    bindings: Vec<SchemaBinding>,
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct SchemaSummary {
    name: String,
    file_names: Vec<String>,
    message_types: Vec<String>,
}

#[derive(Deserialize, Serialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct SchemaSource {
    pub(super) name: String,
    /// The text of each `.proto` file, by its name. Up to 64 files. Above 256 KiB in all, they are
    /// stored without comments and indentation, and must then fit that size.
    pub(super) files: BTreeMap<String, String>,
}

#[derive(Deserialize, Serialize, ToSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct SchemaBinding {
    /// If several filters match a topic, the most specific one applies.
    pub(super) topic_filter: String,
    schema: String,
    /// With its package, such as `plant.Reading`.
    message_type: String,
}

#[derive(Deserialize, IntoParams)]
#[serde(rename_all = "camelCase")]
#[into_params(parameter_in = Query)]
struct BindingParams {
    topic_filter: String,
}

impl From<SchemaError> for ApiError {
    fn from(error: SchemaError) -> Self {
        let status = match error {
            SchemaError::Invalid(_) => StatusCode::BAD_REQUEST,
            SchemaError::NotFound(_) => StatusCode::NOT_FOUND,
            SchemaError::InUse { .. } => StatusCode::CONFLICT,
            SchemaError::NotConfirmed => StatusCode::SERVICE_UNAVAILABLE,
        };
        Self::new(status, error.to_string())
    }
}

/// Lists the Protobuf schemas and their bindings. Sparkplug B needs neither.
#[utoipa::path(get, path = "/api/schemas", tag = "schemas",
    responses((status = 200, body = SchemaList)))]
async fn list(State(api): State<Arc<Api>>, _: Viewer) -> Result<Json<SchemaList>, ApiError> {
    let list = blocking(api, |api| {
        let store = api.payloads.schemas();
        let schemas = store.all().into_iter().map(|(name, schema)| SchemaSummary {
            name,
            file_names: schema.files().keys().cloned().collect(),
            message_types: schema.message_types().unwrap_or_default(),
        });
        let bindings = store.bindings().into_iter().map(|(topic_filter, binding)| {
            let Binding { schema, message_type } = Arc::unwrap_or_clone(binding);
            SchemaBinding { topic_filter, schema, message_type }
        });
        SchemaList { schemas: schemas.collect(), bindings: bindings.collect() }
    });
    Ok(Json(list.await?))
}

/// Adds a schema, or replaces all files of the schema with this name.
#[utoipa::path(post, path = "/api/schemas", tag = "schemas", request_body = SchemaSource,
    responses((status = 200, body = SchemaSummary),
        (status = 409, description = "The files lack a type that is bound", body = ErrorBody)))]
async fn upload(
    State(api): State<Arc<Api>>,
    administrator: Administrator,
    JsonBody(SchemaSource { name, files }): JsonBody<SchemaSource>,
) -> Result<Json<SchemaSummary>, ApiError> {
    let file_names = files.keys().cloned().collect();
    let message_types = api.payloads.schemas().save(&name, files).await?;
    administrator.log_change("schema saved", &name);
    Ok(Json(SchemaSummary { name, file_names, message_types }))
}

/// Returns the files of a schema.
#[utoipa::path(get, path = "/api/schemas/{name}", tag = "schemas", params(("name" = String, Path)),
    responses((status = 200, body = SchemaSource), (status = 404, body = ErrorBody)))]
async fn show(
    State(api): State<Arc<Api>>,
    _: Viewer,
    Path(name): Path<String>,
) -> Result<Json<SchemaSource>, ApiError> {
    let files = api.payloads.schemas().get(&name)?.files().clone();
    Ok(Json(SchemaSource { name, files }))
}

/// Deletes a schema.
#[utoipa::path(delete, path = "/api/schemas/{name}", tag = "schemas",
    params(("name" = String, Path)),
    responses((status = 200), (status = 404, body = ErrorBody),
        (status = 409, description = "One of its types is bound", body = ErrorBody)))]
async fn delete(
    State(api): State<Arc<Api>>,
    administrator: Administrator,
    Path(name): Path<String>,
) -> Result<StatusCode, ApiError> {
    api.payloads.schemas().delete(&name).await?;
    administrator.log_change("schema deleted", &name);
    Ok(StatusCode::OK)
}

/// Binds a message type to a topic filter, in place of its previous type. This also applies to past
/// messages. Subscribers still receive the original bytes.
#[utoipa::path(post, path = "/api/schema-bindings", tag = "schemas", request_body = SchemaBinding,
    responses((status = 200, body = SchemaBinding), (status = 404, body = ErrorBody)))]
async fn bind(
    State(api): State<Arc<Api>>,
    administrator: Administrator,
    JsonBody(body): JsonBody<SchemaBinding>,
) -> Result<Json<SchemaBinding>, ApiError> {
    let SchemaBinding { topic_filter, schema, message_type } = &body;
    let binding = Binding { schema: schema.clone(), message_type: message_type.clone() };
    api.payloads.schemas().bind(topic_filter, binding).await?;
    administrator.log_change("schema bound", &format!("{topic_filter}: {schema}, {message_type}"));
    Ok(Json(body))
}

/// Removes the binding of a topic filter.
#[utoipa::path(delete, path = "/api/schema-bindings", tag = "schemas", params(BindingParams),
    responses((status = 200), (status = 404, body = ErrorBody)))]
async fn unbind(
    State(api): State<Arc<Api>>,
    administrator: Administrator,
    QueryParams(BindingParams { topic_filter }): QueryParams<BindingParams>,
) -> Result<StatusCode, ApiError> {
    api.payloads.schemas().unbind(&topic_filter).await?;
    administrator.log_change("schema unbound", &topic_filter);
    Ok(StatusCode::OK)
}
