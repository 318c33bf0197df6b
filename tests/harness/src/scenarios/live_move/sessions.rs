//! Clients resume the sessions that they had in EMQX and TBMQ, and never subscribe.

use std::time::UNIX_EPOCH;

use serde_json::{Value, json};

use super::apis::{
    self, SECRET, emqx_client, emqx_subscription, tbmq_session, tbmq_subscription, with,
};
use crate::http_service::HttpService;
use crate::operator::{self, Operator};
use crate::programs::text;
use crate::support::{Broker, Client, Connect, Start};

const ODD_ID: &str = "hall 1/ü+&?#%";
const YEAR_S: u64 = 365 * 24 * 3600;

fn emqx_clients() -> Vec<Value> {
    let options = json!({ "qos": 2, "nl": 1, "rap": 1, "rh": 2, "durable": true, "clientid": 7 });
    let of_5_1 = json!({ "topic": "$share/old/jobs", "qos": 1, "nl": 0, "rap": 0, "rh": 0 });
    let offline = json!({ "connected": false, "expiry_interval": 100 * YEAR_S,
        "disconnected_at": "2024-01-01T02:00:00.250+02:00" });
    vec![
        emqx_client("emqx-options", &[with(emqx_subscription("emqx/#"), options)]),
        emqx_client(&format!("emqx {ODD_ID}"), &[emqx_subscription("jobs")]),
        emqx_client("emqx-member", &[emqx_subscription("$queue/jobs")]),
        emqx_client("emqx-old", &[of_5_1]),
        with(emqx_client("emqx-offline", &[emqx_subscription("jobs")]), offline),
        emqx_client("restricted", &[emqx_subscription("#")]),
    ]
}

fn tbmq_sessions(left_ms: u64) -> Vec<Value> {
    let options = json!({ "qos": "EXACTLY_ONCE", "subscriptionId": 7,
        "options": { "noLocal": true, "retainAsPublish": true, "retainHandling": 2 } });
    let options = [with(tbmq_subscription("tbmq/#"), options)];
    let of_1_3 = json!({ "topicFilter": "jobs", "qos": "AT_LEAST_ONCE", "shareName": "first" });
    let offline = json!({ "connectionState": "DISCONNECTED", "disconnectedAt": left_ms,
        "sessionEndTs": left_ms + 86_400_000 });
    let application = |id, filter| {
        with(tbmq_session(id, &[tbmq_subscription(filter)]), json!({ "clientType": "APPLICATION" }))
    };
    let mqtt_5 = json!({ "cleanStart": true, "sessionExpiryInterval": 3600 });
    vec![
        with(tbmq_session("tbmq-options", &options), mqtt_5),
        tbmq_session(&format!("tbmq {ODD_ID}"), &[tbmq_subscription("jobs")]),
        application("tbmq-member", "$share/billing/jobs"),
        application("tbmq-backend", "jobs"),
        tbmq_session("tbmq-old", &[of_1_3]),
        with(tbmq_session("tbmq-offline", &[tbmq_subscription("jobs")]), offline),
    ]
}

/// `start` returns one node, or those of a cluster.
pub fn imported_sessions_keep_receiving(start: impl FnOnce(Start) -> Vec<Broker>) {
    let logins = HttpService::start(|request| {
        let result = if request.body.contains("by-http") { "success" } else { "skipped" };
        (200, json!({ "result": result }).to_string())
    });
    let setup = operator::setup_basic()
        .env("SECURITY_MQTT_HTTP_ENABLED", true)
        .env("SECURITY_MQTT_HTTP_READ_TIMEOUT_MS", 60_000)
        .env("SECURITY_MQTT_HTTP_URL", format!("http://127.0.0.1:{}/", logins.port()));
    let mut nodes = start(setup);
    let operator = Operator::login(&nodes[0]);
    operator.credential("stored", &json!({ "userName": "stored", "password": SECRET }));
    let rules = json!({ "pubAuthRulePatterns": ["open"], "subAuthRulePatterns": ["open"] });
    let by_id = json!({ "clientId": "restricted", "password": SECRET, "authRules": rules });
    operator.credential("restricted", &by_id);

    nodes.iter_mut().for_each(Broker::stop);
    let left_ms = (UNIX_EPOCH.elapsed().unwrap().as_secs() - 600) * 1000;
    let emqx = HttpService::start(|request| apis::emqx(request, &emqx_clients()));
    let tbmq = HttpService::start(move |request| apis::tbmq(request, &tbmq_sessions(left_ms)));
    for arguments in [apis::emqx_arguments(emqx.port()), apis::tbmq_arguments(tbmq.port())] {
        let output =
            apis::import(nodes[0].folder(), nodes[0].storage_settings(), &arguments, SECRET);
        assert!(output.status.success(), "{}", text(&output));
    }
    nodes.iter_mut().for_each(Broker::start_again);

    check_stored(&nodes[0], left_ms);
    check_deliveries(&nodes[0], nodes.last().unwrap());
}

fn check_stored(node: &Broker, left_ms: u64) {
    let operator = Operator::login(node);
    for (id, field, expected) in [
        ("emqx-offline", "/sessionExpiryInterval", json!(100 * YEAR_S)),
        ("emqx-offline", "/disconnectedAt", json!(1_704_067_200_000_u64)),
        ("emqx-member", "/subscriptions/0/topicFilter", json!("$share/$queue/jobs")),
        ("emqx-old", "/subscriptions/0/topicFilter", json!("$share/old/jobs")),
        ("tbmq-old", "/subscriptions/0/topicFilter", json!("$share/first/jobs")),
        ("tbmq-options", "/sessionExpiryInterval", json!(3600)),
        ("tbmq-offline", "/disconnectedAt", json!(left_ms)),
        ("tbmq-offline", "/sessionExpiryInterval", json!(86_400)),
        ("tbmq-offline", "/clientType", json!("DEVICE")),
        ("tbmq-backend", "/clientType", json!("APPLICATION")),
    ] {
        // In a cluster, the session may be passing to another node.
        node.eventually(&format!("{field} of {id} is {expected}"), |_| {
            let session = operator.get(&format!("/api/client-session?clientId={id}")).body;
            session.pointer(field) == Some(&expected)
        });
    }
}

fn check_deliveries(first: &Broker, last: &Broker) {
    let resume = |connect: Connect, user: &str| {
        let client = Client::connect(last, &connect.persistent().user(user).password(SECRET));
        assert!(client.session_present);
        client
    };
    let mut publisher = Client::connect(first, &Connect::v5("p").user("stored").password(SECRET));
    publisher.publish("jobs", "while offline", 1);
    publisher.publish("open", "", 1);
    assert_eq!(resume(Connect::v5("restricted"), "any").recv_and_ack().topic(), "open");
    let mut backend = resume(Connect::v5("tbmq-backend"), "stored");
    assert_eq!(backend.recv_and_ack().payload(), "while offline");
    for (broker, user) in [("emqx", "by-http"), ("tbmq", "stored")] {
        for suffix in ["-member", "-old", "-offline", &format!(" {ODD_ID}")] {
            let mut client = resume(Connect::v311(format!("{broker}{suffix}")), user);
            assert_eq!(client.recv_and_ack().payload(), "while offline", "{broker}{suffix}");
        }
        let mut client = resume(Connect::v5(format!("{broker}-options")), user);
        client.publish(broker, "its own", 1);
        publisher.retain(broker, "retained");
        publisher.publish(broker, "once", 2);
        let [retained, once] = [client.recv_and_ack(), client.recv_and_ack()];
        assert_eq!((&*retained.payload(), retained.retain), ("retained", true));
        assert_eq!((once.qos, once.properties.subscription_ids()), (2, vec![7]));
    }
    // The session now belongs to the user who has resumed it.
    let other_user = Connect::v5("emqx-options").user("stored").password(SECRET);
    crate::support::expect_not_authorized(last, &other_user);
}
