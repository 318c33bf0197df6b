//! Looks for a problem in the API, `sluice ctl status`, the metric, the log and the webhook.

use std::cell::OnceCell;
use std::process::Command;

use serde_json::Value;

use crate::http_service::HttpService;
use crate::operator::{Operator, PASSWORD};
use crate::services::on_cluster;
use crate::support::{Broker, Start};

pub struct Watcher {
    /// In a cluster, an older node, which sends the notifications.
    notifier: OnceCell<Broker>,
    webhook: HttpService,
}

impl Watcher {
    pub fn new() -> Self {
        Self::with(HttpService::start(|_| (200, "ok".into())))
    }

    pub fn with(webhook: HttpService) -> Self {
        Self { notifier: OnceCell::new(), webhook }
    }

    pub fn url(&self) -> String {
        format!("http://127.0.0.1:{}/hook?key=hidden", self.webhook.port())
    }

    pub fn settings(&self, window_s: u64) -> Vec<(String, String)> {
        let settings = [
            ("SECURITY_ADMIN_PASSWORD", PASSWORD.to_owned()),
            ("PROBLEMS_WEBHOOK_URL", self.url()),
            ("PROBLEMS_WINDOW_S", window_s.to_string()),
            // The disk of the test machine may really be short of space.
            ("PROBLEMS_DISK_FREE_BYTES", "0".to_owned()),
        ];
        settings.map(|(name, value)| (name.to_owned(), value)).into()
    }

    /// In a cluster, first starts another node with the same settings. A problem of the returned
    /// node then reaches the webhook only through that one.
    pub fn start(&self, configure: impl Fn(Start) -> Start) -> Broker {
        let start = configure(self.setup());
        if !on_cluster() {
            return start.start();
        }
        let notifier = self.notifier.get_or_init(|| start.env("TB_SERVICE_ID", "notifier").start());
        let prefixes =
            notifier.storage_settings().into_iter().filter(|(name, _)| name.ends_with("_PREFIX"));
        prefixes
            .fold(configure(self.setup()), |start, (name, value)| start.env(&name, value))
            .start()
    }

    /// The short window lets problems clear quickly.
    pub fn setup(&self) -> Start {
        self.settings(2).iter().fold(Start::new(), |start, (name, value)| start.env(name, value))
    }

    pub fn bodies(&self) -> Vec<Value> {
        let requests = self.webhook.requests();
        assert!(requests.iter().all(|request| request.line == "POST /hook?key=hidden HTTP/1.1"));
        assert!(requests.iter().all(|one| one.header("content-type") == Some("application/json")));
        requests.iter().map(|request| serde_json::from_str(&request.body).unwrap()).collect()
    }

    /// What the webhook has been told about a problem: `warning`, `critical` or `cleared`.
    pub fn told(&self, id: &str) -> Vec<String> {
        let word = |body: Value| match body["event"].as_str().unwrap() {
            "found" => body["problem"]["severity"].as_str().unwrap().to_owned(),
            event => event.to_owned(),
        };
        self.bodies().into_iter().filter(|body| body["problem"]["id"] == id).map(word).collect()
    }

    #[track_caller]
    pub fn finds(&self, broker: &Broker, id: &str, severity: &str) -> Value {
        self.finds_while(broker, id, severity, || {})
    }

    /// Repeats `provoke` until the problem is everywhere, and returns it.
    #[track_caller]
    pub fn finds_while(
        &self,
        broker: &Broker,
        id: &str,
        severity: &str,
        mut provoke: impl FnMut(),
    ) -> Value {
        let (operator, mut problem) = (Operator::login(broker), Value::Null);
        let kind = id.split(':').next().unwrap();
        let series = format!("sluiceProblems{{kind=\"{kind}\",severity=\"{severity}\"}}");
        broker.eventually(&format!("{id} is {severity}"), |broker| {
            provoke();
            pause();
            problem = listed(&operator, id).unwrap_or_default();
            problem["severity"] == severity
                && self.told(id).last().is_some_and(|last| last == severity)
                && broker.metric(&series) >= Some(1.0)
                && broker.log().contains(&format!("problem found id={id:?}"))
                && {
                    let status = ctl(&operator, &["status"]);
                    status.contains(id) && status.contains(problem["advice"].as_str().unwrap())
                }
        });
        for name in ["summary", "affected", "advice"] {
            assert_ne!(problem[name].as_str().unwrap(), "", "{name}");
        }
        problem
    }

    /// Waits until the problem is gone everywhere, and has ended in the history.
    #[track_caller]
    pub fn sees_clear(&self, broker: &Broker, id: &str) {
        let operator = Operator::login(broker);
        broker.eventually(&format!("{id} clears"), |broker| {
            pause();
            self.told(id).last().is_some_and(|last| last == "cleared")
                && listed(&operator, id).is_none()
                && entry(&operator, "/api/problems/history", id)
                    .is_some_and(|e| e["until"].is_u64())
                && {
                    let others =
                        operator.get("/api/problems").ok()["data"].as_array().unwrap().len();
                    broker.metric("sluiceProblems") == Some(others as f64)
                }
        });
        if self.notifier.get().is_some() {
            let told = self.told(id);
            assert!(told.array_windows().all(|[a, b]| a != b), "{id} was repeated: {told:?}");
        }
        assert!(!ctl(&operator, &["status"]).contains(&format!(" {id}\n")));
    }
}

/// The list changes only a few times a second.
fn pause() {
    std::thread::sleep(std::time::Duration::from_millis(150));
}

/// Waits until the node has looked for problems this many more times.
pub fn await_checks(node: &Broker, count: f64) {
    let rounds = |node: &Broker| node.metric("problemChecks_seconds_count").unwrap_or(0.0);
    let before = rounds(node);
    node.eventually("the checks have run", |node| rounds(node) >= before + count);
}

/// Waits until the node's checks can see this many client events of a type.
#[track_caller]
pub fn await_events(node: &Broker, kind: &str, count: usize) {
    let (operator, path) = (Operator::login(node), format!("/api/client-events?type={kind}"));
    node.eventually(&format!("{count} events {kind}"), |_| {
        pause();
        operator.get(&path).ok()["data"].as_array().unwrap().len() >= count
    });
}

pub fn listed(operator: &Operator, id: &str) -> Option<Value> {
    entry(operator, "/api/problems", id)
}

fn entry(operator: &Operator, path: &str, id: &str) -> Option<Value> {
    let body = operator.get(path).ok();
    body["data"].as_array().unwrap().iter().find(|problem| problem["id"] == id).cloned()
}

pub fn ctl_command(operator: &Operator, arguments: &[&str]) -> Command {
    let mut command = Command::new(crate::programs::sluice());
    command.env_clear().env("SLUICE_URL", format!("http://{}", operator.address));
    command.env("SLUICE_TOKEN", operator.token.as_ref().unwrap()).arg("ctl").args(arguments);
    command
}

#[track_caller]
pub fn ctl(operator: &Operator, arguments: &[&str]) -> String {
    let output = ctl_command(operator, arguments).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}
