//! An unchanged HTTP service decides about topics after an import.

use serde_json::{Value, json};
use sluice_harness::http_service::HttpService;
use sluice_harness::operator::{Operator, PASSWORD};
use sluice_harness::support::Client;

use super::{CONFIG, Moved, dry_run, login, stops};
use crate::access_mistakes::token;

/// The built-in database comes before the service, and a file after it.
fn config(port: u16, options: &str) -> String {
    let (authentication, _) = CONFIG.split_once("authorization {").unwrap();
    let options = options.replace("HOST", &format!("http://127.0.0.1:{port}"));
    let file = r##"{deny, {user, "pump"}, all, ["ignore/closed"]}."##;
    format!(
        "{authentication}authorization {{no_match = allow, sources = [{{type = built_in_database}}
           {{type = http, request_timeout = 1m, {options}}}
           {{type = file, rules = {file:?}}}]}}"
    )
}

#[test]
fn the_service_keeps_its_requests_and_its_place_among_the_sources() {
    let service = HttpService::start(|request| {
        let body: Value = request.body.parse().unwrap();
        match body["t"].as_str().unwrap().split('/').next().unwrap() {
            "empty" => (204, String::new()),
            "forbidden" => (403, json!({ "result": "deny" }).to_string()),
            result => (200, json!({ "result": result }).to_string()),
        }
    });
    let options = r#"method = post, url = "HOST/acl/${clientid}", headers {x-user = "${username}"}
        body {t = "${topic}", a = "${action}:${access}", q = "${qos}", r = "${retain}"
              other = "${proto_name} ${peerhost} ${mountpoint}${password}"}"#;
    let Moved { broker, report, .. } = &Moved::from(&config(service.port(), options), &[]);
    assert!(!stops(report).contains("http"), "{report}");
    assert_eq!(Client::connect(broker, &login("root")).publish("deny", "m", 1), 0);
    let mut pump = Client::connect(broker, &login("pump"));
    assert_eq!([pump.publish("plant/a", "m", 1), pump.retain("allow/\"", "m")], [0, 0]);
    assert_eq!(pump.subscribe("deny/#", 2), 0x87);
    let other = "MQTT 127.0.0.1 ${password}";
    let expected = [
        json!({ "t": "allow/\"", "a": "publish:2", "q": "1", "r": "true", "other": other }),
        json!({ "t": "deny/#", "a": "subscribe:1", "q": "2", "r": "false", "other": other }),
    ];
    let requests = service.requests();
    assert_eq!(
        Vec::from_iter(requests.iter().map(|it| it.body.parse::<Value>().unwrap())),
        expected
    );
    assert_eq!(requests[0].line, "POST /acl/pump HTTP/1.1");
    assert_eq!(requests[0].header("x-user"), Some("pump"));
    let topics = ["empty", "forbidden", "ignore/open", "ignore/closed", "deny"];
    assert_eq!(topics.map(|topic| pump.publish(topic, "m", 1)), [0, 0, 0, 0x87, 0x87]);
}

#[test]
fn the_service_decides_for_clients_with_a_token() {
    let service =
        HttpService::start(|it| (if it.line.contains("/ann/") { 204 } else { 403 }, String::new()));
    let config = format!(
        r#"authentication = [{{mechanism = jwt, secret = 0123456789abcdef0123456789abcdef}}]
           authorization {{no_match = deny, sources = [{{type = http, request_timeout = 1m
             url = "http://127.0.0.1:{}/${{username}}/"}}]}}"#,
        service.port()
    );
    let mut moved = Moved::from(&config, &[]);
    moved.broker.change_setting("SECURITY_ADMIN_PASSWORD", PASSWORD);
    moved.broker.restart();
    let admin = Operator::login(&moved.broker);
    let acl = json!({ "acl": [{ "permission": "deny", "action": "all", "topic": "own" }] });
    for (name, code) in [("ann", 0), ("bob", 0x87)] {
        let mut client = Client::connect(&moved.broker, &login(name).password(token(&acl)));
        assert_eq!(["t", "own"].map(|topic| client.publish(topic, "m", 1)), [code, 0x87]);
        let query = json!({ "clientId": name, "operation": "PUBLISH", "topic": "t" });
        assert_eq!(admin.post("/api/access-check", &query).ok()["allowed"], code == 0);
    }
}

#[test]
fn a_topic_cannot_select_another_path_of_the_service() {
    let service = HttpService::start(|_| (204, String::new()));
    let options =
        r#"method = get, url = "HOST/acl/${topic}?u=${username}", body {a = "${action}"}"#;
    let Moved { broker, .. } = &Moved::from(&config(service.port(), options), &[]);
    let mut pump = Client::connect(broker, &login("pump"));
    assert_eq!(["../health", "a/b c"].map(|topic| pump.publish(topic, "m", 1)), [0x87, 0]);
    let lines = Vec::from_iter(service.requests().into_iter().map(|request| request.line));
    assert_eq!(lines, ["GET /acl/a%2Fb+c?u=pump&a=publish HTTP/1.1"]);
}

#[test]
fn a_service_that_would_get_other_requests_is_not_imported() {
    for (options, reason) in [
        (r#"url = "HOST/${client_attrs.group}""#, "cannot send"),
        (r#"url = "HOST", precondition = "str_eq(username, 'a')""#, "precondition"),
    ] {
        let report = dry_run(&config(1, options), &[]);
        assert!(
            stops(&report).contains(reason) && !report.contains("topic-service.url"),
            "{report}"
        );
    }
}
