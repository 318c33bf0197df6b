//! Translates the statement of a PostgreSQL action.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use regex::Regex;
use serde_json::{Value, json};

use super::sql::Fields;

const UNSUPPORTED: &str =
    "only INSERT INTO table (columns) VALUES (placeholders) can be translated";
const UNSUPPORTED_UPDATE: &str = "only ON CONFLICT (columns) DO UPDATE SET column = \
    EXCLUDED.column can be translated, with at most WHERE table.column <= EXCLUDED.column";

/// The expression for each column.
type Columns = BTreeMap<String, String>;

fn regex(pattern: &str) -> Regex {
    Regex::new(&format!("(?is)^{pattern}$")).expect("it is valid")
}

/// Reads `INSERT INTO table (column, …) VALUES (${field}, …)` and its `ON CONFLICT` clause. Returns
/// the part of the `clientConfiguration` that concerns the table, and the `fields`.
pub(super) fn translate(sql: &str, selected: &Fields) -> Result<(Value, Value), String> {
    static STATEMENT: LazyLock<Regex> = LazyLock::new(|| {
        regex(concat!(
            r#"\s*insert\s+into\s+([\w."]+)(?:\s+as\s+\w+)?\s*\(([\w\s,"]+)\)\s*values\s*\((.*?)\)"#,
            r"(?:\s*on\s+conflict\b\s*(.*?))?[\s;]*"
        ))
    });
    let found = STATEMENT.captures(sql).ok_or(UNSUPPORTED)?;
    let (names, values) = (found[2].split(','), found[3].split(','));
    if names.clone().count() != values.clone().count() {
        return Err(UNSUPPORTED.into());
    }
    let mut columns = Columns::new();
    for (name, value) in names.zip(values) {
        columns.insert(identifier(name), expression(value, selected)?);
    }
    let mut settings = match found.get(4) {
        Some(clause) => on_conflict(clause.as_str(), &mut columns, selected)?,
        None => json!({}),
    };
    settings["table"] = found[1].split('.').map(identifier).collect::<Vec<_>>().join(".").into();
    Ok((settings, json!(columns)))
}

/// Returns the settings for the text after `ON CONFLICT`.
fn on_conflict(clause: &str, columns: &mut Columns, selected: &Fields) -> Result<Value, String> {
    static PATTERNS: LazyLock<[Regex; 2]> = LazyLock::new(|| {
        let update = r#"\(([\w\s,"]+)\)\s*do\s+update\s+set\s+(.+?)(?:\s+where\s+(.+))?"#;
        [r".*\bdo\s+nothing", update].map(regex)
    });
    let [nothing, update] = &*PATTERNS;
    if nothing.is_match(clause) {
        return Ok(json!({}));
    }
    let found = update.captures(clause).ok_or(UNSUPPORTED_UPDATE)?;
    let key: Vec<String> = found[1].split(',').map(identifier).collect();
    let mut covered = key.clone();
    for assignment in found[2].split(',') {
        covered.push(assigned_column(assignment, columns, selected).ok_or(UNSUPPORTED_UPDATE)?);
    }
    if let Some(kept) = columns.keys().find(|name| !covered.contains(name)) {
        return Err(format!("its update keeps the column {kept}, but Sluice would replace it"));
    }
    let mut settings = json!({ "updateKey": key });
    if let Some(condition) = found.get(3) {
        let order = order_column(condition.as_str()).ok_or(UNSUPPORTED_UPDATE)?;
        settings["updateOrder"] = order.as_str().into();
        covered.push(order);
    }
    if let Some(missing) = covered.iter().find(|name| !columns.contains_key(*name)) {
        return Err(format!("its update needs the column {missing}, which it does not insert"));
    }
    Ok(settings)
}

/// Returns the column if the assignment sets it to the value that an insert would. A column that
/// only the update sets to the current time is added to `columns`.
fn assigned_column(assignment: &str, columns: &mut Columns, selected: &Fields) -> Option<String> {
    let (name, value) = assignment.split_once('=')?;
    let name = identifier(name);
    if let Some(source) = excluded_column(value) {
        return (source == name).then_some(name);
    }
    let value = expression(value, selected).ok()?;
    let is_now = |expression: &str| matches!(expression, "time" | "ts");
    if is_now(&value) {
        let inserted = columns.entry(name.clone()).or_insert(value);
        return is_now(inserted.as_str()).then_some(name);
    }
    (columns.get(&name) == Some(&value)).then_some(name)
}

/// Reads a condition that lets only a newer row replace the stored one.
fn order_column(condition: &str) -> Option<String> {
    let (left, right) = condition.split_once(['<', '>'])?;
    let right = right.strip_prefix('=').unwrap_or(right);
    let (stored, new) = if condition.contains('<') { (left, right) } else { (right, left) };
    let (table, column) = stored.trim().rsplit_once('.')?;
    let is_table = !table.contains(char::is_whitespace) && identifier(table) != "excluded";
    excluded_column(new).filter(|name| is_table && *name == identifier(column))
}

fn excluded_column(value: &str) -> Option<String> {
    let (row, column) = value.split_once('.')?;
    (identifier(row) == "excluded").then(|| identifier(column))
}

/// PostgreSQL converts each value to its column's type, so casts are left out.
fn expression(value: &str, selected: &Fields) -> Result<String, String> {
    static PATTERNS: LazyLock<[Regex; 2]> = LazyLock::new(|| {
        let time = r"to_timestamp\(\(?\$\{([\w.]+)\}(?:::\w+)?\)?(?:/1000(?:\.0)?)?\)";
        [r"\$\{([\w.]+)\}(?:::\w+)?", time].map(regex)
    });
    let value: String = value.split_whitespace().collect();
    match PATTERNS.iter().find_map(|pattern| pattern.captures(&value)) {
        Some(found) => selected.placeholder(&found[1]),
        None if matches!(&*value.to_lowercase(), "now()" | "current_timestamp") => {
            Ok("time".into())
        }
        None => Err(UNSUPPORTED.into()),
    }
}

fn identifier(name: &str) -> String {
    match name.trim().strip_prefix('"') {
        Some(quoted) => quoted.trim_end_matches('"').to_owned(),
        None => name.trim().to_lowercase(),
    }
}
