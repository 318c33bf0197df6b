//! Mosquitto accepts files that are not UTF-8.

use serde_json::json;
use sluice_migration::{Import, mosquitto};

use crate::migration_rights::password_line;

fn read_as_latin_1(files: &[(&str, &str)]) -> Import {
    let folder = tempfile::tempdir().unwrap();
    for (name, text) in files {
        let bytes: Vec<u8> = text.chars().map(|it| u8::try_from(it).unwrap()).collect();
        std::fs::write(folder.path().join(name), bytes).unwrap();
    }
    mosquitto::read(&folder.path().join("conf"), 0).unwrap()
}

#[test]
fn a_line_that_is_not_utf_8_costs_only_itself() {
    let import = read_as_latin_1(&[
        ("conf", "listener 1883\npassword_file passwd\nacl_file acl\nclientid_prefixes büro"),
        ("passwd", &(password_line("tür", "pw") + &password_line("oven", "pw"))),
        ("acl", "user oven\ntopic küche\ntopic deny öl/#\ntopic heat\nuser tür\ntopic #"),
    ]);
    let [oven] = &import.credentials[..] else { panic!("expected one user") };
    let filters: Vec<_> = oven.rules.iter().flatten().map(|rule| rule.filter.as_str()).collect();
    assert_eq!(filters, ["heat"]);
    assert_eq!(import.blocks.len(), 1);
    let report = [import.stops, import.notes].concat();
    for place in ["conf:4:", "passwd:1:", "acl:2:", "acl:3:"] {
        let is_named = report.iter().any(|line| line.contains(place) && line.contains("UTF-8"));
        assert!(is_named, "{place} is missing in: {report:?}");
    }
}

#[test]
fn dynamic_security_loses_only_the_users_that_could_not_log_in() {
    let clients = [("oven", "o"), ("tür", "t"), ("lamp", "büro")].map(|(name, id)| {
        json!({ "username": name, "clientid": id, "textname": "Küche", "encoded_password": "x" })
    });
    let import = read_as_latin_1(&[
        ("conf", "plugin mosquitto_dynamic_security.so\nplugin_opt_config_file json\nlistener 1"),
        ("json", &json!({ "clients": clients, "roles": [] }).to_string()),
    ]);
    let names: Vec<_> = import.credentials.iter().map(|user| user.username.as_deref()).collect();
    assert_eq!(names, [Some("oven")]);
}
