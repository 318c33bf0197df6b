//! Certificates with P-521 or SHA-512, and those that an import must warn about.

use sluice_harness::programs::text;

use super::openssl::{Site, presenting};
use crate::migration_in_one_command::import;

fn create_key(site: &Site, name: &str, curve: &str) {
    site.openssl(&format!("ecparam -genkey -name {curve} -out {name}.key"));
}

#[test]
#[ignore = "needs openssl: use `tests/run`"]
fn p521_and_sha512_work_for_cas_clients_and_listeners() {
    let site = Site::new();
    for name in ["large", "forged", "device"] {
        create_key(&site, name, "secp521r1");
    }
    create_key(&site, "medium", "secp384r1");
    site.openssl("genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-521 -out server.key");
    site.sign("server", "localhost", "ca", "");
    for (name, common_name) in [("large", "large"), ("forged", "large"), ("medium", "medium")] {
        site.self_sign(name, common_name);
    }
    site.write(
        "trusted",
        ["ca.crt", "large.crt", "medium.crt"].map(|name| site.read(name)).concat(),
    );
    let _broker = site.verifying_broker("server", "trusted").allow_log("signature").start();
    for (ca, hash, version) in [
        ("large", "-sha256", "-tls1_2 -client_sigalgs ECDSA+SHA256"),
        ("large", "-sha384", "-tls1_2"),
        ("large", "-sha512", "-tls1_3"),
        ("medium", "-sha512", "-tls1_3"),
        ("ca", "-sha512", "-tls1_3"),
        ("forged", "-sha512", "-tls1_3"),
    ] {
        site.sign("device", "device", ca, hash);
        let connects = site.connects(&format!("{version} {}", presenting("device")));
        assert_eq!(connects, ca != "forged", "{ca} {hash} {version}");
    }
}

#[test]
#[ignore = "needs openssl: use `tests/run`"]
fn an_import_names_the_certificates_that_will_not_work() {
    let site = Site::new();
    for (name, curve) in [("koblitz", "secp256k1"), ("large", "secp521r1")] {
        create_key(&site, name, curve);
        site.self_sign(name, name);
    }
    site.sign("short", "short", "ca", "-sha224");
    site.write(
        "cas",
        ["koblitz.crt", "large.crt", "short.crt"].map(|name| site.read(name)).concat(),
    );
    site.write(
        "conf",
        "listener 1\ncertfile large.crt\nkeyfile large.key\ncafile cas\nrequire_certificate true\n\
         listener 2\ncertfile koblitz.crt\nkeyfile koblitz.key\n",
    );
    let output = import(&site.path(""), &site.path("conf"), &["--dry-run"]);
    let report = text(&output);
    assert!(output.status.success() && !report.contains("\"large\""), "{report}");
    for expected in [
        "its clients cannot connect, because the certificate \"koblitz\" has an unsupported type",
        "\"short\" has an unsupported type of signature",
        "listener 2: not imported",
    ] {
        assert!(report.contains(expected), "{expected}: {report}");
    }
}
