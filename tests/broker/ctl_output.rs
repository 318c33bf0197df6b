//! What `sluice ctl` writes to terminals and pipes.

use std::fs::File;
use std::io::{self, Read};

use rustix::pty::{OpenptFlags, ioctl_tiocgptpeer, openpt, unlockpt};
use serde_json::Value;
use sluice_harness::operator::{self, Operator};
use sluice_harness::problem_watcher::{ctl, ctl_command};
use sluice_harness::support::{Client, Connect};

#[test]
fn a_payload_is_exact_in_a_pipe_and_harmless_in_a_terminal() {
    const PAYLOAD: &str = "\u{1b}]0;title\u{7}\nnext";
    let broker = operator::setup().start();
    let operator = Operator::login(&broker);
    Client::connect(&broker, &Connect::v5("c")).retain("t", PAYLOAD);
    broker.await_metric("retainedMessages", 1.0);
    let get = ["retained", "get", "t"];
    assert_eq!(ctl(&operator, &get), PAYLOAD);

    let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
    let master = openpt(flags).unwrap();
    unlockpt(&master).unwrap();
    let terminal = ioctl_tiocgptpeer(&master, flags).unwrap();
    assert!(ctl_command(&operator, &get).stdout(terminal).status().unwrap().success());
    let mut shown = Vec::new();
    // A terminal without a writer ends with an error.
    File::from(master).read_to_end(&mut shown).ok();
    assert_eq!(String::from_utf8(shown).unwrap(), "\\u{1b}]0;title\\u{7}\r\nnext\r\n");
}

#[test]
fn a_client_id_cannot_reverse_the_rest_of_a_line() {
    const ID: &str = "a\u{202e}b";
    let broker = operator::setup().start();
    let operator = Operator::login(&broker);
    let _client = Client::connect(&broker, &Connect::v5(ID));
    assert!(ctl(&operator, &["clients", "list"]).contains("a\\u{202e}b"));
    let json = ctl(&operator, &["--json", "clients", "list"]);
    assert!(json.is_ascii(), "{json}");
    assert_eq!(serde_json::from_str::<Value>(&json).unwrap()["data"][0]["clientId"], ID);
}

#[test]
fn a_closed_pipe_is_no_error() {
    let broker = operator::setup().start();
    let operator = Operator::login(&broker);
    let _client = Client::connect(&broker, &Connect::v5("c"));
    for arguments in [&["status"][..], &["--json", "settings"], &["clients", "list", "--all"]] {
        let (_, writer) = io::pipe().unwrap();
        let output = ctl_command(&operator, arguments).stdout(writer).output().unwrap();
        assert!(output.status.success() && output.stderr.is_empty(), "{output:?}");
    }
}
