//! Periods and times in arguments.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

/// Parses an RFC 3339 timestamp, or a period that ends now. Returns milliseconds since 1970.
pub(crate) fn parse_since(text: &str) -> Result<u64, String> {
    let since = match OffsetDateTime::parse(text, &Rfc3339) {
        Ok(time) => SystemTime::from(time),
        Err(_) => {
            let period = parse_period(text)
                .map_err(|error| format!("{error}, or a time such as 2026-12-20T08:00:00Z"))?;
            SystemTime::now().checked_sub(period).unwrap_or(UNIX_EPOCH)
        }
    };
    Ok(since.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64)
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
