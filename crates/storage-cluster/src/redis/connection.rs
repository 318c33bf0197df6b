//! A connection to one Redis master.
//!
//! A *term* is the time during which one server process is the master with one replication history.
//! All commands of a connection go to the same process. As long as the term stays the same, no
//! write sent over the connection has been lost.

use std::fmt;
use std::path::Path;
use std::time::Duration;

use parking_lot::Mutex;
use redis::aio::MultiplexedConnection;
use redis::{
    AsyncConnectionConfig, Client, ClientTlsConfig, Cmd, ConnectionAddr, ConnectionInfo, ErrorKind,
    FromRedisValue, IntoConnectionInfo, Pipeline, RedisConnectionInfo, RedisError, RedisResult,
    TlsCertificates, Value,
};
use sha2::{Digest, Sha256};
use sluice_storage::{StorageError, StorageUse};
use tokio::time::Instant;

use super::info::ServerInfo;
use super::script::SCRIPTS;
use super::tls_name;
use crate::redis_settings::{RedisAddress, RedisKind, RedisPassword, RedisSettings, RedisTls};

/// With Sentinel, how long writes keep waiting for a replica after the last replica has
/// disappeared. That replica may have been promoted to master, which Sentinel announces within this
/// time.
const PROMOTION_DELAY: Duration = Duration::from_secs(4);

/// Identifies a *term*: the time during which one Redis process is the master without interruption.
/// The value is a hash of the server's `run_id` and `master_replid`. A value of all zeros means "no
/// term".
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(super) struct MasterTerm(pub(super) [u8; 8]);

pub(super) struct MasterConnection {
    connection: MultiplexedConnection,
    pub(super) address: RedisAddress,
    pub(super) term: MasterTerm,
    /// When the server last reported a replica. `None` means that writes need not wait for one.
    replica_seen: Mutex<Option<Instant>>,
    uses_sentinel: bool,
}

/// The replication state of a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ServerRole {
    pub(super) is_master: bool,
    pub(super) term: MasterTerm,
    pub(super) replicas: u64,
}

pub(super) fn unavailable(text: impl Into<String>) -> StorageError {
    StorageError::Unavailable(text.into())
}

/// The error for a command that the server has refused.
pub(super) fn refused(error: impl fmt::Display) -> StorageError {
    unavailable(format!("Redis refused a command: {error}"))
}

/// Converts an error of the Redis client.
pub(super) fn failed(error: &RedisError) -> StorageError {
    server_error("Redis", error)
}

/// Codes of errors that only an operator can resolve.
const AUTH_ERROR_CODES: [&str; 3] = ["NOAUTH", "NOPERM", "WRONGPASS"];

/// Converts a Redis error to `Rejected` if an operator has to resolve it, and otherwise to
/// `Unavailable`.
fn server_error(server: &str, error: &RedisError) -> StorageError {
    let text = format!("{server}: {error}");
    let is_rejected = error.code().is_some_and(|code| AUTH_ERROR_CODES.contains(&code))
        || matches!(error.kind(), ErrorKind::AuthenticationFailed | ErrorKind::InvalidClientConfig);
    if is_rejected { StorageError::Rejected(text) } else { StorageError::Unavailable(text) }
}

/// Connects to a server, which may be a replica or a Sentinel.
pub(super) async fn connect(
    settings: &RedisSettings,
    address: &RedisAddress,
    password: Option<&RedisPassword>,
    username: Option<&str>,
) -> Result<MultiplexedConnection, StorageError> {
    let certificates = match settings.tls.clone() {
        None => None,
        Some(tls) => {
            let read = tokio::task::spawn_blocking(move || read_certificates(&tls)).await;
            Some(read.map_err(|_| unavailable("cannot read the certificates for Redis"))??)
        }
    };
    let config = AsyncConnectionConfig::new()
        .set_connection_timeout(Some(settings.connect_timeout))
        .set_response_timeout(Some(settings.read_timeout));
    let open = |address: &RedisAddress, config: AsyncConnectionConfig| {
        let client = create_client(settings, address, password, username, certificates.clone());
        async move { client?.get_multiplexed_async_connection_with_config(&config).await }
    };
    let mut connection = open(address, config.clone()).await;
    for (name, resolver) in tls_name::alternatives(&settings.kind, address) {
        if connection.as_ref().is_err_and(tls_name::is_mismatch) {
            let named = RedisAddress { host: name.to_owned(), port: address.port };
            connection = open(&named, config.clone().set_dns_resolver(resolver)).await;
        }
    }
    connection.map_err(|error| server_error(&format!("Redis at {address}"), &error))
}

/// Describes a wrong connection type, if that explains why a server is unusable.
pub(super) async fn wrong_mode(
    mut connection: MultiplexedConnection,
    kind: &RedisKind,
    address: &RedisAddress,
) -> Option<String> {
    let reply = redis::cmd("INFO").arg("server").query_async(&mut connection).await.ok()?;
    Some(ServerInfo::new(reply).wrong_mode(kind, address)?.to_string())
}

fn create_client(
    settings: &RedisSettings,
    address: &RedisAddress,
    password: Option<&RedisPassword>,
    username: Option<&str>,
    certificates: Option<TlsCertificates>,
) -> Result<Client, RedisError> {
    let (host, port) = (address.host.clone(), address.port);
    let address = match &certificates {
        None => ConnectionAddr::Tcp(host, port),
        Some(_) => ConnectionAddr::TcpTls { host, port, insecure: false, tls_params: None },
    };
    let mut redis = RedisConnectionInfo::default().set_db(i64::from(settings.db));
    if let Some(password) = password {
        redis = redis.set_password(password.expose());
    }
    if let Some(username) = username {
        redis = redis.set_username(username);
    }
    let info: ConnectionInfo = address.into_connection_info()?.set_redis_settings(redis);
    match certificates {
        None => Client::open(info),
        // Replace the original error, which could leak the private key: it quotes the invalid PEM
        // line, and a key without line breaks is a single line.
        Some(certificates) => Client::build_with_tls(info, certificates).map_err(|_| {
            (ErrorKind::InvalidClientConfig, "invalid PEM in a certificate or key file").into()
        }),
    }
}

impl RedisSettings {
    /// Reads the certificates and the key, if there are any, without connecting.
    pub fn check_certificates(&self) -> Result<(), StorageError> {
        let Some(tls) = &self.tls else { return Ok(()) };
        let unused = RedisAddress { host: "localhost".into(), port: 0 };
        let client = create_client(self, &unused, None, None, Some(read_certificates(tls)?));
        client.map(drop).map_err(|error| failed(&error))
    }
}

fn read_certificates(tls: &RedisTls) -> Result<TlsCertificates, StorageError> {
    let read = |path: &Path| {
        std::fs::read(path)
            .map_err(|error| StorageError::Rejected(format!("{}: {error}", path.display())))
    };
    let client_tls = match &tls.client {
        None => None,
        Some((certificate, key)) => {
            Some(ClientTlsConfig { client_cert: read(certificate)?, client_key: read(key)? })
        }
    };
    let root_cert = tls.ca.as_deref().map(read).transpose()?;
    Ok(TlsCertificates { client_tls, root_cert })
}

impl MasterConnection {
    /// Connects to a server, checks that it is a master, and loads the scripts.
    pub(super) async fn open(
        settings: &RedisSettings,
        address: &RedisAddress,
    ) -> Result<Self, StorageError> {
        let password = settings.password.as_ref();
        let username = settings.username.as_deref();
        let connection = connect(settings, address, password, username).await?;
        let connection = Self {
            connection,
            address: address.clone(),
            term: MasterTerm::default(),
            replica_seen: Mutex::default(),
            uses_sentinel: matches!(settings.kind, RedisKind::Sentinel { .. }),
        };
        let role = connection.role().await?;
        if !role.is_master {
            let cause = wrong_mode(connection.connection, &settings.kind, address).await;
            let text = cause.unwrap_or_else(|| format!("Redis at {address} is not a master"));
            return Err(unavailable(text));
        }
        connection.load_scripts().await?;
        if let Some(name) = &settings.client_name {
            // The name only helps operators, so it does not matter if the server refuses it.
            drop(connection.query_one::<()>(redis::cmd("CLIENT").arg("SETNAME").arg(name)).await);
        }
        Ok(Self { term: role.term, ..connection })
    }

    /// Sends a pipeline of `count` commands. The returned values may contain server errors.
    pub(super) async fn run(
        &self,
        pipeline: &Pipeline,
        count: usize,
    ) -> Result<Vec<Value>, StorageError> {
        let mut connection = self.connection.clone();
        let values = connection.send_packed_commands(pipeline, 0, count).await;
        values.map_err(|error| failed(&error))
    }

    /// Sends commands. Returns their replies, except those marked with `Pipeline::ignore`.
    pub(super) async fn query<T: FromRedisValue>(&self, commands: &Pipeline) -> RedisResult<T> {
        commands.query_async(&mut self.connection.clone()).await
    }

    async fn query_one<T: FromRedisValue>(&self, command: &Cmd) -> Result<T, StorageError> {
        let mut connection = self.connection.clone();
        command.query_async(&mut connection).await.map_err(|error| failed(&error))
    }

    pub(super) async fn load_scripts(&self) -> Result<(), StorageError> {
        let mut pipeline = Pipeline::with_capacity(SCRIPTS.len());
        for (_, text) in SCRIPTS {
            pipeline.cmd("SCRIPT").arg("LOAD").arg(text);
        }
        self.query(&pipeline).await.map_err(|error| failed(&error))
    }

    /// Asks for one section of INFO after another, because Redis 6 accepts only one at a time.
    pub(super) async fn info(&self, sections: &[&str]) -> Result<ServerInfo, StorageError> {
        let mut reply = String::new();
        for section in sections {
            reply += &self.query_one::<String>(redis::cmd("INFO").arg(section)).await?;
        }
        Ok(ServerInfo::new(reply))
    }

    /// Asks the server for its current role, and remembers whether it has replicas.
    pub(super) async fn role(&self) -> Result<ServerRole, StorageError> {
        let role = parse_role(&self.info(&["server", "replication"]).await?);
        let mut replica_seen = self.replica_seen.lock();
        *replica_seen = match role.replicas {
            0 => replica_seen.filter(|time| self.uses_sentinel && time.elapsed() < PROMOTION_DELAY),
            _ => Some(Instant::now()),
        };
        Ok(role)
    }

    /// Asks the server how much of its memory is in use.
    pub(super) async fn memory(&self) -> Result<StorageUse, StorageError> {
        let info = self.info(&["memory"]).await?;
        let used_bytes = info.number("used_memory").unwrap_or(0);
        let limit = info.number("maxmemory").filter(|limit| *limit > 0);
        Ok(StorageUse {
            used_bytes,
            free_bytes: limit.map(|limit| limit.saturating_sub(used_bytes)),
        })
    }

    /// Waits until a replica has all writes of this connection. Returns `false` after the timeout.
    /// Without replicas, returns `true` at once.
    pub(super) async fn wait_for_replica(&self, timeout: Duration) -> Result<bool, StorageError> {
        if self.replica_seen.lock().is_none() {
            return Ok(true);
        }
        let timeout_ms = u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX);
        let count: u64 = self.query_one(redis::cmd("WAIT").arg(1).arg(timeout_ms)).await?;
        Ok(count >= 1)
    }
}

fn parse_role(info: &ServerInfo) -> ServerRole {
    let mut hash = Sha256::new();
    for name in ["run_id", "master_replid"] {
        hash.update(info.text(name).unwrap_or_default());
        hash.update([0]);
    }
    let digest: [u8; 32] = hash.finalize().into();
    let mut term = [0; 8];
    term.copy_from_slice(&digest[..8]);
    // Set a bit, because a value of all zeros means "no term".
    term[0] |= 1;
    ServerRole {
        is_master: info.text("role") == Some("master"),
        term: MasterTerm(term),
        replicas: info.number("connected_slaves").unwrap_or(0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn info(run_id: &str, replication_id: &str) -> ServerInfo {
        ServerInfo::new(format!(
            "# Server\r\nrun_id:{run_id}\r\n# Replication\r\nrole:master\r\nconnected_slaves:2\r\n\
             master_replid:{replication_id}\r\n"
        ))
    }

    /// A restarted server and a promoted replica are new masters (docs/decisions/013).
    #[test]
    fn a_restart_or_a_promotion_begins_a_new_term() {
        let role = parse_role(&info("a", "b"));
        assert!(role.is_master && role.replicas == 2);
        assert_eq!(role, parse_role(&info("a", "b")));
        assert_ne!(role.term, parse_role(&info("a", "c")).term);
        assert_ne!(role.term, parse_role(&info("c", "b")).term);
        assert!(!parse_role(&ServerInfo::new("role:slave\r\n".into())).is_master);
        assert_ne!(role.term, MasterTerm::default());
    }

    #[test]
    fn errors_do_not_quote_a_key_without_line_breaks() {
        let client_key = b"-----BEGIN PRIVATE KEY----- AAAA -----END PRIVATE KEY-----".to_vec();
        let client_tls = Some(ClientTlsConfig { client_cert: Vec::new(), client_key });
        let certificates = Some(TlsCertificates { client_tls, root_cert: None });
        let address = RedisAddress { host: "localhost".into(), port: 6379 };
        let client = create_client(&RedisSettings::default(), &address, None, None, certificates);
        let error = client.expect_err("the key is invalid").to_string();
        // The original error would print `AAAA` as a list of bytes.
        assert!(error.contains("invalid PEM") && !error.contains("65, 65"), "{error}");
    }
}
