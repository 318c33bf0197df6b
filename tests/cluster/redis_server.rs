//! A Redis server for one test, with its own folder and port. It stops when it is dropped.

use std::net::{TcpListener, TcpStream};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use sluice_harness::support::free_port;
use sluice_storage_cluster::{RedisAddress, RedisKind, RedisSettings};

/// How long a server may take to start on a loaded machine.
const TIMEOUT: Duration = Duration::from_mins(1);

/// The ACL rules that the documentation of `redis.username` lists.
pub(crate) const DOCUMENTED_RIGHTS: &str =
    "+@read +@write +@scripting +@connection +info +cluster +time";

pub(crate) struct RedisServer {
    folder: tempfile::TempDir,
    port: u16,
    options: Vec<String>,
    child: Option<Child>,
}

/// Redis, unless `tests/run valkey` has chosen another server.
fn server_program() -> Command {
    Command::new(std::env::var_os("SLUICE_TESTS_REDIS_SERVER").unwrap_or("redis-server".into()))
}

/// Finds a port for a Redis Cluster node, which also needs `port + 10000` for the cluster bus.
fn free_cluster_port() -> u16 {
    eventually("a free pair of ports", || {
        let port = free_port();
        TcpListener::bind(("127.0.0.1", port.checked_add(10_000)?)).ok()?;
        Some(port)
    })
}

/// Waits until `poll` returns a value.
pub(crate) fn eventually<T>(description: &str, mut poll: impl FnMut() -> Option<T>) -> T {
    let start = Instant::now();
    loop {
        if let Some(found) = poll() {
            return found;
        }
        assert!(start.elapsed() < TIMEOUT, "timed out waiting for {description}");
        std::thread::sleep(Duration::from_millis(5));
    }
}

impl RedisServer {
    /// Starts a server that syncs its append-only file at every write.
    pub(crate) fn start() -> Self {
        Self::with(&["--appendonly", "yes", "--appendfsync", "always"])
    }

    pub(crate) fn with(options: &[&str]) -> Self {
        let folder = tempfile::tempdir().expect("a folder");
        let options = options.iter().map(|text| (*text).to_owned()).collect();
        let mut server = Self { folder, port: free_cluster_port(), options, child: None };
        server.run();
        server
    }

    pub(crate) fn port(&self) -> u16 {
        self.port
    }

    pub(crate) fn address(&self) -> RedisAddress {
        RedisAddress { host: "127.0.0.1".into(), port: self.port }
    }

    /// A server that requires TLS with client certificates. Also returns the folder with the CA
    /// certificate (`ca.pem`) and the client's certificate and key (`me.pem`, `me.key`).
    pub(crate) fn with_tls() -> (Self, PathBuf) {
        Self::with_tls_and(&[], |_| {})
    }

    /// Only `prepare` can send commands to this server, because they do not use TLS.
    pub(crate) fn with_tls_and(options: &[&str], prepare: fn(&Self)) -> (Self, PathBuf) {
        let folder = tempfile::tempdir().expect("a folder").keep();
        let script = "
            new='req -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes'
            openssl $new -x509 -days 3650 -subj /CN=authority -keyout ca.key -out ca.pem
            echo subjectAltName=DNS:localhost > names
            for who in me server; do
                openssl $new -subj /CN=localhost -keyout $who.key -out $who.csr
                openssl x509 -req -in $who.csr -CA ca.pem -CAkey ca.key -CAcreateserial \\
                    -days 3650 -extfile names -out $who.pem
            done";
        let mut shell = Command::new("sh");
        shell.args(["-ec", script]).current_dir(&folder).stderr(Stdio::null());
        assert!(shell.status().expect("a shell").success(), "openssl is missing or failed");
        let port = free_cluster_port();
        let path = |name: &str| folder.join(name).to_string_lossy().into_owned();
        let (certificate, key) = (path("server.pem"), path("server.key"));
        let mut tls = vec!["--tls-port".to_owned(), port.to_string()];
        tls.extend(["--tls-cert-file".to_owned(), certificate, "--tls-key-file".to_owned(), key]);
        tls.extend(["--tls-ca-cert-file".to_owned(), path("ca.pem")]);
        let tls: Vec<&str> = tls.iter().map(String::as_str).collect();
        let mut server = Self::with(&[&tls, options].concat());
        prepare(&server);
        server.port = port;
        (server, folder)
    }

    /// A replica that has caught up.
    pub(crate) fn replica_of(master: &Self) -> Self {
        let to = format!("127.0.0.1 {}", master.port);
        let (host, port) = to.split_once(' ').expect("two words");
        let options = ["--appendonly", "yes", "--appendfsync", "always", "--replicaof", host, port];
        let replica = Self::with(&options);
        replica.wait_until_in_sync_with(master);
        replica
    }

    /// Waits until this replica has all data of its master.
    pub(crate) fn wait_until_in_sync_with(&self, master: &Self) {
        let field = |text: String, name: &str| {
            let line = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
            line.map(|value| value.trim().to_owned())
        };
        eventually("a replica that is in sync", || {
            let replica_info = self.try_command(&["INFO", "replication"])?;
            let master_info = master.try_command(&["INFO", "replication"])?;
            let is_up = field(replica_info.clone(), "master_link_status")? == "up";
            let replica_offset = field(replica_info, "slave_repl_offset")?;
            (is_up && replica_offset == field(master_info, "master_repl_offset")?).then_some(())
        });
    }

    pub(crate) fn settings(&self) -> RedisSettings {
        RedisSettings { kind: RedisKind::Standalone(self.address()), ..RedisSettings::default() }
    }

    /// Starts the process, which loads its append-only file.
    pub(crate) fn run(&mut self) {
        let log: PathBuf = self.folder.path().join("redis.log");
        let mut command = server_program();
        command.args(["--port", &self.port.to_string(), "--bind", "127.0.0.1", "--save", ""]);
        command.args(["--repl-diskless-sync-delay", "0"]);
        command.arg("--dir").arg(self.folder.path()).arg("--logfile").arg(&log);
        command.args(&self.options).stdin(Stdio::null()).stdout(Stdio::null());
        let child = command.spawn().expect("redis-server is installed (Debian: redis-server)");
        self.child = Some(child);
        eventually("a Redis that responds to PING", || {
            (self.try_command(&["PING"])? == "PONG").then_some(())
        });
    }

    /// Kills the process without a shutdown.
    pub(crate) fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            child.kill().expect("Redis is a child process");
            child.wait().expect("Redis is a child process");
        }
    }

    /// Suspends or resumes the process.
    pub(crate) fn signal(&self, name: &str) {
        let pid = self.child.as_ref().expect("Redis is running").id().to_string();
        let sent =
            Command::new("kill").args(["-s", name, &pid]).status().expect("kill is installed");
        assert!(sent.success());
    }

    /// Sends one command. Returns the reply as text, or `None` if there is none.
    pub(crate) fn try_command(&self, words: &[&str]) -> Option<String> {
        send_command(self.port, words)
    }

    pub(crate) fn command(&self, words: &[&str]) -> String {
        self.try_command(words).expect("a running Redis responds")
    }

    /// Sends a command whose arguments contain no spaces, and expects `OK`.
    pub(crate) fn apply(&self, command: &str) {
        assert_eq!(self.command(&command.split(' ').collect::<Vec<_>>()), "OK", "{command}");
    }
}

/// A Sentinel that monitors one master, with short timeouts.
pub(crate) struct Sentinel {
    port: u16,
    _folder: tempfile::TempDir,
    child: Child,
}

impl Sentinel {
    /// A Sentinel that is ready for a failover.
    pub(crate) fn of(master: &RedisServer) -> Self {
        let sentinel = Self::start(master);
        eventually("a Sentinel that knows a replica", || {
            let replicas = send_command(sentinel.port, &["SENTINEL", "REPLICAS", "queues"])?;
            replicas.contains("slave-priority").then_some(())
        });
        sentinel
    }

    pub(crate) fn start(master: &RedisServer) -> Self {
        let (folder, port) = (tempfile::tempdir().expect("a folder"), free_port());
        let lines = [
            format!("port {port}"),
            "bind 127.0.0.1".to_owned(),
            format!("sentinel monitor queues 127.0.0.1 {} 1", master.port),
            "sentinel down-after-milliseconds queues 400".to_owned(),
            "sentinel failover-timeout queues 3000".to_owned(),
        ];
        let path = folder.path().join("sentinel.conf");
        std::fs::write(&path, lines.join("\n")).expect("the folder is writable");
        let mut command = server_program();
        command.arg(&path).arg("--sentinel").arg("--logfile").arg(folder.path().join("log"));
        let child = command.stdin(Stdio::null()).stdout(Stdio::null()).spawn();
        let child = child.expect("redis-server is installed (Debian: redis-server)");
        let sentinel = Self { port, _folder: folder, child };
        eventually("a Sentinel that responds", || send_command(port, &["PING"]));
        sentinel
    }

    pub(crate) fn port(&self) -> u16 {
        self.port
    }

    pub(crate) fn address(&self) -> RedisAddress {
        RedisAddress { host: "127.0.0.1".into(), port: self.port }
    }

    /// The first Sentinel address is deliberately unreachable.
    pub(crate) fn settings(&self) -> RedisSettings {
        let address = |port| RedisAddress { host: "127.0.0.1".into(), port };
        let sentinels = vec![address(free_port()), address(self.port)];
        let kind = RedisKind::Sentinel {
            master: "queues".into(),
            sentinels,
            username: None,
            password: None,
        };
        RedisSettings { kind, ..RedisSettings::default() }
    }
}

impl Drop for Sentinel {
    fn drop(&mut self) {
        self.child.kill().ok();
        self.child.wait().ok();
    }
}

/// Three masters with one replica each.
pub(crate) struct RedisCluster {
    pub(crate) nodes: Vec<RedisServer>,
}

impl RedisCluster {
    pub(crate) fn start() -> Self {
        Self::with_node_timeout("1000")
    }

    /// A cluster that keeps its masters, even on a busy machine.
    pub(crate) fn without_failover() -> Self {
        Self::with_node_timeout("15000")
    }

    fn with_node_timeout(ms: &str) -> Self {
        let options = [
            ["--appendonly", "yes", "--appendfsync", "everysec"],
            ["--cluster-enabled", "yes", "--cluster-node-timeout", ms],
            ["--repl-diskless-sync-delay", "0", "--cluster-replica-validity-factor", "0"],
        ]
        .concat();
        let nodes: Vec<RedisServer> = (0..6).map(|_| RedisServer::with(&options)).collect();
        let mut words = vec!["--cluster".to_owned(), "create".to_owned()];
        words.extend(nodes.iter().map(|node| format!("127.0.0.1:{}", node.port)));
        words.extend(["--cluster-replicas", "1", "--cluster-yes"].map(str::to_owned));
        let output =
            Command::new("redis-cli").args(&words).output().expect("redis-cli is installed");
        let text = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.success(), "cannot create the Redis cluster: {text}");
        let cluster = Self { nodes };
        for node in &cluster.nodes {
            eventually("a complete cluster", || {
                let info = node.try_command(&["CLUSTER", "INFO"])?;
                let replication = node.try_command(&["INFO", "replication"])?;
                let linked = replication.contains("connected_slaves:1")
                    || replication.contains("master_link_status:up");
                (linked && info.contains("cluster_state:ok")).then_some(())
            });
        }
        cluster
    }

    pub(crate) fn settings(&self) -> RedisSettings {
        let nodes = self.nodes.iter().map(RedisServer::address).collect();
        let kind = RedisKind::Cluster { nodes, max_redirects: 12 };
        RedisSettings { kind, ..RedisSettings::default() }
    }

    /// Moves hash slots with their keys from one master to another.
    pub(crate) fn reshard(&self, from: usize, to: usize, slots: usize) {
        let id = |node: usize| self.nodes[node].command(&["CLUSTER", "MYID"]);
        let moved = Command::new("redis-cli")
            .args(["--cluster", "reshard", &format!("127.0.0.1:{}", self.nodes[from].port)])
            .args(["--cluster-from", &id(from), "--cluster-to", &id(to)])
            .args(["--cluster-slots", &slots.to_string(), "--cluster-yes"])
            .output()
            .expect("redis-cli is installed");
        assert!(moved.status.success(), "{}", String::from_utf8_lossy(&moved.stdout));
    }
}

impl Drop for RedisServer {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Sends a command without the client library, because that library is itself under test.
pub(crate) fn send_command(port: u16, words: &[&str]) -> Option<String> {
    use std::io::{BufRead, BufReader, Read, Write};
    let stream = TcpStream::connect(("127.0.0.1", port)).ok()?;
    stream.set_read_timeout(Some(Duration::from_secs(5))).ok()?;
    let mut request = format!("*{}\r\n", words.len());
    for word in words {
        request.push_str(&format!("${}\r\n{word}\r\n", word.len()));
    }
    (&stream).write_all(request.as_bytes()).ok()?;
    let mut reader = BufReader::new(&stream);
    let mut read = move || {
        let mut line = String::new();
        reader.read_line(&mut line).ok()?;
        let line = line.trim_end().to_owned();
        let (kind, rest) = line.split_at_checked(1)?;
        match kind {
            "$" if rest != "-1" => {
                let mut body = vec![0; rest.parse::<usize>().ok()? + 2];
                reader.read_exact(&mut body).ok()?;
                body.truncate(body.len() - 2);
                Some((0, String::from_utf8_lossy(&body).into_owned()))
            }
            "*" => Some((rest.parse::<usize>().ok()?, String::new())),
            _ => Some((0, rest.to_owned())),
        }
    };
    let (mut remaining, mut reply) = (1_usize, Vec::new());
    while remaining > 0 {
        let (elements, text) = read()?;
        remaining += elements;
        remaining -= 1;
        if elements == 0 {
            reply.push(text);
        }
    }
    Some(reply.join("\n"))
}
