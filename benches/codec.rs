//! Cost of one PUBLISH in the codec: find its length, decode it, and encode its header for a
//! subscriber. `cargo bench --bench codec`.

use std::hint::black_box;

use criterion::{Criterion, Throughput, criterion_group, criterion_main};
use sluice_mqtt::codec::{
    AckKind, ForwardedProperty, MAX_PACKET_SIZE, Peer, PublishHeader, decode, encode_ack,
    frame_length, put_forwarded_property,
};
use sluice_mqtt::{PacketId, ProtocolVersion, QoS, ReasonCode};

const PAYLOAD: [u8; 256] = [0x5a; 256];
const TOPIC: &str = "plant/7/line/3/device/0042/telemetry";

fn header(version: ProtocolVersion, properties: &[u8]) -> PublishHeader<'_> {
    PublishHeader {
        version,
        dup: false,
        qos: QoS::AtLeastOnce,
        retain: false,
        topic: TOPIC,
        packet_id: PacketId::new(7),
        alias: None,
        expiry_s: version.is_v5().then_some(3_600),
        subscription_ids: &[],
        properties,
        payload_len: PAYLOAD.len(),
    }
}

fn frame(version: ProtocolVersion, properties: &[u8]) -> Vec<u8> {
    let mut frame = Vec::new();
    header(version, properties).encode(&mut frame).expect("encodes");
    frame.extend_from_slice(&PAYLOAD);
    frame
}

fn user_properties() -> Vec<u8> {
    let mut blob = Vec::new();
    for property in [
        ForwardedProperty::PayloadIsText(false),
        ForwardedProperty::User("trace", "00f067aa0ba902b7"),
        ForwardedProperty::User("unit", "celsius"),
    ] {
        put_forwarded_property(&mut blob, property).expect("the property is not too long");
    }
    blob
}

fn publish(c: &mut Criterion) {
    let blob = user_properties();
    let cases = [
        ("v3.1.1", ProtocolVersion::V311, &[][..]),
        ("v5", ProtocolVersion::V5, &[][..]),
        ("v5 with properties", ProtocolVersion::V5, &blob[..]),
    ];
    let mut group = c.benchmark_group("publish 256 B");
    group.throughput(Throughput::Elements(1));
    for (name, version, properties) in cases {
        let bytes = frame(version, properties);
        group.bench_function(format!("frame_length {name}"), |b| {
            b.iter(|| {
                frame_length(black_box(&bytes), Some(version), Peer::Client, MAX_PACKET_SIZE)
            });
        });
        group.bench_function(format!("decode {name}"), |b| {
            b.iter(|| decode(black_box(&bytes), Some(version), Peer::Client).is_ok());
        });
        let header = header(version, properties);
        let mut out = Vec::with_capacity(bytes.len());
        group.bench_function(format!("encode header {name}"), |b| {
            b.iter(|| {
                out.clear();
                black_box(black_box(&header).encode(&mut out)).is_ok()
            });
        });
    }
    group.finish();
}

fn acks(c: &mut Criterion) {
    let mut out = Vec::with_capacity(8);
    c.bench_function("encode puback", |b| {
        b.iter(|| {
            out.clear();
            let (id, reason) = (black_box(PacketId::MAX), black_box(ReasonCode::Success));
            encode_ack(AckKind::Puback, id, reason, ProtocolVersion::V5, &mut out);
            black_box(&mut out);
        });
    });
    let puback = [0x40, 2, 0, 7];
    c.bench_function("decode puback", |b| {
        b.iter(|| decode(black_box(&puback), Some(ProtocolVersion::V5), Peer::Client).is_ok());
    });
}

criterion_group!(benches, publish, acks);
criterion_main!(benches);
