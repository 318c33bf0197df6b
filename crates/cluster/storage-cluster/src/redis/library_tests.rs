//! Shows what the clients of the `redis` crate cannot do, and so why Sluice has its own. If an
//! update of the crate fails one of these tests, check whether it can now replace that part.

use std::assert_matches;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use redis::aio::{ConnectionManager, ConnectionManagerConfig};
use redis::cluster::ClusterClientBuilder;
use redis::sentinel::Sentinel;
use redis::{Client, ConnectionAddr, ErrorKind, Pipeline, RedisResult, ServerErrorKind};
use sluice_storage::StorageError;
use sluice_telemetry::task;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};

use super::Redis;
use super::sentinel::find_master;
use crate::redis_settings::{RedisAddress, RedisKind, RedisPassword, RedisSettings};

const TIMEOUT: Duration = Duration::from_mins(1);
/// The entry for a new connection in the log of a [`Mock`].
const ACCEPTED: &str = "accepted";

enum Reply {
    /// The reply of a master that owns all slots.
    Usual,
    /// `{port}` stands for the port of the mock.
    Text(String),
    Silence,
    Close,
}

/// A server that logs all commands, each with spaces between its arguments.
#[derive(Clone)]
struct Mock {
    port: u16,
    log: Arc<Mutex<Vec<String>>>,
}

impl Mock {
    /// `reply` gets a command, and how often the mock has received it, including this time.
    async fn start(reply: impl Fn(&str, usize) -> Reply + Copy + Send + 'static) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mock = Self { port: listener.local_addr().unwrap().port(), log: Arc::default() };
        let server = mock.clone();
        task::spawn("mock listener", async move {
            while let Ok((stream, _)) = listener.accept().await {
                server.log.lock().push(ACCEPTED.to_owned());
                task::spawn("mock connection", server.clone().serve(stream, reply));
            }
        });
        mock
    }

    async fn serve(self, stream: TcpStream, reply: impl Fn(&str, usize) -> Reply) -> Option<()> {
        let (reader, mut writer) = stream.into_split();
        let mut lines = BufReader::new(reader).lines();
        loop {
            let header = lines.next_line().await.ok()??;
            let mut arguments = Vec::new();
            for _ in 0..header[1..].parse::<usize>().unwrap() {
                let _length = lines.next_line().await.ok()??;
                arguments.push(lines.next_line().await.ok()??);
            }
            let command = arguments.join(" ");
            self.log.lock().push(command.clone());
            let count = self.count(&command);
            let text = match reply(&command, count) {
                Reply::Usual => usual_reply(&command, count),
                Reply::Text(text) => text,
                Reply::Silence => continue,
                Reply::Close => return None,
            };
            let text = text.replace("{port}", &self.port.to_string()) + "\r\n";
            writer.write_all(text.as_bytes()).await.ok()?;
        }
    }

    fn count(&self, entry: &str) -> usize {
        self.log.lock().iter().filter(|logged| logged.as_str() == entry).count()
    }

    fn host_and_port(&self) -> (&'static str, u16) {
        ("127.0.0.1", self.port)
    }

    fn address(&self) -> RedisAddress {
        RedisAddress { host: "127.0.0.1".into(), port: self.port }
    }

    fn cluster_client(&self) -> ClusterClientBuilder {
        ClusterClientBuilder::new([self.host_and_port()]).connection_timeout(TIMEOUT)
    }

    fn cluster_settings(&self) -> RedisSettings {
        settings(RedisKind::Cluster { nodes: vec![self.address()], max_redirects: 12 })
    }

    /// Runs two commands with the crate's cluster client.
    async fn increment_with_library(&self, retries: u32) -> RedisResult<(u64, u64)> {
        let client = self.cluster_client().retries(retries).build().unwrap();
        let mut connection = client.get_async_connection().await.unwrap();
        increments().query_async(&mut connection).await
    }

    /// Runs the same commands with Sluice's client.
    async fn increment(&self) -> Result<(u64, u64), StorageError> {
        let redis = Redis::connect(self.cluster_settings()).await.unwrap();
        redis.query("{a}", &increments()).await
    }
}

fn usual_reply(command: &str, count: usize) -> String {
    match command {
        "CLUSTER SLOTS" => "*1\r\n*3\r\n:0\r\n:16383\r\n*2\r\n$9\r\n127.0.0.1\r\n:{port}".into(),
        "INFO replication" => "+role:master".into(),
        "ROLE" => "*3\r\n$6\r\nmaster\r\n:0\r\n*0".into(),
        _ if command.starts_with("INCR") => format!(":{count}"),
        _ => "+OK".into(),
    }
}

fn settings(kind: RedisKind) -> RedisSettings {
    let defaults = RedisSettings::default();
    RedisSettings { kind, connect_timeout: TIMEOUT, read_timeout: TIMEOUT, ..defaults }
}

fn increments() -> Pipeline {
    let mut commands = Pipeline::new();
    commands.cmd("INCR").arg("{a}first").cmd("INCR").arg("{a}second");
    commands
}

#[tokio::test]
async fn only_the_library_repeats_a_command_whose_reply_is_lost() {
    let reply = |command: &str, count: usize| match (command, count) {
        ("INCR {a}second", 1) => Reply::Close,
        _ => Reply::Usual,
    };
    let mock = Mock::start(reply).await;
    assert_eq!(mock.increment_with_library(12).await.unwrap(), (2, 2));

    let mock = Mock::start(reply).await;
    assert_matches!(mock.increment().await, Err(StorageError::Unavailable(_)));
    assert_eq!((mock.count("INCR {a}first"), mock.count("INCR {a}second")), (1, 1));
}

#[tokio::test]
async fn only_the_library_repeats_a_whole_pipeline_after_a_redirection() {
    // The slot is migrating, and one of the two keys has moved. The mock acts as both masters.
    let reply = |command: &str, count: usize| match (command, count) {
        ("INCR {a}second", 1) => Reply::Text("-ASK 15495 127.0.0.1:{port}".into()),
        ("INCR {a}second", _) => Reply::Text(":1".into()),
        _ => Reply::Usual,
    };
    assert_eq!(Mock::start(reply).await.increment_with_library(1).await.unwrap(), (2, 1));

    // Without retries, the caller does not learn which commands have run.
    let error = Mock::start(reply).await.increment_with_library(0).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Server(ServerErrorKind::Ask));

    assert_eq!(Mock::start(reply).await.increment().await.unwrap(), (1, 1));
}

#[tokio::test]
async fn only_the_library_reports_a_wrong_password_as_an_io_error() {
    let mock = Mock::start(|command, _| match command {
        "AUTH wrong" => Reply::Text("-WRONGPASS invalid username-password pair".into()),
        _ => Reply::Usual,
    })
    .await;
    let client = mock.cluster_client().password("wrong").build().unwrap();
    let error = client.get_async_connection().await.map(drop).unwrap_err();
    assert_eq!((error.kind(), error.code()), (ErrorKind::Io, None));

    let password = Some(RedisPassword::new("wrong"));
    let connected = Redis::connect(RedisSettings { password, ..mock.cluster_settings() }).await;
    assert_matches!(connected.map(drop), Err(StorageError::Rejected(_)));
}

#[tokio::test]
async fn the_library_keeps_a_silent_connection() {
    let mock = Mock::start(|command, _| match command {
        "PING" => Reply::Silence,
        _ => Reply::Usual,
    })
    .await;
    let config = ConnectionManagerConfig::new()
        .set_connection_timeout(Some(TIMEOUT))
        .set_response_timeout(Some(Duration::from_millis(10)));
    let client = Client::open(mock.host_and_port()).unwrap();
    let mut manager = ConnectionManager::new_with_config(client, config).await.unwrap();
    for _ in 0..3 {
        let error = manager.send_packed_command(&redis::cmd("PING")).await.unwrap_err();
        assert!(error.is_timeout(), "{error}");
    }
    assert_eq!(mock.count(ACCEPTED), 1);
}

#[tokio::test]
async fn only_the_library_chooses_a_master_that_sentinel_is_replacing() {
    let old_port = Mock::start(|_, _| Reply::Usual).await.port;
    let sentinel = Mock::start(move |command, _| {
        let old = format!(
            "*8\r\n+name\r\n+queues\r\n+flags\r\n+master,failover_in_progress\r\n\
             +ip\r\n+127.0.0.1\r\n+port\r\n+{old_port}"
        );
        match command {
            "ROLE" => Reply::Text("*2\r\n$8\r\nsentinel\r\n*0".into()),
            "SENTINEL MASTERS" => Reply::Text(format!("*1\r\n{old}")),
            "SENTINEL MASTER queues" => Reply::Text(old),
            "SENTINEL GET-MASTER-ADDR-BY-NAME queues" => Reply::Text("*2\r\n+new\r\n+6379".into()),
            _ => Reply::Usual,
        }
    })
    .await;

    // The asynchronous call chooses in the same way, but has a fixed timeout of half a second.
    let sentinels = vec![sentinel.host_and_port()];
    let find = move || Sentinel::build(sentinels).unwrap().master_for("queues", None);
    let client = tokio::task::spawn_blocking(find).await.unwrap().unwrap();
    let chosen = client.get_connection_info().addr();
    assert_matches!(chosen, ConnectionAddr::Tcp(_, port) if *port == old_port);
    // `redis.sentinel.username` needs neither of these commands.
    assert_eq!((sentinel.count("ROLE"), sentinel.count("SENTINEL MASTERS")), (1, 1));

    let (master, sentinels) = ("queues".to_owned(), vec![sentinel.address()]);
    let kind = RedisKind::Sentinel { master, sentinels, username: None, password: None };
    assert_eq!(find_master(&settings(kind)).await.unwrap().to_string(), "new:6379");
}
