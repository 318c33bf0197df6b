//! Redis. The library only encodes and parses, because its connections read replies of any size.

use futures_util::future::BoxFuture;
use redis::{Cmd, ServerError, Value, cmd, parse_redis_value_async};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::address::{Address, Stream};
use crate::config::{ConfigError, DatabaseConfig};
use crate::pool::{Connection, Connector};
use crate::query::{Argument, Fault, MAX_BYTES, Query, REDIS_COMMANDS, Rows};

pub(super) struct Redis {
    address: Address,
    login: Vec<Cmd>,
}

impl Redis {
    pub(super) fn new(address: Address, config: &DatabaseConfig) -> Result<Self, ConfigError> {
        let mut login = Vec::new();
        let username = Some(&config.username).filter(|name| !name.is_empty());
        if username.is_some() || !config.password.is_empty() {
            login.push(cmd("AUTH").arg(username).arg(&config.password).clone());
        }
        if !matches!(config.database.as_str(), "" | "0") {
            let invalid = |_| ConfigError::Database("a Redis database must be a number".into());
            login.push(cmd("SELECT").arg(config.database.parse::<u32>().map_err(invalid)?).clone());
        }
        Ok(Self { address, login })
    }
}

impl Connector for Redis {
    fn connect(&self) -> BoxFuture<'_, Result<Box<dyn Connection>, Fault>> {
        Box::pin(async {
            let stream = self.address.host.connect_tcp().await?;
            let mut session = Session(self.address.peer.start_tls(stream).await?);
            for command in &self.login {
                session.exchange(command).await?;
            }
            Ok(Box::new(session) as _)
        })
    }
}

struct Session(Stream);

impl Session {
    async fn exchange(&mut self, command: &Cmd) -> Result<Value, Fault> {
        self.0.write_all(&command.get_packed_command()).await?;
        self.0.flush().await?;
        let mut stream = (&mut self.0).take(MAX_BYTES as u64);
        match parse_redis_value_async(&mut Default::default(), &mut stream).await {
            Ok(Value::ServerError(error)) => Err(classify(&error)),
            Ok(value) => Ok(value),
            Err(_) if stream.limit() == 0 => Err(Fault::TooLarge),
            Err(error) if error.is_io_error() => Err(std::io::Error::other(error).into()),
            Err(_) => Err(Fault::disconnected("the response is not from Redis")),
        }
    }
}

impl Connection for Session {
    fn query<'a>(&'a mut self, query: &'a Query) -> BoxFuture<'a, Result<Rows, Fault>> {
        Box::pin(async {
            let name = query.statement.to_ascii_uppercase();
            if !REDIS_COMMANDS.contains(&name.as_str()) {
                let expected = REDIS_COMMANDS.join(", ");
                return Err(Fault::Refused(format!("expected one of the commands {expected}")));
            }
            let mut command = cmd(&name);
            for argument in &query.arguments {
                command.arg(&*argument.text().ok_or(Fault::InvalidValue)?);
            }
            let values = match self.exchange(&command).await? {
                Value::Array(values) => values,
                value => vec![value],
            };
            let cells: Vec<_> = values.into_iter().map(cell).collect();
            let mut rows = Rows { columns: columns(&name, &query.arguments), rows: Vec::new() };
            for row in cells.chunks(rows.columns.len().max(1)) {
                if row.iter().any(Option::is_some) {
                    rows.push(row.to_vec())?;
                }
            }
            Ok(rows)
        })
    }
}

fn columns(command: &str, arguments: &[Argument]) -> Vec<String> {
    match command {
        "HGET" | "HMGET" => {
            let fields = arguments.iter().skip(1).filter_map(Argument::text);
            fields.map(|field| String::from_utf8_lossy(&field).into_owned()).collect()
        }
        "HGETALL" => vec!["field".into(), "value".into()],
        _ => vec!["value".into()],
    }
}

fn cell(value: Value) -> Option<Vec<u8>> {
    match value {
        Value::BulkString(bytes) => Some(bytes),
        Value::SimpleString(text) => Some(text.into_bytes()),
        _ => None,
    }
}

fn classify(error: &ServerError) -> Fault {
    // Redis puts keys and arguments in quotes.
    let details = error.details().and_then(|text| text.split(['\'', '`']).next());
    let reason = format!("{} {}", error.code(), details.unwrap_or_default().trim_end());
    match error.code() {
        // A user name can select a key that holds something else.
        "WRONGTYPE" => Fault::InvalidValue,
        "MOVED" | "ASK" => Fault::Refused("Redis Cluster is not supported".into()),
        _ => Fault::Refused(reason),
    }
}
