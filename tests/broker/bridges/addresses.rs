//! A bridge with several addresses.

use std::fs;

use serde_json::json;
use sluice_harness::support::{Broker, Client, Connect, Start, free_port};

use super::setup::Site;
use crate::migration::run_import;

fn subscriber(broker: &Broker, filter: &str) -> Client {
    let mut client = Client::connect(broker, &Connect::v5("subscriber"));
    client.subscribe(filter, 1);
    client
}

#[test]
fn both_directions_move_to_the_next_address_that_works() {
    let [mut second, third] = [(); 2].map(|()| Start::new().start());
    let others = [&second, &third].map(|one| format!("127.0.0.1:{}", one.address().port()));
    let topics = json!([{"pattern": "up"}, {"pattern": "down", "direction": "in"}]);
    let mut site = Site::start();
    for invalid in
        [json!("a"), json!(["a:0"]), json!(["a,b"]), json!(["::1"]), json!(vec!["a"; 16])]
    {
        let refusal =
            site.try_bridge(free_port(), json!({"otherAddresses": invalid, "topics": topics}));
        assert!(refusal.text.contains("HOST or HOST:PORT"), "{}", refusal.text);
    }
    site.bridge(free_port(), json!({ "otherAddresses": others, "topics": topics }));
    let mut local = subscriber(&site.broker, "down");
    let mut exchange = |remote: &Broker, text: &str| {
        let mut far = subscriber(remote, "up");
        site.client("device").publish("up", text, 1);
        while far.recv_and_ack().payload() != text {}
        far.retain("down", text);
        while local.recv_and_ack().payload() != text {}
    };
    exchange(&second, "before");
    second.stop();
    exchange(&third, "after");
}

#[test]
fn an_import_keeps_all_addresses() {
    let (remote, mut broker) = (Start::new().start(), Start::new().start());
    let mut far = subscriber(&remote, "readings/#");
    broker.stop();
    let (file, closed, open) = (broker.folder().join("conf"), free_port(), remote.address().port());
    let text = format!(
        "allow_anonymous true\nconnection office\naddresses 127.0.0.1:{closed} 127.0.0.1:{open}\n\
         topic readings/# out 1"
    );
    fs::write(&file, text).unwrap();
    let output = run_import(&broker, "mosquitto", &file, &[]);
    assert!(
        String::from_utf8_lossy(&output.stdout).contains("even if the first is back"),
        "{output:?}"
    );
    broker.start_again();
    Client::connect(&broker, &Connect::v5("device")).publish("readings/1", "m", 1);
    assert_eq!(far.recv_and_ack().payload(), "m");
}
