//! Strings that contain expressions, such as `devices/${levels[1]}`.

use serde_json::Value;
use sluice_outbound::percent_encode;

use crate::expression::{Expression, ExpressionContext};
use crate::output::Output;

#[derive(Debug, Default)]
pub(crate) struct Template(Vec<TemplatePart>);

#[derive(Debug)]
enum TemplatePart {
    Text(String),
    Expression(Expression),
}

/// How values are escaped, so that they cannot change the meaning of the text around them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Escape {
    No,
    /// Like `No`, but a missing or empty value is an error.
    #[cfg_attr(not(feature = "kafka"), expect(dead_code, reason = "only for Kafka's topics"))]
    Required,
    Json,
    Url,
    /// `application/x-www-form-urlencoded`.
    Form,
}

impl Template {
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        Self::parse_with(text, Expression::parse)
    }

    /// `parse` reads the contents of each `${…}`.
    pub(crate) fn parse_with(
        text: &str,
        parse: impl Fn(&str) -> Result<Expression, String>,
    ) -> Result<Self, String> {
        let mut parts = Vec::new();
        let mut rest = text;
        while let Some((before, after)) = rest.split_once("${") {
            let (inner, after) =
                after.split_once('}').ok_or("an expression has no closing brace")?;
            parts.push(TemplatePart::Text(before.to_owned()));
            parts.push(TemplatePart::Expression(parse(inner)?));
            rest = after;
        }
        parts.push(TemplatePart::Text(rest.to_owned()));
        Ok(Self(parts))
    }

    pub(crate) fn into_expressions(self) -> impl Iterator<Item = Expression> {
        self.0.into_iter().filter_map(|part| match part {
            TemplatePart::Text(_) => None,
            TemplatePart::Expression(expression) => Some(expression),
        })
    }

    pub(crate) fn has_expressions(&self) -> bool {
        self.0.iter().any(|part| matches!(part, TemplatePart::Expression(_)))
    }

    /// Whether there is any text besides the expressions.
    pub(crate) fn has_text(&self) -> bool {
        self.0.iter().any(|part| matches!(part, TemplatePart::Text(text) if !text.is_empty()))
    }

    pub(crate) fn uses_variable(&self, name: &str) -> bool {
        self.0.iter().any(|part| match part {
            TemplatePart::Text(_) => false,
            TemplatePart::Expression(expression) => expression.uses_variable(name),
        })
    }

    /// Whether the message lacks a value that the template needs.
    pub(crate) fn lacks_value(&self, context: &ExpressionContext<'_>) -> bool {
        self.has_null(context, |_| true)
    }

    /// Like [`Self::lacks_value`], but only for values from the payload.
    pub(crate) fn lacks_field(&self, context: &ExpressionContext<'_>) -> bool {
        self.has_null(context, |expression| {
            expression.uses_variable("payload") || expression.uses_variable("payloadJson")
        })
    }

    fn has_null(&self, context: &ExpressionContext<'_>, counts: fn(&Expression) -> bool) -> bool {
        self.0.iter().any(|part| match part {
            TemplatePart::Text(_) => false,
            TemplatePart::Expression(expression) => {
                counts(expression) && expression.output(context).is_ok_and(|value| value.is_null())
            }
        })
    }

    /// The text before the first expression.
    pub(crate) fn prefix(&self) -> &str {
        match self.0.first() {
            Some(TemplatePart::Text(text)) => text,
            Some(TemplatePart::Expression(_)) | None => "",
        }
    }

    /// Returns the text with `x` in place of each expression, so that the fixed parts can be
    /// validated.
    pub(crate) fn with_dummy_values(&self) -> String {
        self.with_each_value("x")
    }

    /// Whether filling this template with [`Escape::Json`] produces valid JSON or JSON Lines,
    /// whatever the values are.
    pub(crate) fn is_json(&self) -> bool {
        // Test with `[]`, which is valid only as a whole value or inside a string. Other test
        // values would miss invalid templates: a number is valid in `-${qos}`, and `null` is valid
        // after a backslash in a string.
        let text = self.with_each_value("[]");
        let is_valid = |text: &str| serde_json::from_str::<Value>(text).is_ok();
        is_valid(&text) || text.lines().all(is_valid)
    }

    pub(crate) fn with_each_value(&self, value: &str) -> String {
        let parts = self.0.iter().map(|part| match part {
            TemplatePart::Text(text) => text.as_str(),
            TemplatePart::Expression(_) => value,
        });
        parts.collect()
    }

    pub(crate) fn fill(
        &self,
        context: &ExpressionContext<'_>,
        escape: Escape,
    ) -> Result<String, String> {
        let mut text = String::new();
        let mut is_quoted = false;
        for part in &self.0 {
            match part {
                TemplatePart::Text(part) => {
                    is_quoted ^= escape == Escape::Json && has_unpaired_quote(part);
                    text.push_str(part);
                }
                TemplatePart::Expression(expression) => {
                    escape.append(&expression.output(context)?, is_quoted, &mut text)?
                }
            }
        }
        if escape == Escape::Url && self.has_expressions() {
            check_path(&text)?;
        }
        Ok(text)
    }
}

/// Rejects `.` and `..` segments, which a server would resolve to a different path. Percent-encoded
/// slashes and backslashes also count as separators, because some servers decode them first. The
/// error omits the path, which can contain a secret.
fn check_path(url: &str) -> Result<(), String> {
    let path = url.split('?').next().unwrap_or_default();
    let path = path.replace("%2F", "/").replace("%5C", "/");
    if path.split('/').any(|segment| matches!(segment, "." | "..")) {
        return Err("the path of the URL contains a . or .. segment".into());
    }
    Ok(())
}

/// Whether a fragment of JSON has an odd number of unescaped quotes.
fn has_unpaired_quote(json: &str) -> bool {
    let (mut is_odd, mut is_escaped) = (false, false);
    for byte in json.bytes() {
        is_odd ^= byte == b'"' && !is_escaped;
        is_escaped = byte == b'\\' && !is_escaped;
    }
    is_odd
}

impl Escape {
    /// `is_quoted` says whether `text` ends inside a JSON string.
    fn append(self, value: &Output, is_quoted: bool, text: &mut String) -> Result<(), String> {
        match self {
            // An empty path segment would address a different resource.
            Escape::Url if value.is_null() => return Err("a value in the URL is missing".into()),
            Escape::Url if value.text().is_empty() && !text.contains('?') => {
                return Err("a value in the path of the URL is empty".into());
            }
            Escape::Required if value.is_null() || value.text().is_empty() => {
                return Err(format!("the value after {text:?} is missing, empty or not text"));
            }
            Escape::No | Escape::Form if value.is_null() => {}
            Escape::No | Escape::Required => text.push_str(&value.text()),
            Escape::Url | Escape::Form => text.push_str(&percent_encode(&value.text())),
            Escape::Json if is_quoted => {
                let quoted = Value::from(value.text()).to_string();
                // The template supplies the quotes.
                text.push_str(&quoted[1..quoted.len() - 1]);
            }
            Escape::Json => text.push_str(&value.json()),
        }
        Ok(())
    }
}
