//! The accounts and API keys of tenants (docs/tenants.md).

use std::io::{BufRead, BufReader, Lines, Write};
use std::net::TcpStream;
use std::process::Command;

use serde_json::json;
use sluice_harness::operator::{self, Operator, PASSWORD};
use sluice_harness::programs::{chromium, packages_folder, script, text};
use sluice_harness::scenarios::browse::ctl;
use sluice_harness::support::{Broker, Client, Connect, Start};

use super::operations::populate;

pub(super) fn setup() -> Start {
    let start = operator::setup_basic().env("SECURITY_ALLOW_ANONYMOUS", true);
    start.allow_log("anonymous").allow_log("client rejected")
}

pub(super) fn login(tenant: &str, id: &str) -> Connect {
    Connect::v5(id).user(tenant).password("p")
}

/// Creates the administrator `alice`.
pub(super) fn account(broker: &Broker, operator: &Operator, tenant: &str) -> Operator {
    let body = json!({ "username": "alice", "password": PASSWORD, "role": "ADMINISTRATOR", "tenant": tenant });
    operator.post("/api/admin", &body).ok();
    Operator::login_as(broker, "alice", PASSWORD)
}

/// Creates the key `script`.
pub(super) fn key(operator: &Operator, tenant: &str) -> Operator {
    let key =
        ctl(operator, &format!("api-keys create script --role administrator --tenant {tenant}"));
    Operator { address: operator.address, token: Some(key.trim().to_owned()) }
}

fn watch(caller: &Operator) -> Lines<BufReader<TcpStream>> {
    let (mut stream, token) =
        (TcpStream::connect(caller.address).unwrap(), caller.token.as_ref().unwrap());
    write!(stream, "GET /api/live/messages HTTP/1.0\r\nAuthorization: Bearer {token}\r\n\r\n")
        .unwrap();
    let mut lines = BufReader::new(stream).lines();
    assert!(lines.next().unwrap().unwrap().contains(" 200 "));
    lines
}

#[test]
fn only_the_operator_sees_the_metrics_of_tenants() {
    let broker = setup().start();
    let operator = Operator::login(&broker);
    operator.tenant("acme");
    operator.tenant("globex");
    operator.tenant_credential("acme", "device", &json!({ "userName": "acme", "password": "p" }));
    let _client = Client::connect(&broker, &login("acme", "device"));
    let page = |caller: &Operator| caller.get("/actuator/prometheus").text;
    broker.eventually("the tenant's metrics", |_| page(&operator).contains("acme"));
    for page in [broker.scrape(), page(&key(&operator, "globex"))] {
        assert!(page.contains("connectedSessions") && !page.contains("acme"), "{page}");
    }
}

#[test]
fn an_account_never_leaves_its_tenant() {
    let mut broker = setup().start();
    let operator = Operator::login(&broker);
    ["acme", "globex"].into_iter().for_each(|name| operator.tenant(name));
    account(&broker, &operator, "acme");
    let token = key(&operator, "acme").token;
    operator.delete("/api/admin/admin").refused(409);
    let mut body = json!({ "username": "alice", "password": PASSWORD, "role": "VIEWER" });
    assert_eq!(operator.post("/api/admin", &body).ok()["tenant"], "acme");
    for (tenant, status) in [("globex", 409), ("unknown", 400), ("", 400)] {
        body["tenant"] = tenant.into();
        operator.post("/api/admin", &body).refused(status);
    }

    broker.restart();
    let alice = Operator::login_as(&broker, "alice", PASSWORD);
    alice.post("/api/mqtt/publish", &json!({ "topic": "t" })).refused(403);
    for caller in [Operator { address: alice.address, token }, alice] {
        caller.get("/api/overview").refused(403);
        assert_eq!(caller.get("/api/auth/user").ok()["tenant"], "acme");
    }
}

#[test]
fn access_ends_with_the_tenant_and_its_successor_sees_nothing_of_it() {
    let broker = setup().start();
    let operator = Operator::login(&broker);
    let _pump = populate(&broker, &operator, "acme", "secret");
    let callers = [account(&broker, &operator, "acme"), key(&operator, "acme")];
    let statuses = || callers.each_ref().map(|caller| caller.get("/api/auth/user").status);
    let shown = ctl(&callers[1], "clients show sleeper");
    assert!(shown.contains("plant/#") && !shown.contains("acme/"), "{shown}");
    assert!(ctl(&callers[1], "status").contains("QUOTA"));
    let newest = || callers[0].get("/api/messages").ok()["data"][0]["id"].clone();
    broker.eventually("the history has a message", |_| newest().is_string());
    let explain = format!("/api/messages/explain?message={}", newest().as_str().unwrap());

    operator.post("/api/tenants/acme/suspend", &json!({})).ok();
    assert_eq!(statuses(), [401; 2]);
    let password = json!({ "username": "alice", "password": PASSWORD });
    operator.post("/api/auth/login", &password).refused(401);
    operator.post("/api/tenants/acme/resume", &json!({})).ok();
    assert_eq!(statuses(), [200; 2]);

    assert_eq!(operator.delete("/api/tenants/acme").status, 202);
    broker.eventually("the tenant is gone", |_| operator.get("/api/tenants/acme").status == 404);
    operator.tenant("acme");
    let successor = account(&broker, &operator, "acme");
    assert_eq!(statuses(), [401; 2]);
    successor.get(&explain).refused(404);
    for list in ["messages?since=0", "topics/tree", "client-events", "dropped-messages", "api-keys"]
    {
        assert_eq!(successor.get(&format!("/api/{list}")).ok()["data"], json!([]), "{list}");
    }
    assert_eq!(successor.get("/api/messages/explain?topic=denied").ok()["outcome"], "NO_MESSAGE");
    successor.post("/api/mqtt/publish", &json!({ "topic": "plant/7" }));
    let explain = || successor.get("/api/messages/explain?topic=plant/7&clientId=sleeper").ok();
    broker.eventually("the old session is unknown", |_| explain()["outcome"] == "NO_SESSION");
    let deliveries = successor.get("/api/messages/deliveries?clientId=sleeper").ok();
    assert_eq!(deliveries["topicFilters"], json!([]));
}

#[test]
fn streams_show_one_tenant_and_are_limited_for_each() {
    let broker = setup().start();
    let operator = Operator::login(&broker);
    let [acme, globex] = ["acme", "globex"].map(|name| {
        operator.tenant(name);
        key(&operator, name)
    });
    let _busy = Vec::from_iter((0..8).map(|_| watch(&globex)));
    globex.get("/api/live/messages").refused(429);
    globex.get("/api/messages/export").refused(429);
    globex.get("/api/messages").ok();

    let mut events = watch(&acme).map(Result::unwrap).filter(|line| line.starts_with("data:"));
    let mut backend = Client::connect(&broker, &Connect::v5("backend"));
    for topic in ["globex/a", "acme", "acme/$a", "acme/news"] {
        backend.publish(topic, "m", 1);
    }
    let event = events.next().unwrap();
    assert!(event.contains(r#""topic":"news""#) && event.contains("(outside)"), "{event}");
    operator.post("/api/tenants/acme/suspend", &json!({})).ok();
    assert_eq!(events.next(), None);
}

#[test]
#[ignore = "needs Chromium: use `tests/run`"]
fn the_console_of_a_tenant_has_no_refused_request_and_no_dead_link() {
    let broker = setup().start();
    let _pump = populate(&broker, &Operator::login(&broker), "acme", "21");
    let output = Command::new("node")
        .arg(script("tenant_administrator_console.js"))
        .args([&format!("http://{}/", broker.http_address()), PASSWORD, chromium()])
        .env("NODE_PATH", packages_folder().join("node_modules"))
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", text(&output));
}
