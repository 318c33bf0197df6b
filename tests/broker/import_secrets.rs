//! Passwords and queries in the settings that `sluice import` writes.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

use sluice_harness::programs::text;
use sluice_settings::{Env, Schema};
use tempfile::TempDir;

use crate::migration_in_one_command::import;

const QUERY: &str = r#"SELECT "hash" FROM users WHERE name = $1 AND note <> 'a: \ # b'"#;

/// Imports a Mosquitto whose users are in a database, and returns the output.
fn import_with(folder: &Path, password: &str) -> String {
    let conf = folder.join("mosquitto.conf");
    let settings = format!(
        "listener 1884\nauth_plugin /mosquitto/go-auth.so\nauth_opt_backends postgres\n\
         auth_opt_pg_host db.invalid\nauth_opt_pg_dbname mqtt\nauth_opt_pg_user broker\n\
         auth_opt_pg_sslmode disable\nauth_opt_pg_password {password}\n\
         auth_opt_pg_userquery {QUERY}\n"
    );
    fs::write(&conf, settings).unwrap();
    let report = text(&import(folder, &conf, &[]));
    assert!(!report.contains(password), "{report}");
    report
}

fn mode(file: &Path) -> u32 {
    fs::metadata(file).unwrap().mode() & 0o777
}

#[test]
fn secrets_are_written_literally_into_a_private_file_and_never_printed() {
    for password in
        ["NULL", "123456789012345678901234", "${HOME}$${x\"\\: #'\u{7f}\u{85}\u{2028} ü🔑"]
    {
        let folder = TempDir::new().unwrap();
        let file = folder.path().join("sluice.yml");
        let report = import_with(folder.path(), password);
        assert!(report.contains("Imported:") && report.contains("password: (secret)"), "{report}");
        let schema = Schema::with(sluice_security::provider_settings());
        let settings = schema.load(Some(&file), &Env::new()).unwrap().by_key;
        assert_eq!(settings["security.mqtt.database.password"].text, password);
        assert_eq!(settings["security.mqtt.database.login-query"].text, QUERY);
        assert_eq!(mode(&file), 0o600);
    }
}

#[test]
fn an_existing_file_becomes_private_and_conflicts_show_no_secret() {
    let folder = TempDir::new().unwrap();
    let file = folder.path().join("sluice.yml");
    fs::write(&file, "security.mqtt.database.login-query: SELECT hash FROM t WHERE n = $1")
        .unwrap();
    fs::set_permissions(&file, Permissions::from_mode(0o644)).unwrap();
    let report = import_with(folder.path(), "imported-pw");
    assert!(
        report.contains("nothing was imported") && report.contains("login-query is"),
        "{report}"
    );
    assert_eq!(mode(&file), 0o644);

    fs::write(&file, "").unwrap();
    let report = import_with(folder.path(), "imported-pw");
    assert!(report.contains("now contains secrets") && mode(&file) == 0o640, "{report}");

    let report = import_with(folder.path(), "changed-pw");
    assert!(report.contains("password stays") && !report.contains("imported-pw"), "{report}");
}

mod as_root {
    use super::*;
    use crate::migration::NOBODY;

    /// In the Debian package, the file belongs to root, and the data to the user of the service.
    #[test]
    #[ignore = "needs root: use `tests/run`"]
    fn the_broker_can_still_read_a_file_that_has_become_private() {
        let folder = TempDir::new().unwrap();
        let [file, data] = ["sluice.yml", "data"].map(|name| folder.path().join(name));
        fs::set_permissions(&folder, Permissions::from_mode(0o755)).unwrap();
        fs::create_dir(&data).unwrap();
        std::os::unix::fs::chown(&data, Some(NOBODY), Some(NOBODY)).unwrap();
        fs::write(&file, "").unwrap();
        fs::set_permissions(&file, Permissions::from_mode(0o664)).unwrap();
        let report = import_with(folder.path(), "imported-pw");
        let metadata = fs::metadata(&file).unwrap();
        assert_eq!((metadata.uid(), metadata.gid(), mode(&file)), (0, NOBODY, 0o640), "{report}");
    }
}
