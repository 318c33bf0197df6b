//! Writes messages to a table of PostgreSQL or TimescaleDB.
//!
//! All rows of a batch are passed to a single statement as one JSON parameter. PostgreSQL converts
//! the values to the types of the columns.

mod columns;
mod repeats;
mod sql;
mod update;

use std::time::Duration;

use parking_lot::Mutex;
use serde_json::{Value, json};
use sluice_outbound::{ConnectError, Endpoint, IDLE_TIMEOUT};
use sluice_telemetry::task;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};
use tokio_postgres::config::SslMode;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::{Oid, Type};
use tokio_postgres::{Client, Config, NoTls, Row};

use self::columns::ColumnType;
use self::repeats::{KEY_QUERY, Key, key_parameter};
use self::sql::{converted_rows, insert_statement, quote_table, types_statement};
use self::update::Update;
use crate::batch::{Failure, PreparedMessage, TargetBatch};
use crate::config_reader::ConfigReader;
use crate::credentials::{self, CREDENTIALS, Credentials};
use crate::expression::ExpressionContext;
use crate::format::Format;
use crate::output::Fields;
use crate::{
    BoxFuture, FieldError, IsStopped, Message, Outcome, Target, TargetRestrictions, TemporaryError,
};

const HOST: &str = "clientConfiguration.host";
const DATABASE: &str = "clientConfiguration.database";
const TABLE: &str = "clientConfiguration.table";
const FIELDS: &str = "fields";

const CANNOT_COMPARE: &str = "the key is taken, and Sluice cannot tell whether by the same row; \
                              that needs the privilege SELECT, or the message ID in the key";

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const TRANSACTION_TIMEOUT: Duration = Duration::from_mins(1);

/// Starts a transaction with server-side timeouts. The server must time out before Sluice does,
/// because a server that is waiting for a lock does not notice a closed connection. `SET LOCAL` is
/// needed for PgBouncer, which refuses these settings as startup options, and would leak a plain
/// `SET` to other clients.
const BEGIN: &str = "BEGIN; SET LOCAL lock_timeout = '10s'; SET LOCAL statement_timeout = '50s'; \
                     SET LOCAL idle_in_transaction_session_timeout = '60s'";

/// Maximum number of idle connections kept open.
const MAX_IDLE_CONNECTIONS: usize = 16;

/// How long the types of the columns are cached, since the table can be altered at any time.
const COLUMN_TYPES_TTL: Duration = Duration::from_secs(1);

pub(crate) struct PostgresqlTarget {
    endpoint: Endpoint,
    config: Config,
    format: Format,
    table: String,
    update: Option<Update>,
    statement: String,
    /// Converts the rows as `statement` does, but does not insert them.
    conversion: String,
    /// The types of the columns in `format`, and when they were read.
    column_types: Mutex<Option<(Instant, Vec<ColumnType>)>>,
    /// Each connection, with the time of its last use.
    idle: Mutex<Vec<(Instant, DatabaseConnection)>>,
}

struct DatabaseConnection {
    client: Client,
    /// The task that reads from and writes to the socket.
    io_task: JoinHandle<()>,
}

impl DatabaseConnection {
    /// Uses an explicit transaction, so that the server does not commit a statement that finishes
    /// after Sluice has stopped waiting for it.
    async fn execute(
        &self,
        statement: &str,
        json: &str,
    ) -> Result<Vec<Row>, tokio_postgres::Error> {
        self.client.batch_execute(BEGIN).await?;
        let executed = self.client.query_typed(statement, &[(&json, Type::TEXT)]).await;
        let end = if executed.is_ok() { "COMMIT" } else { "ROLLBACK" };
        let ended = self.client.batch_execute(end).await;
        executed.and_then(|rows| ended.map(|()| rows))
    }
}

impl Drop for DatabaseConnection {
    fn drop(&mut self) {
        // Otherwise, the connection stays open until the server has answered all requests.
        self.io_task.abort();
    }
}

#[derive(Debug, thiserror::Error)]
enum PostgresError {
    #[error(transparent)]
    Connect(#[from] ConnectError),
    #[error("{}", describe(.0))]
    Postgres(#[from] tokio_postgres::Error),
    #[error("no response within {} s", .0.as_secs())]
    Timeout(Duration),
}

/// Returns the server's error message, if any. The library's own message says only `db error`.
fn describe(error: &tokio_postgres::Error) -> String {
    error.as_db_error().map_or_else(|| error.to_string(), |error| error.message().to_owned())
}

/// Marks the words of a trigger, so that the status can hide them from viewers.
fn describe_retry(error: &tokio_postgres::Error) -> String {
    let context = error.as_db_error().and_then(|error| error.where_());
    if context.is_some_and(|context| context.contains("PL/")) {
        return format!("{}: {}", crate::TRIGGER_FAILED, describe(error));
    }
    describe(error)
}

impl PostgresqlTarget {
    pub(crate) fn open(
        settings: &mut ConfigReader<'_>,
        restrictions: &TargetRestrictions,
    ) -> Option<Self> {
        let host = settings.required_text(HOST, "db.example.com").to_owned();
        let port = settings.number("clientConfiguration.port", 5432, 1..=65_535) as u16;
        let database = settings.required_text(DATABASE, "plant");
        let table = settings.required_text(TABLE, "public.measurements");
        let has_tls = settings.flag(credentials::SSL, false);
        let credentials = Credentials::read(settings);
        let format = Format::read(settings);
        if format.field_names().next().is_none() || format.field_names().any(|name| name == "*") {
            let example = r#"{"time": "time", "device": "levels[1]", "value": "payload.value"}"#;
            settings.error(
                FIELDS,
                format!("expected an expression for each column (without *), such as {example}"),
            );
        }
        let update = Update::read(settings, &format);
        let statement = match &update {
            Some(update) => update.statement(table, &format),
            None => insert_statement(table, format.field_names()),
        };
        let tls =
            has_tls.then(|| credentials::value_or_report(settings, HOST, credentials.tls.load()));
        let mut config = Config::new();
        config
            .user(&credentials.username)
            .password(&credentials.password)
            .dbname(database)
            .application_name("sluice")
            // This module encrypts the connection itself.
            .ssl_mode(SslMode::Disable);
        let only_public_addresses = restrictions.only_public_addresses;
        Some(Self {
            endpoint: Endpoint { host, port, tls: tls.flatten(), only_public_addresses },
            config,
            table: table.to_owned(),
            update,
            statement,
            conversion: format!("SELECT count(*) FROM {}", converted_rows(table)),
            format,
            column_types: Mutex::default(),
            idle: Mutex::default(),
        })
    }

    /// Returns the row as a JSON object, or `None` if the message is skipped.
    fn prepare(
        &self,
        context: &ExpressionContext<'_>,
        types: &[ColumnType],
    ) -> Result<Option<Vec<u8>>, String> {
        if !self.format.includes(context)? {
            return Ok(None);
        }
        let mut row = Fields::new();
        for (index, (name, expression)) in self.format.fields().iter().enumerate() {
            let value =
                expression.output(context).map_err(|reason| format!("fields.{name}: {reason}"))?;
            if value.is_null() && self.update.as_ref().is_some_and(|it| it.requires(name)) {
                return Err(format!("fields.{name}: the value is missing, but updates need it"));
            }
            let payload = expression.is_variable("payload").then_some(&context.message.payload[..]);
            let column = types.get(index).unwrap_or(&ColumnType::Other);
            row.insert(name.clone(), column.adapt(value, payload));
        }
        serde_json::to_vec(&row).map(Some).map_err(|error| error.to_string())
    }

    async fn column_types(&self) -> Result<Vec<ColumnType>, PostgresError> {
        let cached = self.column_types.lock().clone();
        if let Some((_, types)) = cached.filter(|(read, _)| read.elapsed() < COLUMN_TYPES_TTL) {
            return Ok(types);
        }
        let statement = types_statement(&self.table, self.format.field_names());
        let mut types = Vec::new();
        for row in self.execute(&statement, "[]").await? {
            types.extend(row.try_get::<_, Vec<Oid>>(0)?.into_iter().map(ColumnType::of));
        }
        *self.column_types.lock() = Some((Instant::now(), types.clone()));
        Ok(types)
    }

    /// Executes a statement whose only parameter is `json`.
    async fn execute(&self, statement: &str, json: &str) -> Result<Vec<Row>, PostgresError> {
        let connection = match self.take_idle() {
            Some(connection) => connection,
            None => self.connect().await?,
        };
        let result = timeout(TRANSACTION_TIMEOUT, connection.execute(statement, json)).await;
        let Ok(result) = result else {
            // A firewall that has forgotten this connection has forgotten the others too.
            self.idle.lock().clear();
            return Err(PostgresError::Timeout(TRANSACTION_TIMEOUT));
        };
        let is_reusable = result.as_ref().err().is_none_or(|error| {
            // A user who may only insert is refused each comparison.
            let is_denied = error.code() == Some(&SqlState::INSUFFICIENT_PRIVILEGE);
            is_rejection(error) || is_suspect(error) || is_denied
        });
        if is_reusable {
            let mut idle = self.idle.lock();
            if idle.len() < MAX_IDLE_CONNECTIONS {
                idle.push((Instant::now(), connection));
            }
        }
        Ok(result?)
    }

    fn take_idle(&self) -> Option<DatabaseConnection> {
        let mut idle = self.idle.lock();
        idle.retain(|(since, open)| since.elapsed() < IDLE_TIMEOUT && !open.client.is_closed());
        idle.pop().map(|(_, connection)| connection)
    }

    async fn connect(&self) -> Result<DatabaseConnection, PostgresError> {
        let connecting = async {
            let stream = self.endpoint.connect_tcp().await?;
            let stream = self.endpoint.start_postgresql_tls(stream).await?;
            let (client, connection) = self.config.connect_raw(stream, NoTls).await?;
            // The result can be ignored, because calls on `client` also report connection errors.
            let io_task =
                task::spawn("PostgreSQL connection", async move { drop(connection.await) });
            Ok(DatabaseConnection { client, io_task })
        };
        timeout(CONNECT_TIMEOUT, connecting)
            .await
            .unwrap_or(Err(PostgresError::Timeout(CONNECT_TIMEOUT)))
    }

    async fn send(&self, items: &[PreparedMessage<'_, Vec<u8>>]) -> Result<(), Failure> {
        let rows: Vec<&[u8]> = items.iter().map(|item| item.content.as_slice()).collect();
        let rows = [b"[", rows.join(&b","[..]).as_slice(), b"]"].concat();
        let rows = String::from_utf8(rows).map_err(Failure::temporary)?;
        let mut written = self.execute(&self.statement, &rows).await;
        if self.update.is_none()
            && let Err(PostgresError::Postgres(error)) = &written
            && let Some(key) = key_parameter(error, &self.table, &self.format)
        {
            written = self.insert_without_repeats(&key, &rows, items.len()).await;
            if let Err(PostgresError::Postgres(error)) = &written
                && is_refused_statement(error)
            {
                return Err(Failure::Rejected(format!("{CANNOT_COMPARE}: {}", describe(error))));
            }
        }
        match written {
            Ok(_) => Ok(()),
            Err(PostgresError::Postgres(error)) => {
                if is_rejection(&error) || self.is_conversion_error(&error, &rows).await {
                    return Err(Failure::Rejected(describe(&error)));
                }
                if is_suspect(&error) {
                    return Err(Failure::Suspect(describe_retry(&error)));
                }
                Err(Failure::temporary(describe_retry(&error)))
            }
            Err(error) => Err(Failure::temporary(error)),
        }
    }

    /// `key` is the parameter of [`KEY_QUERY`].
    async fn insert_without_repeats(
        &self,
        key: &str,
        rows: &str,
        row_count: usize,
    ) -> Result<Vec<Row>, PostgresError> {
        let found = self.execute(KEY_QUERY, key).await?;
        let statement = match found.first() {
            Some(row) => Key::read(row)?.retry_statement(&self.table, &self.format, row_count),
            None => self.statement.clone(),
        };
        self.execute(&statement, rows).await
    }

    /// Finds columns and constraints that would make the table refuse every row, or every repeat.
    async fn check_table(&self) -> Vec<FieldError> {
        let columns: Vec<_> = self.format.field_names().collect();
        let target = json!({ "table": quote_table(&self.table), "columns": columns });
        // Ignore a failure, because inserts work without access to the system catalogs.
        let rows = self.execute(include_str!("check_table.sql"), &target.to_string()).await;
        let error = |row: Row| {
            Some(FieldError { field: row.try_get(0).ok()?, reason: row.try_get(1).ok()? })
        };
        rows.into_iter().flatten().filter_map(error).collect()
    }

    /// Whether the values in `rows` have caused `error`. For arrays and types such as `tsvector`
    /// and `ltree`, PostgreSQL reports invalid values with error codes that can also have other
    /// causes. So this converts the rows without inserting them. The values are at fault if that
    /// fails with the same code, but converting zero rows succeeds.
    async fn is_conversion_error(&self, error: &tokio_postgres::Error, rows: &str) -> bool {
        let codes =
            [SqlState::SYNTAX_ERROR, SqlState::PROGRAM_LIMIT_EXCEEDED, SqlState::INTERNAL_ERROR];
        if !error.code().is_some_and(|code| codes.contains(code)) {
            return false;
        }
        let converted = self.execute(&self.conversion, rows).await;
        matches!(converted, Err(PostgresError::Postgres(again)) if again.code() == error.code())
            && self.execute(&self.conversion, "[]").await.is_ok()
    }
}

/// Whether the error itself shows that the values of a row have caused it. For ambiguous errors,
/// see [`PostgresqlTarget::is_conversion_error`].
fn is_rejection(error: &tokio_postgres::Error) -> bool {
    let Some(error) = error.as_db_error() else { return false };
    match *error.code() {
        // A row is too large for an index or a page. The server uses the same code when it refuses
        // all writes to prevent a wraparound of transaction IDs.
        SqlState::PROGRAM_LIMIT_EXCEEDED => {
            error.constraint().is_some()
                || error.routine().is_some_and(|routine| routine.starts_with("index_form_tuple"))
                || error.routine() == Some("RelationGetBufferForTuple")
        }
        // The table has no partition for the row. If nobody has created the partition for the
        // current period, this affects every row.
        SqlState::CHECK_VIOLATION if error.routine() == Some("ExecFindPartition") => false,
        // JSON is nested too deeply, or a trigger refuses the row.
        SqlState::STATEMENT_TOO_COMPLEX | SqlState::RAISE_EXCEPTION => true,
        // Class 22 contains data exceptions, and class 23 constraint violations.
        ref state => state.code().starts_with("22") || state.code().starts_with("23"),
    }
}

/// Whether the error may affect only some rows, although an operator can repair its cause.
fn is_suspect(error: &tokio_postgres::Error) -> bool {
    // A missing partition, row-level security, a trigger's own error code, and two rows to which a
    // trigger has given one key.
    let routine = error.as_db_error().and_then(|error| error.routine());
    matches!(
        routine,
        Some(
            "ExecFindPartition"
                | "ExecWithCheckOptions"
                | "exec_stmt_raise"
                | "ExecOnConflictUpdate"
        )
    )
}

/// Class 42 contains missing privileges, and unknown columns and operators.
fn is_refused_statement(error: &tokio_postgres::Error) -> bool {
    error.code().is_some_and(|state| state.code().starts_with("42"))
}

fn field_error(error: &PostgresError) -> FieldError {
    let code = match error {
        PostgresError::Connect(error) => return credentials::connect_error(HOST, error),
        PostgresError::Postgres(error) => error.code().cloned(),
        PostgresError::Timeout(_) => None,
    };
    let field = match code {
        Some(SqlState::INVALID_PASSWORD | SqlState::INVALID_AUTHORIZATION_SPECIFICATION) => {
            CREDENTIALS
        }
        Some(SqlState::INVALID_CATALOG_NAME) => DATABASE,
        Some(
            SqlState::UNDEFINED_TABLE
            | SqlState::INSUFFICIENT_PRIVILEGE
            | SqlState::INVALID_SCHEMA_NAME
            | SqlState::WRONG_OBJECT_TYPE
            | SqlState::OBJECT_NOT_IN_PREREQUISITE_STATE
            | SqlState::FEATURE_NOT_SUPPORTED
            | SqlState::LOCK_NOT_AVAILABLE,
        ) => TABLE,
        Some(
            SqlState::UNDEFINED_COLUMN | SqlState::UNDEFINED_FUNCTION | SqlState::GENERATED_ALWAYS,
        ) => FIELDS,
        // No unique constraint has these columns.
        Some(SqlState::INVALID_COLUMN_REFERENCE) => update::KEY,
        Some(_) | None => HOST,
    };
    FieldError { field: field.into(), reason: error.to_string() }
}

impl Target for PostgresqlTarget {
    fn deliver_until<'a>(
        &'a self,
        messages: &'a [Message],
        is_stopped: IsStopped<'a>,
    ) -> BoxFuture<'a, Result<Vec<Outcome>, TemporaryError>> {
        Box::pin(async move {
            let types = self.column_types().await.map_err(|error| TemporaryError {
                message: error.to_string(),
                outcomes: vec![None; messages.len()],
                ..TemporaryError::default()
            })?;
            let mut batch = TargetBatch::new(messages, messages.len().max(1), |context| {
                self.prepare(context, &types)
            });
            while let Some(items) = batch.next_part(is_stopped)? {
                let result = self.send(items).await;
                batch.report(result)?;
            }
            Ok(batch.into_outcomes())
        })
    }

    fn check(&self) -> BoxFuture<'_, Result<(), Vec<FieldError>>> {
        Box::pin(async {
            // Insert zero rows, because PostgreSQL checks privileges only when it executes a
            // statement.
            let inserted = self.execute(&self.statement, "[]").await;
            inserted.map_err(|error| vec![field_error(&error)])?;
            self.column_types().await.map_err(|error| vec![field_error(&error)])?;
            let errors = self.check_table().await;
            if errors.is_empty() { Ok(()) } else { Err(errors) }
        })
    }

    fn preview(&self, message: &Message) -> Value {
        let types = self.column_types.lock().clone().map(|(_, types)| types).unwrap_or_default();
        match self.prepare(&ExpressionContext::new(message), &types) {
            Ok(Some(row)) => json!({
                "statement": self.statement,
                "row": crate::json::parse(&row).unwrap_or_default(),
            }),
            Ok(None) => json!({ "skipped": true }),
            Err(reason) => json!({ "rejected": reason }),
        }
    }
}

#[cfg(test)]
mod key_tests;
#[cfg(test)]
mod tests;
