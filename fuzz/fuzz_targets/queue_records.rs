//! Reads random bytes as the record of a queue and as a queue entry, in record version 1. The
//! readers must not panic or run out of memory, and the conversion must keep what they have read.

#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| sluice_storage_embedded::convert_as_version_1(data));
