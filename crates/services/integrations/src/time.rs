//! Reads and formats times.

use time::UtcDateTime;
use time::format_description::well_known::Rfc3339;

/// Returns a Unix time in milliseconds as, for example, `2026-12-20T20:55:58.123Z`. A time after
/// the year 9999, which RFC 3339 cannot express, becomes the last second of that year.
pub(crate) fn rfc3339(unix_ms: u64) -> String {
    let unix_s = (unix_ms / 1000).cast_signed();
    let time = UtcDateTime::from_unix_timestamp(unix_s).unwrap_or(UtcDateTime::MAX);
    let (year, month, day) = time.to_calendar_date();
    let (hours, minutes, seconds) = time.as_hms();
    let (month, ms) = (u8::from(month), unix_ms % 1000);
    format!("{year:04}-{month:02}-{day:02}T{hours:02}:{minutes:02}:{seconds:02}.{ms:03}Z")
}

/// Like [`rfc3339`], but with as many decimals as the time needs.
pub(crate) fn format_exactly(time: UtcDateTime) -> Option<String> {
    time.format(&Rfc3339).ok()
}

/// Reads a Unix time in seconds, milliseconds, microseconds or nanoseconds. The size of the number
/// shows the unit for all times from 1974 to 5137.
pub(crate) fn from_unix(number: &str) -> Option<UtcDateTime> {
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let decimals = match whole.parse::<i64>().ok()?.unsigned_abs().checked_ilog10() {
        None | Some(..11) => 9,
        Some(11..14) => 6,
        Some(14..17) => 3,
        Some(17..) => 0,
    };
    if !fraction.bytes().all(|digit| digit.is_ascii_digit()) {
        return None;
    }
    // Moving the decimal point in the text avoids the rounding errors of an `f64`.
    let nanoseconds = format!("{whole}{fraction:0<decimals$.decimals$}").parse().ok()?;
    UtcDateTime::from_unix_timestamp_nanos(nanoseconds).ok()
}

#[test]
fn times_are_formatted() {
    for (unix_ms, expected) in [
        (0, "1970-01-01T00:00:00.000Z"),
        (951_782_399_999, "2000-02-28T23:59:59.999Z"),
        (951_782_400_000, "2000-02-29T00:00:00.000Z"),
        (951_868_800_000, "2000-03-01T00:00:00.000Z"),
        (1_735_689_599_000, "2024-12-31T23:59:59.000Z"),
        (4_107_542_400_001, "2100-03-01T00:00:00.001Z"),
        (u64::MAX, "9999-12-31T23:59:59.615Z"),
    ] {
        assert_eq!(rfc3339(unix_ms), expected);
    }
}
