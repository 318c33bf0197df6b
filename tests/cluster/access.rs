//! Logins, logouts and API keys apply to all nodes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use serde_json::{Value, json};
use sluice_harness::databases::{DatabaseServer, Kind};
use sluice_harness::http_service::HttpService;
use sluice_harness::operator::{Operator, PASSWORD};
use sluice_harness::scenarios::{database_changes, revocation as cases};
use sluice_harness::support::{Client, Connect};

use crate::nodes::nodes_with;

#[test]
fn access_ends_on_all_nodes() {
    let nodes = cases::only_revoked_senders_lose_their_delayed_messages(|settings| {
        nodes_with(2, settings, &[])
    });
    let (a, b) = (&nodes[0], &nodes[1]);
    cases::delayed_messages_are_listed_and_cancelled_by_publisher(a, b);
    cases::a_copied_refresh_token_ends_its_login(a, b);
    cases::a_key_ends_with_the_key_that_made_it(a, b);
    cases::stored_payloads_need_the_grant_and_are_audited(a, b);
    cases::a_key_has_no_more_access_than_its_account(a, b);
}

#[test]
#[cfg_attr(not(feature = "databases"), ignore = "needs the feature databases")]
fn changes_of_the_login_database_apply_on_all_nodes() {
    let nodes = nodes_with(2, &database_changes::SETTINGS, &database_changes::EXPECTED_LOG);
    database_changes::changed_rows_apply(&nodes[0], &nodes[1], &DatabaseServer::start(Kind::Redis));
}

#[test]
fn another_node_asks_the_topic_service_about_a_resumed_session() {
    let is_revoked = Arc::new(AtomicBool::new(false));
    let denies = Arc::clone(&is_revoked);
    let service = HttpService::start(move |request| {
        let is_denied = denies.load(Ordering::SeqCst) && request.body.contains("a/#");
        (if is_denied { 403 } else { 204 }, String::new())
    });
    let url = format!("http://127.0.0.1:{}", service.port());
    let nodes = nodes_with(2, &[("SECURITY_MQTT_TOPIC_SERVICE_URL", &url)], &[]);
    let session = Connect::v5("session").persistent();
    let mut client = Client::connect(&nodes[0], &session);
    assert_eq!(["a/#", "b/#"].map(|filter| client.subscribe(filter, 1)), [1, 1]);
    client.disconnect();
    let mut publisher = Client::connect(&nodes[1], &Connect::v5("publisher"));
    assert_eq!(["a/1", "b/1"].map(|topic| publisher.publish(topic, "m", 1)), [0, 0]);
    is_revoked.store(true, Ordering::SeqCst);
    assert_eq!(Client::connect(&nodes[1], &session).recv_and_ack().topic(), "b/1");
}

mod long {
    use sluice_harness::problem_watcher::listed;

    use super::*;

    #[test]
    #[ignore = "slow: use `tests/run cluster-long`"]
    fn an_outage_of_the_login_database_is_a_problem_that_ends_by_itself() {
        let nodes = nodes_with(2, &database_changes::SETTINGS, &database_changes::EXPECTED_LOG);
        let mut database = DatabaseServer::start(Kind::Redis);
        database_changes::an_outage_only_postpones_logins(&nodes[0], &nodes[1], &mut database);
        let admin = Operator::login(&nodes[0]);
        nodes[0].eventually("its end", |_| listed(&admin, "login-database-failing").is_none());
    }
}

#[test]
fn a_logout_and_a_deleted_api_key_end_access_on_all_nodes() {
    let nodes = nodes_with(2, &[("SECURITY_ADMIN_PASSWORD", PASSWORD)], &[]);
    let at = |node: usize, token: &Value| Operator {
        token: token.as_str().map(str::to_owned),
        ..Operator::anonymous(&nodes[node])
    };
    let login = json!({ "username": "admin", "password": PASSWORD });
    let tokens = Operator::anonymous(&nodes[0]).post("/api/auth/login", &login).ok();
    let first = at(0, &tokens["token"]);
    let key = json!({ "name": "ci", "role": "VIEWER", "expirationTime": null });
    let key = first.post("/api/api-keys", &key).ok();
    let await_status = |status: u16| {
        for token in [&tokens["token"], &key["key"]] {
            nodes[1].eventually(&format!("the other node answers {status}"), |_| {
                at(1, token).get("/api/auth/user").status == status
            });
        }
    };
    await_status(200);
    first.post("/api/mqtt/publish", &json!({ "topic": "door/open" }));
    first.delete("/api/api-keys?name=ci").ok();
    first.post("/api/auth/logout", &json!({})).ok();
    await_status(401);
    let second = Operator::login(&nodes[1]);
    second.post("/api/auth/token", &tokens).refused(401);
    nodes[1].eventually("the other node has the audit log", |_| {
        let log = second.get("/api/audit-log").text;
        ["door/open", "API key deleted", "logged out"].iter().all(|text| log.contains(text))
    });
}
