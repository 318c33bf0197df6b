//! Reads the users of the built-in database, and the clients that EMQX has banned.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use serde_json::Value;
use sluice_security::{
    Action, Block, BlockType, ImportedCredential, ImportedPassword, MatchTarget, Operation, Rule,
};

use super::archive::Archive;
use super::built_in::{are_client_ids, authenticator, enabled_authenticators};
use super::names::NameOverrides;
use super::precondition;
use super::rules::Rules;
use super::term::Term;
use crate::Import;

/// The table that contains the users of the built-in database.
const USERS_TABLE: &str = "emqx_authn_mnesia";
/// The name of the user group that all listeners share.
const GLOBAL_GROUP: &str = "mqtt:global";

/// How EMQX checks the passwords of its built-in database.
struct PasswordSettings<'a> {
    algorithm: &'a Value,
    users_are_client_ids: bool,
}

/// Whether clients can connect without credentials. The export omits authenticators defined in
/// `emqx.conf`, so if the database has users, assume that authentication is enabled.
pub(super) fn allows_anonymous(archive: &Archive) -> bool {
    enabled_authenticators(archive).next().is_none() && archive.rows(USERS_TABLE).is_empty()
}

/// Adds a credential for each user that Sluice can authenticate, and notes for the others.
pub(super) fn read(archive: &Archive, rules: &Rules, import: &mut Import) {
    let rows = archive.rows(USERS_TABLE);
    let Some(authenticator) = authenticator(&archive.config) else {
        if !rows.is_empty() {
            import.stops.push(format!(
                "{} users: the export does not say how their passwords are hashed, because the \
                 built-in database is not enabled in the dashboard; enable it there, and repeat \
                 the export",
                rows.len()
            ));
        }
        return;
    };
    if !precondition::is_supported(authenticator) {
        return;
    }
    let passwords = PasswordSettings {
        algorithm: &authenticator["password_hash_algorithm"],
        users_are_client_ids: are_client_ids(archive),
    };
    let mut skipped = Vec::new();
    let mut unknown_rows = 0;
    for row in rows {
        // A row in an unknown format is counted but not shown: any field may be the password.
        let Some([group, name]) = row.as_tuple().get(1).map(Term::as_tuple) else {
            unknown_rows += 1;
            continue;
        };
        match passwords.credential(row, group, name, rules) {
            Ok(credential) => add_if_valid(credential, import),
            Err(name) => skipped.push(name),
        }
    }
    if unknown_rows > 0 {
        import.stops.push(format!("users in an unknown format: {unknown_rows} not imported"));
    }
    if !skipped.is_empty() {
        import.stops.push(format!(
            "users who have an unsupported password hash, belong to a single listener, or have a \
             name, password or salt that is not UTF-8: {}; not imported",
            skipped.join(", ")
        ));
    }
}

/// Without rules, a user would get all topics except for the client events under `$SYS`.
fn superuser() -> ImportedCredential {
    let allow = |filter: &str| Rule {
        action: Action::Allow,
        operation: Operation::All,
        filter: filter.into(),
    };
    let all = Some(vec![".*".to_owned()]);
    let rules = Some(vec![allow("#"), allow("$SYS/#")]);
    ImportedCredential { rules, publish: all.clone(), subscribe: all, ..Default::default() }
}

fn add_if_valid(credential: ImportedCredential, import: &mut Import) {
    let is_empty =
        matches!(&credential.password, Some(ImportedPassword::Plain(it)) if it.is_empty());
    match credential.invalid_reason().or(is_empty.then(|| "the password is empty".into())) {
        None => import.credentials.push(credential),
        Some(problem) => {
            let name = credential.username.or(credential.client_id).unwrap_or_default();
            import.stops.push(format!("user {name}: {problem}; not imported"));
        }
    }
}

impl PasswordSettings<'_> {
    /// Translates `{emqx_authn_mnesia, {Group, Name}, Hash, Salt, IsSuperuser}`. Fails with the
    /// user's name if Sluice does not support the hash, if a field is not UTF-8, or if the group is
    /// not [`GLOBAL_GROUP`].
    fn credential(
        &self,
        row: &Term,
        group: &Term,
        name: &Term,
        rules: &Rules,
    ) -> Result<ImportedCredential, String> {
        let text = |index: usize| row.as_tuple().get(index).and_then(Term::as_text);
        let name = name.as_text().ok_or_else(|| name.to_string())?;
        let is_global =
            group.is_atom(GLOBAL_GROUP) || group.as_text().as_deref() == Some(GLOBAL_GROUP);
        let hash = text(2).filter(|_| is_global);
        let password = hash.and_then(|hash| self.password(hash, text(3).as_deref()));
        let password = password.ok_or_else(|| name.clone())?;
        let (username, client_id) =
            if self.users_are_client_ids { (None, Some(name)) } else { (Some(name), None) };
        let is_superuser = row.as_tuple().get(4).is_some_and(|value| value.is_atom("true"));
        let rights = match is_superuser {
            true => superuser(),
            false => rules.credential(username.as_deref(), client_id.as_deref()),
        };
        Ok(ImportedCredential { username, client_id, password: Some(password), ..rights })
    }

    /// Converts a hash to the format that Sluice stores. Returns `None` if Sluice does not support
    /// the algorithm, or if the algorithm needs the salt and it is missing.
    fn password(&self, hash: String, salt: Option<&str>) -> Option<ImportedPassword> {
        let option = |key: &str, default| self.algorithm[key].as_str().unwrap_or(default);
        let text = match option("name", "sha256") {
            "plain" => return Some(ImportedPassword::Plain(hash)),
            "bcrypt" => hash,
            name @ ("sha256" | "sha512") => {
                let salt = salt?;
                format!("$emqx-{name}${}${salt}${hash}", option("salt_position", "prefix"))
            }
            "pbkdf2" if ["sha256", "sha512"].contains(&option("mac_fun", "")) => {
                let salt = salt?;
                let function = option("mac_fun", "");
                let iterations = option("iterations", "");
                // Sluice computes one block of PBKDF2. A longer hash begins with this block.
                let hex_digits = if function == "sha256" { 64 } else { 128 };
                let hash = hash.get(..hex_digits).unwrap_or(&hash);
                format!("$emqx-pbkdf2-{function}${iterations}${salt}${hash}")
            }
            _ => return None,
        };
        Some(ImportedPassword::Hash(text))
    }
}

/// Adds the banned clients, skipping bans that have expired by `now_s`.
pub(super) fn read_banned(archive: &Archive, now_s: u64, import: &mut Import) {
    let rows = ["emqx_banned", "emqx_banned_rules"].into_iter().flat_map(|name| archive.rows(name));
    let names = NameOverrides::read(&archive.config);
    let replaced = names.replaced();
    for row in rows {
        // `Until` is the last field of the row; see `block`.
        let until = row.as_tuple().get(5).and_then(Term::as_integer);
        if until.is_some_and(|until_s| until_s <= now_s.into()) {
            continue;
        }
        let problem = match block(row, until, names.client_id_is_username) {
            None => "Sluice has no such block",
            Some(block) if blocked_name(&block).is_some_and(|name| replaced.contains(&name)) => {
                "clients can choose another name in Sluice, but could not in EMQX"
            }
            Some(block) => {
                import.blocks.push(block);
                continue;
            }
        };
        let subject = row.as_tuple().get(1).map(Term::to_string).unwrap_or_default();
        import.lifted_denials.push(format!(
            "banned {subject}: {problem}; keep these clients out in another way, such as with a \
             firewall, and export without the ban"
        ));
    }
}

/// The placeholder for the name that a block is about.
fn blocked_name(block: &Block) -> Option<&'static str> {
    match (block.kind, block.target) {
        (BlockType::ClientId, _) | (_, Some(MatchTarget::ByClientId)) => Some("${clientId}"),
        (BlockType::Username, _) | (_, Some(MatchTarget::ByUsername)) => Some("${username}"),
        _ => None,
    }
}

/// Translates `{emqx_banned, Who, By, Reason, At, Until}`. `until_s` is `None` for a permanent ban.
/// Returns `None` if Sluice does not support the ban.
fn block(row: &Term, until_s: Option<i128>, client_id_is_username: bool) -> Option<Block> {
    let [_, subject, _, reason, banned_at, _] = row.as_tuple() else { return None };
    let [kind, value] = subject.as_tuple() else { return None };
    let Term::Atom(kind) = kind else { return None };
    let kind = match kind.as_str() {
        "clientid" if client_id_is_username => "username",
        "clientid_re" if client_id_is_username => "username_re",
        kind => kind,
    };
    let (kind, target, value) = match kind {
        "clientid" => (BlockType::ClientId, None, value.as_text()?),
        "username" => (BlockType::Username, None, value.as_text()?),
        "peerhost" => (BlockType::IpAddress, None, address(value.as_tuple())?.to_string()),
        "clientid_re" => (BlockType::Regex, Some(MatchTarget::ByClientId), regex(value)?),
        "username_re" => (BlockType::Regex, Some(MatchTarget::ByUsername), regex(value)?),
        _ => return None,
    };
    let to_ms = |seconds: i128| u64::try_from(seconds.saturating_mul(1000)).unwrap_or_default();
    let block = Block {
        kind,
        value,
        target,
        description: reason.as_text().filter(|reason| !reason.is_empty()),
        expires_at_ms: until_s.map(to_ms),
        created_ms: banned_at.as_integer().map(to_ms).unwrap_or_default(),
    };
    block.invalid_reason().is_none().then_some(block)
}

/// Converts an Erlang IP address: four bytes for IPv4, or eight 16-bit segments for IPv6.
fn address(parts: &[Term]) -> Option<IpAddr> {
    let parts = parts.iter().map(|part| u16::try_from(part.as_integer()?).ok());
    let parts: Vec<u16> = parts.collect::<Option<_>>()?;
    if let Ok(segments) = <[u16; 8]>::try_from(parts.as_slice()) {
        return Some(Ipv6Addr::from(segments).into());
    }
    let octets =
        parts.into_iter().map(|part| u8::try_from(part).ok()).collect::<Option<Vec<_>>>()?;
    Some(Ipv4Addr::from(<[u8; 4]>::try_from(octets).ok()?).into())
}

/// Wraps a ban's regular expression so that it can match anywhere in a value, as it does in EMQX;
/// Sluice matches the whole value. Older EMQX releases store a tuple of the compiled expression and
/// its text.
fn regex(value: &Term) -> Option<String> {
    let text = value.as_tuple().last().unwrap_or(value).as_text()?;
    // The `s` flag makes `.` match line breaks too. Otherwise a client could evade the ban by
    // putting a line break in its name.
    Some(format!("(?s:.*)(?:{text})(?s:.*)"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_break_does_not_evade_a_ban() {
        let wrapped = regex(&Term::Binary(b"bad".to_vec())).expect("the term is text");
        // Sluice matches the expression of a block against the whole value.
        let block = regex::Regex::new(&format!("^(?:{wrapped})$")).expect("a valid regex");
        for client_id in ["bad", "a-bad-one", "a\nbad", "bad\n"] {
            assert!(block.is_match(client_id), "{client_id:?}");
        }
        assert!(!block.is_match("good"));
    }

    #[test]
    fn a_user_with_a_field_that_is_not_utf8_is_listed_and_not_imported() {
        let (valid, invalid) = (&b"pump"[..], &b"\xff"[..]);
        for (algorithm, fields) in [
            ("plain", [valid, invalid, valid]),
            ("sha256", [valid, invalid, valid]),
            ("sha256", [valid, valid, invalid]),
            ("plain", [invalid, valid, valid]),
        ] {
            let [name, hash, salt] = fields.map(|bytes| Term::Binary(bytes.to_vec()));
            let key = Term::Tuple(vec![Term::Atom(GLOBAL_GROUP.into()), name]);
            let row = Term::Tuple(vec![Term::Atom(USERS_TABLE.into()), key, hash, salt]);
            let authenticator = serde_json::json!({
                "backend": "built_in_database",
                "mechanism": "password_based",
                "password_hash_algorithm": { "name": algorithm }
            });
            let archive = Archive {
                config: serde_json::json!({ "authentication": [authenticator] }),
                tables: [(USERS_TABLE.to_owned(), vec![row])].into(),
                ..Archive::default()
            };
            let rules = Rules::read(&archive, None, true, &mut Import::default())
                .expect("there are no rules");
            let mut import = Import::default();
            read(&archive, &rules, &mut import);
            assert!(import.credentials.is_empty(), "{algorithm} {fields:?}");
            let notes = import.stops.concat();
            assert!(notes.ends_with("not imported"), "{notes}");
            assert_eq!(notes.contains("pump"), fields[0] == valid, "{notes}");
        }
    }

    #[test]
    fn a_row_in_an_unknown_format_is_reported_without_its_password() {
        let row = r#"{emqx_authn_mnesia, "pump", "secret-hash", "secret-salt", false}."#;
        let rows = super::super::term::parse(row).expect("the term is valid");
        let authenticator =
            serde_json::json!({ "backend": "built_in_database", "mechanism": "password_based" });
        let archive = Archive {
            config: serde_json::json!({ "authentication": [authenticator] }),
            tables: [(USERS_TABLE.to_owned(), rows)].into(),
            ..Archive::default()
        };
        let rules =
            Rules::read(&archive, None, true, &mut Import::default()).expect("there are no rules");
        let mut import = Import::default();
        read(&archive, &rules, &mut import);
        let notes = import.stops;
        assert!(notes.len() == 1 && !notes[0].contains("secret"), "{notes:?}");
    }
}
