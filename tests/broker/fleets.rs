//! Many devices at once.

use std::assert_matches;

use serde_json::{Value, json};
use sluice_harness::operator::{self, Operator};
use sluice_harness::scenarios::browse::column;
use sluice_harness::scenarios::tenant_quotas::Site;
use sluice_harness::support::wire::QOS_1;
use sluice_harness::support::{AckKind, Broker, Client, Level, Packet, wire};

/// Sends the CONNECTs of `count` devices, and reads no answer.
fn begin_storm(broker: &Broker, site: &Site<'_>, count: usize) -> Vec<Client> {
    let begin = |number| {
        let mut client = Client::open(broker, Level::V5);
        client.send(&site.session(&format!("d{number}")).bytes());
        client
    };
    (1..=count).map(begin).collect()
}

fn expect_accepted(clients: &mut [Client]) {
    for client in clients {
        assert_matches!(client.recv(), Packet::Connack { code: 0, .. });
    }
}

/// With this many workers, they send the acknowledgements of a single node's log.
#[test]
fn two_tenants_return_at_once_and_get_all_acknowledgements_in_order() {
    let nodes = [operator::setup_basic().env("SERVICE_WORKER_THREADS", 8).start()];
    let sites = ["acme", "globex"].map(|name| Site::create(&nodes, name, &json!({})));
    let mut large = begin_storm(&nodes[0], &sites[0], 600);
    let mut small = begin_storm(&nodes[0], &sites[1], 100);
    expect_accepted(&mut small);
    expect_accepted(&mut large);
    assert_eq!(nodes[0].get("/actuator/health").0, 200);
    for id in 1..=3 {
        let packet = wire::publish(Level::V5, QOS_1, "t", id, &[], "x");
        large.iter_mut().for_each(|client| client.send(&packet));
    }
    large.iter_mut().for_each(|client| client.expect_acks(AckKind::Puback, 1..=3));
}

#[test]
fn a_page_of_clients_is_the_same_with_and_without_a_search() {
    let nodes = [operator::setup_basic().start()];
    let mut clients = Vec::new();
    for (name, count) in [("acme", 12), ("globex", 3)] {
        clients.extend(begin_storm(&nodes[0], &Site::create(&nodes, name, &json!({})), count));
    }
    expect_accepted(&mut clients);
    let operator = Operator::login(&nodes[0]);
    let get = |query: &str| operator.get(&format!("/api/v2/client-session?{query}")).ok();
    for (tenant, total) in [("", 15), ("&tenant=acme", 12), ("&tenant=globex", 3)] {
        for query in (0..5).map(|page| format!("pageSize=4&page={page}{tenant}")) {
            let page = get(&query);
            assert_eq!(page["totalElements"], total, "{query}");
            assert_eq!(page, get(&format!("{query}&textSearch=d")), "{query}");
        }
    }
    let ids = column(&get("pageSize=2&page=4"), "clientId");
    assert_eq!(Value::from(ids), json!(["$tenant/acme/d9", "$tenant/acme/d10"]));
}
