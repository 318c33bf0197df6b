//! Mosquitto accepts files that are not UTF-8. The import asks for their conversion.

use sluice_migration::mosquitto;

use crate::migration_rights::password_line;

#[test]
fn a_file_that_is_not_utf_8_stops_the_import_and_is_named_with_its_line() {
    let files = "listener 1883\npassword_file passwd\nacl_file acl\n";
    let plugin = "plugin mosquitto_dynamic_security.so\nplugin_opt_config_file json\nlistener 1";
    let users = password_line("oven", "pw");
    for (config, name, text, line) in [
        (files, "conf", format!("{files}clientid_prefixes büro"), 4),
        (files, "passwd", format!("{users}{}", password_line("tür", "pw")), 2),
        (files, "acl", "user oven\ntopic heat\ntopic deny öl/#".to_owned(), 3),
        (plugin, "json", r#"{"clients": [{"username": "tür"}], "roles": []}"#.to_owned(), 1),
    ] {
        let folder = tempfile::tempdir().unwrap();
        // The last file replaces a valid one.
        for (name, text) in [("conf", config), ("passwd", &*users), ("acl", ""), (name, &*text)] {
            let latin_1: Vec<u8> = text.chars().map(|it| u8::try_from(it).unwrap()).collect();
            std::fs::write(folder.path().join(name), latin_1).unwrap();
        }
        let error = mosquitto::read(&folder.path().join("conf"), 0).err().unwrap().to_string();
        let expected = format!("{name}: line {line} is not valid UTF-8; save the file");
        assert!(error.contains(&expected), "{error}");
    }
}
