//! Compares lists of regular expressions with a reference: one `RegexSet` for the whole list.
//! Stored credentials and issued tokens can contain any list that the reference accepts.

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;
use proptest::test_runner::RngSeed;
use regex::{RegexSet, RegexSetBuilder};

use super::permissions::{AuthRules, Permissions, PlaceholderValues, as_filter};

const LEVELS: &[&str] =
    &["a", "b", "", "a+", r"(\w+)", r"\d*", "[^/]+", "(a|b)", "a|b", ".*", "(?i)A", r"\bb", "[ab]"];

fn reference(texts: &[String]) -> Option<RegexSet> {
    let anchored = texts.iter().map(|text| format!("^(?:{text})$"));
    RegexSetBuilder::new(anchored).size_limit(1 << 20).nest_limit(34).build().ok()
}

fn compile(texts: &[String]) -> Permissions {
    let rules = AuthRules { publish: Some(texts.into()), ..AuthRules::default() };
    assert_eq!(rules.invalid_reason(), None, "{texts:?}");
    let values = PlaceholderValues { client_id: "c", username: None, cn: None };
    Permissions::compile(&rules, &values).unwrap()
}

/// All texts that consist of up to `depth` of these levels, except the empty one.
fn paths(levels: &[&str], depth: usize) -> Vec<String> {
    let deeper = |paths: Vec<String>, _| {
        let extend = |path| levels.iter().map(move |level| format!("{path}/{level}"));
        paths.into_iter().flat_map(extend).chain(levels.iter().map(|&level| level.into())).collect()
    };
    (0..depth).fold(Vec::new(), deeper).into_iter().filter(|path| !path.is_empty()).collect()
}

proptest! {
    #![proptest_config(ProptestConfig {
        rng_seed: RngSeed::Fixed(1),
        ..ProptestConfig::with_cases(24)
    })]

    #[test]
    fn the_longest_list_that_the_reference_accepts_matches_the_same_topics(
        shapes in vec(vec(select(LEVELS), 1..5), 1..4),
    ) {
        let texts: Vec<_> = shapes.iter().cycle().take(128).map(|shape| shape.join("/")).collect();
        let lengths: Vec<_> = (1..=texts.len()).collect();
        let longest = lengths.partition_point(|length| reference(&texts[..*length]).is_some());
        let texts = &texts[..longest];
        let (actual, expected) = (compile(texts), reference(texts).unwrap());
        for topic in paths(&["a", "b", "1", ""], 4) {
            prop_assert_eq!(actual.may_publish(&topic), expected.is_match(&topic), "{}", topic);
        }
    }
}

/// As a regular expression, `/+` repeats the slash. In a filter, it stands for exactly one level.
#[test]
fn an_expression_that_is_a_filter_loses_only_consecutive_empty_levels() {
    let topics = paths(&["a", "aa", "$a", ""], 4);
    for text in paths(&["a", "a+", "", "+", r"\+", "#"], 3) {
        let filter = as_filter(&text);
        let texts = [text];
        let Some(reference) = reference(&texts) else { continue };
        let actual = compile(&texts);
        for topic in &topics {
            let as_expression = reference.is_match(topic);
            let expected = filter.as_ref().map_or(as_expression, |filter| {
                let is_ordinary = !format!("{topic}/").contains("///");
                sluice_mqtt::matches(filter, topic) || (as_expression && is_ordinary)
            });
            assert_eq!(actual.may_publish(topic), expected, "{texts:?} and {topic}");
        }
    }
}
