//! Reads Erlang terms, both in the external term format and as text.

use std::fmt;

/// An Erlang term.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Term {
    Atom(String),
    /// Integers of more than 120 bits are decoded as [`Term::Opaque`].
    Integer(i128),
    Float(f64),
    Binary(Vec<u8>),
    List(Vec<Term>),
    Tuple(Vec<Term>),
    Map(Vec<(Term, Term)>),
    /// A function, process ID, reference or very large integer. The import needs none of them, but
    /// they occur in the OpenTelemetry trace context that EMQX can store with a retained message.
    Opaque,
}

/// Terms that are nested more deeply are refused.
const MAX_DEPTH: usize = 64;
/// Larger integers may not fit in an `i128`.
const MAX_INTEGER_BYTES: usize = 15;
/// The first byte of an encoded term.
const VERSION: u8 = 131;

/// The types of encoded terms.
mod tag {
    pub(super) const NEW_FLOAT: u8 = 70;
    pub(super) const NEW_PID: u8 = 88;
    pub(super) const NEWER_REFERENCE: u8 = 90;
    pub(super) const SMALL_INTEGER: u8 = 97;
    pub(super) const INTEGER: u8 = 98;
    pub(super) const ATOM: u8 = 100;
    pub(super) const SMALL_TUPLE: u8 = 104;
    pub(super) const LARGE_TUPLE: u8 = 105;
    pub(super) const NIL: u8 = 106;
    pub(super) const STRING: u8 = 107;
    pub(super) const LIST: u8 = 108;
    pub(super) const BINARY: u8 = 109;
    pub(super) const SMALL_BIG: u8 = 110;
    pub(super) const NEW_FUN: u8 = 112;
    pub(super) const EXPORT: u8 = 113;
    pub(super) const SMALL_ATOM: u8 = 115;
    pub(super) const MAP: u8 = 116;
    pub(super) const ATOM_UTF8: u8 = 118;
    pub(super) const SMALL_ATOM_UTF8: u8 = 119;
}

impl Term {
    pub(super) fn is_atom(&self, name: &str) -> bool {
        matches!(self, Term::Atom(atom) if atom == name)
    }

    /// Returns an empty slice if the term is not a tuple.
    pub(super) fn as_tuple(&self) -> &[Term] {
        if let Term::Tuple(terms) = self { terms } else { &[] }
    }

    /// Returns an empty slice if the term is not a list.
    pub(super) fn as_list(&self) -> &[Term] {
        if let Term::List(terms) = self { terms } else { &[] }
    }

    pub(super) fn as_integer(&self) -> Option<i128> {
        if let Term::Integer(number) = self { Some(*number) } else { None }
    }

    /// Returns the bytes of a binary, or of a possibly nested list of bytes and binaries.
    pub(super) fn as_bytes(&self) -> Option<Vec<u8>> {
        match self {
            Term::Binary(bytes) => Some(bytes.clone()),
            Term::List(terms) => {
                let parts = terms.iter().map(|term| match term {
                    Term::Integer(byte) => u8::try_from(*byte).ok().map(|byte| vec![byte]),
                    Term::Binary(_) | Term::List(_) => term.as_bytes(),
                    Term::Atom(_)
                    | Term::Float(_)
                    | Term::Tuple(_)
                    | Term::Map(_)
                    | Term::Opaque => None,
                });
                Some(parts.collect::<Option<Vec<_>>>()?.concat())
            }
            Term::Atom(_)
            | Term::Integer(_)
            | Term::Float(_)
            | Term::Tuple(_)
            | Term::Map(_)
            | Term::Opaque => None,
        }
    }

    pub(super) fn as_text(&self) -> Option<String> {
        String::from_utf8(self.as_bytes()?).ok()
    }

    /// Looks up the atom `name` in a map.
    pub(super) fn get(&self, name: &str) -> Option<&Term> {
        let Term::Map(pairs) = self else { return None };
        pairs.iter().find(|(key, _)| key.is_atom(name)).map(|(_, value)| value)
    }

    /// Decodes the output of `erlang:term_to_binary/1`. An error text has no subject, for example
    /// "is truncated". The caller adds one.
    pub(super) fn decode(bytes: &[u8]) -> Result<Self, String> {
        let mut reader = BinaryTermReader(bytes);
        if reader.u8()? != VERSION {
            return Err("is not an encoded term".into());
        }
        reader.term(MAX_DEPTH)
    }
}

struct BinaryTermReader<'a>(&'a [u8]);

impl<'a> BinaryTermReader<'a> {
    fn take(&mut self, length: usize) -> Result<&'a [u8], String> {
        let (taken, rest) = self.0.split_at_checked(length).ok_or("is truncated")?;
        self.0 = rest;
        Ok(taken)
    }

    fn u8(&mut self) -> Result<u8, String> {
        Ok(self.take(1)?[0])
    }

    fn u16(&mut self) -> Result<usize, String> {
        let bytes = self.take(2)?;
        Ok(usize::from(bytes[0]) << 8 | usize::from(bytes[1]))
    }

    fn u32(&mut self) -> Result<usize, String> {
        Ok(self.u16()? << 16 | self.u16()?)
    }

    fn terms(&mut self, count: usize, depth_left: usize) -> Result<Vec<Term>, String> {
        (0..count).map(|_| self.term(depth_left)).collect()
    }

    fn atom(&mut self, length: usize) -> Result<Term, String> {
        Ok(Term::Atom(String::from_utf8_lossy(self.take(length)?).into_owned()))
    }

    fn term(&mut self, depth_left: usize) -> Result<Term, String> {
        let depth_left = depth_left.checked_sub(1).ok_or("is nested too deeply")?;
        Ok(match self.u8()? {
            tag::SMALL_INTEGER => Term::Integer(self.u8()?.into()),
            tag::INTEGER => Term::Integer((self.u32()? as u32 as i32).into()),
            tag::SMALL_BIG => self.big_integer()?,
            tag::NEW_FLOAT => {
                let bytes = self.take(8)?.try_into().map_err(|_| "is truncated")?;
                Term::Float(f64::from_be_bytes(bytes))
            }
            tag::ATOM | tag::ATOM_UTF8 => {
                let length = self.u16()?;
                self.atom(length)?
            }
            tag::SMALL_ATOM | tag::SMALL_ATOM_UTF8 => {
                let length = self.u8()?.into();
                self.atom(length)?
            }
            tag::SMALL_TUPLE => {
                let length = self.u8()?.into();
                Term::Tuple(self.terms(length, depth_left)?)
            }
            tag::LARGE_TUPLE => {
                let length = self.u32()?;
                Term::Tuple(self.terms(length, depth_left)?)
            }
            tag::NIL => Term::List(Vec::new()),
            tag::STRING => {
                let length = self.u16()?;
                let bytes = self.take(length)?;
                Term::List(bytes.iter().map(|byte| Term::Integer((*byte).into())).collect())
            }
            tag::LIST => {
                let length = self.u32()?;
                let terms = self.terms(length, depth_left)?;
                if self.term(depth_left)? != Term::List(Vec::new()) {
                    return Err("contains an improper list".into());
                }
                Term::List(terms)
            }
            tag::BINARY => {
                let length = self.u32()?;
                Term::Binary(self.take(length)?.to_vec())
            }
            tag::MAP => {
                let length = self.u32()?;
                let pair = |_| Ok((self.term(depth_left)?, self.term(depth_left)?));
                Term::Map((0..length).map(pair).collect::<Result<_, String>>()?)
            }
            tag::NEW_FUN => {
                // The size includes its own four bytes.
                let size = self.u32()?;
                self.opaque(0, size.saturating_sub(4), depth_left)?
            }
            // Module, function and arity.
            tag::EXPORT => self.opaque(3, 0, depth_left)?,
            // The node, then the ID, serial and creation number, with four bytes each.
            tag::NEW_PID => self.opaque(1, 12, depth_left)?,
            tag::NEWER_REFERENCE => {
                // The node, its creation number, and the words of the ID.
                let words = self.u16()?;
                self.opaque(1, 4 + 4 * words, depth_left)?
            }
            other => return Err(format!("contains a term of unknown type {other}")),
        })
    }

    /// Skips `term_count` terms, and then `byte_count` bytes.
    fn opaque(
        &mut self,
        term_count: usize,
        byte_count: usize,
        depth_left: usize,
    ) -> Result<Term, String> {
        self.terms(term_count, depth_left)?;
        self.take(byte_count)?;
        Ok(Term::Opaque)
    }

    fn big_integer(&mut self) -> Result<Term, String> {
        let length = self.u8()?.into();
        let is_negative = self.u8()? != 0;
        let digits = self.take(length)?;
        if digits.len() > MAX_INTEGER_BYTES {
            return Ok(Term::Opaque);
        }
        let number = digits.iter().rev().fold(0, |number, digit| number << 8 | i128::from(*digit));
        Ok(Term::Integer(if is_negative { -number } else { number }))
    }
}

/// A term with a syntax that the parser does not know.
pub(super) struct Unreadable<'a> {
    text: &'a str,
    problem: String,
}

impl Unreadable<'_> {
    /// After a missing dot or quote, the text includes the next rules.
    pub(super) fn may_deny(&self) -> bool {
        let mut parser = TextTermParser(self.text);
        self.text.contains("deny") || !["{", "allow", ","].into_iter().all(|it| parser.skip(it))
    }
}

impl fmt::Display for Unreadable<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:.200} ({})", self.text.lines().next().unwrap_or_default(), self.problem)
    }
}

/// Parses dot-terminated terms, as in a file for `file:consult/1`. Strings become binaries.
pub(super) fn parse_each(text: &str) -> Vec<Result<Term, Unreadable<'_>>> {
    let mut parser = TextTermParser(text);
    let mut terms = Vec::new();
    while parser.peek().is_some() {
        let start = parser.0;
        let term = parser.term(MAX_DEPTH).and_then(|term| parser.expect('.').map(|()| term));
        terms.push(term.map_err(|problem| {
            let (text, rest) = start.split_at(term_length(start));
            parser.0 = rest;
            Unreadable { text, problem }
        }));
    }
    terms
}

#[cfg(test)]
pub(super) fn parse(text: &str) -> Result<Vec<Term>, String> {
    parse_each(text).into_iter().map(|term| term.map_err(|error| error.problem)).collect()
}

/// Finds the dot that ends a term: the first outside quotes, comments, characters and numbers.
fn term_length(text: &str) -> usize {
    let mut characters = text.char_indices().peekable();
    let mut closing = None;
    while let Some((at, character)) = characters.next() {
        match (character, closing) {
            _ if closing == Some(character) => closing = None,
            ('\\', Some('"' | '\'')) => {
                characters.next();
            }
            ('$', None) => {
                characters.next_if(|(_, next)| *next == '\\');
                characters.next();
            }
            ('"' | '\'', None) => closing = Some(character),
            ('%', None) => closing = Some('\n'),
            ('.', None) if !text[at + 1..].starts_with(char::is_alphanumeric) => return at + 1,
            _ => {}
        }
    }
    text.len()
}

struct TextTermParser<'a>(&'a str);

impl TextTermParser<'_> {
    /// Skips spaces and comments, and returns the next character.
    fn peek(&mut self) -> Option<char> {
        loop {
            self.0 = self.0.trim_start();
            match self.0.strip_prefix('%') {
                Some(comment) => self.0 = comment.split_once('\n').map_or("", |(_, rest)| rest),
                None => return self.0.chars().next(),
            }
        }
    }

    /// Consumes `text` if it comes next, after any spaces and comments. Returns whether it did.
    fn skip(&mut self, text: &str) -> bool {
        self.peek();
        let rest = self.0.strip_prefix(text);
        self.0 = rest.unwrap_or(self.0);
        rest.is_some()
    }

    fn expect(&mut self, expected: char) -> Result<(), String> {
        if self.skip(expected.encode_utf8(&mut [0; 4])) {
            return Ok(());
        }
        let found: String = self.0.chars().take(20).collect();
        Err(format!("expected {expected:?}, but found {found:?}"))
    }

    fn term(&mut self, depth_left: usize) -> Result<Term, String> {
        let depth_left = depth_left.checked_sub(1).ok_or("the term is nested too deeply")?;
        if self.skip("<<") {
            return self.binary(depth_left);
        }
        if self.skip("(") {
            let term = self.term(depth_left)?;
            return self.expect(')').map(|()| term);
        }
        // These sigils have the escape sequences of a plain string.
        if self.skip("~b") || self.skip("~s") || self.skip("~") {
            return Ok(Term::Binary(self.quoted('"')?.into_bytes()));
        }
        match self.peek() {
            Some('{') => Ok(Term::Tuple(self.terms('{', '}', depth_left)?)),
            Some('[') => Ok(Term::List(self.terms('[', ']', depth_left)?)),
            Some('"') => Ok(Term::Binary(self.string()?.into_bytes())),
            Some('\'') => Ok(Term::Atom(self.quoted('\'')?)),
            _ => self.word(),
        }
    }

    /// Parses the segments after `<<`.
    fn binary(&mut self, depth_left: usize) -> Result<Term, String> {
        let mut segments = Vec::new();
        while self.peek() != Some('>') && (segments.is_empty() || self.skip(",")) {
            segments.push(self.term(depth_left)?);
            self.skip("/utf8");
        }
        self.expect('>')?;
        self.expect('>')?;
        Ok(Term::Binary(Term::List(segments).as_bytes().ok_or("expected a string after <<")?))
    }

    fn terms(&mut self, open: char, close: char, depth_left: usize) -> Result<Vec<Term>, String> {
        self.expect(open)?;
        let mut terms = Vec::new();
        while self.peek() != Some(close) {
            if !terms.is_empty() {
                self.expect(',')?;
            }
            terms.push(self.term(depth_left)?);
        }
        self.expect(close)?;
        Ok(terms)
    }

    /// Erlang joins strings that only spaces and comments separate.
    fn string(&mut self) -> Result<String, String> {
        let mut text = self.quoted('"')?;
        while !self.0.starts_with('"') && self.peek() == Some('"') {
            text += &self.quoted('"')?;
        }
        Ok(text)
    }

    fn quoted(&mut self, quote: char) -> Result<String, String> {
        self.expect(quote)?;
        let mut text = String::new();
        let mut characters = self.0.chars();
        while let Some(character) = characters.next() {
            match character {
                '\\' => text.push(unescape(&mut characters).ok_or("an escape is invalid")?),
                end if end == quote => {
                    self.0 = characters.as_str();
                    return Ok(text);
                }
                other => text.push(other),
            }
        }
        Err(format!("a string has no closing {quote}"))
    }

    /// Parses an atom or an integer.
    fn word(&mut self) -> Result<Term, String> {
        let is_end = |c: char| !(c.is_alphanumeric() || "_@-".contains(c));
        let (word, rest) = self.0.split_at(self.0.find(is_end).unwrap_or(self.0.len()));
        if word.is_empty() {
            let found: String = self.0.chars().take(20).collect();
            return Err(format!("expected a term, but found {found:?}"));
        }
        self.0 = rest;
        Ok(word.parse().map_or_else(|_| Term::Atom(word.to_owned()), Term::Integer))
    }
}

/// Decodes the sequence after a backslash.
fn unescape(characters: &mut std::str::Chars<'_>) -> Option<char> {
    let text = characters.as_str();
    let octal_digits = text.chars().take(3).take_while(|digit| digit.is_digit(8)).count();
    let code = match (text.strip_prefix("x{"), text.strip_prefix('x')) {
        (Some(rest), _) => Some((rest.split_once('}')?, 16)),
        (None, Some(rest)) => Some((rest.split_at_checked(2)?, 16)),
        (None, None) => (octal_digits > 0).then(|| (text.split_at(octal_digits), 8)),
    };
    if let Some(((digits, rest), radix)) = code {
        *characters = rest.chars();
        return char::from_u32(u32::from_str_radix(digits, radix).ok()?);
    }
    Some(match characters.next()? {
        'b' => '\x08',
        'd' => '\x7f',
        'e' => '\x1b',
        'f' => '\x0c',
        'n' => '\n',
        'r' => '\r',
        's' => ' ',
        't' => '\t',
        'v' => '\x0b',
        '^' => char::from_u32(u32::from(characters.next()?) % 32)?,
        other => other,
    })
}

/// Writes the term as in `acl.conf`. Binaries look like strings.
impl fmt::Display for Term {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let list = |f: &mut fmt::Formatter<'_>, terms: &[Term]| {
            terms.iter().enumerate().try_for_each(|(index, term)| {
                write!(f, "{}{term}", if index == 0 { "" } else { ", " })
            })
        };
        match self {
            Term::Atom(name) => f.write_str(name),
            Term::Integer(number) => write!(f, "{number}"),
            Term::Float(number) => write!(f, "{number}"),
            Term::Binary(bytes) => write!(f, "{:?}", String::from_utf8_lossy(bytes)),
            Term::List(terms) => {
                f.write_str("[")?;
                list(f, terms)?;
                f.write_str("]")
            }
            Term::Tuple(terms) => {
                f.write_str("{")?;
                list(f, terms)?;
                f.write_str("}")
            }
            Term::Map(_) => f.write_str("#{…}"),
            Term::Opaque => f.write_str("…"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn terms_are_decoded() {
        let encoded = b"\x83h\x05d\0\x02ab\
            l\0\0\0\x02a\x07b\xff\xff\xff\xffj\
            t\0\0\0\x01w\x03key\x6e\x02\x01\x01\x02\
            k\0\x02hi\
            m\0\0\0\x01x";
        let term = Term::decode(encoded).expect("the term is valid");
        assert_eq!(term.to_string(), r#"{ab, [7, -1], #{…}, [104, 105], "x"}"#);
        assert_eq!(term.as_tuple()[2].get("key"), Some(&Term::Integer(-513)));
        assert_eq!(term.as_tuple()[3].as_text().as_deref(), Some("hi"));
        for length in 0..encoded.len() {
            assert!(Term::decode(&encoded[..length]).is_err(), "{length} bytes");
        }
        let nested = [&b"\x83"[..], &b"h\x01".repeat(1000)].concat();
        assert_eq!(Term::decode(&nested), Err("is nested too deeply".into()));
    }

    #[test]
    fn the_terms_of_a_trace_context_are_skipped() {
        let trace_id = [&b"n\x10\0"[..], &[0xff; 16]].concat();
        let pid = [&b"Xw\x01n"[..], &[0; 12]].concat();
        let reference = [&b"Z\0\x03w\x01n"[..], &[0; 16]].concat();
        for term in [&b"p\0\0\0\x06xx"[..], b"qw\x01mw\x01fa\x01", &trace_id, &pid, &reference] {
            let decoded = Term::decode(&[b"\x83h\x02", term, b"a\x07"].concat());
            assert_eq!(decoded, Ok(Term::Tuple(vec![Term::Opaque, Term::Integer(7)])), "{term:?}");
        }
    }

    #[test]
    fn escape_sequences_are_decoded_or_refused() {
        assert_eq!(parse(r#""a\sb\t\\\."."#), Ok(vec![Term::Binary(b"a b\t\\.".to_vec())]));
        assert_eq!(parse(r#""\x{e9}\xe9\351\^A"."#), Ok(vec![Term::Binary("ééé\x01".into())]));
        assert!(parse(r#""\x{d800}"."#).is_err());
    }

    #[test]
    fn text_is_parsed() {
        let text = "%% comment\n{allow, {user, \"a\\\"b\"}, all, [<<\"x/#\">>, 'A b', 12]}. % end\n\n\
                    {deny, all}.\n%";
        let terms = parse(text).expect("the text is valid");
        let texts: Vec<String> = terms.iter().map(Term::to_string).collect();
        assert_eq!(texts, [r#"{allow, {user, "a\"b"}, all, ["x/#", A b, 12]}"#, "{deny, all}"]);
        for (text, expected) in [
            ("{a, b", "expected ','"),
            ("{a}", "expected '.'"),
            ("{a, \"b}.", "no closing \""),
            ("?.", "expected a term"),
            ("<<a>>.", "expected a string"),
            ("<<\"a\".", "expected '>'"),
        ] {
            let error = parse(text).expect_err("the text is invalid");
            assert!(error.contains(expected), "{text}: {error}");
        }
    }
}
