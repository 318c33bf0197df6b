//! The paths of a container can also exist on the machine that runs the import.

use std::fs;

use sluice_harness::programs::text;
use sluice_migration::mosquitto;
use tempfile::TempDir;

use crate::migration_in_one_command::import;

#[test]
fn a_folder_of_the_machine_does_not_hide_the_included_files_of_a_volume() {
    let folder = TempDir::new().unwrap();
    let root = folder.path().canonicalize().unwrap();
    let write = |name: &str, content: &str| {
        fs::create_dir_all(root.join(name).parent().unwrap()).unwrap();
        fs::write(root.join(name), content).unwrap();
    };
    let report_for = |name: &str| {
        let included = root.join("etc/mqtt/parts");
        write(name, &format!("listener 1883 127.0.0.1\ninclude_dir {}", included.display()));
        let output = import(&root, &root.join(name), &["--dry-run"]);
        assert!(output.status.success(), "{}", text(&output));
        text(&output).replace(root.to_str().unwrap(), "")
    };
    write("etc/mqtt/parts/README", "");
    write("srv/app/volume/parts/limit.conf", "max_inflight_messages 7");
    let report = report_for("srv/app/volume/main");
    assert!(report.contains("receive-max: 7"), "{report}");
    assert!(report.contains("has nothing to import; using /srv/app/volume/parts"), "{report}");

    // The machine's own configuration means its own folder, even if that is empty.
    write("etc/parts/other.conf", "max_inflight_messages 8");
    let report = report_for("etc/mqtt/main");
    assert!(!report.contains("receive-max: 8"), "{report}");

    write("etc/mqtt/parts/limit.conf", "max_inflight_messages 9");
    let output = import(&root, &root.join("srv/app/volume/main"), &["--dry-run"]);
    let error = text(&output);
    assert!(!output.status.success() && error.contains("exists on this machine"), "{error}");
}

#[test]
fn a_file_of_the_machine_does_not_hide_that_of_a_volume() {
    for (setting, name) in [
        ("acl_file @/rules", "rules"),
        ("password_file @/users", "users"),
        ("capath @/cas", "cas/00000000.0"),
        ("persistence true\npersistence_location @/", "mosquitto.db"),
    ] {
        let root = TempDir::new().unwrap();
        let [machine, volume] = ["etc/mqtt", "srv/volume"].map(|it| root.path().join(it));
        for (folder, content) in [(&machine, "# one"), (&volume, "# two")] {
            fs::create_dir_all(folder.join("cas")).unwrap();
            fs::write(folder.join(name), content).unwrap();
        }
        let is_ambiguous = |folder: &std::path::Path| {
            let setting = setting.replace('@', folder.to_str().unwrap());
            fs::write(volume.join("main"), format!("listener 1883\n{setting}")).unwrap();
            let result = mosquitto::read(&volume.join("main"), 0);
            result.is_err_and(|error| error.to_string().contains("exists on this machine"))
        };
        assert!(is_ambiguous(&machine) && !is_ambiguous(&volume), "{setting}");
        // Only files are compared, and folders are not.
        fs::copy(machine.join(name), volume.join(name)).unwrap();
        assert_eq!(is_ambiguous(&machine), setting.starts_with("capath"), "{setting}");
    }
}
