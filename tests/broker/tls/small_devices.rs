//! Devices whose buffers cannot hold a TLS record of the usual size.

use std::process::Command;

use sluice_harness::programs::{script, text};
use sluice_harness::support::{Client, Connect, Level, wire};

use super::openssl::Site;

#[test]
#[ignore = "needs openssl and BearSSL: use `tests/run`"]
fn bearssl_receives_more_than_its_buffer_holds() {
    let site = Site::new();
    let header = site.run("cc", "-E -", b"#include <bearssl.h>");
    assert!(header.status.success(), "libbearssl-dev is missing: use `tests/run install`");
    let device = site.path("device");
    let mut compile = Command::new("cc");
    compile.arg(script("bearssl_client.c")).args(["-std=gnu23", "-lbearssl", "-o"]).arg(&device);
    let compiled = compile.output().unwrap();
    assert!(compiled.status.success(), "{}", text(&compiled));
    let modulus = site.openssl("x509 -in server.crt -noout -modulus").replace("Modulus=", "");

    let broker = site.broker("server").start();
    let mut publisher = Client::connect(&broker, &Connect::v311("publisher"));
    let mut expected = vec![vec![0x20, 2, 0, 0], vec![0x90, 3, 0, 1, 0]];
    for (index, bytes) in [80; 20].into_iter().chain([9000]).enumerate() {
        let (topic, payload) = (format!("state/{index}"), vec![b'x'; bytes]);
        publisher.retain(&topic, &payload);
        expected.push(wire::frame(0x31, &[wire::text(topic), payload].concat()));
    }
    let subscribe = wire::subscribe(Level::V311, 1, &[], &[(b"state/#", 0)]);
    let input = [Connect::v311("device").bytes(), subscribe].concat();
    for fragment in [512, 1024, 2048, 4096, 16_384] {
        let arguments = format!("{} {fragment} {} {modulus}", site.port, expected.concat().len());
        let output = site.run(&device, &arguments, &input);
        assert_eq!(output.status.code(), Some(0), "BearSSL's error with {fragment} bytes");
        for packet in &expected {
            assert!(output.stdout.windows(packet.len()).any(|received| received == packet));
        }
    }
}

#[test]
#[ignore = "needs openssl: use `tests/run`"]
fn only_clients_that_ask_get_small_records() {
    let site = Site::new();
    let _broker = site.broker("server").start();
    let largest_record = |options: &str| {
        assert!(site.connects(&format!("-msg -msgfile trace {options}")), "{options}");
        let trace = site.read("trace");
        let headers = trace.lines().zip(trace.lines().skip(1));
        let received =
            headers.filter(|(line, _)| line.starts_with("<<<") && line.contains("Header"));
        let length = |header: &str| u16::from_str_radix(&header.replace(' ', "")[6..], 16).unwrap();
        received.map(|(_, header)| length(header)).max().unwrap()
    };
    for version in ["-tls1_2", "-tls1_3"] {
        assert!(largest_record(&format!("{version} -maxfraglen 512")) <= 512, "{version}");
        assert!(largest_record(version) > 512, "{version}");
    }
}
