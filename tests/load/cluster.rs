//! The cluster under test: three nodes with their default settings, one Kafka, and one Redis with
//! an append-only file (AOF). Each of them can be killed, stopped, paused and restarted.

use std::fs::{self, OpenOptions};
use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant, SystemTime};

use rustix::process::{Pid, Signal, kill_process};
use sluice_harness::load::shared::NODES;
use sluice_harness::services::Services;
use sluice_harness::support::free_port;
use tempfile::TempDir;

/// How long the first start of a node may take.
const START_TIMEOUT: Duration = Duration::from_mins(1);
const HTTP_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Target {
    Node(usize),
    Redis,
    Kafka,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// Sends SIGKILL, and waits until the process has ended.
    Kill,
    /// Sends SIGTERM, and waits until the process has ended.
    Term,
    /// Pauses the process with SIGSTOP.
    Stop,
    /// Resumes the process with SIGCONT.
    Cont,
    Start,
    /// Starts a node with the binary of another release.
    StartOther,
}

struct Node {
    name: &'static str,
    port: u16,
    http: u16,
    folder: PathBuf,
    child: Option<Child>,
    /// Whether the test has ended this node on purpose. `restart_exited_nodes` skips such a node.
    is_stopped: bool,
}

pub(crate) struct Cluster {
    program: PathBuf,
    /// The binary of another release, for upgrades.
    other_program: Option<PathBuf>,
    services: Services,
    settings: Vec<(String, String)>,
    nodes: Vec<Node>,
    folder: TempDir,
    /// When Redis was killed, in seconds since 1970.
    redis_killed_at: u64,
}

impl Cluster {
    /// Starts Kafka, Redis and all nodes. `settings` are added to the defaults.
    pub(crate) fn start(program: &Path, settings: &[(&str, &str)]) -> Cluster {
        // Kafka accepts a restarted broker only after the session of its predecessor has expired,
        // which takes two minutes with the defaults of `tests/services`.
        let session = "broker.session.timeout.ms=6000";
        // `truncate_redis_aof` needs timestamps in the AOF.
        let time = "aof-timestamp-enabled=yes";
        let options =
            ["--kafka-jvm", "default", "--kafka-property", session, "--redis-option", time];
        // On an overloaded machine Kafka may need a second attempt.
        let services = Services::start(&options).or_else(|_| Services::start(&options)).unwrap();
        let mut all_settings = services.settings();
        let overrides =
            settings.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        all_settings.extend(overrides);
        let folder = tempfile::Builder::new().prefix("sluice-load").tempdir().unwrap();
        let node = |name: &'static str| {
            let node_folder = folder.path().join(name);
            fs::create_dir(&node_folder).unwrap();
            Node {
                name,
                port: free_port(),
                http: free_port(),
                folder: node_folder,
                child: None,
                is_stopped: true,
            }
        };
        let nodes = ["a", "b", "c"].map(node).into();
        let other_program = std::env::var_os("SLUICE_OTHER_BIN")
            .map(|path| fs::canonicalize(path).expect("SLUICE_OTHER_BIN exists"));
        let mut cluster = Cluster {
            program: program.to_owned(),
            other_program,
            services,
            settings: all_settings,
            nodes,
            folder,
            redis_killed_at: 0,
        };
        for node in 0..NODES {
            cluster.start_node(node, program);
            cluster.await_node(node);
        }
        cluster
    }

    fn setting(&self, name: &str) -> &str {
        let setting = self.settings.iter().find(|(key, _)| key == name);
        setting.map(|(_, value)| value.as_str()).expect("a known setting")
    }

    pub(crate) fn addresses(&self) -> [SocketAddr; NODES] {
        [0, 1, 2].map(|node| (Ipv4Addr::LOCALHOST, self.nodes[node].port).into())
    }

    pub(crate) fn http_addresses(&self) -> [SocketAddr; NODES] {
        [0, 1, 2].map(|node| (Ipv4Addr::LOCALHOST, self.nodes[node].http).into())
    }

    pub(crate) fn control(&mut self, action: Action, target: Target) {
        match (target, action) {
            (Target::Node(node), Action::Start) => self.start_node(node, &self.program.clone()),
            (Target::Node(node), Action::StartOther) => {
                let other = self.other_program.clone();
                self.start_node(node, &other.expect("SLUICE_OTHER_BIN is set"));
            }
            (Target::Node(node), action) => self.signal_node(action, node),
            (Target::Redis, action) => {
                if action == Action::Kill {
                    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
                    self.redis_killed_at = now.unwrap().as_secs();
                }
                self.signal_service(action, "redis1");
            }
            (Target::Kafka, action) => self.signal_service(action, "kafka1"),
        }
    }

    pub(crate) fn is_listening(&self, target: Target) -> bool {
        let address = match target {
            Target::Node(node) => format!("127.0.0.1:{}", self.nodes[node].port),
            Target::Redis => format!("127.0.0.1:{}", self.setting("REDIS_PORT")),
            Target::Kafka => self.setting("TB_KAFKA_SERVERS").to_owned(),
        };
        TcpStream::connect(address).is_ok()
    }

    fn signal_service(&self, action: Action, name: &str) {
        if action == Action::Start {
            return self.services.control("start", name);
        }
        let pid = fs::read_to_string(self.services.folder().join(format!("{name}.pid"))).unwrap();
        let pid = pid.parse().ok().and_then(Pid::from_raw).unwrap();
        kill_process(pid, signal(action)).unwrap();
        // Wait until the process has released its port and files. It may stay a zombie for a while.
        let state = || fs::read_to_string(format!("/proc/{}/stat", pid.as_raw_nonzero()));
        let is_running = || state().is_ok_and(|text| !text.contains(") Z "));
        while matches!(action, Action::Kill | Action::Term) && is_running() {
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    fn start_node(&mut self, node: usize, program: &Path) {
        let node = &mut self.nodes[node];
        let log = OpenOptions::new().create(true).append(true).open(node.folder.join("log"));
        let log = log.unwrap();
        // The node is killed when this process ends in any way.
        let mut command = Command::new("setpriv");
        command
            .args(["--pdeathsig", "KILL"])
            .arg(program)
            .env_clear()
            .env("PATH", std::env::var_os("PATH").unwrap_or_default())
            .env("NO_COLOR", "1")
            .env("TB_SERVICE_ID", node.name)
            .env("LISTENER_TCP_BIND_ADDRESS", "127.0.0.1")
            .env("LISTENER_TCP_BIND_PORT", node.port.to_string())
            .env("LISTENER_WS_ENABLED", "false")
            .env("HTTP_BIND_ADDRESS", "127.0.0.1")
            .env("HTTP_BIND_PORT", node.http.to_string())
            .env("STORAGE_TYPE", "cluster")
            .envs(self.settings.iter().map(|(name, value)| (name, value)))
            .current_dir(&node.folder)
            .stdin(Stdio::null())
            .stdout(log.try_clone().unwrap())
            .stderr(log);
        node.child = Some(command.spawn().unwrap());
        node.is_stopped = false;
    }

    fn signal_node(&mut self, action: Action, node: usize) {
        let node = &mut self.nodes[node];
        let Some(child) = &mut node.child else { return };
        kill_process(Pid::from_child(child), signal(action)).unwrap();
        if matches!(action, Action::Kill | Action::Term) {
            child.wait().unwrap();
            (node.child, node.is_stopped) = (None, true);
        }
    }

    fn await_node(&mut self, node: usize) {
        let deadline = Instant::now() + START_TIMEOUT;
        let node = &mut self.nodes[node];
        while TcpStream::connect((Ipv4Addr::LOCALHOST, node.port)).is_err() {
            let ended = node.child.as_mut().unwrap().try_wait().unwrap();
            let log = || fs::read_to_string(node.folder.join("log")).unwrap_or_default();
            assert!(ended.is_none(), "node {} ended with {ended:?}:\n{}", node.name, log());
            assert!(Instant::now() < deadline, "node {} did not start:\n{}", node.name, log());
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Restarts nodes that exited unexpectedly, as a supervisor would. Returns a description of
    /// each exit.
    pub(crate) fn restart_exited_nodes(&mut self) -> Vec<String> {
        let mut ended = Vec::new();
        for index in 0..NODES {
            let node = &mut self.nodes[index];
            let status = node.child.as_mut().and_then(|child| child.try_wait().unwrap());
            if let (Some(status), false) = (status, node.is_stopped) {
                let log = fs::read_to_string(node.folder.join("log")).unwrap_or_default();
                let last = log.lines().next_back().unwrap_or_default();
                ended.push(format!("node {} ended with {status}: {last}", node.name));
                self.start_node(index, &self.program.clone());
            }
        }
        ended
    }

    /// Deletes the data of a killed Redis.
    pub(crate) fn empty_redis(&self) {
        fs::remove_dir_all(self.aof_folder()).unwrap();
    }

    /// Removes the last one to two seconds from the AOF of a killed Redis, as a power cut does.
    pub(crate) fn truncate_redis_aof(&self) {
        let manifest = self.aof_folder().join("appendonly.aof.manifest");
        loop {
            let mut command = Command::new("redis-check-aof");
            command.arg("--truncate-to-timestamp").arg((self.redis_killed_at - 2).to_string());
            let output = command.arg(&manifest).stdin(Stdio::null()).output();
            let output = output.expect("redis-check-aof is installed with Redis 7");
            if output.status.success() {
                return;
            }
            // Redis was rewriting the AOF, and began a new file after the point of the cut.
            // Only the last file can be truncated, so remove the newest one and try again.
            let report = String::from_utf8_lossy(&output.stdout);
            assert!(report.contains("it is not the last file"), "{report}");
            let files = fs::read_to_string(&manifest).unwrap();
            let (older, newest) = files.trim_end().rsplit_once('\n').unwrap();
            let newest = newest.split(' ').nth(1).unwrap();
            fs::remove_file(self.aof_folder().join(newest)).unwrap();
            fs::write(&manifest, format!("{older}\n")).unwrap();
        }
    }

    fn aof_folder(&self) -> PathBuf {
        self.services.folder().join("redis1/appendonlydir")
    }

    /// Keeps the logs of the nodes, and returns their folder.
    pub(crate) fn keep_logs(&mut self) -> &Path {
        self.folder.disable_cleanup(true);
        self.folder.path()
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for child in self.nodes.iter_mut().filter_map(|node| node.child.as_mut()) {
            child.kill().ok();
            child.wait().ok();
        }
    }
}

fn signal(action: Action) -> Signal {
    match action {
        Action::Kill => Signal::KILL,
        Action::Term => Signal::TERM,
        Action::Stop => Signal::STOP,
        Action::Cont | Action::Start | Action::StartOther => Signal::CONT,
    }
}

/// Requests the health of a node. Returns an empty string if the node is UP, the reason if it is
/// DOWN, and `None` if it does not respond.
pub(crate) fn health(address: SocketAddr) -> Option<String> {
    let mut stream = TcpStream::connect_timeout(&address, HTTP_TIMEOUT).ok()?;
    stream.set_read_timeout(Some(HTTP_TIMEOUT)).ok()?;
    let request = "GET /actuator/health HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n";
    stream.write_all(request.as_bytes()).ok()?;
    let mut response = String::new();
    stream.read_to_string(&mut response).ok()?;
    let (head, body) = response.split_once("\r\n\r\n")?;
    let is_up = head.starts_with("HTTP/1.1 200");
    let problems: Vec<&str> =
        body.split("\"error\":\"").skip(1).filter_map(|rest| rest.split('"').next()).collect();
    Some(if is_up { String::new() } else { format!("DOWN {}", problems.join("; ")) })
}
