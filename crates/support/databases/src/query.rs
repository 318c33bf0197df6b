//! A query, its result and its errors.

use std::borrow::Cow;
use std::fmt::Display;

/// A larger result is an error, because a partial list of rules could lack one that denies.
pub const MAX_ROWS: usize = 10_000;
pub const MAX_BYTES: usize = 4 << 20;

/// `HGET` and `HMGET` return a row with a column for each field, or no row if all are missing.
/// `HGETALL` returns the columns `field` and `value`, and the others only `value`.
pub const REDIS_COMMANDS: [&str; 7] =
    ["GET", "HGET", "HMGET", "HGETALL", "SMEMBERS", "LRANGE", "PING"];

/// The server converts a parameter to the type that the statement needs.
#[derive(Clone, Copy)]
pub enum Parameter<'a> {
    Null,
    Text(&'a str),
    Bytes(&'a [u8]),
    Integer(i64),
}

/// An owned [`Parameter`].
pub(crate) enum Argument {
    Null,
    Bytes(Vec<u8>),
    Integer(i64),
}

impl Argument {
    pub(crate) fn text(&self) -> Option<Cow<'_, [u8]>> {
        match self {
            Self::Null => None,
            Self::Bytes(bytes) => Some(bytes.into()),
            Self::Integer(number) => Some(number.to_string().into_bytes().into()),
        }
    }
}

pub(crate) struct Query {
    pub(crate) statement: String,
    pub(crate) arguments: Vec<Argument>,
}

impl Query {
    pub(crate) fn new(statement: &str, parameters: &[Parameter<'_>]) -> Self {
        let arguments = parameters.iter().map(|parameter| match *parameter {
            Parameter::Null => Argument::Null,
            Parameter::Text(text) => Argument::Bytes(text.into()),
            Parameter::Bytes(bytes) => Argument::Bytes(bytes.into()),
            Parameter::Integer(number) => Argument::Integer(number),
        });
        Self { statement: statement.to_owned(), arguments: arguments.collect() }
    }

    /// Whether any argument contains such a byte.
    pub(crate) fn has_byte(&self, matches: impl Fn(&u8) -> bool) -> bool {
        self.arguments.iter().filter_map(Argument::text).any(|text| text.iter().any(&matches))
    }
}

/// Each cell is null, the bytes of a binary column, or text. Booleans are `1` and `0`.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Rows {
    pub columns: Vec<String>,
    pub rows: Vec<Vec<Option<Vec<u8>>>>,
}

impl Rows {
    pub fn iter(&self) -> impl Iterator<Item = Row<'_>> {
        self.rows.iter().map(|cells| Row { columns: &self.columns, cells })
    }

    pub fn first(&self) -> Option<Row<'_>> {
        self.iter().next()
    }

    pub(crate) fn push(&mut self, cells: Vec<Option<Vec<u8>>>) -> Result<(), Fault> {
        self.rows.push(cells);
        if self.rows.len() > MAX_ROWS { Err(Fault::TooLarge) } else { Ok(()) }
    }
}

#[derive(Clone, Copy)]
pub struct Row<'a> {
    columns: &'a [String],
    cells: &'a [Option<Vec<u8>>],
}

impl<'a> Row<'a> {
    /// Ignores the case of the name. Returns `None` for null, and if there is no such column.
    pub fn get(self, column: &str) -> Option<&'a [u8]> {
        self.at(self.columns.iter().position(|name| name.eq_ignore_ascii_case(column))?)
    }

    pub fn at(self, index: usize) -> Option<&'a [u8]> {
        self.cells.get(index)?.as_deref()
    }

    pub fn cells(self) -> impl Iterator<Item = (&'a str, Option<&'a [u8]>)> {
        self.columns.iter().map(String::as_str).zip(self.cells.iter().map(Option::as_deref))
    }
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum QueryError {
    /// The server cannot be reached, refuses the login, or does not respond in time.
    #[error("{0}")]
    Unavailable(String),
    /// The server refuses the query, or the result is too large.
    #[error("{0}")]
    Failed(String),
    #[error("all connections to the database are busy")]
    Busy,
    /// For example, `bob` for a column of UUIDs. This says nothing about the server's health.
    #[error("a value does not fit the type of its column or key")]
    InvalidValue,
}

/// The error of a driver.
pub(crate) enum Fault {
    Disconnected(String),
    /// The rest of the result has not been read.
    TooLarge,
    Refused(String),
    InvalidValue,
}

impl Fault {
    pub(crate) fn disconnected(reason: impl Display) -> Self {
        Self::Disconnected(reason.to_string())
    }

    pub(crate) fn keeps_connection(&self) -> bool {
        matches!(self, Self::Refused(_) | Self::InvalidValue)
    }
}

impl From<std::io::Error> for Fault {
    fn from(error: std::io::Error) -> Self {
        Self::Disconnected(format!("the connection failed: {error}"))
    }
}

impl From<Fault> for QueryError {
    fn from(fault: Fault) -> Self {
        match fault {
            Fault::Disconnected(reason) => Self::Unavailable(reason),
            Fault::TooLarge => Self::Failed(format!(
                "the result has more than {MAX_ROWS} rows or {} MiB",
                MAX_BYTES >> 20
            )),
            Fault::Refused(reason) => Self::Failed(reason),
            Fault::InvalidValue => Self::InvalidValue,
        }
    }
}
