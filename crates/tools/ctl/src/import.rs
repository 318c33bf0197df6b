//! Imports credentials from a CSV file. The file is sent in parts, because hashing each password
//! takes the broker some time. All parts are sent twice. In the first pass, the broker only checks
//! the lines, so that errors are found before anything has changed. In the second, it imports them.

use std::io::{self, IsTerminal, Write};

use serde_json::{Value, json};
use sluice_user_files::csv;

use super::arguments::ImportCredentialsArgs;
use super::client::Client;
use super::error::CtlError;
use super::import_check::FileCheck;
use super::output::Output;

const PATH: &str = "/api/mqtt/client/credentials/bulk_import";
/// Maximum lines per request. A request must finish within a few seconds, or a proxy may close the
/// connection.
const MAX_PART_LINES: usize = 100;
/// Maximum CSV bytes per request, unless a single line is longer. JSON escaping can double the
/// size, and the broker accepts request bodies of up to 64 KiB.
const MAX_PART_BYTES: usize = 28 * 1024;
/// The longest line that fits into a request, after JSON escaping.
const MAX_LINE_BYTES: usize = 63 * 1024;
/// If standard error is not a terminal, progress is printed after this many requests.
const PARTS_PER_PROGRESS_LINE: usize = 5;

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
    tenant: Option<&str>,
    args: &ImportCredentialsArgs,
    output: &Output,
) -> Result<(), CtlError> {
    let file_error = |error: &str| CtlError::Other(format!("{}: {error}", args.file.display()));
    let text = csv::read(&args.file).map_err(|error| file_error(&error.to_string()))?;
    if text.trim().is_empty() {
        return Err(file_error("the file is empty"));
    }
    let header_line = find_header(client, &text, output)?;
    let mut lines = (1..).zip(text.lines());
    let header = lines.find(|(number, _)| *number == header_line);
    let (_, header) = header.ok_or_else(|| file_error("the broker has found no header"))?;
    let parts = split_into_parts(lines, args.from_line);
    let mut send = |part: &FilePart<'_>, pass: ImportPass| {
        let mut body = json!({
            "file": part.lines.join("\n"),
            "headerLine": header,
            "firstLine": part.first_line,
            "strict": args.strict,
            "tenant": tenant,
            "checkOnly": pass == ImportPass::Check,
        });
        if args.no_password {
            body["hasPassword"] = false.into();
        }
        client.post(PATH, &body)
    };
    let mut check = FileCheck::default();
    for (index, part) in parts.iter().enumerate() {
        match part.length_error() {
            Some(error) => check.errors.push(error),
            None => check.add(send(part, ImportPass::Check)?)?,
        }
        show_progress("checked", &parts, index)?;
    }
    check.finish()?.iter().try_for_each(|note| output.note(note))?;
    let mut totals = ["created", "updated", "unchanged"].map(|name| (name, 0));
    let mut need_prefix = 0;
    // With `--check`, the second pass is skipped.
    for (index, part) in parts.iter().enumerate().filter(|_| !args.check) {
        let first_line = part.first_line;
        let interrupted = |error: &str| {
            CtlError::Other(format!(
                "{error}\nthe file was imported up to, but not including, line {first_line}; to \
                 continue, add --from-line {first_line}"
            ))
        };
        let result = send(part, ImportPass::Import).map_err(|e| interrupted(&e.to_string()))?;
        let errors = errors_of(&result);
        if !errors.is_empty() {
            return Err(interrupted(&errors.join("\n")));
        }
        for (name, total) in &mut totals {
            *total += result[*name].as_u64().unwrap_or(0);
        }
        need_prefix += result["needNamedTenant"].as_u64().unwrap_or(0);
        show_progress("imported", &parts, index)?;
    }
    if need_prefix > 0 {
        output.note(&format!("{need_prefix} of these credentials need a login as TENANT:USER"))?;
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

/// Asks the broker which line names the columns. `text` must not be empty.
fn find_header(client: &mut Client, text: &str, output: &Output) -> Result<usize, CtlError> {
    let start = &split_into_parts((1..=MAX_PART_LINES).zip(text.lines()), 1)[0];
    if let Some(error) = start.length_error() {
        return Err(CtlError::Other(error));
    }
    let result =
        client.post(PATH, &json!({ "file": start.lines.join("\n"), "checkOnly": true }))?;
    for line in result["header"]["titleLines"].as_array().into_iter().flatten() {
        output.note(&format!(
            "line {line} is ignored, because it is above the names of the columns"
        ))?;
    }
    Ok(result["header"]["line"].as_u64().unwrap_or(0) as usize)
}

impl FilePart<'_> {
    fn last_line(&self) -> usize {
        self.first_line + self.lines.len() - 1
    }

    /// Checks only the first line, because a long line always gets a part of its own.
    fn length_error(&self) -> Option<String> {
        (Value::from(self.lines[0]).to_string().len() > MAX_LINE_BYTES).then(|| {
            format!("Line {}: the line is longer than {MAX_LINE_BYTES} bytes", self.first_line)
        })
    }
}

/// Splits the numbered lines after the header into parts that fit into a request.
fn split_into_parts<'a>(
    lines: impl Iterator<Item = (usize, &'a str)>,
    from_line: usize,
) -> Vec<FilePart<'a>> {
    let mut parts: Vec<FilePart<'a>> = Vec::new();
    let mut bytes = 0;
    for (number, line) in lines.filter(|(number, _)| *number >= from_line) {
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

fn errors_of(result: &Value) -> Vec<String> {
    let errors = result["errorsList"].as_array().into_iter().flatten();
    errors.filter_map(Value::as_str).map(str::to_owned).collect()
}

/// Reports that the part at `index` is done.
fn show_progress(verb: &str, parts: &[FilePart<'_>], index: usize) -> Result<(), CtlError> {
    let (line, last_line) = (parts[index].last_line(), parts[parts.len() - 1].last_line());
    let mut stderr = io::stderr();
    if stderr.is_terminal() {
        let end = if line == last_line { "\n" } else { "" };
        write!(stderr, "\r{verb} {line} of {last_line} lines{end}")?;
    } else if (index + 1).is_multiple_of(PARTS_PER_PROGRESS_LINE) {
        writeln!(stderr, "{verb} {line} of {last_line} lines")?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_are_limited_in_lines_and_bytes() {
        let long = "x".repeat(MAX_PART_BYTES);
        let mut lines = vec!["short"; MAX_PART_LINES + 1];
        lines.extend([long.as_str(), "short"]);
        let sizes = |from_line| -> Vec<(usize, usize)> {
            let parts = split_into_parts((2..).zip(lines.iter().copied()), from_line);
            parts.iter().map(|part| (part.first_line, part.lines.len())).collect()
        };
        assert_eq!(sizes(0), [(2, MAX_PART_LINES), (102, 1), (103, 1), (104, 1)]);
        assert_eq!(sizes(102), [(102, 1), (103, 1), (104, 1)]);
        assert!(sizes(105).is_empty());
    }
}
