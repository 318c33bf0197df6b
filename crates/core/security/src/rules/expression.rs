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

use std::sync::{Arc, LazyLock};

use parking_lot::Mutex;
use regex::{RegexSet, RegexSetBuilder};
use regex_automata::meta::Regex;
use regex_automata::nfa::thompson::WhichCaptures;
use regex_syntax::ast::parse::Parser;
use regex_syntax::ast::{AssertionKind, Ast};
use regex_syntax::hir::translate::Translator;
use regex_syntax::hir::{Class, Hir, HirKind};
use sluice_limits::KB;

use super::shared_cache::SharedCache;

/// Size of one compiled list of regular expressions, and of its cache per thread. Above this, the
/// credential is refused. If the list exceeds the limit only when it is compiled for a specific
/// client, that client is refused.
pub(crate) const EXPRESSIONS_BYTES: usize = 1024 * KB;
/// Nesting depth of a regular expression. A credential with a deeper one is refused.
pub(crate) const EXPRESSION_NESTING: u32 = 32;

static FRAGMENTS: LazyLock<Mutex<SharedCache<Box<str>, Regex>>> =
    LazyLock::new(|| Mutex::new(SharedCache::new(EXPRESSIONS_BYTES)));

/// Matches a topic if one of its expressions matches all of it.
#[derive(Debug)]
pub(crate) enum ExpressionList {
    Split(Box<[Expression]>),
    /// Shares nothing with other clients.
    Whole(Box<RegexSet>),
}

impl ExpressionList {
    /// Splitting is only an optimization, and many fragments can be larger than one automaton. So
    /// a list is refused only if it cannot be compiled as a whole either.
    pub(crate) fn compile(texts: &[String]) -> Result<Self, String> {
        Self::split(texts).map_or_else(|| Self::whole(texts), Ok)
    }

    fn split(texts: &[String]) -> Option<Self> {
        // The limit applies to each of the two automata of an expression: forward and reverse.
        let mut bytes_left = 2 * EXPRESSIONS_BYTES;
        let mut expressions = Vec::new();
        for text in texts {
            expressions.extend(Expression::compile(text, &mut bytes_left)?);
        }
        Some(Self::Split(expressions.into()))
    }

    fn whole(texts: &[String]) -> Result<Self, String> {
        RegexSetBuilder::new(texts.iter().map(|text| format!("^(?:{text})$")))
            .size_limit(EXPRESSIONS_BYTES)
            .dfa_size_limit(EXPRESSIONS_BYTES)
            // `^(?:…)$` adds two nesting levels.
            .nest_limit(EXPRESSION_NESTING + 2)
            .build()
            .map(|set| Self::Whole(Box::new(set)))
            .map_err(|error| format!("the regular expressions are too large: {error}"))
    }

    pub(crate) fn matches(&self, topic: &str) -> bool {
        match self {
            Self::Split(list) => list.iter().any(|expression| expression.matches(topic)),
            Self::Whole(set) => set.is_match(topic),
        }
    }
}

/// Matches a topic if its steps, in order, consume all of it.
#[derive(Debug)]
pub(crate) struct Expression(Box<[Step]>);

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
    fn compile(text: &str, bytes_left: &mut usize) -> Option<Vec<Self>> {
        let ast = Parser::new().parse(text).ok()?;
        let alternatives = match &ast {
            Ast::Alternation(alternation) => alternation.asts.iter().map(items_of).collect(),
            other => vec![items_of(other)],
        };
        if alternatives.iter().copied().flatten().any(depends_on_neighbours) {
            return Some(vec![Self([Step::Rest(fragment(text, bytes_left)?)].into())]);
        }
        alternatives.into_iter().map(|items| Self::split(text, items, bytes_left)).collect()
    }

    fn split(text: &str, items: &[Ast], bytes_left: &mut usize) -> Option<Self> {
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
        Some(Self(steps.into()))
    }

    fn matches(&self, topic: &str) -> bool {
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
fn fragment(text: &str, bytes_left: &mut usize) -> Option<Arc<Regex>> {
    let regex = find_or_compile(text)?;
    *bytes_left = bytes_left.checked_sub(regex.memory_usage())?;
    Some(regex)
}

fn find_or_compile(text: &str) -> Option<Arc<Regex>> {
    if let Some(regex) = FRAGMENTS.lock().get(text) {
        return Some(regex);
    }
    let config = Regex::config()
        .which_captures(WhichCaptures::Implicit)
        // This engine has large tables, and serves to find the positions of groups.
        .onepass(false)
        .nfa_size_limit(Some(EXPRESSIONS_BYTES))
        .hybrid_cache_capacity(EXPRESSIONS_BYTES);
    let regex = Regex::builder().configure(config).build(&format!("^(?:{text})$")).ok()?;
    let bytes = regex.memory_usage();
    Some(FRAGMENTS.lock().insert(text.into(), regex, bytes))
}

/// Returns a one-line error message for a regular expression that cannot be compiled.
pub(crate) fn unsupported_expression(text: &str, error: &regex::Error) -> String {
    let error = error.to_string();
    // The lines before the last one show the position in the text.
    let reason = error.lines().last().unwrap_or_default().trim_start_matches("error: ");
    format!("{text:?} is not a supported regular expression: {reason}")
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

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
    fn ordinary_lists_with_groups_are_shared() {
        for (count, shape) in [(2, r"(\w+)/(\w+)/(\w+)"), (12, r"(\w+)/x")] {
            let texts: Vec<_> = (0..count).map(|number| format!("a{number}/{shape}")).collect();
            assert!(ExpressionList::split(&texts).is_some(), "{shape}");
        }
    }

    #[test]
    fn a_list_with_too_many_fragments_is_compiled_as_a_whole() {
        let texts = vec!["[ab]/".repeat(100); 32];
        let list = ExpressionList::compile(&texts).unwrap();
        assert_matches!(list, ExpressionList::Whole(_));
        assert!(list.matches(&"a/".repeat(100)) && !list.matches(&"a/".repeat(101)));
    }
}
