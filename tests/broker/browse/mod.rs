//! The topic tree, and searching, charting and exporting past messages.

use serde_json::json;
use sluice_harness::operator::{self, Operator};
use sluice_harness::programs::Console;
use sluice_harness::scenarios::browse as cases;
use sluice_harness::scenarios::browse::{column, ctl, flood, try_ctl};
use sluice_harness::scenarios::lookup;
use sluice_harness::support::{Client, Connect};

#[test]
fn past_messages_can_be_browsed() {
    let broker = operator::setup().start();
    cases::run_all(&broker, &broker);
}

#[test]
fn topics_clients_and_listeners_can_be_found() {
    let broker = operator::setup().start();
    lookup::run_all(&broker, &broker);
}

#[test]
fn a_grant_and_a_search_survive_a_crash() {
    let mut broker = operator::setup().start();
    let messages = ["1", "2", "3"].into_iter().map(|text| ("t".to_owned(), text.to_owned()));
    flood(&mut Client::connect(&broker, &Connect::v5("p")), 0, messages);
    let admin = Operator::login(&broker);
    let key = json!({ "name": "k", "role": "VIEWER", "readHistory": true, "expirationTime": null });
    let token = admin.post("/api/api-keys", &key).ok()["key"].as_str().map(str::to_owned);
    let first = admin.get("/api/messages?topicFilter=t&limit=1").ok();
    broker.kill_and_restart();
    let path =
        format!("/api/messages?topicFilter=t&cursor={}", first["nextCursor"].as_str().unwrap());
    let rest = Operator { address: broker.http_address(), token }.get(&path).ok();
    assert_eq!([column(&first, "payload"), column(&rest, "payload")].concat(), ["3", "2", "1"]);
}

#[test]
fn answers_mention_rewrites_replays_and_integrations() {
    let broker = operator::setup().start();
    let admin = Operator::login(&broker);
    ctl(&admin, "rules add rewrite old/# ^old/(.+)$ plant/$1");
    ctl(&admin, "rules add streams plant plant/#");
    ctl(&admin, "integrations create copier --topic plant/# --republish copy");
    Client::connect(&broker, &Connect::v5("p")).publish("old/a", "1", 1);
    for (command, note) in [
        ("topics match old/a", "turns old/a into plant/a"),
        ("messages values --topic old/a", "turns old/a into plant/a"),
        ("messages --topic old/#", "turns old/1 into plant/1"),
        ("messages tree old", "turns old/1 into plant/1"),
        ("topics match plant/a", "do not include replays"),
        ("messages tree plant", "do not include replays"),
    ] {
        let output = try_ctl(&admin, command);
        assert!(String::from_utf8_lossy(&output.stderr).contains(note), "{command}: {output:?}");
    }
    assert!(try_ctl(&admin, "topics match other").stderr.is_empty());
    for command in ["messages --publisher copier", "topics match plant/a"] {
        broker.eventually(command, |_| ctl(&admin, command).contains("copier (integration)"));
    }
}

/// The steps are in `tests/third_party/browse_console.js`.
#[test]
#[ignore = "needs Chromium: use `tests/run`"]
fn the_console_browses_past_messages() {
    let console = Console::find();
    let broker = operator::setup().start();
    let mut oven = Client::connect(&broker, &Connect::v5("oven"));
    let reading = |n| format!(r#"{{"celsius":-{n}.5,"rpm":900,"note":"<img src=x>"}}"#);
    flood(&mut oven, 0, (0..12).map(|n| ("plant/temp".to_owned(), reading(n))));
    flood(&mut oven, 0, (0..60).map(|n| (format!("/{n:02}"), format!("value {n}"))));
    oven.retain("plant/state", "running");
    oven.publish("$delayed/900/lamp", "dimmed", 1);
    oven.publish("$delayed/900/fan", "off", 1);
    console.run(&broker, "browse", "oven");
    let setting = Operator::login(&broker).get("/api/history").ok();
    assert_eq!(setting["maxAgeSeconds"], 5400);
    assert_eq!(setting["excludedTopics"], json!(["private/#"]));
}

mod long {
    use super::*;

    #[test]
    #[ignore = "slow: use `tests/run broker-long`"]
    fn a_level_with_a_million_siblings_takes_little_memory() {
        let broker = operator::setup().start();
        let mut client = Client::connect(&broker, &Connect::v5("fleet"));
        // The history is read backwards, so each name displaces another one.
        for part in 0..100 {
            flood(&mut client, 0, (0..10_000).map(|n| (format!("d/{part:02}{n:04}"), "1".into())));
        }
        let admin = Operator::login(&broker);
        let before_kib = broker.rss_kib();
        let level = std::thread::scope(|scope| {
            let request =
                scope.spawn(|| admin.get("/api/topics/tree?parent=d&scanSeconds=15").ok());
            while !request.is_finished() {
                assert!(broker.rss_kib() < before_kib + 40 * 1024);
                std::thread::sleep(std::time::Duration::from_millis(20));
            }
            request.join().unwrap()
        });
        assert_eq!(column(&level, "messages"), [1; 50]);
        // A slow machine reaches the time limit, which the response must then say.
        assert!(level["next"] == "000050" || level["coverage"]["complete"] == false);
    }
}
