//! Imports credentials from a CSV file. The file is sent in parts, because hashing each password
//! takes the broker some time. All parts are sent twice. In the first pass, the broker only checks
//! the lines, so that errors are found before anything has changed. In the second, it imports them.

use std::io::{self, IsTerminal, Write};
use std::path::Path;

use serde_json::{Value, json};

use super::arguments::ImportCredentialsArgs;
use super::client::{Client, CtlError};
use super::output::Output;

const PATH: &str = "/api/mqtt/client/credentials/bulk_import";
/// Maximum lines per request. A request must finish within a few seconds, or a proxy may close the
/// connection.
const MAX_PART_LINES: usize = 100;
/// Maximum CSV bytes per request, unless a single line is longer. JSON escaping can double the
/// size, and the broker accepts request bodies of up to 64 KiB.
const MAX_PART_BYTES: usize = 28 * 1024;
/// Limits the errors printed, because a wrong header makes every line fail.
const MAX_SHOWN_ERRORS: usize = 100;
/// The number of the first line after the header.
const FIRST_DATA_LINE: usize = 2;

#[derive(Clone, Copy, PartialEq, Eq)]
enum ImportPass {
    Check,
    Import,
}

/// The lines that are sent in one request.
struct FilePart<'a> {
    /// The number of its first line in the file.
    first_line: usize,
    lines: Vec<&'a str>,
}

pub(crate) fn import_credentials(
    client: &mut Client,
    args: &ImportCredentialsArgs,
    output: &Output,
) -> Result<(), CtlError> {
    let text = read(&args.file)?;
    let mut lines = text.lines();
    let mapping = mapping(lines.next().unwrap_or_default());
    let parts = split_into_parts(lines, args.from_line);
    let last_line = parts.last().map_or(0, |part| part.first_line + part.lines.len() - 1);
    let mut errors: Vec<String> = Vec::new();
    for part in &parts {
        errors.extend(errors_of(&send(client, part, &mapping, ImportPass::Check)?));
    }
    if !errors.is_empty() {
        let count = errors.len();
        errors.truncate(MAX_SHOWN_ERRORS);
        let errors = errors.join("\n");
        return Err(CtlError::Other(format!(
            "nothing was imported; invalid lines: {count}\n{errors}"
        )));
    }
    let mut totals = ["created", "updated", "unchanged"].map(|name| (name, 0));
    // With `--check`, the second pass is skipped.
    for part in parts.iter().filter(|_| !args.check) {
        let first_line = part.first_line;
        let interrupted = |error: &str| {
            CtlError::Other(format!(
                "{error}\nthe file was imported up to, but not including, line {first_line}; to \
                 continue, add --from-line {first_line}"
            ))
        };
        let result = send(client, part, &mapping, ImportPass::Import)
            .map_err(|e| interrupted(&e.to_string()))?;
        let errors = errors_of(&result);
        if !errors.is_empty() {
            return Err(interrupted(&errors.join("\n")));
        }
        for (name, total) in &mut totals {
            *total += result[*name].as_u64().unwrap_or(0);
        }
        show_progress(first_line + part.lines.len() - 1, last_line)?;
    }
    let totals = Value::from_iter(totals);
    output.value(&totals, |output| match args.check {
        true => output.line("the file has no errors"),
        false => output.line(&format!(
            "{} created, {} updated, {} unchanged",
            totals["created"], totals["updated"], totals["unchanged"]
        )),
    })
}

fn read(path: &Path) -> Result<String, CtlError> {
    let text = std::fs::read_to_string(path);
    let text = text.map_err(|error| CtlError::Other(format!("{}: {error}", path.display())))?;
    // Spreadsheet programs write a byte order mark. Some end lines with CR only, which `str::lines`
    // does not recognize.
    Ok(text.trim_start_matches('\u{feff}').replace("\r\n", "\n").replace('\r', "\n"))
}

/// Builds the column mapping for the import request, in the format of the REST API of TBMQ
/// (another MQTT broker). `header` is the first line of the file.
fn mapping(header: &str) -> Value {
    let delimiter = [';', '\t', '|'].into_iter().find(|delimiter| header.contains(*delimiter));
    let delimiter = delimiter.unwrap_or(',');
    let column = |name: &str| json!({ "type": name.trim_matches(['"', ' ']).to_uppercase() });
    let columns: Vec<Value> = header.split(delimiter).map(column).collect();
    json!({
        "columns": columns,
        "delimiter": delimiter,
        "authRulesDelimiter": ";",
        // The parts do not include the header line.
        "header": false,
    })
}

/// Splits the lines after the header into parts that fit into a request.
fn split_into_parts<'a>(
    lines: impl Iterator<Item = &'a str>,
    from_line: usize,
) -> Vec<FilePart<'a>> {
    let mut parts: Vec<FilePart<'a>> = Vec::new();
    let mut bytes = 0;
    for (index, line) in lines.enumerate() {
        let number = FIRST_DATA_LINE + index;
        if number < from_line {
            continue;
        }
        bytes += line.len();
        match parts.last_mut() {
            Some(part) if part.lines.len() < MAX_PART_LINES && bytes <= MAX_PART_BYTES => {
                part.lines.push(line);
            }
            Some(_) | None => {
                parts.push(FilePart { first_line: number, lines: vec![line] });
                bytes = line.len();
            }
        }
    }
    parts
}

fn send(
    client: &mut Client,
    part: &FilePart<'_>,
    mapping: &Value,
    pass: ImportPass,
) -> Result<Value, CtlError> {
    let body = json!({
        "file": part.lines.join("\n"),
        "mapping": mapping,
        "firstLine": part.first_line,
        "checkOnly": pass == ImportPass::Check,
    });
    client.post(PATH, &body)
}

fn errors_of(result: &Value) -> Vec<String> {
    let errors = result["errorsList"].as_array().into_iter().flatten();
    errors.filter_map(Value::as_str).map(str::to_owned).collect()
}

/// Shows the progress if standard error is a terminal.
fn show_progress(line: usize, last_line: usize) -> Result<(), CtlError> {
    let mut stderr = io::stderr();
    if stderr.is_terminal() {
        let end = if line == last_line { "\n" } else { "" };
        write!(stderr, "\rline {line} of {last_line}{end}")?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_line_names_the_columns() {
        let types = |header| mapping(header)["columns"].to_string();
        let expected = r#"[{"type":"USERNAME"},{"type":"PASSWORD"}]"#;
        assert_eq!(types("username,password"), expected);
        assert_eq!(types("\"Username\"; PASSWORD"), expected);
    }

    #[test]
    fn parts_are_limited_in_lines_and_bytes() {
        let long = "x".repeat(MAX_PART_BYTES);
        let mut lines = vec!["short"; MAX_PART_LINES + 1];
        lines.extend([long.as_str(), "short"]);
        let sizes = |from_line| -> Vec<(usize, usize)> {
            let parts = split_into_parts(lines.iter().copied(), from_line);
            parts.iter().map(|part| (part.first_line, part.lines.len())).collect()
        };
        assert_eq!(sizes(0), [(2, MAX_PART_LINES), (102, 1), (103, 1), (104, 1)]);
        assert_eq!(sizes(102), [(102, 1), (103, 1), (104, 1)]);
        assert!(sizes(105).is_empty());
    }
}
