//! Counts the clients that a change would disconnect.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use serde::{Deserialize, Serialize};
use sluice_security::{AuthRules, Block, ClientSelector};
use sluice_session::ClientCount;
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;

use super::access::{Administrator, JsonBody, Scoped};
use super::blocked_clients::BlockBody;
use super::handler::routes;
use super::scope::Scope;
use super::state::Api;
use crate::http::error::{ApiError, ErrorBody};

pub(super) fn routes() -> OpenApiRouter<Arc<Api>> {
    OpenApiRouter::new().routes(routes!(count_affected))
}

/// Selects the clients that meet any of these conditions.
#[derive(Default, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
struct SelectorBody {
    /// The client has logged in with a credential of one of these names.
    credentials: Vec<String>,
    /// Limits `credentials` to the clients that these new rules would disconnect, because their names
    /// would make the rules too large.
    #[schema(value_type = Option<Object>)]
    auth_rules: Option<AuthRules>,
    /// One of these authentication providers has accepted the client.
    providers: Vec<String>,
    /// This block would apply to the client.
    block: Option<BlockBody>,
    /// No provider has checked the client.
    anonymous: bool,
    /// Counts only this tenant's clients, and makes `credentials` mean its credentials. Default:
    /// the caller's tenant.
    tenant: Option<String>,
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct AffectedBody {
    clients: u64,
    /// The nodes that did not answer. Their clients are not counted.
    silent_nodes: Vec<String>,
}

/// Counts the connected clients, on all nodes, that a change of a credential, a provider or the
/// block list would affect. Changes nothing.
#[utoipa::path(post, path = "/api/affected-clients", tag = "sessions", request_body = SelectorBody,
    responses((status = 200, body = AffectedBody), (status = 400, body = ErrorBody)))]
async fn count_affected(
    State(api): State<Arc<Api>>,
    Scoped(_, scope): Scoped<Administrator>,
    JsonBody(body): JsonBody<SelectorBody>,
) -> Result<Json<AffectedBody>, ApiError> {
    if body.block.is_some() && !scope.is_whole() {
        return Err(ApiError::invalid("block: only the operator can block clients"));
    }
    let selector = ClientSelector {
        tenant: scope.select_name(body.tenant.as_deref())?.map(str::to_owned),
        credentials: body.credentials.into_iter().collect(),
        rules: body.auth_rules,
        providers: body.providers,
        block: body.block.map(Block::from),
        anonymous: body.anonymous,
    };
    let check = move |_: &Api, _: &Scope| selector.invalid_reason().map_or(Ok(selector), Err);
    let selector = scope.blocking(Arc::clone(&api), check).await?.map_err(ApiError::invalid)?;
    let ClientCount { clients, silent_nodes } = api.sessions.inspector().count(selector).await;
    Ok(Json(AffectedBody { clients, silent_nodes }))
}
