//! The programs and commands of docs/getting-started.md and docs/secure-a-device.md, as these pages
//! show them.

use std::io::{BufRead, BufReader, Write};
use std::process::{Command, Stdio};

use sluice_harness::programs::{chromium, packages_folder, script, sluice, text};
use sluice_harness::support::{Start, Transport, free_port};

#[test]
#[ignore = "needs MQTT clients and Chromium: use `tests/run`"]
fn the_programs_store_each_reading_once_across_crashes() {
    // The programs reconnect, so their ports must outlast a restart.
    let (tcp, ws) = (free_port(), free_port());
    let folder = tempfile::tempdir().unwrap();
    let config = folder.path().join("sluice.yml");
    let listener = format!("{{type: tcp, bind_address: 127.0.0.1, bind_port: {tcp}}}");
    std::fs::write(&config, format!("listener:\n  programs: {listener}\n")).unwrap();
    let start = Start::new().config_file(config);
    let settings = Transport::Ws.settings(ws).into_iter();
    let mut broker = settings.fold(start, |start, (name, value)| start.env(&name, value)).start();
    let mut programs = Command::new("node")
        .args([script("getting_started.js"), packages_folder().join("venv/bin/python")])
        .args([chromium(), &tcp.to_string(), &ws.to_string()])
        .env("NODE_PATH", packages_folder().join("node_modules"))
        .current_dir(folder.path())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    for request in BufReader::new(programs.stdout.take().unwrap()).lines() {
        match request.unwrap().as_str() {
            "kill" => broker.kill(),
            "start" => broker.start_again(),
            other => panic!("unknown request: {other}"),
        }
        writeln!(programs.stdin.as_mut().unwrap()).unwrap();
    }
    assert!(programs.wait().unwrap().success());
}

#[test]
#[ignore = "needs MQTT clients and openssl: use `tests/run`"]
fn a_backend_reads_a_device_with_a_password_and_tls() {
    let folder = tempfile::tempdir().unwrap();
    let output = Command::new(packages_folder().join("venv/bin/python"))
        .args([script("secure_a_device.py"), sluice()])
        .args([free_port().to_string(), free_port().to_string()])
        .current_dir(folder.path())
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", text(&output));
}
