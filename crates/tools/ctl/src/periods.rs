//! Periods and times in arguments.

use std::time::Duration;

use jiff::civil::DateTime;
use jiff::tz::{AmbiguousOffset, TimeZone};
use jiff::{SignedDuration, Span, SpanRelativeTo, Timestamp};

/// A smaller number is more likely a period without its unit than a time from `--json`.
const MIN_TIMESTAMP_MS: u64 = 100_000_000_000;
/// The formats of a local time, each with the milliseconds that such a time covers.
const LOCAL_FORMATS: [(&str, i64); 4] =
    [("%F", 86_400_000), ("%F %R", 60_000), ("%F %T", 1000), ("%F %T%.f", 1)];

/// Parses a time, or a period that ends now. Returns milliseconds since 1970.
pub(crate) fn parse_since(text: &str) -> Result<u64, String> {
    parse_time(text, local_range(text).map(|(first, _)| first))
}

/// Like [`parse_since`], but a local time includes its whole second, minute or day. So the time
/// that is printed for a message selects this message.
pub(crate) fn parse_until(text: &str) -> Result<u64, String> {
    parse_time(text, local_range(text).map(|(_, last)| last))
}

fn parse_time(text: &str, local: Option<Timestamp>) -> Result<u64, String> {
    if let Ok(ms @ MIN_TIMESTAMP_MS..) = text.parse() {
        return Ok(ms);
    }
    let time = match local.or_else(|| text.parse().ok()) {
        Some(time) => time,
        None => {
            let period = parse_period(text).map_err(|error| {
                format!("{error}, or a time such as 2026-12-20T08:00:00Z or '2026-12-20 08:00:00'")
            })?;
            Timestamp::now().checked_sub(period).unwrap_or(Timestamp::UNIX_EPOCH)
        }
    };
    Ok(u64::try_from(time.as_millisecond()).unwrap_or(0))
}

/// The first and the last moment at which the user's clock shows `text`. The date defaults to today.
fn local_range(text: &str) -> Option<(Timestamp, Timestamp)> {
    let zone = TimeZone::system();
    let text = match text.contains('-') {
        true => text.replace('T', " "),
        false => format!("{} {text}", zone.to_datetime(Timestamp::now()).date()),
    };
    let parse = |(format, ms): (&str, i64)| Some((DateTime::strptime(format, &text).ok()?, ms));
    let (start, ms) = LOCAL_FORMATS.into_iter().find_map(parse)?;
    let end = start.checked_add(SignedDuration::from_millis(ms - 1)).ok()?;
    let (first, last) = (zone.to_ambiguous_timestamp(start), zone.to_ambiguous_timestamp(end));
    match (first.offset(), last.offset()) {
        (AmbiguousOffset::Gap { .. }, AmbiguousOffset::Gap { .. }) => None,
        // Some clocks skip from midnight to 01:00.
        (AmbiguousOffset::Gap { .. }, _) => first.later().ok().zip(last.later().ok()),
        _ => first.earlier().ok().zip(last.later().ok()),
    }
}

/// Parses numbers with units, such as `90s` or `1h30m`. A day has 24 hours.
pub(crate) fn parse_period(text: &str) -> Result<Duration, String> {
    // `jiff` would also read a time of day as a period.
    let span = text.parse::<Span>().ok().filter(|_| !text.contains(':'));
    let period = span.and_then(|span| span.to_duration(SpanRelativeTo::days_are_24_hours()).ok());
    period
        .and_then(|period| Duration::try_from(period).ok())
        .ok_or_else(|| "expected a number and a unit, for example 30m, 12h or 7d".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_period_needs_a_unit_of_fixed_length() {
        for (text, seconds) in
            [("0s", 0), ("90s", 90), ("30m", 1800), ("1h30m", 5400), ("7d", 604_800)]
        {
            assert_eq!(parse_period(text), Ok(Duration::from_secs(seconds)), "{text}");
        }
        for text in ["", "30", "-5m", "1mo", "25:00:00", "99999999999999999999d"] {
            assert!(parse_period(text).is_err(), "{text}");
        }
    }
}
