//! Reads random bytes as the journal, a table file and a manifest of the state database. The
//! readers must skip damage without a panic or an error. Use `data/state` as the corpus.

#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| sluice_storage_embedded::parse_as_state_files(data));
