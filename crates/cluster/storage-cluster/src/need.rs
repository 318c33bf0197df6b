//! Something that Sluice needs from Kafka or Redis, and does not get.

use std::borrow::Cow;
use std::fmt;

/// A setting, permission or feature that a service lacks. Its texts appear in the log, so they must
/// not contain secrets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnmetNeed {
    id: &'static str,
    destroys_data: bool,
    problem: String,
    remedy: String,
}

impl UnmetNeed {
    pub fn new(id: &'static str, problem: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self { id, destroys_data: false, problem: problem.into(), remedy: remedy.into() }
    }

    /// See [`Self::destroys_data`].
    #[must_use]
    pub fn destroying_data(self) -> Self {
        Self { destroys_data: true, ..self }
    }

    /// The kind of need, such as `kafka-retention`. Alerts refer to it, so it never changes.
    /// Several topics or servers can have a need with the same ID.
    pub fn id(&self) -> &'static str {
        self.id
    }

    /// Whether the service is configured to discard acknowledged data. A new cluster does not start
    /// with such a need. A lack of redundancy does not count.
    pub fn destroys_data(&self) -> bool {
        self.destroys_data
    }

    /// What is wrong, where, and with which consequence.
    pub fn problem(&self) -> &str {
        &self.problem
    }

    /// The command or setting that corrects the problem.
    pub fn remedy(&self) -> &str {
        &self.remedy
    }
}

impl fmt::Display for UnmetNeed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}. To correct it: {}", self.id, self.problem, self.remedy)
    }
}

/// Quotes an argument of a command in a remedy, unless a POSIX shell takes it literally.
pub(crate) fn shell_quote(word: &str) -> Cow<'_, str> {
    let is_literal = |c: char| c.is_ascii_alphanumeric() || "_-.,:/=@".contains(c);
    if !word.is_empty() && word.chars().all(is_literal) {
        return word.into();
    }
    format!("'{}'", word.replace('\'', r"'\''")).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_arguments_that_a_shell_would_change_are_quoted() {
        assert_eq!(shell_quote("a:9092,b:9092"), "a:9092,b:9092");
        assert_eq!(shell_quote("[::1]:9092"), "'[::1]:9092'");
        assert_eq!(shell_quote("it's $x"), r"'it'\''s $x'");
        assert_eq!(shell_quote(""), "''");
    }
}
