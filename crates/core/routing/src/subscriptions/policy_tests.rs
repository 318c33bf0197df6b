//! Tests of the policies of shared groups (SHR-1, SHR-2).

use std::collections::BTreeMap;

use proptest::prelude::*;
use sluice_mqtt::TopicFilter;
use sluice_topic_index::Subscriber;

use super::shared_group::{Eligible, Groups, MemberState, Pick, Policy, Selection, rendezvous};

const NAME: &str = "$share/g/t";

type Member = Subscriber<usize, ()>;

/// A group with the members 0, 1, 2, …
struct TestGroup {
    groups: Groups<usize, ()>,
    states: Vec<MemberState>,
    loads: Vec<Option<u64>>,
}

impl TestGroup {
    fn new(states: &[MemberState]) -> Self {
        let mut groups = Groups::new();
        let filter = TopicFilter::new(NAME).expect("a valid filter");
        for member in 0..states.len() {
            groups.join(&filter, member, ());
        }
        let loads = vec![Some(0); states.len()];
        Self { groups, states: states.to_vec(), loads }
    }

    /// Returns the member picked for a message with this key, and `true`. If the message goes to
    /// the backlog instead, returns an unavailable member that has a queue, and `false`.
    fn pick(&self, policy: Policy, eligible: Eligible, key: &str) -> Option<(usize, bool)> {
        let group = self.groups.get(self.groups.find(NAME)?)?;
        let hash = |member: &Member| rendezvous(&member.key.to_string(), key);
        let load = |member: &Member| self.loads[member.key];
        let selection = match policy {
            Policy::RoundRobin => Selection::RoundRobin,
            Policy::Sticky => Selection::Sticky,
            Policy::HashClient | Policy::HashTopic => Selection::HighestScore(&hash),
            Policy::LeastInflight => Selection::LeastLoad(&load),
        };
        match group.pick(eligible, &selection, |member| self.states[member.key]) {
            Pick::Deliver(member) => Some((member.key, true)),
            Pick::Backlog(member) => Some((member.key, false)),
            Pick::Nobody => None,
        }
    }

    fn pick_member(&self, policy: Policy, key: &str) -> usize {
        self.pick(policy, Eligible::Connected, key).expect("a member is available").0
    }
}

#[test]
fn policies_are_parsed_by_name() {
    for (name, policy) in Policy::NAMES {
        let with_dashes = name.to_lowercase().replace('_', "-");
        assert_eq!((Policy::parse(name), policy.name()), (Some(policy), name));
        assert_eq!(Policy::parse(&with_dashes), Some(policy));
    }
    assert_eq!(Policy::parse("RANDOM"), None);
}

/// SHR-1: the sticky member changes only when it becomes unavailable or leaves the group.
#[test]
fn the_sticky_member_stays_while_it_is_available() {
    let mut group = TestGroup::new(&[MemberState::Available; 3]);
    assert_eq!([(); 5].map(|()| group.pick_member(Policy::Sticky, "")), [0; 5]);
    group.states[0] = MemberState::Congested { can_queue: true };
    group.states[1] = MemberState::Offline { can_queue: true };
    assert_eq!([(); 5].map(|()| group.pick_member(Policy::Sticky, "")), [2; 5]);
    group.states = vec![MemberState::Available; 3];
    assert_eq!([(); 5].map(|()| group.pick_member(Policy::Sticky, "")), [2; 5]);
    group.groups.leave(NAME, &2).expect("a member");
    assert_eq!([(); 5].map(|()| group.pick_member(Policy::Sticky, "")), [0; 5]);
    group.groups.leave(NAME, &0).expect("a member");
    assert_eq!([(); 5].map(|()| group.pick_member(Policy::Sticky, "")), [1; 5]);
}

/// All messages with the same key go to the same member. When a member leaves, only its keys are
/// reassigned.
#[test]
fn a_member_that_leaves_changes_only_its_own_keys() {
    let mut group = TestGroup::new(&[MemberState::Available; 10]);
    let keys: Vec<String> = (0..200).map(|number| format!("client-{number}")).collect();
    let owners = |group: &TestGroup| -> Vec<usize> {
        keys.iter().map(|key| group.pick_member(Policy::HashClient, key)).collect()
    };
    let before = owners(&group);
    assert_eq!(owners(&group), before);
    let mut keys_per_member: BTreeMap<usize, usize> = BTreeMap::new();
    before.iter().for_each(|member| *keys_per_member.entry(*member).or_default() += 1);
    assert!(
        keys_per_member.len() == 10 && keys_per_member.values().all(|keys| *keys >= 5),
        "{keys_per_member:?}"
    );
    group.groups.leave(NAME, &3).expect("a member");
    let after = owners(&group);
    for (old, new) in before.iter().zip(&after) {
        assert!(new == old || *old == 3, "only the keys of member 3 move");
        assert_ne!(*new, 3);
    }
    let filter = TopicFilter::new(NAME).expect("a valid filter");
    group.groups.join(&filter, 3, ());
    assert_eq!(owners(&group), before, "member 3 gets its old keys after rejoining");
}

/// Members with equal loads take turns. An unknown load counts as the lowest known one.
#[test]
fn the_least_loaded_member_is_next() {
    let mut group = TestGroup::new(&[MemberState::Available; 3]);
    group.loads = vec![Some(5), Some(2), Some(9)];
    assert_eq!([(); 3].map(|()| group.pick_member(Policy::LeastInflight, "")), [1; 3]);
    group.loads = vec![Some(2), Some(9), Some(2)];
    let picked = [(); 4].map(|()| group.pick_member(Policy::LeastInflight, ""));
    assert_eq!(picked, [2, 0, 2, 0]);
    group.loads = vec![Some(2), Some(9), None];
    let picked = [(); 4].map(|()| group.pick_member(Policy::LeastInflight, ""));
    assert_eq!(picked, [2, 0, 2, 0]);
    group.loads = vec![None; 3];
    let mut picked = [(); 3].map(|()| group.pick_member(Policy::LeastInflight, ""));
    picked.sort_unstable();
    assert_eq!(picked, [0, 1, 2]);
}

fn state() -> impl Strategy<Value = MemberState> {
    prop_oneof![
        Just(MemberState::Available),
        any::<bool>().prop_map(|can_queue| MemberState::Congested { can_queue }),
        any::<bool>().prop_map(|can_queue| MemberState::Offline { can_queue }),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    /// SHR-1, SHR-2: with every policy, a connected member is picked if any member is available.
    /// Otherwise, the message goes to the group's backlog, provided that a member has a queue.
    #[test]
    fn all_policies_prefer_available_members(
        members in proptest::collection::vec((state(), proptest::option::of(0_u64..4)), 1..25),
        leaving in proptest::collection::vec(0_usize..25, 0..20),
        rounds in 1_usize..6,
        skip_congested in any::<bool>(),
        policy in 0..Policy::NAMES.len(),
        key in "[a-c]{1,2}",
    ) {
        let policy = Policy::NAMES[policy].1;
        let eligible = match skip_congested {
            true => Eligible::Available,
            false => Eligible::Connected,
        };
        let states: Vec<MemberState> = members.iter().map(|(state, _)| *state).collect();
        let mut group = TestGroup::new(&states);
        group.loads = members.iter().map(|(_, load)| *load).collect();
        for member in leaving.iter().filter(|member| **member < members.len()) {
            group.groups.leave(NAME, member);
        }
        let current: Vec<usize> = match group.groups.by_filter(NAME) {
            Some(group) => group.members().map(|member| member.key).collect(),
            None => Vec::new(),
        };
        let any = |wanted: &dyn Fn(MemberState) -> bool| current.iter().any(|m| wanted(states[*m]));
        let any_available = any(&|state| state == MemberState::Available);
        let any_connected_queue = any(&|state| state == MemberState::Congested { can_queue: true });
        let any_offline_queue = any(&|state| state == MemberState::Offline { can_queue: true });
        for _ in 0..rounds {
            let got = group.pick(policy, eligible, &key);
            if let Some((member, _)) = got {
                prop_assert!(current.contains(&member));
            }
            match got {
                Some((member, true)) => {
                    prop_assert!(any_available);
                    match states[member] {
                        MemberState::Available => {}
                        MemberState::Congested { .. } => {
                            prop_assert!(!skip_congested && policy != Policy::Sticky);
                        }
                        MemberState::Offline { .. } => {
                            prop_assert!(false, "picked an offline member");
                        }
                    }
                }
                Some((member, false)) => {
                    prop_assert!(!any_available);
                    match states[member] {
                        MemberState::Congested { can_queue } => prop_assert!(can_queue),
                        MemberState::Offline { can_queue } => {
                            prop_assert!(can_queue && !any_connected_queue);
                        }
                        MemberState::Available => {
                            prop_assert!(false, "an available member was not used");
                        }
                    }
                }
                None => prop_assert!(!any_available && !any_connected_queue && !any_offline_queue),
            }
        }
    }
}
