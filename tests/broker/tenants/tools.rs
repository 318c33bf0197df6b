//! The operator's integrations and commands, applied to tenants.

use serde_json::json;
use sluice_harness::operator::{self, Operator};
use sluice_harness::programs::text;
use sluice_harness::scenarios::message_rules::{expect, rewrite, set, subscriber};
use sluice_harness::support::{Broker, Client, Connect};

use crate::ctl_command::Ctl;

fn start() -> (Broker, Operator) {
    let broker = operator::setup().start();
    let operator = Operator::login(&broker);
    (broker, operator)
}

/// Returns the new tenant's client `k`, which is subscribed to `out/#`.
fn add_tenant(broker: &Broker, operator: &Operator, name: &str) -> Client {
    operator.adopting_tenant(name);
    operator.tenant_credential(name, "k", &json!({ "userName": name }));
    let mut client = Client::connect(broker, &Connect::v5("k").user(name));
    client.subscribe("out/#", 1);
    client
}

/// Returns the path of the new integration, which has the name `filter`.
fn republish(operator: &Operator, filter: &str, topic: &str, enabled: bool) -> String {
    let body = json!({ "name": filter, "type": "REPUBLISH", "enabled": enabled, "configuration":
        { "topicFilters": [filter], "clientConfiguration": { "topicName": topic } } });
    let saved = operator.post("/api/integration", &body).ok();
    format!("/api/integration/{}", saved["id"].as_str().unwrap())
}

#[track_caller]
fn await_dead_letters(
    broker: &Broker,
    operator: &Operator,
    path: &str,
    reason: &str,
    count: usize,
) {
    let letters = || operator.get(&format!("{path}/dead-letters")).text;
    broker.eventually(reason, |_| letters().matches(reason).count() == count);
}

/// Returns a function that runs `sluice ctl`, and returns all that it prints.
fn ctl(broker: &Broker) -> impl Fn(&str) -> String {
    let ctl = Ctl::new(broker);
    ctl.log_in();
    move |line| text(&ctl.run_with(&Vec::from_iter(line.split(' ')), ""))
}

#[test]
fn a_rewrite_moves_or_lists_all_who_read_a_tenant_from_outside() {
    let (broker, operator) = start();
    let mut device = add_tenant(&broker, &operator, "acme");
    let backend = Connect::v5("backend").persistent();
    Client::connect(&broker, &backend).subscribe("acme/old/a/#", 1);
    for filter in ["acme/old/#", "+/old/#", "acme/#", "+/new/#", "nobody/old/#"] {
        republish(&operator, filter, "copy", false);
    }
    let rules = json!([rewrite("old/a/#", "^old/a/(.+)$", "new/$1")]);
    let preview = operator.post("/api/rewrite-preview", &json!({ "replace": rules })).ok();
    let staying = preview["staying"].as_array().unwrap();
    let mut names = Vec::from_iter(staying.iter().filter_map(|it| it["name"].as_str()));
    names.sort_unstable();
    assert_eq!(names, ["+/old/#", "acme/old/#"], "{preview}");
    set(&broker, &broker, "rewrite", &rules);
    device.publish("old/a/1", "", 1);
    expect(&mut Client::connect(&broker, &backend), "acme/old/a/1");
}

#[test]
fn no_backlog_is_republished_to_a_later_tenant() {
    let (broker, operator) = start();
    let (mut device, ctl) = (add_tenant(&broker, &operator, "acme"), ctl(&broker));
    set(&broker, &broker, "rewrite", &json!([rewrite("via/#", "^via/(.+)$", "acme/out/$1")]));
    let paths = [("+/in", "acme/out/1"), ("acme/in", "via/1")]
        .map(|(filter, topic)| republish(&operator, filter, topic, false));
    republish(&operator, "acme2/in", "copy", false);
    device.publish("in", "old", 1);
    let preview = ctl("tenants delete acme --yes");
    Client::connect(&broker, &Connect::v5("backend")).publish("acme/in", "between", 1);
    broker.settle();
    let mut device = add_tenant(&broker, &operator, "acme");
    device.publish("in", "new", 1);
    for path in paths {
        operator.post(&format!("{path}/resume"), &json!({})).ok();
        assert_eq!(device.recv_and_ack().payload(), "new");
        await_dead_letters(&broker, &operator, &path, "older than the tenant", 1);
        operator.post(&format!("{path}/dead-letters/send"), &json!({})).ok();
        await_dead_letters(&broker, &operator, &path, "older than the tenant", 1);
    }
    assert!(preview.contains("name its topics: +/in, acme/in\n"), "{preview}");
}

#[test]
fn equal_client_ids_get_different_republished_topics() {
    let (broker, operator) = start();
    let [mut acme, mut bolt] = ["acme", "bolt"].map(|name| add_tenant(&broker, &operator, name));
    let mut backend = subscriber(&broker, "all/#");
    let inside = republish(&operator, "+/a", "acme/out/${ownClientId}", true);
    let ambiguous = republish(&operator, "+/b", "all/${ownClientId}", true);
    republish(&operator, "+/c", "all/${tenant}/${ownClientId}", true);
    Client::connect(&broker, &Connect::v5("k")).publish("acme/a", "outside", 1);
    assert_eq!(["a", "b", "c"].map(|topic| bolt.publish(topic, "bolt", 1)), [0; 3]);
    acme.publish("a", "own", 1);
    assert_eq!(expect(&mut acme, "out/k").payload(), "own");
    expect(&mut backend, "all/bolt/k");
    await_dead_letters(&broker, &operator, &inside, "unique only within", 2);
    await_dead_letters(&broker, &operator, &ambiguous, "unique only within", 1);
}

#[test]
fn a_tenant_sees_no_drops_of_topics_that_it_cannot_have() {
    let (broker, operator) = start();
    let mut device = add_tenant(&broker, &operator, "acme");
    device.subscribe("#", 1);
    let mut backend = Client::connect(&broker, &Connect::v5("backend"));
    assert_eq!(["acme", "acme/$aws/z"].map(|topic| backend.publish(topic, "", 1)), [0; 2]);
    let drops = |of: &Operator| of.get("/api/dropped-messages").ok()["totalCount"].take();
    broker.eventually("the operator sees both", |_| drops(&operator) == 2);
    let ctl = Ctl::new(&broker);
    ctl.log_in();
    let key = ctl.run(&["api-keys", "create", "key", "--role", "viewer", "--tenant", "acme"]);
    assert_eq!(drops(&Operator { token: Some(key.trim().into()), ..operator }), 0);
}

#[test]
fn ctl_answers_correctly_about_the_clients_of_tenants() {
    let (broker, operator) = start();
    let ctl = ctl(&broker);
    let cases = [
        ("tenants create acme --queue-length 0", "at least 1"),
        ("tenants create acme", "created"),
        ("credentials list --tenant acme", "none found"),
        ("credentials list --tenant bolt", "there is no tenant"),
        ("credentials create u --tenant acme --username u --no-password --publish a/#", "works"),
        ("access $tenant/acme/k publish acme/a/1 --username u", "allow a/#"),
        ("access $tenant/acme/k publish bolt/a/1 --username u", "outside the client's tenant"),
        ("access k publish a/1 --username u --tenant acme", "allow a/#"),
        ("access k publish a/1 --username acme:u", "allow a/#"),
        ("access k publish acme/a/1 --username u", "denied: The login belongs to the tenant acme"),
        ("credentials create n --client-id n --no-password", "has no effect"),
        ("credentials create n --client-id n --no-password --tenant acme", "\"acme:\" can connect"),
    ];
    let mut wrong = Vec::from(cases.map(|(line, expected)| (line, expected, ctl(line))));
    wrong.retain(|(_, expected, printed)| !printed.contains(expected));
    assert!(wrong.is_empty(), "{wrong:#?}");
    let _client = Client::connect(&broker, &Connect::v5("n").user("acme:"));
    broker.eventually("it is in the tenant", |_| {
        operator.get("/api/tenants/acme").ok()["connections"] == 1
    });
}
