//! Credentials of MQTT clients. Responses never contain a password, a hash or a key.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::Json;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use sluice_security::{
    AuthRules, Basic, Certificate, ClientType, Credential, CredentialDraft, CredentialKey,
    CredentialValue, Scram, ScramHash,
};
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::access::{Administrator, ClientAddress, JsonBody, QueryParams, Viewer};
use super::error::{ApiError, ErrorBody};
use super::page::{PageData, PageParams, Pager, SortKey, contains, is_listed};
use super::{Api, blocking};

pub(super) fn routes() -> OpenApiRouter<Arc<Api>> {
    OpenApiRouter::new()
        .routes(routes!(save, list))
        .routes(routes!(list_v2))
        .routes(routes!(totals))
        .routes(routes!(show, delete, change_password))
}

/// A credential in a request.
#[derive(Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct CredentialBody {
    /// The credential to change. Omit it to create a new one.
    id: Option<String>,
    name: String,
    /// `DEVICE` or `APPLICATION`.
    #[schema(value_type = String)]
    #[serde(default)]
    client_type: ClientType,
    /// `MQTT_BASIC`, `SCRAM` or `X_509`.
    #[serde(default = "default_credentials_type")]
    credentials_type: String,
    /// A JSON object. As in TBMQ, it can also be encoded as a string.
    ///
    /// - MQTT_BASIC: clientId, userName, password, authRules.
    /// - SCRAM: userName, password, algorithm (SHA-256 or SHA-512), authRules.
    /// - X_509: certCnPattern, certCnIsRegex, authRulesMapping.
    ///
    /// authRules contains pubAuthRulePatterns and subAuthRulePatterns: lists of regular expressions
    /// (omitted: everything is allowed; empty: nothing). It can also contain rules: a list of
    /// objects with action (allow or deny), operation (publish, subscribe or all) and filter.
    ///
    /// authRulesMapping maps keywords to authRules objects. A client gets the rules of the longest
    /// keyword that occurs in its certificate's common name.
    #[schema(value_type = Object)]
    credentials_value: Value,
}

fn default_credentials_type() -> String {
    "MQTT_BASIC".into()
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct BasicValue {
    client_id: Option<String>,
    user_name: Option<String>,
    password: Option<String>,
    auth_rules: Option<AuthRules>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct ScramValue {
    user_name: String,
    password: Option<String>,
    algorithm: String,
    auth_rules: Option<AuthRules>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct CertificateValue {
    cert_cn_pattern: String,
    #[serde(default)]
    cert_cn_is_regex: bool,
    #[serde(default)]
    auth_rules_mapping: BTreeMap<String, AuthRules>,
}

/// A credential in a response.
#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub(super) struct CredentialView {
    id: String,
    created_time: u64,
    name: String,
    #[schema(value_type = String)]
    client_type: ClientType,
    credentials_type: &'static str,
    /// What identifies the client: `username|…`, `client_id|…`, `mixed|…|…` (both), `scram|…` or
    /// `ssl|…` (the common name of a certificate).
    credentials_id: String,
    has_password: bool,
    /// A JSON object that is encoded as a string, as in TBMQ. It does not contain the password.
    credentials_value: String,
}

#[derive(Deserialize, IntoParams)]
#[serde(rename_all = "camelCase")]
#[into_params(parameter_in = Query)]
struct ByName {
    /// Only the credential with this name.
    name: Option<String>,
}

#[derive(Deserialize, IntoParams)]
#[serde(rename_all = "camelCase")]
#[into_params(parameter_in = Query)]
struct CredentialFilters {
    /// A substring of the name.
    name: Option<String>,
    /// A substring of the client ID.
    client_id: Option<String>,
    /// A substring of the user name.
    username: Option<String>,
    /// `DEVICE`, `APPLICATION`, or both, separated by a comma.
    client_type_list: Option<String>,
    /// `MQTT_BASIC`, `SCRAM`, `X_509`, separated by commas.
    credentials_type_list: Option<String>,
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct Totals {
    device_credentials_count: usize,
    application_credentials_count: usize,
    total_count: usize,
}

#[derive(Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct CredentialPasswordBody {
    current_password: Option<String>,
    new_password: String,
}

/// Parses `credentialsValue`, which is a JSON object or a string that contains one.
fn parse_value<T: serde::de::DeserializeOwned>(value: Value) -> Result<T, ApiError> {
    let invalid =
        |error: serde_json::Error| ApiError::invalid(format!("credentialsValue: {error}"));
    match value {
        Value::String(text) => serde_json::from_str(&text).map_err(invalid),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::Array(_) | Value::Object(_) => {
            serde_json::from_value(value).map_err(invalid)
        }
    }
}

impl CredentialBody {
    fn into_draft(self) -> Result<CredentialDraft, ApiError> {
        let value = self.credentials_value;
        let (value, password) = match self.credentials_type.as_str() {
            "MQTT_BASIC" => {
                let value: BasicValue = parse_value(value)?;
                let rules = value.auth_rules.unwrap_or_default();
                let basic = Basic::new(value.client_id, value.user_name, rules);
                (CredentialValue::Basic(basic), value.password)
            }
            "SCRAM" => {
                let value: ScramValue = parse_value(value)?;
                let hash = match value.algorithm.as_str() {
                    "SHA-256" | "SHA_256" => ScramHash::Sha256,
                    "SHA-512" | "SHA_512" => ScramHash::Sha512,
                    _ => return Err(ApiError::invalid("algorithm must be SHA-256 or SHA-512")),
                };
                let rules = value.auth_rules.unwrap_or_default();
                (CredentialValue::Scram(Scram::new(value.user_name, hash, rules)), value.password)
            }
            "X_509" => {
                let value: CertificateValue = parse_value(value)?;
                let certificate = Certificate {
                    cn: value.cert_cn_pattern,
                    is_expression: value.cert_cn_is_regex,
                    rules: value.auth_rules_mapping.into_iter().collect(),
                };
                (CredentialValue::Certificate(certificate), None)
            }
            _ => {
                let message = "credentialsType must be MQTT_BASIC, SCRAM or X_509";
                return Err(ApiError::invalid(message));
            }
        };
        let Self { id, name, client_type, .. } = self;
        Ok(CredentialDraft { id, name, client_type, value, password })
    }
}

impl From<&Credential> for CredentialView {
    fn from(credential: &Credential) -> Self {
        let (has_password, value) = match &credential.value {
            CredentialValue::Basic(basic) => {
                let value = json!({ "clientId": basic.client_id, "userName": basic.username,
                    "password": null, "authRules": basic.rules });
                (basic.password.is_some(), value)
            }
            CredentialValue::Scram(scram) => {
                let value = json!({ "userName": scram.username, "password": null,
                    "algorithm": scram.hash.name(), "authRules": scram.rules });
                (true, value)
            }
            CredentialValue::Certificate(certificate) => {
                let mapping: BTreeMap<_, _> = certificate.rules.iter().cloned().collect();
                let value = json!({ "certCnPattern": certificate.cn,
                    "certCnIsRegex": certificate.is_expression, "authRulesMapping": mapping });
                (false, value)
            }
        };
        Self {
            id: credential.id.to_string(),
            created_time: credential.created_ms,
            name: credential.name.clone(),
            client_type: credential.client_type,
            credentials_type: credentials_type(credential),
            credentials_id: credentials_id(&credential.key()),
            has_password,
            credentials_value: value.to_string(),
        }
    }
}

fn credentials_type(credential: &Credential) -> &'static str {
    match credential.value {
        CredentialValue::Basic(_) => "MQTT_BASIC",
        CredentialValue::Scram(_) => "SCRAM",
        CredentialValue::Certificate(_) => "X_509",
    }
}

fn credentials_id(key: &CredentialKey) -> String {
    match key {
        CredentialKey::ClientId(client_id) => format!("client_id|{client_id}"),
        CredentialKey::Username(username) => format!("username|{username}"),
        CredentialKey::Both { username, client_id } => format!("mixed|{username}|{client_id}"),
        CredentialKey::Scram(username, _) => format!("scram|{username}"),
        CredentialKey::Cn(cn) | CredentialKey::CnExpression(cn) => format!("ssl|{cn}"),
    }
}

/// Creates or changes a credential. If the password is omitted, it stays the same; an empty one
/// removes the password of an MQTT_BASIC credential. A SCRAM credential needs the password again if
/// its user name or algorithm changes. Changes to the credential's `name` or topic rules apply at
/// once, and its clients stay connected. Any other change disconnects them.
#[utoipa::path(post, path = "/api/mqtt/client/credentials", tag = "credentials",
    request_body = CredentialBody,
    responses((status = 200, body = CredentialView), (status = 400, body = ErrorBody),
        (status = 404, body = ErrorBody), (status = 409, body = ErrorBody)))]
async fn save(
    State(api): State<Arc<Api>>,
    administrator: Administrator,
    ClientAddress(address): ClientAddress,
    JsonBody(body): JsonBody<CredentialBody>,
) -> Result<Json<CredentialView>, ApiError> {
    let saved = api.security.save_credential(address, body.into_draft()?).await?;
    administrator.log_change("credential saved", &saved.name);
    Ok(Json((&*saved).into()))
}

/// Lists credentials. With `name`, returns the credential with this name.
#[utoipa::path(get, path = "/api/mqtt/client/credentials", tag = "credentials",
    params(PageParams, ByName),
    responses((status = 200, body = PageData<CredentialView>), (status = 404, body = ErrorBody)))]
async fn list(
    State(api): State<Arc<Api>>,
    _: Viewer,
    QueryParams(paging): QueryParams<PageParams>,
    QueryParams(query): QueryParams<ByName>,
) -> Result<Response, ApiError> {
    Ok(match query.name {
        Some(name) => {
            let found = api.security.credential_by_name(&name);
            let found = found.ok_or_else(|| ApiError::not_found("credential"))?;
            Json(CredentialView::from(&*found)).into_response()
        }
        None => {
            let found = blocking(api, move |api| page(api, &paging, |_| true)).await??;
            Json(found).into_response()
        }
    })
}

/// Lists credentials that match all filters.
#[utoipa::path(get, path = "/api/v2/mqtt/client/credentials", tag = "credentials",
    params(PageParams, CredentialFilters),
    responses((status = 200, body = PageData<CredentialView>), (status = 400, body = ErrorBody)))]
async fn list_v2(
    State(api): State<Arc<Api>>,
    _: Viewer,
    QueryParams(paging): QueryParams<PageParams>,
    QueryParams(filters): QueryParams<CredentialFilters>,
) -> Result<Json<PageData<CredentialView>>, ApiError> {
    let search = move |api: &Api| page(api, &paging, |credential| filters.matches(credential));
    blocking(api, search).await?.map(Json)
}

impl CredentialFilters {
    fn matches(&self, credential: &Credential) -> bool {
        let (client_id, username) = match &credential.value {
            CredentialValue::Basic(basic) => {
                (basic.client_id.as_deref(), basic.username.as_deref())
            }
            CredentialValue::Scram(scram) => (None, Some(scram.username.as_str())),
            CredentialValue::Certificate(_) => (None, None),
        };
        contains(&credential.name, self.name.as_deref())
            && contains(client_id.unwrap_or_default(), self.client_id.as_deref())
            && contains(username.unwrap_or_default(), self.username.as_deref())
            && is_listed(self.client_type_list.as_deref(), credential.client_type.name())
            && is_listed(self.credentials_type_list.as_deref(), credentials_type(credential))
    }
}

fn page(
    api: &Api,
    paging: &PageParams,
    matches: impl Fn(&Credential) -> bool,
) -> Result<PageData<CredentialView>, ApiError> {
    let mut pager = Pager::<Arc<Credential>>::new(
        paging,
        &[
            ("createdTime", |credential| SortKey::Number(credential.created_ms)),
            ("name", |credential| SortKey::Text(credential.name.clone())),
            ("credentialsId", |credential| SortKey::Text(credentials_id(&credential.key()))),
        ],
    )?;
    for credential in api.security.credentials() {
        if pager.matches_search(&[&credential.name]) && matches(&credential) {
            pager.push(credential.id.to_string(), credential);
        }
    }
    Ok(pager.finish().map(|credential| (&*credential).into()))
}

/// Returns the number of credentials by client type.
#[utoipa::path(get, path = "/api/mqtt/client/credentials/info", tag = "credentials",
    responses((status = 200, body = Totals)))]
async fn totals(State(api): State<Arc<Api>>, _: Viewer) -> Result<Json<Totals>, ApiError> {
    blocking(api, |api| {
        let credentials = api.security.credentials();
        let devices = credentials
            .iter()
            .filter(|credential| credential.client_type == ClientType::Device)
            .count();
        Json(Totals {
            device_credentials_count: devices,
            application_credentials_count: credentials.len() - devices,
            total_count: credentials.len(),
        })
    })
    .await
}

/// Returns a credential.
#[utoipa::path(get, path = "/api/mqtt/client/credentials/{id}", tag = "credentials",
    params(("id" = String, Path)),
    responses((status = 200, body = CredentialView), (status = 404, body = ErrorBody)))]
async fn show(
    State(api): State<Arc<Api>>,
    _: Viewer,
    Path(id): Path<String>,
) -> Result<Json<CredentialView>, ApiError> {
    let found = api.security.credential(&id).ok_or_else(|| ApiError::not_found("credential"))?;
    Ok(Json((&*found).into()))
}

/// Deletes a credential. Clients that use it are disconnected with 0x87 (Not authorized).
#[utoipa::path(delete, path = "/api/mqtt/client/credentials/{id}", tag = "credentials",
    params(("id" = String, Path)),
    responses((status = 200), (status = 404, body = ErrorBody)))]
async fn delete(
    State(api): State<Arc<Api>>,
    administrator: Administrator,
    Path(id): Path<String>,
) -> Result<StatusCode, ApiError> {
    let found = api.security.credential(&id).ok_or_else(|| ApiError::not_found("credential"))?;
    api.security.delete_credential(&id).await?;
    administrator.log_change("credential deleted", &found.name);
    Ok(StatusCode::OK)
}

/// Changes the password of an MQTT_BASIC credential. If it has a password, `currentPassword` is
/// required. Clients that use the credential are disconnected with 0x87 (Not authorized).
#[utoipa::path(post, path = "/api/mqtt/client/credentials/{id}", tag = "credentials",
    params(("id" = String, Path)), request_body = CredentialPasswordBody,
    responses((status = 200, body = CredentialView), (status = 400, body = ErrorBody),
        (status = 404, body = ErrorBody)))]
async fn change_password(
    State(api): State<Arc<Api>>,
    administrator: Administrator,
    ClientAddress(address): ClientAddress,
    Path(id): Path<String>,
    JsonBody(body): JsonBody<CredentialPasswordBody>,
) -> Result<Json<CredentialView>, ApiError> {
    let current = body.current_password.as_deref();
    let new = &body.new_password;
    let changed = api.security.change_credential_password(address, &id, current, new).await?;
    administrator.log_change("credential password changed", &changed.name);
    Ok(Json((&*changed).into()))
}
