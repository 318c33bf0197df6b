//! Tests that import whole configurations. Most check that Sluice allows no more than Mosquitto
//! did.

use std::fs;

use tempfile::TempDir;

use crate::{Import, ImportError};

const TLS: &str = "certfile /c\nrequire_certificate true";
const PEM: &str = "-----BEGIN CERTIFICATE-----\nA\n";

/// Writes `config`, `files` and the password file `passwd` (with the user `a`) to a temporary
/// folder, and imports them. `@` in their text stands for this folder.
fn try_read(config: &str, files: &[(&str, &str)]) -> Result<Import, ImportError> {
    let folder = TempDir::new().unwrap();
    for (name, text) in [("main", config), ("passwd", "a:$6$x$y")].iter().chain(files) {
        let path = folder.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text.replace('@', folder.path().to_str().unwrap())).unwrap();
    }
    let now_s = 0;
    super::read(&folder.path().join("main"), now_s)
}

fn read(config: &str, files: &[(&str, &str)]) -> Import {
    try_read(config, files).unwrap()
}

fn value<'a>(import: &'a Import, key: &str) -> &'a str {
    import.settings.iter().rfind(|(name, _)| name == key).map_or("", |(_, value)| value)
}

fn allows_anonymous(import: &Import) -> bool {
    import.settings.iter().any(|(key, value)| key.ends_with("anonymous") && value == "true")
}

#[track_caller]
fn assert_note(import: &Import, text: &str) {
    assert!(import.notes.concat().contains(text), "{text}: {:?}", import.notes);
}

#[test]
fn a_comment_can_follow_a_value() {
    let import = read(
        "listener 443 # web\nprotocol websockets # a\ncertfile /c\nrequire_certificate true # b\n\
         max_connections 5 # c\nsocket_domain ipv4 # d\npersistence 1 # e\npersistence_location @",
        &[],
    );
    assert_eq!(value(&import, "listener.wss.config.client_auth"), "required");
    assert_eq!(value(&import, "listener.wss.max_connections"), "5");
    assert_eq!(value(&import, "listener.wss.bind_address"), "0.0.0.0");
    assert_note(&import, "mosquitto.db: no sessions");
}

#[test]
fn an_invalid_boolean_or_a_missing_persistence_folder_stops_the_import() {
    for (config, expected) in [
        ("require_certificate yes", "expected true or false"),
        ("persistence true\npersistence_location @/missing/", "cannot read"),
    ] {
        let error = try_read(config, &[]).err().unwrap().to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn nobody_gets_access_that_a_plugin_may_have_denied() {
    for plugin in ["plugin", "auth_plugin", "global_plugin"] {
        let config = format!(
            "{plugin} /x.so\nallow_anonymous true\npassword_file @/passwd\nlistener 1883\n\
             listener 8883\n{TLS}\nuse_identity_as_username true"
        );
        let import = read(&config, &[]);
        assert!(import.credentials.is_empty() && import.other_credentials.is_empty());
        assert!(!allows_anonymous(&import));
        assert_note(&import, "cannot run plugins");
    }
}

#[test]
fn the_first_supported_listener_is_imported_and_remote_ones_are_preferred() {
    for (config, port) in [
        ("protocol mqtt\nlistener 1 127.0.0.1", "1"),
        ("listener 1 localhost\nlistener 2", "2"),
        ("listener 1 localhost\nport 2", "2"),
        ("listener 1\nmount_point a/\nlistener 2", "2"),
        ("listener 1\nuse_username_as_clientid false", "1"),
    ] {
        assert_eq!(value(&read(config, &[]), "listener.tcp.bind_port"), port, "{config}");
    }
}

#[test]
fn equivalent_listeners_for_ipv4_and_ipv6_become_one() {
    let other_users = "per_listener_settings true\nlistener 1 0.0.0.0\nallow_anonymous true";
    for (first, second, address) in [
        ("listener 1 0.0.0.0", "listener 1 ::", "::"),
        ("listener 1\nsocket_domain ipv6", "listener 1\nsocket_domain ipv4", "::"),
        ("listener 1 0.0.0.0", "listener 2 ::", "0.0.0.0"),
        ("listener 1 127.0.0.1", "listener 1 ::", "127.0.0.1"),
        ("listener 1 0.0.0.0", "listener 1 ::\nmount_point a/", "0.0.0.0"),
        ("listener 1 0.0.0.0", "listener 1 ::\ncertfile /c", "0.0.0.0"),
        (other_users, "listener 1 ::", "0.0.0.0"),
    ] {
        let config = format!("{first}\n{second}");
        let import = read(&config, &[]);
        assert_eq!(value(&import, "listener.tcp.bind_address"), address, "{config}");
        assert_eq!(import.notes.concat().contains("not imported"), address != "::", "{config}");
    }
}

#[test]
fn included_files_are_read_as_in_mosquitto() {
    let (open, closed) = ("allow_anonymous true", "allow_anonymous false");
    let per_listener = "per_listener_settings true\ninclude_dir @/d";
    for (config, files) in [
        // `Security.conf` is read after `default.conf`, despite its capital letter.
        ("listener 1\ninclude_dir @/d", [("d/default.conf", open), ("d/Security.conf", closed)]),
        // An included file cannot include others.
        ("listener 1\ninclude_dir @/d", [("d/a.conf", "include_dir @/e"), ("e/a.conf", open)]),
        // A setting does not apply to the listener of another file.
        (per_listener, [("d/a.conf", "listener 1"), ("d/b.conf", open)]),
    ] {
        assert!(!allows_anonymous(&read(config, &files)), "{files:?}");
    }
}

#[test]
fn a_listener_with_a_restriction_that_sluice_lacks_is_skipped() {
    for config in [
        "listener 1\nmount_point a/",
        "listener 1\nbind_interface lo",
        "listener 1\nuse_username_as_clientid true",
        "clientid_prefixes a\nlistener 1",
        "listener 1\nsocket_domain ipv6",
    ] {
        let error = try_read(config, &[]).err().expect("no listener is left").to_string();
        assert!(error.contains("listener 1: not imported"), "{error}");
    }
}

#[test]
fn users_do_not_get_access_to_a_stricter_listener() {
    let files = [("acl", "user a\ntopic a"), ("other", "")];
    let (passwords, acl) = ("password_file @/passwd", "password_file @/passwd\nacl_file @/acl");
    for (first, second, is_imported) in [
        (passwords, acl, true),
        (acl, "allow_anonymous true", true),
        (acl, "password_file @/passwd\nacl_file @/other", false),
        (acl, "password_file @/other", false),
        (acl, "allow_anonymous true\nplugin /x.so", false),
        ("allow_anonymous true\nacl_file @/acl", "allow_anonymous true\nacl_file @/other", false),
    ] {
        let config = format!(
            "per_listener_settings true\nlistener 1\n{first}\nlistener 2\ncertfile /c\n{second}"
        );
        let import = read(&config, &files);
        assert_eq!(value(&import, "listener.ssl.enabled"), is_imported.to_string(), "{config}");
        assert!(import.credentials[0].rules.is_some(), "{config}");
    }
}

/// Without password authentication, Sluice would treat a client with any user name as anonymous,
/// and give it all topics.
#[test]
fn rules_for_anonymous_clients_do_not_apply_to_user_names() {
    let import = read("listener 1\nallow_anonymous true\nacl_file @/acl", &[("acl", "topic #")]);
    assert!(allows_anonymous(&import));
    assert_eq!(value(&import, "security.mqtt.basic.enabled"), "true");
}

#[test]
fn anonymous_clients_with_certificates_are_reported() {
    let config = format!("allow_anonymous true\npassword_file @/passwd\nlistener 1\n{TLS}");
    assert_note(&read(&config, &[]), "a client with a certificate is not anonymous");
}

#[test]
fn the_whole_certificate_chain_is_used() {
    let config = "listener 1\ncertfile @/cert.pem\ncafile @/chain.pem\nkeyfile relative.pem";
    let import = read(config, &[("cert.pem", PEM), ("fullchain.pem", &PEM.repeat(2))]);
    let file = |name| value(&import, &format!("listener.ssl.config.credentials.pem.{name}_file"));
    assert!(file("cert").ends_with("/fullchain.pem") && file("key").starts_with('/'));
    assert_note(&read(config, &[("cert.pem", PEM), ("fullchain.pem", "B")]), "intermediate CA");
}
