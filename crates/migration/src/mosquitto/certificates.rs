//! Creates credentials for the clients that log in with a certificate.
//!
//! With `use_identity_as_username`, Mosquitto accepts every certificate that its CA has signed, and
//! uses the common name as the user name. So each user in the ACL file gets a credential, and one
//! more credential matches all other names.

use sluice_security::{AuthRules, Certificate, ClientType, CredentialDraft, CredentialValue};

use super::acl::Acl;
use super::listeners::{Login, MosquittoListener};

/// Matches every common name, even one with a line break. If no credential matched, Sluice would
/// try the names of the intermediate CAs, and could apply the rules of another user.
const ANY_NAME: &str = "(?s).+";
/// A certificate credential has one set of rules per keyword, and applies the set with the longest
/// keyword that occurs in the common name. The empty keyword occurs in every name.
const ANY_KEYWORD: &str = "";

/// Returns why Sluice cannot give the certificate users of `listener` the permissions that they had
/// in Mosquitto, or `None` if it can.
pub(super) fn unsupported_reason(
    listener: &MosquittoListener,
    listeners: &[MosquittoListener],
) -> Option<&'static str> {
    let acl_file = &listener.access.acl_file;
    let differs = |other: &MosquittoListener| {
        other.is_imported
            && other.requires_certificate()
            && (other.login() != listener.login() || other.access.acl_file != *acl_file)
    };
    let has_plugin = |other: &MosquittoListener| {
        other.is_imported && other.requires_certificate() && other.access.has_plugin
    };
    if listeners.iter().any(has_plugin) {
        Some("a plugin may have restricted them")
    } else if listener.login() == Login::Subject && acl_file.is_some() {
        Some(
            "Sluice selects rules by the common name, not by the subject (use_subject_as_username)",
        )
    } else if listeners.iter().any(differs) {
        Some("their credentials would also apply to a listener with other rules or with passwords")
    } else {
        None
    }
}

pub(super) fn credentials(acl: Option<&Acl>) -> Vec<CredentialDraft> {
    let Some(acl) = acl else {
        return vec![credential("all certificates".into(), any_name(Vec::new()))];
    };
    let user_credential = |name: &str| {
        let rules = vec![(ANY_KEYWORD.to_owned(), acl.rules_of(name))];
        let certificate = Certificate { cn: name.to_owned(), is_expression: false, rules };
        // The suffix avoids a name conflict with the password credential of the same user.
        credential(format!("{name} (certificate)"), certificate)
    };
    // As in Mosquitto, the `pattern` rules must not apply to a common name with `+` or `#`. These
    // two keywords are longer than the empty one, so they win, and `patterns_for` returns no rules
    // for the user names `+` and `#`.
    let keywords_and_usernames = [(ANY_KEYWORD, "${cn}"), ("+", "+"), ("#", "#")];
    let rules =
        keywords_and_usernames.map(|(keyword, name)| (keyword.to_owned(), acl.patterns_for(name)));
    let others = credential("other certificates".into(), any_name(rules.into()));
    acl.users().map(user_credential).chain([others]).collect()
}

fn any_name(rules: Vec<(String, AuthRules)>) -> Certificate {
    Certificate { cn: ANY_NAME.into(), is_expression: true, rules }
}

fn credential(name: String, certificate: Certificate) -> CredentialDraft {
    let client_type = ClientType::Device;
    let value = CredentialValue::Certificate(certificate);
    CredentialDraft { id: None, name, client_type, value, password: None }
}
