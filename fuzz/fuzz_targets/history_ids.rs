//! Parses the cursors and message IDs of the history, which arrive in URLs. What is accepted must
//! survive a round trip.

#![no_main]

use libfuzzer_sys::fuzz_target;
use sluice_history::browse::SearchCursor;
use sluice_storage::{Cursor, SourceId};

fuzz_target!(|text: &str| {
    if let Ok(cursor) = text.parse::<Cursor>() {
        assert_eq!(cursor.to_string().parse(), Ok(cursor));
    }
    if let Ok(cursor) = text.parse::<SearchCursor>() {
        assert!((0.0..=1.0).contains(&cursor.progress()));
        assert_eq!(cursor.to_string().parse(), Ok(cursor));
    }
    if let Ok(id) = text.parse::<SourceId>() {
        assert_eq!(id.to_string().parse(), Ok(id));
    }
});
