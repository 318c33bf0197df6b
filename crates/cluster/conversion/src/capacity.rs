//! Estimates the size of the converted queues. Their owners drop messages when memory is short, so
//! a conversion must not begin unless everything fits.

use std::collections::{HashMap, HashSet};

use sluice_cluster_queues::Settings;
use sluice_cluster_services::Layout;
use sluice_storage::{MessageRef, QueueKey, StorageError};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// What queue owners count for their index.
const INDEX_BYTES_PER_PAYLOAD: u64 = 96;
const INDEX_BYTES_PER_ENTRY: u64 = 48;

pub(crate) struct Demand {
    layout: Layout,
    /// A hash of each payload with its partition.
    payloads: HashSet<u64>,
    entries: u64,
    device_bytes: HashMap<QueueKey, u64>,
}

impl Demand {
    pub(crate) fn new(layout: Layout) -> Self {
        let (payloads, device_bytes) = Default::default();
        Self { layout, payloads, entries: 0, device_bytes }
    }

    pub(crate) fn add(&mut self, queue: &QueueKey, message: &MessageRef) {
        let [header, body] = message.batch().encoded_parts(message.index()..message.index() + 1);
        let partition = self.layout.queue_log(queue).partition.into();
        self.payloads.insert(xxh3_64_with_seed(body, xxh3_64_with_seed(header, partition)));
        self.entries += 1;
        // A group keeps its converted messages above its limit.
        if queue.client().is_some() {
            *self.device_bytes.entry(queue.clone()).or_default() += message.view().bytes() as u64;
        }
    }

    /// The first node that starts owns all partitions.
    pub(crate) fn check(&self, settings: &Settings) -> Result<(), StorageError> {
        let refuse = |problem| {
            Err(StorageError::Rejected(format!(
                "the conversion would drop messages, so nothing was converted: {problem}, or let \
                 the previous release deliver more of them"
            )))
        };
        let largest = self.device_bytes.iter().max_by_key(|(_, bytes)| **bytes);
        if let Some((queue, bytes)) = largest.filter(|(_, bytes)| **bytes > settings.limits.bytes) {
            return refuse(format!(
                "{bytes} bytes are queued for {queue}; raise \
                 MQTT_PERSISTENT_SESSION_DEVICE_PERSISTED_MESSAGES_LIMIT_BYTES"
            ));
        }
        let index = self.payloads.len() as u64 * INDEX_BYTES_PER_PAYLOAD
            + self.entries * INDEX_BYTES_PER_ENTRY;
        if index > settings.index_bytes {
            return refuse(format!(
                "their index needs {index} bytes, but may use only {}, a quarter of a node's \
                 memory; give the nodes more memory",
                settings.index_bytes
            ));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use sluice_mqtt::ClientId;
    use sluice_storage_testing::contract::batch_of;

    use super::*;

    /// Checks 100 queues with 1000 bytes each.
    fn refusal(is_broadcast: bool, settings: &Settings) -> String {
        let mut demand = Demand::new(Layout { publish: 1, queue: 2 });
        for number in 0..100 {
            let payload = format!("{:1000}", if is_broadcast { 0 } else { number });
            let message = MessageRef::new(batch_of("p", &[&payload], None), 0);
            demand.add(&QueueKey::Device(ClientId::new(&number.to_string())), &message);
        }
        let checked = demand.check(settings);
        checked.err().map(|error| error.to_string()).unwrap_or_default()
    }

    #[test]
    fn a_refusal_names_what_to_raise() {
        let mut settings = Settings::default();
        assert_eq!(refusal(false, &settings), "");
        settings.index_bytes = 10_000;
        assert!(refusal(false, &settings).contains("more memory"));
        assert_eq!(refusal(true, &settings), "", "a broadcast is stored once");
        settings.limits.bytes = 999;
        assert!(refusal(true, &settings).contains("LIMIT_BYTES"));
    }
}
