//! Cost of sending a QoS 0 message to one subscriber: the outbox's lock, encoding, the water mark,
//! the write and metrics. `cargo bench --bench outbox`.
//!
//! The socket accepts everything at once, so the kernel is not measured. With "one message per
//! write", each subscriber receives a single message, as in a fan-out. With "16 messages per
//! write", each subscriber receives a whole batch at once.

use std::hint::black_box;
use std::io::{self, IoSlice};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use criterion::{Criterion, Throughput, criterion_group, criterion_main};
use sluice_allocator as _;
use sluice_delivery::{
    DelayedMemory, DeliveryConfig, Outbox, OutboxOwner, OutboxSettings, Outgoing, SendLimits,
    Socket,
};
use sluice_limits::quota::TokenReservation;
use sluice_mqtt::{ClientId, Delivery, ProtocolVersion, QoS};
use sluice_storage::{
    Batch, BatchBuilder, Epoch, Incarnation, MessageKind, MessageView, Publisher,
};
use sluice_storage_testing::{Memory, MemoryConfig};

const OUTBOXES: usize = 500;
const BATCH_MESSAGES: usize = 16;

#[derive(Default)]
struct NullSocket(AtomicU64);

impl Socket for NullSocket {
    fn try_write(&self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        let bytes = slices.iter().map(|slice| slice.len()).sum();
        self.0.fetch_add(bytes as u64, Ordering::Relaxed);
        Ok(bytes)
    }

    fn start_writer(self: Arc<Self>, _: Arc<Outbox>, _: Weak<dyn OutboxOwner>) {
        unreachable!("the socket accepts everything");
    }
}

impl OutboxOwner for NullSocket {
    fn write_side_ended(&self) {}
}

fn batch() -> Arc<Batch> {
    let publisher = Publisher {
        client_id: ClientId::new("p"),
        incarnation: Incarnation::new(1),
        epoch: Epoch::new(1),
    };
    let mut builder = BatchBuilder::new(Arc::new(publisher), 1);
    for _ in 0..BATCH_MESSAGES {
        builder.push(&MessageView {
            kind: MessageKind::Publish,
            qos: QoS::AtMostOnce,
            retain: false,
            packet_id: None,
            expiry_s: None,
            topic: "plant/7/line/3/device/0042/telemetry",
            properties: &[],
            payload: &[0x5a; 256],
        });
    }
    builder.finish()
}

fn outboxes(socket: &Arc<NullSocket>) -> Vec<Arc<Outbox>> {
    let queues = Memory::new(MemoryConfig::default()).stores().queues.session;
    let config = Arc::new(DeliveryConfig {
        write_buffer_high_bytes: 64 << 10,
        write_buffer_low_bytes: 32 << 10,
        v3_receive_maximum: 10,
        delayed_messages: 0,
        delayed_bytes: 1 << 20,
        delayed_memory: DelayedMemory::new(1 << 20),
        backlog_memory: sluice_delivery::BacklogMemory::new(usize::MAX),
        delayed_ttl: Duration::ZERO,
        topic_alias_max: 0,
        topic_alias_min_bytes: 0,
        outgoing_rate: None,
    });
    let outbox = |number| {
        let settings = OutboxSettings {
            client_id: ClientId::new(&format!("c{number}")),
            version: ProtocolVersion::V311,
            receive_maximum: 10,
            maximum_packet_size: None,
            topic_alias_maximum: 0,
            problem_information: true,
            permissions: None,
            mount: sluice_mqtt::mount::Mount::default(),
        };
        let outbox = Outbox::new(settings, Arc::clone(&config), Arc::clone(&queues));
        outbox.attach_socket(Arc::clone(socket) as _, Weak::<NullSocket>::new());
        outbox
    };
    (0..OUTBOXES).map(outbox).collect()
}

fn offer(c: &mut Criterion) {
    let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
    let _guard = runtime.enter();
    let (socket, batch) = (Arc::<NullSocket>::default(), batch());
    let outboxes = outboxes(&socket);
    let mut group = c.benchmark_group("qos 0 copy to an outbox, 256 B");
    for (name, messages) in
        [("one message per write", 1), ("16 messages per write", BATCH_MESSAGES)]
    {
        group.throughput(Throughput::Elements((OUTBOXES * messages) as u64));
        group.bench_function(name, |bench| {
            bench.iter(|| {
                for outbox in &outboxes {
                    let mut tokens = TokenReservation::UNLIMITED;
                    let mut limits = SendLimits { subscriber: None, tokens: &mut tokens };
                    let copies = (0..messages).map(|index| Outgoing {
                        batch: black_box(&batch),
                        index,
                        delivery: Delivery { qos: QoS::AtMostOnce, retain: false },
                        subscription_ids: &[],
                        quota_charged: false,
                        group: None,
                    });
                    outbox.offer(copies, &mut limits);
                }
            });
        });
    }
    group.finish();
    assert!(socket.0.load(Ordering::Relaxed) > 0, "nothing was written");
}

criterion_group!(benches, offer);
criterion_main!(benches);
