//! Waits for routing, and proves without a timer that no further message comes.

use std::assert_matches;
use std::time::{Duration, Instant};

use serde_json::json;

use super::broker::Broker;
use super::client::Client;
use super::parse::Packet;
use crate::operator::Operator;

/// Filters that begin with a wildcard do not match this topic.
const MARKER: &str = "$marker";

impl Broker {
    /// Waits until all messages that were acknowledged before the call are routed. In a cluster,
    /// this covers all nodes: the copies are then in the logs of their queues, and every partition
    /// has kept its node during the wait.
    ///
    /// It logs in as the administrator. The lag metrics would not do, because they are samples.
    #[track_caller]
    pub fn settle(&self) {
        let operator = Operator::login_as(self, "admin", &self.admin_password());
        if !self.is_cluster_node() {
            // This request waits for routing, but gives up silently after two seconds.
            return self.eventually("routing has caught up", |_| {
                let start = Instant::now();
                operator.get("/api/retained-msg?topicName=none").refused(404);
                start.elapsed() < Duration::from_secs(1)
            });
        }
        // A request for a new tenant waits for all dispatchers. It is then refused, because there
        // is a delayed message under the tenant's name.
        self.delayed_marker.call_once(|| {
            let message = json!({ "topic": "$delayed/86400/settle/marker" });
            let response = operator.post("/api/mqtt/publish", &message);
            assert_matches!(response.status, 200 | 202, "{}", response.text);
        });
        let workers = || -> Option<Vec<String>> {
            let partitions = operator.get("/api/partitions").ok();
            partitions.as_array()?.iter().map(|it| Some(it["nodeId"].as_str()?.into())).collect()
        };
        self.eventually("routing has caught up, and the partitions are stable", |_| {
            let Some(before) = workers().filter(|nodes| !nodes.is_empty()) else { return false };
            let response = operator.post("/api/tenants", &json!({ "name": "settle" }));
            let is_routed = response.status == 409 && response.text.contains("delayed messages");
            assert!(is_routed || response.status == 503, "{}", response.text);
            is_routed && workers() == Some(before)
        });
    }
}

impl Client {
    /// Fails if the messages that were acknowledged so far, or this client's subscriptions, cause
    /// any further packet. After [`Broker::settle`], the client sends itself two markers: a retained
    /// one, which follows all other retained messages, and a live one, which follows its queue.
    ///
    /// The client needs credit, and access to the topic `$marker`. A crash may repeat the markers.
    /// Use [`Self::expect_silence`] for Wills, timers, and messages that move within a shared group.
    #[track_caller]
    pub fn expect_no_more(&mut self, broker: &Broker) {
        assert!(self.retain(MARKER, "retained") < 0x80, "the marker was refused");
        broker.settle();
        assert_eq!(self.subscribe(MARKER, 1), 1, "the subscription to the marker");
        self.expect_marker("retained");
        self.retain(MARKER, "");
        self.expect_marker("");
        self.unsubscribe(&[MARKER.as_bytes()]);
        self.expect_silence(Duration::ZERO);
    }

    #[track_caller]
    fn expect_marker(&mut self, payload: &str) {
        match self.recv() {
            Packet::Publish(marker) if marker.topic() == MARKER && marker.payload() == payload => {
                self.acknowledge(&marker);
            }
            other => panic!("expected no more packets, got {other:?}"),
        }
    }
}
