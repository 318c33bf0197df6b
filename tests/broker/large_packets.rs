//! Large packets: size limits and memory usage.

use std::time::Duration;

use sluice_harness::services::on_cluster;
use sluice_harness::support::wire::QOS_1;
use sluice_harness::support::{Broker, Client, Connect, Level, Start, wire};

const MIB: usize = 1 << 20;

/// PRP-4: the log line contains the client ID, topic and size, and names the setting for the limit.
#[test]
fn packets_over_the_size_limit_are_logged() {
    let broker = Start::new().env("TCP_NETTY_MAX_PAYLOAD_SIZE", 1000).start();
    let mut client = Client::connect(&broker, &Connect::v311("bridge"));
    let packet = wire::publish(Level::V311, QOS_1, "zigbee2mqtt/devices", 1, &[], [b'm'; 2000]);
    client.send(&packet);
    client.expect_disconnect(&[]);
    broker.eventually("the packet is logged", |broker| {
        let log = broker.log();
        let line = log.lines().find(|line| line.contains("packet exceeds the size limit"));
        let size = format!("size={}", packet.len());
        let parts = ["client_id=bridge", "zigbee2mqtt/devices", &size, "limit=1000"];
        let setting = "netty.max_payload_size";
        line.is_some_and(|line| {
            parts.iter().all(|part| line.contains(part)) && line.contains(setting)
        })
    });
}

/// PRP-4, IN-4: the limit for CONNECT is lower, because the client is not authenticated yet.
#[test]
fn connect_packets_have_their_own_size_limit() {
    let broker = Broker::start();
    let mut client = Client::open(&broker, Level::V5);
    // The start of a CONNECT of 1 MiB.
    client.send_hex("10 80 80 40 0004 4d515454 05 02 0000 00");
    client.expect_connect_refused(&[0x95]);
}

/// IN-4: many clients each send all but the last byte of a large packet. Memory use stays bounded,
/// and small messages are still accepted.
#[test]
fn incomplete_large_packets_share_a_memory_limit() {
    const BUDGET: usize = 16 * MIB;
    let broker = Start::new().env("LISTENER_INBOUND_BUDGET_BYTES", BUDGET).start();
    let packet = wire::publish(Level::V311, QOS_1, "t", 1, &[], vec![b'm'; 4 * MIB]);
    let before = broker.rss_kib();
    let mut incomplete: Vec<Client> = (0..40)
        .map(|number| Client::connect(&broker, &Connect::v311(format!("incomplete {number}"))))
        .collect();
    for client in &mut incomplete {
        client.send_until_stuck(&packet[..packet.len() - 1], 1, Duration::from_millis(100));
    }
    let growth = broker.rss_kib().saturating_sub(before) as usize * 1024;
    assert!(growth < 3 * BUDGET, "memory grew by {growth} bytes");
    let mut client = Client::connect(&broker, &Connect::v311("client"));
    assert_eq!(client.publish("t", "small", 1), 0, "small messages do not wait");
}

/// MEM-2: many slow clients receive the same large message after a restart. The broker reads it
/// into memory only once.
#[test]
fn a_large_message_for_many_clients_is_in_memory_once() {
    const CLIENTS: usize = 40;
    let mut broker = Broker::start();
    let connect = |number: usize| Connect::v5(format!("c{number}")).persistent();
    for number in 0..CLIENTS {
        let mut client = Client::connect(&broker, &connect(number));
        client.subscribe("firmware", 1);
        client.disconnect();
    }
    let payload = vec![b'f'; 8 * MIB];
    Client::connect(&broker, &Connect::v5("publisher")).publish("firmware", &payload, 1);
    broker.restart();
    let before = broker.rss_kib();
    let mut clients: Vec<Client> = (0..CLIENTS)
        .map(|number| {
            Client::open_with_small_buffer(&broker, Level::V5).handshake(&connect(number))
        })
        .collect();
    broker.await_metric("flowControl_inflightCount", CLIENTS as f64);
    let growth = || broker.rss_kib().saturating_sub(before) / 1024;
    if on_cluster() {
        broker.eventually("the buffers of the way through Kafka are freed", |_| growth() < 64);
    }
    assert!(growth() < 100, "memory grew by {} MiB for {CLIENTS} subscribers", growth());
    assert_eq!(broker.metric("flowControl_inflightCount"), Some(CLIENTS as f64));
    assert!(clients[0].recv_and_ack().payload == payload, "the message differs");
}
