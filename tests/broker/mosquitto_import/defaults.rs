//! What clients notice of Mosquitto's defaults and largest values after an import.

use sluice_harness::support::{Client, Connect, Start};

use super::Imported;
use crate::migration::valid_user;

const MAXIMUM_PACKET_SIZE: u8 = 0x27;
const SERVER_KEEP_ALIVE: u8 = 0x13;
/// Paho refuses a CONNACK with a larger Maximum Packet Size.
const LARGEST_FOR_PAHO: u32 = 268_435_455;

#[test]
fn connack_has_no_packet_size_that_paho_refuses() {
    let imported = Imported::start("allow_anonymous true\nmessage_size_limit 268435455", &[]);
    let configured = Start::new().env("TCP_NETTY_MAX_PAYLOAD_SIZE", 268_435_460).start();
    let connect = Connect::v5("c");
    for client in [imported.connect(&connect).unwrap(), Client::connect(&configured, &connect)] {
        assert_eq!(client.connack.number(MAXIMUM_PACKET_SIZE), Some(LARGEST_FOR_PAHO));
    }
}

#[test]
fn a_client_keeps_its_long_keep_alive_and_its_queued_messages() {
    let broker = Imported::start("allow_anonymous true", &[]);
    let connect = Connect::v5("c").persistent().keep_alive(3600);
    let mut client = broker.connect(&connect).unwrap();
    assert_eq!(client.connack.number(SERVER_KEEP_ALIVE), None);
    client.subscribe("t", 1);
    client.disconnect();
    broker.connect(&Connect::v5("p")).unwrap().publish("t", "kept", 1);
    assert_eq!(broker.connect(&connect).unwrap().recv_and_ack().payload(), "kept");
    assert!(!broker.report.contains("belongs to its user"), "{}", broker.report);
}

#[test]
fn the_report_says_that_a_session_belongs_to_its_user() {
    let broker = Imported::start("password_file passwd", &[("passwd", &valid_user())]);
    assert!(broker.report.contains("a session belongs to its user"), "{}", broker.report);
}
