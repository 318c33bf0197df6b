//! The paths of a container can also exist on the machine that runs the import.

use std::fs;

use sluice_harness::programs::text;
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
    assert!(report.contains("has no .conf files; using /srv/app/volume/parts"), "{report}");

    // The machine's own configuration means its own folder, even if that is empty.
    write("etc/parts/other.conf", "max_inflight_messages 8");
    let report = report_for("etc/mqtt/main");
    assert!(!report.contains("receive-max: 8"), "{report}");

    write("etc/mqtt/parts/limit.conf", "max_inflight_messages 9");
    let report = report_for("srv/app/volume/main");
    assert!(report.contains("using /etc/mqtt/parts, not /srv/app/volume/parts"), "{report}");
}
