//! Adapts values to the types of their columns, where PostgreSQL's conversion from JSON would
//! change or refuse them.

use tokio_postgres::types::{Oid, Type};

use crate::output::Output;
use crate::time::{format_exactly, from_unix};

/// The years in which a number counts as a Unix time. Other numbers are more likely an uptime, or a
/// date such as 20260101.
const PLAUSIBLE_YEARS: std::ops::Range<i32> = 2000..2200;

/// An `f64` represents all integers below this one exactly.
const MAX_EXACT_INTEGER: f64 = (1_u64 << 53) as f64;

#[derive(Clone, Copy, Debug)]
pub(super) enum ColumnType {
    Bytes,
    Integer,
    Time,
    Other,
}

impl ColumnType {
    pub(super) fn of(oid: Oid) -> Self {
        match Type::from_oid(oid) {
            Some(Type::BYTEA) => Self::Bytes,
            Some(Type::INT2 | Type::INT4 | Type::INT8) => Self::Integer,
            Some(Type::TIMESTAMPTZ | Type::TIMESTAMP | Type::DATE) => Self::Time,
            Some(_) | None => Self::Other,
        }
    }

    /// `payload` is set if `value` stands for the whole payload.
    pub(super) fn adapt(self, value: Output, payload: Option<&[u8]>) -> Output {
        let text = match self {
            Self::Bytes => payload
                .or(as_bytes(&value))
                .map(|bytes| format!("\\x{}", base16ct::lower::encode_string(bytes))),
            Self::Integer => whole_number(&value.text()),
            Self::Time => from_unix(&value.text())
                .filter(|time| PLAUSIBLE_YEARS.contains(&time.year()))
                .and_then(format_exactly),
            Self::Other => None,
        };
        text.map_or(value, |text| Output::Value(text.into()))
    }
}

fn as_bytes(value: &Output) -> Option<&[u8]> {
    match value {
        Output::Bytes(bytes) => Some(bytes),
        Output::Value(_) | Output::Raw(_) => None,
    }
}

/// Writes numbers such as `5.0` and `1e3` as integers.
fn whole_number(text: &str) -> Option<String> {
    if text.contains(['e', 'E']) {
        let number: f64 = text.parse().ok()?;
        let is_exact = number.fract() == 0.0 && number.abs() < MAX_EXACT_INTEGER;
        return is_exact.then(|| number.to_string());
    }
    let (whole, fraction) = text.split_once('.')?;
    fraction.bytes().all(|digit| digit == b'0').then(|| whole.to_owned())
}
