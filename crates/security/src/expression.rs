//! The regular expression of a topic rule, compiled for one client.
//!
//! A compiled regular expression takes several KiB, but those of a fleet usually differ only in
//! plain text, such as the name of a device. So an expression is split into plain text, which each
//! client keeps, and *fragments*, which are compiled once for all clients. For example,
//! `(up|down)/meter-17/.*` consists of the fragment `(up|down)`, the text `/meter-17/` and the
//! fragment `.*`.
//!
//! An expression is split only where a topic can be divided in just one way, so matching never
//! backtracks. `.*/meter-17/.*` therefore remains one fragment.

use std::collections::HashMap;
use std::sync::{Arc, LazyLock};

use parking_lot::Mutex;
use regex_automata::meta::Regex;
use regex_automata::nfa::thompson::WhichCaptures;
use regex_syntax::ast::parse::Parser;
use regex_syntax::ast::{AssertionKind, Ast};
use regex_syntax::hir::translate::Translator;
use regex_syntax::hir::{Class, Hir, HirKind};
use sluice_limits::EXPRESSIONS_BYTES;

/// Fragments that no client uses are kept until the cache has at least this size.
const MIN_CACHE_BYTES: usize = EXPRESSIONS_BYTES;

static FRAGMENTS: LazyLock<Mutex<FragmentCache>> = LazyLock::new(Mutex::default);

/// Matches a topic if its steps, in order, consume all of it.
#[derive(Debug)]
pub(super) struct Expression(Box<[Step]>);

#[derive(Debug)]
enum Step {
    Prefix(Box<str>),
    Suffix(Box<str>),
    /// Consumes everything before the next `/`.
    Level(Arc<Regex>),
    /// Consumes everything.
    Rest(Arc<Regex>),
}

impl Expression {
    /// Returns one expression for each alternative of `text`. Subtracts the size of each fragment,
    /// shared or not, from `bytes_left`, and fails if they do not suffice.
    pub(super) fn compile(text: &str, bytes_left: &mut usize) -> Result<Vec<Self>, String> {
        let ast = Parser::new().parse(text).map_err(|error| error.kind().to_string())?;
        let alternatives = match &ast {
            Ast::Alternation(alternation) => alternation.asts.iter().map(items_of).collect(),
            other => vec![items_of(other)],
        };
        if alternatives.iter().copied().flatten().any(depends_on_neighbours) {
            return Ok(vec![Self([Step::Rest(fragment(text, bytes_left)?)].into())]);
        }
        alternatives.into_iter().map(|items| Self::split(text, items, bytes_left)).collect()
    }

    fn split(text: &str, items: &[Ast], bytes_left: &mut usize) -> Result<Self, String> {
        let plain = |items: &[Ast]| items.iter().filter_map(character).collect::<Box<str>>();
        let suffix_length = items.iter().rev().map_while(character).count();
        let (mut items, suffix) = items.split_at(items.len() - suffix_length);
        let mut steps = Vec::new();
        if !suffix.is_empty() {
            steps.push(Step::Suffix(plain(suffix)));
        }
        while let Some(first) = items.first() {
            let mut compile = |length: usize| {
                let span = first.span().start.offset..items[length - 1].span().end.offset;
                fragment(&text[span], bytes_left)
            };
            let prefix_length = items.iter().map_while(character).count();
            let slash = items.iter().position(|item| character(item) == Some('/'));
            let (step, length) = match slash {
                _ if prefix_length > 0 => {
                    (Step::Prefix(plain(&items[..prefix_length])), prefix_length)
                }
                Some(slash) if items[..slash].iter().all(|item| stays_in_level(text, item)) => {
                    (Step::Level(compile(slash)?), slash)
                }
                Some(_) | None => (Step::Rest(compile(items.len())?), items.len()),
            };
            steps.push(step);
            items = &items[length..];
        }
        Ok(Self(steps.into()))
    }

    pub(super) fn matches(&self, topic: &str) -> bool {
        let rest = self.0.iter().try_fold(topic, |rest, step| match step {
            Step::Prefix(text) => rest.strip_prefix(&**text),
            Step::Suffix(text) => rest.strip_suffix(&**text),
            Step::Level(regex) => {
                let (level, rest) = rest.split_at(rest.find('/')?);
                regex.is_match(level).then_some(rest)
            }
            Step::Rest(regex) => regex.is_match(rest).then_some(""),
        });
        rest == Some("")
    }
}

/// The items of a concatenation, without the `^` and `$` around them, which are implied.
fn items_of(ast: &Ast) -> &[Ast] {
    let mut items = match ast {
        Ast::Concat(concat) => &concat.asts,
        other => std::slice::from_ref(other),
    };
    if let [Ast::Assertion(first), rest @ ..] = items
        && first.kind == AssertionKind::StartLine
    {
        items = rest;
    }
    if let [rest @ .., Ast::Assertion(last)] = items
        && last.kind == AssertionKind::EndLine
    {
        items = rest;
    }
    items
}

fn character(item: &Ast) -> Option<char> {
    if let Ast::Literal(literal) = item { Some(literal.c) } else { None }
}

/// Flags such as `(?i)` change the items after them, and assertions such as `\b` examine the text
/// around them.
fn depends_on_neighbours(item: &Ast) -> bool {
    match item {
        Ast::Flags(_) | Ast::Assertion(_) => true,
        Ast::Repetition(repetition) => depends_on_neighbours(&repetition.ast),
        Ast::Group(group) => depends_on_neighbours(&group.ast),
        Ast::Alternation(alternation) => alternation.asts.iter().any(depends_on_neighbours),
        Ast::Concat(concat) => concat.asts.iter().any(depends_on_neighbours),
        Ast::Empty(_)
        | Ast::Literal(_)
        | Ast::Dot(_)
        | Ast::ClassUnicode(_)
        | Ast::ClassPerl(_)
        | Ast::ClassBracketed(_) => false,
    }
}

fn stays_in_level(text: &str, item: &Ast) -> bool {
    Translator::new().translate(text, item).is_ok_and(|hir| !can_match_slash(&hir))
}

fn can_match_slash(hir: &Hir) -> bool {
    match hir.kind() {
        HirKind::Literal(literal) => literal.0.contains(&b'/'),
        HirKind::Class(Class::Unicode(class)) => {
            class.iter().any(|range| (range.start()..=range.end()).contains(&'/'))
        }
        HirKind::Class(Class::Bytes(class)) => {
            class.iter().any(|range| (range.start()..=range.end()).contains(&b'/'))
        }
        other => other.subs().iter().any(can_match_slash),
    }
}

/// Returns the compiled fragment, which matches only a whole text.
fn fragment(text: &str, bytes_left: &mut usize) -> Result<Arc<Regex>, String> {
    let regex = find_or_compile(text)?;
    *bytes_left = bytes_left.checked_sub(regex.memory_usage()).ok_or_else(too_large)?;
    Ok(regex)
}

fn find_or_compile(text: &str) -> Result<Arc<Regex>, String> {
    if let Some(regex) = FRAGMENTS.lock().by_text.get(text) {
        return Ok(Arc::clone(regex));
    }
    let config = Regex::config()
        .which_captures(WhichCaptures::Implicit)
        .nfa_size_limit(Some(EXPRESSIONS_BYTES))
        .hybrid_cache_capacity(EXPRESSIONS_BYTES);
    match Regex::builder().configure(config).build(&format!("^(?:{text})$")) {
        Ok(regex) => Ok(FRAGMENTS.lock().insert(text, regex)),
        Err(error) if error.size_limit().is_some() => Err(too_large()),
        Err(_) => Err(format!("{text:?} is not a supported regular expression")),
    }
}

fn too_large() -> String {
    format!("the regular expressions are too large: the limit is {EXPRESSIONS_BYTES} bytes")
}

/// Removes the fragments that no client uses whenever its size has doubled.
#[derive(Default)]
struct FragmentCache {
    by_text: HashMap<Box<str>, Arc<Regex>>,
    bytes: usize,
    bytes_after_cleanup: usize,
}

impl FragmentCache {
    fn insert(&mut self, text: &str, regex: Regex) -> Arc<Regex> {
        if self.bytes >= MIN_CACHE_BYTES.max(2 * self.bytes_after_cleanup) {
            self.by_text.retain(|_, regex| Arc::strong_count(regex) > 1);
            self.bytes = self.by_text.values().map(|regex| regex.memory_usage()).sum();
            self.bytes_after_cleanup = self.bytes;
        }
        self.bytes += regex.memory_usage();
        Arc::clone(self.by_text.entry(text.into()).or_insert_with(|| Arc::new(regex)))
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::sample::select;
    use proptest::test_runner::RngSeed;

    use super::*;

    const ITEMS: &[&str] = &[
        "a",
        "é",
        "/",
        "/",
        "/",
        r"\x2F",
        "|",
        "^",
        "$",
        r"\b",
        "(?i)",
        "(?m)",
        "(?i:A)",
        ".",
        ".*",
        "a*",
        "/?",
        "[^/]+",
        "[^a]",
        "(a|é)",
        "(a|/)",
        "(?:a+)?",
        "(a$)",
        "(?-u:[a/])",
        "()",
    ];

    /// All texts of up to four characters.
    fn topics() -> Vec<String> {
        let longer = |topics: Vec<String>, _| {
            let extend = |topic| ['a', 'A', 'é', '/'].map(|last| format!("{topic}{last}"));
            topics.iter().flat_map(extend).chain([String::new()]).collect()
        };
        (0..4).fold(vec![String::new()], longer)
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: RngSeed::Fixed(1),
            ..ProptestConfig::with_cases(2000)
        })]

        #[test]
        fn splitting_does_not_change_what_an_expression_matches(items in vec(select(ITEMS), 0..6)) {
            let text = items.concat();
            let whole = regex::Regex::new(&format!("^(?:{text})$")).unwrap();
            let mut bytes_left = EXPRESSIONS_BYTES;
            let split = Expression::compile(&text, &mut bytes_left).unwrap();
            for topic in topics() {
                let matches = split.iter().any(|expression| expression.matches(&topic));
                prop_assert_eq!(matches, whole.is_match(&topic), "{} and {}", text, topic);
            }
        }
    }

    #[test]
    fn a_full_cache_keeps_only_the_fragments_in_use() {
        let regex = Regex::new(r"\w").unwrap();
        let mut cache = FragmentCache::default();
        let used = cache.insert("used", regex.clone());
        for number in 0..1000 {
            cache.insert(&number.to_string(), regex.clone());
            assert!(cache.by_text.len() <= MIN_CACHE_BYTES / regex.memory_usage() + 1);
        }
        assert!(Arc::ptr_eq(&used, &cache.by_text["used"]));
    }
}
