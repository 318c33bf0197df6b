//! Kafka and Redis for this test binary, started by a child process. They stop when the test binary
//! exits. To use running ones instead, save the output of `tests/services start` in a file, and name
//! it in `SLUICE_TESTS_RUNNING_SERVICES`.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader};
use std::path::PathBuf;
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use rdkafka::ClientConfig;
use rdkafka::admin::{AdminClient, AdminOptions};
use rdkafka::client::DefaultClientContext;
use serde_json::Value;
use sluice_storage_cluster::{RedisAddress, RedisKind};

/// Running services, and their settings.
pub(crate) struct Services {
    settings: BTreeMap<String, String>,
    /// The `tests/services` process. It stops the services when its standard input is closed.
    _process: Option<(Child, ChildStdin)>,
}

/// Returns `None` if the services cannot be started, after printing the reason.
pub(crate) fn services() -> Option<&'static Services> {
    static SERVICES: OnceLock<Option<Services>> = OnceLock::new();
    SERVICES.get_or_init(start).as_ref()
}

fn start() -> Option<Services> {
    if let Some(file) = std::env::var_os("SLUICE_TESTS_RUNNING_SERVICES") {
        let text = std::fs::read_to_string(file).unwrap();
        let settings = text.lines().filter_map(|line| line.split_once('='));
        let settings = settings.map(|(name, value)| (name.into(), value.into())).collect();
        return Some(Services { settings, _process: None });
    }
    let options = [
        "--kafka-sasl=SASL_PLAINTEXT",
        // The policy and the ACLs restrict only the topics of `needs.rs`.
        concat!("--kafka-plugin=", env!("CARGO_MANIFEST_DIR"), "/tests/cluster/ManagedPolicy.java"),
        "--kafka-property=create.topic.policy.class.name=ManagedPolicy",
        "--kafka-property=authorizer.class.name=\
         org.apache.kafka.metadata.authorizer.StandardAuthorizer",
        "--kafka-property=allow.everyone.if.no.acl.found=true",
        "--kafka-property=super.users=User:ANONYMOUS",
    ];
    match Services::start(&options) {
        Ok(services) => Some(services),
        Err(reason) => {
            let required = std::env::var_os("SLUICE_TESTS_REQUIRE_ALL").is_some();
            assert!(!required, "no services, and SLUICE_TESTS_REQUIRE_ALL is set: {reason}");
            eprintln!("SKIPPED: cannot start Kafka and Redis for the cluster tests: {reason}");
            None
        }
    }
}

impl Services {
    pub(crate) fn start(options: &[&str]) -> Result<Self, String> {
        let root = PathBuf::from(env!("CARGO_MANIFEST_DIR"));
        let folder = tempfile::Builder::new().prefix("sluice-services").tempdir();
        let folder = folder.map_err(|error| error.to_string())?.keep();
        let mut child = Command::new(root.join("tests/services"))
            .arg("serve")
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
    pub(crate) fn settings(&self) -> Vec<(String, String)> {
        self.settings.iter().map(|(name, value)| (name.clone(), value.clone())).collect()
    }

    /// The folder with the data of the services.
    pub(crate) fn folder(&self) -> PathBuf {
        PathBuf::from(&self.settings["SERVICES_DIR"])
    }

    /// Applies `kill`, `stop` (SIGSTOP), `cont` or `start` to one service, such as `kafka1`.
    pub(crate) fn control(&self, action: &str, name: &str) {
        let folder = self.folder();
        let script = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/services");
        let status =
            Command::new(script).args(["node", action, name, "--dir"]).arg(folder).status();
        assert!(status.unwrap().success(), "{action} {name}");
    }

    /// The ports of `redis1`, `redis2` and so on.
    pub(crate) fn redis_ports(&self) -> Vec<u16> {
        let state = self.folder().join("state.json");
        let state: Value = serde_json::from_str(&std::fs::read_to_string(state).unwrap()).unwrap();
        let port = |name: String| {
            let words = state["commands"][name].as_array()?;
            let index = words.iter().position(|word| word == "--port")? + 1;
            words[index].as_str()?.parse().ok()
        };
        (1..).map_while(|number| port(format!("redis{number}"))).collect()
    }

    pub(crate) fn setting(&self, name: &str) -> &str {
        &self.settings[name]
    }

    /// The port at the end of a setting.
    pub(crate) fn port(&self, setting: &str) -> u16 {
        self.settings[setting].rsplit(':').next().unwrap().parse().unwrap()
    }

    pub(crate) fn kafka(&self) -> &str {
        &self.settings["TB_KAFKA_SERVERS"]
    }

    /// The listener that requires the user `sluice` with the password `secret`.
    pub(crate) fn kafka_with_sasl(&self) -> &str {
        &self.settings["SERVICES_KAFKA_SASL"]
    }

    pub(crate) fn redis(&self) -> RedisKind {
        let host = self.settings["REDIS_HOST"].clone();
        let port = self.settings["REDIS_PORT"].parse().unwrap();
        RedisKind::Standalone(RedisAddress { host, port })
    }

    /// A prefix for topics and keys that no other test uses.
    pub(crate) fn prefix(&self) -> String {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let prefix = format!("t{}x{}.", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed));
        delete_topics_after_test(&prefix);
        prefix
    }
}

/// Deletes a cluster's topics from the shared Kafka when the calling test ends, because every
/// partition makes that Kafka slower.
pub(crate) fn delete_topics_after_test(prefix: &str) {
    thread_local!(static PREFIXES: RefCell<UsedPrefixes> = RefCell::default());
    // A test's own thread has its name. Other threads can end before the cluster does.
    if std::thread::current().name().is_some_and(|name| name.contains("::")) {
        PREFIXES.with_borrow_mut(|prefixes| prefixes.0.insert(prefix.to_owned()));
    }
}

#[derive(Default)]
struct UsedPrefixes(BTreeSet<String>);

impl Drop for UsedPrefixes {
    fn drop(&mut self) {
        static ADMIN: OnceLock<AdminClient<DefaultClientContext>> = OnceLock::new();
        let Some(services) = services() else { return };
        let connect = || ClientConfig::new().set("bootstrap.servers", services.kafka()).create();
        let admin = ADMIN.get_or_init(|| connect().unwrap());
        let Ok(metadata) = admin.inner().fetch_metadata(None, Duration::from_secs(10)) else {
            return;
        };
        let is_used = |name: &&str| self.0.iter().any(|prefix| name.contains(prefix));
        let names: Vec<_> = metadata.topics().iter().map(|it| it.name()).filter(is_used).collect();
        if !names.is_empty() {
            // The call sends the request. Nothing needs its answer.
            drop(admin.delete_topics(&names, &AdminOptions::new()));
        }
    }
}
