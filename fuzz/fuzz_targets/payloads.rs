//! Decodes a payload with a `.proto` file, and with a Sparkplug birth. Any result must be JSON.

#![no_main]

use libfuzzer_sys::fuzz_target;
use sluice_payloads::{Decoded, Definitions, Integers, Schema};

fuzz_target!(|input: (&str, &[u8], &[u8])| {
    let (text, birth, payload) = input;
    let schema = Schema::new([("a.proto".to_owned(), text.to_owned())].into());
    let types = schema.message_types().unwrap_or_default();
    let name = types.first().map_or("google.protobuf.Any", String::as_str);
    let sparkplug =
        Decoded::sparkplug(payload, Some(&Definitions::of_birth(birth).0), Integers::Strings);
    let protobuf = Decoded::protobuf(payload, &schema, name, Integers::Strings);
    for json in [sparkplug.json, protobuf.json].iter().flatten() {
        assert!(serde_json::from_str::<serde_json::Value>(json).is_ok(), "{json}");
    }
});
