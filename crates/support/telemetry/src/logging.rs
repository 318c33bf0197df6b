//! Configures logging: text or JSON lines on standard error, filtered by `RUST_LOG`.

use std::any::Any;
use std::fmt;
use std::io::{self, IsTerminal, Write};
use std::panic;
use std::str::Chars;
use std::sync::OnceLock;

use parking_lot::Mutex;
use tracing::field::{Field, Visit};
use tracing::{Event, Subscriber};
use tracing_subscriber::field::{RecordFields, VisitOutput};
use tracing_subscriber::filter::{LevelFilter, ParseError, Targets};
use tracing_subscriber::fmt::FmtContext;
use tracing_subscriber::fmt::format::{
    Compact, DefaultVisitor, Format, FormatEvent, FormatFields, Json, Writer,
};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::registry::LookupSpan;
use tracing_subscriber::reload;
use tracing_subscriber::util::SubscriberInitExt;

/// The filter if `RUST_LOG` is not set. fjall, the database of embedded storage, logs details about
/// its files at the level INFO.
pub const DEFAULT_FILTER: &str = "info,fjall=warn,lsm_tree=warn";
/// These log only warnings and errors with every filter that does not name them.
const VERBOSE_LIBRARIES: [&str; 2] = ["fjall", "lsm_tree"];

/// The fields whose values clients choose. Such a value can be 64 KiB long.
const CLIENT_FIELDS: [&str; 6] = ["client", "client_id", "filter", "queue", "topic", "username"];
/// The values of [`CLIENT_FIELDS`] are truncated to this many characters.
const MAX_CLIENT_FIELD_CHARS: usize = 256;
/// The message and all other values are truncated to this many characters.
const MAX_FIELD_CHARS: usize = 8192;

/// Logging could not be configured.
#[derive(Debug, thiserror::Error)]
pub enum LoggingError {
    #[error(
        "invalid log filter {value:?} (RUST_LOG): {error}; example: `info,sluice_session=debug`"
    )]
    Filter { value: String, error: String },
    #[error("logging is already configured in this process")]
    AlreadyConfigured,
    #[error("logging is not configured in this process")]
    NotConfigured,
}

/// The current filter, and a function that replaces it.
struct CurrentFilter {
    text: Mutex<String>,
    replace: Box<dyn Fn(Targets) -> Result<(), reload::Error> + Send + Sync>,
}

static FILTER: OnceLock<CurrentFilter> = OnceLock::new();
static FORMAT: Mutex<LogFormat> = Mutex::new(LogFormat::Text);

/// Returns the current filter, in the format of `RUST_LOG`.
pub fn log_filter() -> String {
    FILTER.get().map(|filter| filter.text.lock().clone()).unwrap_or_default()
}

/// Replaces the filter until the process ends. An empty string selects the default.
pub fn set_log_filter(text: &str) -> Result<(), LoggingError> {
    let current = FILTER.get().ok_or(LoggingError::NotConfigured)?;
    let filter = parse_filter(text)?;
    let mut current_text = current.text.lock();
    (current.replace)(filter).map_err(|_| LoggingError::NotConfigured)?;
    *current_text = effective_filter(text);
    Ok(())
}

fn effective_filter(text: &str) -> String {
    if text.trim().is_empty() { DEFAULT_FILTER.into() } else { text.trim().to_owned() }
}

/// The format of log lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogFormat {
    Text,
    Json,
}

/// Applies `logging.level`, or `RUST_LOG` if that is empty.
pub fn set_configured_log_filter(level: &str) -> Result<(), LoggingError> {
    set_log_filter(&configured_filter(level))
}

fn configured_filter(level: &str) -> String {
    if level.is_empty() { std::env::var("RUST_LOG").unwrap_or_default() } else { level.to_owned() }
}

pub fn is_log_filter(text: &str) -> bool {
    parse_filter(text).is_ok()
}

pub fn set_log_format(format: LogFormat) {
    *FORMAT.lock() = format;
}

/// Configures logging for this process, with the filter in `RUST_LOG`. Panics are logged as errors.
pub fn init(format: LogFormat) -> Result<(), LoggingError> {
    let value = configured_filter("");
    let (filter, handle) = reload::Layer::new(parse_filter(&value)?);
    FILTER.get_or_init(|| CurrentFilter {
        text: Mutex::new(effective_filter(&value)),
        replace: Box::new(move |filter| handle.reload(filter)),
    });
    set_log_format(format);
    let result = subscriber(io::stderr, use_colors(), || *FORMAT.lock()).with(filter).try_init();
    result.map_err(|_| LoggingError::AlreadyConfigured)?;
    panic::set_hook(Box::new(|info| {
        let at = info.location().map(ToString::to_string).unwrap_or_default();
        let thread = std::thread::current().name().unwrap_or("unnamed").to_owned();
        tracing::error!(at, thread, "panic: {}", panic_text(info.payload()));
    }));
    Ok(())
}

/// Formats events of all levels, and writes them to the writer that `out` returns.
fn subscriber<W: Write + 'static>(
    out: impl Fn() -> W + Send + Sync + 'static,
    colors: bool,
    current: fn() -> LogFormat,
) -> impl Subscriber + Send + Sync + 'static {
    let json = Format::default().json().flatten_event(true);
    let json = SanitizedJson(json.with_current_span(false).with_span_list(false));
    let format = TextOrJson { current, text: Format::default().compact(), json };
    let builder = tracing_subscriber::fmt().with_max_level(LevelFilter::TRACE).with_writer(out);
    builder.with_ansi(colors).fmt_fields(EscapedFields).event_format(format).finish()
}

struct TextOrJson {
    current: fn() -> LogFormat,
    text: Format<Compact>,
    json: SanitizedJson<Format<Json>>,
}

impl<S: Subscriber + for<'a> LookupSpan<'a>> FormatEvent<S, EscapedFields> for TextOrJson {
    fn format_event(
        &self,
        context: &FmtContext<'_, S, EscapedFields>,
        writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        if is_cache_advice(event) {
            return Ok(());
        }
        match (self.current)() {
            LogFormat::Text => self.text.format_event(context, writer, event),
            LogFormat::Json => self.json.format_event(context, writer, event),
        }
    }
}

/// At each start, fjall advises a larger block cache. Its size is small on purpose, and no setting.
/// A filter by module would also hide warnings about files.
fn is_cache_advice(event: &Event<'_>) -> bool {
    let mut is_advice = false;
    // Libraries that use the `log` crate all have this target.
    if event.metadata().target() == "log" {
        event.record(&mut |_: &Field, value: &dyn fmt::Debug| {
            is_advice |= format!("{value:?}").starts_with("Cache shard capacity");
        });
    }
    is_advice
}

/// Calls `emit`, and writes the events that it logs to standard output instead of the log. They are
/// JSON lines like those of the log, but they are not truncated, and the level is INFO regardless
/// of `RUST_LOG`.
pub fn print_as_json(emit: impl FnOnce()) {
    let builder = tracing_subscriber::fmt().with_writer(io::stdout).json().flatten_event(true);
    tracing::subscriber::with_default(builder.finish(), emit);
}

/// Colors are used on a terminal, unless `NO_COLOR` is set (<https://no-color.org>).
fn use_colors() -> bool {
    let disabled = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
    io::stderr().is_terminal() && !disabled
}

/// Whether a character could forge a log line, control the terminal, or reorder the text around it.
/// Client IDs can contain such characters.
pub fn needs_escape(char: char) -> bool {
    let is_line_separator = matches!(char, '\u{2028}' | '\u{2029}');
    let is_bidi_mark = matches!(char, '\u{61c}' | '\u{200e}' | '\u{200f}');
    let is_bidi_override = matches!(char, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    char.is_control() || is_line_separator || is_bidi_mark || is_bidi_override
}

/// Formats the message and the fields of an event without colors, truncated and escaped.
struct EscapedFields;

impl<'writer> FormatFields<'writer> for EscapedFields {
    fn format_fields<R: RecordFields>(
        &self,
        mut writer: Writer<'writer>,
        fields: R,
    ) -> fmt::Result {
        let mut text = String::new();
        let text_is_empty = true;
        let mut visitor = TextVisitor(DefaultVisitor::new(Writer::new(&mut text), text_is_empty));
        fields.record(&mut visitor);
        visitor.0.finish()?;
        for char in text.chars() {
            if needs_escape(char) {
                write!(writer, "{}", char.escape_default())?;
            } else {
                writer.write_char(char)?;
            }
        }
        Ok(())
    }
}

fn max_chars(field: &str) -> usize {
    if CLIENT_FIELDS.contains(&field) { MAX_CLIENT_FIELD_CHARS } else { MAX_FIELD_CHARS }
}

fn truncated(field: &Field, value: &str) -> String {
    match value.char_indices().nth(max_chars(field.name())) {
        Some((end, _)) => format!("{}…", &value[..end]),
        None => value.to_owned(),
    }
}

/// Whether an unquoted value could be mistaken for further fields, or for another client's value.
/// Whitespace counts only in [`CLIENT_FIELDS`], because other values, such as errors, normally
/// contain spaces.
fn needs_quotes(field: &str, value: &str) -> bool {
    let is_ambiguous = value.contains(['=', '"'])
        || (CLIENT_FIELDS.contains(&field) && value.contains(char::is_whitespace));
    is_ambiguous && field != "message"
}

/// Truncates the values of the text format, and quotes them if necessary. [`DefaultVisitor`] quotes
/// all strings, but not the values that are logged with `%` or `?`.
struct TextVisitor<'a>(DefaultVisitor<'a>);

impl Visit for TextVisitor<'_> {
    fn record_str(&mut self, field: &Field, value: &str) {
        self.0.record_str(field, &truncated(field, value));
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        let value = truncated(field, &format!("{value:?}"));
        if needs_quotes(field.name(), &value) {
            self.0.record_str(field, &value);
        } else {
            self.0.record_debug(field, &format_args!("{value}"));
        }
    }
}

/// Truncates and escapes the values of the JSON format. It rewrites the finished line, because the
/// JSON formatter does not accept a custom visitor.
struct SanitizedJson<F>(F);

impl<S, N, F> FormatEvent<S, N> for SanitizedJson<F>
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
    F: FormatEvent<S, N>,
{
    fn format_event(
        &self,
        context: &FmtContext<'_, S, N>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let mut line = String::new();
        self.0.format_event(context, Writer::new(&mut line), event)?;
        let mut chars = line.chars();
        // The object is flat, so the string before a value is its key.
        let mut last_string = String::new();
        while let Some(char) = chars.next() {
            writer.write_char(char)?;
            if char == '"' {
                last_string = read_json_string(&mut chars, max_chars(&last_string));
                write!(writer, "{last_string}\"")?;
            }
        }
        Ok(())
    }
}

/// Reads a JSON string up to and including its closing quote. Returns its first `limit` characters,
/// still encoded. An escape sequence counts as one character.
fn read_json_string(chars: &mut Chars<'_>, limit: usize) -> String {
    let mut text = String::new();
    for count in 0_usize.. {
        let rest = chars.as_str();
        let Some(char) = chars.next().filter(|char| *char != '"') else { break };
        if char == '\\' && chars.next() == Some('u') {
            // Skips the four hexadecimal digits.
            chars.nth(3);
        }
        if count >= limit {
            text.push_str(if count == limit { "…" } else { "" });
        } else if needs_escape(char) {
            text.push_str(&format!("\\u{:04x}", u32::from(char)));
        } else {
            text.push_str(&rest[..rest.len() - chars.as_str().len()]);
        }
    }
    text
}

fn parse_filter(value: &str) -> Result<Targets, LoggingError> {
    // `Targets` would read an empty directive as `error`.
    let directives = value.split(',').map(str::trim).filter(|directive| !directive.is_empty());
    let directives = directives.collect::<Vec<_>>().join(",");
    let directives = if directives.is_empty() { DEFAULT_FILTER } else { &directives };
    if let Some(word) = directives.split(',').find(|directive| is_unknown_level(directive)) {
        let error = format!("{word:?} is not one of off, error, warn, info, debug and trace");
        return Err(LoggingError::Filter { value: value.to_owned(), error });
    }
    // rustls warns about invalid handshakes, so any client could fill the log.
    let rustls = if directives.contains("rustls") { "" } else { ",rustls=error" };
    let mut filter: Targets =
        format!("{directives}{rustls}").parse().map_err(|error: ParseError| {
            LoggingError::Filter { value: value.to_owned(), error: error.to_string() }
        })?;
    for library in VERBOSE_LIBRARIES {
        let is_named = filter.iter().any(|(target, _)| target == library);
        if !is_named && filter.default_level() > Some(LevelFilter::WARN) {
            filter = filter.with_target(library, LevelFilter::WARN);
        }
    }
    Ok(filter)
}

/// Whether a directive without `=` is neither a level nor a module of Sluice. [`Targets`] would
/// read a word such as `warning` as a module name, and would then log only that module, which
/// suppresses even errors.
fn is_unknown_level(directive: &str) -> bool {
    !directive.contains('=')
        && !directive.starts_with("sluice")
        && directive.parse::<LevelFilter>().is_err()
}

/// The message of a panic.
pub(super) fn panic_text(payload: &(dyn Any + Send)) -> &str {
    if let Some(text) = payload.downcast_ref::<&str>() {
        text
    } else if let Some(text) = payload.downcast_ref::<String>() {
        text
    } else {
        "(no message)"
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[derive(Clone, Default)]
    struct Output(Arc<Mutex<Vec<u8>>>);

    impl Write for Output {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().extend_from_slice(bytes);
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn an_empty_filter_selects_the_default() {
        for empty in ["", " ", ","] {
            let filter = parse_filter(empty).unwrap().to_string();
            let mut directives: Vec<&str> = filter.split(',').collect();
            directives.sort_unstable();
            assert_eq!(directives, ["fjall=warn", "info", "lsm_tree=warn", "rustls=error"]);
        }
    }

    #[test]
    fn an_event_is_one_line_without_control_characters() {
        // `ESC [ 8 m` hides the text that follows.
        let client_id = "a\r\nb\u{1b}[8m\u{1b}[2K\u{9b}2K";
        for colors in [false, true] {
            let output = Output::default();
            let writer = output.clone();
            let subscriber = subscriber(move || writer.clone(), colors, || LogFormat::Text);
            tracing::subscriber::with_default(subscriber, || {
                tracing::info!(%client_id, "two\nlines");
            });
            let line = String::from_utf8(output.0.lock().clone()).unwrap();
            assert!(line.contains(r"a\r\nb\u{1b}[8m\u{1b}[2K\u{9b}2K"), "{line:?}");
            assert_eq!(line.find('\n'), Some(line.len() - 1), "{line:?}");
            assert_eq!(line.contains('\u{1b}'), colors, "{line:?}");
        }
    }

    #[test]
    fn a_value_cannot_imitate_other_fields() {
        for (client_id, error, expected) in [
            ("a", "timed out", "client_id=a error=timed out"),
            ("a b", "none", r#"client_id="a b" error=none"#),
            ("a peer=b", "none", r#"client_id="a peer=b" error=none"#),
            (r#""a\"#, "none", r#"client_id="\"a\\" error=none"#),
            ("a", "no topic t peer=b", r#"client_id=a error="no topic t peer=b""#),
        ] {
            let output = Output::default();
            let writer = output.clone();
            let subscriber = subscriber(move || writer.clone(), false, || LogFormat::Text);
            tracing::subscriber::with_default(subscriber, || {
                tracing::info!(%client_id, %error, "set A=1");
            });
            let line = String::from_utf8(output.0.lock().clone()).unwrap();
            assert!(line.contains(&format!(" set A=1 {expected}")), "{line:?}");
        }
    }

    #[test]
    fn long_messages_are_kept_up_to_a_limit() {
        let (kept, error) = ("k".repeat(MAX_FIELD_CHARS), "e".repeat(MAX_FIELD_CHARS + 1));
        let emit = || tracing::info!(error = error.as_str(), "{kept}");
        let output = Output::default();
        let (text, json) = (output.clone(), output.clone());
        tracing::subscriber::with_default(
            subscriber(move || text.clone(), false, || LogFormat::Text),
            emit,
        );
        tracing::subscriber::with_default(
            subscriber(move || json.clone(), false, || LogFormat::Json),
            emit,
        );
        let log = String::from_utf8(output.0.lock().clone()).unwrap();
        assert_eq!(log.matches(kept.as_str()).count(), 2);
        assert_eq!(log.matches(format!("\"{}…\"", &error[1..]).as_str()).count(), 2);
        assert_eq!(log.matches('…').count(), 2);
    }

    fn selects_debug(filter: &str, module: &str) -> bool {
        parse_filter(filter).unwrap().would_enable(module, &tracing::Level::DEBUG)
    }

    #[test]
    fn verbose_libraries_stay_quiet_unless_a_filter_names_them() {
        assert!(selects_debug("debug", "sluice_session"));
        assert!(!selects_debug("debug", "fjall::journal"));
        assert!(!selects_debug("debug,fjall=debug", "lsm_tree"));
        assert!(selects_debug("info,fjall=debug", "fjall::journal"));
        assert!(!parse_filter("off").unwrap().would_enable("fjall", &tracing::Level::WARN));
    }

    #[test]
    fn a_misspelled_level_is_an_error() {
        for invalid in ["warning", "inof,sluice=debug"] {
            assert!(parse_filter(invalid).is_err(), "{invalid}");
        }
        for valid in ["WARN", "off", "sluice", "info,sluice_session::claim", "fjall=trace"] {
            assert!(parse_filter(valid).is_ok(), "{valid}");
        }
    }

    #[test]
    fn an_invalid_filter_is_quoted_in_the_error() {
        let error = parse_filter("sluice=loud").unwrap_err().to_string();
        assert!(error.contains("sluice=loud"), "{error}");
    }
}
