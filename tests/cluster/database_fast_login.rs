//! A password from the login database needs one slow hash in the whole cluster.

use serde_json::json;
use sluice_harness::databases::{DatabaseServer, Kind, PASSWORD};
use sluice_harness::operator::{self, Operator};
use sluice_harness::support::{Broker, Connect};
use sluice_harness::tokens::{PROVIDER, answer};

use crate::nodes::nodes_with_own_settings;

/// Returns the reason code, and the number of slow hashes.
fn log_in(node: &Broker) -> (u8, f64) {
    let hashes = || node.metric("passwordHashes_total").unwrap();
    let before = hashes();
    (answer(node, &Connect::v5("").user("pump").password("s3cret")), hashes() - before)
}

#[test]
fn a_database_login_is_fast_on_every_node_until_its_hash_changes() {
    let database = DatabaseServer::start(Kind::Redis);
    let hash = "$2b$04$abcdefghijklmnopqrstuuLZYjhNQAOdpbzt4WxWlUHjv1wsyH5DG";
    database.run(&format!("SET pump {hash}"));
    let settings = [
        ("SECURITY_ADMIN_PASSWORD", operator::PASSWORD),
        ("SECURITY_FAST_LOGIN_SECRET", &"k".repeat(32)),
    ]
    .map(|(name, value)| (name.to_owned(), value.to_owned()));
    let nodes = nodes_with_own_settings(&[settings.to_vec(), settings.to_vec()], &[]);
    let [first, second] = [&nodes[0], &nodes[1]].map(Operator::login);
    let configure = |pool_size: u32| {
        let provider = json!({ "type": "DATABASE", "enabled": true, "configuration": {
            "url": format!("redis://127.0.0.1:{}", database.port()), "password": PASSWORD,
            "convention": "go-auth", "timeoutMs": 60_000, "poolSize": pool_size,
        } });
        first.post(PROVIDER, &provider).ok();
    };
    configure(1);
    assert_eq!(log_in(&nodes[0]), (0, 1.0));
    // The keyed hash precedes this row in the settings table.
    configure(2);
    nodes[1].eventually("the second configuration", |_| {
        second.get(&format!("{PROVIDER}/DATABASE")).ok()["configuration"]["poolSize"] == 2
    });
    assert_eq!(log_in(&nodes[1]), (0, 0.0));
    database.run(&format!("SET pump {}", hash.replace("abc", "xyz")));
    assert!(nodes.iter().all(|node| log_in(node).0 == 0x86));
}
