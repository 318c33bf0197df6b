//! The limits that must hold before a file is parsed, and a way to meet the limit of size.

/// Without optimization, the lexer can use stack space for each character of a token.
const MAX_LINE_BYTES: usize = 10_000;
const MAX_EXTENDED_BYTES: usize = 400;

enum Statement {
    /// The parser copies the name after `extend` for each field.
    Extend {
        name_bytes: usize,
    },
    /// The parser copies the options after `extensions` for each range.
    Extensions {
        is_list: bool,
    },
    Other,
}

pub(super) fn check(text: &str) -> Result<(), String> {
    if let Some(index) = text.lines().position(|line| line.len() > MAX_LINE_BYTES) {
        return Err(format!("line {} is longer than {MAX_LINE_BYTES} bytes", index + 1));
    }
    let mut statement = Statement::Other;
    for token in tokens(text) {
        match (&mut statement, token) {
            (_, ";" | "{" | "}" | "=") => statement = Statement::Other,
            (Statement::Other, "extend") => statement = Statement::Extend { name_bytes: 0 },
            (Statement::Other, "extensions") => {
                statement = Statement::Extensions { is_list: false }
            }
            (Statement::Extend { name_bytes }, _) => {
                *name_bytes += token.len();
                if *name_bytes > MAX_EXTENDED_BYTES {
                    return Err(format!(
                        "the name after extend exceeds {MAX_EXTENDED_BYTES} bytes"
                    ));
                }
            }
            (Statement::Extensions { is_list }, ",") => *is_list = true,
            (Statement::Extensions { is_list: true }, "[") => {
                return Err("an extension range with options needs a statement of its own".into());
            }
            (Statement::Extensions { .. } | Statement::Other, _) => {}
        }
    }
    Ok(())
}

/// Removes comments and needless spaces. Each token stays on its line, for the sake of errors.
pub(super) fn shrink(mut rest: &str) -> String {
    let mut shrunk = String::new();
    while let Some(piece) = take_piece(&mut rest) {
        if !is_gap(piece) {
            shrunk.push_str(piece);
        } else if piece.contains('\n') {
            shrunk.extend(piece.matches('\n'));
        } else if !piece.starts_with("//") && !shrunk.ends_with([' ', '\n']) {
            shrunk.push(' ');
        }
    }
    shrunk + rest
}

/// Words, strings and punctuation. This need not agree with the parser on files that it refuses.
fn tokens(mut rest: &str) -> impl Iterator<Item = &str> {
    std::iter::from_fn(move || take_piece(&mut rest)).filter(|piece| !is_gap(piece))
}

fn is_gap(piece: &str) -> bool {
    is_line_comment(piece) || piece.starts_with("/*") || piece.starts_with(char::is_whitespace)
}

fn is_line_comment(text: &str) -> bool {
    text.starts_with("//") || text.starts_with('#')
}

/// Takes a token, a comment or one character of whitespace, unless the text ends within it.
fn take_piece<'a>(text: &mut &'a str) -> Option<&'a str> {
    let (rest, is_word) = (*text, |char: char| char.is_ascii_alphanumeric() || char == '_');
    let length = match rest.chars().next()? {
        _ if is_line_comment(rest) => rest.find('\n')?,
        _ if rest.starts_with("/*") => rest[2..].find("*/")? + 4,
        quote @ ('"' | '\'') => {
            let mut is_escaped = false;
            2 + rest[1..].find(|char: char| {
                let is_end = char == quote && !is_escaped;
                is_escaped = char == '\\' && !is_escaped;
                is_end
            })?
        }
        first if is_word(first) => rest.find(|char: char| !is_word(char))?,
        other => other.len_utf8(),
    };
    *text = &rest[length..];
    Some(&rest[..length])
}
