//! Dropping a message must be cheap: no allocation, and no lock that another connection may hold.

use std::sync::mpsc;
use std::time::Duration;

use sluice_limits::quota::TokenReservation;
use sluice_mqtt::{Delivery, QoS};
use sluice_storage_testing::{Memory, MemoryConfig};
use sluice_telemetry::{Direction, DropReason, drop_stats, dropped_so_far};

use super::credit::Credit;
use super::tests::{batch, config, settings};
use super::watermark::Watermark;
use super::{Outbox, Outgoing, SendLimits};

const ROUNDS: usize = 10_000;
/// No other test may use this ID, because all tests share the statistics of dropped messages.
const CLIENT_ID: &str = "a dropped message allocates nothing";

/// Returns the bytes that this thread allocates while it runs `work`.
fn allocated(work: impl FnOnce()) -> u64 {
    allocation_counter::measure(work).bytes_total
}

/// OUT-1, RM-2.
#[test]
fn watermark_and_credit_allocate_nothing() {
    let (mut watermark, mut credit) = (Watermark::new(1000, 500), Credit::new(10));
    let bytes = allocated(|| {
        for round in 0..ROUNDS {
            let _crossed = watermark.add(round % 700);
            let _crossed = watermark.remove(round % 650);
            assert!(credit.take());
            credit.release();
        }
    });
    assert_eq!(bytes, 0);
}

/// OUT-2, MET-2, INV-4: counting a message that a non-writable connection drops allocates nothing,
/// and does not wait for the locks that protect the statistics of dropped messages.
#[tokio::test]
async fn a_dropped_message_allocates_nothing_and_waits_for_no_lock() {
    let queues = Memory::new(MemoryConfig::default()).stores().queues.session;
    let mut outbox_settings = settings(10);
    outbox_settings.client_id = sluice_mqtt::ClientId::new(CLIENT_ID);
    let outbox = Outbox::new(outbox_settings, config(), queues);
    let messages = batch(1, QoS::AtMostOnce, false);
    let offer = |times| {
        let copy = Outgoing {
            batch: &messages,
            index: 0,
            delivery: Delivery { qos: QoS::AtMostOnce, retain: false },
            subscription_ids: &[],
            quota_charged: true,
            group: None,
        };
        let mut tokens = TokenReservation::UNLIMITED;
        let mut limits = SendLimits { subscriber: None, tokens: &mut tokens };
        outbox.offer(std::iter::repeat_n(copy, times), &mut limits);
    };
    // As a side effect, `while_locked` enables the statistics.
    drop_stats::while_locked(|| ());
    // Fill the outbox, which has no socket. The first dropped message creates the connection's row
    // in the statistics, which allocates.
    offer(100);
    assert!(!outbox.is_writable());
    let counted = || dropped_so_far(DropReason::ChannelNotWritable, Direction::Outbound);
    let before = counted();
    let (sender, receiver) = mpsc::sync_channel(1);
    std::thread::scope(|scope| {
        drop_stats::while_locked(|| {
            scope.spawn(|| {
                offer(1);
                let bytes = allocated(|| (0..ROUNDS).for_each(|_| offer(1)));
                sender.send(bytes).expect("the receiver waits");
            });
            let bytes = receiver.recv_timeout(Duration::from_secs(15));
            assert_eq!(bytes, Ok(0), "dropping a message must not allocate or wait for a lock");
        });
    });
    assert!(counted() >= before + 1 + ROUNDS as u64);
    let mut rows = drop_stats::rows();
    rows.retain(|row| &*row.client == CLIENT_ID);
    assert_eq!(rows.len(), 1, "{rows:?}");
    assert!(&*rows[0].topic == "t" && rows[0].count > ROUNDS as u64, "{rows:?}");
}
