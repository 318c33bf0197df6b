//! Retained QoS 0 messages and pipelined subscription changes do not take one sync each, and what
//! was acknowledged still survives a power failure.

use std::assert_matches;

use sluice_harness::support::{Broker, Client, Connect, Level, Packet, Random, Start, wire};

use crate::lost_writes::{Disk, Loss, on_lossy_disk};

const COUNT: u16 = 200;
const RETAIN: u8 = 1;

fn lose_power(broker: &mut Broker, disk: &Disk) {
    broker.kill();
    disk.lose_unsynced(Loss::Everything, &mut Random::seeded(1));
    broker.start_again();
}

fn retained_payload(broker: &Broker) -> String {
    let mut client = Client::connect(broker, &Connect::v5("reader"));
    client.subscribe("t", 0);
    client.recv_and_ack().payload()
}

#[test]
fn retained_qos_0_messages_share_their_syncs() {
    let mut broker = on_lossy_disk(Start::new()).start();
    let disk = Disk::of(&broker);
    let mut client = Client::connect(&broker, &Connect::v5("c"));
    client.subscribe("t", 0);
    let before = disk.syncs();
    for number in 1..=COUNT {
        client.send(&wire::publish(Level::V5, RETAIN, "t", 0, &[], number.to_string()));
        assert_eq!(client.recv_and_ack().payload(), number.to_string());
    }
    let syncs = disk.syncs() - before;
    assert!(syncs < u64::from(COUNT / 4), "{syncs} syncs");
    assert_eq!(retained_payload(&broker), COUNT.to_string());
    broker.kill_and_restart();
    assert_eq!(retained_payload(&broker), COUNT.to_string());
}

#[test]
fn an_acknowledged_retained_message_survives_a_power_failure() {
    let mut broker = on_lossy_disk(Start::new()).start();
    let disk = Disk::of(&broker);
    let mut client = Client::connect(&broker, &Connect::v5("c"));
    client.send(&wire::publish(Level::V5, RETAIN, "t", 0, &[], "QoS 0"));
    client.retain("t", "QoS 1");
    lose_power(&mut broker, &disk);
    assert_eq!(retained_payload(&broker), "QoS 1");
}

#[test]
fn pipelined_subscription_changes_share_their_syncs() {
    let mut broker = on_lossy_disk(Start::new()).start();
    let disk = Disk::of(&broker);
    let connect = Connect::v5("c").persistent();
    let mut client = Client::connect(&broker, &connect);
    let filter = |id: u16| format!("t/{id}").into_bytes();
    let subscribe = |id| wire::subscribe(Level::V5, id, &[], &[(&filter(id), 1)]);
    let unsubscribe = |id| wire::unsubscribe(Level::V5, COUNT + id, &[&filter(id)]);
    let packets = (1..=COUNT).flat_map(subscribe).chain((1..=COUNT / 2).flat_map(unsubscribe));
    let before = disk.syncs();
    client.send(&packets.collect::<Vec<u8>>());
    for expected in 1..=COUNT + COUNT / 2 {
        match client.recv() {
            Packet::Suback { id, codes, .. } => assert_eq!((id, codes), (expected, vec![1])),
            Packet::Unsuback { id, codes, .. } => assert_eq!((id, codes), (expected, vec![0])),
            other => panic!("unexpected {other:?}"),
        }
    }
    let syncs = disk.syncs() - before;
    assert!(syncs < u64::from(COUNT / 4), "{syncs} syncs");

    lose_power(&mut broker, &disk);
    let filters: Vec<_> = (1..=COUNT).map(filter).collect();
    let filters: Vec<_> = filters.iter().map(Vec::as_slice).collect();
    let codes = Client::connect(&broker, &connect).unsubscribe(&filters);
    // 0x11: no subscription existed.
    assert_eq!(codes, [[0x11; COUNT as usize / 2], [0; COUNT as usize / 2]].concat());
}

/// Each packet sees the effect of the earlier ones, and an invalid one does not undo them.
#[test]
fn pipelined_subscription_changes_take_effect_in_order() {
    let broker = Start::new()
        .env("MQTT_SUBSCRIPTION_MAX_PER_CLIENT", 2)
        .env("MQTT_SHARED_SUBSCRIPTIONS_ENABLED", false)
        .start();
    let mut client = Client::connect(&broker, &Connect::v5("c").persistent());
    let subscribe = |id, filter: &[u8]| wire::subscribe(Level::V5, id, &[], &[(filter, 1)]);
    let unsubscribe = |id, filter: &[u8]| wire::unsubscribe(Level::V5, id, &[filter]);
    let packets = [
        subscribe(1, b"a"),
        subscribe(2, b"b"),
        subscribe(3, b"c"),
        subscribe(4, b"a"),
        unsubscribe(5, b"a"),
        unsubscribe(6, b"a"),
        subscribe(7, b"c"),
        subscribe(8, b"$share/g/t"),
        subscribe(9, b"b"),
    ];
    client.send(&packets.concat());
    for (expected_id, code) in (1..).zip([1, 1, 0x97, 1, 0, 0x11, 1]) {
        let (Packet::Suback { id, codes, .. } | Packet::Unsuback { id, codes, .. }) = client.recv()
        else {
            panic!("no answer to packet {expected_id}")
        };
        assert_eq!((id, codes), (expected_id, vec![code]));
    }
    assert_matches!(client.recv(), Packet::Disconnect { code: 0x9E, .. });
}
