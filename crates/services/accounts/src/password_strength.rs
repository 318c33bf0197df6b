//! Recognizes passwords that are easy to guess.

use std::collections::BTreeSet;

const MIN_CHARS: usize = 12;
/// How many different characters must remain without obvious words, and runs such as `1234`.
const MIN_UNPREDICTABLE_CHARS: usize = 6;

/// A word precedes the words that it contains.
const OBVIOUS_WORDS: [&str; 14] = [
    "administrator",
    "admin",
    "broker",
    "changeme",
    "letmein",
    "mqtt",
    "p@ssw0rd",
    "passw0rd",
    "password",
    "qwertyuiop",
    "qwerty",
    "secret",
    "sluice",
    "welcome",
];

pub(super) fn is_weak(username: &str, password: &str) -> bool {
    let username = username.to_lowercase();
    let words = OBVIOUS_WORDS.into_iter().chain([username.as_str()]);
    let rest = words.fold(password.to_lowercase(), |rest, word| rest.replace(word, ""));
    let codes = || rest.chars().map(u32::from);
    let with_previous = codes().zip(std::iter::once(0).chain(codes()));
    let unpredictable: BTreeSet<u32> = with_previous
        .filter(|(code, previous)| code.abs_diff(*previous) > 1)
        .map(|(code, _)| code)
        .collect();
    password.chars().count() < MIN_CHARS || unpredictable.len() < MIN_UNPREDICTABLE_CHARS
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_and_predictable_passwords_are_weak() {
        let weak =
            ["a", "x7#kQ2!pz", "123456789012", "xyxyxyxyxyxyxy", "Password2024!", "Katharina1234"];
        for password in weak {
            assert!(is_weak("katharina", password), "{password}");
        }
        for password in ["x7#kQ2!pzr4m", "the secret of five green lamps", "зелёная лампа у окна"]
        {
            assert!(!is_weak("katharina", password), "{password}");
        }
    }
}
