//! The options of a broker process.

use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::process::{Command, ExitStatus};
use std::sync::Arc;

use tempfile::TempDir;

use super::broker::Broker;
use super::folder::broker_folder;
use crate::services::{on_cluster, services};

/// On a loaded machine, a healthy Kafka or Redis can need longer than the broker's default limits
/// of a few seconds. The broker would then refuse a CONNECT, or log a warning.
const LONG_CLUSTER_TIMEOUTS: [(&str, &str); 4] = [
    ("MQTT_CONNECT_CLAIM_TIMEOUT_MS", "25000"),
    ("QUEUE_DISPATCH_LAG_MAX_SECONDS", "30"),
    ("REDIS_USE_DEFAULT_CLIENT_CONFIG", "false"),
    ("REDIS_CLIENT_READ_TIMEOUT", "25000"),
];

/// Options for starting a broker process. The process inherits only `PATH` from the environment.
#[derive(Clone, Default)]
pub struct Start {
    pub(super) environment: Vec<(String, String)>,
    /// The texts that were passed to `allow_log`.
    pub(super) allowed: Vec<String>,
    /// Arguments of the shell's `ulimit`.
    ulimit: Option<&'static str>,
    default_timeouts: bool,
    default_partitions: bool,
    program: Option<PathBuf>,
    pub(super) config_file: Option<PathBuf>,
    host: Option<Ipv4Addr>,
}

impl Start {
    pub fn new() -> Self {
        Start::default()
    }

    pub fn env(mut self, name: &str, value: impl ToString) -> Self {
        self.environment.push((name.to_owned(), value.to_string()));
        self
    }

    /// Allows WARN and ERROR lines that contain this text. Any other such line fails the test.
    pub fn allow_log(mut self, text: &str) -> Self {
        self.allowed.push(text.to_owned());
        self
    }

    /// Starts the broker with these arguments for `ulimit`, for example `-n 1024`.
    pub fn ulimit(mut self, arguments: &'static str) -> Self {
        self.ulimit = Some(arguments);
        self
    }

    /// Gives a cluster its default number of partitions, instead of two.
    pub fn default_partitions(mut self) -> Self {
        self.default_partitions = true;
        self
    }

    /// Does not set `LONG_CLUSTER_TIMEOUTS`. For tests of what a cluster does during a fault.
    pub fn default_timeouts(mut self) -> Self {
        self.default_timeouts = true;
        self
    }

    pub fn config_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.config_file = Some(path.into());
        self
    }

    /// Listens on this address, and does not use the shared Kafka and Redis.
    pub fn host(mut self, address: Ipv4Addr) -> Self {
        self.host = Some(address);
        self
    }

    pub(super) fn ip(&self) -> Ipv4Addr {
        self.host.unwrap_or(Ipv4Addr::LOCALHOST)
    }

    /// Runs this program instead of the current build.
    pub fn program(mut self, path: impl Into<PathBuf>) -> Self {
        self.program = Some(path.into());
        self
    }

    /// Runs the program in `SLUICE_BIN`, where `tests/run` has put an optimised one.
    pub fn optimised_if_built(self) -> Self {
        match std::env::var_os("SLUICE_BIN") {
            Some(program) => self.program(std::fs::canonicalize(program).unwrap()),
            None => self,
        }
    }

    #[track_caller]
    pub fn start(self) -> Broker {
        Broker::launch(self, Arc::new(broker_folder()))
    }

    pub(super) fn setting(&self, name: &str) -> Option<&str> {
        self.environment.iter().rfind(|it| it.0 == name).map(|it| it.1.as_str())
    }

    pub(super) fn is_cluster_node(&self) -> bool {
        on_cluster() && self.setting("STORAGE_TYPE") != Some("embedded")
    }

    pub(super) fn command(&self) -> Command {
        let binary = self.program.clone().unwrap_or_else(crate::programs::sluice);
        let Some(limit) = self.ulimit else { return Command::new(binary) };
        let mut shell = Command::new("sh");
        shell.arg("-c").arg(format!("ulimit {limit} && exec \"$0\" \"$@\"")).arg(binary);
        shell
    }

    /// Starts a broker, and returns its exit status and log if startup fails.
    pub fn try_start(self) -> Result<Broker, (ExitStatus, String)> {
        Broker::try_launch(self, Arc::new(broker_folder()))
    }
}

/// Settings for a cluster on Kafka and Redis, if the tests run on one. Each data folder gets its
/// own cluster.
pub(super) fn cluster_settings(start: &Start, folder: &TempDir) -> Vec<(String, String)> {
    let mut settings = Vec::new();
    if start.is_cluster_node() && start.host.is_none() {
        settings = services().settings();
        let name = folder.path().file_name().expect("a folder has a name").to_string_lossy();
        let prefix = format!("{}.", name.trim_start_matches('.'));
        #[cfg(feature = "kafka")]
        crate::topic_cleanup::delete_after_test(services().kafka(), &prefix);
        settings.push(("STORAGE_TYPE".into(), "cluster".into()));
        settings.push(("TB_KAFKA_PREFIX".into(), prefix.clone()));
        settings.push(("CACHE_PREFIX".into(), prefix));
        settings.push(("SECURITY_FAST_LOGIN_SECRET".into(), "k".repeat(32)));
        // Hundreds of clusters share one Kafka, which cannot hold the default partitions for all.
        if !start.default_partitions {
            settings.push(("TB_KAFKA_PUBLISH_PARTITIONS".into(), "2".into()));
            settings.push(("TB_KAFKA_QUEUE_PARTITIONS".into(), "2".into()));
        }
        if !start.default_timeouts {
            settings.extend(LONG_CLUSTER_TIMEOUTS.map(|(name, value)| (name.into(), value.into())));
        }
    }
    settings
}
