//! Failures of nodes, Kafka and Redis, and the problems that a single node has too.

mod outages;
mod restarts;

use std::process::Command;

use sluice_harness::http_service::HttpService;
use sluice_harness::problem_watcher::await_checks;
use sluice_harness::support::{Level, WallClock};

use super::*;
use crate::power_cut::{Synced, own_services};

#[test]
#[ignore = "slow: use `tests/run cluster-long`"]
fn a_kafka_that_hangs() {
    let services = own_services();
    let watcher = Watcher::new();
    let start = watcher.setup().default_timeouts().allow_log("WARN").allow_log("ERROR");
    let node =
        services.settings().iter().fold(start, |s, (name, value)| s.env(name, value)).start();
    services.control("stop", "kafka1");
    let (ids, mut waiting) = (["sessions-failing", "storage-failing"], Vec::new());
    for id in ids {
        watcher.finds_while(&node, id, "critical", || {
            let mut client = Client::open(&node, Level::V5);
            client.send(&Connect::v5(format!("c{}", waiting.len())).persistent().bytes());
            waiting.push(client);
        });
    }
    services.control("cont", "kafka1");
    ids.iter().for_each(|id| watcher.sees_clear(&node, id));
}

#[test]
#[ignore = "slow: use `tests/run cluster-long`"]
fn the_next_notifier_reports_the_failed_one_and_repeats_nothing() {
    let (watcher, redis) = (Watcher::new(), RedisServer::start());
    let mut nodes = cluster(3, &watcher, &redis);
    redis.apply("CONFIG SET maxmemory-policy allkeys-lru");
    watcher.finds(&nodes[2], NEED, "warning");
    let fleet = |node: &Broker| -> Vec<Client> {
        (0..12)
            .map(|n| Client::connect(node, &Connect::new(Level::V311, format!("d{n}"))))
            .collect()
    };
    let _lost = fleet(&nodes[0]);
    // The fleet must count as normal.
    await_checks(&nodes[1], 28.0);
    nodes[0].kill();
    let failures = ["node-down:a", "mass-disconnect"];
    failures.iter().for_each(|id| drop(watcher.finds(&nodes[2], id, "critical")));

    let _back = fleet(&nodes[2]);
    nodes[0].start_again();
    redis.apply("CONFIG SET maxmemory-policy noeviction");
    for id in failures {
        watcher.sees_clear(&nodes[0], id);
        assert_eq!(watcher.told(id), ["critical", "cleared"], "{id}");
    }
    watcher.sees_clear(&nodes[0], NEED);
    assert_eq!(watcher.told(NEED), ["warning", "cleared"]);
}

#[test]
#[ignore = "slow: use `tests/run cluster-long`"]
fn a_redis_that_is_nearly_full_and_then_unavailable() {
    let (watcher, mut redis) = (Watcher::new(), RedisServer::with(&["--maxmemory", "100mb"]));
    let nodes = cluster(2, &watcher, &redis);
    redis.command(&["SETRANGE", "other data", "80000000", "x"]);
    watcher.finds(&nodes[1], "memory:redis", "warning");
    redis.command(&["DEL", "other data"]);
    watcher.sees_clear(&nodes[1], "memory:redis");
    assert_eq!(watcher.told("memory:redis"), ["warning", "cleared"]);

    redis.kill();
    for node in &nodes {
        watcher.finds(node, "redis-unavailable", "warning");
        assert_eq!(node.get("/actuator/health").0, 200);
    }
    redis.run();
    nodes.iter().for_each(|node| watcher.sees_clear(node, "redis-unavailable"));
    assert!(watcher.bodies().iter().all(|body| body["problem"]["kind"] != "node-down"));
}

#[test]
#[ignore = "slow: use `tests/run cluster-long`"]
fn records_that_kafka_has_lost_within_the_last_hour() {
    let services = own_services();
    let (watcher, clock) = (Watcher::new(), WallClock::new());
    // Kafka refuses records from more than an hour in the future.
    clock.set(-1900);
    let start = clock.add_to(watcher.setup()).allow_log("WARN").allow_log("ERROR");
    let mut node =
        services.settings().iter().fold(start, |s, (name, value)| s.env(name, value)).start();
    node.stop();
    let synced = Synced::now(&services);
    node.start_again();
    Client::connect(&node, &Connect::v5("publisher")).publish("t", "unsynced", 1);
    node.await_dropped("No subscribers", 1);
    node.stop();
    synced.cut_power(&services, |partition| partition.contains("tbmq.msg.all.publish"));
    node.start_again();
    watcher.finds(&node, "data-damaged", "critical");
    clock.set(1900);
    watcher.sees_clear(&node, "data-damaged");
}

#[test]
#[ignore = "slow: use `tests/run cluster-long`"]
fn an_import_that_fails_at_its_second_user() {
    let watcher = Watcher::new();
    let setup = |id| watcher.setup().env("TB_SERVICE_ID", id).allow_log("import is incomplete");
    let first = setup("a").start();
    let second =
        first.storage_settings().iter().fold(setup("b"), |s, (name, value)| s.env(name, value));
    let mut nodes = [first, second.start()];
    let tbmq = HttpService::start(|request| match request.line.contains("/api/auth/login") {
        true => (200, json!({ "token": "t", "refreshToken": "r" }).to_string()),
        false => (404, "{}".into()),
    });
    // All users have the same certificate, which only the first one can get.
    let value = json!({ "certCnPattern": "pump", "authRulesMapping": { ".*": {} } }).to_string();
    let row = |name: &&str| {
        let row = json!({ "name": name, "client_type": "DEVICE", "credentials_type": "X_509",
            "credentials_value": value });
        format!("{row}\n")
    };
    let import = |nodes: &mut [Broker], users: &[&str]| {
        nodes.iter_mut().for_each(Broker::stop);
        let [file, password] = ["users.json", "password"].map(|name| nodes[0].folder().join(name));
        std::fs::write(&file, users.iter().map(row).collect::<String>()).unwrap();
        std::fs::write(&password, "sysadmin\n").unwrap();
        let mut command = Command::new(env!("CARGO_BIN_EXE_sluice"));
        command.env_clear().envs(nodes[0].storage_settings()).current_dir(nodes[0].folder());
        command.args(["import", "tbmq", &format!("http://127.0.0.1:{}", tbmq.port())]);
        command.args(["--overwrite", "--credentials"]).arg(file);
        let output = command.stdin(std::fs::File::open(password).unwrap()).output().unwrap();
        assert_eq!(output.status.success(), users.len() == 1, "{output:?}");
        nodes.iter_mut().for_each(Broker::start_again);
    };
    import(&mut nodes, &["first", "second"]);
    nodes.iter().for_each(|node| drop(watcher.finds(node, "import-incomplete", "warning")));
    import(&mut nodes, &["first"]);
    nodes.iter().for_each(|node| watcher.sees_clear(node, "import-incomplete"));
    assert_eq!(watcher.told("import-incomplete"), ["warning", "cleared"]);
}
