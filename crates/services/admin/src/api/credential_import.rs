//! Imports credentials from CSV. The request uses the same fields as TBMQ's bulk import.

use std::sync::Arc;

use axum::extract::State;
use axum::{Extension, Json};
use serde::{Deserialize, Serialize};
use sluice_security::{
    CheckedCredential, ClientType, ImportedCredential, ImportedPassword, OpenAccess, Tenancy,
    expressions_for,
};
use sluice_tenants::Tenants;
use sluice_user_files::csv::{Splitter, detect_fields};
use sluice_user_files::normalize_text;
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;

use super::access::{Administrator, ClientAddress, Scoped};
use super::credential_columns::{self, Column, ColumnType, Header};
use super::credentials::{credentials_id, tenancy};
use super::grant_body::GrantBody;
use super::handler::routes;
use super::state::Api;
use crate::config::Dialect;
use crate::http::error::{ApiError, ErrorBody};

/// Credentials that one request can import. A request with more gets status 400.
const IMPORTED_CREDENTIALS: usize = 1000;

pub(super) fn routes() -> OpenApiRouter<Arc<Api>> {
    OpenApiRouter::new().routes(routes!(import))
}

#[derive(Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct ImportBody {
    /// CSV with up to 1000 credentials, one per line. Fields can be quoted. Blank lines and spaces
    /// around fields are ignored, but spaces inside quotation marks are kept.
    file: String,
    mapping: Option<Mapping>,
    /// Instead of `mapping`: the line that names the columns, which `file` must then not contain.
    /// The delimiter is a semicolon, tab, `|` or comma. Semicolons separate the rules in a field.
    /// Without both, the header must be in `file`, where titles and empty rows can precede it.
    header_line: Option<String>,
    /// The tenant of all lines. Default: the caller's, or else that in the column `tenant`.
    tenant: Option<String>,
    /// Require a password, and deny all topics to a credential without rules.
    #[serde(default)]
    strict: bool,
    /// If this is false, a file without a column for passwords creates credentials that accept any.
    has_password: Option<bool>,
    /// The line number that error messages use for the first line of `file`. Set it if `file` is
    /// part of a larger file. Default: 1.
    #[serde(default = "default_first_line")]
    first_line: usize,
    /// Validate the lines without importing them. This is fast, because no password is hashed.
    #[serde(default)]
    check_only: bool,
}

fn default_first_line() -> usize {
    1
}

#[derive(Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct Mapping {
    columns: Vec<ColumnName>,
    /// The character between two fields.
    delimiter: char,
    /// The character between two regular expressions in one field.
    auth_rules_delimiter: char,
    /// Whether to skip the first line.
    header: bool,
}

#[derive(Deserialize, ToSchema)]
#[schema(as = Column)]
struct ColumnName {
    #[serde(rename = "type")]
    #[schema(value_type = ColumnType)]
    name: String,
}

#[derive(Default, Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct ImportResult {
    created: usize,
    /// With `checkOnly`, this includes unchanged credentials.
    updated: usize,
    unchanged: usize,
    /// How many of the credentials have `needsNamedTenant`. Omitted if none has.
    #[serde(skip_serializing_if = "Option::is_none")]
    need_named_tenant: Option<usize>,
    /// The number of invalid lines. If there are any, nothing was imported.
    errors: usize,
    /// For example `Line 7: expected 3 fields, found 2`.
    errors_list: Vec<String>,
    ignored_columns: Vec<String>,
    /// Only if the request has neither `mapping` nor `headerLine`.
    #[serde(skip_serializing_if = "Option::is_none")]
    header: Option<Header>,
    /// With `checkOnly`, and if there are no errors: the credential of each line.
    checked: Vec<CheckedLine>,
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct CheckedLine {
    line: usize,
    name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    tenant: Option<String>,
    /// Identifies the client, and its realm and tenant if it has them.
    credentials_id: String,
    open_access: Vec<&'static str>,
}

/// Creates or changes credentials of type MQTT_BASIC. The name identifies a credential, and
/// defaults to a combination of the user name and the client ID. If several lines have the same
/// name, they must be for the same client, and the last one wins. Empty fields do not change
/// existing values, except in the columns `PUB_AUTH_RULE_PATTERNS` and `SUB_AUTH_RULE_PATTERNS`.
/// There, an empty field allows no topic. If a line is invalid, nothing is imported.
///
/// Each password takes 20 to 30 ms to hash, so send at most 100 plain-text passwords in one
/// request. `sluice ctl credentials import` splits large files.
#[utoipa::path(post, path = "/api/mqtt/client/credentials/bulk_import", tag = "credentials",
    request_body = ImportBody,
    responses((status = 200, body = ImportResult), (status = 400, body = ErrorBody)))]
async fn import(
    State(api): State<Arc<Api>>,
    Extension(dialect): Extension<Dialect>,
    Scoped(administrator, scope): Scoped<Administrator>,
    ClientAddress(address): ClientAddress,
    GrantBody(body, _): GrantBody<ImportBody>,
) -> Result<Json<ImportResult>, ApiError> {
    let tenancy = tenancy(&scope, body.tenant.as_deref())?;
    let file = normalize_text(&body.file);
    let (mapping, header) =
        Mapping::choose(body.mapping, body.header_line, &file).map_err(ApiError::invalid)?;
    let names: Vec<String> = mapping.columns.iter().map(|column| column.name.clone()).collect();
    let columns = credential_columns::recognize(&names).map_err(ApiError::invalid)?;
    let skipped = header.as_ref().map_or(usize::from(mapping.header), Header::line);
    let lines = file.lines().enumerate().skip(skipped);
    let mut splitter = mapping.splitter()?;
    let mut line_numbers = Vec::new();
    let mut credentials = Vec::new();
    let mut errors = Vec::new();
    for (index, line) in lines {
        let fields = splitter.split(line);
        if fields.as_ref().is_some_and(|fields| fields.iter().all(String::is_empty)) {
            continue;
        }
        let number = body.first_line.saturating_add(index);
        match mapping.parse_line(&columns, fields, tenancy.as_ref(), api.security.tenants()) {
            Ok(credential) => {
                line_numbers.push(number);
                credentials.push(ImportedCredential {
                    strict: body.strict,
                    needs_no_password: body.has_password.map_or(dialect == Dialect::Tbmq, |it| !it),
                    ..credential
                });
            }
            Err(error) => errors.push((number, error)),
        }
    }
    if credentials.len() + errors.len() > IMPORTED_CREDENTIALS {
        let message = format!("file must not have more than {IMPORTED_CREDENTIALS} lines");
        return Err(ApiError::invalid(message));
    }
    let check_only = body.check_only || !errors.is_empty();
    let report = api.security.credential_editor.import(address, credentials, check_only).await?;
    errors.extend(report.errors.into_iter().map(|(index, error)| (line_numbers[index], error)));
    if !errors.is_empty() {
        errors.sort();
        let text = |(number, error): &(usize, String)| format!("Line {number}: {error}");
        let errors_list: Vec<String> = errors.iter().map(text).collect();
        let errors = errors_list.len();
        return Ok(Json(ImportResult { errors, errors_list, header, ..ImportResult::default() }));
    }
    let created = report.created;
    let updated = report.updated;
    let unchanged = report.unchanged;
    if !check_only && created + updated > 0 {
        administrator
            .log_change("credentials imported", &format!("{created} new, {updated} changed"));
    }
    let checked_line = |it: CheckedCredential| CheckedLine::new(line_numbers[it.index], it);
    Ok(Json(ImportResult {
        created,
        updated,
        unchanged,
        need_named_tenant: Some(report.need_named_tenant).filter(|count| *count > 0),
        header,
        ignored_columns: columns.into_iter().filter_map(Column::into_ignored_name).collect(),
        checked: report.checked.into_iter().map(checked_line).collect(),
        ..ImportResult::default()
    }))
}

impl CheckedLine {
    fn new(line: usize, checked: CheckedCredential) -> Self {
        let CheckedCredential { name, realm, tenant, key, open_access, .. } = checked;
        let credentials_id = match (&tenant, realm.as_str()) {
            (None, "") => credentials_id(&key),
            (None, realm) => format!("{realm:?}|{}", credentials_id(&key)),
            (Some(tenant), realm) => format!("{tenant:?}|{realm:?}|{}", credentials_id(&key)),
        };
        let open_access = open_access.into_iter().map(OpenAccess::text).collect();
        Self { line, name, tenant, credentials_id, open_access }
    }
}

impl Mapping {
    fn choose(
        mapping: Option<Self>,
        header_line: Option<String>,
        file: &str,
    ) -> Result<(Self, Option<Header>), String> {
        match (mapping, header_line) {
            (Some(mapping), None) => Ok((mapping, None)),
            (None, Some(line)) => Ok((Self::of_header(&line)?, None)),
            (None, None) => {
                let (header, line) = Header::find(file)?;
                Ok((Self::of_header(line)?, Some(header)))
            }
            (Some(_), Some(_)) => Err("expected either mapping or headerLine".into()),
        }
    }

    /// Chooses the delimiter that divides the header into the most columns.
    fn of_header(line: &str) -> Result<Self, &'static str> {
        let (delimiter, names) =
            detect_fields(line).ok_or("the quotation marks in the first line are invalid")?;
        let columns = names.into_iter().map(|name| ColumnName { name }).collect();
        Ok(Self { columns, delimiter, auth_rules_delimiter: ';', header: false })
    }

    fn splitter(&self) -> Result<Splitter, ApiError> {
        let message = "delimiter must be ASCII, and must not be a quotation mark or a line break";
        Splitter::new(self.delimiter).ok_or_else(|| ApiError::invalid(message))
    }

    fn parse_line(
        &self,
        columns: &[Column],
        fields: Option<Vec<String>>,
        tenancy: Option<&Tenancy>,
        tenants: &Tenants,
    ) -> Result<ImportedCredential, String> {
        let fields = fields.ok_or(
            "the quotation marks are invalid, or a field contains a line break; remove it",
        )?;
        if fields.len() != columns.len() {
            return Err(format!("expected {} fields, found {}", columns.len(), fields.len()));
        }
        // It would create the user `username` with the password `password`.
        if credential_columns::is_header(columns, &fields) {
            return Err("this line names the columns; remove it".into());
        }
        let mut credential = ImportedCredential { tenancy: tenancy.cloned(), ..Default::default() };
        let has_tenant = tenancy.is_some()
            || columns.iter().any(|column| matches!(column, Column::Known(ColumnType::Tenant)));
        for (column, field) in columns.iter().zip(fields) {
            let non_empty = |field: String| Some(field).filter(|field| !field.is_empty());
            let kind = match column {
                Column::Known(kind) => kind,
                Column::Ignored(name) => {
                    credential_columns::check_ignored(name, &field)?;
                    if !has_tenant {
                        credential_columns::check_names_no_tenant(name, &field, tenants)?;
                    }
                    continue;
                }
            };
            match kind {
                ColumnType::Name => credential.name = non_empty(field),
                ColumnType::Realm => credential.realm = non_empty(field),
                ColumnType::Tenant => credential.tenancy = Some(parse_tenant(field, tenancy)?),
                ColumnType::ClientId => credential.client_id = non_empty(field),
                ColumnType::Username => credential.username = non_empty(field),
                ColumnType::ClientType => credential.client_type = parse_client_type(&field)?,
                ColumnType::Password | ColumnType::PasswordHash if field.is_empty() => {
                    // Pass the empty password on, so that the import rejects it for a new
                    // credential. `None` would create a credential that requires no password.
                    credential.password.get_or_insert(ImportedPassword::Plain(field));
                }
                ColumnType::Password | ColumnType::PasswordHash if has_password(&credential) => {
                    return Err("expected a password or a password hash, but found both".into());
                }
                ColumnType::Password => credential.password = Some(ImportedPassword::Plain(field)),
                ColumnType::PasswordHash => {
                    credential.password = Some(ImportedPassword::Hash(field));
                }
                ColumnType::PubAuthRulePatterns => {
                    credential.publish = Some(self.patterns(&field, "pub_auth_rule_patterns")?);
                }
                ColumnType::SubAuthRulePatterns => {
                    credential.subscribe = Some(self.patterns(&field, "sub_auth_rule_patterns")?);
                }
                ColumnType::Description => {}
            }
        }
        Ok(credential)
    }

    fn patterns(&self, field: &str, column: &str) -> Result<Vec<String>, String> {
        let entries = field.split(self.auth_rules_delimiter).map(str::trim);
        let entries = entries.filter(|entry| !entry.is_empty());
        let patterns: Vec<String> = entries.flat_map(expressions_for).collect();
        if patterns.is_empty() && !field.is_empty() {
            return Err(format!("{column} contains only separators or spaces"));
        }
        Ok(patterns)
    }
}

fn has_password(credential: &ImportedCredential) -> bool {
    match &credential.password {
        Some(ImportedPassword::Plain(text) | ImportedPassword::Hash(text)) => !text.is_empty(),
        None => false,
    }
}

fn parse_tenant(field: String, of_import: Option<&Tenancy>) -> Result<Tenancy, &'static str> {
    match of_import {
        Some(tenancy) if field.is_empty() || field == tenancy.tenant => Ok(tenancy.clone()),
        Some(_) => Err("the tenant differs from that of the import"),
        // Such a client would see the topics of all tenants.
        None if field.is_empty() => {
            Err("the tenant is empty; import clients without a tenant from another file")
        }
        None => Ok(Tenancy::by_operator(field)),
    }
}

fn parse_client_type(field: &str) -> Result<Option<ClientType>, String> {
    match field.to_ascii_uppercase().as_str() {
        "" => Ok(None),
        "DEVICE" => Ok(Some(ClientType::Device)),
        "APPLICATION" => Ok(Some(ClientType::Application)),
        _ => Err("the client type must be DEVICE or APPLICATION".into()),
    }
}
