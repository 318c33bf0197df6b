//! Prints human-readable tables, or JSON for scripts.

use std::cell::Cell;
use std::io::{self, IsTerminal, Write};

use jiff::Timestamp;
use jiff::tz::TimeZone;
use serde_json::Value;

use super::error::CtlError;

/// Cells are padded to at most this width, so that one long topic does not widen every row. Longer
/// values are still printed in full. `format!` panics if a width exceeds 65,535.
const MAX_COLUMN_WIDTH: usize = 256;

pub(crate) struct Output {
    json: bool,
    /// Times are shown in the time zone of the user.
    zone: TimeZone,
    /// Nobody reads standard output any more.
    is_closed: Cell<bool>,
}

impl Output {
    pub(crate) fn new(json: bool) -> Self {
        Self { json, zone: TimeZone::system(), is_closed: Cell::new(false) }
    }

    pub(crate) fn line(&self, text: &str) -> Result<(), CtlError> {
        self.write(format!("{}\n", printable(text)).as_bytes())
    }

    /// A file or a pipe gets the exact bytes. A terminal gets lines that cannot control it.
    pub(crate) fn payload(&self, payload: &[u8]) -> Result<(), CtlError> {
        match io::stdout().is_terminal() {
            true => String::from_utf8_lossy(payload).lines().try_for_each(|line| self.line(line)),
            false => self.write(payload),
        }
    }

    /// JSON itself escapes only the control characters below U+0020.
    fn json_text(&self, json: &str) -> Result<(), CtlError> {
        let mut text = String::with_capacity(json.len() + 1);
        for char in json.chars().chain(['\n']) {
            match char != '\n' && needs_escape(char) {
                true => text.push_str(&format!("\\u{:04x}", u32::from(char))),
                false => text.push(char),
            }
        }
        self.write(text.as_bytes())
    }

    /// A closed pipe ends only a stream. Any other command must finish its work, so that its exit
    /// code is true.
    fn write(&self, bytes: &[u8]) -> Result<(), CtlError> {
        let mut out = io::stdout().lock();
        match out.write_all(bytes).and_then(|()| out.flush()) {
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => self.is_closed.set(true),
            written => written?,
        }
        Ok(())
    }

    /// Prints a status message, except in JSON mode, where scripts rely on the exit code.
    pub(crate) fn notice(&self, text: &str) -> Result<(), CtlError> {
        if self.json { Ok(()) } else { self.line(text) }
    }

    /// Prints a remark on standard error, so that it does not disturb scripts.
    pub(crate) fn note(&self, text: &str) -> Result<(), CtlError> {
        match writeln!(io::stderr(), "note: {}", printable(text)) {
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
            written => Ok(written?),
        }
    }

    /// Prints the `notes` of a response.
    pub(crate) fn notes(&self, body: &Value) -> Result<(), CtlError> {
        body["notes"].as_array().into_iter().flatten().try_for_each(|note| self.note(&text(note)))
    }

    /// Replaces the status line of a terminal. An empty text removes it.
    pub(crate) fn progress(&self, text: &str) {
        if io::stderr().is_terminal() {
            let _written = write!(io::stderr(), "\r\x1b[K{text}");
        }
    }

    /// Prints a streamed value as one line of JSON in JSON mode, and calls `print` otherwise.
    pub(crate) fn streamed_value(
        &self,
        value: &Value,
        print: impl FnOnce(&Self) -> Result<(), CtlError>,
    ) -> Result<(), CtlError> {
        self.streamed_values(std::slice::from_ref(value), print)
    }

    /// Like [`Self::streamed_value`], for several values at once.
    pub(crate) fn streamed_values(
        &self,
        values: &[Value],
        print: impl FnOnce(&Self) -> Result<(), CtlError>,
    ) -> Result<(), CtlError> {
        match self.json {
            true => values.iter().try_for_each(|value| self.json_text(&value.to_string()))?,
            false => print(self)?,
        }
        if self.is_closed.get() { Err(CtlError::OutputClosed) } else { Ok(()) }
    }

    /// Prints a value as JSON in JSON mode, and calls `print` otherwise.
    pub(crate) fn value(
        &self,
        value: &Value,
        print: impl FnOnce(&Self) -> Result<(), CtlError>,
    ) -> Result<(), CtlError> {
        if self.json { self.json_text(&format!("{value:#}")) } else { print(self) }
    }

    /// Prints the array `data` of a response as a table. In JSON mode, prints the whole response.
    pub(crate) fn table(&self, body: &Value, columns: &[TableColumn<'_>]) -> Result<(), CtlError> {
        self.value(body, |output| {
            output.rows(&body["data"], columns)?;
            let shown = body["data"].as_array().map_or(0, Vec::len) as u64;
            match body["totalElements"].as_u64().filter(|total| *total > shown) {
                Some(total) => {
                    output.note(&format!("showing {shown} of {total} entries; see --help for more"))
                }
                None => Ok(()),
            }
        })
    }

    /// Prints a JSON array as a table with column titles, or "none found" if it is empty.
    pub(crate) fn rows(&self, list: &Value, columns: &[TableColumn<'_>]) -> Result<(), CtlError> {
        let entries = list.as_array().map(Vec::as_slice).unwrap_or_default();
        match entries {
            [] => self.line("none found"),
            entries => self.entries(entries, columns, true),
        }
    }

    /// Prints table rows, with or without the column titles.
    pub(crate) fn entries(
        &self,
        entries: &[Value],
        columns: &[TableColumn<'_>],
        with_titles: bool,
    ) -> Result<(), CtlError> {
        let titles = columns.iter().map(|(title, _)| (*title).to_owned()).collect();
        let rows = entries
            .iter()
            .map(|entry| columns.iter().map(|(_, text)| printable(&text(entry))).collect());
        let rows: Vec<Vec<String>> = std::iter::once(titles).chain(rows).collect();
        let width = |column: usize| rows.iter().map(|row| row[column].chars().count()).max();
        let widths: Vec<usize> =
            (0..columns.len()).filter_map(width).map(|width| width.min(MAX_COLUMN_WIDTH)).collect();
        let skip_titles = !with_titles || entries.is_empty();
        for row in rows.iter().skip(usize::from(skip_titles)) {
            let mut line = String::new();
            for (text, width) in row.iter().zip(&widths) {
                line.push_str(&format!("{text:width$}  "));
            }
            self.write(format!("{}\n", line.trim_end()).as_bytes())?;
        }
        Ok(())
    }

    /// Formats milliseconds since 1970 as a local time. Returns an empty string for null, and for
    /// times from the last day of the year 9999 on.
    pub(crate) fn time(&self, ms: &Value) -> String {
        let time = ms.as_i64().and_then(|ms| Timestamp::from_millisecond(ms).ok());
        let local = time.map(|time| self.zone.to_datetime(time));
        local.map(|local| local.strftime("%F %T").to_string()).unwrap_or_default()
    }
}

/// The title of a column, and a function that returns the cell text for an entry.
pub(crate) type TableColumn<'a> = (&'a str, &'a dyn Fn(&Value) -> String);

/// Formats a JSON value, without quotes if it is a string. Returns an empty string for null.
pub(crate) fn text(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

/// Formats a client ID, or the name that the response gives it if it belongs to an integration.
pub(crate) fn client_name(body: &Value, client_id: &Value) -> String {
    let id = text(client_id);
    let name = body["integrationNames"][id.as_str()].as_str();
    name.map_or(id, |name| format!("{name} (integration)"))
}

/// Whether a character could control the terminal, break a line, or reorder the text around it.
fn needs_escape(char: char) -> bool {
    let is_bidi_mark = matches!(char, '\u{61c}' | '\u{200e}' | '\u{200f}');
    let is_separator_or_override =
        matches!(char, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    char.is_control() || is_bidi_mark || is_separator_or_override
}

/// Escapes control characters, so that client IDs and topics cannot manipulate the terminal.
pub fn printable(text: &str) -> String {
    let escape = |char: char| match needs_escape(char) {
        true => char.escape_default().to_string(),
        false => char.to_string(),
    };
    text.chars().map(escape).collect()
}

/// Returns a function that formats the field `name` of an entry, for use as a table column.
pub(crate) fn field(name: &'static str) -> impl Fn(&Value) -> String {
    move |entry| text(&entry[name])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_and_control_characters_are_readable() {
        let output = Output { zone: TimeZone::UTC, ..Output::new(false) };
        assert_eq!(output.time(&1_797_744_444_576_u64.into()), "2026-12-20 05:27:24");
        assert_eq!(output.time(&Value::Null), "");
        assert_eq!(printable("a\u{1b}[2Kb"), "a\\u{1b}[2Kb");
    }

    /// `format!` panics if a width exceeds 65,535.
    #[test]
    fn a_table_can_contain_a_very_long_value() {
        let output = Output::new(false);
        // Spaces at the end of a line are not printed, which keeps the test's output short.
        let entries = [Value::from(" ".repeat(70_000))];
        let column: TableColumn<'_> = ("TOPIC", &text);
        assert!(output.entries(&entries, &[column], false).is_ok());
    }

    /// The last second of the year 9999 is a common way to say that a block never expires.
    #[test]
    fn a_local_time_after_the_year_9999_is_left_empty() {
        let output = Output { zone: TimeZone::fixed(jiff::tz::offset(1)), ..Output::new(false) };
        assert_eq!(output.time(&253_402_300_799_000_u64.into()), "");
    }
}
