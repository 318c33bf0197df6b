//! The fields and the filters of sessions and subscriptions.

use serde_json::json;
use sluice_harness::support::{Client, Connect, prop};

use super::{assert_fields, assert_invalid, column, start};

#[test]
fn sessions_and_subscriptions_have_the_fields_and_filters_of_tbmq() {
    let (broker, operator) = start();
    let mut fan = Client::connect(&broker, &Connect::v311("fan"));
    fan.subscribe("$share/hall/air", 1);
    let mut pump = Client::connect(&broker, &Connect::v5("pump").persistent());
    // QoS 2, No Local, Retain As Published, and no retained messages.
    pump.subscribe_with(&[(b"water", 0b10_1110)], &prop::subscription_id(9));
    pump.subscribe("time", 0);

    let session = operator.get("/api/client-session?clientId=fan").ok();
    assert_fields(
        &session,
        &json!({ "id": "fan", "cleanStart": true, "disconnectedAt": 0, "sessionEndTs": -1 }),
    );
    let expected = json!({ "topicFilter": "$share/hall/air", "qos": "AT_LEAST_ONCE",
        "options": { "noLocal": false, "retainAsPublish": false, "retainHandling": 0 } });
    assert_fields(&session["subscriptions"][0], &expected);
    let same = json!({ "clientId": "fan", "subscriptions": session["subscriptions"] });
    operator.post("/api/subscription", &same).ok();
    assert_fields(&column(&operator, "/api/subscription/all", "subscription")[0], &expected);
    let own = operator.get("/api/subscription?clientId=fan").ok()[0].take();
    assert_fields(
        &own,
        &json!({ "topicFilter": "air", "shareName": "hall", "qos": 1, "subscriptionId": -1 }),
    );
    assert_eq!(own["options"]["retainHandling"], "SEND_AT_SUBSCRIBE");
    let details = operator.get("/api/client-session/details?clientId=fan").ok();
    assert_fields(&details, &json!({ "mqttVersion": "MQTT_3_1_1", "authProvider": "unknown" }));
    let members =
        column(&operator, "/api/subscription?shareNameSearch=HA&clientIdSearch=f", "clients");
    assert_fields(&members[0][0], &json!({ "clientId": "fan", "connected": true }));

    for (path, expected) in [
        ("v2/client-session?cleanStartList=false&clientTypeList=", &["pump"][..]),
        ("v2/client-session?subscriptions=1", &["fan"]),
        ("v2/client-session?subscriptions=1&subscriptionOperation=GREATER", &["pump"]),
        ("v2/client-session?sortProperty=cleanStart&startTime=1", &["pump", "fan"]),
        ("v2/client-session?nodeIdList=elsewhere", &[]),
        ("v2/client-session?startTime=0&endTime=1", &[]),
        ("subscription/all?qosList=1&qosList=2", &["fan", "pump"]),
        ("subscription/all?noLocalList=true", &["pump"]),
        ("subscription/all?retainAsPublishList=true", &["pump"]),
        ("subscription/all?retainHandlingList=1,2", &["pump"]),
        ("subscription/all?subscriptionId=9", &["pump"]),
        ("subscription/all?sortProperty=qos", &["pump", "fan", "pump"]),
        ("subscription?shareNameSearch=air", &[]),
        ("subscription?clientIdSearch=pump", &[]),
    ] {
        assert_eq!(column(&operator, &format!("/api/{path}"), "clientId"), expected, "{path}");
    }
    assert_invalid(operator.get("/api/subscription/all?qosList=high"), "qosList");
}
