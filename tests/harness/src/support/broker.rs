//! Starts and stops a broker process with its own data folder, ports and log.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddrV4, TcpStream};
use std::path::PathBuf;
use std::process::{Child, ExitStatus, Stdio};
use std::sync::{Arc, Once};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use super::ports::free_port;
use super::start::{Start, cluster_settings};
use super::transport::Transport;

/// Timeout for a request or a shutdown on a loaded machine.
const TIMEOUT: Duration = Duration::from_mins(1);
/// A node may have to wait for a starting Kafka, which takes minutes on a loaded machine.
const START_TIMEOUT: Duration = Duration::from_mins(5);
/// Warnings that fail no test.
const ALWAYS_ALLOWED: [&str; 4] = [
    // Repeats a drop, a refusal or another warning. The tests in `problems` check these lines.
    "problem found",
    // Many tests create credentials without a password.
    "can connect with any password",
    // A test sees the refusal in the CONNACK.
    "client rejected",
    // Tests check drops with `Broker::dropped`.
    "a full queue is dropping messages",
];

pub struct Broker {
    start: Start,
    folder: Arc<TempDir>,
    mqtt: u16,
    /// The port of the listener for `SLUICE_TESTS_TRANSPORT`.
    client_port: u16,
    http: u16,
    child: Child,
    lines: Arc<Mutex<Vec<String>>>,
    readers: Vec<JoinHandle<()>>,
    /// Publishes the delayed message that `settle` needs in a cluster.
    pub(super) delayed_marker: Once,
}

impl Broker {
    /// Starts a broker with its default settings.
    #[track_caller]
    pub fn start() -> Broker {
        Start::new().start()
    }

    #[track_caller]
    pub(super) fn launch(start: Start, folder: Arc<TempDir>) -> Broker {
        match Broker::try_launch(start, folder) {
            Ok(broker) => broker,
            Err((status, log)) => panic!("the broker ended with {status}:\n{log}"),
        }
    }

    /// Starts the broker. Retries with new ports if another process has taken one of its ports.
    pub(super) fn try_launch(
        start: Start,
        folder: Arc<TempDir>,
    ) -> Result<Broker, (ExitStatus, String)> {
        let mut tries = 0;
        loop {
            tries += 1;
            let mut broker = Broker::spawn(&start, &folder, free_port(), free_port());
            let Some(status) = broker.await_listening() else { return Ok(broker) };
            let log = broker.finished_log();
            if tries == 5 || !log.to_lowercase().contains("address already in use") {
                broker.lines.lock().clear();
                return Err((status, log));
            }
            broker.lines.lock().clear();
        }
    }

    fn spawn(start: &Start, folder: &Arc<TempDir>, mqtt: u16, http: u16) -> Broker {
        let transport = Transport::from_env();
        let client_port = if transport == Transport::Tcp { mqtt } else { free_port() };
        let mut command = start.command();
        if let Some(file) = &start.config_file {
            command.arg("--config").arg(file);
        }
        command
            .env_clear()
            .env("PATH", std::env::var_os("PATH").unwrap_or_default())
            .env("NO_COLOR", "1")
            .env("RUST_BACKTRACE", "1")
            .env("RUST_LOG", "info")
            .env("LISTENER_TCP_BIND_ADDRESS", start.ip().to_string())
            .env("LISTENER_TCP_BIND_PORT", mqtt.to_string())
            .env("LISTENER_WS_ENABLED", "false")
            .env("HTTP_BIND_ADDRESS", start.ip().to_string())
            .env("HTTP_BIND_PORT", http.to_string())
            .env("STORAGE_EMBEDDED_PATH", folder.path().join("data"))
            // The default size would cause heavy disk I/O at each start.
            .env("STORAGE_EMBEDDED_SEGMENT_BYTES", (4 << 20).to_string())
            .envs(cluster_settings(start, folder))
            // Expensive password hashes would slow down every start.
            .env("SECURITY_PASSWORD_HASHING_MEMORY_KIB", "64")
            .env("SECURITY_PASSWORD_HASHING_ITERATIONS", "1")
            .envs(transport.settings(client_port))
            .envs(
                start
                    .environment
                    .iter()
                    .filter_map(|(name, value)| Some((transport.setting_for(name)?, value))),
            )
            .envs(start.environment.iter().map(|(name, value)| (name, value)))
            .current_dir(folder.path())
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let mut child = command.spawn().expect("the broker's binary runs");
        let lines = Arc::new(Mutex::new(Vec::new()));
        let out = child.stdout.take().expect("stdout is a pipe");
        let err = child.stderr.take().expect("stderr is a pipe");
        let readers = vec![collect_lines(out, &lines), collect_lines(err, &lines)];
        let (start, folder) = (start.clone(), Arc::clone(folder));
        Broker {
            start,
            folder,
            mqtt,
            client_port,
            http,
            child,
            lines,
            readers,
            delayed_marker: Once::new(),
        }
    }

    /// Waits until the MQTT port accepts connections. Returns the exit status if the process ends
    /// first.
    fn await_listening(&mut self) -> Option<ExitStatus> {
        let deadline = Instant::now() + START_TIMEOUT;
        loop {
            if let Some(status) = self.child.try_wait().unwrap() {
                return Some(status);
            }
            if TcpStream::connect(self.address()).is_ok() {
                return None;
            }
            assert!(
                Instant::now() < deadline,
                "not listening after {START_TIMEOUT:?}:\n{}",
                self.log()
            );
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// The data folder of the broker.
    pub fn data(&self) -> PathBuf {
        self.folder.path().join("data")
    }

    /// The folder that contains the data folder.
    pub fn folder(&self) -> &std::path::Path {
        self.folder.path()
    }

    /// The address for MQTT over TCP.
    pub fn address(&self) -> SocketAddrV4 {
        SocketAddrV4::new(self.start.ip(), self.mqtt)
    }

    pub fn http_address(&self) -> SocketAddrV4 {
        SocketAddrV4::new(self.start.ip(), self.http)
    }

    /// The address for the transport that the tests use.
    pub fn client_address(&self) -> SocketAddrV4 {
        SocketAddrV4::new(self.start.ip(), self.client_port)
    }

    // --- stopping and starting again

    /// Sends SIGTERM, and expects exit code 0.
    #[track_caller]
    pub fn stop(&mut self) {
        self.signal(Signal::TERM);
        let status = self.await_exit();
        assert!(status.success(), "after SIGTERM: {status}\n{}", self.log());
    }

    /// Sends SIGKILL.
    pub fn kill(&mut self) {
        self.signal(Signal::KILL);
        self.await_exit();
    }

    /// Starts the broker again with the same data. Returns its exit status and log if startup
    /// fails.
    pub fn try_start_again(&mut self) -> Result<(), (ExitStatus, String)> {
        let next = Broker::try_launch(self.start.clone(), Arc::clone(&self.folder))?;
        *self = next;
        Ok(())
    }

    /// The storage settings, for commands that open the data while the broker is stopped.
    pub fn storage_settings(&self) -> Vec<(String, String)> {
        let mut settings = cluster_settings(&self.start, &self.folder);
        settings.push(("STORAGE_EMBEDDED_PATH".into(), self.data().display().to_string()));
        settings.push(("STORAGE_EMBEDDED_SEGMENT_BYTES".into(), (4 << 20).to_string()));
        settings
    }

    /// Starts the broker again with the same data. Its ports can change.
    #[track_caller]
    pub fn start_again(&mut self) {
        let earlier = std::mem::take(&mut *self.lines.lock());
        let next = Broker::launch(self.start.clone(), Arc::clone(&self.folder));
        next.lines.lock().splice(0..0, earlier);
        *self = next;
    }

    /// Changes a setting for the following starts.
    pub fn change_setting(&mut self, name: &str, value: impl ToString) {
        self.start.environment.push((name.to_owned(), value.to_string()));
    }

    /// Starts the stopped broker, and kills it after a while, perhaps before it is ready.
    pub fn start_and_kill(&mut self, after: Duration) {
        let mut next = Broker::spawn(&self.start, &self.folder, free_port(), free_port());
        std::thread::sleep(after);
        next.kill();
        let lines = std::mem::take(&mut *next.lines.lock());
        self.lines.lock().extend(lines);
    }

    #[track_caller]
    pub fn restart(&mut self) {
        self.stop();
        self.start_again();
    }

    #[track_caller]
    pub fn kill_and_restart(&mut self) {
        self.kill();
        self.start_again();
    }

    /// Sends SIGSTOP, and waits until every thread has stopped, which takes a while on a loaded
    /// machine.
    pub fn pause(&self) {
        self.signal(Signal::STOP);
        let tasks = format!("/proc/{}/task", self.pid());
        let is_stopped = |task: &std::path::Path| {
            let stat = std::fs::read_to_string(task.join("stat")).unwrap_or_default();
            stat.rsplit_once(") ").is_none_or(|(_, rest)| rest.starts_with('T'))
        };
        let deadline = Instant::now() + TIMEOUT;
        while !std::fs::read_dir(&tasks).unwrap().all(|task| is_stopped(&task.unwrap().path())) {
            assert!(Instant::now() < deadline, "the process did not pause in time");
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    pub fn resume(&self) {
        self.signal(Signal::CONT);
    }

    pub fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).expect("the broker's process exists");
    }

    pub fn await_exit(&mut self) -> ExitStatus {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            if let Some(status) = self.child.try_wait().unwrap() {
                self.finished_log();
                if !status.success() {
                    // A kill can interrupt a write.
                    self.start.allowed.push("ignoring damaged or incomplete data".into());
                }
                return status;
            }
            assert!(Instant::now() < deadline, "still running after {TIMEOUT:?}:\n{}", self.log());
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    // --- inspecting

    pub fn log(&self) -> String {
        self.lines.lock().join("\n")
    }

    pub fn is_cluster_node(&self) -> bool {
        self.start.is_cluster_node()
    }

    /// The configured password, or the one that the first start of this node has generated.
    #[track_caller]
    pub fn admin_password(&self) -> String {
        let find = || match self.start.setting("SECURITY_ADMIN_PASSWORD") {
            Some(password) => Some(password.to_owned()),
            None => {
                self.lines.lock().iter().find_map(|it| Some(it.strip_prefix("  password ")?.into()))
            }
        };
        self.eventually("the administrator's password is in the log", |_| find().is_some());
        find().unwrap()
    }

    /// The complete log of a process that has ended.
    fn finished_log(&mut self) -> String {
        self.readers.drain(..).for_each(|reader| reader.join().unwrap());
        self.log()
    }

    pub fn is_running(&mut self) -> bool {
        self.child.try_wait().unwrap().is_none()
    }

    /// The status code and body of a GET request to the HTTP listener.
    #[track_caller]
    pub fn get(&self, path: &str) -> (u16, String) {
        self.request("GET", path)
    }

    /// Sends a request without a body.
    #[track_caller]
    pub fn request(&self, method: &str, path: &str) -> (u16, String) {
        let mut stream = TcpStream::connect(self.http_address()).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        write!(
            stream,
            "{method} {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\
             Content-Length: 0\r\n\r\n"
        )
        .unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        let (head, body) = response.split_once("\r\n\r\n").expect("an HTTP response");
        let status = head.split(' ').nth(1).and_then(|code| code.parse().ok()).expect("a status");
        (status, body.to_owned())
    }

    pub fn scrape(&self) -> String {
        self.get("/actuator/prometheus").1
    }

    /// The sum of all series of a metric, or `None` if it has none.
    pub fn metric(&self, name: &str) -> Option<f64> {
        let page = self.scrape();
        let is_series = |line: &&str| {
            line.starts_with(&format!("{name} ")) || line.starts_with(&format!("{name}{{"))
        };
        let value = |line: &str| line.rsplit(' ').next().and_then(|text| text.parse::<f64>().ok());
        let values: Vec<f64> = page.lines().filter(is_series).filter_map(value).collect();
        (!values.is_empty()).then(|| values.iter().sum())
    }

    /// The number of messages that were dropped for this reason.
    pub fn dropped(&self, reason: &str) -> usize {
        let page = self.scrape();
        let label = format!("reason=\"{reason}\"");
        let is_series =
            |line: &&str| line.starts_with("droppedMsgs_by_reason_total{") && line.contains(&label);
        let value = |line: &str| line.rsplit(' ').next().and_then(|text| text.parse::<f64>().ok());
        page.lines().filter(is_series).filter_map(value).sum::<f64>() as usize
    }

    /// Waits until this many messages were dropped for this reason, and fails if there are more.
    #[track_caller]
    pub fn await_dropped(&self, reason: &str, count: usize) {
        let description = format!("{count} messages are dropped as {reason:?}");
        self.eventually(&description, |broker| broker.dropped(reason) >= count);
        assert_eq!(self.dropped(reason), count, "{reason}");
    }

    /// Waits until a condition is true. Metrics can change a moment after the event.
    #[track_caller]
    pub fn eventually(&self, description: &str, mut condition: impl FnMut(&Broker) -> bool) {
        let deadline = Instant::now() + TIMEOUT;
        while !condition(self) {
            assert!(Instant::now() < deadline, "timed out waiting for: {description}");
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Waits until a metric has this value.
    #[track_caller]
    pub fn await_metric(&self, name: &str, value: f64) {
        let deadline = Instant::now() + TIMEOUT;
        while self.metric(name) != Some(value) {
            let actual = self.metric(name);
            assert!(Instant::now() < deadline, "{name} is {actual:?}, not {value}\n{}", self.log());
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Resident memory in KiB.
    pub fn rss_kib(&self) -> u64 {
        let status = self.proc_file("status");
        let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
        let number = line.and_then(|line| line.trim().split(' ').next()?.parse().ok());
        number.expect("the process has a VmRSS line")
    }

    /// CPU time in clock ticks (usually 10 ms each).
    pub fn cpu_ticks(&self) -> u64 {
        let stat = self.proc_file("stat");
        let after = stat.rsplit_once(')').expect("the name is in parentheses").1;
        after.split_whitespace().skip(11).take(2).map(|text| text.parse::<u64>().unwrap()).sum()
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    pub fn open_files(&self) -> usize {
        std::fs::read_dir(format!("/proc/{}/fd", self.pid())).unwrap().count()
    }

    fn proc_file(&self, file: &str) -> String {
        std::fs::read_to_string(format!("/proc/{}/{file}", self.pid())).unwrap()
    }

    fn unexpected_log_lines(&self) -> Vec<String> {
        let lines = self.lines.lock();
        let bad = |line: &&String| {
            let level =
                line.split_whitespace().take(4).any(|word| matches!(word, "WARN" | "ERROR"));
            let panicked = line.contains("panicked at");
            let allowed = ALWAYS_ALLOWED.iter().any(|text| line.contains(text))
                || self.start.allowed.iter().any(|text| line.contains(text));
            (level || panicked) && !allowed
        };
        lines.iter().filter(bad).cloned().collect()
    }
}

impl Drop for Broker {
    /// Ends the process, and fails the test if the log contains an unexpected warning or error.
    fn drop(&mut self) {
        if self.child.try_wait().is_ok_and(|status| status.is_none()) {
            let _result = self.child.kill();
            let _reaped = self.child.wait();
        }
        self.finished_log();
        if std::thread::panicking() {
            eprintln!("--- the broker's log ---\n{}\n---", self.log());
            return;
        }
        let unexpected = self.unexpected_log_lines();
        assert!(
            unexpected.is_empty(),
            "unexpected lines in the broker's log:\n{}",
            unexpected.join("\n")
        );
    }
}

fn collect_lines(
    from: impl Read + Send + 'static,
    lines: &Arc<Mutex<Vec<String>>>,
) -> JoinHandle<()> {
    let lines = Arc::clone(lines);
    std::thread::spawn(move || {
        for line in BufReader::new(from).split(b'\n').map_while(Result::ok) {
            lines.lock().push(String::from_utf8_lossy(&line).into_owned());
        }
    })
}
