//! Clients that cannot connect, or cannot stay connected.

use serde_json::{Value, json};
use sluice_harness::operator::Operator;
use sluice_harness::problem_watcher::{Watcher, ctl};
use sluice_harness::support::{Client, Connect, Level};

#[test]
fn a_fleet_that_a_new_password_locks_out() {
    let watcher = Watcher::new();
    let broker = watcher.start(|start| start.env("SECURITY_MQTT_BASIC_ENABLED", true));
    let operator = Operator::login(&broker);
    let login = |password| json!({ "userName": "fleet", "password": password });
    let credential = operator.credential("fleet", &login("old"));
    let device = |n: u32| Connect::v5(format!("device-{n:02}")).user("fleet");
    let connect_all = |password| -> Vec<Client> {
        (0..12).map(|n| Client::connect(&broker, &device(n).password(password))).collect()
    };
    let _locked_out = connect_all("old");
    let rounds = || broker.metric("problemChecks_seconds_count").unwrap();
    let before = rounds();
    broker.eventually("the fleet counts as normal", |_| rounds() >= before + 6.0);

    operator.change_credential(&credential, "fleet", &login("new"));
    let fail_logins = || {
        for n in 0..12 {
            let mut client = Client::open(&broker, Level::V5);
            client.send(&device(n).password("old").bytes());
            client.expect_connect_refused(&[0x86]);
        }
    };
    let mut logins = Value::Null;
    // The problem is already critical after the tenth refusal.
    broker.eventually("a check has counted all 12 clients", |_| {
        logins = watcher.finds_while(&broker, "logins-failing", "critical", fail_logins);
        logins["affected"] == "12 clients"
    });
    assert_eq!(logins["clients"][0], "device-00");
    assert_eq!(
        watcher.finds(&broker, "mass-disconnect", "critical")["affected"],
        "12 of 12 clients"
    );
    assert!(ctl(&operator, &["status"]).starts_with("status: DEGRADED"));
    assert_eq!(operator.get("/actuator/health").ok()["status"], "UP");

    let _back = connect_all("new");
    watcher.sees_clear(&broker, "logins-failing");
    watcher.sees_clear(&broker, "mass-disconnect");
    assert!(ctl(&operator, &["status"]).starts_with("status: UP"));
    assert!(broker.log().contains("problem cleared id=\"mass-disconnect\""));
}

#[test]
fn a_fleet_that_does_not_return_after_a_restart() {
    let watcher = Watcher::new();
    let mut broker = watcher.setup().env("PROBLEMS_WINDOW_S", 4).start();
    let _fleet: Vec<Client> =
        (0..10).map(|n| Client::connect(&broker, &Connect::v5(format!("d{n}")))).collect();
    broker.restart();
    assert_eq!(
        watcher.finds(&broker, "mass-disconnect", "critical")["affected"],
        "10 of 10 clients"
    );
}

#[test]
fn two_devices_with_one_client_id_which_stays_text() {
    const ID: &str = "<!channel> & @all [a](b) \u{202e}";
    let watcher = Watcher::new();
    let broker = watcher.setup().start();
    let mut connections = Vec::new();
    let problem = watcher.finds_while(&broker, "duplicate-client-id", "warning", || {
        connections.push(Client::connect(&broker, &Connect::v5(ID)));
    });
    assert_eq!(problem["clients"], json!([ID]));
    let body = watcher.bodies().remove(0);
    let escaped = "Clients: &lt;!channel&gt; &amp; @\u{200b}all [a]\u{200b}(b) \\u{202e}\n";
    assert!(body["text"].as_str().unwrap().contains(escaped), "{body}");
    for (name, value) in body["problem"].as_object().unwrap() {
        assert_eq!(&problem[name], value, "{name}");
    }
    watcher.sees_clear(&broker, "duplicate-client-id");
}

#[test]
fn the_limits_on_connections_and_sessions() {
    const CONNECTIONS: &str = "connection-limit:listener.max_connections";
    let watcher = Watcher::new();
    let broker = watcher.start(|start| {
        start.env("LISTENER_MAX_CONNECTIONS", 10).env("MQTT_SESSIONS_LIMIT", 10).allow_log("limit")
    });
    let connect = |n| Client::connect(&broker, &Connect::v5(format!("c{n}")).persistent());
    let mut clients: Vec<Client> = (0..9).map(connect).collect();
    watcher.finds(&broker, CONNECTIONS, "warning");
    clients.push(connect(9));
    watcher.finds(&broker, CONNECTIONS, "critical");
    clients.into_iter().for_each(Client::disconnect);
    watcher.finds_while(&broker, "session-limit:sessions", "critical", || {
        let mut client = Client::open(&broker, Level::V5);
        client.send(&Connect::v5("one more").bytes());
        client.expect_connect_refused(&[0x97]);
    });
    watcher.sees_clear(&broker, CONNECTIONS);
    watcher.sees_clear(&broker, "session-limit:sessions");
}
