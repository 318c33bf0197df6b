//! Limits the credentials that a tenant's administrators save, because all tenants share the memory
//! and the threads that these credentials use. The operator can exceed every limit for a tenant.

use sluice_limits::KB;

use super::credential::{Certificate, ClientType, Credential, CredentialValue};
use crate::json_row::encode;
use crate::rules::permissions::{as_filter, fill_with_dummy, is_special};

/// A tenant with this many credentials cannot add more itself.
const TENANT_CREDENTIALS: usize = 10_000;
/// The same for credentials with a regular expression for the common name.
pub(crate) const TENANT_CN_EXPRESSIONS: usize = 16;
/// Size of a credential that a tenant saves, with its rules, as JSON.
const TENANT_CREDENTIAL_BYTES: usize = 4 * KB;

/// `count` includes the new credential.
pub(crate) fn check_count(count: usize) -> Result<(), String> {
    if count > TENANT_CREDENTIALS {
        return Err(format!("a tenant can create at most {TENANT_CREDENTIALS} credentials"));
    }
    Ok(())
}

/// A change can keep whatever the operator has put into `old`.
pub(crate) fn check(new: &Credential, old: Option<&Credential>) -> Result<(), String> {
    let is_application = |it: &Credential| it.client_type == ClientType::Application;
    if is_application(new) && !old.is_some_and(is_application) {
        return Err("only the operator can create credentials for applications".into());
    }
    if new.password_hash().is_some()
        && new.password_hash() != old.and_then(Credential::password_hash)
    {
        return Err("only the operator can import password hashes".into());
    }
    if chosen_bytes(new) > old.map_or(0, chosen_bytes).max(TENANT_CREDENTIAL_BYTES) {
        return Err(format!(
            "a tenant's credential can have at most {TENANT_CREDENTIAL_BYTES} bytes"
        ));
    }
    let kept = old.map(expressions).unwrap_or_default();
    match expressions(new).into_iter().find(|text| !is_simple(text) && !kept.contains(text)) {
        Some(text) => Err(format!(
            "{text:?}: a tenant's regular expression can contain only plain text, [^/]+ as a level, \
             and .* at the end; write a dot as \\."
        )),
        None => Ok(()),
    }
}

/// Leaves out the password hash, which a draft lacks. Otherwise, each change could add its size.
fn chosen_bytes(credential: &Credential) -> usize {
    let value = match &credential.value {
        CredentialValue::Basic(it) => encode(&(&it.client_id, &it.username, &it.rules)),
        CredentialValue::Scram(it) => encode(&(&it.username, &it.rules)),
        CredentialValue::Certificate(it) => encode(it),
    };
    credential.name.len() + credential.realm.len() + value.len()
}

fn expressions(credential: &Credential) -> Vec<&String> {
    let mut texts = Vec::new();
    for rules in credential.value.rule_sets() {
        texts.extend(rules.publish.iter().chain(&rules.subscribe).flatten());
    }
    if let CredentialValue::Certificate(Certificate { cn, is_expression: true, .. }) =
        &credential.value
    {
        texts.push(cn);
    }
    texts
}

/// Such an expression has only fragments that all clients share, and is matched in one pass.
pub(crate) fn is_simple(text: &str) -> bool {
    // No topic contains NUL.
    const ANY_LEVEL: &str = "\0";
    let Ok(filled) = fill_with_dummy(text) else { return false };
    let plain = ["\\.", "\\$", "\\-"].iter().fold(filled, |text, escape| text.replace(escape, "x"));
    let plain = plain.replace("[^/]+", ANY_LEVEL);
    let is_level = |level: &str| {
        level == ANY_LEVEL || !(level.contains(['+', '\0']) || level.contains(is_special))
    };
    as_filter(text).is_some() || plain.strip_suffix(".*").unwrap_or(&plain).split('/').all(is_level)
}
