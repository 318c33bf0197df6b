//! The parts that the statements share. Their only parameter is a JSON array of rows.

/// Inserts all rows. A `WHERE` clause, which knows each row as `sent`, or `ON CONFLICT` can follow.
pub(super) fn insert_statement<'a>(table: &str, columns: impl Iterator<Item = &'a str>) -> String {
    let rows = converted_rows(table);
    let table = quote_table(table);
    let columns = list("", columns);
    format!("INSERT INTO {table} ({columns}) SELECT {columns} FROM {rows} AS sent")
}

/// Selects the types of the columns. Unlike the system catalogs, this needs no privilege.
pub(super) fn types_statement<'a>(table: &str, columns: impl Iterator<Item = &'a str>) -> String {
    // COALESCE turns a domain into its base type.
    let type_of = |column| format!("pg_typeof(COALESCE({}, NULL))", quote(column));
    let types = columns.map(type_of).collect::<Vec<_>>().join(", ");
    let rows = converted_rows(table);
    format!("SELECT ARRAY[{types}]::oid[] FROM (SELECT) AS one LEFT JOIN {rows} ON true")
}

/// The SQL that converts the JSON parameter to rows of the table.
pub(super) fn converted_rows(table: &str) -> String {
    format!("json_populate_recordset(NULL::{}, $1::text::json)", quote_table(table))
}

/// Quotes the columns, and puts `prefix` before each.
pub(super) fn list<'a>(prefix: &str, columns: impl Iterator<Item = &'a str>) -> String {
    columns.map(|column| format!("{prefix}{}", quote(column))).collect::<Vec<_>>().join(", ")
}

pub(super) fn quote_table(table: &str) -> String {
    table.split('.').map(quote).collect::<Vec<_>>().join(".")
}

pub(super) fn quote(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}
