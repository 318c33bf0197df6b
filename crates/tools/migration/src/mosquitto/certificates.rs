//! Creates credentials for the clients that log in with a certificate.
//!
//! With `use_identity_as_username`, Mosquitto accepts every certificate that its CA has signed, and
//! uses the common name as the user name. So each user who has rules gets a credential, and one
//! more credential matches all other names.

use sluice_security::{AuthRules, Certificate};

use super::rights::Rights;

/// Matches every common name, even one with a line break. If no credential matched, Sluice would
/// try the names of the intermediate CAs, and could apply the rules of another user.
const ANY_NAME: &str = "(?s).+";
/// A certificate credential has one set of rules per keyword, and applies the set with the longest
/// keyword that occurs in the common name. The empty keyword occurs in every name.
const ANY_KEYWORD: &str = "";

/// Returns the credentials with their names.
pub(super) fn credentials(rights: &Rights) -> Vec<(String, Certificate)> {
    if !rights.are_restricted() {
        return vec![("all certificates".into(), any_name(Vec::new()))];
    }
    let user_credential = |name: &str| {
        let rules = vec![(ANY_KEYWORD.to_owned(), rights.of_user(name))];
        let certificate = Certificate { cn: name.to_owned(), is_expression: false, rules };
        // The suffix avoids a name conflict with the password credential of the same user.
        (format!("{name} (certificate)"), certificate)
    };
    // As in Mosquitto, the `pattern` rules must not apply to a common name with `+` or `#`. These
    // two keywords are longer than the empty one, so they win, and `of_other_users` returns no rules
    // for the user names `+` and `#`.
    let keywords_and_usernames = [(ANY_KEYWORD, "${cn}"), ("+", "+"), ("#", "#")];
    let rules = keywords_and_usernames
        .map(|(keyword, name)| (keyword.to_owned(), rights.of_other_users(name)));
    let others = ("other certificates".into(), any_name(rules.into()));
    rights.users().into_iter().map(user_credential).chain([others]).collect()
}

fn any_name(rules: Vec<(String, AuthRules)>) -> Certificate {
    Certificate { cn: ANY_NAME.into(), is_expression: true, rules }
}
