//! Runs queries with bound parameters on PostgreSQL, MySQL and Redis, and returns text.
//!
//! Parameters and results hold passwords and their hashes, so no error quotes them.
//!
//! A module uses only those listed before it:
//!
//! * `config` describes a server
//! * `query` has the parameters, the result and the errors of a query
//! * `pool` limits connections, waiting queries and time, for any kind of server
//! * `drivers` has a connection for each kind
//!
//! # Tasks
//!
//! | name | number | job |
//! |---|---|---|
//! | database query | at most the size of each pool | finishes a query even if its caller has left |

#![cfg_attr(not(feature = "drivers"), allow(dead_code, reason = "no database can be opened"))]

mod config;
#[cfg(feature = "drivers")]
mod drivers;
mod pool;
mod query;

use std::net::IpAddr;
use std::sync::Arc;

pub use config::{ConfigError, DatabaseConfig, Driver, TlsConfig};
use pool::Pool;
use query::Query;
pub use query::{MAX_BYTES, MAX_ROWS, Parameter, QueryError, REDIS_COMMANDS, Row, Rows};
pub use sluice_outbound::Verification;

/// A server, and the connections to it.
pub struct Database(Arc<Pool>);

impl Database {
    /// Does not connect. It blocks while it reads certificate files.
    pub fn open(config: DatabaseConfig) -> Result<Self, ConfigError> {
        cfg_select! {
            feature = "drivers" => Ok(Self(Pool::new(drivers::connector(&config)?, &config))),
            _ => Err(ConfigError::NotBuilt(config.driver)),
        }
    }

    /// The statement refers to the parameters as `$1` in PostgreSQL, and as `?` in MySQL. For Redis,
    /// it is one of [`REDIS_COMMANDS`], and the parameters are its arguments. If a connection
    /// breaks, the statement can run twice. The queries of different `source`s take turns.
    ///
    /// Cancel safe: yes.
    pub async fn query(
        &self,
        source: Option<IpAddr>,
        statement: &str,
        parameters: &[Parameter<'_>],
    ) -> Result<Rows, QueryError> {
        self.0.run(source, Query::new(statement, parameters)).await
    }
}
