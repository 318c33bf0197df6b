//! Compressed Sparkplug B payloads.

use std::io::Read;

use flate2::Compression;
use flate2::read::{DeflateEncoder, GzEncoder, ZlibEncoder};
use serde_json::json;
use sluice_harness::operator::{self, Operator};
use sluice_harness::scenarios::payloads::{Hook, decoded};
use sluice_harness::support::{Client, Connect};

use super::limits::field;

fn compressed(algorithm: &str, mut encoder: impl Read) -> Vec<u8> {
    let mut body = Vec::new();
    encoder.read_to_end(&mut body).unwrap();
    let metric = [field(1, b"algorithm"), vec![0x20, 12], field(15, algorithm.as_bytes())];
    let metric = if algorithm.is_empty() { Vec::new() } else { field(2, &metric.concat()) };
    [metric, field(4, b"SPBV1.0_COMPRESSED"), field(5, &body)].concat()
}

fn gzip(plain: &[u8]) -> Vec<u8> {
    compressed("GZIP", GzEncoder::new(plain, Compression::fast()))
}

#[test]
fn births_and_data_are_expanded_within_a_limit() {
    let broker = operator::setup().start();
    let admin = Operator::login(&broker);
    let hook =
        Hook::new(&admin, "spBv1.0/g/+/e", "true", json!({ "level": "payload.values.Level" }));
    hook.post(&broker, "resume");
    let mut edge = Client::connect(&broker, &Connect::v5("edge"));
    // An Int32 with the alias 1 and the value 42.
    let birth = field(2, &[field(1, b"Level"), vec![0x10, 1, 0x20, 3, 0x50, 42]].concat());
    edge.publish("spBv1.0/g/NBIRTH/e", gzip(&birth), 1);
    let (data, level) = (&field(2, &[0x10, 1, 0x50, 42])[..], Compression::fast());
    let valid = [
        data.to_vec(),
        gzip(data),
        compressed("deflate", ZlibEncoder::new(data, level)),
        compressed("", ZlibEncoder::new(data, level)),
        compressed("DEFLATE", DeflateEncoder::new(data, level)),
    ];
    for payload in &valid {
        edge.publish("spBv1.0/g/NDATA/e", payload, 1);
    }
    assert!(hook.received(&broker, 6).iter().all(|sent| sent["level"] == 42));
    let shown = decoded(&admin, "topicFilter=spBv1.0/g/%2B/e");
    assert_eq!(shown.iter().filter(|it| it["json"]["values"] == json!({ "Level": 42 })).count(), 6);

    let invalid = [
        (gzip(&vec![0; 20 << 20]), "larger than 1048576 bytes"),
        (compressed("GZIP", data), "cannot expand"),
        (compressed("LZ4", data), "unknown compression"),
    ];
    for (number, (payload, reason)) in invalid.into_iter().enumerate() {
        let topic = format!("spBv1.0/g/NDATA/{number}");
        edge.publish(&topic, payload, 1);
        let shown = decoded(&admin, &format!("topicFilter={topic}&maxPayloadBytes=1000")).remove(0);
        assert!(shown.to_string().contains(reason), "{shown}");
    }
}
