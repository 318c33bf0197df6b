//! Deletes a test's topics from the shared Kafka, because every partition makes it slower.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::pin::pin;
use std::task::{Context, Waker};
use std::time::Duration;

use rdkafka::ClientConfig;
use rdkafka::admin::{AdminClient, AdminOptions};
use rdkafka::client::DefaultClientContext;

const TIMEOUT: Duration = Duration::from_secs(10);

/// Deletes the topics with this prefix when the calling test ends.
pub(crate) fn delete_after_test(kafka: &'static str, prefix: &str) {
    thread_local!(static USED: RefCell<UsedTopics> = RefCell::default());
    // Each test has a thread with its name, even if it runs alone, and the process waits for that
    // thread. Other threads can end before the cluster does.
    if std::thread::current().name().is_some_and(|name| name.contains("::")) {
        USED.with_borrow_mut(|used| {
            used.kafka = kafka;
            used.prefixes.insert(prefix.to_owned());
        });
    }
}

#[derive(Default)]
struct UsedTopics {
    kafka: &'static str,
    prefixes: BTreeSet<String>,
}

impl Drop for UsedTopics {
    fn drop(&mut self) {
        let admin: AdminClient<DefaultClientContext> =
            ClientConfig::new().set("bootstrap.servers", self.kafka).create().unwrap();
        let Ok(metadata) = admin.inner().fetch_metadata(None, TIMEOUT) else { return };
        let is_used = |name: &&str| self.prefixes.iter().any(|prefix| name.contains(prefix));
        let names: Vec<_> = metadata.topics().iter().map(|it| it.name()).filter(is_used).collect();
        if names.is_empty() {
            return;
        }
        // The process may end next, so wait for the answer. An executor would need thread-local
        // variables, which may be gone by now.
        let options = AdminOptions::new().request_timeout(Some(TIMEOUT));
        let mut answer = pin!(admin.delete_topics(&names, &options));
        while answer.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending() {
            std::thread::sleep(Duration::from_millis(5));
        }
    }
}
