//! Tests of an outbox with shared groups. The tests play the groups and the client.

use std::assert_matches;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use sluice_limits::QUEUE_PAGE_BYTES;
use sluice_limits::quota::TokenReservation;
use sluice_mqtt::codec::AckKind;
use sluice_mqtt::{ClientId, Delivery, PacketId, QoS, ReasonCode, SubscriptionOptions};
use sluice_storage::{
    AppendCallback, AppendOutcome, BoxFuture, GroupLink, GroupNotice, IdBlock, Lease, LeaseHolder,
    MemberRequest, Membership, MessageRef, Pace, PacketIdRange, Page, Position, QueueKey,
    QueueState, StorageError,
};
use sluice_storage_testing::{Memory, MemoryConfig};

use super::tests::{batch, batch_with_payload, config, settings};
use super::{ClientAck, GroupSettings, Outbox, OutboxSettings, Outgoing, SendLimits};

#[derive(Default)]
struct Link {
    requests: Mutex<Vec<MemberRequest>>,
    unstored: Mutex<Vec<Arc<dyn AppendCallback>>>,
}

impl GroupLink for Link {
    fn send(&self, _: &Arc<str>, request: MemberRequest) {
        self.requests.lock().push(request);
    }

    fn store(
        &self,
        group: &Arc<str>,
        request: MemberRequest,
        callback: Arc<dyn AppendCallback>,
        _: u64,
    ) {
        self.send(group, request);
        self.unstored.lock().push(callback);
    }

    fn parts(&self, _: &str) -> Vec<Arc<str>> {
        Vec::new()
    }

    fn find_groups(&self) -> BoxFuture<'_, Result<Vec<Arc<str>>, StorageError>> {
        unreachable!("only sessions look for groups")
    }
}

fn id(number: u64) -> PacketId {
    PacketId::new(number as u16).expect("not 0")
}

fn membership() -> Membership {
    Membership::new(SubscriptionOptions::v3(QoS::ExactlyOnce), true, false)
}

/// A connection without a socket, so all that it sends stays in its buffer.
struct Member {
    outbox: Arc<Outbox>,
    link: Arc<Link>,
}

impl Member {
    /// Has asked to join the group "g".
    fn joining(settings: OutboxSettings, persistent: bool) -> Self {
        let queues = Memory::new(MemoryConfig::default()).stores().queues;
        let (outbox, link) =
            (Outbox::new(settings, config(), queues.session), Arc::<Link>::default());
        let settings = GroupSettings {
            link: Arc::clone(&link) as _,
            persistent,
            skipped_when_slow: true,
            rate_limit: Box::new(|_| true),
        };
        outbox.attach_groups(settings, &BTreeMap::from([("g".into(), Some(membership()))]));
        link.requests.lock().clear();
        Self { outbox, link }
    }

    fn new(settings: OutboxSettings) -> Self {
        let member = Self::joining(settings, false);
        member.joined("g", 1, 1..1);
        assert_matches!(member.requests()[..], [MemberRequest::Credit(IdBlock { first: 1, .. })]);
        member
    }

    /// Here and below, the packet ID of a lease equals its number.
    fn joined(&self, group: &str, serial: u64, numbers: Range<u64>) {
        let packet_ids = numbers.clone().map(id).collect();
        self.outbox.notify(&group.into(), GroupNotice::Joined { serial, numbers, packet_ids });
    }

    fn page(&self, numbers: Range<u64>, qos: QoS, bytes: usize) {
        self.page_of(numbers, qos, bytes, false);
    }

    fn page_of(&self, numbers: Range<u64>, qos: QoS, bytes: usize, is_resumed: bool) {
        let lease = |number| Lease {
            number,
            message: MessageRef::new(batch_with_payload(1, qos, false, bytes), 0),
            delivery: Delivery { qos, retain: false },
            packet_id: Some(id(number)),
            subscription_id: None,
            expires_at_ms: None,
            is_resumed,
            has_pubrec: false,
        };
        let (leases, end) = (numbers.clone().map(lease).collect(), numbers.end);
        self.outbox.notify(&"g".into(), GroupNotice::Page { numbers, end, leases });
    }

    fn ack(&self, kind: AckKind, number: u64) {
        let ack = ClientAck { kind, id: id(number), reason: ReasonCode::Success };
        self.outbox.acknowledge(&[ack]).expect("the right kind");
    }

    fn requests(&self) -> Vec<MemberRequest> {
        std::mem::take(&mut self.link.requests.lock())
    }
}

/// RM-2, SHR-5.
#[tokio::test]
async fn leases_above_the_receive_maximum_are_reported_as_unsent() {
    let member = Member::new(settings(2));
    member.page(1..10, QoS::AtLeastOnce, 4);
    member.ack(AckKind::Puback, 1);
    assert_eq!(member.outbox.in_flight(), 2);
    member.outbox.close(None);
    let close = MemberRequest::Close { sent_below: 4, ends_session: true };
    assert_eq!(member.requests(), [MemberRequest::Ack(vec![1]), close]);
}

#[tokio::test]
async fn repeated_pages_are_ignored_and_gaps_are_read() {
    let member = Member::new(settings(100));
    for numbers in [1..3, 1..4, 1..3, 6..8] {
        member.page(numbers, QoS::AtLeastOnce, 4);
    }
    assert_eq!(member.outbox.in_flight(), 3);
    assert_matches!(member.requests()[..], [MemberRequest::Read { from: 4, .. }]);
    member.page(4..8, QoS::AtLeastOnce, 4);
    assert_eq!((member.outbox.in_flight(), member.requests()), (7, vec![]));
}

/// INV-6, SHR-2.
#[tokio::test]
async fn a_member_that_does_not_read_holds_one_page_and_is_skipped() {
    let member = Member::new(settings(100));
    member.page(1..50, QoS::AtLeastOnce, QUEUE_PAGE_BYTES / 4);
    assert_eq!(member.requests(), [MemberRequest::Pace(Pace::Skipped)]);
    let waiting = member.outbox.state.lock().leases.as_ref().expect("open").waiting_bytes();
    assert_eq!((member.outbox.in_flight(), waiting / (QUEUE_PAGE_BYTES / 4)), (1, 4));
}

/// INV-1.
#[tokio::test]
async fn pubrel_waits_until_the_pubrec_is_stored() {
    let member = Member::new(settings(2));
    member.page(1..2, QoS::ExactlyOnce, 4);
    let before = member.outbox.buffered();
    member.ack(AckKind::Pubrec, 1);
    assert_eq!(member.outbox.buffered(), before);
    member
        .link
        .unstored
        .lock()
        .remove(0)
        .on_complete(0, AppendOutcome::Stored(Position::default()));
    assert_eq!(member.outbox.buffered(), before + 4);
    member.ack(AckKind::Pubcomp, 1);
    assert_eq!(member.requests(), [MemberRequest::Received(vec![1]), MemberRequest::Ack(vec![1])]);
}

/// MQTT-2.2.1-4.
#[tokio::test]
async fn no_id_is_assigned_before_the_resumed_leases_are_known() {
    let member = Member::joining(settings(2), true);
    let id_ranges = vec![PacketIdRange { first_seq: 1, first_id: id(1), count: 4 }];
    let state = QueueState { next_seq: 1, id_ranges, ..QueueState::default() };
    member.outbox.attach_queue(QueueKey::Device(ClientId::new("s")), &state);
    member.outbox.page_read(Ok(Page { messages: Vec::new(), next_seq: 1 }));
    member.ack(AckKind::Pubrec, 5);
    assert_eq!((member.outbox.buffered(), member.requests()), (0, vec![]));
    member.joined("g", 1, 5..8);
    let Some(MemberRequest::Credit(credit)) = member.requests().pop() else { panic!("no credit") };
    let state = member.outbox.state.lock();
    let queue = state.queue.as_deref().expect("attached");
    assert!(queue.is_reserved(id(8)) && !(5..8).any(|leased| queue.is_reserved(id(leased))));
    assert!(credit.ids().all(|id| id.get() > 8 && !queue.is_reserved(id)));
}

#[tokio::test]
async fn many_groups_get_distinct_ids_and_give_them_back() {
    const GROUPS: u64 = 1000;
    let member = Member::new(settings(u16::MAX));
    let names: Vec<Arc<str>> = (0..GROUPS).map(|number| format!("h{number:04}").into()).collect();
    let subscribed = names.iter().cloned().chain(["g".into()]).map(|name| (name, membership()));
    member.outbox.set_shared_subscriptions(&subscribed.collect());
    let mut ids = BTreeSet::new();
    for (name, serial) in names.iter().zip(2..) {
        member.joined(name, serial, 1..1);
        let Some(MemberRequest::Credit(credit)) = member.requests().pop() else {
            panic!("no credit")
        };
        assert!(credit.count >= 4 && credit.ids().all(|id| ids.insert(id)));
    }
    assert!(
        (0..u16::MAX).all(|_| member
            .outbox
            .state
            .lock()
            .ids
            .allocate()
            .is_some_and(|id| !ids.contains(&id)))
    );
    member.page(1..2, QoS::AtLeastOnce, QUEUE_PAGE_BYTES);
    assert_eq!(member.requests().len(), 16, "few groups hear that the client is slow");
    member.ack(AckKind::Puback, 1);
    member.outbox.set_shared_subscriptions(&BTreeMap::from([("g".into(), membership())]));
    names.iter().zip(2 + GROUPS..).for_each(|(name, serial)| member.joined(name, serial, 1..1));
    assert_eq!(member.outbox.state.lock().ids.taken(), 1024, "the credit of the remaining group");
}

/// ACL-1. A crash can undo a decline, and then the lease is resumed.
#[tokio::test]
async fn forbidden_leases_are_declined() {
    for qos in [QoS::AtLeastOnce, QoS::ExactlyOnce] {
        for is_resumed in [false, true] {
            let denied =
                OutboxSettings { permissions: Some(Arc::new(|_, _| false.into())), ..settings(2) };
            let member = Member::joining(denied, true);
            member.joined("g", 1, 1..if is_resumed { 4 } else { 1 });
            member.requests();
            member.page_of(1..4, qos, 4, is_resumed);
            let declined = [MemberRequest::Decline(vec![1, 2, 3])];
            assert_eq!(member.requests(), declined, "{qos:?}, resumed: {is_resumed}");
            assert_eq!(member.outbox.buffered(), 0);
        }
    }
}

#[tokio::test]
async fn a_busy_group_does_not_starve_other_subscriptions() {
    let member = Member::new(settings(1));
    member.page(1..60, QoS::AtLeastOnce, 4);
    let delivery = Delivery { qos: QoS::AtLeastOnce, retain: false };
    let batch = &batch(1, delivery.qos, false);
    let copy = Outgoing {
        batch,
        index: 0,
        delivery,
        subscription_ids: &[],
        quota_charged: true,
        group: None,
    };
    let mut tokens = TokenReservation::UNLIMITED;
    member
        .outbox
        .offer([copy].into_iter(), &mut SendLimits { subscriber: None, tokens: &mut tokens });
    assert_eq!(member.outbox.status().delayed, 1);
    (1..30).for_each(|number| member.ack(AckKind::Puback, number));
    assert_eq!(member.outbox.status().delayed, 0);
}

#[tokio::test(start_paused = true)]
async fn a_queue_that_cannot_be_read_does_not_stop_the_leases() {
    let member = Member::joining(settings(1), true);
    member.outbox.attach_queue(QueueKey::Device(ClientId::new("s")), &QueueState::default());
    member.joined("g", 1, 1..1);
    member.page(1..60, QoS::AtLeastOnce, 4);
    (1..30).for_each(|number| member.ack(AckKind::Puback, number));
    assert_eq!(member.outbox.in_flight(), 0, "the queue has its turn");
    member.outbox.read_beside_leases(tokio::time::sleep(Duration::from_secs(1))).await;
    assert_eq!(member.outbox.in_flight(), 1);
}
