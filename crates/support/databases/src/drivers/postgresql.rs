//! PostgreSQL. `tokio-postgres` logs in, and this module sends the queries.
//!
//! The library's own queries return binary values, and look up types such as enums with named
//! statements, which fail behind PgBouncer. Here, a query is one round trip with an unnamed
//! statement, and the server converts every type from and to text.

use std::io;

use bytes::BytesMut;
use fallible_iterator::FallibleIterator;
use futures_util::future::BoxFuture;
use postgres_protocol::message::backend::{ErrorResponseBody, Message};
use postgres_protocol::message::frontend;
use postgres_protocol::{IsNull, Oid};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio_postgres::config::SslMode;
use tokio_postgres::types::Type;
use tokio_postgres::{Config, NoTls};

use super::address::{Address, Stream};
use crate::config::DatabaseConfig;
use crate::pool::{Connection, Connector};
use crate::query::{Argument, Fault, MAX_BYTES, Query, Rows};

const TEXT_FORMAT: i16 = 0;

/// The classes of errors that describe the server or the statement. Others can quote values.
const QUOTABLE_CLASSES: [&str; 10] = ["08", "0A", "25", "28", "3F", "40", "42", "53", "55", "57"];
const DATA_EXCEPTION: &str = "22";

pub(super) struct Postgresql {
    address: Address,
    login: Config,
    /// Precedes each query, and holds only for its transaction, as PgBouncer requires. Without the
    /// timeout, a server that waits for a lock would keep every connection that Sluice has closed.
    settings: String,
}

impl Postgresql {
    pub(super) fn new(address: Address, config: &DatabaseConfig) -> Self {
        let mut login = Config::new();
        login.user(&config.username).password(&config.password).dbname(&config.database);
        // The stream is already encrypted.
        login.application_name("sluice").ssl_mode(SslMode::Disable);
        let settings = format!(
            "SELECT set_config('statement_timeout', '{}', true), \
             set_config('bytea_output', 'hex', true)",
            config.timeout.as_millis()
        );
        Self { address, login, settings }
    }
}

impl Connector for Postgresql {
    fn connect(&self) -> BoxFuture<'_, Result<Box<dyn Connection>, Fault>> {
        Box::pin(async {
            let stream = self.address.host.connect_tcp().await?;
            let mut stream = self.address.peer.start_postgresql_tls(stream).await?;
            if let Err(error) = self.login.connect_raw(&mut stream, NoTls).await {
                // The error itself says only `db error`, or the like.
                let cause = std::error::Error::source(&error).unwrap_or(&error);
                return Err(Fault::Disconnected(format!("cannot log in: {cause}")));
            }
            Ok(
                Box::new(Session {
                    stream,
                    input: BytesMut::new(),
                    settings: self.settings.clone(),
                }) as _,
            )
        })
    }
}

struct Session {
    stream: Stream,
    input: BytesMut,
    settings: String,
}

impl Connection for Session {
    fn query<'a>(&'a mut self, query: &'a Query) -> BoxFuture<'a, Result<Rows, Fault>> {
        Box::pin(async {
            let mut request = BytesMut::new();
            frontend::parse("", &self.settings, [], &mut request)?;
            execute(&[], &[], &mut request)?;
            frontend::parse("", &query.statement, [], &mut request)?;
            frontend::describe(b'S', "", &mut request)?;
            // As text, these bytes would be escapes or errors for a parameter of the type `bytea`.
            let types = if query.has_byte(|byte| matches!(byte, 0 | b'\\' | 0x80..)) {
                self.exchange(request.clone()).await?.parameter_types
            } else {
                Vec::new()
            };
            execute(&query.arguments, &types, &mut request)?;
            Ok(self.exchange(request).await?.rows)
        })
    }
}

/// Appends the messages that run the last parsed statement.
fn execute(arguments: &[Argument], types: &[Oid], request: &mut BytesMut) -> Result<(), Fault> {
    let formats = types.iter().map(|oid| i16::from(*oid == Type::BYTEA.oid()));
    let write = |argument: &Argument, buffer: &mut BytesMut| {
        let Some(text) = argument.text() else { return Ok(IsNull::Yes) };
        buffer.extend_from_slice(&text);
        Ok(IsNull::No)
    };
    frontend::bind("", "", formats, arguments, write, [TEXT_FORMAT], request)
        .map_err(|_| Fault::Refused("the query has too many parameters".into()))?;
    Ok(frontend::execute("", 0, request)?)
}

impl Session {
    async fn exchange(&mut self, mut request: BytesMut) -> Result<Response, Fault> {
        frontend::sync(&mut request);
        self.stream.write_all(&request).await?;
        self.stream.flush().await?;
        let mut response = Response::default();
        let mut stream = (&mut self.stream).take(MAX_BYTES as u64);
        loop {
            // The parser would reserve the announced length.
            if let [_, a, b, c, d, ..] = self.input[..]
                && u32::from_be_bytes([a, b, c, d]) as usize > MAX_BYTES
            {
                return Err(Fault::TooLarge);
            }
            match Message::parse(&mut self.input)? {
                Some(Message::ReadyForQuery(_)) => {
                    return response.fault.take().map_or(Ok(response), Err);
                }
                Some(message) => response.add(message)?,
                None if stream.limit() == 0 => return Err(Fault::TooLarge),
                None => {
                    self.input.reserve(4096);
                    if stream.read_buf(&mut self.input).await? == 0 {
                        return Err(Fault::disconnected("the server closed the connection"));
                    }
                }
            }
        }
    }
}

#[derive(Default)]
struct Response {
    parameter_types: Vec<Oid>,
    column_types: Vec<Option<Type>>,
    rows: Rows,
    /// The server is converting the parameters, and has not read any table yet.
    is_binding: bool,
    fault: Option<Fault>,
}

impl Response {
    fn add(&mut self, message: Message) -> Result<(), Fault> {
        match message {
            Message::ParameterDescription(body) => {
                self.parameter_types = body.parameters().collect()?;
                self.is_binding = true;
            }
            Message::BindComplete => self.is_binding = false,
            Message::RowDescription(body) => {
                (self.rows.columns, self.column_types) = body
                    .fields()
                    .map(|field| Ok((field.name().to_owned(), Type::from_oid(field.type_oid()))))
                    .unzip()?;
            }
            // The row of the settings has no description.
            Message::DataRow(body) if !self.column_types.is_empty() => {
                let ranges: Vec<_> = body.ranges().collect()?;
                let cells = ranges.into_iter().zip(&self.column_types);
                let cells = cells.map(|(range, kind)| cell(&body.buffer()[range?], kind.as_ref()));
                self.rows.push(cells.collect())?;
            }
            Message::ErrorResponse(body) => match self.classify(&body)? {
                fault if fault.keeps_connection() => self.fault = Some(fault),
                fault => return Err(fault),
            },
            _ => {}
        }
        Ok(())
    }

    fn classify(&self, error: &ErrorResponseBody) -> io::Result<Fault> {
        let field = |tag| {
            let found = error.fields().find(|field| Ok(field.type_() == tag))?;
            let text = found.map(|field| String::from_utf8_lossy(field.value_bytes()).into_owned());
            io::Result::Ok(text.unwrap_or_default())
        };
        let code = field(b'C')?;
        if self.is_binding && code.starts_with(DATA_EXCEPTION) {
            return Ok(Fault::InvalidValue);
        }
        // A function can put values into its statements and errors.
        let is_in_function = !field(b'W')?.is_empty();
        let reason =
            if !is_in_function && QUOTABLE_CLASSES.iter().any(|class| code.starts_with(class)) {
                field(b'M')?
            } else {
                format!("the query failed with SQLSTATE {code}; see the server's log")
            };
        Ok(if field(b'S')? == "FATAL" {
            Fault::Disconnected(reason)
        } else {
            Fault::Refused(reason)
        })
    }
}

fn cell(text: &[u8], kind: Option<&Type>) -> Option<Vec<u8>> {
    match kind {
        Some(&Type::BOOL) => Some(if text == b"t" { b"1" } else { b"0" }.to_vec()),
        Some(&Type::BPCHAR) => {
            let padding = text.iter().rev().take_while(|byte| **byte == b' ').count();
            Some(text[..text.len() - padding].to_vec())
        }
        Some(&Type::BYTEA) => {
            let pairs = text.strip_prefix(b"\\x")?.chunks(2);
            pairs.map(|pair| u8::from_str_radix(str::from_utf8(pair).ok()?, 16).ok()).collect()
        }
        Some(_) | None => Some(text.to_vec()),
    }
}
