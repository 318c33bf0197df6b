//! The web console in Chromium. `tests/third_party/console.js` uses it like an administrator.

use serde_json::json;
use sluice_harness::certificate_authority::Authority;
use sluice_harness::operator::{self, Operator, PASSWORD};
use sluice_harness::programs::Console;
use sluice_harness::support::{Broker, Client, Connect, Will, free_port, prop};
use sluice_harness::tokens::answer;

use crate::authentication::refused;

const CLIENT: &str = "sensor-17 <img src=x onerror=alert(1)>";

/// ADM-10: an administrator finds a client, sees why it was disconnected and why its messages are
/// waiting, and disconnects it; publishes a message and sees it arrive; deletes a retained message;
/// creates and imports credentials; enables an authentication provider; drains the node. HTML in a
/// client ID is shown as text, and the browser reports no errors.
#[test]
#[ignore = "needs Chromium: use `tests/run`"]
fn an_administrator_can_use_the_console() {
    let console = Console::find();
    let start = operator::setup_basic().env("SECURITY_ALLOW_ANONYMOUS", "true");
    let broker = start.allow_log("anonymous access").start();
    let connect = Connect::v5(CLIENT).persistent().with(prop::receive_maximum(1));
    Client::connect(&broker, &connect).reset();
    broker.await_metric("connectedSessions", 0.0);
    let mut client = Client::connect(&broker, &connect);
    client.subscribe("plant/17/state", 1);
    client.retain("plant/17/state", "running");
    let mut machine = Client::connect(&broker, &Connect::v5("machine"));
    machine.subscribe("plant/17/command", 1);
    let no_topics = json!({ "userName": "locked", "authRules": { "rules": [] } });
    Operator::login(&broker).credential("quarantine", &no_topics);
    let patterns = json!({ "pubAuthRulePatterns": [".*"], "subAuthRulePatterns": ["news/.*"] });
    let with_patterns = json!({ "userName": "legacy", "authRules": patterns });
    Operator::login(&broker).credential("from TBMQ", &with_patterns);
    console.run(&broker, "tasks", CLIENT);
    client.expect_disconnect(&[0x98]);
    assert_eq!(machine.recv_and_ack().payload(), "<b>stop</b>");
    let operator = Operator::login(&broker);
    operator.get("/api/retained-msg?topicName=plant/17/state").refused(404);
    Client::connect(&broker, &Connect::v5("p").user("pump").password("s3cret")).disconnect();
    let mut locked = Client::connect(&broker, &Connect::v5("l").user("locked"));
    assert_eq!(locked.publish("t", "m", 1), 0x87, "renaming a credential keeps its rules");
    let mut legacy = Client::connect(&broker, &Connect::v5("t").user("legacy"));
    assert_eq!(legacy.publish("t", "m", 1), 0x87, "the only publish pattern was removed");
    assert_eq!(["news/a", "t"].map(|topic| legacy.subscribe(topic, 1)), [1, 0x87]);
}

/// ADM-7, ADM-10: every page works for an administrator in light mode, and for a viewer on a phone
/// in dark mode. All names contain HTML, which is shown as text. axe-core checks labels and
/// contrast.
#[test]
#[ignore = "needs Chromium: use `tests/run`"]
fn every_page_works_for_administrators_and_viewers() {
    let console = Console::find();
    let files = tempfile::tempdir().unwrap();
    let broker =
        operator::setup_basic().env("INTEGRATIONS_FILES_PATH", files.path().display()).start();
    let operator = Operator::login(&broker);
    operator.credential(CLIENT, &json!({ "userName": CLIENT, "password": "right" }));
    let viewer = json!({ "username": "viewer", "password": PASSWORD, "role": "VIEWER" });
    operator.post("/api/admin", &viewer).ok();
    let block =
        json!({ "type": "CLIENT_ID", "value": format!("old {CLIENT}"), "description": CLIENT });
    operator.post("/api/blockedClient", &block).ok();
    let configuration =
        json!({ "topicFilters": ["jobs/#"], "clientConfiguration": { "folder": "jobs" } });
    let integration =
        json!({ "name": CLIENT, "type": "FILE", "enabled": true, "configuration": configuration });
    operator.post("/api/integration", &integration).ok();
    let connect = |password: &str| Connect::v5(CLIENT).user(CLIENT).password(password);
    refused(&broker, &connect("wrong"), 0x86);
    let mut client = Client::connect(&broker, &connect("right").persistent());
    client.publish(CLIENT, "nobody receives this", 1);
    client.retain(CLIENT, r#"{"html":"<img src=x>","serial":12345678901234567890}"#);
    client.subscribe(format!("$share/{CLIENT}/{CLIENT}"), 1);
    console.run(&broker, "pages", CLIENT);
}

/// On a new broker, an administrator empties a queue, connects a device with the command that the
/// console shows, and is warned before each change that disconnects clients.
#[test]
#[ignore = "needs Chromium: use `tests/run`"]
fn a_device_is_connected_and_changes_say_whom_they_disconnect() {
    let console = Console::find();
    let broker = operator::setup().allow_log("client rejected").start();
    let id = "pump\u{202e}3";
    let will = Will::new("pump/state", "gone").delay(600);
    let mut pump = Client::connect(&broker, &Connect::v5(id).persistent().will(will));
    pump.subscribe("pump/command", 1);
    let as_sender = Connect::v5("sender").persistent();
    let mut sender = Client::connect(&broker, &as_sender);
    sender.subscribe("devices/#", 1);
    (0..12).for_each(|number| _ = sender.publish("pump/command", format!("<b>{number}</b>"), 1));
    console.run(&broker, "devices", id);
    assert_eq!(broker.dropped("Queue emptied"), 12);
    // The console has turned passwords on.
    sender.expect_disconnect(&[0x87]);
    Operator::login(&broker).credential("sender", &json!({ "clientId": "sender" }));
    let mut sender = Client::connect(&broker, &as_sender);
    assert_eq!(sender.recv_and_ack().topic(), "devices/Bob's meter/hello");
}

#[test]
#[ignore = "needs Chromium: use `tests/run`"]
fn a_new_device_gets_the_tls_listener_and_repeated_refusals_get_one_row() {
    let (console, ca) = (Console::find(), Authority::new());
    let server = ca.server();
    let broker = operator::setup_basic()
        .env("LISTENER_SSL_ENABLED", true)
        .env("LISTENER_SSL_BIND_ADDRESS", "127.0.0.1")
        .env("LISTENER_SSL_BIND_PORT", free_port())
        .env("LISTENER_SSL_PEM_CERT", ca.write("any.pem", &server.pem).display())
        .env("LISTENER_SSL_PEM_KEY", ca.write("any.key", &server.key.serialize_pem()).display())
        .start();
    for _ in 0..3 {
        assert_eq!(answer(&broker, &Connect::v5("retrying")), 0x87);
    }
    console.run(&broker, "tls", "");
}

#[test]
#[ignore = "needs Chromium: use `tests/run`"]
fn the_first_login_replaces_the_generated_password() {
    let (console, mut broker) = (Console::find(), Broker::start());
    let generated = broker.admin_password();
    let earlier = Operator::login_as(&broker, "admin", &generated);
    console.run(&broker, "first-login", &generated);
    earlier.get("/api/auth/user").refused(401);
    broker.restart();
    let login = json!({ "username": "admin", "password": generated });
    Operator::anonymous(&broker).post("/api/auth/login", &login).refused(401);
    Operator::login(&broker);
}
