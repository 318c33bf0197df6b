//! Credentials of MQTT clients. Responses never contain a password, a hash or a key.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::{Extension, Json};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use sluice_security::{
    ClientType, Credential, CredentialDraft, CredentialKey, CredentialValue, OpenAccess, Tenancy,
};
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::router::OpenApiRouter;

use super::access::{Administrator, ClientAddress, QueryParams, Scoped};
use super::credential_body::CredentialBody;
use super::grant_body::GrantBody;
use super::handler::routes;
use super::page::{PageData, PageParams, Pager, SortKey, contains, is_listed};
use super::scope::{Scope, existing_tenant};
use super::state::Api;
use super::tbmq;
use crate::config::Dialect;
use crate::http::error::{ApiError, ErrorBody};

pub(super) fn routes() -> OpenApiRouter<Arc<Api>> {
    OpenApiRouter::new()
        .routes(routes!(save, list))
        .routes(routes!(list_v2))
        .routes(routes!(totals))
        .routes(routes!(show, delete, change_password))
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
    /// The credential is valid only on listeners with this realm. Omitted if it has none.
    #[serde(skip_serializing_if = "Option::is_none")]
    realm: Option<String>,
    /// Omitted if it has none.
    #[serde(skip_serializing_if = "Option::is_none")]
    tenant: Option<String>,
    /// For a tenant's credential: it works only if the listener, the certificate, the host name or the
    /// user name (`acme:alice`) names the tenant.
    #[serde(skip_serializing_if = "Option::is_none")]
    needs_named_tenant: Option<bool>,
    /// The tenant, and not the operator, has created it. Omitted if false.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    #[schema(required = false)]
    self_service: bool,
    credentials_type: &'static str,
    /// What identifies the client: `username|…`, `client_id|…`, `mixed|…|…` (both), `scram|…` or
    /// `ssl|…` (the common name of a certificate).
    credentials_id: String,
    has_password: bool,
    /// What its clients can do without restriction: `connect with any password`,
    /// `publish to all topics` or `subscribe to all topics`.
    open_access: Vec<&'static str>,
    /// A JSON object that is encoded as a string, as in TBMQ. It does not contain the password.
    credentials_value: String,
    /// For MQTT_BASIC, `mqttBasicPasswordIsSet` repeats `hasPassword`, as in TBMQ.
    #[schema(value_type = Option<Object>)]
    additional_info: Option<Value>,
}

#[derive(Deserialize, IntoParams)]
#[serde(rename_all = "camelCase")]
#[into_params(parameter_in = Query)]
struct ByName {
    /// Only the credential with this name.
    name: Option<String>,
    /// Only the credentials of this tenant. Without it, `name` finds none of another tenant.
    tenant: Option<String>,
}

#[derive(Deserialize, IntoParams)]
#[serde(rename_all = "camelCase")]
#[into_params(parameter_in = Query)]
struct CredentialFilters {
    /// Only the credentials of this tenant.
    tenant: Option<String>,
    /// A substring of the name.
    name: Option<String>,
    /// A substring of the client ID.
    client_id: Option<String>,
    /// A substring of the user name.
    username: Option<String>,
    /// A substring of `certCnPattern`.
    certificate_cn: Option<String>,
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

impl CredentialView {
    fn new(api: &Api, credential: &Credential, dialect: Dialect) -> Self {
        let mut value = value_json(api, &credential.value);
        let has_password = match &credential.value {
            CredentialValue::Basic(basic) => basic.password.is_some(),
            CredentialValue::Scram(_) => true,
            CredentialValue::Certificate(_) => false,
        };
        if dialect == Dialect::Tbmq {
            tbmq::write_credential_value(&mut value);
        }
        let is_basic = matches!(credential.value, CredentialValue::Basic(_));
        Self {
            id: credential.id.to_string(),
            created_time: credential.created_ms,
            name: credential.name.clone(),
            client_type: credential.client_type,
            realm: Some(credential.realm.clone()).filter(|realm| !realm.is_empty()),
            tenant: credential.tenant().map(str::to_owned),
            needs_named_tenant: credential.tenant().map(|_| credential.needs_named_tenant()),
            self_service: credential.tenancy.as_ref().is_some_and(|it| it.is_self_service),
            credentials_type: credentials_type(credential),
            credentials_id: credentials_id(&credential.key()),
            has_password,
            open_access: api
                .security
                .credential_editor
                .open_access(credential)
                .map(OpenAccess::text)
                .collect(),
            credentials_value: value.to_string(),
            additional_info: is_basic.then(|| json!({ "mqttBasicPasswordIsSet": has_password })),
        }
    }
}

/// The `credentialsValue` of a response.
pub(super) fn value_json(api: &Api, value: &CredentialValue) -> Value {
    match api.security.credential_editor.written_out(value) {
        CredentialValue::Basic(basic) => json!({ "clientId": basic.client_id,
            "userName": basic.username, "password": null, "authRules": basic.rules }),
        CredentialValue::Scram(scram) => json!({ "userName": scram.username, "password": null,
            "algorithm": scram.hash.name(), "authRules": scram.rules }),
        CredentialValue::Certificate(certificate) => json!({ "certCnPattern": certificate.cn,
            "certCnIsRegex": certificate.is_expression,
            "authRulesMapping": BTreeMap::from_iter(certificate.rules) }),
    }
}

fn credentials_type(credential: &Credential) -> &'static str {
    match credential.value {
        CredentialValue::Basic(_) => "MQTT_BASIC",
        CredentialValue::Scram(_) => "SCRAM",
        CredentialValue::Certificate(_) => "X_509",
    }
}

pub(super) fn credentials_id(key: &CredentialKey) -> String {
    match key {
        CredentialKey::ClientId(client_id) => format!("client_id|{client_id}"),
        CredentialKey::Username(username) => format!("username|{username}"),
        CredentialKey::Both { username, client_id } => format!("mixed|{username}|{client_id}"),
        CredentialKey::Scram(username, _) => format!("scram|{username}"),
        CredentialKey::Cn(cn) | CredentialKey::CnExpression(cn) => format!("ssl|{cn}"),
    }
}

/// The tenant for which a request acts. `named` is its field `tenant`.
pub(super) fn tenancy(scope: &Scope, named: Option<&str>) -> Result<Option<Tenancy>, ApiError> {
    // An unset variable in a script must not reach the credentials outside all tenants.
    if named == Some("") {
        return Err(ApiError::invalid("tenant must not be empty"));
    }
    let is_self_service = scope.tenant().is_some();
    Ok(scope
        .select_name(named)?
        .map(|name| Tenancy { is_self_service, ..Tenancy::by_operator(name.into()) }))
}

fn find(api: &Api, scope: &Scope, id: &str) -> Result<Arc<Credential>, ApiError> {
    let found = api.security.credentials.get(id).filter(|found| scope.includes(found.tenant()));
    found.ok_or_else(|| ApiError::not_found("credential"))
}

pub(super) fn draft(api: &Api, scope: &Scope, body: &Value) -> Result<CredentialDraft, ApiError> {
    let mut draft = CredentialBody::parse(body).map_err(ApiError::invalid)?;
    let is_name_taken = draft.tenancy.as_ref().is_some_and(|it| it.is_name_taken);
    draft.tenancy = tenancy(scope, draft.tenancy.as_ref().map(|it| it.tenant.as_str()))?
        .map(|tenancy| Tenancy { is_name_taken, ..tenancy });
    if let Some(id) = &draft.id {
        find(api, scope, id)?;
    }
    Ok(draft)
}

fn visible(api: &Api, tenant: Option<&str>) -> Vec<Arc<Credential>> {
    if tenant.is_some() {
        api.security.credentials.all_of(tenant)
    } else {
        api.security.credentials.all()
    }
}

fn audit_name(credential: &Credential) -> String {
    let name = &credential.name;
    credential.tenant().map_or_else(|| name.clone(), |tenant| format!("{name} (tenant {tenant})"))
}

/// Creates or changes a credential. If the password is omitted, it stays the same; an empty one
/// with `hasPassword: false` removes the password of an MQTT_BASIC credential. A SCRAM credential needs the password again if
/// its user name or algorithm changes. Changes to the credential's `name` or topic rules apply at
/// once, and its clients stay connected. Any other change disconnects them.
#[utoipa::path(post, path = "/api/mqtt/client/credentials", tag = "credentials",
    request_body = CredentialBody,
    responses((status = 200, body = CredentialView), (status = 400, body = ErrorBody),
        (status = 404, body = ErrorBody), (status = 409, body = ErrorBody)))]
async fn save(
    State(api): State<Arc<Api>>,
    Extension(dialect): Extension<Dialect>,
    Scoped(administrator, scope): Scoped<Administrator>,
    ClientAddress(address): ClientAddress,
    GrantBody(mut body, _): GrantBody<Value, CredentialBody>,
) -> Result<Json<CredentialView>, ApiError> {
    if dialect == Dialect::Tbmq {
        tbmq::read_credential(&mut body).map_err(ApiError::invalid)?;
    }
    let saved = api.security.credential_editor.save(address, draft(&api, &scope, &body)?).await?;
    administrator.log_change("credential saved", &audit_name(&saved));
    Ok(Json(CredentialView::new(&api, &saved, dialect)))
}

#[derive(Serialize, ToSchema)]
#[serde(untagged)]
enum CredentialReply {
    Page(PageData<CredentialView>),
    One(Box<CredentialView>),
}

/// Lists credentials. With `name`, returns the credential with this name.
#[utoipa::path(get, path = "/api/mqtt/client/credentials", tag = "credentials",
    params(PageParams, ByName),
    responses((status = 200, body = CredentialReply), (status = 404, body = ErrorBody)))]
async fn list(
    State(api): State<Arc<Api>>,
    Extension(dialect): Extension<Dialect>,
    scope: Scope,
    QueryParams(paging): QueryParams<PageParams>,
    QueryParams(query): QueryParams<ByName>,
) -> Result<Json<CredentialReply>, ApiError> {
    let tenant = tenancy(&scope, query.tenant.as_deref())?.map(|it| it.tenant);
    Ok(match query.name {
        Some(name) => {
            let found = api.security.credentials.find_by_name(tenant.as_deref(), &name);
            let found = found.ok_or_else(|| ApiError::not_found("credential"))?;
            Json(CredentialReply::One(Box::new(CredentialView::new(&api, &found, dialect))))
        }
        None => {
            let list = move |api: &Api, _: &Scope| {
                page(api, tenant.as_deref(), &paging, dialect, |_| true)
            };
            let found = scope.blocking(api, list).await??;
            Json(CredentialReply::Page(found))
        }
    })
}

/// Lists credentials that match all filters.
#[utoipa::path(get, path = "/api/v2/mqtt/client/credentials", tag = "credentials",
    params(PageParams, CredentialFilters),
    responses((status = 200, body = PageData<CredentialView>), (status = 400, body = ErrorBody)))]
async fn list_v2(
    State(api): State<Arc<Api>>,
    Extension(dialect): Extension<Dialect>,
    scope: Scope,
    QueryParams(paging): QueryParams<PageParams>,
    QueryParams(filters): QueryParams<CredentialFilters>,
) -> Result<Json<PageData<CredentialView>>, ApiError> {
    let search = move |api: &Api, scope: &Scope| {
        let tenant = scope.select_name(filters.tenant.as_deref())?;
        page(api, tenant, &paging, dialect, |credential| filters.matches(credential))
    };
    scope.blocking(api, search).await?.map(Json)
}

impl CredentialFilters {
    fn matches(&self, credential: &Credential) -> bool {
        let (client_id, username, cn) = match &credential.value {
            CredentialValue::Basic(basic) => {
                (basic.client_id.as_deref(), basic.username.as_deref(), "")
            }
            CredentialValue::Scram(scram) => (None, Some(scram.username.as_str()), ""),
            CredentialValue::Certificate(certificate) => (None, None, certificate.cn.as_str()),
        };
        contains(&credential.name, self.name.as_deref())
            && contains(client_id.unwrap_or_default(), self.client_id.as_deref())
            && contains(username.unwrap_or_default(), self.username.as_deref())
            && contains(cn, self.certificate_cn.as_deref())
            && is_listed(self.client_type_list.as_deref(), credential.client_type.name())
            && is_listed(self.credentials_type_list.as_deref(), credentials_type(credential))
    }
}

fn page(
    api: &Api,
    tenant: Option<&str>,
    paging: &PageParams,
    dialect: Dialect,
    matches: impl Fn(&Credential) -> bool,
) -> Result<PageData<CredentialView>, ApiError> {
    let mut pager = Pager::<Arc<Credential>>::new(
        paging,
        &[
            ("createdTime", |credential| SortKey::Number(credential.created_ms)),
            ("name", |credential| SortKey::Text(credential.name.clone())),
            ("clientType", |credential| SortKey::text(credential.client_type.name())),
            ("credentialsType", |credential| SortKey::text(credentials_type(credential))),
            ("credentialsId", |credential| SortKey::Text(credentials_id(&credential.key()))),
        ],
    )?;
    let credentials = visible(api, tenant);
    // The credentials file can name a tenant that does not exist yet.
    if let Some(name) = tenant.filter(|_| credentials.is_empty()) {
        existing_tenant(api, name)?;
    }
    for credential in credentials {
        if pager.matches_search(&[&credential.name]) && matches(&credential) {
            pager.push(credential.id.to_string(), credential);
        }
    }
    Ok(pager.finish().map(|credential| CredentialView::new(api, &credential, dialect)))
}

/// Returns the number of credentials by client type.
#[utoipa::path(get, path = "/api/mqtt/client/credentials/info", tag = "credentials",
    responses((status = 200, body = Totals)))]
async fn totals(State(api): State<Arc<Api>>, scope: Scope) -> Result<Json<Totals>, ApiError> {
    let count = |api: &Api, scope: &Scope| {
        let credentials = visible(api, scope.mount().tenant_name());
        let devices = credentials
            .iter()
            .filter(|credential| credential.client_type == ClientType::Device)
            .count();
        Json(Totals {
            device_credentials_count: devices,
            application_credentials_count: credentials.len() - devices,
            total_count: credentials.len(),
        })
    };
    scope.blocking(api, count).await
}

/// Returns a credential.
#[utoipa::path(get, path = "/api/mqtt/client/credentials/{id}", tag = "credentials",
    params(("id" = String, Path)),
    responses((status = 200, body = CredentialView), (status = 404, body = ErrorBody)))]
async fn show(
    State(api): State<Arc<Api>>,
    Extension(dialect): Extension<Dialect>,
    scope: Scope,
    Path(id): Path<String>,
) -> Result<Json<CredentialView>, ApiError> {
    let found = find(&api, &scope, &id)?;
    Ok(Json(CredentialView::new(&api, &found, dialect)))
}

/// Deletes a credential. Clients that use it are disconnected with 0x87 (Not authorized).
#[utoipa::path(delete, path = "/api/mqtt/client/credentials/{id}", tag = "credentials",
    params(("id" = String, Path)),
    responses((status = 200), (status = 404, body = ErrorBody)))]
async fn delete(
    State(api): State<Arc<Api>>,
    Scoped(administrator, scope): Scoped<Administrator>,
    Path(id): Path<String>,
) -> Result<StatusCode, ApiError> {
    let found = find(&api, &scope, &id)?;
    api.security.credential_editor.delete(&id, tenancy(&scope, None)?.as_ref()).await?;
    administrator.log_change("credential deleted", &audit_name(&found));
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
    Extension(dialect): Extension<Dialect>,
    Scoped(administrator, scope): Scoped<Administrator>,
    ClientAddress(address): ClientAddress,
    Path(id): Path<String>,
    GrantBody(body, _): GrantBody<CredentialPasswordBody>,
) -> Result<Json<CredentialView>, ApiError> {
    let current = body.current_password.as_deref();
    let (new, author) = (&body.new_password, tenancy(&scope, None)?);
    find(&api, &scope, &id)?;
    let changed = api
        .security
        .credential_editor
        .change_password(address, &id, current, new, author.as_ref())
        .await?;
    administrator.log_change("credential password changed", &audit_name(&changed));
    Ok(Json(CredentialView::new(&api, &changed, dialect)))
}
