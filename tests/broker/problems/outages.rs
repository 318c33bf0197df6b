//! An outage is always a problem, and everyday noise is none.

use serde_json::json;
use sluice_harness::operator::Operator;
use sluice_harness::problem_watcher::{Watcher, await_checks, await_events};
use sluice_harness::scenarios::outages;
use sluice_harness::support::{Client, Connect, Level};

#[test]
fn backends_that_hang_die_or_catch_up() {
    let watcher = Watcher::new();
    let start = outages::SETTINGS.iter().fold(watcher.setup(), |s, (k, v)| s.env(k, v));
    outages::backends_that_hang_die_or_catch_up(&watcher, &[start.start()]);
}

#[test]
fn offline_and_bypassed_subscribers() {
    let watcher = Watcher::new();
    outages::offline_and_bypassed_subscribers(&watcher, &[watcher.setup().start()]);
}

#[test]
fn a_small_site_stays_missing_across_restarts() {
    let watcher = Watcher::new();
    let start = watcher.setup().env("TB_SERVICE_ID", "a").env("PROBLEMS_WINDOW_S", 1);
    outages::a_small_site_stays_missing_across_restarts(&watcher, &mut [start.start()]);
}

#[test]
fn strangers_reconnects_and_denials_count_only_in_numbers() {
    let watcher = Watcher::new();
    let start = watcher.setup().env("PROBLEMS_WINDOW_S", 300);
    let broker = start.env("SECURITY_MQTT_BASIC_ENABLED", true).start();
    let operator = Operator::login(&broker);
    let no_topics = json!({ "userName": "van", "password": "p", "authRules": { "rules": [] } });
    operator.credential("van", &no_topics);
    let mut sockets = Vec::new();
    let mut provoke = |reconnects, denials, strangers| {
        let van = Connect::v5("van").user("van").password("p");
        sockets.extend((0..reconnects).map(|_| Client::connect(&broker, &van)));
        (0..denials)
            .for_each(|_| assert_eq!(sockets.last_mut().unwrap().publish("t", "m", 1), 0x87));
        for n in 0..strangers {
            let mut client = Client::open(&broker, Level::V5);
            client.send(&Connect::v5(format!("scan-{n}")).user("van").password("guess").bytes());
            client.expect_connect_refused(&[0x86]);
        }
    };
    provoke(7, 2, 15);
    await_events(&broker, "REFUSED", 15);
    await_checks(&broker, 2.0);
    assert_eq!(operator.get("/api/problems").ok()["data"], json!([]));

    provoke(10, 18, 85);
    watcher.finds(&broker, "logins-failing", "warning");
    watcher.finds(&broker, "messages-lost:Not authorized", "warning");
    let takeovers = watcher.finds(&broker, "duplicate-client-id", "warning");
    assert_eq!(takeovers["affected"], "1 client ID, from 127.0.0.1");
    assert!(takeovers["advice"].as_str().unwrap().contains("unstable network"));
}
