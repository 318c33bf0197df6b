//! Kafka and Redis for this test binary, started by a child process. They stop when the test binary
//! exits.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader};
use std::path::PathBuf;
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, Ordering};

use serde_json::Value;
use sluice_storage_cluster::{RedisAddress, RedisKind};

/// Running services, and their settings.
pub(crate) struct Services {
    settings: BTreeMap<String, String>,
    prefixes: AtomicU32,
    /// The `tests/services` process. It stops the services when its standard input is closed.
    _process: (Child, ChildStdin),
}

/// Returns `None` if the services cannot be started, after printing the reason.
pub(crate) fn services() -> Option<&'static Services> {
    static SERVICES: OnceLock<Option<Services>> = OnceLock::new();
    SERVICES.get_or_init(start).as_ref()
}

fn start() -> Option<Services> {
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
                let prefixes = AtomicU32::new(0);
                return Ok(Self { settings, prefixes, _process: (child, input) });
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
        format!("t{}.", self.prefixes.fetch_add(1, Ordering::Relaxed))
    }
}
