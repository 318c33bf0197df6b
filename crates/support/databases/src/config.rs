//! The address of a server, and how to use it.

use std::fmt;
use std::time::Duration;

use sluice_outbound::{OutboundTlsConfig, Verification};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Driver {
    Postgresql,
    /// Also MariaDB.
    Mysql,
    /// Also Valkey.
    Redis,
}

impl Driver {
    pub fn default_port(self) -> u16 {
        match self {
            Self::Postgresql => 5432,
            Self::Mysql => 3306,
            Self::Redis => 6379,
        }
    }
}

impl fmt::Display for Driver {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Postgresql => "PostgreSQL",
            Self::Mysql => "MySQL",
            Self::Redis => "Redis",
        })
    }
}

/// `database`, `username` and `password` may be empty.
#[derive(Clone)]
pub struct DatabaseConfig {
    pub driver: Driver,
    pub host: String,
    pub port: u16,
    /// Refuses loopback and private addresses.
    pub only_public_addresses: bool,
    /// For Redis, a number.
    pub database: String,
    pub username: String,
    pub password: String,
    pub tls: Option<TlsConfig>,
    /// The maximum number of connections.
    pub pool_size: usize,
    /// How many queries may wait behind others of their source. Further ones fail at once.
    pub max_waiting: usize,
    /// The time for a query, including the time to wait for a connection and to open it.
    pub timeout: Duration,
}

#[derive(Clone, Default)]
pub struct TlsConfig {
    pub certificates: OutboundTlsConfig,
    pub verification: Verification,
    /// The name in the server's certificate, if it is not the host.
    pub server_name: Option<String>,
}

#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    #[error(
        "this program was built without the {0} driver: add `--features databases` to \
         `cargo build`, or use the Docker image or the package"
    )]
    NotBuilt(Driver),
    #[error("{0}")]
    Database(String),
    #[error("{0}")]
    CaCertificates(String),
    #[error("{0}")]
    ClientCertificate(String),
}
