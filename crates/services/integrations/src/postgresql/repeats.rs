//! Tells a repeated row from a different row with the same key.
//!
//! Rows are inserted without `ON CONFLICT`, so that the server reports a key that is taken. The
//! insert is then tried again without the rows that the table already has. If it still fails, the
//! batch is split as for any other rejection, which also separates its own rows with one key.

use serde_json::json;
use tokio_postgres::Row;
use tokio_postgres::error::SqlState;

use super::sql::{insert_statement, list, quote_table};
use crate::expression::{Expression, VARIABLES};
use crate::format::Format;

/// Sluice sets these variables when it receives a message. They differ if a publisher sends the
/// message again, or if a crash repeats a client event.
const ARRIVAL_VARIABLES: [&str; 3] = ["id", "time", "ts"];

/// Finds a [`Key`]. [`key_parameter`] returns its parameter.
pub(super) const KEY_QUERY: &str = include_str!("violated_key.sql");

/// Returns `None` unless `error` says that a key is taken.
pub(super) fn key_parameter(
    error: &tokio_postgres::Error,
    table: &str,
    format: &Format,
) -> Option<String> {
    let error = error.as_db_error()?;
    let codes = [SqlState::UNIQUE_VIOLATION, SqlState::EXCLUSION_VIOLATION];
    codes.contains(error.code()).then(|| {
        let columns: Vec<_> = format.field_names().collect();
        let (schema, index, table) = (error.schema(), error.constraint(), quote_table(table));
        json!({ "schema": schema, "index": index, "table": table, "columns": columns }).to_string()
    })
}

/// A unique index or an exclusion constraint.
pub(super) struct Key {
    columns: Vec<String>,
    /// SQL that finds the stored row with the key of the row `sent`.
    condition: String,
    /// Whether the table has no other key.
    is_only: bool,
}

impl Key {
    pub(super) fn read(row: &Row) -> Result<Self, tokio_postgres::Error> {
        Ok(Self { columns: row.try_get(0)?, condition: row.try_get(1)?, is_only: row.try_get(2)? })
    }

    /// Returns a statement that skips the repeats among `row_count` rows, one of which has violated
    /// this key.
    pub(super) fn retry_statement(&self, table: &str, format: &Format, row_count: usize) -> String {
        let insert = insert_statement(table, format.field_names());
        let in_key = || format.fields().iter().filter(|(name, _)| self.columns.contains(name));
        // The message ID proves a repeat, even to a user who may not read the table. But the clause
        // applies to all keys, and only SELECT permits naming one.
        if in_key().any(|(_, value)| value.is_variable("id")) && (self.is_only || row_count == 1) {
            return format!("{insert} ON CONFLICT DO NOTHING");
        }
        // If the key depends on the arrival, a message that has arrived twice cannot violate it.
        let compares_arrival = in_key().any(|(_, value)| is_arrival(value));
        let values = |prefix| {
            let compared =
                format.fields().iter().filter(|(_, value)| compares_arrival || !is_arrival(value));
            list(prefix, compared.map(|(name, _)| name.as_str()))
        };
        // Types such as `json` have no equality operator, but all have a text form. `OFFSET 0`
        // prevents a join, which could scan the whole table and reorder the rows.
        format!(
            "{insert} WHERE NOT EXISTS (SELECT FROM {} AS stored \
             WHERE {} AND ROW({})::text = ROW({})::text OFFSET 0)",
            quote_table(table),
            self.condition,
            values("stored."),
            values("sent."),
        )
    }
}

fn is_arrival(expression: &Expression) -> bool {
    let used = || VARIABLES.into_iter().filter(|name| expression.uses_variable(name));
    used().next().is_some() && used().all(|name| ARRIVAL_VARIABLES.contains(&name))
}
