//! Recognizes the columns of a CSV file with credentials.
//!
//! A spreadsheet often has further columns, such as the location of a device. Only those with a
//! name that is known to be harmless are ignored. Any other may be meant to restrict a client, so
//! ignoring it could grant access.

use serde::Serialize;
use sluice_security::Restriction;
use sluice_tenants::Tenants;
use sluice_user_files::csv::{detect_fields, split_fields};
use utoipa::ToSchema;

/// `PASSWORD_HASH` is an Argon2 hash in PHC format, or a bcrypt hash. `DESCRIPTION` is ignored.
#[derive(Clone, Copy, PartialEq, Eq, ToSchema)]
#[schema(rename_all = "SCREAMING_SNAKE_CASE")]
pub(super) enum ColumnType {
    Name,
    Description,
    ClientType,
    Realm,
    Tenant,
    ClientId,
    Username,
    Password,
    PasswordHash,
    SubAuthRulePatterns,
    PubAuthRulePatterns,
}

const NAMES: [(&str, ColumnType); 11] = [
    ("name", ColumnType::Name),
    ("description", ColumnType::Description),
    ("client_type", ColumnType::ClientType),
    ("realm", ColumnType::Realm),
    ("tenant", ColumnType::Tenant),
    ("client_id", ColumnType::ClientId),
    ("username", ColumnType::Username),
    ("password", ColumnType::Password),
    ("password_hash", ColumnType::PasswordHash),
    ("sub_auth_rule_patterns", ColumnType::SubAuthRulePatterns),
    ("pub_auth_rule_patterns", ColumnType::PubAuthRulePatterns),
];

/// A column is ignored if its name consists of these words.
const DESCRIPTIVE_WORDS: &str = "at building city comment comments contact country created \
    customer date department email firmware floor installed latitude location longitude \
    manufacturer model note notes number owner phone remark remarks room serial site updated \
    vendor version";

/// The names of the columns must be in one of this many lines at the start of a file.
const HEADER_LINES: usize = 100;

/// This error quotes nothing: without a header, the first line has a user and its password.
const NO_HEADER: &str = "the first line must name the columns, for example username,password";

/// Where the names of the columns are in `file`. Its first line has the number 1.
#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
#[schema(as = CsvHeader)]
pub(super) struct Header {
    line: usize,
    /// The lines above it that contain text. They are ignored.
    title_lines: Vec<usize>,
}

impl Header {
    /// Returns the header and its text.
    pub(super) fn find(file: &str) -> Result<(Self, &str), String> {
        let found = (1..=HEADER_LINES).zip(file.lines()).find_map(|(line, text)| {
            let (delimiter, names) = detect_fields(text)?;
            names_a_client(&names).then_some((line, text, delimiter, names.len()))
        });
        let (line, text, delimiter, width) = found.ok_or(NO_HEADER)?;
        let mut title_lines = Vec::new();
        for (number, above) in (1..line).zip(file.lines()) {
            // Sorting a sheet can move its header between the rows.
            let fields = split_fields(above, delimiter).unwrap_or_default();
            if fields.len() == width && fields.iter().filter(|field| !field.is_empty()).count() > 1
            {
                return Err(format!(
                    "line {number} looks like a credential, but is above the names of the columns \
                     in line {line}; move it down, or remove it"
                ));
            }
            // Excel's `sep=;` is not a title.
            if above.replace("sep=", "").contains(char::is_alphanumeric) {
                title_lines.push(number);
            }
        }
        Ok((Self { line, title_lines }, text))
    }

    pub(super) fn line(&self) -> usize {
        self.line
    }
}

fn names_a_client(names: &[String]) -> bool {
    let mut kinds = names.iter().filter_map(|name| kind_of(name));
    kinds.any(|kind| matches!(kind, ColumnType::Name | ColumnType::Username | ColumnType::ClientId))
}

pub(super) enum Column {
    Known(ColumnType),
    Ignored(String),
}

impl Column {
    /// The name under which users are told that the column is ignored.
    pub(super) fn into_ignored_name(self) -> Option<String> {
        match self {
            Self::Ignored(name) if !name.is_empty() => Some(name),
            Self::Ignored(_) | Self::Known(_) => None,
        }
    }
}

/// Whether a line repeats the header, as in two files that were joined.
pub(super) fn is_header(columns: &[Column], fields: &[String]) -> bool {
    columns.iter().zip(fields).all(|(column, field)| match column {
        Column::Known(kind) => kind_of(field) == Some(*kind),
        Column::Ignored(_) => true,
    })
}

pub(super) fn recognize(names: &[String]) -> Result<Vec<Column>, String> {
    let kinds: Vec<Option<ColumnType>> = names.iter().map(|name| kind_of(name)).collect();
    if !names_a_client(names) {
        return Err(NO_HEADER.into());
    }
    let column = |(index, name): (usize, &String)| match kinds[index] {
        Some(kind) if kind != ColumnType::Description && kinds[..index].contains(&Some(kind)) => {
            Err(format!("the column {name:?} occurs twice"))
        }
        Some(kind) => Ok(Column::Known(kind)),
        None if is_descriptive(name) => Ok(Column::Ignored(name.clone())),
        None => Err(unknown_column(name)),
    };
    names.iter().enumerate().map(column).collect()
}

/// Fails if a field shows that its column must not be ignored.
pub(super) fn check_ignored(name: &str, field: &str) -> Result<(), String> {
    if name.is_empty() && !field.is_empty() {
        return Err("a column without a name has a value".into());
    }
    Ok(())
}

/// For an ignored column in a line without a tenant, whose client would see all tenants.
pub(super) fn check_names_no_tenant(
    name: &str,
    field: &str,
    tenants: &Tenants,
) -> Result<(), String> {
    let is_tenant = |name: &str| tenants.get(name).is_some();
    if Restriction::of_name(name) == Some(Restriction::Tenant)
        || is_tenant(field)
        || is_tenant(&field.to_lowercase())
    {
        return Err(format!(
            "the column {name:?} seems to name a tenant; rename it to tenant, or to description to \
             ignore it"
        ));
    }
    Ok(())
}

fn unknown_column(name: &str) -> String {
    format!(
        "the unknown column {name:?} may be meant to restrict clients; remove it, or rename it to \
         one of {} (description is ignored)",
        NAMES.map(|(name, _)| name).join(", ")
    )
}

/// Makes `Client ID`, `clientId` and `CLIENT_ID` equal.
fn normalize(name: &str) -> String {
    name.to_lowercase().replace(|c: char| !c.is_alphanumeric(), "")
}

fn kind_of(name: &str) -> Option<ColumnType> {
    let name = normalize(name);
    NAMES.iter().find(|(known, _)| normalize(known) == name).map(|(_, kind)| *kind)
}

fn is_descriptive(name: &str) -> bool {
    let is_known =
        |word| DESCRIPTIVE_WORDS.split(' ').any(|known| known.eq_ignore_ascii_case(word));
    name.is_empty() || name.split([' ', '_', '-', ',', '/']).all(is_known)
}
