//! Reads decoded payloads from the history, and from an integration.

use serde_json::{Value, json};

use crate::http_service::HttpService;
use crate::operator::Operator;
use crate::scenarios::browse::column;
use crate::support::Broker;

/// The field `decoded` of all messages that a search finds.
pub fn decoded(operator: &Operator, query: &str) -> Vec<Value> {
    let (mut found, mut cursor) = (Vec::new(), String::new());
    loop {
        let page = operator.get(&format!("/api/messages?{query}{cursor}")).ok();
        found.extend(column(&page, "decoded"));
        let Some(next) = page["nextCursor"].as_str() else { return found };
        cursor = format!("&cursor={next}");
    }
}

/// An HTTP integration, which starts paused.
pub struct Hook {
    service: HttpService,
    pub path: String,
}

impl Hook {
    pub fn new(operator: &Operator, filter: &str, condition: &str, mut fields: Value) -> Self {
        let service = HttpService::start(|_| (200, String::new()));
        let url = format!("http://127.0.0.1:{}/", service.port());
        fields["id"] = "id".into();
        let configuration = json!({
            "topicFilters": [filter], "condition": condition, "fields": fields,
            "clientConfiguration": { "restEndpointUrl": url },
        });
        let body = json!({ "name": filter, "type": "HTTP", "enabled": false, "configuration": configuration });
        let saved = operator.post("/api/integration", &body).ok();
        Self { service, path: format!("/api/integration/{}", saved["id"].as_str().unwrap()) }
    }

    pub fn post(&self, broker: &Broker, action: &str) {
        Operator::login(broker).post(&format!("{}/{action}", self.path), &json!({})).ok();
    }

    /// Waits for this many messages. One that is sent again must be the same.
    pub fn received(&self, broker: &Broker, count: usize) -> Vec<Value> {
        let mut all: Vec<Value> = Vec::new();
        broker.eventually("the integration sends its messages", |_| {
            for request in self.service.requests().iter().filter(|it| !it.body.is_empty()) {
                let body: Value = serde_json::from_str(&request.body).unwrap();
                match all.iter().find(|known| known["id"] == body["id"]) {
                    Some(known) => assert_eq!(*known, body),
                    None => all.push(body),
                }
            }
            all.len() >= count
        });
        all
    }
}
