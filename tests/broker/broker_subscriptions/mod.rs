//! Subscriptions that the broker makes for a client, and the prefixes of EMQX, on a single node.

use sluice_harness::scenarios::broker_subscriptions as cases;
use sluice_harness::support::Start;

#[test]
fn the_broker_subscribes_clients() {
    let start = Start::new().allow_log("open access");
    let start = cases::SETTINGS.iter().fold(start, |start, (name, value)| start.env(name, value));
    cases::run_all(&mut [start.start()]);
}
