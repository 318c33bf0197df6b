//! Turns the placeholders of a query into parameters. The statement is fixed before any client
//! connects, so no value of a client can become part of it.

use sluice_databases::Driver;

use crate::credentials::database_login::Login;

/// A value that differs between clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Field {
    Username,
    ClientId,
    CommonName,
    Address,
    Password,
    Tenant,
}

/// The placeholders of EMQX 5, and those of EMQX 4, which need quotes in SQL.
const PLACEHOLDERS: [(&str, Field); 10] = [
    ("${username}", Field::Username),
    ("${clientid}", Field::ClientId),
    ("${cert_common_name}", Field::CommonName),
    ("${peerhost}", Field::Address),
    ("${password}", Field::Password),
    ("${tenant}", Field::Tenant),
    ("%u", Field::Username),
    ("%c", Field::ClientId),
    ("%C", Field::CommonName),
    ("%a", Field::Address),
];
/// EMQX's way to write a `$` that starts no placeholder.
const DOLLAR: &str = "${$}";
/// The only other placeholder of EMQX 4. As plain text, it would miss the rows that deny a client.
const SUBJECT: &str = "%d";
const NO_SUBJECT: &str = "%d, the certificate's subject, is not supported; %C is its common name";

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Piece {
    Text(String),
    Integer(i64),
    Value(Field),
    /// The value as a JSON string.
    Json(Field),
}

/// The value of a parameter for one client.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Argument {
    Null,
    Integer(i64),
    Bytes(Vec<u8>),
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Query {
    /// SQL, or the name of a Redis command.
    pub(super) statement: String,
    /// Only the keys of Redis have more than one piece.
    pub(super) parameters: Vec<Vec<Piece>>,
}

impl Query {
    /// A Redis command for one key.
    pub(super) fn of_key(command: &str, key: Vec<Piece>) -> Self {
        Self { statement: command.into(), parameters: vec![key] }
    }

    /// Reads SQL with the database's own parameters, `$1` or `?`, which stand for `values`.
    pub(super) fn positional(sql: &str, driver: Driver, values: &[Piece]) -> Result<Self, String> {
        let mut count = 0;
        for token in tokens(sql, driver)? {
            if token.starts_with("${") {
                return Err(format!("{token} needs the convention emqx"));
            }
            count = count.max(position(token, driver, count).unwrap_or(0));
        }
        let too_many = || format!("it has {count} parameters, but gets only {}", values.len());
        let values = values.get(..count).ok_or_else(too_many)?;
        let parameters = values.iter().map(|value| vec![value.clone()]).collect();
        Ok(Self { statement: sql.into(), parameters })
    }

    /// Reads SQL with EMQX's placeholders, which may be in quotes.
    pub(super) fn named(sql: &str, driver: Driver) -> Result<Self, String> {
        let (mut statement, mut parameters) = (String::new(), Vec::new());
        let tokens = tokens(sql, driver)?;
        // In EMQX 5, `'%a'` is only a pattern for LIKE, or the format of a date.
        let is_named = |token: &str| token.trim_start_matches(['\'', '"']).starts_with("${");
        let is_version_4 = !tokens.iter().copied().any(is_named);
        for token in tokens {
            let is_quoted = token.starts_with(['\'', '"']);
            let inner = if is_quoted { &token[1..token.len() - 1] } else { token };
            if let Some((field, "")) = placeholder(inner)
                && (is_version_4 || is_named(token))
            {
                // Each occurrence is a parameter, because PostgreSQL gives each only one type.
                parameters.push(vec![Piece::Value(field)]);
                match driver {
                    Driver::Postgresql => statement += &format!("${}", parameters.len()),
                    Driver::Mysql | Driver::Redis => statement.push('?'),
                }
            } else if is_version_4 && inner == SUBJECT {
                return Err(NO_SUBJECT.into());
            } else if position(token, driver, 0).is_some() {
                return Err(format!("{token} needs the convention go-auth"));
            } else if is_quoted && inner.replace(DOLLAR, "").contains("${") {
                return Err(format!("{token}: expected one known placeholder, and no other text"));
            } else if token.starts_with("${") && token != DOLLAR {
                return Err(format!("unknown placeholder {token}"));
            } else {
                statement += &token.replace(DOLLAR, "$");
            }
        }
        Ok(Self { statement, parameters })
    }

    /// Reads one of the Redis commands in `names`, with EMQX's placeholders in its key.
    pub(super) fn command(text: &str, names: &[&str]) -> Result<Self, String> {
        let words = words(text)?;
        let [name, key, fields @ ..] = &words[..] else {
            return Err("expected a command and a key".into());
        };
        let name = names.iter().find(|known| known.eq_ignore_ascii_case(name));
        let name = name.ok_or_else(|| format!("expected {}", names.join(" or ")))?;
        if text.contains(SUBJECT) && !text.contains("${") {
            return Err(NO_SUBJECT.into());
        }
        let has_placeholder = |field: &&String| {
            field.contains("${") || PLACEHOLDERS.iter().any(|(name, _)| field.contains(*name))
        };
        if let Some(field) = fields.iter().find(has_placeholder) {
            return Err(format!("{field}: only the key can contain a placeholder"));
        }
        let mut query = Self::of_key(name, pieces(key)?);
        query.parameters.extend(fields.iter().map(|field| vec![Piece::Text(field.clone())]));
        Ok(query)
    }

    pub(super) fn uses(&self, field: Field) -> bool {
        let mut pieces = self.parameters.iter().flatten();
        pieces
            .any(|piece| matches!(piece, Piece::Value(used) | Piece::Json(used) if *used == field))
    }

    /// As in EMQX, a value that the client does not have is empty.
    pub(super) fn arguments(&self, login: &Login, password: &[u8]) -> Vec<Argument> {
        let value = |field: &Field| -> Vec<u8> {
            match field {
                Field::Username => login.username.as_deref().unwrap_or_default().into(),
                Field::ClientId => login.client_id.as_bytes().into(),
                Field::CommonName => login.cn.as_deref().unwrap_or_default().into(),
                Field::Address => login.address.map_or_else(Vec::new, |ip| ip.to_string().into()),
                Field::Password => password.into(),
                Field::Tenant => login.tenant.as_deref().unwrap_or_default().into(),
            }
        };
        let bytes = |piece: &Piece| match piece {
            Piece::Text(text) => text.clone().into_bytes(),
            Piece::Integer(number) => number.to_string().into(),
            Piece::Value(field) => value(field),
            Piece::Json(field) => {
                serde_json::Value::from(String::from_utf8_lossy(&value(field))).to_string().into()
            }
        };
        let argument = |pieces: &Vec<Piece>| match pieces[..] {
            [Piece::Integer(number)] => Argument::Integer(number),
            // PostgreSQL would refuse to compare an empty text with an `inet` column.
            [Piece::Value(Field::Address)] if login.address.is_none() => Argument::Null,
            _ => Argument::Bytes(pieces.iter().flat_map(bytes).collect()),
        };
        self.parameters.iter().map(argument).collect()
    }
}

/// Returns the placeholder with which `text` begins, and the rest.
fn placeholder(text: &str) -> Option<(Field, &str)> {
    PLACEHOLDERS.into_iter().find_map(|(name, field)| Some((field, text.strip_prefix(name)?)))
}

/// The number of the parameter that `token` is, if `earlier` parameters precede it.
pub(super) fn position(token: &str, driver: Driver, earlier: usize) -> Option<usize> {
    match driver {
        Driver::Postgresql => token.strip_prefix('$')?.parse().ok(),
        Driver::Mysql | Driver::Redis => (token == "?").then_some(earlier + 1),
    }
}

/// Splits SQL into quoted texts, comments, placeholders, parameters and single characters.
pub(super) fn tokens(mut sql: &str, driver: Driver) -> Result<Vec<&str>, String> {
    let is_mysql = driver == Driver::Mysql;
    let mut tokens = Vec::new();
    while let Some(first) = sql.chars().next() {
        let through = |end: &str| sql.find(end).map_or(sql.len(), |start| start + end.len());
        let length = match first {
            '\'' | '"' | '`' => quoted_length(sql, is_mysql).ok_or("a quote is not closed")?,
            '#' if is_mysql => through("\n"),
            '-' if sql.starts_with("--") => through("\n"),
            '/' if sql.starts_with("/*") => through("*/"),
            '$' if sql.starts_with("${") => through("}"),
            '$' => 1 + sql[1..].bytes().take_while(u8::is_ascii_digit).count(),
            other => other.len_utf8(),
        };
        let (token, rest) = sql.split_at(length);
        tokens.push(token);
        sql = rest;
    }
    Ok(tokens)
}

/// The length of the quoted text with which `sql` begins. A doubled quote does not end it.
fn quoted_length(sql: &str, has_escapes: bool) -> Option<usize> {
    let bytes = sql.as_bytes();
    let (quote, mut index) = (bytes[0], 1);
    loop {
        let byte = *bytes.get(index)?;
        if byte == quote && bytes.get(index + 1) != Some(&quote) {
            return Some(index + 1);
        }
        index += if byte == quote || (has_escapes && byte == b'\\') { 2 } else { 1 };
    }
}

/// Splits a Redis command at the spaces outside quotes.
fn words(text: &str) -> Result<Vec<String>, String> {
    let (mut words, mut word, mut quote) = (Vec::new(), String::new(), None);
    let mut characters = text.chars().chain([' ']);
    while let Some(character) = characters.next() {
        match (character, quote) {
            ('\'' | '"', None) => quote = Some(character),
            ('\\', Some('"')) => word.extend(characters.next()),
            _ if quote == Some(character) => quote = None,
            (_, None) if character.is_ascii_whitespace() => words.push(std::mem::take(&mut word)),
            _ => word.push(character),
        }
    }
    words.retain(|word| !word.is_empty());
    if quote.is_some() { Err("a quote is not closed".into()) } else { Ok(words) }
}

fn pieces(mut key: &str) -> Result<Vec<Piece>, String> {
    let mut pieces = Vec::new();
    while !key.is_empty() {
        let (piece, rest) = if let Some((field, rest)) = placeholder(key) {
            (Piece::Value(field), rest)
        } else if let Some(rest) = key.strip_prefix(DOLLAR) {
            (Piece::Text("$".into()), rest)
        } else if key.starts_with("${") {
            return Err(format!("unknown placeholder {key}"));
        } else {
            let next = key.match_indices(['$', '%']).map(|(at, _)| at).find(|at| *at > 0);
            let (text, rest) = key.split_at(next.unwrap_or(key.len()));
            (Piece::Text(text.into()), rest)
        };
        pieces.push(piece);
        key = rest;
    }
    Ok(pieces)
}
