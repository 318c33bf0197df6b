//! A connection to one Redis master.

use std::path::Path;

use redis::aio::MultiplexedConnection;
use redis::{
    AsyncConnectionConfig, Client, ClientTlsConfig, Cmd, ConnectionAddr, ConnectionInfo, ErrorKind,
    FromRedisValue, IntoConnectionInfo, Pipeline, RedisConnectionInfo, RedisError, TlsCertificates,
    Value,
};
use sluice_cluster_services::CacheMemory;
use sluice_storage::StorageError;

use super::info::ServerInfo;
use super::tls_name;
use crate::redis_settings::{RedisAddress, RedisKind, RedisPassword, RedisSettings, RedisTls};

pub(super) struct MasterConnection {
    connection: MultiplexedConnection,
    address: RedisAddress,
    /// Identifies the server's process.
    run_id: String,
}

pub(super) fn unavailable(text: impl Into<String>) -> StorageError {
    StorageError::Unavailable(text.into())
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
        sluice_user_files::read_pem(path)
            .map(String::into_bytes)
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
    /// Connects to a server, and checks that it is a master.
    pub(super) async fn open(
        settings: &RedisSettings,
        address: &RedisAddress,
    ) -> Result<Self, StorageError> {
        let password = settings.password.as_ref();
        let username = settings.username.as_deref();
        let connection = connect(settings, address, password, username).await?;
        let mut connection = Self { connection, address: address.clone(), run_id: String::new() };
        if !connection.is_master().await? {
            let cause = wrong_mode(connection.connection, &settings.kind, address).await;
            let text = cause.unwrap_or_else(|| format!("Redis at {address} is not a master"));
            return Err(unavailable(text));
        }
        connection.run_id = connection.info(&["server"]).await?.text("run_id").unwrap_or("").into();
        if let Some(name) = &settings.client_name {
            // The name only helps operators, so it does not matter if the server refuses it.
            drop(connection.query_one::<()>(redis::cmd("CLIENT").arg("SETNAME").arg(name)).await);
        }
        Ok(connection)
    }

    pub(super) fn address(&self) -> &RedisAddress {
        &self.address
    }

    pub(super) fn run_id(&self) -> &str {
        &self.run_id
    }

    /// Sends a pipeline. The returned values may contain server errors.
    pub(super) async fn run(&self, pipeline: &Pipeline) -> Result<Vec<Value>, StorageError> {
        let mut connection = self.connection.clone();
        let values = connection.send_packed_commands(pipeline, 0, pipeline.len()).await;
        values.map_err(|error| failed(&error))
    }

    async fn query_one<T: FromRedisValue>(&self, command: &Cmd) -> Result<T, StorageError> {
        let mut connection = self.connection.clone();
        command.query_async(&mut connection).await.map_err(|error| failed(&error))
    }

    /// Asks for one section of INFO after another, because Redis 6 accepts only one at a time.
    pub(super) async fn info(&self, sections: &[&str]) -> Result<ServerInfo, StorageError> {
        let mut reply = String::new();
        for section in sections {
            reply += &self.query_one::<String>(redis::cmd("INFO").arg(section)).await?;
        }
        Ok(ServerInfo::new(reply))
    }

    pub(super) async fn is_master(&self) -> Result<bool, StorageError> {
        Ok(self.info(&["replication"]).await?.text("role") == Some("master"))
    }

    pub(super) async fn memory(&self) -> Result<CacheMemory, StorageError> {
        let info = self.info(&["memory"]).await?;
        let number = |name| info.number(name).unwrap_or(0);
        Ok(CacheMemory {
            // The buffers of replicas and of the append-only file do not count towards the limit.
            used_bytes: number("used_memory").saturating_sub(number("mem_not_counted_for_evict")),
            max_bytes: info.number("maxmemory").filter(|limit| *limit > 0),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
