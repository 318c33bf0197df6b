//! Reads random bytes as each kind of data that a cluster of data format 1 has in Kafka and Redis.
//! The decoders must not panic or run out of memory.

#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| {
    sluice_conversion::decode_as_format_1(data);
});
