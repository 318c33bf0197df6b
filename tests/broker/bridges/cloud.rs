//! INT-6: a bridge stays within the limits of AWS IoT Core, Azure IoT Hub and Azure Event Grid.

use serde_json::{Value, json};

use super::cloud_mock::{Cloud, CloudMock};
use super::setup::Site;

const BACKLOG: usize = 250;

/// Sends a backlog to AWS, and returns the number of messages above the rate limit.
fn send_backlog(mut settings: Value, qos: u8) -> usize {
    let (aws, mut site) = (CloudMock::start(Cloud::Aws), Site::start());
    settings["topics"] = json!([{"pattern": "t"}]);
    settings["qos"] = qos.into();
    site.bridge(aws.port, settings);
    site.pause();
    let mut local = site.client("local");
    let payloads: Vec<_> = (0..BACKLOG).map(|number| number.to_string()).collect();
    for payload in &payloads {
        local.publish("t", payload, 0);
    }
    local.ping();
    site.resume();
    site.await_count("sent", BACKLOG);
    let record = aws.record();
    assert!(payloads.iter().all(|payload| record.accepted.contains(payload)));
    assert_eq!(record.accepted.last(), payloads.last());
    record.throttled
}

#[test]
fn a_backlog_reaches_aws_at_its_rate_and_qos() {
    assert_eq!(send_backlog(json!({"service": "AWS_IOT_CORE", "mqttVersion": 4}), 2), 0);
}

#[test]
fn a_configured_rate_loses_no_message_at_qos_0() {
    assert_eq!(send_backlog(json!({"maxMessagesPerSecond": 100}), 0), 0);
}

#[test]
fn a_batch_stops_at_the_first_quota_exceeded() {
    let throttled = send_backlog(json!({}), 1);
    assert!(throttled < BACKLOG, "{throttled} messages were refused");
}

#[test]
fn a_bridge_to_aws_has_many_filters_and_shows_the_session_expiry() {
    let (aws, mut site) = (CloudMock::start(Cloud::Aws), Site::start());
    let filters: Vec<_> = (0..20).map(|number| format!("in/{number}")).collect();
    let mut settings = json!({
        "service": "AWS_IOT_CORE", "receiveTopicFilters": filters, "topics": [{"pattern": "out/#"}],
    });
    let refusal = site.try_bridge(aws.port, settings.clone()).text;
    assert!(refusal.contains("singleConnection"), "{refusal}");
    settings["singleConnection"] = true.into();
    site.bridge(aws.port, settings);
    site.await_count("received", 20);
    site.await_text("notices", "only 3600 seconds");

    let mut local = site.client("local");
    local.publish("out/2/3/4/5/6/7/8/9", "deep", 1);
    local.publish("out/t", vec![b'x'; (128 << 10) + 1], 1);
    local.publish("out/t", "fits", 1);
    site.await_count("rejected", 2);
    site.await_count("sent", 1);
    assert_eq!(aws.record().accepted, ["fits"]);
}

#[test]
fn a_retained_topic_can_change_faster_than_aws_retains() {
    let (aws, mut site) = (CloudMock::start(Cloud::Aws), Site::start());
    site.bridge(
        aws.port,
        json!({"service": "AWS_IOT_CORE", "topics": [{"pattern": "#", "qos": 0}]}),
    );
    let mut local = site.client("local");
    local.retain("level", "0");
    site.await_count("sent", 1);
    for number in 1..40 {
        local.retain(["level", "flow"][number % 2], number.to_string());
    }
    site.await_count("sent", 40);
    let record = aws.record();
    assert_eq!(record.accepted, Vec::from_iter((0..40).map(|number| number.to_string())));
    assert_eq!(["level", "flow"].map(|topic| record.retained[topic].last().unwrap()), ["38", "39"]);
}

#[test]
fn a_bridge_to_event_grid_sends_and_receives_in_its_only_session() {
    let (grid, mut site) = (CloudMock::start(Cloud::EventGrid), Site::start());
    // A bridge with two connections leaves this session behind.
    grid.record().session = Some("site-receiver".into());
    site.bridge(grid.port, json!({"service": "AZURE_EVENT_GRID", "topics": azure_topics()}));
    site.await_count("received", 1);
    site.client("local").publish("up/t", "reading", 2);
    site.await_count("sent", 1);
    assert_eq!(grid.record().accepted, ["reading"]);
}

#[test]
fn the_connection_test_opens_both_sessions_at_once() {
    let (grid, site) = (CloudMock::start(Cloud::EventGrid), Site::start());
    site.broker.eventually("the test names the setting", |_| {
        let response = site.try_bridge(grid.port, json!({"topics": azure_topics()}));
        let is_named = response.text.contains("singleConnection");
        response.refused(400);
        is_named
    });
}

fn azure_topics() -> Value {
    json!([
        {"pattern": "#", "localPrefix": "up/", "remotePrefix": "devices/site/messages/events/"},
        {"pattern": "#", "direction": "in", "localPrefix": "down/",
         "remotePrefix": "devices/site/messages/devicebound/"},
    ])
}

#[test]
fn a_bridge_to_azure_sends_and_receives_under_the_device_id() {
    let (azure, mut site) = (CloudMock::start(Cloud::Azure), Site::start());
    let mut local = site.client("local");
    local.subscribe("down/#", 1);
    site.bridge(azure.port, json!({"service": "AZURE_IOT_HUB", "topics": azure_topics()}));
    assert_eq!(local.recv_and_ack().topic(), "down/greeting");
    for qos in 0..3 {
        local.publish("up/t", qos.to_string(), qos);
    }
    site.await_count("sent", 3);
    assert_eq!(azure.record().accepted, ["0", "1", "2"]);
    assert_eq!(azure.record().connections, 2, "the connection test, and the bridge");
}

#[test]
fn the_errors_of_an_unknown_service_name_the_setting() {
    let (azure, mut site) = (CloudMock::start(Cloud::Azure), Site::start());
    let refusal = site.try_bridge(azure.port, json!({"topics": azure_topics()})).text;
    assert!(refusal.contains("mqttVersion"), "{refusal}");
    // The server refuses the protocol level of bridges, and the client ID `site-check`.
    site.bridge(azure.port, json!({"mqttVersion": 4, "topics": azure_topics()}));
    site.await_count("received", 1);
    site.client("local").publish("up/t", "2", 2);
    site.await_text("error", "set maxQos to 1");
}
