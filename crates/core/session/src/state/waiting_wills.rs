//! The Wills that wait after a single node has restarted. A message on the topic of such a Will must
//! follow it (WIL-11), so its publisher ends the wait.

use std::collections::HashMap;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use sluice_mqtt::ClientId;
use sluice_storage::BoxFuture;

/// Appends the Will of a client, unless it has been published or cancelled.
type PublishWill = Box<dyn Fn(ClientId) -> BoxFuture<'static, ()> + Send + Sync>;

/// It is filled before clients can connect, and only shrinks afterwards.
#[derive(Default)]
pub(crate) struct WaitingWills {
    has_any: AtomicBool,
    by_topic: Mutex<HashMap<Box<str>, Vec<ClientId>, ahash::RandomState>>,
    publish: OnceLock<PublishWill>,
}

impl WaitingWills {
    pub(crate) fn publish_with(&self, publish: PublishWill) {
        self.publish.get_or_init(|| publish);
    }

    pub(crate) fn add(&self, topic: &str, client_id: &ClientId) {
        self.by_topic.lock().entry(topic.into()).or_default().push(client_id.clone());
        self.has_any.store(true, Ordering::Release);
    }

    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        !self.has_any.load(Ordering::Acquire)
    }

    #[inline]
    pub(crate) fn contains(&self, topic: &str) -> bool {
        !self.is_empty() && self.by_topic.lock().contains_key(topic)
    }

    /// Returns when all Wills on the topic are appended or cancelled. Cancel safe: yes.
    pub(crate) async fn publish_on(&self, topic: &str) {
        let mut published = None;
        while let Some(client_id) = self.next(topic, published.as_ref()) {
            if let Some(publish) = self.publish.get() {
                publish(client_id.clone()).await;
            }
            published = Some(client_id);
            tokio::task::coop::consume_budget().await;
        }
    }

    pub(crate) async fn publish_all(&self) {
        let topics = Vec::from_iter(self.by_topic.lock().keys().cloned());
        for topic in topics {
            self.publish_on(&topic).await;
        }
    }

    /// A client stays in the list until its Will is appended, so that other publishers wait too.
    fn next(&self, topic: &str, published: Option<&ClientId>) -> Option<ClientId> {
        let mut by_topic = (!self.is_empty()).then(|| self.by_topic.lock())?;
        let clients = by_topic.get_mut(topic)?;
        clients.pop_if(|last| Some(&*last) == published);
        if let Some(next) = clients.last() {
            return Some(next.clone());
        }
        by_topic.remove(topic);
        if by_topic.is_empty() {
            by_topic.shrink_to_fit();
            self.has_any.store(false, Ordering::Release);
        }
        None
    }
}
