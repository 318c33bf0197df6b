//! Clients that stop reading share a limited amount of memory, and leave some to the others.

use std::sync::Arc;
use std::time::Duration;

use sluice_limits::quota::TokenReservation;
use sluice_mqtt::{Delivery, QoS};
use sluice_storage::{DecisionKey, GroupId, Position};

use super::tests::{batch_with_payload, config, settings};
use super::write_state::WriteState;
use super::{BacklogMemory, DelayedMemory, DeliveryConfig, GroupCopy, Outgoing, SendLimits};

const MIB: usize = 1 << 20;
const PAYLOAD_BYTES: usize = 10_000;

fn small_machine() -> DeliveryConfig {
    DeliveryConfig {
        write_buffer_high_bytes: MIB,
        write_buffer_low_bytes: MIB / 2,
        delayed_messages: 10_000,
        delayed_bytes: 16 * MIB,
        delayed_memory: DelayedMemory::with_headroom(4 * MIB, 2 * MIB),
        backlog_memory: BacklogMemory::new(2 * MIB),
        ..Arc::unwrap_or_clone(config())
    }
}

fn offer(state: &mut WriteState, config: &DeliveryConfig, qos: QoS, count: usize) {
    offer_for_group(state, config, qos, count, None);
}

fn offer_for_group(
    state: &mut WriteState,
    config: &DeliveryConfig,
    qos: QoS,
    count: usize,
    group: Option<GroupCopy>,
) {
    let copy = Outgoing {
        batch: &batch_with_payload(1, qos, false, PAYLOAD_BYTES),
        index: 0,
        delivery: Delivery { qos, retain: false },
        subscription_ids: &[],
        quota_charged: false,
        group,
    };
    let mut tokens = TokenReservation::UNLIMITED;
    for _ in 0..count {
        state.offer(&copy, config, &mut SendLimits { subscriber: None, tokens: &mut tokens });
        state.update_metrics();
    }
}

fn stalled_clients(config: &DeliveryConfig, count: usize) -> Vec<WriteState> {
    let stalled = |_| {
        let mut state = WriteState::new(settings(u16::MAX), config, None);
        state.output.set_socket_full();
        offer(&mut state, config, QoS::AtLeastOnce, 200);
        state
    };
    (0..count).map(stalled).collect()
}

#[tokio::test(start_paused = true)]
async fn stalled_clients_share_a_budget_that_does_not_limit_a_reading_client() {
    let config = small_machine();
    let stalled = stalled_clients(&config, 40);
    let held = |state: &WriteState| state.output.buffered() + state.delayed.len() * PAYLOAD_BYTES;
    let bytes: usize = stalled.iter().map(held).sum();
    // The two budgets, and 64 KiB and one message for each client.
    assert!(bytes < 6 * MIB + 40 * 80_000, "{bytes} bytes");

    let mut reading = WriteState::new(settings(u16::MAX), &config, None);
    offer(&mut reading, &config, QoS::AtMostOnce, 90);
    assert!(reading.output.is_writable() && held(&reading) > 90 * PAYLOAD_BYTES);
    assert!(reading.output.backlog().budget_is_exhausted());
    drop(stalled);
    assert!(!reading.output.backlog().budget_is_exhausted());
}

#[tokio::test(start_paused = true)]
async fn stalled_clients_leave_room_for_a_burst_to_another_client() {
    let config = small_machine();
    let mut stalled = stalled_clients(&config, 10);
    // The first clients hold the whole budget. The others get a part of it in the first round.
    for _ in 0..2 {
        tokio::time::advance(Duration::from_secs(1)).await;
        stalled.iter_mut().for_each(|state| offer(state, &config, QoS::AtLeastOnce, 10));
    }
    let mut healthy = WriteState::new(settings(1), &config, None);
    offer(&mut healthy, &config, QoS::AtLeastOnce, 181);
    assert_eq!(healthy.delayed.len(), 180);
}

#[tokio::test(start_paused = true)]
async fn clients_that_stall_together_never_take_the_whole_budget() {
    let config = small_machine();
    let mut stalled: Vec<_> =
        (0..20).map(|_| WriteState::new(settings(1), &config, None)).collect();
    for _ in 0..100 {
        stalled.iter_mut().for_each(|state| offer(state, &config, QoS::AtLeastOnce, 1));
    }
    let mut healthy = WriteState::new(settings(1), &config, None);
    offer(&mut healthy, &config, QoS::AtLeastOnce, 181);
    assert_eq!(healthy.delayed.len(), 180);
}

/// Stalled clients release the headroom only when another message arrives for them.
#[tokio::test(start_paused = true)]
async fn a_reading_client_takes_a_burst_while_stalled_clients_hold_both_budgets() {
    let config = small_machine();
    let stalled = stalled_clients(&config, 5);
    assert!(stalled[0].output.backlog().budget_is_exhausted());
    assert!(stalled[4].delayed.len() < 10, "no memory is left for delayed messages");
    let mut healthy = WriteState::new(settings(1), &config, None);
    offer(&mut healthy, &config, QoS::AtLeastOnce, 61);
    assert_eq!(healthy.delayed.len(), 60);
}

#[tokio::test(start_paused = true)]
async fn one_group_member_that_never_acknowledges_does_not_exhaust_the_budget() {
    let config = DeliveryConfig { backlog_memory: BacklogMemory::new(16 * MIB), ..small_machine() };
    let source = DecisionKey::for_group(Position::default(), 0, GroupId::new(1));
    let group = Some(GroupCopy { source, from_backlog: false });
    let mut member = WriteState::new(settings(u16::MAX), &config, None);
    for _ in 0..2000 {
        offer_for_group(&mut member, &config, QoS::AtLeastOnce, 1, group);
        member.bytes_released(member.output.buffered());
    }
    assert!(member.unacked_group_messages.bytes() > 7 * MIB);
    assert!(!member.output.backlog().budget_is_exhausted());
}
