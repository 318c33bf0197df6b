//! Reads `cluster.hocon` as EMQX writes it: HOCON without substitutions and includes.

use serde_json::{Map, Value};

/// Values that are nested more deeply are refused.
const MAX_DEPTH: usize = 64;

/// Returns the fields of the file. All values are strings, lists or objects.
pub(super) fn parse(text: &str) -> Result<Value, String> {
    let mut parser = HoconParser { text, at: 0 };
    let fields = parser.fields(MAX_DEPTH)?;
    match parser.peek() {
        None => Ok(fields),
        Some(_) => Err(parser.expected("a key")),
    }
}

/// A repeated key adds to an object, and replaces any other value.
fn merge(old: &mut Value, new: Value) {
    match (old, new) {
        (Value::Object(old), Value::Object(new)) => {
            new.into_iter()
                .for_each(|(key, value)| merge(old.entry(key).or_insert(Value::Null), value));
        }
        (old, new) => *old = new,
    }
}

struct HoconParser<'a> {
    text: &'a str,
    at: usize,
}

impl<'a> HoconParser<'a> {
    fn rest(&self) -> &'a str {
        &self.text[self.at..]
    }

    /// Skips whitespace, commas and comments, and returns the next character.
    fn peek(&mut self) -> Option<char> {
        self.skip_ignored();
        self.rest().chars().next()
    }

    fn skip_ignored(&mut self) {
        loop {
            let rest = self.rest().trim_start_matches(|c: char| c.is_whitespace() || c == ',');
            self.at = self.text.len() - rest.len();
            if !rest.starts_with('#') && !rest.starts_with("//") {
                return;
            }
            self.at += rest.find('\n').unwrap_or(rest.len());
        }
    }

    /// Skips `text` if it comes next, and returns whether it did.
    fn skip(&mut self, text: &str) -> bool {
        let is_next = self.rest().starts_with(text);
        self.at += if is_next { text.len() } else { 0 };
        is_next
    }

    /// The error does not quote the text, because the file contains passwords.
    fn expected(&self, expected: &str) -> String {
        let line = self.text[..self.at].matches('\n').count() + 1;
        format!("line {line}: expected {expected}")
    }

    /// Parses fields up to a closing brace or the end.
    fn fields(&mut self, depth_left: usize) -> Result<Value, String> {
        let mut fields = Value::Object(Map::new());
        while !matches!(self.peek(), None | Some('}')) {
            let mut path = Vec::new();
            while path.is_empty() || self.skip(".") {
                path.push(self.text(|c| c.is_whitespace() || "={:}.".contains(c))?);
            }
            self.skip_ignored();
            if !self.skip("=") && !self.skip(":") && !self.rest().starts_with('{') {
                return Err(self.expected("= or {"));
            }
            let value = self.value(depth_left.saturating_sub(path.len() - 1))?;
            let nest = |value, key| Value::from_iter([(key, value)]);
            merge(&mut fields, path.into_iter().rev().fold(value, nest));
        }
        Ok(fields)
    }

    fn value(&mut self, depth_left: usize) -> Result<Value, String> {
        let depth_left = depth_left.checked_sub(1).ok_or("the values are nested too deeply")?;
        match self.peek() {
            Some('{') => {
                self.at += 1;
                let fields = self.fields(depth_left)?;
                if self.skip("}") { Ok(fields) } else { Err(self.expected("}")) }
            }
            Some('[') => {
                self.at += 1;
                let mut values = Vec::new();
                while self.peek() != Some(']') {
                    values.push(self.value(depth_left)?);
                }
                self.at += 1;
                Ok(Value::Array(values))
            }
            _ => Ok(Value::String(self.text(|c| "\n,]}#".contains(c))?)),
        }
    }

    /// Parses a quoted string, or an unquoted one up to a character for which `is_end` is true.
    fn text(&mut self, is_end: impl Fn(char) -> bool) -> Result<String, String> {
        if self.skip("\"\"\"") {
            return self.triple_quoted_text();
        }
        let rest = self.rest();
        if !rest.starts_with('"') {
            let length = rest.find(is_end).unwrap_or(rest.len());
            if length == 0 {
                return Err(self.expected("a value"));
            }
            self.at += length;
            return Ok(rest[..length].trim_end().to_owned());
        }
        // HOCON escapes characters like JSON.
        let mut values = serde_json::Deserializer::from_str(rest).into_iter::<String>();
        let Some(Ok(text)) = values.next() else { return Err(self.expected("a string")) };
        self.at += values.byte_offset();
        Ok(text)
    }

    /// Parses the text after `"""`. In the form `"""~ … ~"""`, the common indentation of the lines
    /// is removed.
    fn triple_quoted_text(&mut self) -> Result<String, String> {
        let rest = self.rest();
        let length = rest.find("\"\"\"").ok_or_else(|| self.expected("a closing \"\"\""))?;
        self.at += length + 3;
        let text = &rest[..length];
        let Some(text) = text.strip_prefix("~\n") else { return Ok(text.to_owned()) };
        let text = text.strip_suffix('~').unwrap_or(text);
        let indent = |line: &str| line.len() - line.trim_start_matches(' ').len();
        let non_blank = text.lines().filter(|line| !line.trim().is_empty());
        let common = non_blank.map(indent).min().unwrap_or(0);
        let lines = text.lines().map(|line| line.get(common..).unwrap_or_default());
        Ok(lines.collect::<Vec<_>>().join("\n"))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn values_are_parsed() {
        let text = r#"
authentication = [
  {
    backend = built_in_database
    password_hash_algorithm {name = sha256, salt_position = suffix}
  },
  {mechanism = jwt, "use_jwks" = false}
]
## comment
mqtt {max_packet_size = 1MB}
authorization {
  sources = [
    {
      rules = """~
        {allow,{user,"a"},all,["a"]}.

          {deny,all}.
      ~"""
      type = file
    }
  ]
  text = "a\n\"b\" "
  empty {}
}
"#;
        let expected = json!({
            "authentication": [
                { "backend": "built_in_database",
                  "password_hash_algorithm": { "name": "sha256", "salt_position": "suffix" } },
                { "mechanism": "jwt", "use_jwks": "false" }
            ],
            "mqtt": { "max_packet_size": "1MB" },
            "authorization": {
                "sources": [{ "type": "file",
                    "rules": "{allow,{user,\"a\"},all,[\"a\"]}.\n\n  {deny,all}.\n" }],
                "text": "a\n\"b\" ",
                "empty": {}
            }
        });
        assert_eq!(parse(text), Ok(expected));
        assert_eq!(parse(""), Ok(json!({})));
    }

    #[test]
    fn invalid_text_is_refused() {
        for (text, expected) in [
            ("a {\nb = 1", "line 2: expected }"),
            ("a = 1\n}", "line 2: expected a key"),
            ("a = 1\n\n  }", "line 3: expected a key"),
            ("a = [1", "expected a value"),
            ("a\nb\n", "expected = or {"),
            ("a = \"\"\"b", "a closing"),
            ("}", "expected a key"),
        ] {
            let error = parse(text).expect_err("the text is invalid");
            assert!(error.contains(expected), "{text}: {error}");
        }
        let error = parse(&"a = {".repeat(1000)).expect_err("the text is invalid");
        assert!(error.contains("too deeply"), "{error}");
    }

    #[test]
    fn an_error_does_not_quote_a_password() {
        let error = parse(r#"password = "secret\q""#).expect_err("the escape is invalid");
        assert!(error.contains("line 1") && !error.contains("secret"), "{error}");
    }
}
