//! Tests of the groups' state machine and the sweep. The tests play the connections.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use sluice_cluster_control::Address;
use sluice_mqtt::{ClientId, Delivery, PacketId, QoS, SubscriptionOptions};
use sluice_storage::MemberRequest::{Ack, Close, Credit, Decline, Join};
use sluice_storage::{
    BatchBuilder, Epoch, GroupRoster, IdBlock, Incarnation, LogOffset, MemberId, MemberRequest,
    Membership, MessageKind, MessageRef, MessageView, Pace, Policy, Presence, Publisher,
};
use sluice_telemetry::clock;

use super::protocol::{Correction, GroupOp, GroupReply, Notice, Op};
use super::{Groups, Sweep};
use crate::codec;
use crate::drops::Drops;
use crate::effects::{Effects, Output, Size};
use crate::payloads::{PayloadId, Payloads};
use crate::record::{Content, GroupCopy, Header, Limits};

const GROUP: &str = "$share/g/#";
const QUEUE_LIMIT: u64 = 5000;

fn id(name: &str) -> MemberId {
    MemberId::new(&ClientId::new(name), Incarnation::new(1))
}

fn membership() -> Membership {
    Membership::new(SubscriptionOptions::v3(QoS::ExactlyOnce), true, false)
}

/// The sessions that exist. All are subscribed.
#[derive(Default)]
struct Tables(BTreeMap<MemberId, Presence>);

impl GroupRoster for Tables {
    fn subscribers(&self, _: &str) -> Vec<(MemberId, Membership)> {
        self.0.keys().map(|member| (member.clone(), membership())).collect()
    }

    fn presence(&self, member: &MemberId) -> Presence {
        self.0.get(member).copied().unwrap_or(Presence::Ended)
    }
}

#[derive(Default)]
struct Fixture {
    groups: Groups,
    payloads: Payloads,
    policy: Policy,
    tables: Tables,
    sweep: Sweep,
    /// The position in both the queue log and the control log.
    position: LogOffset,
    epochs: BTreeMap<MemberId, Epoch>,
    /// The leases that were pushed to each member, and that the test has not taken yet.
    pushed: BTreeMap<MemberId, Vec<(u64, PayloadId)>>,
}

impl Fixture {
    fn record(&mut self, change: impl FnOnce(&mut Groups, &mut Effects<'_>)) {
        self.position += 1;
        let limits = Limits { messages: QUEUE_LIMIT, bytes: u64::MAX, ttl_ms: u64::MAX };
        let header = Header {
            writer: Address::default(),
            now_ms: 0,
            control: self.position,
            limits,
            content: Content::Copies,
        };
        let (mut drops, mut output) = (Drops::default(), Output::default());
        let mut effects =
            Effects::new(self.position, header, &mut self.payloads, &mut drops, &mut output);
        change(&mut self.groups, &mut effects);
        self.groups.push_leases(&mut output);
        for sent in output.notices {
            let GroupReply { member, notice, .. } =
                codec::take(&mut &sent.body[..]).expect("a reply");
            if let Notice::Page { leases, .. } = notice {
                let numbers = leases.iter().map(|lease| lease.number);
                self.pushed.entry(member).or_default().extend(numbers.zip(sent.payloads));
            }
        }
    }

    fn apply(&mut self, op: &GroupOp) {
        self.record(|groups, effects| groups.apply(op, |_| 0, effects));
    }

    fn publish(&mut self, qos: QoS, count: u64) {
        self.publish_with("t", qos, count, None);
    }

    fn publish_with(&mut self, topic: &str, qos: QoS, count: u64, expires_at_ms: Option<u64>) {
        let publisher = Publisher {
            client_id: ClientId::new("p"),
            incarnation: Incarnation::NONE,
            epoch: Epoch::NONE,
        };
        let mut builder = BatchBuilder::new(Arc::new(publisher), 1);
        builder.push(&MessageView {
            kind: MessageKind::Publish,
            qos,
            retain: false,
            packet_id: PacketId::new(1),
            expiry_s: None,
            topic,
            properties: &[],
            payload: &[],
        });
        let message = MessageRef::new(builder.finish(), 0);
        let copy = GroupCopy {
            filter: GROUP.into(),
            policy: self.policy,
            delivery: Delivery { qos, retain: false },
        };
        self.record(|groups, effects| {
            for _ in 0..count {
                effects.with_payload(&message, expires_at_ms, |payload, effects| {
                    groups.append(&copy, payload, effects)
                });
            }
        });
    }

    fn request(&mut self, name: &str, request: MemberRequest) {
        let epoch = self.epochs.get(&id(name)).copied().unwrap_or_default();
        self.request_from(name, epoch, request);
    }

    fn request_from(&mut self, name: &str, epoch: Epoch, request: MemberRequest) {
        self.apply(&GroupOp(Op::Request { group: GROUP.into(), member: id(name), epoch, request }));
    }

    fn connect(&mut self, name: &str, credit: u16) -> Epoch {
        let epoch = Epoch::at(self.position + 1);
        self.epochs.insert(id(name), epoch);
        self.tables.0.insert(id(name), Presence::Connected(epoch));
        self.request(name, Join { serial: 1, membership: Some(membership()) });
        self.request(name, Credit(IdBlock { first: 1, count: credit }));
        epoch
    }

    fn close(&mut self, name: &str, sent_below: u64) {
        self.tables.0.insert(id(name), Presence::Offline);
        self.request(name, Close { sent_below, ends_session: false });
    }

    fn take(&mut self, name: &str) -> (Vec<u64>, Vec<PayloadId>) {
        self.pushed.remove(&id(name)).into_iter().flatten().unzip()
    }

    /// Acknowledges until no more leases come. Returns their messages.
    fn drain(&mut self, name: &str) -> Vec<PayloadId> {
        let mut received = Vec::new();
        while self.pushed.contains_key(&id(name)) {
            let (numbers, payloads) = self.take(name);
            received.extend(payloads);
            self.request(name, Ack(numbers));
        }
        received
    }

    fn decline(&mut self, name: &str) {
        let (numbers, _) = self.take(name);
        self.request(name, Decline(numbers));
    }

    async fn sweep_for(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.sweep
                .run(&self.groups, &self.tables, self.position)
                .iter()
                .for_each(|op| self.apply(op));
            tokio::time::advance(Duration::from_secs(1)).await;
        }
    }
}

/// SHR-2, INV-4.
#[test]
fn a_member_that_never_acknowledges_does_not_hold_up_its_group() {
    let mut fixture = Fixture::default();
    fixture.connect("stalled", 10);
    fixture.connect("fast", 100);
    fixture.publish(QoS::AtLeastOnce, 4000);
    let received = fixture.drain("fast");
    assert!(received.len() == 4000 - 128 && received.is_sorted());
}

/// SHR-1.
#[test]
fn a_topic_stays_with_one_member_even_in_a_backlog() {
    let mut fixture = Fixture { policy: Policy::HashTopic, ..Fixture::default() };
    (0..10).for_each(|topic| fixture.publish_with(&topic.to_string(), QoS::AtLeastOnce, 400, None));
    fixture.connect("a", 1);
    fixture.connect("b", 100);
    // Each topic has its own record. The first lease was given before `b` joined.
    let [a, b] = ["b", "a"].map(|name| {
        fixture.drain(name)[1..].iter().map(|payload| payload.position()).collect::<BTreeSet<_>>()
    });
    assert!(a.is_disjoint(&b) && !a.is_empty() && !b.is_empty() && fixture.payloads.len() == 0);
}

/// SHR-1.
#[test]
fn a_sticky_group_leaves_a_slow_member() {
    let mut fixture = Fixture { policy: Policy::Sticky, ..Fixture::default() };
    fixture.connect("a", 10);
    fixture.connect("b", 10);
    for pace in [Pace::Ready, Pace::Slow, Pace::Ready] {
        fixture.request("a", MemberRequest::Pace(pace));
        fixture.publish(QoS::AtLeastOnce, 20);
    }
    assert_eq!(["a", "b"].map(|name| fixture.drain(name).len()), [20, 40]);
}

/// SHR-3.
#[tokio::test(start_paused = true)]
async fn each_offline_member_adds_one_queue_to_the_limit() {
    let mut fixture = Fixture::default();
    fixture.tables.0.extend(["a", "b"].map(|name| (id(name), Presence::Offline)));
    fixture.publish(QoS::AtMostOnce, 1);
    assert_eq!(fixture.payloads.len(), 0, "QoS 0 does not wait");
    fixture.sweep_for(1).await;
    fixture.publish(QoS::AtLeastOnce, 3 * QUEUE_LIMIT + 7);
    assert_eq!(fixture.payloads.ids().next().map(PayloadId::index), Some(7));
    fixture.tables.0.remove(&id("b"));
    fixture.sweep_for(1).await;
    fixture.publish(QoS::AtLeastOnce, 1);
    assert_eq!(fixture.payloads.len() as u64, 3 * QUEUE_LIMIT);
}

/// SHR-20: a connection cannot vouch for what another one has sent.
#[test]
fn a_connection_frees_only_its_own_unsent_leases() {
    let mut fixture = Fixture::default();
    let old = fixture.connect("a", 10);
    fixture.publish(QoS::ExactlyOnce, 3);
    fixture.connect("a", 10);
    fixture.publish(QoS::ExactlyOnce, 4);
    fixture.connect("b", 10);
    fixture.request_from("a", old, Close { sent_below: 0, ends_session: false });
    assert_eq!(fixture.drain("b"), []);
    fixture.close("a", 0);
    assert_eq!(fixture.drain("b").len(), 4);
}

/// SHR-5, SHR-20.
#[tokio::test(start_paused = true)]
async fn an_ended_session_loses_only_qos_2_leases_that_may_have_been_sent() {
    for (closes_late, expected) in [(false, 2 + 6), (true, 2 + 9)] {
        let mut fixture = Fixture::default();
        fixture.connect("a", 6);
        fixture.publish(QoS::AtLeastOnce, 2);
        fixture.publish(QoS::ExactlyOnce, 10);
        fixture.connect("b", 10);
        fixture.tables.0.remove(&id("a"));
        fixture.sweep_for(5).await;
        if closes_late {
            fixture.request("a", Close { sent_below: 3, ends_session: false });
        }
        fixture.sweep_for(10).await;
        assert_eq!((fixture.drain("b").len(), fixture.payloads.len()), (expected, 0));
    }
}

/// INV-4.
#[test]
fn the_leases_of_a_stalled_member_give_way_when_memory_is_short() {
    for (qos, open_exchanges) in [(QoS::AtLeastOnce, 0), (QoS::ExactlyOnce, 5)] {
        let mut fixture = Fixture::default();
        fixture.connect("stalled", 10);
        fixture.publish_with(&"t".repeat(10_000), qos, 10, None);
        assert!(fixture.groups.largest().bytes > 100_000);
        let limit = Size { messages: u64::MAX, bytes: 25_000 };
        fixture.record(|groups, effects| groups.trim(limit, effects));
        assert!(fixture.payloads.bytes() < limit.bytes && !fixture.groups.largest().exceeds(limit));
        fixture.close("stalled", 5);
        fixture.connect("other", 10);
        assert_eq!(fixture.drain("other").len(), 2);
        let holders: Vec<_> = fixture.groups.entries().filter_map(|(.., holder)| holder).collect();
        assert!(holders.len() == open_exchanges && holders.iter().all(|holder| holder.has_pubrec));
    }
}

#[test]
fn a_read_is_answered_even_if_the_member_is_forgotten() {
    let mut fixture = Fixture::default();
    fixture.request("a", MemberRequest::Read { from: 0, max_bytes: 1 });
    assert_eq!(fixture.pushed.get(&id("a")), Some(&Vec::new()));
}

/// SHR-5, MQTT-4.4.0-1.
#[tokio::test(start_paused = true)]
async fn a_former_member_keeps_its_sent_leases_during_a_takeover() {
    let mut fixture = Fixture::default();
    fixture.connect("a", 10);
    fixture.publish(QoS::AtLeastOnce, 10);
    fixture.connect("b", 10);
    fixture.request("a", Join { serial: 2, membership: None });
    fixture.close("a", 3);
    fixture.tables.0.insert(id("a"), Presence::Connected(Epoch::at(fixture.position)));
    fixture.sweep_for(2).await;
    assert_eq!(fixture.drain("b").len(), 7);
    let (member, epoch) = (id("a"), fixture.epochs[&id("a")]);
    let correction = Correction::Subscription { member, epoch, membership: None };
    fixture.apply(&GroupOp(Op::Correction { group: GROUP.into(), correction }));
    assert_eq!(fixture.drain("b").len(), 3);
}

/// ACL-1.
#[tokio::test(start_paused = true)]
async fn declined_messages_wait_only_for_an_offline_member() {
    let mut fixture = Fixture::default();
    fixture.connect("restricted", 10);
    fixture.publish_with("secret", QoS::AtLeastOnce, 3, None);
    fixture.decline("restricted");
    assert_eq!(fixture.payloads.len(), 0);
    fixture.connect("allowed", 10);
    fixture.close("allowed", 0);
    fixture.publish_with("secret", QoS::AtLeastOnce, 3, None);
    fixture.decline("restricted");
    fixture.publish(QoS::AtLeastOnce, 5);
    assert_eq!(fixture.drain("restricted").len(), 5);
    fixture.sweep_for(6).await;
    assert_eq!(fixture.pushed[&id("restricted")].len(), 3, "its rules may have changed");
    fixture.decline("restricted");
    fixture.connect("allowed", 10);
    fixture.publish_with("secret", QoS::AtLeastOnce, 4, None);
    let received = fixture.drain("allowed");
    assert!(received.len() == 7 && received.is_sorted());
}

/// INV-2, DEV-4.
#[tokio::test(start_paused = true)]
async fn a_late_correction_spares_a_group_that_has_begun_again() {
    let mut fixture = Fixture::default();
    fixture.publish(QoS::AtLeastOnce, 1);
    let late = fixture.sweep.run(&fixture.groups, &fixture.tables, fixture.position);
    fixture.tables.0.insert(id("a"), Presence::Offline);
    fixture.publish_with("t", QoS::AtLeastOnce, 2, Some(clock::wall_ms() - 1));
    fixture.apply(&late[0]);
    assert_eq!(fixture.payloads.len(), 3);
    fixture.sweep_for(6).await;
    assert_eq!(fixture.payloads.len(), 1, "two have expired");
    fixture.tables.0.clear();
    fixture.sweep_for(2).await;
    assert_eq!((fixture.payloads.len(), fixture.groups.backlog(GROUP)), (0, None));
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    /// Each payload has one entry, no member has a packet ID twice, and a checkpoint holds all state.
    #[test]
    fn any_requests_leave_a_consistent_state(
        steps in prop::collection::vec((0u8..11, 0usize..3, 0u64..8), 0..120),
    ) {
        let mut fixture = Fixture::default();
        for (step, member, number) in steps {
            fixture.take_step(step, ["a", "b", "c"][member], number);
            let entries: Vec<_> = fixture.groups.entries().collect();
            let mut payloads: Vec<_> = entries.iter().map(|(_, entry, _)| entry.payload()).collect();
            payloads.sort();
            prop_assert!(payloads.into_iter().eq(fixture.payloads.ids()));
            let mut ids = BTreeSet::new();
            for holder in entries.into_iter().filter_map(|(.., holder)| holder) {
                prop_assert!(ids.insert((holder.member, holder.packet_id)));
            }
            let saved = postcard::to_vec(&fixture.groups).expect("encodes");
            let loaded: Groups = postcard::from_bytes(&saved).expect("decodes");
            prop_assert_eq!(&loaded, &fixture.groups);
        }
    }
}

impl Fixture {
    fn take_step(&mut self, step: u8, name: &str, number: u64) {
        match step {
            0..=2 => self.publish_with(name, QoS::from_bits(step).expect("a QoS"), number, None),
            3 => _ = self.connect(name, number as u16 + 1),
            4 => _ = self.drain(name),
            5 => self.decline(name),
            6 => self.close(name, number * 10),
            7 => self.request(name, Close { sent_below: number * 10, ends_session: true }),
            8 => self.request(name, Join { serial: 2, membership: None }),
            9 => self.record(|groups, effects| {
                groups.trim(Size { messages: number, bytes: number * 50 }, effects)
            }),
            _ => self.policy = Policy::NAMES[number as usize % Policy::NAMES.len()].1,
        }
    }
}
