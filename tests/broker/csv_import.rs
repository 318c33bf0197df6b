//! `sluice ctl credentials import`, with files as spreadsheet programs save them.

use sluice_harness::operator;
use sluice_harness::programs::text;
use sluice_harness::support::Broker;

use crate::access_mistakes::{excess_access, try_connect};
use crate::ctl_command::Ctl;

fn start() -> (Broker, Ctl) {
    let broker = operator::setup_basic().start();
    let ctl = Ctl::new(&broker);
    ctl.log_in();
    (broker, ctl)
}

#[track_caller]
fn import(ctl: &Ctl, file: impl AsRef<[u8]>, options: &[&str], expected: &str) {
    let path = ctl.folder.path().join("devices.csv");
    std::fs::write(&path, file).unwrap();
    let command = ["credentials", "import", path.to_str().unwrap()];
    let output = text(&ctl.run_with(&[&command, options].concat(), ""));
    assert!(output.contains(expected), "{output}");
}

#[test]
fn a_spreadsheet_is_imported() {
    let (broker, ctl) = start();
    let file = "Client ID,User name,Password,Location,\ngate-1,gate,pw,North,\n,,,,\n";
    import(&ctl, file, &[], "the column \"Location\" is ignored");
    assert!(try_connect(&broker, "gate-1", "gate", "pw").is_some());
    let file =
        "\u{feff}sep=;\n;;\n\"Username\"; PASSWORD;\"Site,building,floor,room\"\nKüche;pw;\n";
    let utf16: Vec<u8> = file.encode_utf16().flat_map(u16::to_le_bytes).collect();
    import(&ctl, utf16, &[], "clients of line 4 can publish to all topics");
    assert!(try_connect(&broker, "k", "Küche", "pw").is_some());
}

#[test]
fn separators_empty_rows_and_titles_make_no_difference() {
    let (_broker, ctl) = start();
    let clean = "username,password\na,\"p,\"\"w\"\nb,pw\n";
    import(&ctl, clean, &[], "2 created");
    for file in [
        "username;password\na;\"p,\"\"w\"\nb;pw\n",
        "username\tpassword\na\t\"p,\"\"w\"\nb\tpw\n",
        "username, password\na, \"p,\"\"w\" \nb, pw\n",
        "Devices|\n\nusername|password\n|\na|\"p,\"\"w\"\n \nb|pw\n|\n",
    ] {
        import(&ctl, file, &[], "0 created, 0 updated, 2 unchanged");
    }
}

#[test]
fn a_filter_with_a_dot_allows_its_topics() {
    let (broker, ctl) = start();
    import(
        &ctl,
        "username,password,pub_auth_rule_patterns\ne,pw,spBv1.0/plant/#",
        &[],
        "1 created",
    );
    let mut client = try_connect(&broker, "e", "e", "pw").unwrap();
    assert_eq!(client.publish("spBv1.0/plant/NBIRTH/e1", "m", 1), 0);
    assert_eq!(client.publish("spBv1x0/plant/NBIRTH/e1", "m", 1), 0x87);
}

#[test]
fn an_error_names_its_line_or_column() {
    let (_broker, ctl) = start();
    let (gap, long) = ("\n".repeat(200), "x".repeat(100_000));
    for (file, expected) in [
        (
            "name,username,password\nm,a,pw\nm,b,pw",
            "Line 3: an earlier credential has the same name",
        ),
        (&format!("name,username\nm,a{gap}m,b"), "Line 202: line 2 has the same name"),
        (&format!("name,username\nm,a{gap}n,a"), "Line 202: line 2 is for the same client"),
        (&format!("username\na\n{long}\nb"), "Line 3: the line is longer than 64512 bytes"),
        ("username,password\na,pw\nusername,password", "Line 3: this line names the columns"),
        ("username,pub_auth_rule_patterns\na,t\na,.*", "Line 3: this removes a restriction of an"),
        (&format!("username,pub_auth_rule_patterns\na,t{gap}a,.*"), "restriction of line 2"),
        ("", "the file is empty"),
        ("username,Kennwort\na,pw", "unknown column \"Kennwort\""),
        ("username,password,Topics\na,pw,t", "unknown column \"Topics\""),
        ("username,password,Device ID,canPub,ACLs\na,pw,d,t,t", "unknown column \"Device ID\""),
        ("username,password,canPub\na,pw,t", "unknown column \"canPub\""),
        ("username,password,Site ACLs\na,pw,t", "unknown column \"Site ACLs\""),
        ("username,password,Themen\na,pw,a/b", "unknown column \"Themen\""),
        ("username,password,Themen\na,pw,t/#", "unknown column \"Themen\""),
    ] {
        import(&ctl, file, &["--no-password"], expected);
    }
    import(&ctl, b"username\nK\xfcche", &[], "line 2 is not valid UTF-8; save the file as");
    import(&ctl, b"u\0s\0e\0r\0", &[], "UTF-16 without a byte order mark; save the file as");
    assert_eq!(ctl.run(&["credentials", "list"]), "none found\n");
}

#[test]
fn a_strict_import_leaves_nothing_open() {
    let (broker, ctl) = start();
    import(&ctl, "username\na", &["--strict"], "Line 2: a strict import requires a password");
    import(&ctl, "username,password,pub_auth_rule_patterns\na,pw,", &["--strict"], "1 created");
    assert!(excess_access(Some(try_connect(&broker, "a", "a", "pw").unwrap())).is_empty());
}

#[test]
fn a_large_import_shows_progress_without_a_terminal() {
    let (_broker, ctl) = start();
    let lines: String = (0..600).map(|number| format!("device-{number}\n")).collect();
    import(&ctl, format!("client_id\n{lines}"), &["--no-password"], "imported 501 of 601 lines");
}

#[test]
fn a_long_list_of_credentials_hides_none_silently() {
    let (_broker, ctl) = start();
    let lines: String = (0..1001).map(|number| format!("device-{number}\n")).collect();
    import(&ctl, format!("client_id\n{lines}"), &["--no-password"], "1001 created");
    assert!(text(&ctl.run_with(&["credentials", "list"], "")).contains("showing 50 of 1001"));
    assert_eq!(ctl.run(&["credentials", "list", "--all"]).matches("any password").count(), 1001);
}

#[test]
fn a_title_is_skipped_with_a_note_but_a_credential_is_not() {
    let (broker, ctl) = start();
    let file = "Devices, hall 2;\n;\nusername;password\na;pw\n";
    import(&ctl, file, &[], "line 1 is ignored, because it is above the names of the columns");
    assert!(try_connect(&broker, "a", "a", "pw").is_some());
    import(&ctl, "b,pw\nusername,password\nz,pw", &[], "line 1 looks like a credential");
    import(&ctl, "b,pw\nz,pw", &[], "the first line must name the columns");
    import(&ctl, b"PK\x03\x04\x14\0", &[], "this is a workbook; save the file as");
}
