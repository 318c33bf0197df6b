//! Tests of the in-memory store for retained messages.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;

use super::retained::{Retained, RetainedCursor};
use super::trie::Trie;
use super::trie_tests::{filter, topic};

/// Returns the topics of all matching values, and the number of pages.
fn read(store: &Retained<u32>, filter: &str, max: usize, now_ms: u64) -> (Vec<String>, usize) {
    let (mut topics, mut pages, mut cursor) = (Vec::new(), 0, None::<RetainedCursor>);
    loop {
        let before = topics.len();
        cursor = store.page(filter, cursor.as_ref(), max, now_ms, |topic, _| {
            topics.push(topic.to_owned());
        });
        pages += 1;
        assert!(topics.len() - before <= max, "a page has at most `max` values");
        if cursor.is_none() {
            return (topics, pages);
        }
    }
}

fn filled<'a>(topics: impl IntoIterator<Item = &'a str>) -> Retained<u32> {
    let mut store = Retained::new();
    for topic in topics {
        store.set(topic, 0, 0, None);
    }
    store
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1500))]

    /// RET-15, TOP-1, TOP-2, TOP-3: the retained store and the subscription trie both agree with
    /// `sluice_mqtt::matches`.
    #[test]
    fn pages_agree_with_the_reference_matcher(
        topics in proptest::collection::btree_set(topic(), 0..80),
        filters in proptest::collection::vec(filter(), 1..12),
        max in 1_usize..7,
    ) {
        let store = filled(topics.iter().map(String::as_str));
        for filter in &filters {
            let (found, _) = read(&store, filter, max, 0);
            let distinct: BTreeSet<&str> = found.iter().map(String::as_str).collect();
            prop_assert_eq!(distinct.len(), found.len(), "duplicate topics for {}", filter);
            let matching = topics.iter().filter(|topic| sluice_mqtt::matches(filter, topic));
            let expected: BTreeSet<&str> = matching.map(String::as_str).collect();
            prop_assert_eq!(&distinct, &expected, "{}", filter);
            let mut trie = Trie::new();
            trie.insert(filter.as_str(), (), ());
            for topic in &topics {
                let mut found = false;
                trie.matches(topic, &mut |_| found = true);
                prop_assert_eq!(found, expected.contains(topic.as_str()));
            }
        }
    }

    /// RET-14, RET-9.
    #[test]
    fn the_store_behaves_like_a_map(
        operations in proptest::collection::vec((topic(), 0_u8..10, 0_u64..50), 1..200),
    ) {
        let mut store = Retained::new();
        // The value, size and expiry of each topic.
        let mut model: BTreeMap<String, (u32, u64, Option<u64>)> = BTreeMap::new();
        for (round, (topic, kind, number)) in operations.into_iter().enumerate() {
            let round = round as u32;
            // `number` is the time for `next_expired`, and the size and expiry for `set`.
            match kind {
                0 | 1 => {
                    let old = model.remove(&topic).map(|(value, _, _)| value);
                    prop_assert_eq!(store.remove(&topic), old);
                }
                2 => {
                    let page = || Some(store.next_expired(number, 3, |_| false));
                    let pages = std::iter::from_fn(page).take_while(|page| !page.is_empty());
                    let expired: Vec<String> = pages.flatten().collect();
                    for topic in &expired {
                        let expiry = model.remove(topic).and_then(|(_, _, expiry)| expiry);
                        prop_assert!(expiry.is_some_and(|expiry| expiry <= number));
                        prop_assert!(store.remove(topic).is_some());
                    }
                    let next_expiry = model.values().filter_map(|(_, _, expiry)| *expiry).min();
                    prop_assert!(next_expiry.is_none_or(|next| next > number));
                }
                _ => {
                    let expiry = (kind % 2 == 0).then_some(number);
                    let size = number + topic.len() as u64;
                    let old = model.insert(topic.clone(), (round, size, expiry));
                    let old = old.map(|(value, _, _)| value);
                    prop_assert_eq!(store.set(&topic, round, number, expiry), old);
                }
            }
            prop_assert_eq!(store.len(), model.len());
            prop_assert_eq!(store.bytes(), model.values().map(|(_, size, _)| size).sum::<u64>());
        }
        for (topic, (value, _, expiry)) in &model {
            prop_assert_eq!(store.get(topic, 0), (*expiry != Some(0)).then_some(value));
            prop_assert_eq!(store.get(topic, 60), expiry.is_none().then_some(value));
        }
    }
}

/// A topic and those below it are adjacent, although `!` sorts before `/`.
#[test]
fn a_subtree_is_contiguous() {
    let store = filled(["a", "a!", "a!/x", "a/b", "a/b/c", "a\u{1}", "a0", "b"]);
    assert_eq!(read(&store, "a/#", 1, 0).0, ["a", "a/b", "a/b/c"]);
    assert_eq!(read(&store, "+", 1, 0).0, ["a", "a\u{1}", "a!", "a0", "b"]);
    assert_eq!(read(&store, "+/x", 1, 0).0, ["a!/x"]);
}

/// RET-9, MQTT-3.3.2-5.
#[test]
fn an_expired_value_is_hidden_even_while_still_stored() {
    let mut store = filled(["a/1"]);
    store.set("a/2", 0, 0, Some(1000));
    assert_eq!(read(&store, "a/+", 10, 999).0, ["a/1", "a/2"]);
    assert_eq!(read(&store, "a/+", 10, 1000).0, ["a/1"]);
    assert_eq!(read(&store, "a/2", 10, 1000).0, [""; 0]);
    // A new value without expiry.
    store.set("a/2", 1, 0, None);
    assert!(store.next_expired(5000, 10, |_| false).is_empty());
    assert_eq!(store.get("a/2", 5000), Some(&1));
}

/// RET-11: topics that cannot match are skipped, and a page ends even if nothing matches.
#[test]
fn a_page_examines_a_limited_number_of_topics() {
    let mut topics = Vec::new();
    for device in 0..200 {
        topics.extend((0..500).map(|sensor| format!("site/{device}/raw/{sensor}")));
        topics.push(format!("site/{device}/status"));
    }
    let store = filled(topics.iter().map(String::as_str));
    // Only 200 of the 100,200 topics match. A few keys are read for each match.
    let (received, pages) = read(&store, "site/+/status", 500, 0);
    assert_eq!((received.len(), pages), (200, 1));
    assert_eq!(read(&store, "site/7/#", 1000, 0).0.len(), 501);
    assert_eq!(read(&store, "+/9/status", 10, 0), (vec!["site/9/status".to_owned()], 1));
    // Every key has to be read, and none matches.
    let (received, pages) = read(&store, "+/+/+/+/x", 100, 0);
    assert_eq!(received, [""; 0]);
    // A page examines 356 keys: `max` plus `EXTRA_BUDGET`.
    assert!((281..330).contains(&pages), "{pages}");
    assert_eq!(read(&store, "#", 64, 0).0.len(), topics.len());
}

#[test]
fn a_cursor_survives_changes_to_the_store() {
    let mut store = filled(["a/1", "a/3", "a/5", "a/7"]);
    let mut seen = Vec::new();
    let mut take_one = |store: &Retained<u32>, cursor: Option<&RetainedCursor>| {
        store.page("a/+", cursor, 1, 0, |topic, _| seen.push(topic.to_owned()))
    };
    let cursor = take_one(&store, None).expect("there is more");
    store.remove("a/3");
    store.set("a/0", 0, 0, None);
    store.set("a/4", 0, 0, None);
    let mut cursor = take_one(&store, Some(&cursor));
    while let Some(position) = cursor {
        cursor = take_one(&store, Some(&position));
    }
    assert_eq!(seen, ["a/1", "a/4", "a/5", "a/7"]);
}

/// TOP-9.
#[test]
fn deep_topics_are_read_without_recursion() {
    let deep: Vec<String> = (0..20).map(|n| "/".repeat(65_000 + n)).collect();
    let store = filled(deep.iter().map(String::as_str));
    assert_eq!(read(&store, "#", 100, 0).0.len(), 20);
    assert_eq!(read(&store, &format!("{}+", "+/".repeat(32_000)), 100, 0).0.len(), 0);
    let deep_filter = format!("{}#", "/".repeat(65_010));
    // The parent of `#` has 65,009 slashes: topics with at least that many match.
    assert_eq!(read(&store, &deep_filter, 100, 0).0.len(), 11);
}
