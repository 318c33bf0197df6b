//! Accounts, logouts and API keys.

use serde_json::{Value, json};
use sluice_harness::operator::{self, Operator, PASSWORD};
use sluice_harness::programs::text;
use sluice_harness::support::Broker;

use super::{await_problem, failure, logged_in_ctl, with_token};
use crate::authentication::now_ms;
use crate::ctl_command::Ctl;

#[test]
fn a_logout_revokes_all_tokens_of_one_login_even_after_a_crash() {
    let mut broker = operator::setup().start();
    let other = Operator::login(&broker);
    let ctl = logged_in_ctl(&broker);
    let file = std::fs::read(ctl.folder.path().join("sluice/ctl.json")).unwrap();
    let first = serde_json::from_slice::<Value>(&file).unwrap()["contexts"]["default"].take();
    let renewed = other.post("/api/auth/token", &first).ok();
    with_token(&broker, renewed["token"].as_str()).get("/api/auth/user").ok();
    ctl.run(&["logout"]);
    for restarts in [false, true] {
        if restarts {
            broker.kill_and_restart();
        }
        for tokens in [&first, &renewed] {
            with_token(&broker, tokens["token"].as_str()).get("/api/auth/user").refused(401);
            Operator::anonymous(&broker).post("/api/auth/token", tokens).refused(401);
        }
        with_token(&broker, other.token.as_deref()).get("/api/auth/user").ok();
    }
    let ctl = logged_in_ctl(&broker);
    broker.stop();
    let offline = ctl.run_with(&["logout"], "");
    assert!(offline.status.success() && text(&offline).contains("stay valid"), "{offline:?}");
}

#[test]
fn an_api_key_has_its_role_until_it_is_deleted() {
    let mut broker = operator::setup().start();
    let ctl = logged_in_ctl(&broker);
    let reader = ctl.run(&["api-keys", "create", "dashboard/1"]);
    let writer = ctl.run(&["api-keys", "create", "ci", "--role", "administrator", "--no-expiry"]);
    let (reader, writer) = (reader.trim(), writer.trim());
    assert!(failure(&ctl, &["api-keys", "create", "ci"], 1).contains("same name"));
    broker.kill_and_restart();

    let ctl = logged_in_ctl(&broker);
    ctl.run(&["--token", reader, "status"]);
    failure(&ctl, &["--token", reader, "api-keys", "list"], 4);
    failure(&ctl, &["--token", &writer[..writer.len() - 1], "status"], 4);
    let list = ctl.run(&["--token", writer, "--json", "api-keys", "list"]);
    assert!(list.contains("dashboard/1") && !list.contains(reader), "{list}");
    let script = with_token(&broker, Some(writer));
    script.post("/api/auth/token", &json!({ "refreshToken": writer })).refused(401);
    script.post("/api/auth/logout", &json!({})).refused(400);
    assert!(!script.get("/api/backup").text.contains(writer) && !broker.log().contains(writer));
    ctl.run(&["--token", writer, "api-keys", "delete", "dashboard/1"]);
    failure(&ctl, &["--token", reader, "status"], 4);
}

#[test]
fn an_api_key_needs_an_explicit_expiry_and_ends_with_it() {
    let broker = operator::setup().start();
    let operator = Operator::login(&broker);
    operator.post("/api/api-keys", &json!({ "name": "k", "role": "VIEWER" })).refused(422);
    let create = |end: u64| {
        let body = json!({ "name": "k", "role": "VIEWER", "expirationTime": end });
        operator.post("/api/api-keys", &body)
    };
    for end in [0, now_ms() / 1000 + 60, u64::MAX] {
        create(end).refused(400);
    }
    // On a busy machine, the time can pass before the request arrives.
    let mut created = Value::Null;
    broker.eventually("the key is created", |_| {
        created = create(now_ms() + 500).body;
        created["key"].is_string()
    });
    let script = with_token(&broker, created["key"].as_str());
    broker.eventually("the key expires", |_| script.get("/api/auth/user").status == 401);
    assert!(Some(now_ms()) >= created["expirationTime"].as_u64());
    assert_eq!(operator.get("/api/api-keys").ok()["data"][0]["expired"], true);
}

#[test]
fn a_new_account_replaces_none_and_a_new_role_keeps_the_password() {
    let broker = operator::setup().start();
    let ctl = logged_in_ctl(&broker);
    let create = ["accounts", "create", "maria", "--role", "administrator"];
    assert!(ctl.run_with(&create, PASSWORD).status.success());
    assert!(failure(&ctl, &create, 1).contains("exists"));
    let before = Operator::login_as(&broker, "maria", PASSWORD);
    ctl.run(&["accounts", "set-role", "maria", "--role", "viewer"]);
    before.get("/api/admin").refused(401);
    Operator::login_as(&broker, "maria", PASSWORD).get("/api/admin").refused(403);
    failure(&ctl, &["accounts", "set-role", "admin", "--role", "viewer"], 1);
    failure(&ctl, &["accounts", "set-role", "nobody", "--role", "viewer"], 3);
}

#[test]
fn a_weak_password_of_an_administrator_is_a_problem_until_it_changes() {
    let mut broker = operator::setup().env("PROBLEMS_WINDOW_S", 1).start();
    let ctl = logged_in_ctl(&broker);
    let created = ctl.run_with(&["accounts", "create", "maria", "--role", "viewer"], "a");
    assert!(text(&created).contains("easy to guess"), "{created:?}");
    ctl.run(&["accounts", "set-role", "maria", "--role", "administrator"]);
    assert_eq!(ctl.run(&["accounts", "list"]).matches("weak password").count(), 1);
    broker.restart();
    await_problem(&broker, "weak-password", true);
    let maria = Operator::login_as(&broker, "maria", "a");
    assert!(!maria.get("/api/problems").text.contains("maria"), "viewers can read this");
    let change = json!({ "currentPassword": "a", "newPassword": PASSWORD });
    maria.post("/api/auth/changePassword", &change).ok();
    await_problem(&broker, "weak-password", false);
}

#[test]
fn the_generated_password_is_reported_and_works_for_scripts_until_it_is_replaced() {
    let mut broker = Broker::start();
    let generated = broker.admin_password();
    broker.restart();
    let log_in = |broker: &Broker, password: &str| {
        let body = json!({ "username": "admin", "password": password });
        Operator::anonymous(broker).post("/api/auth/login", &body)
    };
    let (ctl, url) = (Ctl::new(&broker), format!("http://{}", broker.http_address()));
    assert!(ctl.run_with(&["login", "--url", &url], &generated).status.success());
    ctl.run(&["accounts", "set-role", "admin", "--role", "administrator"]);
    let login = log_in(&broker, &generated).ok();
    assert_eq!(login["hasGeneratedPassword"], true);
    let change = |new: &str| {
        let body = json!({ "currentPassword": generated, "newPassword": new });
        with_token(&broker, login["token"].as_str()).post("/api/auth/changePassword", &body)
    };
    change(&generated).refused(400);
    let chosen = String::from_iter(generated.chars().rev());
    change(&chosen).ok();
    log_in(&broker, &generated).refused(401);
    assert_eq!(log_in(&broker, &chosen).ok().get("hasGeneratedPassword"), None);
}
