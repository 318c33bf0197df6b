//! What differs between the brokers whose tables Sluice reads.

use serde_json::Value;
use sluice_databases::{Row, Rows};

use super::query::{Field, Query};
use super::rule_list::{RuleList, ShownRow};
use crate::credentials::database_login::{Fingerprint, Login};
use crate::passwords::hash_function::HashFunction;

/// Any other column of a login row may contain a secret.
const SHOWN_COLUMNS: [&str; 5] = ["id", "username", "clientid", "client_id", "is_superuser"];

/// Reads the answers to a convention's [`Queries`]. An error means that a query is wrong.
pub(super) trait Convention: Send + Sync {
    /// Returns the accounts in the answer to a login query, in the order in which they are tried.
    fn accounts(&self, rows: &Rows, login: &Login) -> Result<Vec<Account>, String>;

    /// Adds the rules of an account. `answers` belong to [`Queries::rules`].
    fn add_rules(
        &self,
        account: &Account,
        answers: &[&Rows],
        list: &mut RuleList<'_>,
    ) -> Result<(), String>;

    /// Reads the first value in the answer to the superuser query.
    fn is_superuser(&self, value: &[u8]) -> bool {
        is_true(value)
    }
}

#[derive(Default)]
pub(super) struct Queries {
    /// The first one that finds an account decides.
    pub(super) login: Vec<Query>,
    pub(super) superuser: Option<Query>,
    pub(super) rules: Vec<Query>,
}

impl Queries {
    pub(super) fn login_uses(&self, field: Field) -> bool {
        self.login.iter().any(|query| query.uses(field))
    }
}

/// A row with a password hash. A null value is empty.
#[derive(Default)]
pub(super) struct Account {
    pub(super) hash: Vec<u8>,
    pub(super) salt: Vec<u8>,
    pub(super) is_superuser: bool,
    /// The rules for publishing and subscribing, if they are part of this row.
    pub(super) rules: [Value; 2],
    pub(super) shown: ShownRow,
    /// The value of the column for tenants, if there is such a column.
    pub(super) tenant: Option<String>,
}

impl Account {
    pub(super) fn new(row: Row<'_>, hash: Option<&[u8]>) -> Self {
        let mut shown = record(row);
        for (column, value) in &mut shown {
            if !value.is_null() && !SHOWN_COLUMNS.contains(&column.as_str()) {
                *value = "(hidden)".into();
            }
        }
        Self { hash: hash.unwrap_or_default().into(), shown, ..Self::default() }
    }

    /// Whether the row names another tenant than that of the login.
    pub(super) fn contradicts(&self, login: &Login) -> bool {
        self.tenant.is_some() && self.tenant.as_deref() != login.tenant.as_deref()
    }

    pub(super) fn fingerprint(&self) -> Fingerprint {
        let digest = HashFunction::Sha256.digest(&[&self.hash[..], &self.salt].join(&0));
        std::array::from_fn(|index| digest[index])
    }
}

/// The values of a row as texts, by the names of their columns in lower case.
pub(super) fn record(row: Row<'_>) -> ShownRow {
    let entry = |(column, value): (&str, Option<&[u8]>)| {
        (column.to_ascii_lowercase(), value.map(String::from_utf8_lossy).into())
    };
    row.cells().map(entry).collect()
}

/// Whether a value is `true` or a positive number.
pub(super) fn is_true(value: &[u8]) -> bool {
    let text = String::from_utf8_lossy(value);
    text == "true" || text.parse::<i64>().is_ok_and(|number| number > 0)
}

/// Parses the query in a field of the configuration, if there is one.
pub(super) fn parse_field(
    field: &str,
    text: Option<&String>,
    parse: impl FnOnce(&str) -> Result<Query, String>,
) -> Result<Option<Query>, String> {
    text.map(|text| parse(text).map_err(|error| format!("{field}: {error}"))).transpose()
}
