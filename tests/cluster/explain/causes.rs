//! An explanation names the real cause, whichever node has seen it.

use std::process::Command;

use sluice_harness::operator::{self, Operator};
use sluice_harness::scenarios::explain::causes;
use sluice_harness::scenarios::explain::stage::{SETTINGS, explain};
use sluice_harness::support::{Client, Connect};

use crate::nodes::nodes_with;

#[test]
fn answers_name_the_cause() {
    let nodes = nodes_with(2, &SETTINGS, &[&["open access"], &causes::WARNINGS[..]].concat());
    causes::run(&nodes[0], &nodes[1]);
}

#[test]
fn a_restored_message_is_not_called_dropped() {
    let mut node = operator::setup().start();
    let sessions = [("own", "t"), ("member", "$share/team/t")].map(|(id, filter)| {
        let connect = Connect::v5(id).persistent();
        let mut client = Client::connect(&node, &connect);
        client.subscribe(filter, 1);
        client.disconnect();
        connect
    });
    Client::connect(&node, &Connect::v5("publisher")).publish("t", "x", 1);
    let (file, settings) = (node.folder().join("backup"), node.storage_settings());
    let run = |arguments: &[&str]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_sluice"));
        command.env_clear().envs(settings.clone()).args(arguments).arg(&file);
        let output = command.output().unwrap();
        assert!(output.status.success(), "{output:?}");
    };
    let token = Operator::login(&node).token.unwrap();
    run(&["backup", "--url", &format!("http://{}", node.http_address()), "--token", &token]);
    node.stop();
    run(&["restore", "--overwrite"]);
    node.start_again();
    for connect in &sessions {
        assert_eq!(Client::connect(&node, connect).recv_and_ack().topic(), "t");
    }
    let answer = explain(&Operator::login(&node), "topic=t");
    for index in [0, 1] {
        let sentence = answer["recipients"][index]["sentence"].as_str().unwrap();
        assert!(sentence.contains("a restored backup may have brought it back"), "{answer}");
    }
}
