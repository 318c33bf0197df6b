//! Behaviour that popular client software relies on: home automation hubs, Sparkplug, Tasmota
//! and AWS IoT (requirements CLI-1 … CLI-5).

use std::time::Duration;

use sluice_harness::support::{Broker, Client, Connect, Random, Will, prop, wire};

/// CLI-1, v3.1.1 MQTT-3.3.5-1, v5 MQTT-3.3.4-2: a client with overlapping filters receives one
/// copy of each message, live, from the queue, and after a crash.
#[test]
fn overlapping_filters_deliver_one_copy() {
    let filters: [(&[u8], u8); 3] =
        [(b"test/bla/status", 0), (b"test/+/status", 1), (b"test/#", 1)];
    let mut broker = Broker::start();
    for connect in [Connect::v311("hub").persistent(), Connect::v5("hub5").persistent()] {
        let mut hub = Client::connect(&broker, &connect);
        hub.subscribe_with(&filters, &[]);
        for round in ["live", "queued", "after a crash"] {
            if round != "live" {
                hub.send(&wire::DISCONNECT);
                hub.expect_close();
            }
            Client::connect(&broker, &Connect::v311("device")).publish("test/bla/status", round, 1);
            if round == "after a crash" {
                broker.kill_and_restart();
            }
            if round != "live" {
                hub = Client::connect(&broker, &connect);
                assert!(hub.session_present);
            }
            let mut received = hub.recv_and_ack();
            // After a crash, messages that were acknowledged shortly before may be sent again.
            while received.dup && round == "after a crash" && received.payload() != round {
                received = hub.recv_and_ack();
            }
            assert_eq!((received.payload().as_str(), received.qos), (round, 1));
            hub.expect_no_more(&broker);
        }
    }
}

/// CLI-2, MQTT-3.1.2-8: if a Sparkplug edge node loses its connection and reconnects at once, the
/// host receives NBIRTH n, NDEATH n and NBIRTH n+1 in this order, each once.
#[test]
fn sparkplug_birth_and_death_messages_alternate() {
    let broker = Broker::start();
    let mut host = Client::connect(&broker, &Connect::v5("host"));
    host.subscribe("spBv1.0/g/+/edge", 1);
    for (level, name) in [(4, "edge4"), (5, "edge5")] {
        for sequence in 0..40_u32 {
            let id = sequence.to_string();
            let connect = if level == 4 { Connect::v311(name) } else { Connect::v5(name) };
            let connect = connect.will(Will::new("spBv1.0/g/NDEATH/edge", &id).qos(1));
            let mut edge = Client::connect(&broker, &connect);
            edge.publish("spBv1.0/g/NBIRTH/edge", &id, 1);
            match (sequence % 3, level) {
                (0, 5) => {
                    // DISCONNECT with 0x04 publishes the Will.
                    edge.send(&[0xE0, 1, 4]);
                    edge.expect_close();
                }
                (1, _) => edge.reset(),
                // The next CONNECT takes over the session while this socket is still open.
                _ => std::mem::forget(edge),
            }
        }
        // Ends the last connection of the edge node if it is still open.
        Client::connect(&broker, &Connect::v311(name)).disconnect();
        for sequence in 0..40 {
            for kind in ["NBIRTH", "NDEATH"] {
                let received = host.recv_and_ack();
                let expected = (format!("spBv1.0/g/{kind}/edge"), sequence.to_string());
                assert_eq!((received.topic(), received.payload()), expected, "level {level}");
            }
        }
        host.ping();
        host.expect_silence(Duration::from_millis(50));
    }
}

/// CLI-4, v3.1.1 MQTT-3.1.2-8: devices publish their availability as retained messages and Wills.
/// After many reconnects and a crash of the broker, every retained message is correct.
#[test]
fn retained_availability_matches_the_connected_devices() {
    const DEVICES: usize = 60;
    let mut broker = Broker::start();
    let mut random = Random::seeded(4);
    let topic = |number: usize| format!("tele/{number}/LWT");
    let connect = |broker: &Broker, number: usize| {
        let will = Will::new(topic(number), "Offline").qos(1).retain();
        let name = format!("DVES_{number}");
        let connect = Connect::v311(name).keep_alive(30).will(will);
        let mut device = Client::connect(broker, &connect);
        device.retain(topic(number), "Online");
        device
    };
    let mut devices: Vec<Option<Client>> =
        (0..DEVICES).map(|number| Some(connect(&broker, number))).collect();
    for step in 0..300 {
        let number = random.below(DEVICES);
        match devices[number].take() {
            Some(device) if random.below(3) > 0 => device.reset(),
            // The device reconnects before the broker notices that the old connection is lost.
            Some(device) => {
                devices[number] = Some(connect(&broker, number));
                drop(device);
            }
            None => devices[number] = Some(connect(&broker, number)),
        }
        if step == 150 {
            broker.kill_and_restart();
            for (number, device) in devices.iter_mut().enumerate() {
                if device.take().is_some() {
                    *device = Some(connect(&broker, number));
                }
            }
        }
    }
    let mut wrong = Vec::new();
    for _ in 0..100 {
        let mut hub = Client::connect(&broker, &Connect::v311("hub"));
        hub.subscribe("tele/+/LWT", 0);
        let states: Vec<_> = (0..DEVICES).map(|_| hub.recv_and_ack()).collect();
        wrong = (0..DEVICES)
            .filter(|number| {
                let expected = if devices[*number].is_some() { "Online" } else { "Offline" };
                let state = states.iter().find(|state| state.topic() == topic(*number));
                state.is_none_or(|state| state.payload() != expected)
            })
            .collect();
        if wrong.is_empty() {
            return;
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    panic!("wrong availability of the devices {wrong:?}");
}

/// CLI-5, MQTT-3.3.1-1, MQTT-4.4.0-1: AWS IoT does not support QoS 2, and resends messages with
/// new packet IDs. Sluice follows the standard: it supports QoS 2, and resends with the original
/// packet ID.
#[test]
fn clients_written_for_aws_iot_get_standard_behaviour() {
    let broker = Broker::start();
    let connect = Connect::v5("thing").persistent().with(prop::receive_maximum(5));
    let mut device = Client::connect(&broker, &connect);
    let shadow = "$aws/things/thing/shadow/update/delta";
    assert_eq!(device.subscribe(shadow, 1), 1, "filters may start with $");
    assert_eq!(device.subscribe("jobs/#", 2), 2, "QoS 2 is granted");
    let mut service = Client::connect(&broker, &Connect::v311("service"));
    service.publish("jobs/1", "exactly once", 2);
    let first = device.expect_publish();
    assert_eq!((first.qos, first.dup), (2, false));
    device.reset();
    let mut device = Client::connect(&broker, &connect);
    let resent = device.recv_and_ack();
    assert_eq!((resent.id, resent.dup), (first.id, true), "the same packet ID, and DUP");
    device.expect_no_more(&broker);
}
