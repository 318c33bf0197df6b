//! The formats of chat services, against mocks of their documented rules, and a stored webhook.

use serde_json::{Value, json};
use sluice_harness::http_service::HttpService;
use sluice_harness::operator::{self, Operator, PASSWORD};
use sluice_harness::problem_watcher::Watcher;
use sluice_harness::support::{Client, Connect};

const WEBHOOK: &str = "/api/problems/webhook";
const TEST: &str = "/api/problems/webhook/test";

/// The text that a service shows literally. `None`: it refuses the body, or interprets the text.
fn shown(service: &str, body: &str) -> Option<String> {
    let body: Value = serde_json::from_str(body).ok()?;
    let code = |field: &str, max_chars| {
        let text = body[field].as_str().filter(|text| text.chars().count() <= max_chars)?;
        let text = text.strip_prefix("```\n")?.strip_suffix("\n```")?;
        (!text.contains(['`', '<'])).then(|| text.to_owned())
    };
    match service {
        "discord" if body["allowed_mentions"]["parse"] == json!([]) => code("content", 2000),
        "google-chat" if body.as_object()?.len() == 1 => code("text", 4096),
        // A custom workflow still finds the fields that it has always got.
        "teams" if body["type"] == "message" && body["event"].is_string() => {
            let attachment = &body["attachments"][0];
            let is_card = attachment["contentType"] == "application/vnd.microsoft.card.adaptive"
                && attachment["content"]["type"] == "AdaptiveCard"
                && attachment.to_string().len() < 28_000;
            let blocks = attachment["content"]["body"].as_array().filter(|_| is_card)?;
            let lines = blocks.iter().map(|block| block["inlines"][0]["text"].as_str());
            Some(lines.collect::<Option<Vec<_>>>()?.join("\n"))
        }
        _ => None,
    }
}

#[test]
fn each_chat_service_shows_client_ids_as_text() {
    for service in ["teams", "discord", "google-chat"] {
        let mock = HttpService::start(move |request| {
            (if shown(service, &request.body).is_some() { 200 } else { 400 }, String::new())
        });
        let file = tempfile::NamedTempFile::new().unwrap();
        let broker = operator::setup()
            .config_file(file.path())
            .env("PROBLEMS_WINDOW_S", 1)
            .env("MQTT_PERSISTENT_SESSION_DEVICE_PERSISTED_MESSAGES_LIMIT", 1)
            .start();
        let operator = Operator::login(&broker);
        let url = format!("http://127.0.0.1:{}/", mock.port());
        std::fs::write(&file, format!("problems.webhook: {{ url: '{url}', format: {service} }}"))
            .unwrap();
        operator.post("/api/reload", &json!({})).ok();
        operator.post(TEST, &json!({})).ok();
        operator.delete(WEBHOOK).refused(409);

        for number in 0..10 {
            let id = format!("```<users/all> @everyone [a](b) {number}{}", "x".repeat(220));
            let mut client = Client::connect(&broker, &Connect::v5(id).persistent());
            client.subscribe("t", 1);
            client.disconnect();
        }
        Client::connect(&broker, &Connect::v5("publisher")).publish("t", "m", 1);
        broker.eventually("the clients and the advice are shown", |_| {
            mock.requests().iter().any(|request| {
                let text = shown(service, &request.body).expect(&request.body);
                text.contains("@everyone [a](b)") && text.contains("persisted-messages.limit")
            })
        });
    }
}

#[test]
fn a_stored_webhook_is_secret_survives_a_crash_and_obeys_the_address_filter() {
    let watcher = Watcher::new();
    let mut broker = operator::setup().start();
    let put = |user: &Operator, body: Value| user.request("PUT", WEBHOOK, Some(&body.to_string()));
    let (operator, url) = (Operator::login(&broker), watcher.url());
    for invalid in [
        json!({}),
        json!({ "url": url.replace("http", "ftp") }),
        json!({ "url": format!("{url}\r\nHeader: 1") }),
        json!({ "url": url.clone() + &"x".repeat(2048) }),
        json!({ "url": url, "format": "fax" }),
    ] {
        let response = put(&operator, invalid);
        assert!(!response.text.contains("hidden"), "{}", response.text);
        response.refused(400);
    }
    let account = json!({ "username": "viewer", "password": PASSWORD, "role": "VIEWER" });
    operator.post("/api/admin", &account).ok();
    put(&Operator::login_as(&broker, "viewer", PASSWORD), json!({ "url": url })).refused(403);

    put(&operator, json!({ "url": url })).ok();
    put(&operator, json!({ "minSeverity": "critical" })).ok();
    operator.post(TEST, &json!({})).ok();
    broker.eventually("it is audited", |_| {
        operator.get("/api/audit-log").text.contains("webhook set")
    });
    let pages = [WEBHOOK, "/api/audit-log", "/api/settings"].map(|path| operator.get(path).text);
    assert!(!(pages.concat() + &broker.log()).contains("key=hidden"));

    broker.change_setting("INTEGRATIONS_ALLOW_LOCAL_NETWORK_HOSTS", false);
    broker.kill_and_restart();
    let operator = Operator::login(&broker);
    assert_eq!(operator.get(WEBHOOK).ok()["minSeverity"], "critical");
    operator.post(TEST, &json!({})).refused(409);
    assert_eq!(watcher.bodies().iter().filter(|body| body["event"] == "test").count(), 1);
    operator.delete(WEBHOOK).ok();
    assert_eq!(operator.get("/api/problems").ok()["hasWebhook"], false);
}
