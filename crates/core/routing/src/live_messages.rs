//! Lets administrators watch messages as the dispatcher routes them.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::{Mutex, MutexGuard};
use sluice_mqtt::TopicFilter;
use sluice_storage::{Batch, BatchBuilder, MessageKind, MessageRef, MessageView};
use tokio::sync::{Notify, mpsc};

/// The maximum number of messages buffered per observer. Further messages are skipped and counted.
const MAX_BUFFERED_MESSAGES: usize = 100;
/// Payloads are truncated to this size.
const MAX_PAYLOAD_BYTES: usize = 16 << 10;
/// If the properties of a message are larger than this, they are left out.
const MAX_PROPERTIES_BYTES: usize = 64 << 10;

/// A copy of a routed message. Its size is limited, because an observer may not read it for a long
/// time. A reference would keep the whole batch in memory.
#[derive(Debug)]
pub struct LiveMessage {
    pub truncated: MessageRef,
    /// The size of the original payload.
    pub payload_bytes: usize,
}

impl LiveMessage {
    fn copy_of(batch: &Batch, index: usize) -> Self {
        let view = batch.view(index);
        let payload_bytes = view.payload.len();
        let payload = &view.payload[..payload_bytes.min(MAX_PAYLOAD_BYTES)];
        let properties: &[u8] =
            if view.properties.len() > MAX_PROPERTIES_BYTES { &[] } else { view.properties };
        let mut copy = BatchBuilder::new(Arc::clone(batch.publisher()), batch.received_at_ms());
        copy.push(&MessageView { properties, payload, ..view });
        Self { truncated: MessageRef::new(copy.finish(), 0), payload_bytes }
    }
}

/// The administrators who are watching messages. While there are none, the cost per batch is one
/// atomic read.
#[derive(Debug, Default)]
pub struct LiveMessages {
    is_observed: AtomicBool,
    observers: Mutex<Vec<Arc<LiveObserver>>>,
    subscribed: Notify,
}

#[derive(Debug)]
pub(crate) struct LiveObserver {
    filter: TopicFilter,
    /// If set, only messages from the client with this ID are shown.
    publisher: Option<String>,
    messages: mpsc::Sender<LiveMessage>,
    skipped: AtomicU64,
}

/// Receives the messages that match a topic filter. Drop it to stop watching.
#[derive(Debug)]
pub struct LiveSubscription {
    observer: Arc<LiveObserver>,
    messages: mpsc::Receiver<LiveMessage>,
}

impl LiveMessages {
    pub fn subscribe(&self, filter: TopicFilter, publisher: Option<String>) -> LiveSubscription {
        let (sender, messages) = mpsc::channel(MAX_BUFFERED_MESSAGES);
        let skipped = AtomicU64::new(0);
        let observer = Arc::new(LiveObserver { filter, publisher, messages: sender, skipped });
        self.observers.lock().push(Arc::clone(&observer));
        self.is_observed.store(true, Ordering::Release);
        self.subscribed.notify_one();
        LiveSubscription { observer, messages }
    }

    pub fn is_observed(&self) -> bool {
        self.observers().is_some_and(|observers| !observers.is_empty())
    }

    /// Waits until somebody watches. Only one task may wait. Cancel safe: yes.
    pub async fn observed(&self) {
        while !self.is_observed() {
            self.subscribed.notified().await;
        }
    }

    /// Shows all messages of a batch.
    pub fn offer(&self, batch: &Batch) {
        let Some(observers) = self.observers() else { return };
        for index in (0..batch.len()).filter(|&index| batch.kind(index) != MessageKind::Release) {
            observers.iter().for_each(|observer| observer.offer(batch, index));
        }
    }

    /// Locks the list of observers, unless nobody is watching. The dispatcher does this once per
    /// batch, because a lock per message is too slow for a million messages per second.
    pub(crate) fn observers(&self) -> Option<MutexGuard<'_, Vec<Arc<LiveObserver>>>> {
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
    pub(crate) fn offer(&self, batch: &Batch, index: usize) {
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
            Ok(permit) => permit.send(LiveMessage::copy_of(batch, index)),
            Err(_) => _ = self.skipped.fetch_add(1, Ordering::Relaxed),
        }
    }
}

impl LiveSubscription {
    /// Waits for the next message. Cancel safe: yes.
    pub async fn next(&mut self) -> Option<LiveMessage> {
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
    use sluice_storage::{Epoch, MessageKind, Publisher};
    use sluice_storage_testing::contract::batch_of;

    use super::*;
    use crate::test_support::FIRST;

    /// INV-5: the buffer's limit counts messages, so they must not keep their batches in memory.
    #[test]
    fn a_buffered_message_does_not_keep_its_batch() {
        let live = LiveMessages::default();
        let filter = TopicFilter::new("#").expect("a valid filter");
        let mut subscription = live.subscribe(filter, None);
        let large = "x".repeat(1 << 20);
        let batch = batch_of("p", &["small", large.as_str()], None);
        (0..2).for_each(|index| subscription.observer.offer(&batch, index));
        assert_eq!(Arc::strong_count(&batch), 1);
        for sizes in [(5, 5), (MAX_PAYLOAD_BYTES, large.len())] {
            let copy = subscription.messages.try_recv().expect("a buffered message");
            assert_eq!((copy.truncated.view().payload.len(), copy.payload_bytes), sizes);
        }
    }

    /// ADM-9.
    #[tokio::test]
    async fn messages_beyond_the_limit_are_counted() {
        let publisher =
            Publisher { client_id: ClientId::new("p"), incarnation: FIRST, epoch: Epoch::new(1) };
        let mut builder = BatchBuilder::new(Arc::new(publisher), 1);
        for topic in ["a", "b"] {
            builder.push(&MessageView {
                kind: MessageKind::Publish,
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
            (0..2).for_each(|index| {
                observers.iter().for_each(|observer| observer.offer(&batch, index))
            });
            Some(observers.len())
        };
        assert_eq!(offer(), None);
        let subscribe = |filter: &str, publisher: Option<&str>| {
            let filter = TopicFilter::new(filter).expect("a valid filter");
            live.subscribe(filter, publisher.map(str::to_owned))
        };
        let (unfiltered, filtered) = (subscribe("#", None), subscribe("b", Some("p")));
        let mut other = subscribe("#", Some("other"));
        (0..MAX_BUFFERED_MESSAGES).for_each(|_| assert_eq!(offer(), Some(3)));
        assert_eq!(unfiltered.take_skipped(), MAX_BUFFERED_MESSAGES as u64);
        assert_eq!((filtered.take_skipped(), other.take_skipped()), (0, 0));
        assert!(other.messages.try_recv().is_err());
        drop((unfiltered, other));
        assert_eq!(offer(), Some(1));
        assert_eq!(filtered.take_skipped(), 1);
        drop(filtered);
        assert_eq!((offer(), offer()), (Some(0), None));
    }
}
