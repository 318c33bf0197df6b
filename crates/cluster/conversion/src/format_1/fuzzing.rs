//! The entry point of the fuzz target `format_1`.

use sluice_storage::LogIncarnation;

use super::commit::Commit;
use super::entry::EntryDecoder;
use super::queue::OldState;
use super::record::OldRecord;

/// Passes the bytes to every decoder of data format 1. Returns how many have accepted them.
pub fn decode_as_format_1(bytes: &[u8]) -> usize {
    let as_record = |kind| {
        let Ok(record) = OldRecord::decode(&[1, kind, 0, 0, 0, 0, 0, 0, 0, 0], bytes) else {
            return false;
        };
        for view in record.content.batch().into_iter().flat_map(|batch| batch.views()) {
            assert!(view.bytes() <= bytes.len());
        }
        true
    };
    let entry = EntryDecoder::default().decode(1, bytes);
    let others = [
        entry.inspect(|entry| assert!(bytes.ends_with(entry.message.view().payload))).is_ok(),
        Commit::decode(bytes).inspect(|commit| drop(commit.routed())).is_ok(),
        OldState::of_list(bytes, b"", LogIncarnation::NONE).is_ok(),
        OldState::of_topic(bytes, b"").is_ok(),
    ];
    (0..=10).map(as_record).chain(others).filter(|is_accepted| *is_accepted).count()
}
