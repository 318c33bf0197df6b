use std::assert_matches;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

use crate::test_process::{Server, free_port};
use crate::{
    BoxFuture, CrossedValues, Inbox, Message, Outcome, Published, ReceivedMessage, RetainedMessage,
    StoreFuture, Target, TargetRestrictions, TopicPages, open,
};

async fn mosquitto(settings: &str) -> Server {
    mosquitto_on(free_port(), settings).await
}

async fn mosquitto_on(port: u16, settings: &str) -> Server {
    let folder = TempDir::new().expect("a temporary folder");
    let file = folder.path().join("mosquitto.conf");
    let text = format!("listener {port} 127.0.0.1\nlog_dest none\n{settings}\n");
    std::fs::write(&file, text).expect("the configuration is written");
    Server::start(Command::new("mosquitto").arg("-c").arg(file), port, folder).await
}

fn target(server: &Server, mut client: Value) -> Arc<dyn Target> {
    client["host"] = "127.0.0.1".into();
    client["port"] = server.port.into();
    client["clientId"] = "bridge".into();
    let configuration = json!({ "clientConfiguration": client });
    open("MQTT", &configuration, &TargetRestrictions::default()).expect("the settings are valid")
}

fn message(topic: &str, payload: &'static [u8], qos: u8) -> Message {
    Message { topic: topic.into(), payload: Bytes::from_static(payload), qos, ..Message::default() }
}

/// Runs `mosquitto_sub` with JSON output. Its session is persistent, so it also receives the
/// messages that are published while the command is not running.
struct Subscriber {
    port: String,
    qos: &'static str,
}

impl Subscriber {
    fn new(server: &Server, qos: &'static str) -> Self {
        let subscriber = Self { port: server.port.to_string(), qos };
        // With -E, the command exits as soon as it has subscribed.
        assert!(subscriber.command(&["-E"]).status().expect("mosquitto_sub runs").success());
        subscriber
    }

    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new("mosquitto_sub");
        command.args(["-V", "5", "-p", &self.port, "-i", "subscriber", "-c", "-x", "300"]);
        command.args(["-q", self.qos, "-t", "#", "-F", "%j"]).args(arguments).stdin(Stdio::null());
        command
    }

    async fn receive(&self, messages: usize) -> Vec<Value> {
        let mut command = self.command(&["-C", &messages.to_string()]);
        let output = tokio::task::spawn_blocking(move || command.output()).await;
        let output = output.expect("no panic").expect("mosquitto_sub runs").stdout;
        let lines = output.split(|byte| *byte == b'\n').filter(|line| !line.is_empty());
        lines.map(|line| serde_json::from_slice(line).expect("a line of JSON")).collect()
    }
}

#[tokio::test]
#[ignore = "needs mosquitto: use `tests/run`"]
async fn messages_keep_their_properties_when_the_topic_is_rewritten() {
    let server = mosquitto("allow_anonymous true").await;
    let subscriber = Subscriber::new(&server, "2");
    let target = target(&server, json!({"topicName": "plant-1/${topic}"}));
    let mut first = message("a/b", b"{\"t\": 1}", 2);
    first.content_type = Some("application/json".into());
    first.response_topic = Some("reply".into());
    first.user_properties = vec![("unit".into(), "C".into())];
    let invalid = message("a/b\0", b"", 1);
    let messages = [first, message("a", b"1", 1), invalid, message("a", b"0", 0)];
    let outcomes = target.deliver(&messages).await.expect("all outcomes are known");
    assert_matches!(&outcomes[2], Outcome::Rejected(_), "{outcomes:?}");
    assert_eq!(outcomes.iter().filter(|outcome| **outcome == Outcome::Delivered).count(), 3);
    // The subscriber was offline, so it misses the QoS 0 message.
    let mut received = subscriber.receive(2).await;
    // `mosquitto_sub` prints a QoS 2 message only after its PUBREL.
    received.sort_by_key(|message| message["qos"] != 2);
    assert_eq!((&received[0]["topic"], &received[0]["qos"]), (&"plant-1/a/b".into(), &2.into()));
    assert_eq!(received[0]["payload"], "{\"t\": 1}");
    let properties = &received[0]["properties"];
    assert_eq!(properties["content-type"], "application/json");
    assert_eq!(properties["response-topic"], "reply");
    assert_eq!(properties["user-properties"]["unit"], "C");
    assert_eq!(properties["user-properties"]["sluice-id"], messages[0].id.to_string());
    assert_eq!((&received[1]["topic"], &received[1]["qos"]), (&"plant-1/a".into(), &1.into()));
}

/// Mosquitto forwards a QoS 2 message only after its PUBREL.
#[tokio::test]
#[ignore = "needs mosquitto: use `tests/run`"]
async fn a_lower_qos_does_not_overtake_qos_2() {
    let server = mosquitto("allow_anonymous true\nqueue_qos0_messages true").await;
    let subscriber = Subscriber::new(&server, "1");
    let sent = [("a", 2), ("b", 2), ("c", 1), ("d", 2), ("e", 0), ("f", 1)];
    let messages = sent.map(|(payload, qos)| message("t", payload.as_bytes(), qos));
    let outcomes = target(&server, json!({})).deliver(&messages).await;
    assert_eq!(outcomes, Ok(vec![Outcome::Delivered; 6]));
    let received = subscriber.receive(6).await;
    let payloads = received.iter().filter_map(|message| message["payload"].as_str());
    assert_eq!(payloads.collect::<String>(), "abcdef");
}

/// Without loop detection, bridges that send to each other, or to their own broker, would forward a
/// message forever.
#[tokio::test]
#[ignore = "needs mosquitto: use `tests/run`"]
async fn a_message_that_loops_back_is_not_sent_again() {
    let server = mosquitto("allow_anonymous true").await;
    let subscriber = Subscriber::new(&server, "1");
    let [first, second] = [(); 2].map(|()| target(&server, json!({})));
    let mut sent = message("a", b"1", 1);
    for bridge in [&first, &second] {
        assert_eq!(bridge.deliver(&[sent.clone()]).await, Ok(vec![Outcome::Delivered]));
        let received = subscriber.receive(1).await;
        // Each bridge marks its messages with a user property of the same name. `mosquitto_sub`
        // prints only one value per name, so collect these properties one at a time.
        let properties = received[0]["properties"]["user-properties"].as_object().cloned();
        let property = |(name, value): (String, Value)| Some((name, value.as_str()?.to_owned()));
        sent.user_properties.extend(properties.into_iter().flatten().filter_map(property));
    }
    for bridge in [&first, &second] {
        assert_eq!(bridge.deliver(&[sent.clone()]).await, Ok(vec![Outcome::Skipped]));
    }
}

#[tokio::test]
#[ignore = "needs mosquitto: use `tests/run`"]
async fn many_messages_arrive_in_order_and_delivery_resumes_after_a_broker_restart() {
    let settings = "allow_anonymous true\nmax_queued_messages 10000";
    let mut server = mosquitto(settings).await;
    for qos in [1, 2] {
        // Subscribe at QoS 1, because Mosquitto 2.0.11 loses queued QoS 2 messages.
        let subscriber = Subscriber::new(&server, "1");
        let target = target(&server, json!({"mqttVersion": 4, "qos": qos}));
        let messages: Vec<_> = (0..3000)
            .map(|number: u32| Message {
                payload: number.to_string().into(),
                ..message("a", b"", 1)
            })
            .collect();
        for part in messages.chunks(1500) {
            let outcomes = target.deliver(part).await.expect("all outcomes are known");
            assert!(outcomes.iter().all(|outcome| *outcome == Outcome::Delivered));
        }
        let received = subscriber.receive(messages.len()).await;
        let payload = |message: &Value| message["payload"].as_str().map(str::to_owned);
        let expected: Vec<_> = (0..3000).map(|number| Some(number.to_string())).collect();
        assert_eq!(received.iter().map(payload).collect::<Vec<_>>(), expected);

        let port = server.port;
        drop(server);
        let error = target.deliver(&messages[..1]).await.expect_err("there is no broker");
        assert!(error.message.contains("cannot connect"), "{error:?}");
        server = mosquitto_on(port, settings).await;
        assert_eq!(target.deliver(&messages[..1]).await, Ok(vec![Outcome::Delivered]));
    }
}

#[tokio::test]
#[ignore = "needs mosquitto: use `tests/run`"]
async fn the_connection_test_finds_wrong_credentials() {
    let server = mosquitto("allow_anonymous false").await;
    let credentials = json!({"type": "basic", "username": "u", "password": "p"});
    let errors = target(&server, json!({"credentials": credentials})).check().await;
    let errors = errors.expect_err("the password is wrong");
    assert_eq!(errors[0].field, "clientConfiguration.credentials");
    assert!(errors[0].reason.contains("not authorized"), "{errors:?}");
}

#[tokio::test]
#[ignore = "needs mosquitto: use `tests/run`"]
async fn a_retained_message_is_rejected_if_the_broker_does_not_support_retain() {
    let server = mosquitto("allow_anonymous true\nretain_available false").await;
    let messages = [Message { retain: true, ..message("a", b"1", 1) }, message("a", b"2", 1)];
    let outcomes = target(&server, json!({})).deliver(&messages).await;
    let rejected = Outcome::Rejected("the broker does not support retained messages".into());
    assert_eq!(outcomes, Ok(vec![rejected, Outcome::Delivered]));
}

/// MQTT 3.x cannot announce a Maximum Packet Size, and the other broker would send an
/// unacknowledged message again on every connection.
#[tokio::test]
async fn a_message_that_is_too_large_is_acknowledged_and_skipped() {
    // The Remaining Length is 18 MiB.
    let mut packets = vec![0x32, 0x80, 0x80, 0x80, 9, 0, 1, b't', 0, 1];
    packets.extend_from_slice(&vec![0; (18 << 20) - 5]);
    packets.extend([0x32, 7, 0, 1, b't', 0, 2, 0, 7]);
    let inbox = TestInbox::default();
    let sent = send_batches(&inbox, &[packets]).await;
    assert!(sent.ends_with(&[0x40, 2, 0, 1, 0x40, 2, 0, 2]), "{sent:?}");
    assert_eq!(*inbox.stored.lock(), [7_u8]);
}

/// The bridge's message has replaced a received one on the other broker, and the reverse here.
#[tokio::test]
async fn an_echo_replaces_the_retained_message_that_it_has_crossed() {
    const PUBACK: [u8; 4] = [0x40, 2, 0, 1];
    let received = [0x20, 3, 1, 0, 0, 0x33, 7, 0, 1, b't', 0, 1, 0, 1];
    let mark = [b"\x26\0\x0dsluice-bridge\0\x06bridge".as_slice(), &[2]].concat();
    let echo = [&[0x31, mark.len() as u8 + 4, 0, 1, b't', mark.len() as u8 - 1], &*mark].concat();
    for is_one_read in [false, true] {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let configuration = json!({ "clientConfiguration": {
            "host": "127.0.0.1", "port": listener.local_addr().unwrap().port(),
            "clientId": "bridge", "topics": [{"pattern": "t", "direction": "both"}],
        }});
        let target = open("MQTT", &configuration, &TargetRestrictions::default()).unwrap();
        let serve = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            let (first, second) = if is_one_read { (&*echo, &[][..]) } else { (&[][..], &*echo) };
            stream.write_all(&[&received, first].concat()).await.unwrap();
            let mut sent = Vec::new();
            while !sent.windows(4).any(|packet| packet == PUBACK) {
                sent.push(stream.read_u8().await.unwrap());
            }
            stream.write_all(second).await.unwrap();
            stream.shutdown().await.unwrap();
            stream.read_to_end(&mut sent).await.ok();
        };
        let inbox = TestInbox::default();
        tokio::join!(target.receive(&inbox, &[]).unwrap(), serve);
        assert_eq!(*inbox.stored.lock(), [1_u8, 2], "in one read: {is_one_read}");
    }
}

#[derive(Default)]
struct TestInbox {
    /// The payloads of the stored messages, concatenated.
    stored: Mutex<Vec<u8>>,
    /// The retained payload. It changes only when the bridge waits for that.
    visible: Mutex<Option<u8>>,
    refuses_next: AtomicBool,
    refused_payload: Option<u8>,
}

impl Inbox for TestInbox {
    fn subscribed(&self) {}

    fn not_subscribed(&self, _error: String) {}

    fn reject(&self, all: Vec<(ReceivedMessage, String)>) -> BoxFuture<'_, Result<(), String>> {
        panic!("no message needs a conversion: {all:?}");
    }

    fn oldest_unsent_ms(&self) -> Option<u64> {
        None
    }

    fn wait_for_retained(&self) -> BoxFuture<'_, ()> {
        Box::pin(async { *self.visible.lock() = self.stored.lock().last().copied() })
    }

    fn retained(&self, _topic: &str) -> Option<RetainedMessage> {
        let message =
            Message { payload: vec![(*self.visible.lock())?].into(), ..Message::default() };
        Some(RetainedMessage { message, is_received: true })
    }

    fn retained_topics<'a>(&'a self, _filter: &'a str) -> TopicPages<'a> {
        Box::new(std::iter::empty())
    }

    fn crossed_values(&self) -> Arc<CrossedValues> {
        Arc::default()
    }

    fn publish(&self, messages: Vec<ReceivedMessage>) -> StoreFuture {
        let mut published = Published::default();
        for message in messages {
            let is_refused = self.refused_payload.is_some_and(|byte| message.payload == [byte]);
            if is_refused || self.refuses_next.swap(false, Ordering::Relaxed) {
                published.error = Some("the quota is reached".to_owned());
                break;
            }
            self.stored.lock().extend(message.payload);
            published.outcomes.push(Outcome::Delivered);
        }
        Box::pin(std::future::ready(published))
    }
}

/// Flags in the first byte of a PUBLISH.
const NO_DUP: u8 = 0;
const DUP: u8 = 0x08;

/// A QoS 2 PUBLISH for the topic `t`.
fn publish_packet(flags: u8, id: u8, payload: u8) -> Vec<u8> {
    vec![0x34 | flags, 7, 0, 1, b't', 0, id, 0, payload]
}

/// Acts as a broker that sends the QoS 2 messages 1 and 2, followed by `last_packet`, in one write.
/// On the next connection, it sends both messages again.
async fn send_two_messages_twice(inbox: &TestInbox, last_packet: &[u8]) {
    let batch = |flags| {
        [publish_packet(flags, 1, 1), publish_packet(flags, 2, 2), last_packet.to_vec()].concat()
    };
    send_batches(inbox, &[batch(NO_DUP), batch(DUP)]).await;
}

/// Acts as a broker that keeps the session, and sends each batch in one write on a new connection.
/// Returns the bytes that the bridge has sent.
async fn send_batches(inbox: &TestInbox, batches: &[Vec<u8>]) -> Vec<u8> {
    const CONNACK_WITH_SESSION: [u8; 5] = [0x20, 3, 1, 0, 0];
    send_after_connack(inbox, &CONNACK_WITH_SESSION, batches).await
}

async fn send_after_connack(inbox: &TestInbox, connack: &[u8], batches: &[Vec<u8>]) -> Vec<u8> {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let configuration = json!({ "clientConfiguration": {
        "host": "127.0.0.1",
        "port": listener.local_addr().expect("an address").port(),
        "clientId": "bridge",
        "receiveTopicFilters": ["t"],
    }});
    let target = open("MQTT", &configuration, &TargetRestrictions::default());
    let target = target.expect("the settings are valid");
    let mut sent = Vec::new();
    for batch in batches {
        let mut packets = connack.to_vec();
        packets.extend_from_slice(batch);
        let serve = async {
            let (mut stream, _) = listener.accept().await.expect("the bridge connects");
            stream.write_all(&packets).await.expect("the connection is open");
            stream.shutdown().await.expect("the connection is open");
            stream.read_to_end(&mut sent).await.ok();
        };
        let receive = target.receive(inbox, &[]).expect("the bridge receives messages");
        tokio::join!(receive, serve);
    }
    sent
}

/// Earlier builds let administrators save these invalid templates. After an upgrade, the bridge
/// must still start, unless it receives messages and the template cannot produce a valid topic.
#[tokio::test]
async fn a_stored_topic_template_stops_the_bridge_only_if_it_would_drop_messages() {
    for (filters, template, opens) in [
        (json!(["t"]), "in/${clientId}", true),
        (json!([]), "in/#", true),
        (json!(["t"]), "in/#", false),
    ] {
        let configuration = json!({ "clientConfiguration": {
            "host": "127.0.0.1", "clientId": "bridge",
            "receiveTopicFilters": filters, "receiveTopicName": template,
        }});
        let opened = crate::open_stored("MQTT", &configuration, &TargetRestrictions::default());
        assert_eq!(opened.is_ok(), opens, "{configuration}");
    }
}

#[tokio::test]
async fn a_subscription_does_not_exceed_the_maximum_qos_of_the_broker() {
    const CONNACK_WITH_MAXIMUM_QOS_1: [u8; 7] = [0x20, 5, 0, 0, 2, 0x24, 1];
    let inbox = TestInbox::default();
    let sent = send_after_connack(&inbox, &CONNACK_WITH_MAXIMUM_QOS_1, &[Vec::new()]).await;
    let [.., b't', options] = sent[..] else { panic!("expected a SUBSCRIBE: {sent:?}") };
    assert_eq!(options & 0b11, 1);
}

#[tokio::test]
async fn a_qos_2_message_before_a_disconnect_is_published_once() {
    const SERVER_SHUTTING_DOWN: [u8; 4] = [0xe0, 2, 0x8b, 0];
    let inbox = TestInbox::default();
    send_two_messages_twice(&inbox, &SERVER_SHUTTING_DOWN).await;
    assert_eq!(*inbox.stored.lock(), [1_u8, 2]);
}

/// The inbox refuses message 1 on the first connection. Message 2 must not overtake it.
#[tokio::test]
async fn a_qos_2_message_after_a_refused_one_is_published_once() {
    let inbox = TestInbox { refuses_next: AtomicBool::new(true), ..TestInbox::default() };
    send_two_messages_twice(&inbox, &[]).await;
    assert_eq!(*inbox.stored.lock(), [1_u8, 2]);
}

#[tokio::test]
async fn a_qos_2_message_before_a_failure_is_published_once() {
    let inbox = TestInbox { refused_payload: Some(2), ..TestInbox::default() };
    send_two_messages_twice(&inbox, &[]).await;
    assert_eq!(*inbox.stored.lock(), [1_u8]);
}

#[tokio::test]
async fn a_qos_2_message_repeated_in_one_read_is_published_once() {
    let inbox = TestInbox::default();
    send_batches(&inbox, &[[publish_packet(NO_DUP, 1, 7), publish_packet(DUP, 1, 7)].concat()])
        .await;
    assert_eq!(*inbox.stored.lock(), [7_u8]);
}

#[tokio::test]
async fn a_qos_2_packet_id_released_in_the_same_read_can_be_reused() {
    let inbox = TestInbox::default();
    let pubrel = vec![0x62, 2, 0, 1];
    let batches = [[publish_packet(NO_DUP, 1, 7), pubrel].concat(), publish_packet(NO_DUP, 1, 8)];
    send_batches(&inbox, &batches).await;
    assert_eq!(*inbox.stored.lock(), [7_u8, 8]);
}

/// Without these acknowledgements, a backlog that exceeds the throughput quota would never shrink:
/// the other broker would send the same messages on every connection, and the first ones would use
/// up the quota.
#[tokio::test]
async fn the_messages_before_a_refused_one_are_acknowledged() {
    const FIRST_PUBACK: [u8; 4] = [0x40, 2, 0, 1];
    let inbox = TestInbox { refused_payload: Some(2), ..TestInbox::default() };
    let at_qos_1 = |number: u8| vec![0x32, 7, 0, 1, b't', 0, number, 0, number];
    let sent = send_batches(&inbox, &[[1, 2, 3].map(at_qos_1).concat()]).await;
    assert!(sent.ends_with(&FIRST_PUBACK), "{sent:?}");
}

/// Returns a bridge to a fake broker. When a payload ends with `!`, the broker sends `last_packet`
/// and closes the connection. Topics must be one byte long.
async fn bridge_to_disconnecting_broker(
    client_id: &str,
    version: u8,
    last_packet: &'static [u8],
) -> Arc<dyn Target> {
    bridge_to_fake_broker(client_id, version, last_packet, |body| !body.ends_with(b"!")).await
}

/// Like [`bridge_to_disconnecting_broker`], but the broker disconnects when `accepts` returns
/// `false` for the body of a PUBLISH.
async fn bridge_to_fake_broker(
    client_id: &str,
    version: u8,
    last_packet: &'static [u8],
    mut accepts: impl FnMut(&[u8]) -> bool + Send + 'static,
) -> Arc<dyn Target> {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let configuration = json!({ "clientConfiguration": {
        "host": "127.0.0.1",
        "port": listener.local_addr().expect("an address").port(),
        "clientId": client_id,
        "mqttVersion": version,
    }});
    sluice_telemetry::task::spawn("test broker", async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            stream.set_nodelay(true).ok();
            let mut header = [0_u8; 2];
            while stream.read_exact(&mut header).await.is_ok() {
                let mut len = usize::from(header[1] & 0x7f);
                if header[1] > 0x7f {
                    len += usize::from(stream.read_u8().await.unwrap_or_default()) << 7;
                }
                let mut body = vec![0_u8; len];
                stream.read_exact(&mut body).await.ok();
                let response: Vec<u8> = match header[0] {
                    // CONNECT and PINGREQ.
                    0x10 if version == 5 => vec![0x20, 3, 0, 0, 0],
                    0x10 => vec![0x20, 2, 0, 0],
                    0xc0 => vec![0xd0, 0],
                    // PUBLISH at QoS 0 and 1.
                    0x30 if accepts(&body) => Vec::new(),
                    0x32 if accepts(&body) => {
                        let after_topic = &body[2 + usize::from(body[1])..];
                        vec![0x40, 2, after_topic[0], after_topic[1]]
                    }
                    _ => break,
                };
                stream.write_all(&response).await.ok();
            }
            stream.write_all(last_packet).await.ok();
            // Closing with unread data would reset the connection.
            stream.shutdown().await.ok();
            stream.read_to_end(&mut Vec::new()).await.ok();
        }
    });
    open("MQTT", &configuration, &TargetRestrictions::default()).expect("the settings are valid")
}

#[tokio::test]
async fn a_message_that_causes_a_disconnect_is_rejected() {
    const PAYLOAD_FORMAT_INVALID: &[u8] = &[0xe0, 1, 0x99];
    for qos in [0, 1] {
        let target = bridge_to_disconnecting_broker("bridge", 5, PAYLOAD_FORMAT_INVALID).await;
        let payloads = ["a", "!", "!", "b", "c", "!"];
        let messages = payloads.map(|payload| message("t", payload.as_bytes(), qos));
        let outcomes = target.deliver(&messages).await.expect("all outcomes are known");
        let rejected: Vec<_> =
            outcomes.iter().map(|outcome| matches!(outcome, Outcome::Rejected(_))).collect();
        assert_eq!(rejected, payloads.map(|payload| payload == "!"), "{outcomes:?}");
    }
}

/// Depending on the message and the MQTT version, Mosquitto closes the connection with the reason
/// 0x81, with 0x82, or without a reason.
#[tokio::test]
#[ignore = "needs mosquitto: use `tests/run`"]
async fn a_message_that_the_broker_treats_as_malformed_is_rejected() {
    let server = mosquitto("allow_anonymous true").await;
    let user_properties = vec![("note".into(), "two\nlines".into())];
    for (version, malformed) in [
        (5, message("a\u{1}", b"", 1)),
        (5, message("a\u{ffff}", b"", 0)),
        (5, message(&"a/".repeat(201), b"", 1)),
        (5, Message { user_properties, ..message("a", b"", 1) }),
        (4, message("a\u{1}", b"", 1)),
    ] {
        let target = target(&server, json!({ "mqttVersion": version }));
        let messages = [message("b", b"1", 1), malformed, message("b", b"2", 1)];
        let outcomes = target.deliver(&messages).await.expect("all outcomes are known");
        assert_matches!(
            outcomes[..],
            [Outcome::Delivered, Outcome::Rejected(_), Outcome::Delivered]
        );
    }
}

/// These disconnects can have causes that affect every message, so they must not discard a backlog.
#[tokio::test]
async fn an_ambiguous_disconnect_does_not_reject_an_ordinary_message() {
    const MALFORMED_PACKET: &[u8] = &[0xe0, 1, 0x81];
    const PROTOCOL_ERROR: &[u8] = &[0xe0, 1, 0x82];
    const NOTHING: &[u8] = &[];
    for (version, last_packet) in [(5, MALFORMED_PACKET), (5, PROTOCOL_ERROR), (4, NOTHING)] {
        let target = bridge_to_disconnecting_broker("bridge", version, last_packet).await;
        let deep = "/".repeat(201);
        let messages = [message(&deep, b"!", 1), message(&deep, b"2", 1), message("c", b"!", 1)];
        let error = target.deliver(&messages).await.expect_err("the broker disconnects");
        assert_matches!(
            error.outcomes[..],
            [Some(Outcome::Rejected(_)), Some(Outcome::Delivered), None],
            "{error:?}"
        );
    }
}

#[tokio::test]
async fn no_message_is_rejected_if_the_broker_closes_every_connection() {
    const CONNACK: [u8; 5] = [0x20, 3, 0, 0, 0];
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let configuration = json!({ "clientConfiguration": {
        "host": "127.0.0.1",
        "port": listener.local_addr().expect("an address").port(),
        "clientId": "bridge",
    }});
    sluice_telemetry::task::spawn("test broker", async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            stream.write_all(&CONNACK).await.ok();
            stream.shutdown().await.ok();
            stream.read_to_end(&mut Vec::new()).await.ok();
        }
    });
    let target = open("MQTT", &configuration, &TargetRestrictions::default());
    let target = target.expect("the settings are valid");
    let suspect = message(&"/".repeat(201), b"1", 1);
    let error = target.deliver(&[suspect]).await.expect_err("nothing is confirmed");
    assert_eq!(error.outcomes, [None]);
}

#[tokio::test]
async fn other_disconnects_are_retried_and_the_error_names_the_topic() {
    const UNSPECIFIED_ERROR: &[u8] = &[0xe0, 1, 0x80];
    const NOTHING: &[u8] = &[];
    for (version, last_packet) in [(4, NOTHING), (5, NOTHING), (5, UNSPECIFIED_ERROR)] {
        let target = bridge_to_disconnecting_broker("bridge", version, last_packet).await;
        let messages = [message("a", b"1", 1), message("b", b"!", 1), message("c", b"3", 1)];
        let error = target.deliver(&messages).await.expect_err("the broker disconnects");
        assert_eq!(error.outcomes, [Some(Outcome::Delivered), None, None]);
        assert!(error.message.contains(r#"topic "b""#), "{error:?}");
    }
}

/// When the broker disconnects, it has acknowledged messages 2 and 3. So it has also received
/// message 1, which has QoS 0, and which must not follow them again.
#[tokio::test]
async fn an_acknowledgement_confirms_earlier_messages_at_qos_0() {
    const PAYLOAD_FORMAT_INVALID: &[u8] = &[0xe0, 1, 0x99];
    const NOTHING: &[u8] = &[];
    for last_packet in [NOTHING, PAYLOAD_FORMAT_INVALID] {
        let received = Arc::new(Mutex::new(Vec::<u8>::new()));
        let recorder = Arc::clone(&received);
        let accepts = move |body: &[u8]| {
            let mut payloads = recorder.lock();
            payloads.extend(body.last());
            *payloads != b"01234"
        };
        let target = bridge_to_fake_broker("bridge", 5, last_packet, accepts).await;
        target.deliver(&[message("a", b"0", 1)]).await.expect("the bridge connects");
        let messages = [
            message("a", b"1", 0),
            message("a", b"2", 1),
            message("b", b"3", 1),
            message("c", b"4", 1),
        ];
        assert_eq!(target.deliver(&messages).await, Ok(vec![Outcome::Delivered; 4]));
        assert_eq!(*received.lock(), b"012344");
    }
}

#[tokio::test]
async fn an_encoding_error_is_not_attributed_to_the_broker() {
    let target = bridge_to_disconnecting_broker(&"x".repeat(70_000), 4, &[]).await;
    let error = target.deliver(&[message("t", b"a", 1)]).await.expect_err("the ID is too long");
    assert!(error.message.starts_with("cannot encode CONNECT"), "{error:?}");
}
