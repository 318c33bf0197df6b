//! Checks changes to the configuration without making them, for `sluice ctl diff` and `apply`.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use sluice_payloads::Schemas;
use sluice_rules::{Kind, checked_row};
use sluice_security::definition::parse_json;
use sluice_server::integrations::Integration;
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;

use super::access::{Administrator, ClientAddress, JsonBody, Scoped};
use super::handler::routes;
use super::integrations::IntegrationBody;
use super::payload_schemas::{SchemaBinding, SchemaSource};
use super::scope::Scope;
use super::state::{Api, blocking};
use super::tenants::TenantChange;
use super::{credentials, shares, tenants};
use crate::config::Dialect;
use crate::http::error::{ApiError, ErrorBody};

/// A request with more steps gets status 400.
const STEPS: usize = 200;
/// The secrets of integrations have no slow hash, so this slows down guessing.
const WRONG_SECRET_PAUSE: Duration = Duration::from_millis(100);

pub(super) fn routes() -> OpenApiRouter<Arc<Api>> {
    OpenApiRouter::new().routes(routes!(check))
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct DryRunBody {
    /// Up to 200.
    steps: Vec<DryRunStep>,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct DryRunStep {
    /// `tenants`, `credentials`, `schemas`, `bindings`, `groups`, `integrations`, or a kind of
    /// message rules.
    kind: String,
    /// The body of the request that saves it. A tenant that exists has only `quotas`.
    #[schema(value_type = Option<Value>)]
    save: Option<Value>,
    /// Instead of `save`: the ID of a group or an integration, or the name of a tenant.
    delete: Option<String>,
}

#[derive(Default, Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct DryRunResult {
    /// Why the step would be refused.
    error: Option<String>,
    /// The secrets that differ from the stored ones: `/password`, or JSON pointers into an integration.
    changed_secrets: Vec<String>,
    /// For a schema: `files` and `messageTypes`. For an integration: `configuration` and `hidden`.
    /// For a credential: `credentialsValue`.
    #[schema(value_type = Option<Object>)]
    saved: Option<Value>,
    /// How many waiting messages an integration's new condition would discard, as a sentence.
    discards: Option<String>,
}

/// Checks changes, and compares their secrets with the stored ones. It changes nothing, and connects
/// to no target. Returns a result for each step.
///
/// An integration is checked against the result of the earlier steps. Other references between objects
/// are not checked: a credential's tenant, two credentials for one client, and a binding's schema.
#[utoipa::path(post, path = "/api/dry-run", tag = "settings", request_body = DryRunBody,
    responses((status = 200, body = Vec<DryRunResult>), (status = 400, body = ErrorBody)))]
async fn check(
    State(api): State<Arc<Api>>,
    Scoped(administrator, scope): Scoped<Administrator>,
    ClientAddress(address): ClientAddress,
    JsonBody(DryRunBody { steps }): JsonBody<DryRunBody>,
) -> Result<Json<Vec<DryRunResult>>, ApiError> {
    if steps.len() > STEPS {
        return Err(ApiError::invalid(format!("expected at most {STEPS} steps")));
    }
    if !scope.is_whole() && steps.iter().any(|step| step.kind != "credentials") {
        let reason = "a tenant's administrator can check only credentials";
        return Err(ApiError::new(StatusCode::FORBIDDEN, reason));
    }
    // The answer tells whether a guessed secret is right.
    if !steps.is_empty() {
        administrator.log_read("configuration compared", "");
    }
    let _turn = scope.scan_turn().await;
    let mut run =
        DryRun { api: &api, scope: &scope, address, integrations: api.integrations.all() };
    let mut results = Vec::new();
    for DryRunStep { kind, save, delete } in steps {
        let result = match (save, delete) {
            (Some(body), None) => run.save(&kind, body).await,
            (None, Some(id)) => run.delete(&kind, &id).map(|()| DryRunResult::default()),
            _ => Err(ApiError::invalid("expected either save or delete")),
        };
        results.push(match result {
            Ok(result) => result,
            Err(error) => DryRunResult { error: Some(error.into_mistake()?), ..Default::default() },
        });
    }
    Ok(Json(results))
}

struct DryRun<'a> {
    api: &'a Arc<Api>,
    scope: &'a Scope,
    address: Option<IpAddr>,
    /// As they would be after the steps so far.
    integrations: Vec<Integration>,
}

fn parse<T: DeserializeOwned>(body: &Value) -> Result<T, ApiError> {
    parse_json(body.to_string().as_bytes()).map_err(ApiError::invalid)
}

impl DryRun<'_> {
    async fn save(&mut self, kind: &str, body: Value) -> Result<DryRunResult, ApiError> {
        let (api, mut result) = (self.api, DryRunResult::default());
        match kind {
            "tenants" if body.get("name").is_none() => parse::<TenantChange>(&body).map(drop)?,
            "tenants" => tenants::check_new(api, parse(&body)?).await.map(drop)?,
            "credentials" => {
                let draft = credentials::draft(api, self.scope, &body)?;
                let editor = &api.security.credential_editor;
                let (value, differs) = editor.dry_run(self.address, draft).await?;
                let value = credentials::value_json(api, &value).to_string();
                result.saved = Some(json!({ "credentialsValue": value }));
                result.changed_secrets.extend(differs.then(|| "/password".to_owned()));
            }
            "schemas" => {
                let SchemaSource { name, files } = parse(&body)?;
                let (files, types) = Schemas::check_schema(&name, files).await?;
                result.saved = Some(json!({ "files": files, "messageTypes": types }));
            }
            "bindings" => Schemas::check_filter(&parse::<SchemaBinding>(&body)?.topic_filter)?,
            "groups" => {
                let draft = shares::parse_draft(&parse::<Map<_, _>>(&body)?)?;
                api.sessions.shares().check_save(&draft)?;
            }
            "integrations" => return self.save_integration(parse(&body)?).await,
            _ => {
                let kind = Kind::named(kind).ok_or_else(|| ApiError::invalid("unknown kind"))?;
                let Value::Array(list) = body else {
                    return Err(ApiError::invalid("expected a list of rules"));
                };
                let checked = blocking(Arc::clone(api), move |_| checked_row(kind, list)).await?;
                checked.map_err(|error| ApiError::invalid(error.to_string()))?;
            }
        }
        Ok(result)
    }

    async fn save_integration(&mut self, body: IntegrationBody) -> Result<DryRunResult, ApiError> {
        let draft = body.into_draft(self.api, Dialect::Sluice);
        let is_new = draft.id.is_none();
        let (new, secrets) = self.api.integrations.dry_run(draft.clone(), &self.integrations)?;
        let discards = self.api.integrations.discards(&draft).await;
        let hidden = Vec::from_iter(secrets.iter().map(|(pointer, _)| pointer));
        let saved = json!({ "configuration": new.configuration, "hidden": hidden });
        let changed = secrets.iter().filter(|(_, differs)| *differs);
        let changed_secrets =
            Vec::from_iter(changed.map(|(pointer, _)| format!("/configuration{pointer}")));
        if !is_new && !changed_secrets.is_empty() {
            tokio::time::sleep(WRONG_SECRET_PAUSE).await;
        }
        self.integrations.retain(|old| old.id != new.id);
        self.integrations.push(new);
        Ok(DryRunResult { error: None, changed_secrets, saved: Some(saved), discards })
    }

    fn delete(&mut self, kind: &str, id: &str) -> Result<(), ApiError> {
        match kind {
            "groups" => self.api.sessions.shares().check_delete(id)?,
            "integrations" => self.integrations.retain(|old| old.id != id),
            _ => {}
        }
        Ok(())
    }
}
