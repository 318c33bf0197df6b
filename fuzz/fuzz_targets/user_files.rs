//! Reads arbitrary bytes as a text file, as PEM, as YAML and as CSV.

#![no_main]

use sluice_user_files::{csv, parse_pem, read_text_from};

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    let Ok(text) = read_text_from(bytes) else { return };
    assert!(!text.contains(['\r', '\0']));
    let _sections = parse_pem(&text);
    let _document = sluice_settings::parse_yaml(&text);
    for (_, fields) in text.lines().filter_map(csv::detect_fields) {
        let quote = |field: &String| format!("\"{}\"", field.replace('"', "\"\""));
        let line = fields.iter().map(quote).collect::<Vec<_>>().join(",");
        assert_eq!(csv::split_fields(&line, ','), Some(fields));
    }
});
