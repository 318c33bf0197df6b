//! MySQL and MariaDB.

use std::net::SocketAddr;

use futures_util::future::BoxFuture;
use mysql_async::consts::ColumnType;
use mysql_async::prelude::Queryable;
use mysql_async::{ClientIdentity, Column, Conn, Error, IoError, OptsBuilder, SslOpts, Value};
use rustls::RootCertStore;
use rustls::pki_types::PrivateKeyDer;
use sluice_outbound::{Endpoint, IDLE_TIMEOUT, Pem, Verification};

use super::address::Address;
use crate::config::{ConfigError, DatabaseConfig, TlsConfig};
use crate::pool::{Connection, Connector};
use crate::query::{Argument, Fault, MAX_BYTES, Query, Rows};

/// The server shuts down, has killed the connection, or has closed it for being idle.
const CONNECTION_ERRORS: [u16; 3] = [1053, 1927, 4031];
/// Text cannot be converted to a column's character set.
const CHARACTER_SET_ERRORS: [u16; 7] = [1267, 1270, 1271, 1300, 1366, 3854, 3988];
/// These name a missing column, table or privilege, or a timeout. Others can quote values.
const QUOTABLE_ERRORS: [u16; 8] = [1054, 1142, 1143, 1146, 1205, 1267, 1969, 3024];

pub(super) struct Mysql {
    host: Endpoint,
    options: OptsBuilder,
    /// The timeout for MySQL and for MariaDB, each of which refuses the other's. Without it, a
    /// server would continue the queries that Sluice has given up.
    timeouts: [String; 2],
}

impl Mysql {
    pub(super) fn new(address: Address, config: &DatabaseConfig) -> Result<Self, ConfigError> {
        let optional = |text: &String| Some(text.clone()).filter(|text| !text.is_empty());
        let options = OptsBuilder::default()
            .ip_or_hostname(&config.host)
            .tcp_port(config.port)
            .prefer_socket(false)
            .tcp_keepalive(Some(IDLE_TIMEOUT))
            .ssl_opts(config.tls.as_ref().map(tls_options).transpose()?)
            .user(optional(&config.username))
            .pass(optional(&config.password))
            .db_name(optional(&config.database))
            .max_allowed_packet(Some(MAX_BYTES))
            // In a transaction, a connection would keep seeing deleted users.
            .init(vec!["SET autocommit = 1"]);
        let timeouts = [
            format!("SET max_execution_time = {}", config.timeout.as_millis()),
            format!("SET max_statement_time = {}", config.timeout.as_secs_f64()),
        ];
        Ok(Self { host: address.host, options, timeouts })
    }
}

/// The library accepts neither a stream nor a configuration of rustls.
fn tls_options(tls: &TlsConfig) -> Result<SslOpts, ConfigError> {
    let identity = tls.certificates.client_certificate.as_ref().map(identity).transpose();
    let options = SslOpts::default()
        .with_client_identity(identity.map_err(ConfigError::ClientCertificate)?)
        .with_danger_tls_hostname_override(tls.server_name.clone());
    let options = match tls.verification {
        Verification::None => return Ok(options.with_danger_accept_invalid_certs(true)),
        // The library recognizes a wrong name by this word in the error. rustls no longer uses the
        // word, but quotes the expected name.
        Verification::Ca => options
            .with_danger_skip_domain_validation(true)
            .with_danger_tls_hostname_override(Some("NotValidForName")),
        Verification::Full => options,
    };
    let mut roots = match &tls.certificates.ca {
        Some(ca) => ca.certificates().map_err(ConfigError::CaCertificates)?,
        None => rustls_native_certs::load_native_certs().certs,
    };
    roots.retain(|root| RootCertStore::empty().add(root.clone()).is_ok());
    let roots = roots.iter().map(|root| root.to_vec().into()).collect();
    Ok(options.with_disable_built_in_roots(true).with_root_certs(roots))
}

fn identity((certificate, key): &(Pem, Pem)) -> Result<ClientIdentity, String> {
    let encode = |tag: &str, der: &[u8]| pem::encode(&pem::Pem::new(tag, der)).into_bytes();
    let chain = certificate.certificates()?;
    let chain: Vec<u8> = chain.iter().flat_map(|der| encode("CERTIFICATE", der)).collect();
    let key = key.private_key(None)?;
    let tag = match key {
        PrivateKeyDer::Pkcs1(_) => "RSA PRIVATE KEY",
        PrivateKeyDer::Sec1(_) => "EC PRIVATE KEY",
        _ => "PRIVATE KEY",
    };
    Ok(ClientIdentity::new(chain.into(), encode(tag, key.secret_der()).into()))
}

impl Connector for Mysql {
    fn connect(&self) -> BoxFuture<'_, Result<Box<dyn Connection>, Fault>> {
        Box::pin(async {
            let addresses: Vec<_> = self.host.resolve().await?.iter().map(SocketAddr::ip).collect();
            let options = self.options.clone().resolved_ips(Some(addresses));
            let mut connection = Conn::new(options).await.map_err(classify)?;
            for statement in &self.timeouts {
                match connection.query_drop(statement.as_str()).await {
                    Ok(()) | Err(Error::Server(_)) => {}
                    Err(error) => return Err(classify(error)),
                }
            }
            Ok(Box::new(connection) as _)
        })
    }
}

impl Connection for Conn {
    fn query<'a>(&'a mut self, query: &'a Query) -> BoxFuture<'a, Result<Rows, Fault>> {
        Box::pin(async move {
            let statement = self.prep(query.statement.as_str()).await.map_err(classify)?;
            let failed = |error| classify_execution(error, query);
            let arguments: Vec<_> = query.arguments.iter().map(value).collect();
            let mut result = self.exec_iter(statement, arguments).await.map_err(failed)?;
            let columns = result.columns_ref().to_vec();
            let names = columns.iter().map(|column| column.name_str().into_owned());
            let (mut rows, mut bytes) = (Rows { columns: names.collect(), rows: Vec::new() }, 0);
            while let Some(row) = result.next().await.map_err(failed)? {
                let cells: Vec<_> = row.unwrap().into_iter().zip(&columns).map(cell).collect();
                bytes += cells.len() + cells.iter().flatten().map(Vec::len).sum::<usize>();
                if bytes > MAX_BYTES {
                    return Err(Fault::TooLarge);
                }
                rows.push(cells)?;
            }
            // A procedure returns further results.
            result.drop_result().await.map_err(failed)?;
            Ok(rows)
        })
    }
}

fn value(argument: &Argument) -> Value {
    match argument {
        Argument::Null => Value::NULL,
        Argument::Bytes(bytes) => Value::Bytes(bytes.clone()),
        Argument::Integer(number) => Value::Int(*number),
    }
}

fn cell((value, column): (Value, &Column)) -> Option<Vec<u8>> {
    match value {
        Value::NULL => None,
        Value::Bytes(bytes) if column.column_type() == ColumnType::MYSQL_TYPE_BIT => {
            let number = bytes.iter().fold(0, |number, byte| (number << 8) | u64::from(*byte));
            Some(number.to_string().into_bytes())
        }
        Value::Bytes(bytes) => Some(bytes),
        number_or_time => Some(number_or_time.as_sql(true).trim_matches('\'').into()),
    }
}

/// For errors that occur after the server has seen the arguments.
fn classify_execution(error: Error, query: &Query) -> Fault {
    let Error::Server(server) = &error else { return classify(error) };
    let code = server.code;
    if CHARACTER_SET_ERRORS.contains(&code) && query.has_byte(|byte| !byte.is_ascii()) {
        Fault::InvalidValue
    } else if QUOTABLE_ERRORS.contains(&code) || CONNECTION_ERRORS.contains(&code) {
        classify(error)
    } else {
        Fault::Refused(format!("the query failed with MySQL error {code}"))
    }
}

fn classify(error: Error) -> Fault {
    match error {
        Error::Server(error) if CONNECTION_ERRORS.contains(&error.code) => {
            Fault::Disconnected(error.message)
        }
        Error::Server(error) => Fault::Refused(error.message),
        Error::Driver(error) => Fault::disconnected(error),
        Error::Io(IoError::Io(error)) => error.into(),
        error => Fault::disconnected(error),
    }
}
