//! Tests of one connection, on a stream in memory.

use std::assert_matches;
use std::time::Duration;

use bytes::Bytes;
use sluice_mqtt::codec::{Connect, ConnectProperties};
use sluice_mqtt::{ProtocolVersion, QoS};
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufWriter, DuplexStream, duplex};
use tokio::time::timeout;

use super::connection::IO_TIMEOUT;
use super::conversion::Publication;
use super::error::BridgeError;
use super::pacer::Pacer;
use super::reader::Reader;
use super::session::BridgeSession;
use crate::Outcome;

/// A session on a stream that buffers writes as TLS does, and the broker's end of that stream.
async fn open(version: ProtocolVersion, connack: &[u8]) -> (BridgeSession, DuplexStream) {
    let connect = Connect {
        version,
        is_bridge: false,
        clean_start: true,
        keep_alive_s: 60,
        client_id: "c".into(),
        will: None,
        username: None,
        password: None,
        properties: ConnectProperties::default(),
    };
    let (client, mut broker) = duplex(1024);
    broker.write_all(connack).await.expect("the connection is open");
    let reader = Reader::open(Box::new(BufWriter::new(client)), &connect).await.expect("a CONNACK");
    while broker.read_u8().await.expect("the CONNECT ends with the client ID") != b'c' {}
    let session = BridgeSession::new(reader.connection(), 0);
    reader.read_responses_in_background();
    (session, broker)
}

async fn publish(session: &mut BridgeSession, payload_len: usize) -> Result<(), BridgeError> {
    let message = Publication::plain("t", QoS::AtLeastOnce, vec![0; payload_len].into());
    session.publish(&[&message], &mut [None], &mut Pacer::new(0), &|| false).await
}

#[tokio::test(start_paused = true)]
async fn a_slow_broker_receives_the_whole_message() {
    const PUBACK: [u8; 4] = [0x40, 2, 0, 1];
    let (mut session, mut broker) = open(ProtocolVersion::V311, &[0x20, 2, 0, 0]).await;
    let acknowledge = async {
        // Read the whole packet of 100,000 bytes: 9 bytes of headers, and the payload.
        for _ in 0..100 {
            tokio::time::sleep(IO_TIMEOUT / 20).await;
            broker.read_exact(&mut [0; 1000]).await.expect("the connection is open");
        }
        broker.write_all(&PUBACK).await.expect("the connection is open");
        std::future::pending().await
    };
    tokio::select! {
        published = publish(&mut session, 100_000 - 9) => published.expect("a PUBACK"),
        () = acknowledge => {}
    }
}

#[tokio::test(start_paused = true)]
async fn a_broker_that_stops_reading_causes_a_timeout() {
    let (mut session, _broker) = open(ProtocolVersion::V311, &[0x20, 2, 0, 0]).await;
    let published = timeout(2 * IO_TIMEOUT, publish(&mut session, 100_000)).await;
    assert_matches!(published, Ok(Err(BridgeError::Timeout)));
}

#[tokio::test(start_paused = true)]
async fn incoming_messages_do_not_postpone_the_ping() {
    // The Server Keep Alive is 4 seconds.
    const CONNACK: [u8; 8] = [0x20, 6, 0, 0, 3, 0x13, 0, 4];
    const PUBLISH: [u8; 6] = [0x30, 4, 0, 1, b't', 0];
    let (session, mut broker) = open(ProtocolVersion::V5, &CONNACK).await;
    for _ in 0..3 {
        tokio::time::sleep(Duration::from_secs(1)).await;
        broker.write_all(&PUBLISH).await.expect("the connection is open");
    }
    drop(session);
    let mut sent = Vec::new();
    broker.read_to_end(&mut sent).await.expect("the connection is closed");
    assert_eq!(sent, [0xc0, 0], "expected one PINGREQ");
}

/// The broker revokes all permissions between two QoS 2 messages. The PUBCOMP of the first one
/// does not show that the broker still accepts messages, so the second must not be rejected.
#[tokio::test(start_paused = true)]
async fn a_pubcomp_does_not_make_a_denial_final() {
    const PUBREC: &[u8] = &[0x50, 2, 0, 1];
    const NOT_AUTHORIZED: &[u8] = &[0x50, 3, 0, 2, 0x87];
    const PUBCOMP: &[u8] = &[0x70, 2, 0, 1];
    let (mut session, mut broker) = open(ProtocolVersion::V5, &[0x20, 3, 0, 0, 0]).await;
    let responses = [PUBREC, NOT_AUTHORIZED, PUBCOMP].concat();
    broker.write_all(&responses).await.expect("the connection is open");
    let [first, second] =
        ["a", "b"].map(|topic| Publication::plain(topic, QoS::ExactlyOnce, Bytes::new()));
    let mut outcomes = [None, None];
    let published =
        session.publish(&[&first, &second], &mut outcomes, &mut Pacer::new(0), &|| false).await;
    assert_eq!(outcomes, [Some(Outcome::Delivered), None]);
    assert_matches!(published, Err(BridgeError::NotAccepted(_)));
}
