//! Access ends where it should.

use serde_json::{Value, json};
use sluice_harness::operator::{self, Operator, PASSWORD};
use sluice_harness::scenarios::revocation::{self as cases, log_in, refresh};
use sluice_harness::support::{Broker, Start};

use super::{failure, logged_in_ctl, with_token};

#[test]
fn only_revoked_senders_lose_their_delayed_messages() {
    cases::only_revoked_senders_lose_their_delayed_messages(|settings| {
        vec![settings.iter().fold(Start::new(), |all, (name, value)| all.env(name, value)).start()]
    });
}

#[test]
fn delayed_messages_are_listed_and_cancelled_by_publisher() {
    let broker = operator::setup_basic().start();
    cases::delayed_messages_are_listed_and_cancelled_by_publisher(&broker, &broker);
}

#[test]
fn a_key_ends_with_the_key_that_made_it() {
    let broker = operator::setup().start();
    cases::a_key_ends_with_the_key_that_made_it(&broker, &broker);
}

#[test]
fn a_key_has_no_more_access_than_its_account_even_after_a_crash() {
    let mut broker = operator::setup().start();
    cases::a_key_has_no_more_access_than_its_account(&broker, &broker);
    let keys = |broker: &Broker| Operator::login(broker).get("/api/api-keys").ok();
    let before = keys(&broker);
    broker.kill_and_restart();
    assert_eq!(keys(&broker), before);
}

#[test]
fn the_account_of_a_tenant_has_only_keys_of_that_tenant() {
    let broker = operator::setup().start();
    let admin = Operator::login(&broker);
    admin.tenant("acme");
    let alice = json!({ "username": "alice", "password": PASSWORD, "role": "ADMINISTRATOR", "tenant": "acme" });
    admin.post("/api/admin", &alice).ok();
    let mut body = json!({ "name": "k", "role": "VIEWER", "expirationTime": null });
    let of_alice = Operator::login_as(&broker, "alice", PASSWORD).post("/api/api-keys", &body).ok();
    admin.delete("/api/admin/alice").ok();
    with_token(&broker, of_alice["key"].as_str()).get("/api/auth/user").refused(401);

    admin.post("/api/admin", &alice).ok();
    admin.post("/api/api-keys", &body).ok();
    admin
        .request("PUT", "/api/api-keys/account?name=k", Some(r#"{"account":"alice"}"#))
        .refused(400);
    (body["name"], body["account"]) = ("other".into(), "alice".into());
    admin.post("/api/api-keys", &body).refused(400);
}

#[test]
fn stored_payloads_need_the_grant_and_are_audited() {
    let broker = operator::setup_basic().start();
    cases::stored_payloads_need_the_grant_and_are_audited(&broker, &broker);
}

#[test]
fn a_copied_refresh_token_ends_its_login_even_after_a_new_password_and_a_crash() {
    let mut broker = operator::setup().start();
    cases::a_copied_refresh_token_ends_its_login(&broker, &broker);
    let change = json!({ "currentPassword": PASSWORD, "newPassword": PASSWORD });
    let admin = with_token(&broker, log_in(&broker, true)["token"].as_str());
    let first = admin.post("/api/auth/changePassword", &change).ok();
    refresh(&broker, &refresh(&broker, &first).ok()).ok();
    let honest = log_in(&broker, true);
    let _lost = refresh(&broker, &honest).ok();
    broker.kill_and_restart();
    refresh(&broker, &first).refused(401);
    refresh(&broker, &refresh(&broker, &honest).ok()).ok();
}

#[test]
fn parallel_commands_share_one_rotating_login() {
    let broker = operator::setup().start();
    let ctl = logged_in_ctl(&broker);
    let path = ctl.folder.path().join("sluice/ctl.json");
    let read = || serde_json::from_slice::<Value>(&std::fs::read(&path).unwrap()).unwrap();
    let copy = read();
    for _ in 0..3 {
        let mut file = read();
        file["contexts"]["default"]["token"] = "expired".into();
        std::fs::write(&path, file.to_string()).unwrap();
        std::thread::scope(|scope| (0..4).for_each(|_| drop(scope.spawn(|| ctl.run(&["status"])))));
    }
    refresh(&broker, &copy["contexts"]["default"]).refused(401);
    assert!(failure(&ctl, &["status"], 4).contains("sluice ctl login"));
}
