//! A node writes its logs, and a Kafka source reads, through TLS and SASL.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::Command;
use std::time::{Duration, Instant};

use serde_json::json;
use sluice_harness::certificate_authority::Authority;
use sluice_harness::services::{Services, services};
use sluice_harness::support::{Client, Connect, Start};

use super::{PLAIN_LOGIN, admin, cluster};
use crate::kafka_source::check_connection;

const FALLBACK: &str = "writing the logs with librdkafka";
const SESSION: Duration = Duration::from_secs(3);
const USER: &str = "a=b,c";
/// SASLprep would change the last character, but Kafka does not use it.
const PASSWORD: &str = "p,w=ü密½";

#[test]
#[ignore = "needs a build with kafka-tls in SLUICE_BIN: use `tests/run kafka-tls`"]
fn a_node_works_with_each_kind_of_security() {
    let authority = Authority::new();
    write_client_files(&authority);
    let services = start_kafka(&authority);
    admin::add_scram_user(services.kafka(), USER, PASSWORD);

    let file = |kind, name| format!("ssl.{kind}.location:{}", authority.path(name).display());
    let ca = file("ca", "ca.pem");
    let tls = format!("security.protocol:SSL;{ca}");
    let key = |name| format!("{tls};{};{}", file("certificate", "client.pem"), file("key", name));
    let sasl = format!("security.protocol:SASL_SSL;{ca}");
    let scram = format!("{sasl};sasl.username:{USER};sasl.password:{PASSWORD}");
    let keystore = format!("{tls};{};ssl.keystore.password:secret", file("keystore", "client.p12"));
    let mut cases = vec![
        ("TLS", tls.clone(), None),
        ("MUTUAL", key("key.pem"), None),
        ("MUTUAL", format!("{};ssl.key.password:secret", key("encrypted.pem")), None),
        ("SASL", format!("{sasl};{PLAIN_LOGIN}"), None),
        ("SASL", format!("{scram};sasl.mechanism:SCRAM-SHA-256"), None),
        ("SASL", format!("{scram};sasl.mechanisms:SCRAM-SHA-512"), None),
        ("MUTUAL", keystore, Some("ssl.keystore.")),
    ];
    cases.retain(|(listener, properties, fallback)| {
        catch_unwind(AssertUnwindSafe(|| check(&services, listener, properties, *fallback)))
            .is_err()
    });
    assert!(cases.is_empty(), "these cases failed: {cases:#?}");
    check_sources(&services, &authority);
}

/// Kafka's threads outlive `main`, so a handler that frees a library's state can crash the exit.
#[test]
#[ignore = "needs a build with kafka-tls in SLUICE_BIN: use `tests/run kafka-tls`"]
fn no_library_registers_an_exit_handler() {
    const TRAP: &str = r#"
        #include <stdio.h>
        #include <stdlib.h>
        int __cxa_atexit(void (*handler)(void *), void *argument, void *library) {
            fputs("a library has called atexit\n", stderr);
            abort();
        }"#;
    let folder = tempfile::tempdir().unwrap();
    let [source, library] = ["trap.c", "trap.so"].map(|name| folder.path().join(name));
    std::fs::write(&source, TRAP).unwrap();
    let built =
        Command::new("cc").args(["-shared", "-fPIC", "-o"]).args([&library, &source]).status();
    assert!(built.unwrap().success());

    let start = cluster(services(), services().kafka(), "");
    let mut node = start.env("LD_PRELOAD", library.display()).start();
    assert_eq!(Client::connect(&node, &Connect::v5("client")).publish("t", "m", 1), 0);
    node.stop();
}

fn check_sources(services: &Services, authority: &Authority) {
    let own = authority.device("source", 3);
    let mutual =
        json!({"type": "cert.PEM", "cert": own.pem, "privateKey": own.key.serialize_pem()});
    let login = |user, password| json!({"type": "basic", "username": user, "password": password});
    for (listener, mechanism, mut credentials) in [
        ("TLS", "PLAIN", json!({"type": "anonymous"})),
        ("MUTUAL", "PLAIN", mutual),
        ("SASL", "PLAIN", login("sluice", "secret")),
        ("SASL", "SCRAM-SHA-256", login(USER, PASSWORD)),
        ("SASL", "SCRAM-SHA-512", login(USER, PASSWORD)),
    ] {
        eprintln!("source: {listener}, {mechanism}");
        credentials["caCert"] = authority.pem().into();
        let client = json!({
            "bootstrapServers": services.setting(&format!("SERVICES_KAFKA_{listener}")),
            "ssl": true, "saslMechanism": mechanism, "credentials": credentials,
        });
        check_connection(Start::new().optimised_if_built(), services, &client);
    }
}

/// `fallback` is the property that selects librdkafka's producer.
fn check(services: &Services, listener: &str, properties: &str, fallback: Option<&str>) {
    let servers = services.setting(&format!("SERVICES_KAFKA_{listener}"));
    let node = cluster(services, servers, properties).allow_log(FALLBACK).start();
    let mut client = Client::connect(&node, &Connect::v5("client").persistent());
    client.subscribe("t", 1);
    let end = Instant::now() + if listener == "SASL" { 2 * SESSION } else { Duration::ZERO };
    for number in (0..).take_while(|number| *number < 10 || Instant::now() < end) {
        assert_eq!(client.publish("t", format!("{number}"), 1), 0);
        assert_eq!(client.recv_and_ack().payload(), format!("{number}"));
    }
    let log = node.log();
    let line = log.lines().find(|line| line.contains(FALLBACK));
    match fallback {
        Some(property) => assert!(line.is_some_and(|line| line.contains(property)), "{line:?}"),
        None => assert_eq!(line, None),
    }
    assert!(!log.contains(PASSWORD));
}

fn write_client_files(authority: &Authority) {
    let client = authority.device("node", 2);
    authority.write("client.pem", &client.pem);
    authority.write("key.pem", &client.key.serialize_pem());
    for arguments in [
        "pkcs8 -topk8 -in key.pem -out encrypted.pem -passout pass:secret",
        "pkcs12 -export -in client.pem -inkey key.pem -out client.p12 -passout pass:secret",
    ] {
        let mut openssl = Command::new("openssl");
        let status = openssl.args(arguments.split(' ')).current_dir(authority.path("")).status();
        assert!(status.unwrap().success(), "openssl {arguments}");
    }
}

/// The listener `MUTUAL` requires a client certificate, and the sessions of `SASL` expire.
fn start_kafka(authority: &Authority) -> Services {
    let server = authority.server();
    let keystore = authority.write("kafka.pem", &(server.key.serialize_pem() + &server.pem));
    Services::start(&[
        "--kafka-listener=TLS=SSL",
        "--kafka-listener=MUTUAL=SSL",
        "--kafka-sasl=SASL_SSL",
        "--kafka-property=listener.name.mutual.ssl.client.auth=required",
        "--kafka-property=ssl.keystore.type=PEM",
        "--kafka-property=ssl.truststore.type=PEM",
        &format!("--kafka-property=ssl.keystore.location={}", keystore.display()),
        &format!("--kafka-property=ssl.truststore.location={}", authority.path("ca.pem").display()),
        &format!("--kafka-property=connections.max.reauth.ms={}", SESSION.as_millis()),
    ])
    .unwrap()
}
