//! Imports credentials from CSV. The request uses the same fields as TBMQ's bulk import.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use serde::de::IntoDeserializer;
use serde::de::value::{self, StrDeserializer};
use serde::{Deserialize, Serialize};
use sluice_limits::IMPORTED_CREDENTIALS;
use sluice_security::{ClientType, ImportedCredential, ImportedPassword};
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::Api;
use super::access::{Administrator, ClientAddress, JsonBody};
use super::error::{ApiError, ErrorBody};

pub(super) fn routes() -> OpenApiRouter<Arc<Api>> {
    OpenApiRouter::new().routes(routes!(import))
}

#[derive(Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct ImportBody {
    /// CSV with up to 1000 credentials, one per line. Fields can be quoted. Blank lines and spaces
    /// around fields are ignored, but spaces inside quotation marks are kept.
    file: String,
    mapping: Mapping,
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
    columns: Vec<Column>,
    /// The character between two fields.
    delimiter: char,
    /// The character between two regular expressions in one field.
    auth_rules_delimiter: char,
    /// Whether to skip the first line.
    header: bool,
}

#[derive(Deserialize, ToSchema)]
struct Column {
    // Parsed by `Column::kind` instead of serde, to give a readable error for an unknown column.
    // That error is common, because the name usually comes from the header of the user's file.
    #[serde(rename = "type")]
    #[schema(value_type = ColumnType)]
    name: String,
}

/// `PASSWORD_HASH` is an Argon2 hash in PHC format, or a bcrypt hash. `DESCRIPTION` is ignored.
#[derive(Clone, Copy, Deserialize, ToSchema)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
enum ColumnType {
    Name,
    Description,
    ClientType,
    ClientId,
    Username,
    Password,
    PasswordHash,
    SubAuthRulePatterns,
    PubAuthRulePatterns,
}

#[derive(Default, Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct ImportResult {
    created: usize,
    /// With `checkOnly`, this includes unchanged credentials.
    updated: usize,
    unchanged: usize,
    /// The number of invalid lines. If there are any, nothing was imported.
    errors: usize,
    /// For example `Line 7: expected 3 fields, found 2`.
    errors_list: Vec<String>,
}

/// Creates or changes credentials of type MQTT_BASIC. The name identifies a credential, and
/// defaults to a combination of the user name and the client ID. If several lines have the same
/// name, the last one wins. Empty fields do not change existing values, except in the columns
/// `PUB_AUTH_RULE_PATTERNS` and `SUB_AUTH_RULE_PATTERNS`. There, an empty field removes the list of
/// regular expressions, which allows all topics unless the credential has `rules`. If a line is
/// invalid, nothing is imported.
///
/// Each password takes 20 to 30 ms to hash, so send at most 100 plain-text passwords in one
/// request. `sluice ctl credentials import` splits large files.
#[utoipa::path(post, path = "/api/mqtt/client/credentials/bulk_import", tag = "credentials",
    request_body = ImportBody,
    responses((status = 200, body = ImportResult), (status = 400, body = ErrorBody)))]
async fn import(
    State(api): State<Arc<Api>>,
    administrator: Administrator,
    ClientAddress(address): ClientAddress,
    JsonBody(body): JsonBody<ImportBody>,
) -> Result<Json<ImportResult>, ApiError> {
    let columns = body.mapping.columns.iter().map(Column::kind);
    let columns = columns.collect::<Result<Vec<ColumnType>, ApiError>>()?;
    // Some spreadsheet programs end lines with CR only, which `str::lines` does not recognize.
    let file = body.file.replace("\r\n", "\n").replace('\r', "\n");
    let lines = file.lines().enumerate().skip(usize::from(body.mapping.header));
    let mut line_numbers = Vec::new();
    let mut credentials = Vec::new();
    let mut errors = Vec::new();
    for (index, line) in lines.filter(|(_, line)| !line.trim().is_empty()) {
        let number = body.first_line.saturating_add(index);
        match body.mapping.parse_line(&columns, line) {
            Ok(credential) => {
                line_numbers.push(number);
                credentials.push(credential);
            }
            Err(error) => errors.push((number, error)),
        }
    }
    if credentials.len() + errors.len() > IMPORTED_CREDENTIALS {
        let message = format!("file must not have more than {IMPORTED_CREDENTIALS} lines");
        return Err(ApiError::invalid(message));
    }
    let check_only = body.check_only || !errors.is_empty();
    let report = api.security.import_credentials(address, credentials, check_only).await?;
    errors.extend(report.errors.into_iter().map(|(index, error)| (line_numbers[index], error)));
    if !errors.is_empty() {
        errors.sort();
        let text = |(number, error): &(usize, String)| format!("Line {number}: {error}");
        let errors_list: Vec<String> = errors.iter().map(text).collect();
        let errors = errors_list.len();
        return Ok(Json(ImportResult { errors, errors_list, ..ImportResult::default() }));
    }
    let created = report.created;
    let updated = report.updated;
    let unchanged = report.unchanged;
    if !check_only && created + updated > 0 {
        administrator
            .log_change("credentials imported", &format!("{created} new, {updated} changed"));
    }
    Ok(Json(ImportResult { created, updated, unchanged, ..ImportResult::default() }))
}

impl Column {
    fn kind(&self) -> Result<ColumnType, ApiError> {
        let name: StrDeserializer<'_, value::Error> = self.name.as_str().into_deserializer();
        let kind = ColumnType::deserialize(name);
        kind.map_err(|error| ApiError::invalid(format!("invalid column: {error}")))
    }
}

impl Mapping {
    fn parse_line(&self, columns: &[ColumnType], line: &str) -> Result<ImportedCredential, String> {
        let fields = split_fields(line, self.delimiter).ok_or("the quotation marks are invalid")?;
        if fields.len() != columns.len() {
            return Err(format!("expected {} fields, found {}", columns.len(), fields.len()));
        }
        let mut credential = ImportedCredential::default();
        for (column, field) in columns.iter().zip(fields) {
            let non_empty = |field: String| Some(field).filter(|field| !field.is_empty());
            match column {
                ColumnType::Name => credential.name = non_empty(field),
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
                ColumnType::PubAuthRulePatterns => credential.publish = Some(self.patterns(&field)),
                ColumnType::SubAuthRulePatterns => {
                    credential.subscribe = Some(self.patterns(&field));
                }
                ColumnType::Description => {}
            }
        }
        Ok(credential)
    }

    fn patterns(&self, field: &str) -> Vec<String> {
        let patterns = field.split(self.auth_rules_delimiter).map(str::trim);
        patterns.filter(|pattern| !pattern.is_empty()).map(str::to_owned).collect()
    }
}

fn has_password(credential: &ImportedCredential) -> bool {
    match &credential.password {
        Some(ImportedPassword::Plain(text) | ImportedPassword::Hash(text)) => !text.is_empty(),
        None => false,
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

/// Splits a line of CSV (RFC 4180, but without line breaks in fields). Ignores spaces around
/// fields, because people often write them after a comma. `None`: the quotation marks are invalid.
fn split_fields(line: &str, delimiter: char) -> Option<Vec<String>> {
    let is_padding = |character: char| character == ' ' && character != delimiter;
    let mut fields = Vec::new();
    let mut rest = line;
    loop {
        let (field, after) = match rest.trim_start_matches(is_padding).strip_prefix('"') {
            Some(quoted) => quoted_field(quoted)?,
            None => {
                let (field, after) = rest.split_at(rest.find(delimiter).unwrap_or(rest.len()));
                (field.trim().to_owned(), after)
            }
        };
        fields.push(field);
        let after = after.trim_start_matches(is_padding);
        if after.is_empty() {
            return Some(fields);
        }
        rest = after.strip_prefix(delimiter)?;
    }
}

/// Returns the text before the closing quotation mark, and the rest of the line.
fn quoted_field(mut rest: &str) -> Option<(String, &str)> {
    let mut field = String::new();
    loop {
        let (text, after) = rest.split_once('"')?;
        field.push_str(text);
        // Two quotation marks in a row stand for a literal one.
        let Some(after_two) = after.strip_prefix('"') else { return Some((field, after)) };
        field.push('"');
        rest = after_two;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn csv_fields_can_be_quoted() {
        let split = |line| split_fields(line, ',');
        let expect = |texts: &[&str]| Some(texts.iter().map(|text| (*text).to_owned()).collect());
        assert_eq!(split("a, b c ,,\"\""), expect(&["a", "b c", "", ""]));
        assert_eq!(split("\"a,\"\"b\"\"\",5\""), expect(&["a,\"b\"", "5\""]));
        assert_eq!(split("\" a\" , \" b\","), expect(&[" a", " b", ""]));
        assert_eq!(split_fields("a\t\tb", '\t'), expect(&["a", "", "b"]));
        assert_eq!((split("a,\"b"), split("\"a\"b")), (None, None));
    }

    #[test]
    fn a_space_can_be_the_delimiter() {
        let fields = split_fields("a  \"b c\" d", ' ').expect("the line is valid");
        assert_eq!(fields, ["a", "", "b c", "d"]);
    }
}
