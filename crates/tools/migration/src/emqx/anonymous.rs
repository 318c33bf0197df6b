//! Decides where clients connect without credentials, and which topics they get. In EMQX, they can
//! do so until an authenticator is enabled, and on each listener with `enable_authn = false`.

use sluice_security::{ImportedCredential, ImportedPassword};

use super::archive::Archive;
use super::listeners::Listener;
use super::names::NameOverrides;
use super::rules::Rules;
use super::users;
use crate::Import;

/// A listener's setting, the credential that it names, and whether its clients have a user name.
const CREDENTIALS: [(&str, &str, bool); 2] = [
    ("anonymous_credential", "(anonymous clients)", false),
    ("unverified_user_credential", "(other user names)", true),
];

/// Returns whether any listener accepts such clients.
pub(super) fn translate(
    archive: &Archive,
    listeners: &[Listener<'_>],
    rules: &Rules,
    may_be_open: bool,
    import: &mut Import,
) -> bool {
    let looks_open = users::allows_anonymous(archive);
    if looks_open && !may_be_open {
        import.stops.push(
            "authentication: the export contains none, so clients cannot connect; if it is in \
             emqx.conf or the environment, save it in the dashboard and export again; if EMQX \
             lets everybody connect, import with --allow-anonymous"
                .into(),
        );
    }
    let is_open = looks_open && may_be_open;
    let has_rules = rules.restricts_anonymous_clients();
    let keeps_names = NameOverrides::read(&archive.config).replaced().is_empty();
    let is_unrestricted = |listener: &Listener<'_>| {
        keeps_names
            && listener.restrictions().is_empty()
            && !listener.requires_username()
            && (listener.own_authenticators().is_empty() || listener.skips_authentication())
    };
    for listener in listeners.iter().filter(|one| is_open && one.requires_username()) {
        import.stops.push(format!(
            "{}.enable_authn: Sluice cannot require a user name alone, so its clients cannot \
             connect until you create credentials, or set allow_anonymous",
            listener.location
        ));
    }
    let is_open_everywhere = is_open
        && !has_rules
        && listeners.iter().all(|one| is_unrestricted(one) && one.mount_point().is_none());
    import.settings.push(("security.allow-anonymous".into(), is_open_everywhere.to_string()));
    let open: Vec<_> = listeners
        .iter()
        .filter(|one| one.is_imported() && is_unrestricted(one))
        .filter(|one| is_open || one.skips_authentication())
        .collect();
    if open.is_empty() && !is_open_everywhere {
        return false;
    }
    for listener in &open {
        if !is_open_everywhere {
            listener.set("allow_anonymous", true, import);
        }
        if listener.skips_authentication() {
            listener.set("auth_providers", "none", import);
        }
    }
    for (key, name, has_username) in CREDENTIALS.into_iter().filter(|_| has_rules) {
        open.iter().for_each(|listener| listener.set(key, name, import));
        // No password has a hash that consists of zeros.
        let hash = format!("$emqx-sha256$prefix$0${}", "0".repeat(64));
        import.credentials.push(ImportedCredential {
            username: Some(name.into()),
            password: Some(ImportedPassword::Hash(hash)),
            ..rules.anonymous_credential(has_username)
        });
    }
    true
}
