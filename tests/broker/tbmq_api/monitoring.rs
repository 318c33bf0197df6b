//! Nodes, time series and the history of an integration.

use serde_json::{Value, json};
use sluice_harness::http_service::HttpService;
use sluice_harness::operator::{self, Operator};
use sluice_harness::support::{Client, Connect};
use sluice_harness::tokens::answer;

use super::{assert_fields, assert_invalid, column, start, start_as_tbmq};
use crate::authentication::now_ms;

#[test]
fn a_node_describes_itself_and_is_drained() {
    let (broker, operator) = start();
    let mut pump = Client::connect(&broker, &Connect::v5("pump"));
    let status = || operator.get("/api/node/drain").ok();
    let id = status()["serviceId"].as_str().unwrap().to_owned();
    broker.eventually("the node has reported", |_| {
        operator.get("/api/app/brokers").ok() == json!([id])
    });
    assert_eq!(column(&operator, "/api/app/service/info", "status"), ["ACTIVE"]);
    assert_eq!(operator.get("/api/system/info").ok()["version"], env!("CARGO_PKG_VERSION"));
    let config = json!({ "tcpListenerEnabled": true, "tlsListenerEnabled": false, "tlsPort": 8883,
        "jwtAuthEnabled": false, "existsBasicCredentials": false });
    assert_fields(&operator.get("/api/app/config").ok(), &config);

    for path in ["/api/node/drain", "/api/node/drain?expectedServiceId=other"] {
        assert_invalid(operator.request("POST", path, None), "expectedServiceId");
    }
    let path = format!("/api/node/drain?expectedServiceId={id}");
    let started = operator.request("POST", &path, None).ok();
    assert_fields(
        &started,
        &json!({ "state": "DRAINING", "initialSessions": 1, "completedAt": 0 }),
    );
    assert_eq!(operator.request("POST", &path, None).ok()["startedAt"], started["startedAt"]);
    assert_eq!(broker.get("/actuator/health").0, 503);
    assert_eq!(answer(&broker, &Connect::v5("late")), 0x9C);
    broker.eventually("the node is drained", |_| status()["state"] == "DRAINED");
    pump.expect_disconnect(&[0x9C]);
    assert_eq!(status()["remainingSessions"], 0);
    assert!(status()["disconnectRequests"].as_u64() >= Some(1));
    assert_fields(&operator.delete(&path).ok(), &json!({ "state": "ACTIVE", "startedAt": 0 }));
    assert_eq!(answer(&broker, &Connect::v5("late")), 0);
}

#[test]
fn stored_time_series_are_returned_as_sums_per_minute() {
    let (mut broker, _) = start();
    broker.stop();
    // An hour ago, 1, 2 and 6 messages arrived per second, for one minute each.
    let first = now_ms() / 60_000 - 60;
    let lines = [(0, 1), (1, 2), (2, 6)]
        .map(|(minute, rate)| format!("{}\n", json!([first + minute, 12, [0, 0, rate]])));
    std::fs::write(broker.data().join("events/minutes-1.jsonl"), lines.concat()).unwrap();
    broker.start_again();
    let operator = Operator::login(&broker);
    let at = |seconds: u64| first * 60_000 + seconds * 1000;
    let point = |seconds, value: Value| json!({ "ts": at(seconds), "value": value });
    let path = format!("/api/timeseries/total/values?startTs={}&endTs={}", at(0), at(240));
    let values = |query: &str| {
        operator.get(&format!("{path}&keys=incomingMsgs&{query}")).ok()["incomingMsgs"].take()
    };
    broker.eventually("the series are loaded", |_| values("").is_array());
    for (query, expected) in [
        ("limit=2", [point(120, json!(360)), point(60, json!(120))]),
        (
            "limit=2&orderBy=ASC&useStrictDataTypes=false",
            [point(0, json!("60")), point(60, json!("120"))],
        ),
        ("interval=120000&agg=SUM", [point(60, json!(180)), point(180, json!(360))]),
        ("interval=120000&agg=AVG", [point(60, json!(90.0)), point(180, json!(360.0))]),
    ] {
        assert_eq!(values(query), json!(expected), "{query}");
    }
    assert_invalid(operator.get(&format!("{path}&keys=sessions")), "not recorded");
    let _pump = Client::connect(&broker, &Connect::v5("pump"));
    let latest = operator.get("/api/timeseries/latest?entityId=total&keys=sessions").ok();
    assert_eq!(latest["sessions"][0]["value"], 1);
    assert_invalid(operator.get("/api/timeseries/latest?entityId=pump"), "entityId");
}

#[test]
fn an_integration_has_the_defaults_and_the_events_of_tbmq() {
    let service = HttpService::start(|_| (400, "private".into()));
    let (broker, operator) = start_as_tbmq(operator::setup().allow_log("rejected"));
    let url = format!("http://127.0.0.1:{}/", service.port());
    let body = json!({ "name": "erp", "type": "HTTP", "configuration": {
        "topicFilters": ["orders"],
        "clientConfiguration": { "restEndpointUrl": url },
    } });
    let mut saved = operator.post("/api/integration", &body).ok();
    assert_eq!((&saved["enabled"], service.requests().len()), (&json!(false), 0));
    saved["enabled"] = true.into();
    operator.post("/api/integration", &saved).ok();
    Client::connect(&broker, &Connect::v5("shop")).publish("orders", "open", 1);
    let id = saved["id"].as_str().unwrap();
    let events = |kind: &str| column(&operator, &format!("/api/events/{id}/{kind}"), "body");
    broker.eventually("the failure is listed", |_| !events("ERROR").is_empty());
    let error = events("error")[0]["error"].to_string();
    assert!(error.contains("400") && !error.contains("private"), "{error}");
    assert!(service.requests()[0].body.contains("b3Blbg=="));
    operator.request("POST", &format!("/api/integration/{id}"), None).ok();
    let expected = ["CREATED", "UPDATED", "UPDATED", "STARTED"]
        .map(|event| json!({ "event": event, "success": true }));
    broker.eventually("the changes are listed", |_| events("LC_EVENT") == expected);
    assert!(events("LC_EVENT?endTime=1").is_empty());
    assert_invalid(operator.get(&format!("/api/events/{id}/DEBUG")), "event type");
}
