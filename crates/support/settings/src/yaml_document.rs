//! Reads a YAML file that an operator has written. Every value keeps its text, so the password
//! `1.10` does not become `1.1`. Errors contain no values, so they are safe to log.

use std::collections::{HashMap, HashSet};
use std::fmt;
use std::rc::Rc;

use granit_parser::{ErrorKind, Event, Parser, ScalarStyle, ScanError, StrInput};

use super::parse_error::leading_name;

const MAX_DEPTH: usize = 128;
/// With its aliases expanded, a document can have this many times the size of its text, within the
/// two bounds below.
const MAX_EXPANSION: usize = 64;
const MIN_SIZE_LIMIT_MIB: usize = 16;
const MAX_SIZE_LIMIT_MIB: usize = 512;
/// What a key or a value adds to that size, besides its text.
const NODE_BYTES: usize = 32;

/// The error for [`YamlValue::Tagged`].
pub const UNSUPPORTED_TAG: &str =
    "YAML tags are not supported; remove the tag, or quote a value that starts with `!`";

#[derive(Clone)]
pub struct YamlNode {
    /// The line of its key, or else its own first line.
    pub line: usize,
    pub value: YamlValue,
    /// How deeply the lists and mappings in it are nested.
    levels: usize,
}

/// An alias shares the memory of the value that it refers to.
#[derive(Clone)]
pub enum YamlValue {
    /// Nothing is written, as after `key:`.
    Omitted,
    /// `null` or `~`.
    Null,
    /// Text without quotes, which may stand for a number or a boolean.
    Plain(Rc<str>),
    /// Text in quotes or in a block.
    Quoted(Rc<str>),
    List(Rc<[YamlNode]>),
    /// The keys are distinct, and in the order of the file.
    Mapping(Rc<[(Rc<str>, YamlNode)]>),
    /// Any value with a tag. The tag is not kept: it may be a password that starts with `!`.
    Tagged,
}

#[derive(Debug)]
pub struct YamlError {
    pub line: usize,
    pub problem: String,
}

impl YamlError {
    pub fn new(line: usize, problem: impl Into<String>) -> Self {
        Self { line, problem: problem.into() }
    }
}

impl fmt::Display for YamlError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "line {}: {}", self.line, self.problem)
    }
}

impl YamlNode {
    /// Follows a path of keys and list indexes as far as it exists, and returns the line there.
    pub fn line_at(&self, path: &[String]) -> usize {
        let Some((step, rest)) = path.split_first() else { return self.line };
        let child = if let YamlValue::Mapping(entries) = &self.value {
            entries.iter().find(|entry| *entry.0 == **step).map(|entry| &entry.1)
        } else if let YamlValue::List(items) = &self.value {
            step.parse::<usize>().ok().and_then(|index| items.get(index))
        } else {
            None
        };
        child.map_or(self.line, |child| child.line_at(rest))
    }

    pub(super) fn is_null(&self) -> bool {
        matches!(self.value, YamlValue::Omitted | YamlValue::Null)
    }

    pub(super) fn text(&self) -> Option<&str> {
        match &self.value {
            YamlValue::Plain(text) | YamlValue::Quoted(text) => Some(&**text),
            YamlValue::Omitted
            | YamlValue::Null
            | YamlValue::List(_)
            | YamlValue::Mapping(_)
            | YamlValue::Tagged => None,
        }
    }
}

/// Parses a file with at most one document. Stops as soon as it exceeds a limit.
pub fn parse_yaml(yaml: &str) -> Result<YamlNode, YamlError> {
    // A block at the end of a file must not gain a line break, which would change a password.
    let options = granit_parser::options! { block_scalar_eof_without_line_feed: true };
    let max_mib = yaml.len().saturating_mul(MAX_EXPANSION) >> 20;
    let mut reader = TreeReader {
        yaml,
        parser: Parser::new_from_str_with_options(yaml, options),
        anchors: HashMap::new(),
        bytes: 0,
        max_mib: max_mib.clamp(MIN_SIZE_LIMIT_MIB, MAX_SIZE_LIMIT_MIB),
    };
    let mut root = None;
    while let Some((event, line)) = reader.next_event()? {
        if matches!(event, Event::DocumentStart { .. }) {
            if root.is_some() {
                let problem = "a file can have only one document: remove this line, or split it";
                return Err(YamlError::new(line, problem));
            }
            root = reader.next_node(0)?;
        }
    }
    Ok(root.unwrap_or(YamlNode { line: 1, value: YamlValue::Omitted, levels: 0 }))
}

struct TreeReader<'a> {
    yaml: &'a str,
    parser: Parser<'a, StrInput<'a>>,
    /// The node and the expanded size of each anchor.
    anchors: HashMap<usize, (YamlNode, usize)>,
    /// The expanded size so far.
    bytes: usize,
    max_mib: usize,
}

impl<'a> TreeReader<'a> {
    /// Returns an event with its line.
    fn next_event(&mut self) -> Result<Option<(Event<'a>, usize)>, YamlError> {
        let next = self.parser.next_event().transpose();
        let next = next.map_err(|error| explain(&error, self.yaml))?;
        Ok(next.map(|(event, span)| (event, span.start.line())))
    }

    /// Reads a node inside `depth` lists and mappings. `None`: the innermost of them has ended.
    fn next_node(&mut self, depth: usize) -> Result<Option<YamlNode>, YamlError> {
        let Some((event, line)) = self.next_event()? else { return Ok(None) };
        let (anchor, has_tag) = (event.anchor_id(), event.tag().is_some());
        let bytes_before = self.bytes;
        let (value, levels) = match event {
            Event::Scalar { value, style, .. } => {
                self.bytes += value.len();
                (scalar(&value, style), 0)
            }
            Event::SequenceStart { .. } | Event::MappingStart { .. } if depth == MAX_DEPTH => {
                return Err(too_deep(line));
            }
            Event::SequenceStart { .. } => self.list(depth + 1)?,
            Event::MappingStart { .. } => self.mapping(depth + 1)?,
            Event::Alias { anchor_id, .. } => {
                let Some((node, bytes)) = self.anchors.get(&anchor_id) else {
                    return Err(YamlError::new(line, "an alias is inside the value it refers to"));
                };
                if depth + node.levels > MAX_DEPTH {
                    return Err(too_deep(line));
                }
                self.bytes += *bytes;
                (node.value.clone(), node.levels)
            }
            _ => return Ok(None),
        };
        self.bytes += NODE_BYTES;
        if self.bytes > self.max_mib << 20 {
            let problem =
                format!("with its aliases expanded, the file is larger than {} MiB", self.max_mib);
            return Err(YamlError::new(line, problem));
        }
        let node =
            YamlNode { line, value: if has_tag { YamlValue::Tagged } else { value }, levels };
        if let Some(anchor) = anchor {
            self.anchors.insert(anchor, (node.clone(), self.bytes - bytes_before));
        }
        Ok(Some(node))
    }

    /// Returns the value and its levels, as does [`Self::mapping`].
    fn list(&mut self, depth: usize) -> Result<(YamlValue, usize), YamlError> {
        let (mut items, mut levels) = (Vec::new(), 0);
        while let Some(item) = self.next_node(depth)? {
            levels = item.levels.max(levels);
            items.push(item);
        }
        Ok((YamlValue::List(items.into()), levels + 1))
    }

    fn mapping(&mut self, depth: usize) -> Result<(YamlValue, usize), YamlError> {
        let (mut entries, mut keys, mut levels) = (Vec::new(), HashSet::new(), 0);
        while let Some(YamlNode { line, value, .. }) = self.next_node(depth)? {
            let (YamlValue::Plain(key) | YamlValue::Quoted(key)) = value else {
                let problem = "a key must be text; quote `null`, and text that starts with { or [";
                return Err(YamlError::new(line, problem));
            };
            if !keys.insert(Rc::clone(&key)) {
                let problem = format!("the key `{}` occurs twice", leading_name(&key));
                return Err(YamlError::new(line, problem));
            }
            let Some(node) = self.next_node(depth)? else { break };
            levels = node.levels.max(levels);
            entries.push((key, YamlNode { line, ..node }));
        }
        Ok((YamlValue::Mapping(entries.into()), levels + 1))
    }
}

fn scalar(text: &str, style: ScalarStyle) -> YamlValue {
    match (style, text) {
        (ScalarStyle::Plain { implicit: true, .. }, _) => YamlValue::Omitted,
        (ScalarStyle::Plain { .. }, "~" | "null" | "Null" | "NULL") => YamlValue::Null,
        (ScalarStyle::Plain { .. }, _) => YamlValue::Plain(text.into()),
        _ => YamlValue::Quoted(text.into()),
    }
}

fn too_deep(line: usize) -> YamlError {
    YamlError::new(line, format!("values are nested more than {MAX_DEPTH} levels deep"))
}

/// Adds advice for common mistakes. The parser's own text could quote a character of a secret.
fn explain(error: &ScanError, yaml: &str) -> YamlError {
    const NOT_ALLOWED: &str = "YAML does not allow a character in this line; indent with spaces \
        instead of tabs, remove Markdown's ```, and quote a value that starts with @ or %";
    let line = error.marker().line();
    let lines = || yaml.lines().zip(1_usize..);
    // The parser can notice a key without its space as late as in the next line.
    let mut nearby = lines().skip(line.saturating_sub(2)).take(2);
    if let Some((_, line)) =
        nearby.find(|(text, _)| text.contains(":\u{a0}") || text.starts_with('\u{a0}'))
    {
        return YamlError::new(line, "replace the no-break space with a plain one");
    }
    match error.kind() {
        ErrorKind::RecursionLimitExceeded => too_deep(line),
        ErrorKind::UnexpectedCharacter { .. } | ErrorKind::TabInBlockIndentation => {
            YamlError::new(line, NOT_ALLOWED)
        }
        // The error points to the value before the tab.
        ErrorKind::TabInPlainScalar => {
            let has_tab = |text: &str| text.trim_matches(' ').starts_with('\t');
            let tab = lines().skip(line).find(|(text, _)| has_tab(text) && !text.trim().is_empty());
            YamlError::new(tab.map_or(line, |(_, line)| line), NOT_ALLOWED)
        }
        other => YamlError::new(line, other.to_string()),
    }
}

/// Whether `name` occurs with the colon of a key. Other keys must not be shown: between braces,
/// YAML reads the end of `password: ab,cd` as the key `cd`.
pub(super) fn is_written_as_key(name: &str, yaml: &str) -> bool {
    yaml.match_indices(name).any(|(start, _)| {
        let mut rest = yaml[start + name.len()..].trim_start_matches(' ').chars();
        match rest.next() {
            Some(':') => rest.next().is_none_or(char::is_whitespace),
            Some('"' | '\'') => rest.as_str().trim_start().starts_with(':'),
            Some(_) | None => false,
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const TOO_DEEP: &str = "values are nested more than 128 levels deep";

    fn error_of(yaml: &str) -> String {
        parse_yaml(yaml).err().expect("the document is invalid").to_string()
    }

    fn nested(depth: usize, value: &str) -> String {
        format!("{}{value}{}", "[".repeat(depth), "]".repeat(depth))
    }

    #[test]
    fn the_depth_is_limited() {
        assert!(parse_yaml(&nested(MAX_DEPTH, "")).is_ok());
        for yaml in [nested(MAX_DEPTH + 1, ""), "- ".repeat(100_000), "[\"]\",".repeat(100_000)] {
            assert_eq!(error_of(&yaml), format!("line 1: {TOO_DEEP}"));
        }
        let brackets = "[".repeat(10_000);
        assert!(parse_yaml(&format!("a: '{brackets}' # {brackets}")).is_ok());
    }

    #[test]
    fn an_alias_adds_the_depth_of_its_value() {
        let yaml = |depth| format!("a: &a {}\nb: {}", nested(100, "x"), nested(depth, "*a "));
        assert!(parse_yaml(&yaml(27)).is_ok());
        assert_eq!(error_of(&yaml(28)), format!("line 2: {TOO_DEEP}"));
        assert!(error_of("a: &a [*a ]").contains("an alias is inside"));
    }

    #[test]
    fn the_expanded_size_is_limited() {
        let repeated = |value: &str, times| format!("a: &a {value}\nb: [{}]", "*a, ".repeat(times));
        let (text, list) = ("x".repeat(70_000), format!("[{}]", "1,".repeat(5000)));
        let doubled = |level: usize| format!("a{0}: &a{0} [*a{level}, *a{level}]\n", level + 1);
        let doubling: String = (0..100).map(doubled).collect();
        for yaml in
            [repeated(&text, 30_000), repeated(&list, 10_000), format!("a: &a0 x\n{doubling}")]
        {
            assert!(error_of(&yaml).ends_with("the file is larger than 16 MiB"));
        }
        assert!(parse_yaml(&repeated(&text, 200)).is_ok());
        assert!(parse_yaml(&repeated(&"x".repeat(1 << 20), 50)).is_ok(), "the limit grows");
    }

    #[test]
    fn a_tab_or_a_code_fence_is_explained() {
        for (yaml, line) in [
            ("a:\n\tb: 1", "line 2: "),
            ("a:\n  b: 1\n\n\tc: 2", "line 4: "),
            ("```yaml\na: 1", "line 1: "),
        ] {
            let error = error_of(yaml);
            assert!(error.starts_with(line) && error.contains("instead of tabs"), "{error}");
        }
    }

    #[test]
    fn a_value_has_the_line_of_its_key() {
        let root = parse_yaml("# note\na:\n  - x\n  - b:\n      c: 1\n").unwrap();
        let line = |path: &str| root.line_at(&Vec::from_iter(path.split('/').map(String::from)));
        assert_eq!(["a", "a/0", "a/1/b", "a/1/b/c", "a/1/missing"].map(line), [2, 3, 4, 5, 4]);
    }
}
