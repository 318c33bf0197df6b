//! Runs the commands on a temporary folder.

use std::collections::BTreeMap;
use std::fs;
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};

use serde_json::json;
use sluice_harness::operator::{self, Operator};
use sluice_harness::programs::text;
use sluice_harness::support::Broker;
use tempfile::TempDir;

pub(super) const CREDENTIALS: &str = "/api/mqtt/client/credentials";
/// Part of every secret.
pub(super) const SECRET: &str = "s3cret";

pub(super) fn start() -> (Broker, Operator) {
    let start = operator::setup_basic().allow_log("client rejected").allow_log("credential");
    let broker = start.allow_log("integration").start();
    let operator = Operator::login(&broker);
    (broker, operator)
}

pub(super) fn key(operator: &Operator, role: &str, tenant: Option<&str>) -> Operator {
    let mut body = json!({ "name": "ci", "role": role, "expirationTime": null });
    if let Some(tenant) = tenant {
        body["tenant"] = tenant.into();
    }
    let key = operator.post("/api/api-keys", &body).ok()["key"].as_str().map(str::to_owned);
    Operator { address: operator.address, token: Some(key.expect("a key")) }
}

pub(super) struct Team {
    pub(super) folder: TempDir,
    pub(super) variables: BTreeMap<String, String>,
}

impl Team {
    pub(super) fn new() -> Self {
        Self { folder: TempDir::new().unwrap(), variables: BTreeMap::new() }
    }

    pub(super) fn set(&mut self, variable: &str, value: &str) {
        self.variables.insert(variable.into(), value.into());
    }

    pub(super) fn write(&self, name: &str, content: impl AsRef<[u8]>) {
        fs::write(self.folder.path().join(name), content).unwrap();
    }

    #[track_caller]
    pub(super) fn edit(&self, name: &str, old: &str, new: &str) {
        let content = &self.files()[name];
        assert!(content.contains(old), "{content}");
        self.write(name, content.replace(old, new));
    }

    pub(super) fn files(&self) -> BTreeMap<String, String> {
        let files = fs::read_dir(self.folder.path()).unwrap().map(Result::unwrap);
        let read = |it: fs::DirEntry| {
            (it.file_name().into_string().unwrap(), fs::read_to_string(it.path()).unwrap())
        };
        files.map(read).collect()
    }

    /// Expects this exit code, and no secret. Returns both output streams.
    #[track_caller]
    pub(super) fn run(&self, caller: &Operator, arguments: &str, code: i32) -> String {
        let mut command = Command::new(env!("CARGO_BIN_EXE_sluice"));
        command.env_clear().envs(&self.variables).current_dir(self.folder.path());
        command.env("SLUICE_URL", format!("http://{}", caller.address));
        command.env("SLUICE_TOKEN", caller.token.as_ref().unwrap());
        let output = command.arg("ctl").args(arguments.split(' ')).arg(".").output().unwrap();
        let printed = text(&output);
        assert_eq!(output.status.code(), Some(code), "{arguments}: {printed}");
        assert!(!printed.contains(SECRET), "{printed}");
        printed
    }

    #[track_caller]
    pub(super) fn expect(&self, caller: &Operator, arguments: &str, code: i32, parts: &[&str]) {
        let printed = self.run(caller, arguments, code);
        for part in parts {
            assert!(printed.contains(part), "{part:?} is missing in:\n{printed}");
        }
    }

    #[track_caller]
    pub(super) fn apply(&self, caller: &Operator, options: &str) {
        self.expect(caller, format!("apply {options}").trim(), 0, &["applied"]);
        self.expect(
            caller,
            format!("diff {options}").replace("--yes", "").trim_end(),
            0,
            &["no changes"],
        );
    }
}

/// The changes in the audit log, the newest first. Entries appear with a delay, so this waits for one
/// of its own.
pub(super) fn audited(broker: &Broker, operator: &Operator) -> Vec<String> {
    static MARKERS: AtomicUsize = AtomicUsize::new(0);
    let marker = format!("marker-{}-", MARKERS.fetch_add(1, Ordering::Relaxed));
    operator.post("/api/blockedClient", &json!({ "type": "CLIENT_ID", "value": marker })).ok();
    let read = || operator.get("/api/audit-log?type=CHANGE&limit=1000");
    broker.eventually("the audit log is written", |_| read().text.contains(&marker));
    let page = read().ok();
    let entries = page["data"].as_array().unwrap().iter().map(ToString::to_string);
    entries.filter(|entry| !entry.contains("marker-")).collect()
}
