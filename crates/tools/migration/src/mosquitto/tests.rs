//! Tests that import whole configurations. Most check that Sluice allows no more than Mosquitto
//! did.

use std::fs;

use serde_json::json;
use tempfile::TempDir;

use crate::{Import, ImportError};

const TLS: &str = "certfile /c\nrequire_certificate true";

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
    let report = [&import.stops[..], &import.notes].concat();
    assert!(report.concat().contains(text), "{text}: {report:?}");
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
fn an_invalid_boolean_or_a_missing_folder_stops_the_import() {
    for (config, expected) in [
        ("require_certificate yes", "expected true or false"),
        ("persistence true\npersistence_location @/missing/", "cannot read"),
        ("include_dir /image/only.d/", "docker cp CONTAINER:/image/only.d/"),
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
fn the_first_supported_remote_listener_gets_the_built_in_name() {
    for (config, port) in [
        ("protocol mqtt\nlistener 1 127.0.0.1", "1"),
        ("listener 1 localhost\nlistener 2", "2"),
        ("listener 1 localhost\nport 2", "2"),
        ("listener 1\nmount_point $a/\nlistener 2", "2"),
        ("listener 1\nuse_username_as_clientid false", "1"),
    ] {
        assert_eq!(value(&read(config, &[]), "listener.tcp.bind_port"), port, "{config}");
    }
}

#[test]
fn listeners_for_ipv4_and_ipv6_share_a_port() {
    for config in [
        "listener 1 0.0.0.0\nlistener 1 ::",
        "listener 1\nsocket_domain ipv4\nlistener 1\nsocket_domain ipv6",
    ] {
        let import = read(config, &[]);
        let keys = ["tcp.bind_address", "tcp-1.bind_address", "tcp-1.ipv6_only"];
        assert_eq!(
            keys.map(|key| value(&import, &format!("listener.{key}"))),
            ["0.0.0.0", "::", "true"]
        );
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
        "listener 1\nmount_point a\nacl_file @/passwd",
        "listener 1\nmount_point a/${username}/",
        "listener 1\nmount_point a/\nplugin go-auth.so\nauth_opt_backends redis",
        "listener 1\nenable_proxy_protocol 2\nrequire_certificate true",
        "listener 1\nprotocol http_api",
    ] {
        let error = try_read(config, &[]).err().expect("no listener is left").to_string();
        assert!(error.contains("listener 1: not imported"), "{error}");
    }
}

#[test]
fn users_do_not_get_access_to_a_stricter_listener() {
    let files = [("acl", "user a\ntopic a"), ("other", "")];
    let (passwords, acl) = ("password_file @/passwd", "password_file @/passwd\nacl_file @/acl");
    for (first, second, realm) in [
        (acl, acl, ""),
        (passwords, acl, "ssl"),
        (acl, "password_file @/passwd\nacl_file @/other", "ssl"),
        (acl, "password_file @/other", "ssl"),
        (acl, "allow_anonymous true\nplugin /x.so", "ssl"),
        ("allow_anonymous true\nacl_file @/acl", "allow_anonymous true\nacl_file @/other", "ssl"),
    ] {
        let config = format!(
            "per_listener_settings true\nlistener 1\n{first}\nlistener 2\ncertfile /c\n{second}"
        );
        let import = read(&config, &files);
        let realms = ["listener.tcp.realm", "listener.ssl.realm"].map(|key| value(&import, key));
        assert_eq!(realms, ["", realm], "{config}");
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
fn a_certificate_does_not_replace_the_password_on_another_listener() {
    let config = format!(
        "password_file @/passwd\nlistener 1\n{TLS}\nlistener 2\n{TLS}\nuse_identity_as_username true"
    );
    let import = read(&config, &[]);
    assert_eq!(value(&import, "listener.ssl.auth_providers"), "basic");
    assert_eq!(value(&import, "listener.ssl-2.auth_providers"), "x509");
}

#[test]
fn paths_in_a_container_are_found_in_its_volume() {
    let volume = TempDir::new().unwrap();
    let write = |name: &str, content: &[u8]| {
        let path = volume.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    };
    write("config/main", b"# Kitchen\r\ninclude_dir /volume/config/d\r\npersistence true\r\n");
    write(
        "config/d/a.conf",
        b"password_file /volume/config/users\npersistence_location /volume/data/",
    );
    write("config/users", b"a:$6$x$y");
    write("data/mosquitto.db", include_bytes!("testdata/mosquitto.db"));
    let read = || super::read(&volume.path().join("config/main"), 0);
    let import = read().unwrap();
    assert!(import.credentials.len() == 1 && !import.sessions.is_empty());
    assert_note(&import, "/volume/config/users does not exist; using ");

    write("config/config/users", b"b:$6$x$y");
    let error = read().err().unwrap().to_string();
    assert!(error.contains("a.conf:1: password_file: /volume/config/users can be"), "{error}");
}

#[test]
fn the_plugins_of_mosquitto_2_1_are_translated() {
    let config = "plugin_load users /lib/mosquitto_password_file.so\nplugin_opt_password_file passwd\n\
                  plugin_load roles /lib/mosquitto_dynamic_security.so\nplugin_opt_config_file json\n\
                  listener 1\nplugin_use users\nlistener 2\nplugin_use roles\n\
                  listener 3\nlistener_allow_anonymous true";
    let entry = json!({ "acltype": "publishClientSend", "topic": "%u/%c/x%u", "allow": true });
    let client =
        json!({ "username": "b", "encoded_password": "$7$1$x$y", "roles": [{ "rolename": "r" }] });
    let file = json!({ "clients": [client], "roles": [{ "rolename": "r", "acls": [entry] }] });
    let import = read(config, &[("json", &file.to_string())]);
    let names: Vec<_> = import.credentials.iter().filter_map(|user| user.name.as_deref()).collect();
    assert_eq!(names, ["a", "b on tcp-2"]);
    let last_rule = import.credentials[1].rules.iter().flatten().last().unwrap();
    assert_eq!(last_rule.filter, "b/${clientId}/x%u");
    assert_eq!(value(&import, "listener.tcp-3.allow_anonymous"), "true");
    assert_eq!(value(&import, "listener.tcp-2.allow_anonymous"), "");
}

#[test]
fn no_line_of_a_password_file_disappears_silently() {
    let import = read("password_file @/users", &[("users", "a:$6$x$y\n\nb\na:$6$x$z")]);
    assert_note(&import, "users:3: ignored");
    assert_note(&import, "users:4: replaces an earlier password");
}
