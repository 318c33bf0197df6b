//! Recognizes the columns of a CSV file with credentials.
//!
//! A spreadsheet often has further columns, such as the location of a device. They are ignored
//! unless they may be meant to restrict a client: ignoring those would grant access.

use utoipa::ToSchema;

/// `PASSWORD_HASH` is an Argon2 hash in PHC format, or a bcrypt hash. `DESCRIPTION` is ignored.
#[derive(Clone, Copy, PartialEq, Eq, ToSchema)]
#[schema(rename_all = "SCREAMING_SNAKE_CASE")]
pub(super) enum ColumnType {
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

const NAMES: [(&str, ColumnType); 9] = [
    ("name", ColumnType::Name),
    ("description", ColumnType::Description),
    ("client_type", ColumnType::ClientType),
    ("client_id", ColumnType::ClientId),
    ("username", ColumnType::Username),
    ("password", ColumnType::Password),
    ("password_hash", ColumnType::PasswordHash),
    ("sub_auth_rule_patterns", ColumnType::SubAuthRulePatterns),
    ("pub_auth_rule_patterns", ColumnType::PubAuthRulePatterns),
];

/// An unknown column may restrict clients if its name contains one of these.
const RESTRICTING_PARTS: [&str; 13] = [
    "allow",
    "clientid",
    "deny",
    "filter",
    "passw",
    "pattern",
    "permission",
    "publish",
    "rule",
    "secret",
    "subscri",
    "topic",
    "username",
];
/// The same for whole words, which also occur in harmless names such as `subnet`.
const RESTRICTING_WORDS: [&str; 11] =
    ["access", "acl", "client", "hash", "login", "pub", "pwd", "read", "sub", "user", "write"];
/// A name counts as misspelled if it differs from a known one in one of this many characters.
const CHARACTERS_PER_TYPO: usize = 4;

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
    let has_any = |wanted: &[ColumnType]| kinds.iter().flatten().any(|kind| wanted.contains(kind));
    // Do not quote the names here: without a header, they are those of a user and its password.
    if !has_any(&[ColumnType::Name, ColumnType::Username, ColumnType::ClientId]) {
        return Err("the first line must name the columns, for example username,password".into());
    }
    // Without a password column, any unknown column may be one, perhaps in another language.
    let has_password = has_any(&[ColumnType::Password, ColumnType::PasswordHash]);
    let column = |(index, name): (usize, &String)| match kinds[index] {
        Some(kind) if kind != ColumnType::Description && kinds[..index].contains(&Some(kind)) => {
            Err(format!("the column {name:?} occurs twice"))
        }
        Some(kind) => Ok(Column::Known(kind)),
        None if name.is_empty() || (has_password && !may_restrict(name)) => {
            Ok(Column::Ignored(name.clone()))
        }
        None => Err(unknown_column(name)),
    };
    names.iter().enumerate().map(column).collect()
}

/// Fails if a field shows that its column must not be ignored.
pub(super) fn check_ignored(name: &str, field: &str) -> Result<(), String> {
    if name.is_empty() && !field.is_empty() {
        return Err("a column without a name has a value".into());
    }
    let is_rule = ["/#", "/+", ".*", "${"].iter().any(|sign| field.contains(sign));
    if is_rule { Err(unknown_column(name)) } else { Ok(()) }
}

fn unknown_column(name: &str) -> String {
    format!(
        "the unknown column {name:?} may be meant to restrict clients; remove it, or rename it to \
         one of {}",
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

fn may_restrict(name: &str) -> bool {
    let (lowercase, normalized) = (name.to_lowercase(), normalize(name));
    let resembles = |known: String| {
        strsim::osa_distance(&known, &normalized) <= known.len() / CHARACTERS_PER_TYPO
    };
    NAMES.iter().any(|(known, _)| resembles(normalize(known)))
        || RESTRICTING_PARTS.iter().any(|part| normalized.contains(part))
        || lowercase
            .split(|c: char| !c.is_alphabetic())
            .any(|word| RESTRICTING_WORDS.contains(&word))
}
