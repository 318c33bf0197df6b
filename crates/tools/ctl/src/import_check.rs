//! Combines the broker's checks of the parts of a CSV file.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use serde::Deserialize;
use serde_json::Value;

use super::error::CtlError;

/// Limits the errors printed, because a wrong header makes every line fail.
const MAX_SHOWN_ERRORS: usize = 100;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct CheckedPart {
    errors_list: Vec<String>,
    ignored_columns: Vec<String>,
    checked: Vec<CheckedLine>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct CheckedLine {
    line: usize,
    name: String,
    tenant: Option<String>,
    credentials_id: String,
    open_access: Vec<String>,
}

#[derive(Default)]
pub(crate) struct FileCheck {
    pub(crate) errors: Vec<String>,
    ignored_columns: BTreeSet<String>,
    /// The lines with each kind of open access.
    open_access: BTreeMap<String, Vec<usize>>,
    first_line_by_name: HashMap<(Option<String>, String), usize>,
    first_line_by_client: HashMap<String, usize>,
}

impl FileCheck {
    /// Adds the result for one part, and finds its conflicts with the earlier parts.
    pub(crate) fn add(&mut self, result: Value) -> Result<(), CtlError> {
        let part: CheckedPart = serde_json::from_value(result)
            .map_err(|error| CtlError::Other(format!("unexpected response: {error}")))?;
        self.errors.extend(part.errors_list);
        self.ignored_columns.extend(part.ignored_columns);
        for CheckedLine { line, name, tenant, credentials_id, open_access } in part.checked {
            let by_name = *self.first_line_by_name.entry((tenant, name)).or_insert(line);
            let by_client = *self.first_line_by_client.entry(credentials_id).or_insert(line);
            if by_name < by_client {
                self.errors.push(format!("Line {line}: line {by_name} has the same name"));
            } else if by_client < by_name {
                self.errors.push(format!("Line {line}: line {by_client} is for the same client"));
            }
            for access in open_access {
                let lines = self.open_access.entry(access).or_default();
                lines.push(line);
                if lines.binary_search(&by_client).is_err() {
                    self.errors.push(format!(
                        "Line {line}: this removes a restriction of line {by_client}"
                    ));
                }
            }
        }
        Ok(())
    }

    /// Returns the notes for the user, or fails if a line is invalid.
    pub(crate) fn finish(mut self) -> Result<Vec<String>, CtlError> {
        let count = self.errors.len();
        if count > 0 {
            self.errors.truncate(MAX_SHOWN_ERRORS);
            let errors = self.errors.join("\n");
            let text = format!("nothing was imported; invalid lines: {count}\n{errors}");
            return Err(CtlError::Other(text));
        }
        let ignored =
            self.ignored_columns.iter().map(|name| format!("the column {name:?} is ignored"));
        let open = self.open_access.iter().map(|(access, lines)| match lines.len() - 1 {
            0 => format!("clients of line {} can {access}", lines[0]),
            others => format!("clients of line {} and {others} more can {access}", lines[0]),
        });
        Ok(ignored.chain(open).collect())
    }
}
