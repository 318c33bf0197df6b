//! Kafka and Redis, which `tests/services` runs.

use std::assert_matches;
use std::collections::BTreeMap;
use std::io::{BufRead, BufReader};
use std::path::PathBuf;
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::UNIX_EPOCH;

use serde_json::Value;

use crate::programs::repository;

static SHARED: OnceLock<Services> = OnceLock::new();

/// Running services, and their settings.
pub struct Services {
    settings: BTreeMap<String, String>,
    /// The `tests/services` process. It stops the services when its standard input is closed.
    _process: Option<(Child, ChildStdin)>,
}

/// Whether brokers are nodes of a cluster: always in the test program `cluster`, and in others if
/// `SLUICE_TESTS_ENGINE` is `cluster`.
pub fn on_cluster() -> bool {
    let engine = std::env::var("SLUICE_TESTS_ENGINE").unwrap_or_default();
    assert_matches!(&*engine, "" | "embedded" | "cluster", "there is no engine {engine:?}");
    let program = PathBuf::from(std::env::args_os().next().unwrap());
    engine == "cluster" || program.file_name().unwrap().to_string_lossy().starts_with("cluster-")
}

/// The services that tests share. `SLUICE_TESTS_SERVICES` names a file with the output of
/// `tests/services start --shared`. Without it, they start now, and stop when this process ends.
pub fn services() -> &'static Services {
    SHARED.get_or_init(|| {
        let Some(file) = std::env::var_os("SLUICE_TESTS_SERVICES") else {
            return Services::start(&["--shared"]).expect("Kafka and Redis start");
        };
        let text = std::fs::read_to_string(file).expect("SLUICE_TESTS_SERVICES names a file");
        let settings = text.lines().filter_map(|line| line.split_once('='));
        let settings = settings.map(|(name, value)| (name.into(), value.into())).collect();
        Services { settings, _process: None }
    })
}

impl Services {
    pub fn start(options: &[&str]) -> Result<Self, String> {
        let folder = tempfile::Builder::new().prefix("sluice-services").tempdir();
        let folder = folder.map_err(|error| error.to_string())?.keep();
        let mut child = Command::new(repository().join("tests/services"))
            .arg("serve")
            // A killed service loses nothing without syncs, and they would slow the tests down.
            .arg("--no-sync")
            .arg("--dir")
            .arg(&folder)
            .args(options)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::inherit())
            .spawn()
            .map_err(|error| format!("cannot run tests/services: {error}"))?;
        let (input, output) = (child.stdin.take().unwrap(), child.stdout.take().unwrap());
        let mut settings = BTreeMap::new();
        for line in BufReader::new(output).lines().map_while(Result::ok) {
            if line == "READY=1" {
                return Ok(Self { settings, _process: Some((child, input)) });
            }
            if let Some((name, value)) = line.split_once('=') {
                settings.insert(name.to_owned(), value.to_owned());
            }
        }
        let status = child.wait().map_err(|error| error.to_string())?;
        Err(format!("tests/services ended with {status}; see its output above"))
    }

    /// The environment variables that point a broker at these services.
    pub fn settings(&self) -> Vec<(String, String)> {
        self.settings.iter().map(|(name, value)| (name.clone(), value.clone())).collect()
    }

    /// The folder with the data of the services.
    pub fn folder(&self) -> PathBuf {
        PathBuf::from(&self.settings["SERVICES_DIR"])
    }

    /// Applies `kill`, `stop` (SIGSTOP), `cont` or `start` to one service, such as `kafka1`.
    pub fn control(&self, action: &str, name: &str) {
        let folder = self.folder();
        let script = repository().join("tests/services");
        let status =
            Command::new(script).args(["node", action, name, "--dir"]).arg(folder).status();
        assert!(status.unwrap().success(), "{action} {name}");
    }

    /// The ports of `redis1`, `redis2` and so on.
    pub fn redis_ports(&self) -> Vec<u16> {
        let state = self.folder().join("state.json");
        let state: Value = serde_json::from_str(&std::fs::read_to_string(state).unwrap()).unwrap();
        let port = |name: String| {
            let words = state["commands"][name].as_array()?;
            let index = words.iter().position(|word| word == "--port")? + 1;
            words[index].as_str()?.parse().ok()
        };
        (1..).map_while(|number| port(format!("redis{number}"))).collect()
    }

    pub fn setting(&self, name: &str) -> &str {
        &self.settings[name]
    }

    /// The port at the end of a setting.
    pub fn port(&self, setting: &str) -> u16 {
        self.settings[setting].rsplit(':').next().unwrap().parse().unwrap()
    }

    pub fn kafka(&self) -> &str {
        &self.settings["TB_KAFKA_SERVERS"]
    }

    /// The listener that requires the user `sluice` with the password `secret`.
    pub fn kafka_with_sasl(&self) -> &str {
        &self.settings["SERVICES_KAFKA_SASL"]
    }

    /// A prefix for topics and keys that no other test uses.
    pub fn prefix(&self) -> String {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        // The shared services run for so long that process IDs repeat.
        let second = UNIX_EPOCH.elapsed().unwrap().as_secs() % 1_000_000;
        let prefix = format!("t{}x{second}x{number}.", std::process::id());
        #[cfg(feature = "kafka")]
        if let Some(shared) = SHARED.get() {
            crate::topic_cleanup::delete_after_test(shared.kafka(), &prefix);
        }
        prefix
    }
}
