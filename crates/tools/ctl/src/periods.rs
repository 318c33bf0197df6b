//! Periods and times in arguments.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use time::format_description::well_known::Rfc3339;
use time::macros::format_description;
use time::{OffsetDateTime, PrimitiveDateTime, UtcOffset};

/// A smaller number is more likely a period without its unit than a time from `--json`.
const MIN_TIMESTAMP_MS: u64 = 100_000_000_000;

/// The offset of the user's time zone at a given time.
pub(crate) fn local_offset(time: OffsetDateTime) -> UtcOffset {
    UtcOffset::local_offset_at(time).unwrap_or(UtcOffset::UTC)
}

/// Parses a time, or a period that ends now. Returns milliseconds since 1970.
pub(crate) fn parse_since(text: &str) -> Result<u64, String> {
    parse_time(text, local_times(text, " 00:00:00.000").and_then(Iterator::min))
}

/// Like [`parse_since`], but a local time includes its whole second, minute or day. So the time
/// that is printed for a message selects this message.
pub(crate) fn parse_until(text: &str) -> Result<u64, String> {
    parse_time(text, local_times(text, " 23:59:59.999").and_then(Iterator::max))
}

fn parse_time(text: &str, local: Option<OffsetDateTime>) -> Result<u64, String> {
    if let Ok(ms @ MIN_TIMESTAMP_MS..) = text.parse() {
        return Ok(ms);
    }
    let time = match local.or_else(|| OffsetDateTime::parse(text, &Rfc3339).ok()) {
        Some(time) => SystemTime::from(time),
        None => {
            let period = parse_period(text).map_err(|error| {
                format!("{error}, or a time such as 2026-12-20T08:00:00Z or '2026-12-20 08:00:00'")
            })?;
            SystemTime::now().checked_sub(period).unwrap_or(UNIX_EPOCH)
        }
    };
    Ok(time.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64)
}

/// The moments at which the user's clock shows `text`: two of them if the clock is set back then.
/// The date defaults to today, and `defaults` completes the time of day.
fn local_times(text: &str, defaults: &str) -> Option<impl Iterator<Item = OffsetDateTime>> {
    let now = OffsetDateTime::now_utc();
    let text = match text.get(2..3) {
        Some(":") => format!("{} {text}", now.to_offset(local_offset(now)).date()),
        _ => text.replace('T', " "),
    };
    let missing = defaults.get(text.len().checked_sub("2026-12-20".len())?..)?;
    if missing.starts_with(|char: char| char.is_ascii_digit()) {
        return None;
    }
    let format = format_description!("[year]-[month]-[day] [hour]:[minute]:[second].[subsecond]");
    let shown = PrimitiveDateTime::parse(&format!("{text}{missing}"), &format).ok()?;
    let nearby = [-1, 1].map(|days| shown.assume_utc().saturating_add(time::Duration::days(days)));
    let moments = nearby.map(|time| shown.assume_offset(local_offset(time)));
    Some(moments.into_iter().filter(|time| time.offset() == local_offset(*time)))
}

/// Parses a number with a unit: s, m, h or d.
pub(crate) fn parse_period(text: &str) -> Result<Duration, String> {
    let period = || {
        let (number, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
        let unit_seconds = match unit {
            "s" => 1,
            "m" => 60,
            "h" => 3600,
            "d" => 86_400,
            _ => return None,
        };
        Some(Duration::from_secs(number.parse::<u64>().ok()?.checked_mul(unit_seconds)?))
    };
    period().ok_or_else(|| "expected a number and a unit, for example 30m, 12h or 7d".to_owned())
}
