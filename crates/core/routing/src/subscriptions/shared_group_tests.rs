//! Tests of shared groups: round robin, and independence from non-shared ("plain") subscriptions.

use std::collections::BTreeMap;

use sluice_mqtt::TopicFilter;

use super::index::SubscriptionIndex;
use super::shared_group::{Eligible, Groups, MemberState, Pick, Selection};

const AVAILABLE: MemberState = MemberState::Available;
const CONGESTED: MemberState = MemberState::Congested { can_queue: false };
const CONGESTED_WITH_QUEUE: MemberState = MemberState::Congested { can_queue: true };
const OFFLINE: MemberState = MemberState::Offline { can_queue: false };
const OFFLINE_WITH_QUEUE: MemberState = MemberState::Offline { can_queue: true };

fn filter(text: &str) -> TopicFilter {
    TopicFilter::new(text).expect("a valid filter")
}

/// A group with the members 0, 1, 2, …
struct TestGroup {
    groups: Groups<usize, ()>,
    states: Vec<MemberState>,
}

impl TestGroup {
    fn new(states: &[MemberState]) -> Self {
        let mut groups = Groups::new();
        for member in 0..states.len() {
            groups.join(&filter("$share/g/t"), member, ());
        }
        Self { groups, states: states.to_vec() }
    }

    fn picks<const N: usize>(&self, eligible: Eligible) -> [Option<usize>; N] {
        let group = self.groups.get(self.groups.find("$share/g/t").expect("it exists"));
        let group = group.expect("it exists");
        std::array::from_fn(|_| {
            match group.pick(eligible, &Selection::RoundRobin, |member| self.states[member.key]) {
                Pick::Deliver(member) | Pick::Backlog(member) => Some(member.key),
                Pick::Nobody => None,
            }
        })
    }

    fn join(&mut self, member: usize) {
        self.groups.join(&filter("$share/g/t"), member, ());
    }

    fn leave(&mut self, member: usize) {
        self.groups.leave("$share/g/t", &member).expect("a member");
    }
}

/// SHR-1: while any member is available (connected and not slow), all connected members take
/// turns.
#[test]
fn all_connected_members_take_turns() {
    let group =
        TestGroup::new(&[AVAILABLE, OFFLINE, CONGESTED, OFFLINE_WITH_QUEUE, CONGESTED_WITH_QUEUE]);
    let picks = group.picks(Eligible::Connected);
    assert_eq!(picks, [Some(0), Some(2), Some(4), Some(0), Some(2), Some(4)]);
}

/// SHR-1, SHR-2: with `skip-non-writable`, congested members get no messages.
#[test]
fn members_that_are_not_writable_can_be_skipped() {
    let group = TestGroup::new(&[AVAILABLE, CONGESTED, AVAILABLE, CONGESTED_WITH_QUEUE]);
    assert_eq!(group.picks(Eligible::Available), [Some(0), Some(2), Some(0), Some(2)]);
}

/// SHR-2.
#[test]
fn nobody_is_picked_if_no_member_is_available_or_persistent() {
    for eligible in [Eligible::Connected, Eligible::Available] {
        assert_eq!(TestGroup::new(&[CONGESTED, OFFLINE, CONGESTED]).picks(eligible), [None]);
    }
}

/// SHR-3, SHR-19: if no member is available, `pick` returns the connected persistent members in
/// turn, or the offline ones if none is connected. The dispatcher ignores which member was picked,
/// and stores the message in the group's backlog.
#[test]
fn a_persistent_member_is_picked_if_none_is_available() {
    let mut group = TestGroup::new(&[
        OFFLINE_WITH_QUEUE,
        CONGESTED,
        CONGESTED_WITH_QUEUE,
        OFFLINE_WITH_QUEUE,
        CONGESTED_WITH_QUEUE,
        OFFLINE,
    ]);
    assert_eq!(group.picks(Eligible::Connected), [Some(2), Some(4), Some(2)]);
    group.states =
        vec![OFFLINE_WITH_QUEUE, OFFLINE, OFFLINE, OFFLINE_WITH_QUEUE, OFFLINE_WITH_QUEUE, OFFLINE];
    assert_eq!(group.picks(Eligible::Connected), [Some(3), Some(4), Some(0), Some(3)]);
}

/// SHR-17.
#[test]
fn the_order_survives_members_that_join_and_leave() {
    let mut group = TestGroup::new(&[AVAILABLE; 6]);
    assert_eq!(group.picks(Eligible::Connected), [Some(0), Some(1), Some(2)]);
    group.leave(1);
    assert_eq!(group.picks(Eligible::Connected), [Some(3)]);
    // Member 4 would be next.
    group.leave(4);
    // A member that joins again is the last one in the order.
    group.join(1);
    assert_eq!(group.picks(Eligible::Connected), [Some(5), Some(1), Some(0), Some(2), Some(3)]);
    // So many members leave that the list is compacted. This does not change who is next.
    for member in [0, 2, 3] {
        group.leave(member);
    }
    assert_eq!(group.picks(Eligible::Connected), [Some(5), Some(1), Some(5)]);
    group.leave(5);
    assert_eq!(group.picks(Eligible::Connected), [Some(1), Some(1)]);
}

/// SHR-17: in one round, each member gets one message.
#[test]
fn a_round_picks_each_member_once_in_joining_order() {
    let mut group = TestGroup::new(&[AVAILABLE; 1000]);
    let mut order: Vec<usize> = (0..1000).collect();
    let mut seed = 3_u64;
    for _ in 0..3000 {
        // A linear congruential generator. Only its high bits are random enough.
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        let member = (seed >> 33) as usize % 1000;
        match order.iter().position(|&m| m == member) {
            Some(index) => {
                order.remove(index);
                group.leave(member);
            }
            None => {
                order.push(member);
                group.join(member);
            }
        }
        group.picks::<1>(Eligible::Connected);
    }
    let members = group.groups.get(group.groups.find("$share/g/t").expect("it exists"));
    let members = members.expect("it exists");
    assert_eq!(members.members().map(|member| member.key).collect::<Vec<_>>(), order);
    let mut round: Vec<usize> = Vec::new();
    for _ in 0..order.len() {
        match members.pick(Eligible::Connected, &Selection::RoundRobin, |_| AVAILABLE) {
            Pick::Deliver(member) => round.push(member.key),
            Pick::Backlog(_) | Pick::Nobody => panic!("all members are available"),
        }
    }
    let first = order.iter().position(|&m| m == round[0]).expect("a member");
    order.rotate_left(first);
    assert_eq!(round, order);
}

/// SHR-12, SHR-13, MQTT-3.10.4-1: after random operations with similar plain and shared filters,
/// the index contains the same subscriptions as a map.
#[test]
fn shared_and_plain_subscriptions_are_independent() {
    let texts = [
        "t/x",
        "t/+",
        "t/#",
        "#",
        "+/x",
        "t",
        "$share/g/t/x",
        "$share/g/t/+",
        "$share/h/t/x",
        "$share/g/#",
        "$share/h/#",
        "$share/g/+/x",
        "$share/g/t",
        "$share/G/t",
        "$share/g//t/x",
        "/t/x",
    ];
    let filters: Vec<TopicFilter> = texts.iter().map(|text| filter(text)).collect();
    let topics = ["t/x", "t", "t/y", "u/x", "/t/x", "$SYS/x", "t/x/y"];
    let mut index = SubscriptionIndex::default();
    let mut model: BTreeMap<(&str, u32), u64> = BTreeMap::new();
    let mut seed = 5_u64;
    for round in 0..100_000_u64 {
        // A linear congruential generator. Only its high bits are random enough.
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        let random = (seed >> 33) as usize;
        let (filter, session) = (&filters[random % filters.len()], (random / 64 % 40) as u32);
        let row = (filter.as_str(), session);
        // The index grows and shrinks several times.
        let subscribes_out_of_8 = if round / 5000 % 2 == 0 { 5 } else { 2 };
        if (seed >> 61) < subscribes_out_of_8 {
            assert_eq!(index.subscribe(filter, session, round), model.insert(row, round));
        } else {
            assert_eq!(index.unsubscribe(filter, &session), model.remove(&row));
        }
        assert_eq!(index.get(filter, &session), model.get(&row));
        assert_eq!(index.len(), model.len());
        if round % 20 == 0 {
            let topic = topics[random % topics.len()];
            let mut received = Vec::new();
            let mut groups = Vec::new();
            index.matches(
                topic,
                &mut |subscriber| received.push((subscriber.key, subscriber.entry)),
                &mut |group| {
                    groups.extend(
                        group.members().map(|m| (group.filter().as_str().to_owned(), m.key)),
                    );
                },
            );
            received.sort_unstable();
            groups.sort_unstable();
            let hits: Vec<_> = model
                .iter()
                .filter(|((text, _), _)| {
                    let filter = filters.iter().find(|f| f.as_str() == *text).expect("known");
                    sluice_mqtt::matches(filter.plain(), topic)
                })
                .collect();
            let (shared, plain): (Vec<_>, Vec<_>) =
                hits.into_iter().partition(|((text, _), _)| text.starts_with("$share/"));
            let mut expected: Vec<_> =
                plain.iter().map(|((_, key), entry)| (*key, **entry)).collect();
            expected.sort_unstable();
            let mut expected_groups: Vec<_> =
                shared.iter().map(|((text, key), _)| ((*text).to_owned(), *key)).collect();
            expected_groups.sort_unstable();
            assert_eq!((received, groups), (expected, expected_groups), "{topic}");
        }
    }
    for (text, session) in model.keys() {
        index.unsubscribe(&filter(text), session);
    }
    assert_eq!((index.len(), index.nodes()), (0, 0));
}
