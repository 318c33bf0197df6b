//! An import gives no client more than it had in Mosquitto.

use serde_json::{Value, json};
use sluice_harness::support::Connect;
use sluice_migration::{Import, mosquitto};
use sluice_security::{AuthRules, Permissions, PlaceholderValues};

use super::{Imported, assert_publishes};
use crate::migration_rights::password_line;

const GO_AUTH: &str = "auth_plugin go-auth.so\nauth_opt_backends files\n\
                       auth_opt_files_password_path passwd\nauth_opt_files_acl_path rules";
const DYNAMIC_SECURITY: &str = "plugin mosquitto_dynamic_security.so\nplugin_opt_config_file rules";

/// Reads a configuration with the user `ann`.
fn read(plugin: &str, rules: &str) -> Import {
    let folder = tempfile::tempdir().unwrap();
    let (config, passwords) = (format!("listener 1883\n{plugin}"), password_line("ann", "pw"));
    for (name, text) in [("conf", &*config), ("passwd", &passwords), ("rules", rules)] {
        std::fs::write(folder.path().join(name), text).unwrap();
    }
    mosquitto::read(&folder.path().join("conf"), 0).unwrap()
}

/// The file of dynamic security, where everything is allowed except for one subscription pattern.
fn denying(pattern: &str) -> String {
    let hash = Value::from(password_line("", "pw")[1..].trim());
    let file = json!({
        "defaultACLAccess": { "subscribe": true, "publishClientReceive": true },
        "clients": [{ "username": "ann", "encoded_password": hash, "roles": [{ "rolename": "r" }] }],
        "roles": [{ "rolename": "r", "acls": [{ "acltype": "subscribePattern", "topic": pattern }] }],
    });
    file.to_string()
}

#[test]
fn a_wildcard_of_a_plugin_also_denies_topics_with_a_dollar() {
    for (plugin, rules) in [
        (GO_AUTH, "pattern deny +/keys/#\nuser ann\ntopic $aws/#".into()),
        (DYNAMIC_SECURITY, denying("+/keys/#")),
    ] {
        let ann = read(plugin, &rules).credentials.remove(0);
        let rules = AuthRules { publish: ann.publish, subscribe: ann.subscribe, rules: ann.rules };
        let values = PlaceholderValues { client_id: "c", username: Some("ann"), cn: None };
        let permissions = Permissions::compile(&rules, &values).unwrap();
        let allowed = ["$aws/things/1", "$aws/keys/1"].map(|it| permissions.may_subscribe(it));
        assert_eq!(allowed, [true, false], "{plugin}");
    }
}

#[test]
fn a_denial_of_shared_subscriptions_stops_the_import() {
    for (plugin, rules, count) in [
        (GO_AUTH, "user ann\ntopic #\ntopic deny $share/#".into(), 1),
        (DYNAMIC_SECURITY, denying("$share/#"), 1),
        // Mosquitto's own file is not asked about subscriptions.
        ("password_file passwd\nacl_file rules", "user ann\ntopic deny $share/#".into(), 0),
    ] {
        assert_eq!(read(plugin, &rules).lifted_denials.len(), count, "{plugin}");
    }
}

#[test]
fn a_client_id_that_fits_no_pattern_keeps_its_other_topics_and_gains_none() {
    let acl = "user lamp\ntopic readwrite garage/#\nuser hub\ntopic readwrite #\n\
               pattern write $SYS/broker/connection/%c/state\npattern readwrite devices/%c/#";
    let passwords = password_line("lamp", "pw") + &password_line("hub", "pw");
    let files = [("passwd", &*passwords), ("acl", acl)];
    let broker = Imported::start("password_file passwd\nacl_file acl", &files);
    for (user, id, allowed, denied) in [
        ("lamp", "garage/light", "garage/light", "devices/garage/a"),
        ("lamp", "+", "garage/light", "devices/other/a"),
        ("hub", "attic/hub", "garage/light devices/other/a", ""),
    ] {
        let mut client = broker.connect(&Connect::v5(id).user(user).password("pw")).expect(id);
        assert_publishes(&mut client, allowed, denied);
    }
}
