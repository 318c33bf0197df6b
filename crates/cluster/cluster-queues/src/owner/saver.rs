//! Writes payloads to the payload log, and deletes freed ones from it.
//!
//! A deletion need not wait for a checkpoint. A new owner first replays the whole queue log,
//! including the record that has freed the payload.

use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use sluice_cluster_services::{NewRecord, RecordNumber, write_all};
use tokio::time::{Instant, sleep, timeout};

use super::shared::{Owner, TICK};
use super::store::BATCH_KEYS;
use crate::codec::encode_message;

const RETRY_PAUSE: Duration = Duration::from_millis(100);

pub(super) async fn save_payloads(owner: &Owner) -> Infallible {
    loop {
        owner.until(|core| core.store.has_unsaved()).await;
        timeout(TICK, owner.until(|core| core.store.must_hurry())).await.ok();
        let started = Instant::now();
        loop {
            let due = owner.core.borrow().store.next_to_save(started);
            let Some(&(first, _)) = due.first() else { break };
            let records = due.iter();
            let records =
                records.map(|(id, new)| NewRecord::with_key(id.key(), encode_message(new)));
            let number = store(owner, records.collect()).await;
            owner.core.borrow().store.add_landmark(first, number);
            owner.core.change(|core| due.iter().for_each(|(id, _)| core.store.saved(*id)));
        }
    }
}

pub(super) async fn delete_payloads(owner: &Owner) -> Infallible {
    loop {
        owner.until(|core| core.store.has_stale_records()).await;
        let stale = owner.core.borrow().store.take_stale_records();
        // Notices that were made before the payloads were freed may still have to load them.
        sleep(TICK).await;
        for ids in stale.chunks(BATCH_KEYS) {
            let records = ids.iter().map(|id| NewRecord::with_key(id.key(), Bytes::new()));
            store(owner, records.collect()).await;
            owner.core.change(|core| core.store.deleted(ids));
        }
    }
}

/// A key has only one value, so repeats do no harm. A record that arrives after its deletion is
/// garbage, which the scanner removes.
///
/// Returns the number of the first record. There is at least one.
async fn store(owner: &Owner, records: Vec<NewRecord>) -> RecordNumber {
    loop {
        let writer = owner.logs().writer(owner.payload_log());
        match write_all(&*writer, records.iter().cloned()).await {
            Ok(first) => return first.unwrap_or_default(),
            Err(_) => sleep(RETRY_PAUSE).await,
        }
    }
}
