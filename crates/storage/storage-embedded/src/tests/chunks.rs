//! Tests `Chunks`, the encoded entries of a queue, with random operations.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use proptest::prelude::{any, prop, prop_assert, prop_assert_eq, proptest};
use sluice_mqtt::{Delivery, QoS};
use sluice_storage::{GroupId, LogOffset, SeqSet};

use crate::chunks::entry::{ChunkEntry, MessageLocation};
use crate::chunks::{Chunks, PageSources, visit_chunk};

/// An entry whose fields vary with `seq`, so that the entries cover every encoding.
fn entry(seq: u64) -> ChunkEntry {
    let location = match seq % 50 {
        0 => MessageLocation::Inline(Bytes::from(vec![seq as u8; 40])),
        _ => MessageLocation::Pointer { offset: LogOffset::new(seq * 1000), index: seq as u32 % 7 },
    };
    let qos = if seq.is_multiple_of(3) { QoS::ExactlyOnce } else { QoS::AtLeastOnce };
    ChunkEntry {
        original: None,
        location,
        delivery: Delivery { qos, retain: seq.is_multiple_of(11) },
        subscription_ids: subscription_ids(seq),
        expires_at_ms: (!seq.is_multiple_of(5)).then_some(1_000_000 - seq),
        group: (seq.is_multiple_of(13)).then_some(GroupId::new(u64::MAX - seq)),
    }
}

fn subscription_ids(seq: u64) -> Arc<[u32]> {
    let ids: Vec<u32> = (0..seq % 17 / 8).map(|id| id as u32 * 1000).collect();
    ids.into()
}

proptest! {
    /// DEV-8: after any sequence of additions, acknowledgements and successful or failed
    /// checkpoints, every unacknowledged entry is found unchanged. Once all entries are removed, no
    /// chunk remains stored.
    #[test]
    fn entries_are_found_as_they_were_added(
        steps in prop::collection::vec((0_u8..6, 1_u64..200, any::<bool>()), 1..20)
    ) {
        let (mut chunks, mut unacked) = (Chunks::default(), SeqSet::default());
        let (mut stored, mut next) = (BTreeMap::<u64, Vec<u8>>::new(), 1_u64);
        for (step, count, succeeds) in steps {
            match step {
                // Add entries.
                0..3 => {
                    // Entries that were already acknowledged leave a gap.
                    next += count % 4;
                    unacked.extend(next, count);
                    for seq in next..next + count {
                        chunks.push(seq, &entry(seq));
                    }
                    next += count;
                    chunks.extend_to(next);
                }
                // Acknowledge the oldest entries.
                3 => {
                    let gone: Vec<u64> = unacked.above(0).take(count as usize).collect();
                    gone.into_iter().for_each(|seq| assert!(unacked.remove(seq)));
                    chunks.drop_below(unacked.first().unwrap_or(next));
                }
                // Write a checkpoint.
                _ => {
                    let mut batch = Vec::new();
                    let mut put = |first, record| batch.push((first, record));
                    let deletes = chunks.write_unstored(&unacked, &mut put);
                    if succeeds {
                        deletes.iter().for_each(|chunk| drop(stored.remove(&chunk.first)));
                        stored.extend(batch);
                    }
                    chunks.finish_write(succeeds, deletes);
                }
            }
            let (Some(first), Some(last)) = (unacked.first(), unacked.above(0).last()) else {
                continue;
            };
            let PageSources { in_memory, stored: keys } = chunks.sources(first, last);
            let mut found = BTreeMap::new();
            let mut visit = |seq, entry| {
                found.insert(seq, entry);
                Ok(true)
            };
            if let Some((from, to)) = keys {
                for (first, record) in stored.range(from..=to) {
                    visit_chunk(*first, record, &mut visit).expect("reads");
                }
            }
            for (first, record) in &in_memory {
                visit_chunk(*first, record, &mut visit).expect("reads");
            }
            for seq in unacked.above(0) {
                prop_assert_eq!(found.get(&seq), Some(&entry(seq)));
            }
        }
        chunks.drop_below(next);
        let deletes = chunks.write_unstored(&SeqSet::default(), &mut |_, _| ());
        deletes.iter().for_each(|chunk| drop(stored.remove(&chunk.first)));
        prop_assert!(stored.is_empty() && chunks.unstored_bytes() == 0);
    }
}
