//! Flow control with the smallest, largest and invalid values of its settings.

use sluice_harness::support::{Client, Connect, Start};

/// The settings for flow control and queues, with the smallest and largest values to test. The
/// queue limit and the watermarks can be set higher, but higher watermarks cause a startup warning.
const SETTINGS: [(&str, u64, u64); 11] = [
    ("NETTY_WRITE_BUFFER_HIGH_WATER_MARK", 1, 16_384),
    ("NETTY_WRITE_BUFFER_LOW_WATER_MARK", 1, 16_384),
    ("LISTENER_READ_AHEAD", 1, 1_000_000),
    ("LISTENER_READ_AHEAD_BYTES", 1024, 1 << 30),
    ("LISTENER_INBOUND_BUDGET_BYTES", 1 << 20, 1 << 40),
    ("MQTT_MAX_IN_FLIGHT_MSGS", 1, 65_535),
    ("MQTT_FLOW_CONTROL_DELAYED_QUEUE_MAX_SIZE", 0, 65_535),
    ("MQTT_FLOW_CONTROL_DELAYED_QUEUE_MAX_BYTES", 1024, 4_294_967_295),
    ("MQTT_FLOW_CONTROL_DELAYED_QUEUE_TOTAL_BYTES", 0, 1 << 40),
    ("MQTT_FLOW_CONTROL_MQTT_3X_RECEIVE_MAX", 1, 65_535),
    ("MQTT_PERSISTENT_SESSION_DEVICE_PERSISTED_MESSAGES_LIMIT", 1, 65_535),
];

/// OUT-1, IN-4, RM-1, RM-2, DEV-5: every message is delivered if all settings have their smallest
/// values, and if all have their largest. The low-water and high-water marks are equal in both
/// cases.
#[test]
fn flow_control_works_with_the_smallest_and_largest_settings() {
    for use_largest in [false, true] {
        let start = SETTINGS.into_iter().fold(Start::new(), |start, (name, smallest, largest)| {
            start.env(name, if use_largest { largest } else { smallest })
        });
        let broker = start.start();
        let connects = [
            Connect::v5("v5").persistent(),
            Connect::v311("v3").persistent(),
            Connect::v5("non-persistent"),
        ];
        let mut clients = connects.map(|connect| Client::connect(&broker, &connect));
        clients.iter_mut().for_each(|client| _ = client.subscribe("t", 2));
        let mut publisher = Client::connect(&broker, &Connect::v5("p"));
        let receive_maximum = publisher.connack.number(0x21).unwrap_or(65_535);
        assert_eq!(receive_maximum, if use_largest { 65_535 } else { 1 });
        for number in 0..20_u8 {
            // The payload exceeds the smallest high-water mark, so each packet makes the connection
            // unwritable.
            let payload = format!("{number:<5000}");
            publisher.publish("t", &payload, number % 3);
            for client in &mut clients {
                assert_eq!(
                    client.recv_and_ack().payload(),
                    payload,
                    "message {number}, largest values: {use_largest}"
                );
                client.ping();
            }
        }
        assert_eq!(broker.metric("droppedMsgs_total"), Some(0.0), "largest values: {use_largest}");
        broker.await_metric("nonWritableClients", 0.0);
    }
}

/// OUT-1, RM-1, RM-2, DEV-5: values out of range abort startup, and the error names all of them.
#[test]
fn all_invalid_settings_are_reported_together() {
    let invalid = [
        ("MQTT_MAX_IN_FLIGHT_MSGS", "65536"),
        ("MQTT_FLOW_CONTROL_DELAYED_QUEUE_MAX_SIZE", "65536"),
        ("MQTT_FLOW_CONTROL_DELAYED_QUEUE_MAX_BYTES", "1023"),
        ("MQTT_FLOW_CONTROL_DELAYED_QUEUE_TOTAL_BYTES", "-1"),
        ("MQTT_FLOW_CONTROL_MQTT_3X_RECEIVE_MAX", "0"),
        ("MQTT_PERSISTENT_SESSION_DEVICE_PERSISTED_MESSAGES_LIMIT", "100000001"),
        ("NETTY_WRITE_BUFFER_HIGH_WATER_MARK", "18446744073709551615"),
        ("NETTY_WRITE_BUFFER_LOW_WATER_MARK", "0"),
        ("LISTENER_READ_AHEAD", "0"),
        ("LISTENER_INBOUND_BUDGET_BYTES", "65535"),
    ];
    let start =
        invalid.into_iter().fold(Start::new(), |start, (name, value)| start.env(name, value));
    let Err((status, log)) = start.try_start() else { panic!("the broker started") };
    assert_eq!(status.code(), Some(2), "{log}");
    for (name, value) in invalid {
        assert!(log.contains(name) && log.contains(value), "{name} is not in:\n{log}");
    }
}
