//! Keep alive, and timeouts for connections without a complete CONNECT (requirements `KAL-*`).
//!
//! The tests check strictly that no connection is closed too early. They tolerate a late close,
//! because other tests may slow down the machine.

use std::assert_matches;
use std::thread::sleep;
use std::time::{Duration, Instant};

use sluice_harness::support::wire::QOS_0;
use sluice_harness::support::{Broker, Client, Connect, Level, Packet, Start, Will, wire};

const SECOND: Duration = Duration::from_secs(1);

/// KAL-1, MQTT-3.1.2-22: the broker sends 0x8D to MQTT 5 clients, and publishes the Will.
#[test]
fn a_silent_client_is_disconnected_after_one_and_a_half_keep_alives() {
    let broker = Broker::start();
    let mut subscriber = Client::connect(&broker, &Connect::v5("subscriber"));
    subscriber.subscribe("will", 1);
    for level in Level::ALL {
        let will = Will::new("will", "silent").qos(1);
        let connect = Connect::new(level, "silent").keep_alive(1).will(will);
        let mut client = Client::connect(&broker, &connect);
        client.ping();
        sleep(Duration::from_millis(1400));
        client.ping();
        let last = Instant::now();
        client.expect_disconnect(&[0x8D]);
        let silent = last.elapsed();
        // The broker received the last packet slightly before the client received its response.
        assert!(silent > Duration::from_millis(1450), "closed after {silent:?}");
        assert!(silent < 10 * SECOND, "closed after {silent:?}");
        assert_eq!(subscriber.recv_and_ack().payload(), "silent");
    }
}

/// KAL-1: after a suspended broker continues, it first reads the packets that have arrived, and
/// then checks the keep alive.
#[test]
fn a_suspended_broker_does_not_disconnect_its_clients() {
    let broker = Broker::start();
    let connect = |n: usize| Connect::v5(format!("c{n}")).keep_alive(4);
    // One after another, the first clients could expire before the last have connected.
    let mut clients: Vec<_> = (0..50).map(|_| Client::open(&broker, Level::V5)).collect();
    clients.iter_mut().enumerate().for_each(|(n, client)| client.send(&connect(n).bytes()));
    for client in &mut clients {
        assert_matches!(client.recv(), Packet::Connack { code: 0, .. });
    }
    broker.pause();
    for _ in 0..8 {
        sleep(SECOND);
        clients.iter_mut().for_each(|client| client.send(&wire::PINGREQ));
    }
    broker.resume();
    for client in &mut clients {
        for _ in 0..8 {
            assert_eq!(client.recv(), Packet::Pingresp);
        }
        client.ping();
    }
}

/// KAL-2, MQTT-3.1.2-22: only packets from the client reset the keep-alive timer, not those that
/// the broker sends.
#[test]
fn deliveries_do_not_keep_a_client_alive() {
    let broker = Broker::start();
    let mut client = Client::connect(&broker, &Connect::v5("half-open").keep_alive(1));
    client.subscribe("t", 0);
    let mut publisher = Client::connect(&broker, &Connect::v5("publisher"));
    let deadline = Instant::now() + 10 * SECOND;
    loop {
        publisher.publish("t", "m", 0);
        match client.recv() {
            Packet::Publish(_) => sleep(Duration::from_millis(100)),
            Packet::Disconnect { code: 0x8D, .. } => break,
            other => panic!("unexpected {other:?}"),
        }
        assert!(Instant::now() < deadline, "the client is still connected");
    }
    client.expect_close();
}

/// KAL-2: only a complete packet resets the keep-alive timer.
#[test]
fn an_incomplete_packet_does_not_keep_a_client_alive() {
    let broker = Broker::start();
    let started = Instant::now();
    let mut client = Client::connect(&broker, &Connect::v5("slow").keep_alive(1));
    let packet = wire::publish(Level::V5, QOS_0, "t", 0, &[], [b'm'; 100]);
    let answer = send_slowly_until_answered(&mut client, &packet);
    assert_matches!(answer, Some(Packet::Disconnect { code: 0x8D, .. }));
    assert!(started.elapsed() > Duration::from_millis(1450), "closed too early");
    client.expect_close();
}

/// Sends ten bytes per second, and returns the broker's next packet, or `None` if the broker closes
/// the connection. Panics if neither happens while `packet` is still incomplete.
fn send_slowly_until_answered(client: &mut Client, packet: &[u8]) -> Option<Packet> {
    for byte in &packet[..packet.len() - 1] {
        client.try_send(&[*byte]);
        match client.recv_or_end(Duration::from_millis(100)) {
            Ok(None) => {}
            Ok(answer) => return answer,
            Err(_) => return None,
        }
    }
    panic!("the broker is still waiting for the rest of the packet");
}

/// KAL-2: every packet resets the keep-alive timer, not only PINGREQ.
#[test]
fn every_complete_packet_keeps_a_client_alive() {
    let broker = Broker::start();
    let mut client = Client::connect(&broker, &Connect::v5("publisher").keep_alive(1));
    for _ in 0..6 {
        sleep(Duration::from_millis(500));
        client.publish("t", "m", 0);
    }
    client.ping();
}

/// KAL-3, section 3.1.2.10: clients with keep alive 0 never time out if no maximum keep alive is
/// configured.
#[test]
fn keep_alive_0_disables_the_timeout() {
    let broker = Start::new().env("MQTT_KEEP_ALIVE_MAX_KEEP_ALIVE_SEC", 0).start();
    let mut clients: Vec<Client> = Level::ALL
        .map(|level| Client::connect(&broker, &Connect::new(level, format!("{level:?}"))))
        .into();
    for client in &mut clients {
        assert_eq!(client.connack.number(0x13), None, "no Server Keep Alive");
        client.subscribe("t", 1);
    }
    sleep(5 * SECOND);
    let mut publisher = Client::connect(&broker, &Connect::v5("publisher"));
    publisher.publish("t", "m", 1);
    clients.iter_mut().for_each(|client| assert_eq!(client.recv_and_ack().payload(), "m"));
}

/// KAL-3, MQTT-3.2.2-21: if an MQTT 5 client requests a longer keep alive, or none, the maximum
/// applies, and CONNACK contains it. MQTT 3 has no such field, so those clients keep their own.
#[test]
fn the_maximum_keep_alive_is_announced_and_enforced() {
    let broker = Start::new().env("MQTT_KEEP_ALIVE_MAX_KEEP_ALIVE_SEC", 1).start();
    let mut v3_client = Client::connect(&broker, &Connect::v311("v3"));
    for requested in [60_000, 2, 0] {
        let mut client = Client::connect(&broker, &Connect::v5("c").keep_alive(requested));
        assert_eq!(client.connack.number(0x13), Some(1), "Server Keep Alive for {requested}");
        client.expect_disconnect(&[0x8D]);
    }
    let client = Client::connect(&broker, &Connect::v5("c").keep_alive(1));
    assert_eq!(client.connack.number(0x13), None, "the requested keep alive applies");
    v3_client.ping();
}

/// KAL-4, section 3.1.4: connections without a complete CONNECT time out, and the broker releases
/// their file descriptors. Other clients can connect meanwhile.
#[test]
fn connections_without_a_connect_time_out() {
    let broker = Start::new()
        .env("MQTT_CONNECT_TIMEOUT_MS", 1500)
        .env("MQTT_CONNECT_CLAIM_TIMEOUT_MS", 1000)
        .start();
    // The first connection may open files that stay open.
    Client::connect(&broker, &Connect::v5("first")).disconnect();
    let files = broker.open_files();
    let connect = Connect::v5("incomplete").bytes();
    let open = |number: usize| {
        let mut client = Client::open(&broker, Level::V5);
        match number % 4 {
            0 => client.send(&connect[..connect.len() / 2]),
            1 => client.send(&connect[..1]),
            _ => {}
        }
        client
    };
    let mut incomplete: Vec<Client> = (0..200).map(open).collect();
    let opened = Instant::now();
    for number in 0..5 {
        Client::connect(&broker, &Connect::v5(format!("client{number}"))).disconnect();
    }
    for client in &mut incomplete {
        client.expect_close_within(12 * SECOND);
    }
    assert!(opened.elapsed() > SECOND, "closed before the timeout");
    drop(incomplete);
    let deadline = Instant::now() + 10 * SECOND;
    while broker.open_files() > files + 2 {
        assert!(Instant::now() < deadline, "{} files open", broker.open_files());
        sleep(Duration::from_millis(20));
    }
}

/// KAL-4: the timeout applies to the whole CONNECT, even if its bytes arrive slowly.
#[test]
fn a_slow_connect_times_out() {
    let broker = Start::new()
        .env("MQTT_CONNECT_TIMEOUT_MS", 1500)
        .env("MQTT_CONNECT_CLAIM_TIMEOUT_MS", 1000)
        .start();
    let mut client = Client::open(&broker, Level::V5);
    let connect = Connect::v5("c".repeat(100)).bytes();
    assert_eq!(send_slowly_until_answered(&mut client, &connect), None);
}

/// KAL-6, MQTT-3.1.4-5: all clients lose their connections and reconnect at once. The reconnects
/// are not delayed while the broker publishes the Wills and cleans up the old connections.
#[test]
fn all_clients_can_reconnect_after_a_mass_disconnect() {
    const CLIENTS: usize = 300;
    let broker = Broker::start();
    let connect = |number: usize| {
        let will = Will::new(format!("will/{number}"), "gone").qos(1);
        Connect::v5(format!("client{number}")).persistent().will(will)
    };
    let mut clients: Vec<Client> = Vec::new();
    for number in 0..CLIENTS {
        let mut client = Client::connect(&broker, &connect(number));
        client.subscribe(format!("to/{number}"), 1);
        clients.push(client);
    }
    clients.drain(..).for_each(Client::reset);
    let mut reconnected: Vec<(Client, Instant)> = Vec::new();
    for number in 0..CLIENTS {
        let mut client = Client::open(&broker, Level::V5);
        client.send(&connect(number).bytes());
        reconnected.push((client, Instant::now()));
    }
    let mut publisher = Client::connect(&broker, &Connect::v5("publisher"));
    let mut times: Vec<Duration> = Vec::new();
    for (number, (client, sent)) in reconnected.iter_mut().enumerate() {
        let response = client.recv();
        let is_resumed = matches!(response, Packet::Connack { session_present: true, code: 0, .. });
        assert!(is_resumed, "client {number} received {response:?}");
        times.push(sent.elapsed());
    }
    times.sort_unstable();
    let p99 = times[CLIENTS * 99 / 100];
    assert!(p99 < 5 * SECOND, "p99 is {p99:?}");
    publisher.publish("to/7", "m", 1);
    assert_eq!(reconnected[7].0.recv_and_ack().payload(), "m");
}
