//! An HTTP service that collects the events of an integration.

use std::sync::Arc;

use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::http_service::HttpService;
use crate::operator::Operator;
use crate::support::Broker;

pub struct Sink {
    _service: HttpService,
    events: Arc<Mutex<Vec<Value>>>,
}

impl Sink {
    /// Creates an integration for these types, which are written without `CLIENT_`.
    pub fn new(broker: &Broker, types: &str) -> Self {
        let events = Arc::<Mutex<Vec<Value>>>::default();
        let received = Arc::clone(&events);
        let service = HttpService::start(move |request| {
            let lines = request.body.lines();
            received.lock().extend(lines.map(|line| serde_json::from_str::<Value>(line).unwrap()));
            (200, String::new())
        });
        let url = format!("http://127.0.0.1:{}/", service.port());
        let configuration = json!({
            "lifecycleEventTypes": Vec::from_iter(types.split(' ').map(|t| format!("CLIENT_{t}"))),
            "metadata": { "site": "a" },
            "clientConfiguration": { "restEndpointUrl": url, "requestFormat": "JSON_LINES" },
        });
        let integration = json!({ "name": "sink", "type": "HTTP", "configuration": configuration });
        Operator::login(broker).post("/api/integration", &integration).ok();
        Self { _service: service, events }
    }

    /// Waits until a client has `count` events, and returns all of them without `id`. Leaves out
    /// the repeats that a crash can cause.
    #[track_caller]
    pub fn events(&self, broker: &Broker, client_id: &str, count: usize) -> Vec<Value> {
        let mut found = Vec::new();
        broker.eventually(&format!("{client_id} has {count} events"), |_| {
            for event in self.events.lock().iter().filter(|event| event["clientId"] == client_id) {
                let mut event = event.clone();
                assert!(event.as_object_mut().unwrap().remove("id").is_some());
                if !found.contains(&event) {
                    found.push(event);
                }
            }
            found.len() >= count
        });
        found
    }

    /// `expected` has the type of each event, or the reason of a disconnect. Also checks that
    /// `sessionId` changes exactly at each connect.
    #[track_caller]
    pub fn expect(&self, broker: &Broker, client_id: &str, expected: &str) {
        let expected = Vec::from_iter(expected.split_whitespace());
        let events = self.events(broker, client_id, expected.len());
        let names = events.iter().map(|event| {
            let name = event.get("disconnectReason").unwrap_or(&event["eventType"]);
            name.as_str().unwrap().trim_start_matches("CLIENT_")
        });
        assert_eq!(Vec::from_iter(names), expected, "{events:#?}");
        for [previous, event] in events.array_windows() {
            let is_new = previous["sessionId"] != event["sessionId"];
            assert_eq!(is_new, event["eventType"] == "CLIENT_CONNECTED", "{previous:#} {event:#}");
        }
    }
}
