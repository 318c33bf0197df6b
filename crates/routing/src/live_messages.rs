//! Lets administrators watch messages as the dispatcher routes them.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::{Mutex, MutexGuard};
use sluice_mqtt::TopicFilter;
use sluice_storage::{Batch, MessageRef};
use tokio::sync::mpsc;

/// The maximum number of messages buffered per observer. Further messages are skipped and counted.
const MAX_BUFFERED_MESSAGES: usize = 100;

/// The administrators who are watching messages. While there are none, the cost per batch is one
/// atomic read.
#[derive(Debug, Default)]
pub struct LiveMessages {
    is_observed: AtomicBool,
    observers: Mutex<Vec<Arc<LiveObserver>>>,
}

#[derive(Debug)]
pub(super) struct LiveObserver {
    filter: TopicFilter,
    /// If set, only messages from the client with this ID are shown.
    publisher: Option<String>,
    messages: mpsc::Sender<MessageRef>,
    skipped: AtomicU64,
}

/// Receives the messages that match a topic filter. Drop it to stop watching.
#[derive(Debug)]
pub struct LiveSubscription {
    observer: Arc<LiveObserver>,
    messages: mpsc::Receiver<MessageRef>,
}

impl LiveMessages {
    pub fn subscribe(&self, filter: TopicFilter, publisher: Option<String>) -> LiveSubscription {
        let (sender, messages) = mpsc::channel(MAX_BUFFERED_MESSAGES);
        let skipped = AtomicU64::new(0);
        let observer = Arc::new(LiveObserver { filter, publisher, messages: sender, skipped });
        self.observers.lock().push(Arc::clone(&observer));
        self.is_observed.store(true, Ordering::Release);
        LiveSubscription { observer, messages }
    }

    /// Locks the list of observers, unless nobody is watching. The dispatcher does this once per
    /// batch, because a lock per message is too slow for a million messages per second.
    pub(super) fn observers(&self) -> Option<MutexGuard<'_, Vec<Arc<LiveObserver>>>> {
        if !self.is_observed.load(Ordering::Acquire) {
            return None;
        }
        let mut observers = self.observers.lock();
        observers.retain(|observer| !observer.messages.is_closed());
        self.is_observed.store(!observers.is_empty(), Ordering::Release);
        Some(observers)
    }
}

impl LiveObserver {
    /// Passes a matching message to the observer without waiting. The buffer of an observer of `#`
    /// is usually full, so that case is checked first.
    pub(super) fn offer(&self, batch: &Arc<Batch>, index: usize) {
        let wants_all = self.publisher.is_none() && self.filter.as_str() == "#";
        if wants_all && self.messages.capacity() == 0 {
            self.skipped.fetch_add(1, Ordering::Relaxed);
            return;
        }
        let publisher = batch.publisher().client_id.as_str();
        let is_wanted = self.publisher.as_deref().is_none_or(|wanted| wanted == publisher)
            && sluice_mqtt::matches(self.filter.as_str(), batch.view(index).topic);
        if !is_wanted {
            return;
        }
        match self.messages.try_reserve() {
            Ok(permit) => permit.send(MessageRef::new(Arc::clone(batch), index)),
            Err(_) => _ = self.skipped.fetch_add(1, Ordering::Relaxed),
        }
    }
}

impl LiveSubscription {
    /// Waits for the next message. Cancel safe: yes.
    pub async fn next(&mut self) -> Option<MessageRef> {
        self.messages.recv().await
    }

    /// Returns how many messages were skipped because of a full buffer since the last call.
    pub fn take_skipped(&self) -> u64 {
        self.observer.skipped.swap(0, Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use sluice_mqtt::{ClientId, QoS};
    use sluice_storage::{BatchBuilder, Kind, MessageView, Publisher};

    use super::*;

    /// ADM-9.
    #[tokio::test]
    async fn messages_beyond_the_limit_are_counted() {
        let publisher = Publisher { client_id: ClientId::new("p"), incarnation: 1, epoch: 1 };
        let mut builder = BatchBuilder::new(Arc::new(publisher), 1);
        for topic in ["a", "b"] {
            builder.push(&MessageView {
                kind: Kind::Publish,
                qos: QoS::AtMostOnce,
                retain: false,
                packet_id: None,
                expiry_s: None,
                topic,
                properties: &[],
                payload: b"m",
            });
        }
        let batch = builder.finish();
        let live = LiveMessages::default();
        let offer = || {
            let observers = live.observers()?;
            (0..2).for_each(|index| observers.iter().for_each(|each| each.offer(&batch, index)));
            Some(observers.len())
        };
        assert_eq!(offer(), None);
        let subscribe = |filter: &str, publisher: Option<&str>| {
            let filter = TopicFilter::new(filter).expect("a valid filter");
            live.subscribe(filter, publisher.map(str::to_owned))
        };
        let (all, one) = (subscribe("#", None), subscribe("b", Some("p")));
        let mut other = subscribe("#", Some("other"));
        (0..MAX_BUFFERED_MESSAGES).for_each(|_| assert_eq!(offer(), Some(3)));
        assert_eq!(all.take_skipped(), MAX_BUFFERED_MESSAGES as u64);
        assert_eq!((one.take_skipped(), other.take_skipped()), (0, 0));
        assert!(other.messages.try_recv().is_err());
        drop((all, other));
        assert_eq!(offer(), Some(1));
        assert_eq!(one.take_skipped(), 1);
        drop(one);
        assert_eq!((offer(), offer()), (Some(0), None));
    }
}
