//! `sluice bench` reports correct numbers for every transport.

use std::process::Command;

use serde_json::Value;
use sluice_harness::certificate_authority::Authority;
use sluice_harness::support::{Start, Transport, server_certificate};

use crate::listeners::{Listeners, TRANSPORTS};

/// Runs `sluice bench`, which must succeed, and returns its report.
fn run(listeners: &Listeners, transport: Transport, arguments: &str, extra: &[String]) -> Value {
    let mut command = Command::new(env!("CARGO_BIN_EXE_sluice"));
    command.args(["bench"]).args(arguments.split_whitespace()).args(extra);
    command.args(["--port", &listeners.port(transport).to_string(), "--json", "--strict"]);
    match transport {
        Transport::Tcp => {}
        Transport::Tls => drop(command.arg("--tls")),
        Transport::Ws => drop(command.arg("--ws")),
        Transport::Wss => drop(command.arg("--wss")),
    }
    let output = command.output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    let report = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(output.status.success(), "{transport:?} {arguments}: {stderr}{report}");
    serde_json::from_str(&report).unwrap()
}

fn is_encrypted(transport: Transport) -> bool {
    matches!(transport, Transport::Tls | Transport::Wss)
}

fn ca_option(transport: Transport, ca_file: &str) -> Vec<String> {
    if is_encrypted(transport) { vec!["--ca-file".into(), ca_file.into()] } else { Vec::new() }
}

/// Nothing is lost, duplicated or reordered over any transport, with small payloads and with
/// payloads larger than one read. `bench` deletes its persistent sessions at the end.
#[test]
fn bench_runs_over_every_transport() {
    let listeners = Listeners::start(Start::new());
    let ca_file = server_certificate().file("server.pem");
    for transport in TRANSPORTS {
        let extra = ca_option(transport, &ca_file);
        for arguments in [
            "p2p --clients 3 --qos 2 --warm 0 --secs 1 --persistent",
            "fan-out --clients 2 --qos 1 --rate 200 --payload 60000 --warm 0 --secs 1 --threads 2",
        ] {
            let report = run(&listeners, transport, arguments, &extra);
            assert!(report["totals"]["received"].as_u64().unwrap() > 0, "{report}");
            let full = report["totals"]["tls_full"].as_u64().unwrap();
            let connections = report["connections"].as_u64().unwrap();
            assert_eq!(full, if is_encrypted(transport) { connections } else { 0 });
        }
    }
    listeners.broker.await_metric("allClientSessions", 0.0);
}

/// `bench` resumes TLS sessions only with `--resume`, and can send a client certificate. It fails
/// if an unknown authority has signed the broker's certificate.
#[test]
fn bench_applies_its_tls_options() {
    let authority = Authority::new();
    let start = Start::new()
        .env("LISTENER_SSL_CLIENT_AUTH", "required")
        .env("LISTENER_SSL_PEM_CA", authority.path("ca.pem").display());
    let listeners = Listeners::start(start);
    let device = authority.device("device", 7);
    let mut extra = ca_option(Transport::Tls, &server_certificate().file("server.pem"));
    for (option, name, text) in [
        ("--cert-file", "device.pem", device.pem.clone()),
        ("--key-file", "device_key.pem", device.key.serialize_pem()),
    ] {
        extra.extend([option.into(), authority.write(name, &text).display().to_string()]);
    }
    for version in ["1.2", "1.3"] {
        let arguments = format!("churn --clients 2 --warm 0 --secs 1 --tls-version {version}");
        let report = run(&listeners, Transport::Tls, &arguments, &extra);
        assert!(report["totals"]["tls_full"].as_u64() > Some(2), "{report}");
        assert_eq!(report["totals"]["tls_resumed"], 0);
        let report = run(&listeners, Transport::Tls, &(arguments + " --resume"), &extra);
        let (full, resumed) = (&report["totals"]["tls_full"], &report["totals"]["tls_resumed"]);
        assert!(resumed.as_u64() > full.as_u64(), "{report}");
    }
    let page = listeners.broker.scrape();
    let series = "listenerTlsHandshakes_total{listener=\"ssl\",kind=\"resumed\"} ";
    let counted = page.lines().find_map(|line| line.strip_prefix(series)).unwrap();
    assert!(counted.parse::<f64>().unwrap() >= 4.0, "{counted}");
    // With `--no-mqtt`, each client closes the connection after the handshake.
    let bare =
        run(&listeners, Transport::Tls, "churn --clients 2 --warm 0 --secs 1 --no-mqtt", &extra);
    assert!(bare["totals"]["cycles_window"].as_u64() > Some(2), "{bare}");
    assert_eq!(bare["totals"]["failed"], 0);
    let mut untrusted = Command::new(env!("CARGO_BIN_EXE_sluice"));
    untrusted.args(["bench", "idle", "--tls", "--clients", "1", "--ca-file"]);
    untrusted.arg(authority.path("ca.pem"));
    untrusted.args(["--port", &listeners.port(Transport::Tls).to_string()]);
    let output = untrusted.output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.code() == Some(2) && stderr.contains("UnknownIssuer"), "{stderr}");
}
