//! Tests the login database, and shows the rows that decide about a client.

use std::net::IpAddr;
use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use sluice_mqtt::{TopicFilter, check_topic_name};
use sluice_security::definition::parse_json;
use sluice_security::{
    AccessQuery, DatabaseAnswer, DatabaseTrial, Operation, TrialClient, Verdict,
};
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;

use super::access::{Administrator, JsonBody};
use super::access_check::{CheckReply, CheckedOperation};
use super::handler::routes;
use super::state::Api;
use crate::http::error::{ApiError, ErrorBody};

pub(super) fn routes() -> OpenApiRouter<Arc<Api>> {
    OpenApiRouter::new().routes(routes!(test_database))
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct DatabaseTestBody {
    /// The fields are described in docs/database-logins.md. A secret that is null has its stored
    /// value, unless the server is another one. Default: the current configuration.
    #[schema(value_type = Option<Object>)]
    configuration: Option<Map<String, Value>>,
    /// Without it, only the connection and the queries are tested.
    client: Option<DatabaseTestClient>,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct DatabaseTestClient {
    client_id: String,
    username: Option<String>,
    /// If it is omitted, it is not checked.
    password: Option<String>,
    #[schema(value_type = Option<String>)]
    address: Option<IpAddr>,
    /// The common name of the client's certificate.
    common_name: Option<String>,
    /// Default: `PUBLISH`.
    operation: Option<CheckedOperation>,
    /// A topic, or a filter for `SUBSCRIBE`.
    topic: Option<String>,
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "UPPERCASE")]
enum DatabaseTestResult {
    Available,
    Unavailable,
    Accepted,
    Refused,
    Unknown,
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct DatabaseTestReply {
    result: DatabaseTestResult,
    explanation: String,
    /// The row that the login query has returned, without the hash and the salt.
    #[schema(value_type = Option<Object>)]
    login_row: Option<Map<String, Value>>,
    superuser: bool,
    /// The decision about the topic, if the client is accepted.
    access: Option<CheckReply>,
    /// Malformed rules, and what became of them.
    warnings: Vec<String>,
}

impl DatabaseTestReply {
    fn new(result: DatabaseTestResult, explanation: impl Into<String>) -> Self {
        let explanation = explanation.into();
        Self {
            result,
            explanation,
            login_row: None,
            superuser: false,
            access: None,
            warnings: vec![],
        }
    }
}

/// Asks the login database about a client, and returns the rows that decide about its login and a
/// topic. The provider need not be enabled, and nothing is saved. Unlike `/api/access-check`, this
/// ignores other providers, blocks and rewrites.
#[utoipa::path(post, path = "/api/mqtt/auth/provider/database/test", tag = "providers",
    request_body = DatabaseTestBody,
    responses((status = 200, body = DatabaseTestReply), (status = 400, body = ErrorBody)))]
async fn test_database(
    State(api): State<Arc<Api>>,
    by: Administrator,
    JsonBody(body): JsonBody<Value>,
) -> Result<Json<DatabaseTestReply>, ApiError> {
    // Unlike the errors of `JsonBody`, these never quote a value.
    let DatabaseTestBody { mut configuration, client } =
        parse_json(body.to_string().as_bytes()).map_err(ApiError::invalid)?;
    if let Some(fields) = &mut configuration {
        fields.remove("type");
    }
    let configuration = configuration.filter(|fields| !fields.is_empty()).map(Value::from);
    let trial = api.security.database_trials.begin(configuration).await?;
    let name = client.as_ref().map_or("", |it| it.username.as_deref().unwrap_or(&it.client_id));
    by.log_change("login database tested", name);
    if let Some(client) = client {
        return client.test(&trial).await.map(Json);
    }
    Ok(Json(match trial.check_connection().await {
        Ok(()) => DatabaseTestReply::new(DatabaseTestResult::Available, "the queries work"),
        Err(error) => DatabaseTestReply::new(DatabaseTestResult::Unavailable, error),
    }))
}

impl DatabaseTestClient {
    async fn test(&self, trial: &DatabaseTrial<'_>) -> Result<DatabaseTestReply, ApiError> {
        let client = TrialClient {
            client_id: &self.client_id,
            username: self.username.as_deref(),
            password: self.password.as_deref(),
            address: self.address,
            common_name: self.common_name.as_deref(),
        };
        let answer = trial.look_up(client).await?;
        let access = self.topic.as_deref().map(|topic| self.access(&answer, topic));
        let access = access.transpose().map_err(ApiError::invalid)?;
        let (result, explanation) = match answer.verdict {
            Verdict::Accepted(_) if self.password.is_some() => {
                (DatabaseTestResult::Accepted, "the password is right".into())
            }
            Verdict::Accepted(_) => {
                (DatabaseTestResult::Accepted, "the password was not checked".into())
            }
            Verdict::Refused(reason) => (DatabaseTestResult::Refused, reason),
            Verdict::Unknown(reason) => (DatabaseTestResult::Unknown, reason),
            Verdict::Unavailable(reason) => (DatabaseTestResult::Unavailable, reason),
        };
        Ok(DatabaseTestReply {
            access: access.filter(|_| matches!(result, DatabaseTestResult::Accepted)),
            result,
            explanation,
            login_row: answer.login_row,
            superuser: answer.is_superuser,
            warnings: answer.warnings,
        })
    }

    fn access(&self, answer: &DatabaseAnswer, topic: &str) -> Result<CheckReply, String> {
        let operation = self.operation.map_or(Operation::Publish, Operation::from);
        if operation == Operation::Publish {
            check_topic_name(topic).map_err(|error| format!("topic {error}"))?;
        }
        let filter = TopicFilter::new(topic).map_err(|error| format!("topic {error}"))?;
        let (client_id, username) = (self.client_id.as_str(), self.username.as_deref());
        let (common_name, topic) = (self.common_name.as_deref(), filter.plain());
        let query = AccessQuery {
            client_id,
            username,
            common_name,
            address: None,
            operation,
            topic,
            database: &[],
        };
        answer.explain(&query).map(CheckReply::from)
    }
}
